//! What a targetRef selects, in both generations of Kuma's policies.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

use crate::SERVICE_TAG;
use crate::access::Client;
use crate::document::Findings;
use crate::tags::Tags;

/// The label that says the name which people gave.
const DISPLAY_NAME: &str = "kuma.io/display-name";

/// Labels by key.
pub type Labels = BTreeMap<String, String>;

/// What a reference is about; those that come later in this order count more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum TargetKind {
    Mesh,
    Dataplane,
    MeshSubset,
    MeshGateway,
    MeshService,
    MeshExternalService,
    MeshMultiZoneService,
    MeshServiceSubset,
    MeshHTTPRoute,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ProxyType {
    Sidecar,
    Gateway,
}

/// A reference as manifests have it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TargetRef {
    pub(crate) kind: TargetKind,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    namespace: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    labels: Option<Tags>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tags: Option<Tags>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "non_empty")]
    pub(crate) section_name: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    proxy_types: Option<Vec<ProxyType>>,
}

/// As in Kuma, an empty string is the same as an absent field.
fn non_empty<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(from)?.filter(|text| !text.is_empty()))
}

/// The kinds that a reference may have at one place of a policy.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Takes {
    pub(crate) here: &'static [TargetKind],
    /// Kuma takes them, this version does not.
    pub(crate) not_yet: &'static [TargetKind],
}

/// What policies ask of a proxy.
#[derive(Debug, Clone)]
pub struct Proxy<'a> {
    /// The name that its owner gave it.
    pub name: &'a str,
    pub labels: &'a Labels,
    pub is_gateway: bool,
    /// In the order of the Dataplane; a delegated gateway has one without a port.
    pub inbounds: Vec<Inbound<'a>>,
}

#[derive(Debug, Clone, Copy)]
pub struct Inbound<'a> {
    pub port: u16,
    /// Empty: it has none.
    pub name: &'a str,
    pub tags: &'a Tags,
}

impl Proxy<'_> {
    /// Whether the Dataplane has all of these labels. Inbound tags are not labels. `kuma.io/display-name` is always
    /// the proxy's name, although only the global's copy stores it.
    pub fn has_labels(&self, wanted: &Tags) -> bool {
        wanted.iter().all(|(key, value)| match key.as_str() {
            DISPLAY_NAME => value == self.name,
            _ => self.labels.get(key) == Some(value),
        })
    }
}

impl Inbound<'_> {
    /// Whether a `sectionName` selects this inbound: by its name or, only if it has none, by its port.
    pub fn is_section(&self, section: &str) -> bool {
        match self.name {
            "" => self.port != 0 && section == self.port.to_string(),
            name => section == name,
        }
    }
}

impl TargetRef {
    /// The whole mesh.
    pub(crate) const MESH: Self = Self {
        kind: TargetKind::Mesh,
        name: None,
        namespace: None,
        labels: None,
        tags: None,
        section_name: None,
        proxy_types: None,
    };

    /// The service that it names, by its name or by the label that says the same.
    pub(crate) fn service(&self) -> Option<&str> {
        let labelled = || self.labels.as_ref()?.get(DISPLAY_NAME);
        self.name.as_ref().or_else(labelled).map(String::as_str)
    }

    /// The clients that it names.
    pub(crate) fn client(&self) -> Client {
        let mut tags = self.tags.clone().unwrap_or_default();
        if let Some(name) = self.service() {
            tags.insert(SERVICE_TAG.to_owned(), name.to_owned());
        }
        if tags.is_empty() { Client::Anybody } else { Client::Tagged(tags) }
    }

    /// Whether it selects by labels, which in Kuma only match resources and never a `kuma.io/service` tag.
    pub(crate) fn is_by_labels(&self) -> bool {
        self.labels.is_some()
    }

    fn matches_dataplane(&self, proxy: &Proxy<'_>) -> bool {
        self.name.as_ref().is_none_or(|name| name == proxy.name)
            && self.labels.as_ref().is_none_or(|labels| proxy.has_labels(labels))
    }

    /// Whether it selects a proxy, as a whole or by at least one inbound.
    pub(crate) fn selects(&self, proxy: &Proxy<'_>) -> bool {
        match self.kind {
            TargetKind::Mesh => self.has_type(proxy),
            TargetKind::Dataplane if self.section_name.is_none() => self.matches_dataplane(proxy),
            _ => proxy.inbounds.iter().any(|inbound| self.selects_inbound(proxy, inbound)),
        }
    }

    pub(crate) fn selects_inbound(&self, proxy: &Proxy<'_>, inbound: &Inbound<'_>) -> bool {
        let has = |wanted: &Option<Tags>, tags: &Tags| {
            let mut wanted = wanted.iter().flatten();
            wanted.all(|(key, value)| tags.get(key) == Some(value))
        };
        let of_service = || self.service() == inbound.tags.get(SERVICE_TAG).map(String::as_str);
        match self.kind {
            TargetKind::Mesh => self.has_type(proxy),
            TargetKind::Dataplane => {
                let section = self.section_name.as_ref();
                self.matches_dataplane(proxy) && section.is_none_or(|name| inbound.is_section(name))
            }
            TargetKind::MeshSubset => self.has_type(proxy) && has(&self.tags, inbound.tags),
            TargetKind::MeshService => of_service(),
            TargetKind::MeshServiceSubset => of_service() && has(&self.tags, inbound.tags),
            _ => false,
        }
    }

    /// Whether traffic to a service is meant.
    pub(crate) fn is_for(&self, service: &str) -> bool {
        match self.kind {
            TargetKind::Mesh => true,
            TargetKind::MeshService => self.service() == Some(service),
            _ => false,
        }
    }

    fn has_type(&self, proxy: &Proxy<'_>) -> bool {
        let own = if proxy.is_gateway { ProxyType::Gateway } else { ProxyType::Sidecar };
        self.proxy_types.as_ref().is_none_or(|types| types.contains(&own))
    }

    /// Refuses what no proxy or service could be selected by. `selects_proxies`: it stands at the top.
    pub(crate) fn check(
        &self,
        takes: Takes,
        selects_proxies: bool,
        at: &str,
        findings: &mut Findings,
    ) {
        let kind = self.kind;
        let field = |name: &str| format!("{at}.{name}");
        if takes.not_yet.contains(&kind) {
            findings.refuse(field("kind"), format!("{kind:?} is not in this version yet"));
            return;
        }
        if !takes.here.contains(&kind) {
            findings.refuse(field("kind"), format!("value '{kind:?}' is not supported"));
            return;
        }
        let (service, dataplane) = (kind == TargetKind::MeshService, kind == TargetKind::Dataplane);
        let subset = matches!(kind, TargetKind::MeshSubset | TargetKind::MeshServiceSubset);
        let typed = matches!(kind, TargetKind::Mesh | TargetKind::MeshSubset) && selects_proxies;
        let named = service || dataplane || kind == TargetKind::MeshServiceSubset;
        for (name, given, legal) in [
            ("name", self.name.is_some(), named),
            ("labels", self.labels.is_some(), dataplane || service),
            ("tags", self.tags.is_some(), subset),
            ("sectionName", self.section_name.is_some(), dataplane || service),
            ("namespace", self.namespace.is_some(), dataplane || service),
            ("proxyTypes", self.proxy_types.is_some(), typed),
        ] {
            if given && !legal {
                findings.refuse(field(name), format!("must not be set with kind {kind:?}"));
            }
        }
        if self.namespace.is_some() {
            let reason = "is of Kubernetes, and there are no namespaces here: leave it out";
            findings.refuse(field("namespace"), reason);
        }
        if service && self.section_name.is_some() {
            let reason = "is not in this version yet: a service is named as a whole";
            findings.refuse(field("sectionName"), reason);
        }
        let mut others = self.labels.iter().flatten().map(|(label, _)| label);
        if service && others.any(|label| label != DISPLAY_NAME) {
            let reason = format!(
                "has to be {DISPLAY_NAME} alone, with the service's kuma.io/service: others are not in this version \
                 yet"
            );
            findings.refuse(field("labels"), reason);
        } else if named && !dataplane && self.service().is_none_or(str::is_empty) {
            findings.refuse(field("name"), "must be set");
        }
        if (dataplane || service) && self.name.is_some() && self.labels.is_some() {
            findings.refuse(field("labels"), "must not be set together with name");
        }
        if self.proxy_types.as_ref().is_some_and(Vec::is_empty) {
            findings.refuse(field("proxyTypes"), "must not be empty");
        }
    }
}
