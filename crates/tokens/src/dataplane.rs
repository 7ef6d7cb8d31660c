//! Dataplane tokens and the checks of their claims against a proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use higuma_model::labels::{self, NAMESPACE};
use higuma_model::spec::{Dataplane, PROTOCOL_TAG, Tags, ZONE_TAG};
use higuma_model::{Key, Labels};
use ipnet::IpNet;
use serde::{Deserialize, Deserializer, Serialize};

use crate::jwt::Claims;
use crate::validity::Validity;

/// Kuma's label that groups the proxies of one workload.
const WORKLOAD: &str = "kuma.io/workload";
/// The only supported `Type` claim, which is also the default.
const DATAPLANE: &str = "dataplane";
/// Tags that a strict token need not list. The control plane sets the zone, and the protocol is not
/// part of an identity.
const IMPLICIT_TAGS: [&str; 2] = [ZONE_TAG, PROTOCOL_TAG];

/// Labels that the control plane sets or verifies, along with those that start with [`RESERVED_LABELS`].
const COMPUTED_LABELS: [&str; 6] = [
    labels::DISPLAY_NAME,
    labels::ENV,
    labels::MESH,
    labels::ORIGIN,
    labels::PROXY_TYPE,
    labels::ZONE,
];
const RESERVED_LABELS: &str = "higuma.io/";

/// The claims of a dataplane token, with Kuma's names. An empty claim is unrestricted, except for
/// the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataplaneClaims {
    #[serde(rename = "Name", default)]
    pub name: String,
    #[serde(rename = "Mesh")]
    pub mesh: String,
    /// The allowed values of each tag.
    #[serde(rename = "Tags", default, deserialize_with = "or_null")]
    pub tags: BTreeMap<String, Vec<String>>,
    /// Requires every tag in `tags` on every inbound, and forbids all others except zone and protocol. Not in Kuma.
    #[serde(rename = "StrictTags", default, skip_serializing_if = "std::ops::Not::not")]
    pub strict_tags: bool,
    /// Forbids labels that are not among `tags`. It is issued with `strict_tags`, but earlier credentials lack it.
    #[serde(rename = "StrictLabels", default, skip_serializing_if = "std::ops::Not::not")]
    pub strict_labels: bool,
    /// The addresses that the proxy may advertise. Of a range, only the one that it connects from. Not in Kuma.
    #[serde(rename = "Addresses", default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpNet>,
    #[serde(rename = "Type", default)]
    pub kind: String,
    #[serde(rename = "Workload", default)]
    pub workload: String,
    #[serde(flatten)]
    pub validity: Validity,
}

impl Claims for DataplaneClaims {
    const WRONG_KIND: &'static str = "not a dataplane token";

    fn validity(&self) -> &Validity {
        &self.validity
    }
}

/// A mismatch between a proxy and the claims of its token or certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClaimMismatch {
    #[error("the credential is for proxies of mesh {0:?}, but the proxy is in mesh {1:?}")]
    Mesh(String, String),
    #[error("the credential is for proxy {0:?}, not {1:?}")]
    Name(String, String),
    #[error("the credential is for proxy type {0:?}, not for a dataplane")]
    Type(String),
    #[error("the credential requires tag {0:?}, which the proxy lacks")]
    MissingTag(String),
    #[error("the credential restricts tag {tag:?} to {allowed:?}, but the proxy has {actual:?}")]
    Tag { tag: String, allowed: Vec<String>, actual: String },
    #[error("the credential has strict tags and does not list tag {0:?}")]
    UnlistedTag(String),
    #[error("the credential has strict tags and requires tag {0:?} on every inbound")]
    PartlyTagged(String),
    #[error(
        "the credential restricts {label:?} to {allowed:?}, but the proxy's label is {actual:?}"
    )]
    Label { label: String, allowed: Vec<String>, actual: String },
    #[error(
        "the credential has strict tags and does not list label {0:?}: remove the label, or issue \
         the credential with a --tag of that name (--workload for {WORKLOAD})"
    )]
    UnlistedLabel(String),
    #[error("the credential is for zone {0:?}, not {1:?}")]
    Zone(String, String),
    #[error("the credential has scope {0:?}, which does not include {1}")]
    Scope(Vec<String>, &'static str),
    #[error("the credential is for workload {0:?}, but the proxy's {WORKLOAD} label is {1:?}")]
    Workload(String, String),
    #[error(
        "the credential is not for namespace {0:?}: remove the label or tag {NAMESPACE}, or issue the \
         credential with --tag {NAMESPACE}={0}"
    )]
    Namespace(String),
    #[error(
        "the credential restricts the proxy's addresses to {allowed:?}, but it advertises \
         {actual:?}: use one of those IP addresses, or issue the credential with another --address"
    )]
    Address { allowed: Vec<IpNet>, actual: String },
    #[error(
        "the credential restricts the proxy's addresses to a range, so it can advertise only the \
         one that it connects from, and not {0}: issue the credential with --address {0}"
    )]
    ForeignAddress(IpAddr),
    #[error(
        "the credential is bound to addresses and not to a name, so the proxy's name must end in \
         -{0} or -{0}-PORT: rename the proxy, or issue the credential with --name"
    )]
    ForeignName(String),
}

/// Parses an entry of [`DataplaneClaims::addresses`], such as `10.1.0.3` or `10.1.0.0/24`.
///
/// # Errors
/// Fails for any other text, and for a range with host bits, which may be wider than intended.
pub fn parse_network(text: &str) -> Result<IpNet, InvalidNetwork> {
    if let Ok(address) = text.parse::<IpAddr>() {
        return Ok(address.to_canonical().into());
    }

    let network: IpNet = text.parse().map_err(|_| InvalidNetwork::Syntax)?;
    if network != network.trunc() {
        return Err(InvalidNetwork::HostBits(network));
    }
    Ok(network)
}

/// The reason that [`parse_network`] has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidNetwork {
    #[error("must be an IP address or a CIDR range, such as 10.1.0.0/24")]
    Syntax,
    #[error("has host bits: use {} for one host, or {} for its network", .0.addr(), .0.trunc())]
    HostBits(IpNet),
}

impl DataplaneClaims {
    /// Checks the mesh, name and type claims against a Dataplane's key.
    ///
    /// # Errors
    /// Returns the first mismatch.
    pub fn check_key(&self, key: &Key) -> Result<(), ClaimMismatch> {
        if self.mesh != key.mesh() {
            return Err(ClaimMismatch::Mesh(self.mesh.clone(), key.mesh().to_owned()));
        }
        if !self.name.is_empty() && self.name != key.name() {
            return Err(ClaimMismatch::Name(self.name.clone(), key.name().to_owned()));
        }
        if !self.kind.is_empty() && self.kind != DATAPLANE {
            return Err(ClaimMismatch::Type(self.kind.clone()));
        }
        Ok(())
    }

    /// Checks the claims against a stored or requested Dataplane.
    ///
    /// # Errors
    /// Returns the first mismatch.
    pub fn check_dataplane(
        &self,
        key: &Key,
        labels: &Labels,
        dataplane: &Dataplane,
    ) -> Result<(), ClaimMismatch> {
        self.check_key(key)?;
        let tag_sets = tag_sets(dataplane);
        for (tag, allowed) in &self.tags {
            let actual: BTreeSet<_> = tag_sets.iter().filter_map(|tags| tags.get(tag)).collect();
            if actual.is_empty() {
                return Err(ClaimMismatch::MissingTag(tag.clone()));
            }
            if let Some(actual) = actual.into_iter().find(|value| !allowed.contains(value)) {
                let (tag, allowed, actual) = (tag.clone(), allowed.clone(), actual.clone());
                return Err(ClaimMismatch::Tag { tag, allowed, actual });
            }
        }
        for tags in tag_sets.iter().filter(|_| self.strict_tags) {
            let allowed = |tag: &str| self.tags.contains_key(tag) || IMPLICIT_TAGS.contains(&tag);
            if let Some(tag) = tags.keys().find(|tag| !allowed(tag)) {
                return Err(ClaimMismatch::UnlistedTag(tag.clone()));
            }
            if let Some(tag) = self.tags.keys().find(|tag| !tags.contains_key(*tag)) {
                return Err(ClaimMismatch::PartlyTagged(tag.clone()));
            }
        }
        self.check_namespace(labels.get(NAMESPACE))?;
        let workload = labels.get(WORKLOAD).map_or("", String::as_str);
        if !self.workload.is_empty() && self.workload != workload {
            return Err(ClaimMismatch::Workload(self.workload.clone(), workload.to_owned()));
        }
        Ok(())
    }

    /// Checks that a proxy asks for no namespace that the claims do not list. Permissions trust that tag, because the
    /// zone verifies it for pods.
    ///
    /// # Errors
    /// Returns the first such namespace.
    pub fn check_namespace_tags(&self, dataplane: &Dataplane) -> Result<(), ClaimMismatch> {
        for tags in tag_sets(dataplane) {
            self.check_namespace(tags.get(NAMESPACE))?;
        }
        Ok(())
    }

    /// Checks the addresses at which a proxy asks to be called. An ingress connects to them without verifying who answers.
    /// `source` is the address that the proxy connects from.
    ///
    /// # Errors
    /// Returns the first address outside the claim. That includes any DNS name, whose owner could point it anywhere.
    pub fn check_addresses(
        &self,
        dataplane: &Dataplane,
        source: Option<IpAddr>,
    ) -> Result<(), ClaimMismatch> {
        if self.addresses.is_empty() {
            return Ok(());
        }

        let networking = &dataplane.networking;
        self.check_address(networking.endpoint(), source)?;
        for inbound in &networking.inbound {
            self.check_address(networking.endpoint_of(inbound), source)?;
        }
        Ok(())
    }

    /// Checks that a proxy whose credential has addresses but no name is named after its address, as `dp run` does by
    /// default. It could otherwise take the name of any proxy that restarts.
    ///
    /// # Errors
    /// Fails for any other name.
    pub fn check_name(&self, name: &str, dataplane: &Dataplane) -> Result<(), ClaimMismatch> {
        let Ok(address) = dataplane.networking.endpoint().parse::<IpAddr>() else { return Ok(()) };
        if self.addresses.is_empty() || !self.name.is_empty() || address.is_loopback() {
            return Ok(());
        }

        let text = address.to_string();
        let words =
            Vec::from_iter(text.split(['.', ':']).filter(|word| !word.is_empty())).join("-");
        let suffix = format!("-{words}");
        let without_port = match name.rsplit_once('-') {
            Some((rest, port)) if port.parse::<u16>().is_ok() => rest,
            _ => name,
        };
        if name.ends_with(&suffix) || without_port.ends_with(&suffix) {
            return Ok(());
        }
        Err(ClaimMismatch::ForeignName(words))
    }

    fn check_address(&self, text: &str, source: Option<IpAddr>) -> Result<(), ClaimMismatch> {
        let parsed = text.parse::<IpAddr>().ok().map(|address| address.to_canonical());
        let is_allowed = |address: &IpAddr| self.addresses.iter().any(|it| it.contains(address));
        let Some(address) = parsed.filter(is_allowed) else {
            let allowed = self.addresses.clone();
            return Err(ClaimMismatch::Address { allowed, actual: text.to_owned() });
        };

        // A range also has the addresses of other servers.
        let is_listed = self.addresses.contains(&address.into());
        let is_source = source.is_some_and(|source| source.to_canonical() == address);
        if !is_listed && !is_source {
            return Err(ClaimMismatch::ForeignAddress(address));
        }
        Ok(())
    }

    fn check_namespace(&self, namespace: Option<&String>) -> Result<(), ClaimMismatch> {
        let is_bound = |name| self.tags.get(NAMESPACE).is_some_and(|bound| bound.contains(name));
        match namespace {
            Some(name) if !is_bound(name) => Err(ClaimMismatch::Namespace(name.clone())),
            _ => Ok(()),
        }
    }

    /// Checks the labels that a proxy asks for, which can select it into MeshServices and MeshIdentities. An operator
    /// may store others.
    ///
    /// # Errors
    /// Returns the first mismatch.
    pub fn check_labels(&self, labels: &Labels) -> Result<(), ClaimMismatch> {
        for (label, actual) in labels {
            let is_computed =
                COMPUTED_LABELS.contains(&label.as_str()) || label.starts_with(RESERVED_LABELS);
            if is_computed || label == WORKLOAD && !self.workload.is_empty() {
                continue;
            }

            match self.tags.get(label) {
                Some(allowed) if !allowed.contains(actual) => {
                    return Err(ClaimMismatch::Label {
                        label: label.clone(),
                        allowed: allowed.clone(),
                        actual: actual.clone(),
                    });
                }
                None if self.strict_labels => {
                    return Err(ClaimMismatch::UnlistedLabel(label.clone()));
                }
                Some(_) | None => {}
            }
        }
        Ok(())
    }
}

/// Returns the tags of each inbound, and of the gateway.
fn tag_sets(dataplane: &Dataplane) -> Vec<&Tags> {
    let networking = &dataplane.networking;
    let inbounds = networking.inbound.iter().map(|inbound| &inbound.tags);
    inbounds.chain(networking.gateway.iter().map(|gateway| &gateway.tags)).collect()
}

/// Deserializes `null`, which Kuma writes for an empty tag map, as the default value.
fn or_null<'de, T: Default + Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use higuma_model::Timestamp;
    use higuma_model::testing::dataplane;

    use super::*;

    fn token(change: impl Fn(&mut DataplaneClaims)) -> DataplaneClaims {
        let mut claims = DataplaneClaims {
            name: String::new(),
            mesh: "default".to_owned(),
            tags: BTreeMap::new(),
            strict_tags: false,
            strict_labels: false,
            addresses: Vec::new(),
            kind: String::new(),
            workload: String::new(),
            validity: Validity::new(Timestamp(0), 60).unwrap(),
        };
        change(&mut claims);
        claims
    }

    #[test]
    fn parses_addresses_and_ranges() {
        for (text, expected) in [
            ("10.1.0.3", "10.1.0.3/32"),
            ("::ffff:10.1.0.3", "10.1.0.3/32"),
            ("fd00::/64", "fd00::/64"),
        ] {
            assert_eq!(parse_network(text).unwrap().to_string(), expected);
        }

        assert_eq!(parse_network("web.internal"), Err(InvalidNetwork::Syntax));
        let error = parse_network("10.1.0.3/24").unwrap_err().to_string();
        assert_eq!(
            error,
            "has host bits: use 10.1.0.3 for one host, or 10.1.0.0/24 for its network"
        );
    }

    #[test]
    fn range_allows_only_the_source_address() {
        let claims = token(|claims| {
            claims.addresses =
                ["10.1.0.0/24", "10.2.0.7"].map(|it| parse_network(it).unwrap()).into();
        });
        let allows = |address: &str, source: &str| {
            claims.check_address(address, source.parse().ok()).is_ok()
        };

        assert!(allows("10.1.0.3", "10.1.0.3"));
        assert!(allows("10.1.0.3", "::ffff:10.1.0.3"));
        assert!(allows("10.2.0.7", "192.0.2.1"));
        assert!(!allows("10.1.0.4", "10.1.0.3"));
        assert!(!allows("10.1.0.4", "unknown"));
        assert!(!allows("192.0.2.1", "192.0.2.1"));
    }

    #[test]
    fn addresses_restrict_the_names_of_a_shared_credential() {
        let mut claims = token(|claims| claims.addresses = vec![parse_network("::/0").unwrap()]);
        let allows = |claims: &DataplaneClaims, address: &str, name: &str| {
            let mut dataplane = Dataplane::default();
            dataplane.networking.address = address.to_owned();
            claims.check_name(name, &dataplane).is_ok()
        };

        assert!(allows(&claims, "10.1.0.3", "api-10-1-0-3-8080"));
        assert!(allows(&claims, "10.1.0.3", "ip-10-1-0-3"));
        assert!(allows(&claims, "fd00::3", "api-fd00-3-8080"));
        assert!(!allows(&claims, "10.1.0.3", "api-10-1-0-33-8080"));
        assert!(!allows(&claims, "10.1.0.3", "api-110-1-0-3"));
        assert!(!allows(&claims, "10.1.0.3", "api-1"));

        claims.name = "api-1".to_owned();
        assert!(allows(&claims, "10.1.0.3", "api-1"));
    }

    #[test]
    fn claims_restrict_labels() {
        let allows = |claims: &DataplaneClaims, label: &str, value: &str| {
            let labels = Labels::from([(label.to_owned(), value.to_owned())]);
            claims.check_labels(&labels).is_ok()
        };

        let mut claims = token(|claims| {
            claims.tags.insert("kuma.io/service".to_owned(), vec!["web".to_owned()]);
        });
        assert!(allows(&claims, "kuma.io/service", "web"));
        assert!(!allows(&claims, "kuma.io/service", "pay"));
        assert!(allows(&claims, WORKLOAD, "billing"));

        claims.strict_labels = true;
        assert!(!allows(&claims, WORKLOAD, "billing"));
        assert!(!allows(&claims, "app", "pay"));
        assert!(allows(&claims, labels::ZONE, "east"));
        assert!(allows(&claims, labels::SILENT, "true"));

        claims.workload = "billing".to_owned();
        assert!(allows(&claims, WORKLOAD, "billing"));
    }

    #[test]
    fn claims_restrict_proxy_identity() {
        let web = dataplane("web-1").tag("kuma.io/service", "web").tag("team", "shop").inbound(80);
        let document = web.document();
        let spec = serde_json::Value::Object(document.spec.clone());
        let spec: Dataplane = serde_json::from_value(spec).unwrap();
        let mut labels = Labels::from([(WORKLOAD.to_owned(), "shop".to_owned())]);
        let check = |claims: &DataplaneClaims, labels: &Labels| {
            claims
                .check_dataplane(&document.key(), labels, &spec)
                .map_err(|error| error.to_string())
        };
        let tag = |tag: &'static str, allowed: &'static [&'static str]| {
            token(|claims| {
                let allowed = allowed.iter().map(|&value| value.to_owned()).collect();
                claims.tags.insert(tag.to_owned(), allowed);
            })
        };
        for (claims, expected) in [
            (token(|_| {}), ""),
            (token(|claims| claims.name = "web-1".to_owned()), ""),
            (token(|claims| claims.kind = "dataplane".to_owned()), ""),
            (token(|claims| claims.workload = "shop".to_owned()), ""),
            (tag("kuma.io/service", &["api", "web"]), ""),
            (token(|claims| claims.mesh = "other".to_owned()), "of mesh \"other\""),
            (token(|claims| claims.name = "web-2".to_owned()), "proxy \"web-2\""),
            (token(|claims| claims.kind = "ingress".to_owned()), "type \"ingress\""),
            (token(|claims| claims.workload = "pay".to_owned()), "workload \"pay\""),
            (tag("kuma.io/service", &["api"]), "has \"web\""),
            (tag("version", &["v1"]), "which the proxy lacks"),
            (tag("team", &[]), "has \"shop\""),
        ] {
            match check(&claims, &labels) {
                Ok(()) => assert_eq!(expected, "", "{claims:?}"),
                Err(error) => assert!(!expected.is_empty() && error.contains(expected), "{error}"),
            }
        }
        labels.clear();
        assert!(check(&token(|claims| claims.workload = "shop".to_owned()), &labels).is_err());
    }
}
