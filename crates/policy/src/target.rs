//! Matching and validation of targetRefs, by tags or by Dataplane name and labels.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

use crate::SERVICE_TAG;
use crate::access::Client;
use crate::document::Violations;
use crate::role::DISPLAY_NAME_LABEL as DISPLAY_NAME;
use crate::tags::Tags;

/// Labels by key.
pub type Labels = BTreeMap<String, String>;

/// The kind of a targetRef, in ascending order of precedence.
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

/// A `targetRef` in a manifest.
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
fn non_empty<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(deserializer)?.filter(|text| !text.is_empty()))
}

/// The targetRef kinds allowed at one position in a policy.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AllowedKinds {
    pub(crate) supported: &'static [TargetKind],
    /// Kinds that Kuma accepts but this version does not.
    pub(crate) unimplemented: &'static [TargetKind],
}

/// The attributes of a proxy that policies match on.
#[derive(Debug, Clone)]
pub struct Proxy<'a> {
    /// The Dataplane's name in its own zone.
    pub name: &'a str,
    pub labels: &'a Labels,
    pub is_gateway: bool,
    /// The inbounds in Dataplane order. A delegated gateway has one, with port 0.
    pub inbounds: Vec<Inbound<'a>>,
}

#[derive(Debug, Clone, Copy)]
pub struct Inbound<'a> {
    pub port: u16,
    /// Empty if the inbound is unnamed.
    pub name: &'a str,
    pub tags: &'a Tags,
}

impl Proxy<'_> {
    /// Returns whether the Dataplane has all of these labels. Inbound tags are not labels.
    /// `kuma.io/display-name` is always the proxy's name, although only the synced copy stores it.
    pub fn has_labels(&self, required: &Tags) -> bool {
        required.iter().all(|(key, value)| match key.as_str() {
            DISPLAY_NAME => value == self.name,
            _ => self.labels.get(key) == Some(value),
        })
    }
}

impl Inbound<'_> {
    /// Returns whether a `sectionName` matches the inbound's name or, if it is unnamed, its port.
    pub fn matches_section(&self, section: &str) -> bool {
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

    /// Returns the service name from `name` or from the display name label.
    pub(crate) fn service(&self) -> Option<&str> {
        let from_label = || self.labels.as_ref()?.get(DISPLAY_NAME);
        self.name.as_ref().or_else(from_label).map(String::as_str)
    }

    /// Converts the reference into a client matcher.
    pub(crate) fn client(&self) -> Client {
        let mut tags = self.tags.clone().unwrap_or_default();
        if let Some(name) = self.service() {
            tags.insert(SERVICE_TAG.to_owned(), name.to_owned());
        }
        if tags.is_empty() { Client::Any } else { Client::Tagged(tags) }
    }

    /// Returns whether `labels` is set. In Kuma, labels match only resources, never a
    /// `kuma.io/service` tag.
    pub(crate) fn uses_labels(&self) -> bool {
        self.labels.is_some()
    }

    fn matches_dataplane(&self, proxy: &Proxy<'_>) -> bool {
        self.name.as_ref().is_none_or(|name| name == proxy.name)
            && self.labels.as_ref().is_none_or(|labels| proxy.has_labels(labels))
    }

    /// Returns whether the reference selects the whole proxy or at least one of its inbounds.
    pub(crate) fn selects(&self, proxy: &Proxy<'_>) -> bool {
        match self.kind {
            TargetKind::Mesh => self.matches_proxy_type(proxy),
            TargetKind::Dataplane if self.section_name.is_none() => self.matches_dataplane(proxy),
            _ => proxy.inbounds.iter().any(|inbound| self.selects_inbound(proxy, inbound)),
        }
    }

    pub(crate) fn selects_inbound(&self, proxy: &Proxy<'_>, inbound: &Inbound<'_>) -> bool {
        let has_tags = |required: &Option<Tags>, tags: &Tags| {
            let mut required = required.iter().flatten();
            required.all(|(key, value)| tags.get(key) == Some(value))
        };
        let service_matches =
            || self.service() == inbound.tags.get(SERVICE_TAG).map(String::as_str);
        match self.kind {
            TargetKind::Mesh => self.matches_proxy_type(proxy),
            TargetKind::Dataplane => {
                let section = self.section_name.as_ref();
                self.matches_dataplane(proxy)
                    && section.is_none_or(|name| inbound.matches_section(name))
            }
            TargetKind::MeshSubset => {
                self.matches_proxy_type(proxy) && has_tags(&self.tags, inbound.tags)
            }
            TargetKind::MeshService => service_matches(),
            TargetKind::MeshServiceSubset => {
                service_matches() && has_tags(&self.tags, inbound.tags)
            }
            _ => false,
        }
    }

    /// Returns whether the reference selects `service` as a destination.
    pub(crate) fn selects_service(&self, service: &str) -> bool {
        match self.kind {
            TargetKind::Mesh => true,
            TargetKind::MeshService => self.service() == Some(service),
            _ => false,
        }
    }

    fn matches_proxy_type(&self, proxy: &Proxy<'_>) -> bool {
        let proxy_type = if proxy.is_gateway { ProxyType::Gateway } else { ProxyType::Sidecar };
        self.proxy_types.as_ref().is_none_or(|types| types.contains(&proxy_type))
    }

    /// Validates the kind and the combination of fields.
    pub(crate) fn validate(
        &self,
        allowed: AllowedKinds,
        is_top_level: bool,
        path: &str,
        violations: &mut Violations,
    ) {
        let kind = self.kind;
        let field = |name: &str| format!("{path}.{name}");
        if allowed.unimplemented.contains(&kind) {
            violations.add(field("kind"), format!("{kind:?} is not supported yet"));
            return;
        }
        if !allowed.supported.contains(&kind) {
            violations.add(field("kind"), format!("value '{kind:?}' is not supported"));
            return;
        }
        let (service, dataplane) = (kind == TargetKind::MeshService, kind == TargetKind::Dataplane);
        let subset = matches!(kind, TargetKind::MeshSubset | TargetKind::MeshServiceSubset);
        let allows_proxy_types =
            matches!(kind, TargetKind::Mesh | TargetKind::MeshSubset) && is_top_level;
        let allows_name = service || dataplane || kind == TargetKind::MeshServiceSubset;
        for (name, is_set, is_allowed) in [
            ("name", self.name.is_some(), allows_name),
            ("labels", self.labels.is_some(), dataplane || service),
            ("tags", self.tags.is_some(), subset),
            ("sectionName", self.section_name.is_some(), dataplane || service),
            ("namespace", self.namespace.is_some(), dataplane || service),
            ("proxyTypes", self.proxy_types.is_some(), allows_proxy_types),
        ] {
            if is_set && !is_allowed {
                violations.add(field(name), format!("must not be set with kind {kind:?}"));
            }
        }
        if self.namespace.is_some() {
            let reason = "must not be set: Kubernetes namespaces are not supported";
            violations.add(field("namespace"), reason);
        }
        if service && self.section_name.is_some() {
            let reason = "is not supported yet: select the whole service";
            violations.add(field("sectionName"), reason);
        }
        let mut label_keys = self.labels.iter().flatten().map(|(label, _)| label);
        if service && label_keys.any(|label| label != DISPLAY_NAME) {
            let reason = format!(
                "must contain only {DISPLAY_NAME}, set to the kuma.io/service name; other \
                 labels are not supported yet"
            );
            violations.add(field("labels"), reason);
        } else if allows_name && !dataplane && self.service().is_none_or(str::is_empty) {
            violations.add(field("name"), "must be set");
        }
        if (dataplane || service) && self.name.is_some() && self.labels.is_some() {
            violations.add(field("labels"), "must not be set together with name");
        }
        if self.proxy_types.as_ref().is_some_and(Vec::is_empty) {
            violations.add(field("proxyTypes"), "must not be empty");
        }
    }
}
