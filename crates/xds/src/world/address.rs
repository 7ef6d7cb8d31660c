//! Addresses that others connect to: which may be announced, and what DNS names stand for.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;

use higuma_model::{Delta, Key, Snapshot, fair_order, unannounceable};

use super::{Ingress, Touched, World};
use crate::proxy::Problem;

/// DNS names and their addresses, as a resolver last found them.
pub type Hosts = BTreeMap<Arc<str>, Vec<IpAddr>>;

/// Why others can't connect to an address that was announced.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unreachable {
    #[error("is empty")]
    Empty,
    #[error("{0:?} has no address in DNS")]
    Nowhere(String),
    #[error("{0:?} is not resolved: no name server answers for it")]
    Unresolved(String),
    #[error("{text:?} {why}")]
    Unannounceable { text: String, why: &'static str },
}

impl World {
    /// The DNS names that proxies of the zone and ingresses of any zone have for addresses.
    pub fn wanted_hosts(&self) -> BTreeSet<Arc<str>> {
        self.named_hosts.iter().map(|(_, name)| name.clone()).collect()
    }

    /// At most `limit` of [`Self::wanted_hosts`]. The services and zones with the most names are
    /// cut first; within each, names that are already resolved stay.
    pub fn wanted_hosts_within(&self, limit: usize) -> BTreeSet<Arc<str>> {
        if self.named_hosts.len() <= limit {
            return self.wanted_hosts();
        }
        let owner = |key: &Key| match self.ingresses.get(key) {
            Some(ingress) => Some(&*ingress.zone),
            None => self.meshes.get(key.mesh())?.dataplanes.get(key)?.services().next(),
        };
        let mut all: Vec<_> = self.named_hosts.iter().collect();
        all.sort_by_key(|(_, name)| !self.hosts.contains_key(name));
        let all = fair_order(all, 1, |&(key, _)| ((key.mesh(), owner(key)), 1));
        let all = fair_order(all, 1, |&(key, _)| (key.mesh(), 1));
        let mut seen = BTreeSet::new();
        let names = all.into_iter().map(|(_, name)| name).filter(|name| seen.insert(*name));
        names.take(limit).cloned().collect()
    }

    /// What DNS said of them, as far as it has.
    pub fn hosts(&self) -> &Arc<Hosts> {
        &self.hosts
    }

    /// Why ingresses of other zones are not used; not of those whose names are only being asked for.
    pub fn unused_ingresses(&self) -> impl Iterator<Item = &Problem> {
        let address = |ingress: &Ingress| ingress.spec.networking.advertised_address.clone();
        let asked = |text: &str| text.parse::<IpAddr>().is_err() && !self.hosts.contains_key(text);
        let others = self.ingresses.values().filter(|ingress| ingress.zone != self.zone);
        let settled = others.filter(move |ingress| !asked(&address(ingress)));
        settled.flat_map(|ingress| self.faults(&ingress.key))
    }

    /// Takes new answers for them; what uses a name that changed is made anew.
    pub fn resolve(&mut self, hosts: Arc<Hosts>, snapshot: &Snapshot) -> Touched {
        let before = std::mem::replace(&mut self.hosts, hosts);
        let changed = self
            .named_hosts
            .iter()
            .filter(|(_, name)| before.get(name.as_ref()) != self.hosts.get(name.as_ref()));
        let users: BTreeSet<&Key> = changed.map(|(key, _)| key).collect();
        let users = users.into_iter().filter_map(|key| snapshot.get(key).cloned());
        let delta = Delta { upserts: users.collect(), removed: Vec::new() };
        self.apply(&delta)
    }

    /// Remembers that a resource's address is a DNS name.
    pub(super) fn note_host(&mut self, key: &Key, address: &str) {
        if !address.is_empty() && address.parse::<IpAddr>().is_err() {
            self.named_hosts.insert((key.clone(), address.into()));
        }
    }

    pub(super) fn forget_hosts(&mut self, key: &Key) {
        let from = Bound::Included((key.clone(), Arc::<str>::from("")));
        let of_key = self.named_hosts.range((from, Bound::Unbounded));
        let of_key: Vec<_> = of_key.take_while(|(of, _)| of == key).cloned().collect();
        for named in of_key {
            self.named_hosts.remove(&named);
        }
    }

    /// What an announced address stands for: at least one IP address.
    pub(crate) fn announced(&self, text: &str) -> Result<Vec<IpAddr>, Unreachable> {
        let found = match text.parse::<IpAddr>() {
            Ok(ip) => vec![ip],
            Err(_) if text.is_empty() => return Err(Unreachable::Empty),
            Err(_) => match self.hosts.get(text) {
                Some(found) if !found.is_empty() => found.clone(),
                Some(_) => return Err(Unreachable::Nowhere(text.to_owned())),
                None => return Err(Unreachable::Unresolved(text.to_owned())),
            },
        };
        let refused = |ip: &IpAddr| unannounceable(*ip, self.loopback);
        let usable: Vec<IpAddr> =
            found.iter().copied().filter(|ip| refused(ip).is_none()).collect();
        match found.first().and_then(refused) {
            Some(why) if usable.is_empty() => {
                Err(Unreachable::Unannounceable { text: text.to_owned(), why })
            }
            _ => Ok(usable),
        }
    }

    /// Where other zones reach an ingress.
    pub(super) fn advertised(&self, ingress: &Ingress) -> Result<(Vec<IpAddr>, u16), Problem> {
        let networking = &ingress.spec.networking;
        let unused = |why: &str| {
            Problem::new(&ingress.key, format!("not used to reach zone {}: {why}", ingress.zone))
        };
        let text = &networking.advertised_address;
        let port = networking.advertised_port.filter(|port| *port > 0 && !text.is_empty());
        let port = port.ok_or_else(|| unused("it has no advertisedAddress and advertisedPort"))?;
        let found = self.announced(text);
        let found = found.map_err(|why| unused(&format!("its advertisedAddress {why}")))?;
        Ok((found, port))
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::testing::{dataplane, snapshot};
    use higuma_model::{Loopback, Owner};

    use super::*;

    #[test]
    fn one_service_cannot_take_all_resolved_host_names() {
        let proxies =
            [("a1", "a"), ("a2", "a"), ("a3", "a"), ("web", "web")].map(|(name, service)| {
                let proxy = dataplane(name).address(&format!("{name}.test"));
                proxy.tag("kuma.io/service", service).inbound(80).resource(Owner::zone("east"), 1)
            });
        let world = World::new("east", Loopback::Refused, &snapshot(proxies));
        assert_eq!(world.wanted_hosts_within(2), ["a1.test".into(), "web.test".into()].into());
    }
}
