//! Change fan-out. Each stream has a mailbox, and a change wakes only the proxies that it may
//! affect.

use std::borrow::Borrow;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard};

use higuma_model::{Key, Kind};
use higuma_xds::{
    ANY_SERVICE, Affected, PlanState, Proxy, ResourceUpdate, ServiceKey, Versions, World,
};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::view::IndexedVersions;

/// If more services of a mesh change at once, the proxies that depend on all of them are replanned, instead of
/// each getting a copy of the list.
const MAX_LISTED_SERVICES: usize = 256;

/// Pending work of a stream.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Work {
    /// Whether to regenerate the entire configuration.
    pub(crate) plan: bool,
    /// Services whose endpoints changed.
    pub(crate) endpoints: BTreeSet<ServiceKey>,
    /// Services whose outbound policies changed.
    pub(crate) outbounds: BTreeSet<ServiceKey>,
    /// The versions that the stream reaches once this work is done.
    pub(crate) until: Versions,
    /// Arrival time of the oldest pending change.
    pub(crate) since: Option<Instant>,
}

impl Work {
    fn is_empty(&self) -> bool {
        !self.plan && self.endpoints.is_empty() && self.outbounds.is_empty()
    }

    /// Returns whether [`updates`](Self::updates) evaluates policies.
    pub(crate) fn evaluates_policies(&self) -> bool {
        !self.plan && !self.outbounds.is_empty()
    }

    /// Returns the resources that change, or `None` if the whole configuration must be regenerated.
    pub(crate) fn updates(
        &self,
        world: &World,
        proxy: &Proxy,
        state: &mut PlanState,
    ) -> Option<Vec<ResourceUpdate>> {
        if self.plan {
            return None;
        }
        let mut updates = match self.outbounds.is_empty() {
            true => Vec::new(),
            false => world.routes(proxy, state, &self.outbounds)?,
        };
        for service in &self.endpoints {
            updates.extend(world.endpoints(proxy, state, service)?);
        }
        Some(updates)
    }
}

/// A stream's mailbox. Changes are coalesced until the stream takes them.
#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    work: Mutex<Work>,
    notify: Notify,
}

impl Mailbox {
    /// Waits for work and takes it. Cancel safe.
    pub(crate) async fn next(&self) -> Work {
        loop {
            let work = self.take();
            if !work.is_empty() {
                return work;
            }
            self.notify.notified().await;
        }
    }

    fn take(&self) -> Work {
        std::mem::take(&mut *self.work())
    }

    /// Requests regeneration of the entire configuration.
    pub(crate) fn plan(&self) {
        let mut work = self.work();
        work.plan = true;
        work.since.get_or_insert_with(Instant::now);
        drop(work);
        self.notify.notify_one();
    }

    fn update(&self, [endpoints, outbounds]: &[Vec<&ServiceKey>; 2], until: Versions) {
        let mut work = self.work();
        work.endpoints.extend(endpoints.iter().copied().cloned());
        work.outbounds.extend(outbounds.iter().copied().cloned());
        work.until = until;
        work.since.get_or_insert_with(Instant::now);
        drop(work);
        self.notify.notify_one();
    }

    fn work(&self) -> MutexGuard<'_, Work> {
        self.work.lock().expect("invariant: lock is not poisoned")
    }
}

/// The services that a proxy's configuration depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Interest {
    /// Sorted. A list takes half the memory of a set.
    Services(Box<[ServiceKey]>),
    /// All services of its mesh, by their host names.
    Names,
    /// All services of the zone.
    Zone,
}

/// All streams, indexed by interest.
#[derive(Clone, Default)]
pub(crate) struct Fanout(Arc<Mutex<Subscribers>>);

#[derive(Default)]
struct Subscribers {
    by_key: HashMap<Key, Subscriber>,
    by_mesh: HashMap<Arc<str>, HashSet<Key>>,
    /// A proxy is in one set per service, so the sets share its key.
    clients: HashMap<ServiceKey, HashSet<Arc<Key>>>,
    /// Proxies that depend on all services of a mesh, by mesh.
    names: HashMap<Arc<str>, HashSet<Key>>,
    ingresses: HashSet<Key>,
}

struct Subscriber {
    stream: u64,
    mailbox: Arc<Mailbox>,
    interest: Interest,
}

impl Fanout {
    /// Adds a stream, replacing an older one of the same proxy, and schedules its first plan.
    pub(crate) fn join(&self, key: &Key, stream: u64) -> Arc<Mailbox> {
        let mailbox = Arc::<Mailbox>::default();
        mailbox.plan();
        let interest = Interest::Services(Box::default());
        let mut subscribers = self.subscribers();
        subscribers.remove(key);
        subscribers.by_mesh.entry(key.mesh().into()).or_default().insert(key.clone());
        let subscriber = Subscriber { stream, mailbox: mailbox.clone(), interest };
        subscribers.by_key.insert(key.clone(), subscriber);
        mailbox
    }

    pub(crate) fn leave(&self, key: &Key, stream: u64) {
        let mut subscribers = self.subscribers();
        if subscribers.by_key.get(key).is_some_and(|subscriber| subscriber.stream == stream) {
            subscribers.remove(key);
        }
    }

    /// Regenerates one proxy's configuration, after a change that is not in the store.
    pub(crate) fn replan(&self, key: &Key) {
        self.subscribers().by_key.get(key).inspect(|subscriber| subscriber.mailbox.plan());
    }

    /// Updates a stream's interest. Returns true if it grew: the stream must then check for changes
    /// that it missed.
    pub(crate) fn set_interest(&self, key: &Key, stream: u64, interest: Interest) -> bool {
        let mut subscribers = self.subscribers();
        let Some(subscriber) = subscribers.by_key.get_mut(key) else { return false };
        if subscriber.stream != stream || subscriber.interest == interest {
            return false;
        }
        let previous = std::mem::replace(&mut subscriber.interest, interest.clone());
        subscribers.remove_interest(key, &previous);
        subscribers.add_interest(key, &interest);
        match (previous, interest) {
            (Interest::Services(previous), Interest::Services(current)) => {
                current.iter().any(|service| previous.binary_search(service).is_err())
            }
            _ => true,
        }
    }

    /// Delivers a change to the affected proxies, after passing their keys to `announce`.
    pub(crate) fn deliver(
        &self,
        affected: &Affected,
        versions: &IndexedVersions,
        announce: impl FnOnce(&HashSet<&Key>),
    ) {
        let subscribers = self.subscribers();
        let mut plan = subscribers.to_plan(affected);

        let mut large_changes = HashMap::<&str, usize>::new();
        for (mesh, _) in affected.endpoints.iter().chain(&affected.outbounds) {
            *large_changes.entry(mesh).or_default() += 1;
        }
        large_changes.retain(|_, services| *services > MAX_LISTED_SERVICES);
        plan.extend(large_changes.keys().filter_map(|mesh| subscribers.names.get(*mesh)).flatten());

        // The services whose endpoints changed, and those whose outbound policies did.
        let mut updates = HashMap::<&Key, [Vec<&ServiceKey>; 2]>::new();
        for (index, services) in [&affected.endpoints, &affected.outbounds].into_iter().enumerate()
        {
            for service in services {
                let clients = subscribers.clients(service);
                let is_listed = !large_changes.contains_key(&*service.0);
                let names =
                    subscribers.names.get(&service.0).filter(|_| is_listed).into_iter().flatten();
                let others = match index {
                    0 => Some(&subscribers.ingresses),
                    _ => subscribers.by_mesh.get(&service.0).filter(|_| *service.1 == *ANY_SERVICE),
                };
                let keys = clients.chain(names).chain(others.into_iter().flatten());
                for key in keys.filter(|key| !plan.contains(key)) {
                    updates.entry(key).or_default()[index].push(service);
                }
            }
        }
        announce(&plan.iter().chain(updates.keys()).copied().collect());
        let mailbox = |key: &Key| subscribers.by_key.get(key).map(|subscriber| &subscriber.mailbox);
        plan.iter().filter_map(|key| mailbox(key)).for_each(|mailbox| mailbox.plan());
        for (key, services) in updates {
            if let Some(mailbox) = mailbox(key) {
                mailbox.update(&services, versions.of(key.mesh()));
            }
        }
    }

    fn subscribers(&self) -> MutexGuard<'_, Subscribers> {
        self.0.lock().expect("invariant: lock is not poisoned")
    }
}

impl Subscribers {
    fn clients(&self, service: &ServiceKey) -> impl Iterator<Item = &Key> {
        self.clients.get(service).into_iter().flatten().map(Arc::as_ref)
    }

    fn to_plan<'a>(&'a self, affected: &'a Affected) -> HashSet<&'a Key> {
        let mut plan = HashSet::new();
        plan.extend(affected.proxies.iter().filter(|key| self.by_key.contains_key(*key)));
        plan.extend(affected.meshes.iter().filter_map(|mesh| self.by_mesh.get(mesh)).flatten());
        plan.extend(affected.vip_meshes.iter().filter_map(|mesh| self.names.get(mesh)).flatten());
        for service in &affected.services {
            plan.extend(self.clients(service));
        }
        for mesh in BTreeSet::from_iter(affected.services.iter().map(|(mesh, _)| mesh)) {
            plan.extend(self.names.get(mesh).into_iter().flatten());
        }
        if affected.ingresses || !affected.services.is_empty() || !affected.meshes.is_empty() {
            plan.extend(&self.ingresses);
        }
        plan
    }

    fn remove(&mut self, key: &Key) {
        if let Some(subscriber) = self.by_key.remove(key) {
            self.remove_interest(key, &subscriber.interest);
            take(&mut self.by_mesh, &Arc::from(key.mesh()), key);
        }
    }

    fn add_interest(&mut self, key: &Key, interest: &Interest) {
        match interest {
            Interest::Services(services) => {
                let key = Arc::new(key.clone());
                for service in services {
                    self.clients.entry(service.clone()).or_default().insert(key.clone());
                }
            }
            Interest::Names => {
                self.names.entry(key.mesh().into()).or_default().insert(key.clone());
            }
            Interest::Zone => drop(self.ingresses.insert(key.clone())),
        }
    }

    fn remove_interest(&mut self, key: &Key, interest: &Interest) {
        match interest {
            Interest::Services(services) => {
                services.iter().for_each(|service| take(&mut self.clients, service, key));
            }
            Interest::Names => take(&mut self.names, &Arc::from(key.mesh()), key),
            Interest::Zone => drop(self.ingresses.remove(key)),
        }
    }
}

/// Removes a key from a set, and the set from the map if it is empty.
fn take<K: Hash + Eq, T: Borrow<Key> + Hash + Eq>(
    sets: &mut HashMap<K, HashSet<T>>,
    index: &K,
    key: &Key,
) {
    if let Some(set) = sets.get_mut(index) {
        set.remove(key);
        if set.is_empty() {
            sets.remove(index);
        }
    }
}

/// Returns a proxy's interest. `names` is set if the proxy listens on the VIPs of host names.
pub(crate) fn interest(key: &Key, names: bool, services: BTreeSet<ServiceKey>) -> Interest {
    match key.kind() {
        Kind::ZoneIngress | Kind::ZoneEgress => Interest::Zone,
        _ if names => Interest::Names,
        _ if services.iter().any(|(_, service)| **service == *ANY_SERVICE) => Interest::Names,
        _ => Interest::Services(services.into_iter().collect()),
    }
}

#[cfg(test)]
mod tests;
