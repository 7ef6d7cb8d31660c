//! The MeshServices that a zone generates, and the fields that it computes for all of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_model::spec::{Inbound, MeshServicesMode, SERVICE_TAG, Tags};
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
        let generated = is_generated.then(|| self.generate(name, current.as_ref())).flatten();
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
    fn generate(&self, service: &str, current: Option<&MeshService>) -> Option<MeshService> {
        if self.services_mode() == MeshServicesMode::Disabled || !is_mesh_service_name(service) {
            return None;
        }

        let mut inbounds_by_port = BTreeMap::<u16, Vec<&Inbound>>::new();
        for (key, index) in self.members.get(service)?.instances.keys() {
            let inbound = self.dataplanes.get(key)?.networking.inbound.get(*index)?;
            let is_named_after_application = inbound.name.parse() == Ok(inbound.application_port());
            let port =
                if is_named_after_application { inbound.application_port() } else { inbound.port };
            inbounds_by_port.entry(port).or_default().push(inbound);
        }

        let ports = ports(inbounds_by_port, current.map_or(&[], |current| &current.ports));
        let tags = Tags::from([(SERVICE_TAG.to_owned(), service.to_owned())]);
        let selector = DataplaneSelector { dataplane_tags: Some(tags), ..Default::default() };
        let spec = MeshService { selector, ports, ..MeshService::default() };
        Some(spec).filter(|spec| !spec.ports.is_empty())
    }
}

/// Returns the ports of a generated MeshService, in order. A new one displaces none of the `current` ones, and takes no name from them.
fn ports(inbounds_by_port: BTreeMap<u16, Vec<&Inbound>>, current: &[Port]) -> Vec<Port> {
    let find_current = |port: u16| current.iter().find(|current| current.port == port);
    let mut candidates = Vec::from_iter(inbounds_by_port);
    candidates.sort_by_key(|(port, _)| find_current(*port).is_none());
    candidates.truncate(MAX_PORTS);

    let keeps_name = |port: u16, inbounds: &[&Inbound]| {
        let current = find_current(port);
        current.is_some_and(|it| port_name(inbounds, current) == Some(&it.name))
    };
    candidates.sort_by_key(|(port, inbounds)| !keeps_name(*port, inbounds));

    let mut names = BTreeSet::new();
    let mut ports = Vec::new();
    for (port, inbounds) in candidates {
        let name = port_name(&inbounds, find_current(port)).filter(|name| names.insert(*name));
        // Clients fall back to the protocol that the ready instances have in common.
        let protocols = inbounds.iter().map(|inbound| inbound.protocol());
        let protocol = protocols.fold(Protocol::Tcp, Ord::max);
        ports.push(Port {
            name: name.map_or_else(|| port.to_string(), str::to_owned),
            port,
            target_port: Some(TargetPort::Number(port)),
            app_protocol: Some(protocol.into()),
        });
    }

    ports.sort_by_key(|port| port.port);
    ports
}

/// Returns the name of a generated port, or `None` to name it after its number.
///
/// Policies select a port by its name, so it keeps the `current` one until all of its `inbounds` have another.
fn port_name<'a>(inbounds: &[&'a Inbound], current: Option<&'a Port>) -> Option<&'a str> {
    let is_usable =
        |name: &&str| !name.is_empty() && name.parse::<u16>().is_err() && has_name_syntax(name);
    let names = inbounds.iter().map(|inbound| inbound.name.as_str());

    if let Some(current) = current
        && names.clone().any(|name| !is_usable(&name) || name == current.name)
    {
        return Some(current.name.as_str()).filter(is_usable);
    }
    names.filter(is_usable).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name_after(current: Option<&str>, inbound_names: &[&str]) -> Option<String> {
        let named = |name: &&str| Inbound { name: (*name).to_owned(), ..Inbound::default() };
        let inbounds = Vec::from_iter(inbound_names.iter().map(named));
        let current = current.map(|name| Port {
            name: name.to_owned(),
            port: 8080,
            target_port: None,
            app_protocol: None,
        });
        port_name(&Vec::from_iter(&inbounds), current.as_ref()).map(str::to_owned)
    }

    #[test]
    fn new_ports_take_neither_a_name_nor_a_place() {
        let http = Inbound { name: "http".to_owned(), ..Inbound::default() };
        let generate = |numbers: &[u16], current: &[Port]| {
            ports(numbers.iter().map(|number| (*number, vec![&http])).collect(), current)
        };
        let names = |ports: &[Port]| Vec::from_iter(ports.iter().map(|port| port.name.clone()));

        let first = generate(&[8000], &[]);
        let joined = generate(&[7000, 8000], &first);
        assert_eq!(names(&joined), ["7000", "http"]);
        assert_eq!(generate(&[7000, 8000], &joined), joined);
        assert_eq!(names(&generate(&[7000], &joined)), ["http"]);

        let flooded = generate(&Vec::from_iter(7000..=8000), &first);
        assert_eq!(flooded.len(), MAX_PORTS);
        assert_eq!(flooded.last(), first.last());
    }

    #[test]
    fn port_keeps_its_name_while_instances_join_and_leave() {
        assert_eq!(name_after(None, &["8080", "http"]).as_deref(), Some("http"));
        assert_eq!(name_after(Some("8080"), &["8080", "http"]), None);
        assert_eq!(name_after(Some("http"), &["", "8080"]).as_deref(), Some("http"));
        assert_eq!(name_after(Some("http"), &["http", "web"]).as_deref(), Some("http"));
        assert_eq!(name_after(Some("http"), &["web"]).as_deref(), Some("web"));
        assert_eq!(name_after(Some("8080"), &["http"]).as_deref(), Some("http"));
    }
}
