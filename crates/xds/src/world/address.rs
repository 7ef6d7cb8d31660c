//! Validation and DNS resolution of advertised addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;

use higuma_model::{Delta, Key, Snapshot, advertise_error, fair_order};

use super::{Affected, Ingress, World};
use crate::proxy::Problem;

/// The most recently resolved addresses of each DNS name.
pub type Hosts = BTreeMap<Arc<str>, Vec<IpAddr>>;

/// The reason an advertised address is unusable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AddressError {
    #[error("is empty")]
    Empty,
    #[error("{0:?} has no address in DNS")]
    NoRecords(String),
    #[error("{0:?} is not resolved: no response from any name server")]
    Unresolved(String),
    #[error("{text:?} {reason}")]
    NotRoutable { text: String, reason: &'static str },
}

/// Returns the position of an address in an order that differs for each `name`. The first few then rarely change when
/// another address comes or goes (rendezvous hashing).
pub(super) fn rank(name: &str, address: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((name, address))
}

impl World {
    /// Returns the DNS names used as addresses by local proxies and by the ingresses of all zones.
    pub fn dns_names(&self) -> BTreeSet<Arc<str>> {
        self.host_refs.iter().map(|(_, name)| name.clone()).collect()
    }

    /// Returns at most `limit` of [`Self::dns_names`]. The services and zones with the most names
    /// are truncated first; within each, resolved names are kept.
    pub fn dns_names_up_to(&self, limit: usize) -> BTreeSet<Arc<str>> {
        if self.host_refs.len() <= limit {
            return self.dns_names();
        }
        let mut all: Vec<_> = self.host_refs.iter().collect();
        all.sort_by_key(|(_, name)| !self.hosts.contains_key(name));
        let all = fair_order(all, 1, |&(key, _)| ((key.mesh(), self.dns_name_owner(key)), 1));
        let all = fair_order(all, 1, |&(key, _)| (key.mesh(), 1));
        let mut seen = BTreeSet::new();
        let names = all.into_iter().map(|(_, name)| name).filter(|name| seen.insert(*name));
        names.take(limit).cloned().collect()
    }

    /// Returns each proxy that has a DNS name as an address, with that name.
    pub fn dns_name_users(&self) -> impl Iterator<Item = (&Key, &Arc<str>)> {
        self.host_refs.iter().map(|(key, name)| (key, name))
    }

    /// Returns the service or, for an ingress, the zone that is charged for a proxy's DNS names.
    pub fn dns_name_owner(&self, key: &Key) -> Option<&str> {
        match self.ingresses.get(key) {
            Some(ingress) => Some(&ingress.zone),
            None => self.meshes.get(key.mesh())?.dataplanes.get(key)?.services().next(),
        }
    }

    /// Returns the number of tag sets that are indexed again if the DNS names of all ingresses of each zone change.
    pub fn tag_sets_behind_dns_names(&self) -> BTreeMap<&str, usize> {
        let mut by_zone = BTreeMap::<&str, usize>::new();
        for ingress in self.ingresses.values() {
            if ingress.spec.networking.advertised_address.parse::<IpAddr>().is_err() {
                *by_zone.entry(&ingress.zone).or_default() += ingress.spec.available_services.len();
            }
        }
        by_zone
    }

    /// Returns the DNS results received so far.
    pub fn hosts(&self) -> &Arc<Hosts> {
        &self.hosts
    }

    /// Returns the problems of unusable remote ingresses, except those with a pending DNS lookup.
    pub fn unused_ingresses(&self) -> impl Iterator<Item = &Problem> {
        let address = |ingress: &Ingress| ingress.spec.networking.advertised_address.clone();
        let is_pending =
            |text: &str| text.parse::<IpAddr>().is_err() && !self.hosts.contains_key(text);
        let remote = self.ingresses.values().filter(|ingress| ingress.zone != self.zone);
        let resolved = remote.filter(move |ingress| !is_pending(&address(ingress)));
        resolved.flat_map(|ingress| self.problems_for(&ingress.key))
    }

    /// Applies new DNS results and reindexes the resources whose addresses changed.
    pub fn resolve(&mut self, hosts: Arc<Hosts>, snapshot: &Snapshot) -> Affected {
        let mut delta = Delta::default();
        self.set_hosts(hosts, snapshot, &mut delta);
        self.apply(&delta, None)
    }

    /// Replaces the DNS results, and adds the resources whose addresses have changed to `delta`.
    pub(super) fn set_hosts(&mut self, hosts: Arc<Hosts>, snapshot: &Snapshot, delta: &mut Delta) {
        let before = std::mem::replace(&mut self.hosts, hosts);
        if Arc::ptr_eq(&before, &self.hosts) {
            return;
        }

        let changed =
            self.host_refs.iter().filter(|(_, name)| before.get(name) != self.hosts.get(name));
        let mut users: BTreeSet<&Key> = changed.map(|(key, _)| key).collect();
        for key in delta.keys() {
            users.remove(key);
        }
        delta.upserts.extend(users.into_iter().filter_map(|key| snapshot.get(key).cloned()));
    }

    /// Tracks a resource's address if it is a DNS name.
    pub(super) fn track_host(&mut self, key: &Key, address: &str) {
        if !address.is_empty() && address.parse::<IpAddr>().is_err() {
            self.host_refs.insert((key.clone(), address.into()));
        }
    }

    pub(super) fn untrack_hosts(&mut self, key: &Key) {
        let from = Bound::Included((key.clone(), Arc::<str>::from("")));
        let entries = self.host_refs.range((from, Bound::Unbounded));
        let entries: Vec<_> = entries.take_while(|(owner, _)| owner == key).cloned().collect();
        for entry in entries {
            self.host_refs.remove(&entry);
        }
    }

    /// Resolves an advertised address to at least one usable IP address.
    pub(crate) fn resolve_address(&self, text: &str) -> Result<Vec<IpAddr>, AddressError> {
        let ips = match text.parse::<IpAddr>() {
            Ok(ip) => vec![ip],
            Err(_) if text.is_empty() => return Err(AddressError::Empty),
            Err(_) => match self.hosts.get(text) {
                Some(ips) if !ips.is_empty() => ips.clone(),
                Some(_) => return Err(AddressError::NoRecords(text.to_owned())),
                None => return Err(AddressError::Unresolved(text.to_owned())),
            },
        };
        let rejection = |ip: &IpAddr| advertise_error(*ip, self.loopback);
        let usable: Vec<IpAddr> =
            ips.iter().copied().filter(|ip| rejection(ip).is_none()).collect();
        match ips.first().and_then(rejection) {
            Some(reason) if usable.is_empty() => {
                Err(AddressError::NotRoutable { text: text.to_owned(), reason })
            }
            _ => Ok(usable),
        }
    }

    /// Returns the addresses and port on which other zones reach an ingress.
    pub(super) fn advertised_address(
        &self,
        ingress: &Ingress,
    ) -> Result<(Vec<IpAddr>, u16), Problem> {
        let networking = &ingress.spec.networking;
        let problem = |reason: &str| {
            Problem::new(&ingress.key, format!("not used to reach zone {}: {reason}", ingress.zone))
        };
        let text = &networking.advertised_address;
        let port = networking.advertised_port.filter(|port| *port > 0 && !text.is_empty());
        let port =
            port.ok_or_else(|| problem("advertisedAddress and advertisedPort are required"))?;
        let ips = self.resolve_address(text);
        let ips = ips.map_err(|reason| problem(&format!("advertisedAddress {reason}")))?;
        Ok((ips, port))
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::testing::{dataplane, snapshot};
    use higuma_model::{Loopback, Owner};

    use super::*;

    #[test]
    fn one_service_cannot_exhaust_dns_name_limit() {
        let proxies =
            [("a1", "a"), ("a2", "a"), ("a3", "a"), ("web", "web")].map(|(name, service)| {
                let proxy = dataplane(name).address(&format!("{name}.test"));
                proxy.tag("kuma.io/service", service).inbound(80).resource(Owner::zone("east"), 1)
            });
        let world = World::new("east", Loopback::Denied, &snapshot(proxies));
        assert_eq!(world.dns_names_up_to(2), ["a1.test".into(), "web.test".into()].into());
    }
}
