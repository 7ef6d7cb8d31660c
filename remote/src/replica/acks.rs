//! The versions that connected proxies have acknowledged. They stay in memory, because storing an
//! acknowledgment would create another version to acknowledge.
//!
//! A change is dispatched only to the proxies it affects. All others implicitly count as having
//! applied it, at no cost per proxy.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};

use higuma_api::progress::{Laggard, MeshVersions};
use higuma_model::Key;
use higuma_xds::Versions;
use tokio::sync::watch;

use crate::progress::skipped::SkipList;
use crate::replica::proxy_index::fingerprint;
use crate::view::IndexedVersions;

/// Further merges of one mesh are confirmed together with the last of these.
const MAX_PENDING_MERGES: usize = 8;

/// Acknowledgment state of one proxy.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct AckState {
    pub(crate) stream: u64,
    /// The latest fully applied versions; `None` before the first configuration.
    pub(crate) applied: Option<Versions>,
    /// The latest versions that affect this proxy.
    target: Versions,
    /// NACKs, and parts omitted from the configuration.
    pub(crate) faults: Arc<[String]>,
    /// The resources that are skipped for this proxy. Each is also a fault.
    pub(crate) skipped: Arc<SkipList>,
}

impl AckState {
    /// Returns the fault to report: one that keeps the proxy outdated, or else the first. It is empty if there is none.
    pub(crate) fn main_fault(&self) -> &str {
        let stuck = self.faults.iter().find(|fault| Laggard::is_stuck(fault));
        stuck.or_else(|| self.faults.first()).map_or("", String::as_str)
    }

    fn is_behind(&self) -> bool {
        self.applied.is_none_or(|applied| position(applied) < position(self.target))
    }
}

/// Orders by local versions, because the global's can decrease when a zone adopts another global.
fn position(versions: Versions) -> impl Ord {
    (versions.local, versions.merges)
}

fn later(a: Option<Versions>, b: Option<Versions>) -> Option<Versions> {
    a.into_iter().chain(b).max_by_key(|versions| position(*versions))
}

/// Progress of a detached mesh that an ingress or an egress may not have yet.
#[derive(Debug, Clone)]
struct PendingMerge {
    /// The value of [`Versions::merges`] from which a configuration includes it.
    number: u64,
    /// The versions of the mesh in earlier configurations.
    previous: Versions,
}

/// All connected proxies.
#[derive(Debug, Clone, Default)]
pub(crate) struct Proxies {
    by_key: HashMap<Key, AckState>,
    /// Proxies with unacknowledged changes.
    behind: BTreeSet<Key>,
    faulty: BTreeSet<Key>,
    /// The fingerprints of all keys.
    pub(crate) connected: BTreeSet<u64>,
    /// All changes up to these versions have been dispatched to the affected proxies.
    dispatched: IndexedVersions,
    /// By mesh, oldest first.
    pending_merges: BTreeMap<Arc<str>, Vec<PendingMerge>>,
    /// No later versions are reported as applied. See [`catch_up`](super::catch_up).
    ceiling: Option<Versions>,
    /// The proxies that keep an earlier ceiling.
    held: BTreeMap<Key, Versions>,
}

impl Proxies {
    pub(crate) fn len(&self) -> usize {
        self.by_key.len()
    }

    fn limit(&self, versions: Versions) -> Versions {
        self.ceiling.filter(|ceiling| ceiling.local < versions.local).unwrap_or(versions)
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&AckState> {
        self.by_key.get(key)
    }

    /// Returns the versions that a proxy has applied, if any.
    pub(crate) fn applied(&self, key: &Key) -> Option<Versions> {
        let applied = self.limit(self.acknowledged(key)?);
        Some(
            self.held
                .get(key)
                .copied()
                .filter(|held| held.local < applied.local)
                .unwrap_or(applied),
        )
    }

    /// Like [`applied`](Self::applied), without any ceiling.
    pub(crate) fn acknowledged(&self, key: &Key) -> Option<Versions> {
        let proxy = self.get(key)?;
        if proxy.is_behind() { proxy.applied } else { Some(self.dispatched.of(key.mesh())) }
    }

    /// Returns how many merges all ingresses and egresses have applied.
    fn applied_merges(&self) -> u64 {
        let shared = self.behind().filter(|(key, _)| key.kind().is_zone_proxy());
        let merges = shared.map(|(_, proxy)| proxy.applied.map_or(0, |applied| applied.merges));
        merges.min().unwrap_or(self.dispatched.latest.merges)
    }

    fn set_dispatched(&mut self, versions: &IndexedVersions) {
        let before = std::mem::replace(&mut self.dispatched, versions.clone());
        let number = versions.latest.merges;
        for (mesh, previous) in before.detached {
            if versions.of(&mesh) != previous {
                let pending = self.pending_merges.entry(mesh).or_default();
                match pending.get_mut(MAX_PENDING_MERGES - 1) {
                    Some(last) => last.number = number,
                    None => pending.push(PendingMerge { number, previous }),
                }
            }
        }

        if !self.pending_merges.is_empty() {
            let applied = self.applied_merges();
            for pending in self.pending_merges.values_mut() {
                pending.retain(|merge| merge.number > applied);
            }
            self.pending_merges.retain(|_, pending| !pending.is_empty());
        }
    }

    /// Returns the meshes that are behind the others in the index, or at an ingress or an egress, with their versions.
    fn lagging_meshes(&self) -> Vec<(&str, Versions)> {
        let detached = self.dispatched.detached.iter();
        let mut lagging = Vec::from_iter(detached.map(|(mesh, versions)| (&**mesh, *versions)));
        if self.pending_merges.is_empty() {
            return lagging;
        }

        let applied = self.applied_merges();
        for (mesh, pending) in &self.pending_merges {
            if let Some(missing) = pending.iter().find(|merge| merge.number > applied) {
                lagging.push((mesh, missing.previous));
            }
        }
        lagging
    }

    /// Returns the proxies with unacknowledged changes, and then those that are only [held](Acks::hold).
    pub(crate) fn behind(&self) -> impl Iterator<Item = (&Key, &AckState)> {
        let held = self.held.keys().filter(|key| !self.behind.contains(*key));
        self.behind.iter().chain(held).filter_map(|key| self.by_key.get_key_value(key))
    }

    /// Returns the proxies with faults, in key order.
    pub(crate) fn faulty(&self) -> impl Iterator<Item = (&Key, &AckState)> {
        self.faulty.iter().filter_map(|key| self.by_key.get_key_value(key))
    }

    fn put(&mut self, key: &Key, proxy: AckState) {
        let put = |set: &mut BTreeSet<Key>, belongs: bool| {
            if belongs { set.insert(key.clone()) } else { set.remove(key) }
        };
        put(&mut self.behind, proxy.is_behind());
        put(&mut self.faulty, !proxy.faults.is_empty());
        if self.by_key.insert(key.clone(), proxy).is_none() {
            self.connected.insert(fingerprint(key));
        }
    }

    /// Returns the highest local version that all proxies have applied.
    pub(crate) fn min_applied(&self) -> u64 {
        self.mesh_versions(|versions| versions.local).lowest()
    }

    /// Returns the highest version that the proxies of each mesh have applied, of the store that
    /// `select` chooses.
    pub(crate) fn mesh_versions(&self, select: impl Fn(Versions) -> u64) -> MeshVersions {
        let mut versions = MeshVersions::new(select(self.limit(self.dispatched.latest)));
        for (mesh, lagging) in self.lagging_meshes() {
            versions.lower(mesh, select(lagging));
        }
        for (key, _) in self.behind() {
            versions.lower(key.mesh(), self.applied(key).map_or(0, &select));
        }
        versions
    }

    /// Returns whether all other proxies that can call `except` have applied version `local`.
    pub(crate) fn all_applied(&self, local: u64, except: &Key) -> bool {
        let can_call = |mesh: &str| {
            mesh == except.mesh() || mesh == MeshVersions::ALL || except.kind().is_zone_proxy()
        };
        let is_current = |versions: Versions| versions.local >= local;

        let mut behind = self.behind().filter(|(key, _)| *key != except && can_call(key.mesh()));
        is_current(self.dispatched.latest)
            && behind.all(|(key, _)| self.acknowledged(key).is_some_and(is_current))
            && self.lagging_meshes().into_iter().all(|(mesh, at)| is_current(at) || !can_call(mesh))
    }
}

/// Shared acknowledgment tracker for all proxies.
#[derive(Clone)]
pub(crate) struct Acks {
    proxies: Arc<Mutex<Proxies>>,
    changed: Arc<watch::Sender<()>>,
}

impl Acks {
    pub(crate) fn new() -> Self {
        Self { proxies: Arc::default(), changed: Arc::new(watch::Sender::new(())) }
    }

    /// Subscribes to changes. Read the new state with [`proxies`](Self::proxies).
    pub(crate) fn watch(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    pub(crate) fn proxies(&self) -> MutexGuard<'_, Proxies> {
        self.proxies.lock().expect("invariant: lock is not poisoned")
    }

    /// Records that a change was dispatched to the affected proxies.
    pub(crate) fn dispatch<'a>(
        &self,
        affected: impl IntoIterator<Item = &'a Key>,
        versions: &IndexedVersions,
    ) {
        let mut proxies = self.proxies();
        for key in affected {
            if let Some(mut proxy) = proxies.by_key.get(key).cloned() {
                proxy.applied = later(proxy.applied, proxies.acknowledged(key));
                proxy.target = versions.of(key.mesh());
                proxies.put(key, proxy);
            }
        }
        proxies.set_dispatched(versions);
        drop(proxies);
        self.changed.send_replace(());
    }

    /// Limits the versions that are reported as applied.
    pub(crate) fn set_ceiling(&self, ceiling: Versions) {
        self.proxies().ceiling = Some(ceiling);
        self.changed.send_replace(());
    }

    /// Keeps the current ceiling for one sidecar, until it is [released](Self::release).
    pub(crate) fn hold(&self, key: &Key) {
        let mut proxies = self.proxies();
        let ceiling = proxies.ceiling.unwrap_or_default();
        proxies.held.insert(key.clone(), ceiling);
    }

    pub(crate) fn release(&self, key: &Key) {
        self.proxies().held.remove(key);
        self.changed.send_replace(());
    }

    /// Records the versions and faults that a stream reports.
    pub(crate) fn record(
        &self,
        key: &Key,
        stream: u64,
        applied: Option<Versions>,
        faults: &Arc<[String]>,
        skipped: &Arc<SkipList>,
    ) {
        let mut proxies = self.proxies();
        let previous = proxies.by_key.get(key).filter(|previous| previous.stream == stream);
        // The stream is not notified of versions that do not affect it.
        let applied = later(previous.and_then(|previous| previous.applied), applied);
        if previous.is_some_and(|previous| {
            previous.applied == applied
                && previous.faults == *faults
                && previous.skipped == *skipped
        }) {
            return;
        }
        let target =
            previous.map_or_else(|| proxies.dispatched.of(key.mesh()), |previous| previous.target);
        let proxy =
            AckState { stream, applied, target, faults: faults.clone(), skipped: skipped.clone() };
        proxies.put(key, proxy);
        drop(proxies);
        self.changed.send_replace(());
    }

    /// Removes a proxy whose stream closed, unless a newer stream replaced it.
    pub(crate) fn remove(&self, key: &Key, stream: u64) {
        let mut proxies = self.proxies();
        if proxies.by_key.get(key).is_none_or(|proxy| proxy.stream != stream) {
            return;
        }
        proxies.by_key.remove(key);
        proxies.connected.remove(&fingerprint(key));
        proxies.behind.remove(key);
        proxies.faulty.remove(key);
        drop(proxies);
        self.changed.send_replace(());
    }

    /// Waits until all other proxies that can call `except` have applied version `local`.
    pub(crate) async fn wait_all_applied(&self, local: u64, except: &Key) {
        let mut changed = self.watch();
        while !self.proxies().all_applied(local, except) {
            // Cannot fail: `self` owns the sender.
            let _ = changed.changed().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::Kind;

    use super::*;

    fn at(local: u64) -> Versions {
        Versions { local, ..Versions::default() }
    }

    #[test]
    fn detached_mesh_is_confirmed_only_once_the_egress_has_it() {
        let sidecar = Key::new(Kind::Dataplane, "slow", "web");
        let egress = Key::new(Kind::ZoneEgress, "", "egress");
        let acks = Acks::new();
        let record =
            |key, versions| acks.record(key, 1, Some(versions), &Arc::default(), &Arc::default());
        let confirmed = |mesh| acks.proxies().mesh_versions(|versions| versions.local).get(mesh);
        let merged = |merges| Versions { merges, ..at(100) };
        let with_slow_mesh = |latest, own| IndexedVersions {
            latest,
            detached: imbl::OrdMap::unit("slow".into(), own),
        };

        acks.dispatch([], &at(3).into());
        record(&sidecar, at(3));
        record(&egress, at(3));

        acks.dispatch([], &with_slow_mesh(at(100), at(3)));
        assert_eq!([confirmed("slow"), confirmed("other")], [3, 100]);
        assert_eq!(acks.proxies().applied(&sidecar), Some(at(3)));
        assert!(!acks.proxies().all_applied(100, &sidecar));
        assert!(acks.proxies().all_applied(100, &Key::new(Kind::Dataplane, "other", "web")));

        for number in 1..=20 {
            acks.dispatch([&egress], &with_slow_mesh(merged(number), at(10 + number)));
        }
        acks.dispatch([&egress], &merged(21).into());
        assert_eq!([confirmed("slow"), confirmed("other")], [3, 100]);

        record(&egress, merged(2));
        assert_eq!(confirmed("slow"), 12);
        record(&egress, merged(20));
        assert!(confirmed("slow") <= 30);
        record(&egress, merged(21));
        assert_eq!(confirmed("slow"), 100);
    }

    #[test]
    fn nothing_is_confirmed_beyond_the_ceiling() {
        let key = Key::new(Kind::Dataplane, "default", "web");
        let acks = Acks::new();
        acks.dispatch([], &at(7).into());
        acks.record(&key, 1, Some(at(7)), &Arc::default(), &Arc::default());

        for (ceiling, expected) in [(3, 3), (9, 7)] {
            acks.set_ceiling(at(ceiling));
            let proxies = acks.proxies();
            assert_eq!(proxies.min_applied(), expected);
            assert_eq!(proxies.mesh_versions(|versions| versions.local).get("default"), expected);
            assert_eq!(proxies.applied(&key), Some(at(expected)));
        }
    }

    #[test]
    fn unaffected_proxy_is_current_immediately() {
        let key = |name: &str| Key::new(Kind::Dataplane, "default", name);
        let (acks, a, b) = (Acks::new(), key("a"), key("b"));
        let applied = |key: &Key| {
            let proxies = acks.proxies();
            proxies.applied(key).map(|applied| applied.local)
        };
        acks.dispatch([], &at(3).into());
        for key in [&a, &b] {
            acks.record(key, 1, None, &Arc::default(), &Arc::default());
            assert_eq!(applied(key), None);
            acks.record(key, 1, Some(at(3)), &Arc::default(), &Arc::default());
        }
        acks.dispatch([&a], &at(7).into());
        assert_eq!((applied(&a), applied(&b)), (Some(3), Some(7)));
        assert!(!acks.proxies().all_applied(7, &b) && acks.proxies().all_applied(7, &a));
        assert!(acks.proxies().all_applied(3, &b), "version 3 is already applied");
        assert!(!acks.proxies().all_applied(8, &a), "version 8 is not dispatched yet");
        acks.record(&a, 1, Some(at(7)), &Arc::default(), &Arc::default());
        assert!(acks.proxies().all_applied(7, &b));
        acks.remove(&a, 2);
        assert_eq!(acks.proxies().len(), 2, "closing another stream has no effect");
        acks.remove(&a, 1);
        assert_eq!(acks.proxies().len(), 1);
    }
}
