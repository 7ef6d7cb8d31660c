//! Matching and validation of targetRefs, by tags or by name and labels.

mod validate;

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::SERVICE_TAG;
use crate::plan::Client;
use crate::role::{DISPLAY_NAME_LABEL, NAMESPACE_LABEL, SYSTEM_NAMESPACES, split_service_tag};
use crate::schema;
use crate::services::{ServiceKind, ServiceRef};
use crate::tags::Tags;
pub(crate) use validate::Position;
use validate::allows;

/// Labels by key.
pub type Labels = BTreeMap<String, String>;

/// The kind of a targetRef, in ascending order of precedence.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, JsonSchema)]
pub(crate) enum TargetKind {
    #[default]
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

impl TargetKind {
    /// Returns why Higuma rejects this kind wherever Kuma accepts it.
    fn unsupported(self) -> Option<&'static str> {
        (self == Self::MeshGateway).then_some("Run your own gateway, and select its Dataplane.")
    }

    pub(crate) fn service_kind(self) -> Option<ServiceKind> {
        match self {
            Self::MeshService => Some(ServiceKind::MeshService),
            Self::MeshMultiZoneService => Some(ServiceKind::MeshMultiZoneService),
            Self::MeshExternalService => Some(ServiceKind::MeshExternalService),
            _ => None,
        }
    }

    /// Restricts the schema of a `kind` field to `kinds`.
    pub(crate) fn restrict(schema: &mut Value, kinds: &[Self]) {
        let supported = kinds.iter().filter(|kind| kind.unsupported().is_none());
        schema["enum"] = supported.map(|kind| format!("{kind:?}")).collect();
        for (kind, reason) in kinds.iter().filter_map(|kind| Some((kind, kind.unsupported()?))) {
            schema["x-unsupported-values"][format!("{kind:?}")] = json!(reason);
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
enum ProxyType {
    Sidecar,
    Gateway,
}

/// A `targetRef` in a manifest.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TargetRef {
    /// The kind of the target.
    pub(crate) kind: TargetKind,
    /// The name of the target. For MeshService, it also matches a `kuma.io/service` tag.
    #[schemars(extend("format" = "name"))]
    pub(crate) name: Option<String>,
    /// The namespace of the named target. Defaults to the policy's namespace.
    #[schemars(extend("format" = "name"))]
    namespace: Option<String>,
    /// Labels that the target must all have. A service that is defined by its tag has only
    /// `kuma.io/display-name` and `k8s.kuma.io/namespace`.
    pub(crate) labels: Option<Tags>,
    /// Tags that an inbound or a client must all have, for MeshSubset and MeshServiceSubset.
    #[schemars(extend("format" = "tags"))]
    pub(crate) tags: Option<Tags>,
    /// One inbound of a Dataplane, or one port of a destination: its name or, if it has none, its
    /// number.
    #[serde(default)]
    pub(crate) section_name: String,
    /// The types of proxies to select, for Mesh and MeshSubset. Defaults to all.
    #[schemars(length(min = 1))]
    proxy_types: Option<Vec<ProxyType>>,
}

/// The attributes of a proxy that policies match on.
#[derive(Debug, Clone)]
pub struct Proxy<'a> {
    /// The Dataplane's name in its own zone.
    pub name: &'a str,
    pub zone: &'a str,
    pub labels: &'a Labels,
    pub is_gateway: bool,
    /// The inbounds in Dataplane order. A delegated gateway has one, with port 0.
    pub inbounds: Vec<Inbound<'a>>,
}

/// The attributes of an inbound that policies match on.
#[derive(Debug, Clone, Copy)]
pub struct Inbound<'a> {
    /// Empty for the proxy's own address.
    pub address: &'a str,
    pub port: u16,
    /// Empty if the inbound is unnamed.
    pub name: &'a str,
    pub tags: &'a Tags,
}

impl<'a> Inbound<'a> {
    /// Creates an inbound that only its tags select.
    pub fn without_port(tags: &'a Tags) -> Self {
        Self { address: "", port: 0, name: "", tags }
    }
}

/// The name and labels of a resource that a reference can select.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Named<'a> {
    /// The name at the resource's owner.
    pub(crate) name: &'a str,
    pub(crate) labels: &'a Labels,
}

impl<'a> Named<'a> {
    pub(crate) fn namespace(self) -> Option<&'a str> {
        self.labels.get(NAMESPACE_LABEL).map(String::as_str).filter(|text| !text.is_empty())
    }

    /// Returns the name without the `.NAMESPACE` suffix of a Kubernetes resource.
    pub(crate) fn short_name(self) -> &'a str {
        let short = |namespace| self.name.strip_suffix(namespace)?.strip_suffix('.');
        self.namespace().and_then(short).unwrap_or(self.name)
    }

    /// Returns whether a reference with `name` and `namespace`, from `own_namespace`, means this.
    pub(crate) fn has_name(
        self,
        name: &str,
        namespace: Option<&str>,
        own_namespace: Option<&str>,
    ) -> bool {
        match namespace {
            // Resources of a system namespace are stored without a namespace.
            Some(named) if self.namespace().is_none() => {
                name == self.name && SYSTEM_NAMESPACES.contains(&named)
            }
            Some(_) => name == self.short_name() && self.namespace() == namespace,
            None => {
                name == self.name || name == self.short_name() && self.namespace() == own_namespace
            }
        }
    }

    /// The display name is derived from the name, because only a synced copy stores the label.
    pub(crate) fn has_labels(self, required: &Tags) -> bool {
        higuma_meter::charge(required.len());
        required.iter().all(|(key, value)| match key.as_str() {
            DISPLAY_NAME_LABEL => value == self.name || value == self.short_name(),
            _ => self.labels.get(key) == Some(value),
        })
    }
}

impl Proxy<'_> {
    pub(crate) fn named(&self) -> Named<'_> {
        Named { name: self.name, labels: self.labels }
    }

    /// Returns whether the Dataplane has all of these labels. Inbound tags are not labels.
    pub fn has_labels(&self, required: &Tags) -> bool {
        self.named().has_labels(required)
    }

    /// Returns whether `name` is the Dataplane's name, with or without its namespace.
    pub fn has_name(&self, name: &str) -> bool {
        name == self.name || name == self.named().short_name()
    }
}

impl Inbound<'_> {
    /// Returns whether a `sectionName` matches the inbound's name or, if that is empty or a number, its port.
    pub fn matches_section(&self, section: &str) -> bool {
        let is_own_port = || self.port != 0 && section == self.port.to_string();
        match self.name {
            "" => is_own_port(),
            // `dp run --port` names an inbound after its application's port, which must not hide its own from policies.
            name if name.parse::<u16>().is_ok() => section == name || is_own_port(),
            name => section == name,
        }
    }
}

impl TargetRef {
    /// Returns the schema of a reference to one of `kinds`, with only the fields that they use.
    pub(crate) fn schema(kinds: &[TargetKind], is_top_level: bool, description: &str) -> Value {
        let mut schema = schema::describe(schema::generate::<Self>(), description);
        let fields = &mut schema["properties"];
        TargetKind::restrict(&mut fields["kind"], kinds);
        if let Some(fields) = fields.as_object_mut() {
            fields.retain(|name, _| {
                let is_used = kinds.iter().any(|kind| allows(*kind, name, is_top_level));
                is_used || name == "kind"
            });
        }
        schema
    }

    /// Returns the name from `name` or from the display name label.
    pub(crate) fn display_name(&self) -> Option<&str> {
        let from_label = || self.labels.as_ref()?.get(DISPLAY_NAME_LABEL);
        self.name.as_ref().or_else(from_label).map(String::as_str)
    }

    fn namespace(&self) -> Option<&str> {
        let from_label = || self.labels.as_ref()?.get(NAMESPACE_LABEL);
        self.namespace.as_ref().or_else(from_label).map(String::as_str)
    }

    /// Returns the sort key of a top-level reference. In Kuma, one to all Dataplanes ties both with
    /// names and with labels. Here it ties with names if `has_names`, and otherwise with labels.
    pub(crate) fn specificity(&self, has_names: bool) -> (TargetKind, bool, bool) {
        let is_all = self.kind == TargetKind::Dataplane && self.labels.is_none();
        (self.kind, self.name.is_some() || is_all && has_names, !self.section_name.is_empty())
    }

    /// Returns the sort key of a `to` reference. As in Kuma, a name outranks the whole mesh only if
    /// the destination is a resource, not a `kuma.io/service` tag, and a port outranks its
    /// service only for a MeshService.
    pub(crate) fn destination_rank(&self, is_resource: bool) -> (TargetKind, bool) {
        let counts = is_resource || self.labels.is_some() || self.kind == TargetKind::MeshHTTPRoute;
        let is_port = self.kind == TargetKind::MeshService && !self.section_name.is_empty();
        (if counts { self.kind } else { TargetKind::Mesh }, is_port)
    }

    /// Converts a reference to a MeshService or MeshMultiZoneService.
    pub(crate) fn to_service_ref(&self) -> Option<ServiceRef> {
        Some(ServiceRef {
            name: self.name.clone(),
            namespace: self.namespace.clone(),
            labels: self.labels.clone().unwrap_or_default(),
            section: self.section_name.clone(),
            ..ServiceRef::new(self.kind.service_kind()?)
        })
    }

    /// Returns whether the reference uses only what a service that is defined by its tag has.
    fn fits_tag(&self) -> bool {
        let mut keys = self.labels.iter().flatten().map(|(key, _)| key);
        self.section_name.is_empty()
            && keys.all(|key| key == DISPLAY_NAME_LABEL || key == NAMESPACE_LABEL)
    }

    /// Converts a `from` reference into a client matcher.
    pub(crate) fn client(&self) -> Client {
        let mut tags = self.tags.clone().unwrap_or_default();
        if let Some(name) = self.display_name() {
            tags.insert(SERVICE_TAG.to_owned(), name.to_owned());
        }
        if tags.is_empty() { Client::Any } else { Client::Tagged(tags.into()) }
    }

    /// Returns whether the reference selects a Dataplane or route. `namespace` is the policy's.
    pub(crate) fn selects_resource(&self, resource: Named<'_>, namespace: Option<&str>) -> bool {
        let has_name =
            |name: &String| resource.has_name(name, self.namespace.as_deref(), namespace);
        self.name.as_ref().is_none_or(has_name)
            && self.labels.as_ref().is_none_or(|labels| resource.has_labels(labels))
    }

    /// Returns whether the reference selects the whole proxy or at least one of its inbounds.
    pub(crate) fn selects(&self, proxy: &Proxy<'_>, namespace: Option<&str>) -> bool {
        match self.kind {
            TargetKind::Mesh => self.matches_proxy_type(proxy),
            // The route decides which proxies it applies to.
            TargetKind::MeshHTTPRoute => true,
            TargetKind::Dataplane if self.section_name.is_empty() => {
                self.selects_resource(proxy.named(), namespace)
            }
            _ => {
                proxy.inbounds.iter().any(|inbound| self.selects_inbound(proxy, inbound, namespace))
            }
        }
    }

    pub(crate) fn selects_inbound(
        &self,
        proxy: &Proxy<'_>,
        inbound: &Inbound<'_>,
        namespace: Option<&str>,
    ) -> bool {
        higuma_meter::charge(1 + self.tags.as_ref().map_or(0, |tags| tags.len()));
        let has_tags =
            || self.tags.iter().flatten().all(|(key, value)| inbound.tags.get(key) == Some(value));
        match self.kind {
            TargetKind::Mesh => self.matches_proxy_type(proxy),
            TargetKind::Dataplane => {
                self.selects_resource(proxy.named(), namespace)
                    && (self.section_name.is_empty() || inbound.matches_section(&self.section_name))
            }
            TargetKind::MeshSubset => self.matches_proxy_type(proxy) && has_tags(),
            TargetKind::MeshService | TargetKind::MeshServiceSubset => {
                let is_in = |namespace: &str| proxy.named().namespace() == Some(namespace);
                let service = inbound.tags.get(SERVICE_TAG);
                service.is_some_and(|tag| self.names_service(tag, namespace, is_in)) && has_tags()
            }
            _ => false,
        }
    }

    /// Returns whether the reference names the service with this tag. `namespace` is the policy's,
    /// and `is_in` tells whether the service has instances in a namespace.
    pub(crate) fn names_service(
        &self,
        service: &str,
        namespace: Option<&str>,
        is_in: impl Fn(&str) -> bool,
    ) -> bool {
        let Some(name) = self.display_name().filter(|_| self.fits_tag()) else { return false };
        match (split_service_tag(service), self.namespace()) {
            (Some((short, actual)), named) if name == short => {
                named.or(namespace) == Some(actual) || named.is_none() && self.labels.is_some()
            }
            (Some((_, actual)), Some(named)) => name == service && named == actual,
            (_, named) => name == service && named.is_none_or(is_in),
        }
    }

    fn matches_proxy_type(&self, proxy: &Proxy<'_>) -> bool {
        let proxy_type = if proxy.is_gateway { ProxyType::Gateway } else { ProxyType::Sidecar };
        self.proxy_types.as_ref().is_none_or(|types| types.contains(&proxy_type))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_numeric_name_leaves_the_port_selectable() {
        let tags = Tags::new();
        let named = |name| Inbound { address: "", port: 18_080, name, tags: &tags };

        assert!(named("8080").matches_section("8080"));
        assert!(named("8080").matches_section("18080"));
        assert!(!named("http").matches_section("18080"));
    }
}
