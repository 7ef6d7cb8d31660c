//! The resources that define services, as one zone sees them.

use std::sync::Arc;

use higuma_policy::services::{
    Availability, DataplaneSelector, ExternalServers, HostnameGenerator, IdentityType,
    MeshExternalService, MeshService, MultiZoneService, ServiceKind, ServiceMeta, ServicePort,
    VirtualOutbound,
};

use crate::spec::Tags;
use crate::{Kind, KindSpec, Owner, Resource, SpecDecodeError, labels, unhashed_name};

pub use higuma_policy::services::MESH_SERVICE_GENERATOR;

impl KindSpec for MeshService {
    const KIND: Kind = Kind::MeshService;
}

impl KindSpec for MultiZoneService {
    const KIND: Kind = Kind::MeshMultiZoneService;
}

impl KindSpec for HostnameGenerator {
    const KIND: Kind = Kind::HostnameGenerator;
}

impl KindSpec for higuma_policy::kinds::OpenTelemetryBackend {
    const KIND: Kind = Kind::MeshOpenTelemetryBackend;
}

impl KindSpec for VirtualOutbound {
    const KIND: Kind = Kind::VirtualOutbound;
}

/// A parsed MeshService, MeshMultiZoneService or MeshExternalService.
#[derive(Debug, PartialEq, Eq)]
pub struct ServiceResource {
    pub meta: Arc<ServiceMeta>,
    pub ports: Vec<Arc<ServicePort>>,
    pub backing: Backing,
}

/// The source of a service's instances.
#[derive(Debug, PartialEq, Eq)]
pub enum Backing {
    /// The Dataplanes of this zone.
    Local(DataplaneSelector),
    /// The instances behind another zone's ingresses that have `tags` and one of the service tags in
    /// `identities`. There are none while the service is unavailable.
    Remote {
        tags: Tags,
        identities: Vec<String>,
    },
    /// The MeshServices with these labels.
    MultiZone(Tags),
    External(Box<ExternalServers>),
}

impl Resource {
    /// Parses a MeshService, MeshMultiZoneService or MeshExternalService for use in `zone`.
    ///
    /// # Errors
    /// Fails for other kinds, and if the spec is invalid in this version.
    pub fn to_service(&self, zone: &str) -> Result<ServiceResource, SpecDecodeError> {
        let is_local = matches!(&self.owner, Owner::Zone(owner) if **owner == *zone);
        let (kind, ports, backing) = if self.key.kind() == Kind::MeshMultiZoneService {
            let spec: MultiZoneService = self.decode()?;
            let backing = Backing::MultiZone(spec.labels().clone());
            (ServiceKind::MeshMultiZoneService, spec.ports, backing)
        } else if self.key.kind() == Kind::MeshExternalService {
            let spec: MeshExternalService = self.decode()?;
            (
                ServiceKind::MeshExternalService,
                vec![spec.port()],
                Backing::External(spec.servers().into()),
            )
        } else {
            let MeshService { selector, ports, mut identities, state } = self.decode()?;
            identities.retain(|identity| {
                identity.identity_type == IdentityType::ServiceTag
                    && state == Some(Availability::Available)
            });
            let identities = identities.into_iter().map(|identity| identity.value).collect();
            let backing = match is_local {
                true => Backing::Local(selector),
                false => Backing::Remote {
                    tags: selector.dataplane_tags.unwrap_or_default(),
                    identities,
                },
            };
            (ServiceKind::MeshService, ports, backing)
        };
        let mut meta = ServiceMeta {
            kind,
            name: self.name_at_owner().to_owned(),
            stored_name: self.key.name().to_owned(),
            zone: match &self.owner {
                Owner::Zone(owner) if kind == ServiceKind::MeshService => Some(owner.clone()),
                _ => None,
            },
            labels: self.labels.clone(),
            created: self.created.0,
        };
        let origin = if is_local { "zone" } else { "global" };
        let display_name = meta.display_name().to_owned();
        meta.labels.insert(labels::ORIGIN.to_owned(), origin.to_owned());
        meta.labels.insert(labels::DISPLAY_NAME.to_owned(), display_name);
        let meta = Arc::new(meta);
        let ports = ports.into_iter().map(|port| Arc::new(ServicePort::new(&meta, port))).collect();
        Ok(ServiceResource { meta, ports, backing })
    }

    /// Returns whether a zone generated this MeshService from its Dataplanes.
    pub fn is_generated(&self) -> bool {
        higuma_policy::services::is_generated(&self.labels)
    }
}

/// Returns whether a MeshService can be generated with this `kuma.io/service` tag as its name.
pub fn is_mesh_service_name(service: &str) -> bool {
    crate::validate::is_dns_label(service) && unhashed_name(service).is_none()
}
