//! One service of a mesh as a zone sees it: its instances here, and the ingresses of the zones that
//! have it too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use higuma_model::Key;
use higuma_model::spec::{PROTOCOL_TAG, Protocol, Tags, ZoneStatus};
use higuma_policy::narrowing;
use imbl::OrdMap;

use super::doors::{Door, doors};
use super::subset::Subset;

/// What holds for all services of a mesh.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Terms {
    pub(crate) mesh: Arc<str>,
    pub(crate) zone: Arc<str>,
    pub(crate) mtls: bool,
    /// Other zones only when this one has nothing healthy.
    pub(crate) local_first: bool,
}

/// An inbound of a Dataplane of this zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Instance {
    pub(crate) dataplane: Key,
    pub(crate) address: IpAddr,
    pub(crate) port: u16,
    /// Shared by instances that have the same.
    pub(crate) tags: Arc<Tags>,
    /// The application answers, as far as its proxy knows.
    pub(crate) ready: bool,
    /// Its proxy lost contact with the control plane, and may or may not be running.
    pub(crate) silent: bool,
}

/// What another zone offers of a service through one ingress: full tag sets and their instances.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Offer {
    pub(crate) ingress: Key,
    pub(crate) zone: Arc<str>,
    pub(crate) status: ZoneStatus,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) port: u16,
    /// The ingress lost contact with its control plane.
    pub(crate) silent: bool,
    /// A count of 0 means that all instances of the set are silent.
    pub(crate) sets: Vec<(Tags, u32)>,
}

/// A service. Changed only by replacing it, so what was made of it stays true.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) name: Arc<str>,
    pub(crate) terms: Terms,
    pub(crate) members: Members,
    /// By the tags that routes name, and the whole of it; others are made for the proxy that asks.
    subsets: BTreeMap<Tags, OnceLock<Arc<Subset>>>,
    doors: OnceLock<Arc<[Arc<Door>]>>,
}

/// Who stands behind a service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Members {
    pub(crate) instances: OrdMap<InstanceId, Arc<Instance>>,
    /// The distinct tag sets of the instances, and how many have each.
    pub(crate) sets: OrdMap<Arc<Tags>, Count>,
    pub(crate) offers: OrdMap<Key, Arc<Offer>>,
}

/// A Dataplane and the place of one of its inbounds.
pub(crate) type InstanceId = (Key, usize);

/// Instances with one tag set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Count {
    pub(crate) all: u32,
    pub(crate) ready: u32,
    /// The ready instances that are silent.
    pub(crate) silent: u32,
}

impl Members {
    pub(crate) fn is_empty(&self) -> bool {
        self.instances.is_empty() && self.offers.is_empty()
    }

    pub(crate) fn join(&mut self, id: InstanceId, mut instance: Instance) {
        self.leave(&id);
        if let Some((shared, _)) = self.sets.get_key_value(&instance.tags) {
            instance.tags = shared.clone();
        }
        let count = self.sets.entry(instance.tags.clone()).or_default();
        count.all += 1;
        count.ready += u32::from(instance.ready);
        count.silent += u32::from(instance.ready && instance.silent);
        self.instances.insert(id, Arc::new(instance));
    }

    pub(crate) fn leave(&mut self, id: &InstanceId) {
        let Some(instance) = self.instances.remove(id) else { return };
        let Some(count) = self.sets.get_mut(&instance.tags) else { return };
        count.all -= 1;
        count.ready -= u32::from(instance.ready);
        count.silent -= u32::from(instance.ready && instance.silent);
        if count.all == 0 {
            self.sets.remove(&instance.tags);
        }
    }
}

/// In what a service is not as it was.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Difference {
    /// Something is.
    pub(crate) any: bool,
    /// What the configurations of its clients say beside endpoints.
    pub(crate) for_clients: bool,
    /// The doors that an ingress opens for it.
    pub(crate) doors: bool,
}

impl Difference {
    pub(crate) const NONE: Self = Self { any: false, for_clients: false, doors: false };

    pub(crate) fn between(before: Option<&Service>, after: Option<&Service>) -> Self {
        let (Some(before), Some(after)) = (before, after) else {
            let any = before.is_some() || after.is_some();
            return Self { any, for_clients: any, doors: any };
        };
        let for_clients = before.terms != after.terms || before.protocol() != after.protocol();
        let doors = before.terms != after.terms
            || !before.subsets.keys().eq(after.subsets.keys())
            || !before.members.sets.keys().eq(after.members.sets.keys());
        Self { any: for_clients || doors || before.members != after.members, for_clients, doors }
    }
}

/// Whether a full tag set has all that is wanted.
pub(crate) fn includes(tags: &Tags, wanted: &Tags) -> bool {
    wanted.iter().all(|(key, value)| tags.get(key) == Some(value))
}

impl Service {
    /// `named` are the tag sets that routes of the mesh name for this service.
    pub(crate) fn new(
        name: &Arc<str>,
        terms: &Terms,
        members: Members,
        named: BTreeSet<Tags>,
    ) -> Self {
        let all = named.into_iter().chain([Tags::new()]);
        Self {
            name: name.clone(),
            terms: terms.clone(),
            members,
            subsets: all.map(|tags| (tags, OnceLock::new())).collect(),
            doors: OnceLock::new(),
        }
    }

    /// The instances with these tags (without the service's own).
    pub(crate) fn subset(&self, tags: &Tags) -> Arc<Subset> {
        let make = || Arc::new(Subset::new(self, tags));
        self.subsets.get(tags).map_or_else(make, |subset| subset.get_or_init(make).clone())
    }

    /// All subsets that its clients share.
    pub(crate) fn shared_subsets(&self) -> impl Iterator<Item = Arc<Subset>> {
        self.subsets.keys().map(|tags| self.subset(tags))
    }

    /// What the ingress of this zone opens for the service.
    pub(crate) fn doors(&self) -> &Arc<[Arc<Door>]> {
        self.doors.get_or_init(|| doors(self, self.subsets.keys()))
    }

    /// The protocol that the ready instances have in common, or all if none is ready; `None` without
    /// instances. A change closes connections, so an instance that gets no traffic must not cause one.
    pub(crate) fn protocol(&self) -> Option<Protocol> {
        let of = |tags: &Tags| {
            tags.get(PROTOCOL_TAG).map_or(Protocol::Tcp, |tag| Protocol::from_tag(tag))
        };
        let sets = &self.members.sets;
        let here = sets.iter().filter(|(_, count)| count.ready > 0).map(|(tags, _)| of(tags));
        let there = self.offers().flat_map(|offer| offer.sets.iter().map(|(tags, _)| of(tags)));
        here.chain(there).min().or_else(|| sets.keys().map(|tags| of(tags)).min())
    }

    /// What other zones offer; they are reached by mTLS only.
    pub(crate) fn offers(&self) -> impl Iterator<Item = &Arc<Offer>> {
        self.members.offers.values().filter(|_| self.terms.mtls)
    }

    /// The distinct tag sets of the instances here, each without the service's own tag.
    pub(crate) fn tag_sets(&self) -> BTreeSet<Tags> {
        self.members.sets.keys().map(|tags| narrowing(tags)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unready_instance_does_not_change_the_protocol() {
        let protocol = |instances: &[(&str, bool)]| {
            let mut members = Members::default();
            for (protocol, ready) in instances {
                let tags: Tags =
                    [(PROTOCOL_TAG.to_owned(), (*protocol).to_owned())].into_iter().collect();
                members
                    .sets
                    .insert(Arc::new(tags), Count { all: 1, ready: u32::from(*ready), silent: 0 });
            }
            let terms =
                Terms { mesh: "m".into(), zone: "east".into(), mtls: true, local_first: false };
            Service::new(&"api".into(), &terms, members, BTreeSet::new()).protocol()
        };
        assert_eq!(protocol(&[("http", true), ("tcp", false)]), Some(Protocol::Http));
        assert_eq!(protocol(&[("http", true), ("tcp", true)]), Some(Protocol::Tcp));
        assert_eq!(protocol(&[("http", false)]), Some(Protocol::Http));
    }
}
