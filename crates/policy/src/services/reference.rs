//! The identity of a MeshService or MeshMultiZoneService, and references to its ports.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::spec::Port;
use crate::role::{DISPLAY_NAME_LABEL, split_service_tag};
use crate::tags::Tags;
use crate::target::{Labels, Named};

/// The label that names the component that writes a resource.
pub const MANAGED_BY_LABEL: &str = "kuma.io/managed-by";
/// The value of [`MANAGED_BY_LABEL`] on a MeshService that a zone generates from its Dataplanes.
pub const MESH_SERVICE_GENERATOR: &str = "meshservice-generator";

/// Returns whether these are the labels of a MeshService that a zone generates from its Dataplanes.
pub fn is_generated(labels: &Labels) -> bool {
    labels.get(MANAGED_BY_LABEL).is_some_and(|by| by == MESH_SERVICE_GENERATOR)
}

/// The kind of a resource that defines a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ServiceKind {
    MeshService,
    MeshMultiZoneService,
    MeshExternalService,
}

impl ServiceKind {
    /// Parses the name of a kind.
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "MeshService" => Some(Self::MeshService),
            "MeshMultiZoneService" => Some(Self::MeshMultiZoneService),
            "MeshExternalService" => Some(Self::MeshExternalService),
            _ => None,
        }
    }
}

/// The parts of a port's service name, `MeshService/NAME@ZONE:PORT`, or
/// `KIND/NAME:PORT` for other kinds. No tag can have this form.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServiceId<'a> {
    pub kind: ServiceKind,
    /// The name at the resource's owner.
    pub name: &'a str,
    pub port: u16,
    /// Everything before the port, which identifies the resource.
    pub resource: &'a str,
}

impl<'a> ServiceId<'a> {
    /// Returns the service name of a MeshService's port.
    pub fn of_port(name: &str, zone: &str, port: u16) -> String {
        format!("{:?}/{name}@{zone}:{port}", ServiceKind::MeshService)
    }

    /// Returns `None` for a `kuma.io/service` tag.
    pub fn parse(service: &'a str) -> Option<Self> {
        let (resource, port) = service.rsplit_once(':')?;
        let (kind, rest) = resource.split_once('/')?;
        let name = rest.split_once('@').map_or(rest, |(name, _)| name);
        Some(Self { kind: ServiceKind::from_name(kind)?, name, port: port.parse().ok()?, resource })
    }
}

/// The metadata of a MeshService or MeshMultiZoneService, as one zone sees it.
#[derive(Debug, PartialEq, Eq)]
pub struct ServiceMeta {
    pub kind: ServiceKind,
    /// The name at the resource's owner.
    pub name: String,
    /// The name in this control plane's store. A synced copy's has a hash suffix.
    pub stored_name: String,
    /// The zone of a MeshService.
    pub zone: Option<Arc<str>>,
    pub labels: Labels,
    /// The creation time in Unix milliseconds.
    pub created: i64,
}

impl ServiceMeta {
    /// Returns the [`ServiceId::resource`] of its ports.
    pub fn id(&self) -> String {
        let zone = self.zone.as_ref().map(|zone| format!("@{zone}")).unwrap_or_default();
        format!("{:?}/{}{zone}", self.kind, self.name)
    }

    pub(crate) fn named(&self) -> Named<'_> {
        Named { name: &self.name, labels: &self.labels }
    }

    /// Returns the name without the namespace.
    pub fn display_name(&self) -> &str {
        self.named().short_name()
    }

    pub fn namespace(&self) -> Option<&str> {
        self.named().namespace()
    }

    pub fn has_labels(&self, required: &Tags) -> bool {
        self.named().has_labels(required)
    }
}

/// One port of a MeshService or MeshMultiZoneService.
#[derive(Debug, PartialEq, Eq)]
pub struct ServicePort {
    /// The service name, in the form of [`ServiceId`].
    pub id: Arc<str>,
    pub meta: Arc<ServiceMeta>,
    pub spec: Port,
}

impl ServicePort {
    pub fn new(meta: &Arc<ServiceMeta>, spec: Port) -> Self {
        Self { id: format!("{}:{}", meta.id(), spec.port).into(), meta: meta.clone(), spec }
    }

    /// Returns the `sectionName` that selects the port: its name or, if it has none, its number.
    pub fn section(&self) -> String {
        if self.spec.name.is_empty() { self.spec.port.to_string() } else { self.spec.name.clone() }
    }
}

/// A reference to ports of MeshServices or MeshMultiZoneServices, by name or else by labels.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceRef {
    pub kind: ServiceKind,
    pub name: Option<String>,
    pub namespace: Option<String>,
    pub labels: Tags,
    pub port: Option<u16>,
    /// The name of a port. Empty for all.
    pub section: String,
    /// The namespace of the policy or Dataplane with the reference, which a name defaults to.
    pub own_namespace: Option<String>,
    /// The zone of that policy or Dataplane. A name refers only to a MeshService of this zone, or of
    /// any zone if it is `None`.
    pub own_zone: Option<Arc<str>>,
}

impl ServiceRef {
    /// Returns a reference to all ports of all services of a kind.
    pub fn new(kind: ServiceKind) -> Self {
        let (name, namespace, labels, port, section, own_namespace, own_zone) = Default::default();
        Self { kind, name, namespace, labels, port, section, own_namespace, own_zone }
    }

    pub fn matches(&self, port: &ServicePort) -> bool {
        higuma_meter::charge(1);
        port.meta.kind == self.kind
            && self.port.is_none_or(|number| number == port.spec.port)
            && self.has_section(port)
            && match &self.name {
                Some(name) => self.has_name(name, port),
                None => port.meta.has_labels(&self.labels),
            }
    }

    /// A number also selects a generated port that has a name, because the port gets that from its instances.
    fn has_section(&self, port: &ServicePort) -> bool {
        if self.section.is_empty() || self.section == port.section() {
            return true;
        }
        is_generated(&port.meta.labels) && self.section.parse() == Ok(port.spec.port)
    }

    fn has_name(&self, name: &str, ServicePort { meta, spec, .. }: &ServicePort) -> bool {
        if self.own_zone.as_ref().zip(meta.zone.as_ref()).is_some_and(|(own, zone)| own != zone) {
            return false;
        }
        let Some((short, namespace)) = split_service_tag(name) else {
            let (named, own) = (self.namespace.as_deref(), self.own_namespace.as_deref());
            return meta.named().has_name(name, named, own);
        };
        meta.named().has_name(short, Some(namespace), None)
            && name.split('_').nth(3).is_none_or(|port| port == spec.port.to_string())
    }

    /// Returns the name or display name that every match has, if there is one.
    pub fn required_name(&self) -> Option<&str> {
        let name = self.name.as_ref().or_else(|| self.labels.get(DISPLAY_NAME_LABEL))?;
        Some(split_service_tag(name).map_or(name, |(short, _)| short))
    }
}

impl fmt::Display for ServiceRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(f, "{:?} {name}", self.kind)?,
            None => write!(f, "{:?} {:?}", self.kind, self.labels)?,
        }
        self.namespace.iter().try_for_each(|namespace| write!(f, " in namespace {namespace}"))?;
        self.port.iter().try_for_each(|port| write!(f, " with port {port}"))?;
        if self.section.is_empty() { Ok(()) } else { write!(f, " with port {}", self.section) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn number_selects_named_port(labels: Labels) -> bool {
        let meta = ServiceMeta {
            kind: ServiceKind::MeshService,
            name: "web".to_owned(),
            stored_name: "web".to_owned(),
            zone: None,
            labels,
            created: 0,
        };
        let spec =
            Port { name: "http".to_owned(), port: 8080, target_port: None, app_protocol: None };
        let port = ServicePort::new(&Arc::new(meta), spec);
        let section = "8080".to_owned();
        ServiceRef { section, ..ServiceRef::new(ServiceKind::MeshService) }.matches(&port)
    }

    #[test]
    fn number_selects_a_named_port_only_if_it_is_generated() {
        let generated = [(MANAGED_BY_LABEL.to_owned(), MESH_SERVICE_GENERATOR.to_owned())];
        assert!(number_selects_named_port(Labels::from(generated)));
        assert!(!number_selects_named_port(Labels::new()));
    }
}
