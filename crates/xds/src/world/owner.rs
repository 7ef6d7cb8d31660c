//! The owners of services, among which a proxy shares its limits.

use higuma_policy::Destination;

use super::World;

/// Who decides how large a service is, as seen from this zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ServiceOwner<'a> {
    Namespace(&'a str),
    /// A service without a namespace.
    Service(&'a str),
    /// Another zone counts once, because it can invent namespaces and services.
    OtherZone(&'a str),
}

impl<'a> ServiceOwner<'a> {
    fn from_name(service: &'a str) -> Self {
        Destination::namespace_of(service).map_or(Self::Service(service), Self::Namespace)
    }
}

impl World {
    pub(crate) fn owner_of<'a>(&'a self, mesh: &str, service: &'a str) -> ServiceOwner<'a> {
        let Some(indexed) = self.mesh(mesh).and_then(|mesh| mesh.service(service)) else {
            return ServiceOwner::from_name(service);
        };
        let facts = &indexed.facts;
        if !facts.zones.contains(&self.zone)
            && let Some(zone) = facts.zones.first()
        {
            return ServiceOwner::OtherZone(zone);
        }
        // The facts name no zone for a service without a namespace.
        if indexed.is_tag()
            && indexed.members.instances.is_empty()
            && let Some(remote) = indexed.remotes().next()
        {
            return ServiceOwner::OtherZone(&remote.zone);
        }

        match facts.namespaces.iter().find(|(_, zone)| *zone == self.zone) {
            Some((namespace, _)) if !namespace.is_empty() => ServiceOwner::Namespace(namespace),
            _ => ServiceOwner::from_name(service),
        }
    }
}
