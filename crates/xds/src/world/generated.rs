//! The MeshServices that a zone generates, and the fields that it computes for all of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_model::spec::{MeshServicesMode, SERVICE_TAG, Tags};
use higuma_model::{Key, Kind, is_mesh_service_name};
use higuma_policy::Protocol;
use higuma_policy::services::{
    Availability, DataplaneSelector, Identity, IdentityType, MAX_PORTS, MeshService, Port,
    TargetPort,
};
use higuma_policy::tags::has_name_syntax;

use super::service::Members;
use super::{MeshWorld, World};

/// A difference between a stored MeshService of this zone and the zone's Dataplanes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServiceUpdate {
    /// It is missing or outdated.
    Put(Arc<MeshService>),
    /// It was generated, but would not be now.
    Unused,
}

impl World {
    /// Returns the MeshServices that the zone's leader must write or eventually delete.
    pub fn service_updates(&self) -> impl Iterator<Item = (Key, &ServiceUpdate)> {
        self.meshes.iter().flat_map(|(mesh, world)| {
            let updates = world.service_updates.iter();
            updates.map(move |(name, update)| (Key::new(Kind::MeshService, mesh, name), update))
        })
    }
}

impl MeshWorld {
    pub(crate) fn services_mode(&self) -> MeshServicesMode {
        self.spec.as_ref().map(|mesh| mesh.services_mode()).unwrap_or_default()
    }

    /// Compares this zone's MeshService `name` with what it should be.
    pub(super) fn refresh_update(&mut self, name: &Arc<str>) {
        match self.compute_update(name) {
            Some(update) => drop(self.service_updates.insert(name.clone(), update)),
            None if self.service_updates.contains_key(name) => {
                drop(self.service_updates.remove(name))
            }
            None => {}
        }
    }

    fn compute_update(&self, name: &str) -> Option<ServiceUpdate> {
        let stored = self.catalog.stored.get(name);
        let is_generated = stored.is_none_or(|stored| stored.is_generated());
        let current = stored.map(|stored| stored.decode::<MeshService>()).transpose().ok()?;
        let generated = is_generated.then(|| self.generate(name)).flatten();
        let is_unused = is_generated && generated.is_none();
        let mut spec = generated.or_else(|| current.clone())?;
        let members: Vec<&Members> = match stored.and_then(|own| self.catalog.get(&own.key)) {
            Some(own) if !is_generated => {
                own.ports.iter().filter_map(|port| self.members.get(&port.id)).collect()
            }
            _ => self.members.get(name).into_iter().collect(),
        };
        let sets = members.iter().flat_map(|members| &members.sets);
        let services: BTreeSet<_> =
            sets.clone().filter_map(|(set, _)| set.get(SERVICE_TAG)).collect();
        let identity_type = IdentityType::ServiceTag;
        spec.identities = services
            .into_iter()
            .map(|tag| Identity { identity_type, value: tag.clone() })
            .collect();
        let is_ready = sets.into_iter().any(|(_, count)| count.ready > 0);
        spec.state =
            Some(if is_ready { Availability::Available } else { Availability::Unavailable });
        match current == Some(spec.clone()) {
            true => is_unused.then_some(ServiceUpdate::Unused),
            false => Some(ServiceUpdate::Put(Arc::new(spec))),
        }
    }

    /// Returns the MeshService for the local instances of a service, with a port per inbound port.
    /// An inbound that is named after its application's port counts as that one.
    fn generate(&self, service: &str) -> Option<MeshService> {
        if self.services_mode() == MeshServicesMode::Disabled || !is_mesh_service_name(service) {
            return None;
        }
        let mut found = BTreeMap::<u16, (&str, Protocol)>::new();
        for (key, index) in self.members.get(service)?.instances.keys() {
            let inbound = self.dataplanes.get(key)?.networking.inbound.get(*index)?;
            let is_named_after_application = inbound.name.parse() == Ok(inbound.application_port());
            let port =
                if is_named_after_application { inbound.application_port() } else { inbound.port };
            let (name, protocol) = found.entry(port).or_insert(("", Protocol::Tcp));
            // Clients fall back to the protocol that the ready instances have in common.
            (*name, *protocol) = ((*name).max(&inbound.name), inbound.protocol().max(*protocol));
        }
        let mut names = BTreeSet::new();
        let ports = found.into_iter().take(MAX_PORTS).map(|(port, (name, protocol))| {
            let is_usable = name.parse::<u16>().is_err()
                && !name.is_empty()
                && has_name_syntax(name)
                && names.insert(name);
            Port {
                name: if is_usable { name.to_owned() } else { port.to_string() },
                port,
                target_port: Some(TargetPort::Number(port)),
                app_protocol: Some(protocol.into()),
            }
        });
        let tags = Tags::from([(SERVICE_TAG.to_owned(), service.to_owned())]);
        let selector = DataplaneSelector { dataplane_tags: Some(tags), ..Default::default() };
        let spec = MeshService { selector, ports: ports.collect(), ..MeshService::default() };
        Some(spec).filter(|spec| !spec.ports.is_empty())
    }
}
