//! The versions that connected proxies have acknowledged. They stay in memory, because storing an
//! acknowledgment would create another version to acknowledge.
//!
//! A change is dispatched only to the proxies it affects. All others implicitly count as having
//! applied it, at no cost per proxy.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};

use higuma_api::progress::{Laggard, MeshVersions};
use higuma_model::Key;
use higuma_xds::Versions;
use tokio::sync::watch;

use crate::progress::skipped::SkipList;
use crate::replica::proxy_index::fingerprint;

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
        self.applied.is_none_or(|applied| applied.local < self.target.local)
    }
}

/// Compares local versions, because the global's can decrease when a zone adopts another global.
fn later(a: Option<Versions>, b: Option<Versions>) -> Option<Versions> {
    a.into_iter().chain(b).max_by_key(|versions| versions.local)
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
    dispatched: Versions,
    /// No later versions are reported as applied. See [`catch_up`](super::catch_up).
    ceiling: Option<Versions>,
}

impl Proxies {
    pub(crate) fn len(&self) -> usize {
        self.by_key.len()
    }

    /// Returns the versions that the proxies without unacknowledged changes have applied.
    pub(crate) fn dispatched(&self) -> Versions {
        self.limit(self.dispatched)
    }

    fn limit(&self, versions: Versions) -> Versions {
        self.ceiling.filter(|ceiling| ceiling.local < versions.local).unwrap_or(versions)
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&AckState> {
        self.by_key.get(key)
    }

    /// Returns the versions that a proxy has applied, if any.
    pub(crate) fn applied(&self, proxy: &AckState) -> Option<Versions> {
        self.acknowledged(proxy).map(|versions| self.limit(versions))
    }

    fn acknowledged(&self, proxy: &AckState) -> Option<Versions> {
        if proxy.is_behind() { proxy.applied } else { Some(self.dispatched) }
    }

    /// Returns the proxies with unacknowledged changes, in key order.
    pub(crate) fn behind(&self) -> impl Iterator<Item = (&Key, &AckState)> {
        self.behind.iter().filter_map(|key| self.by_key.get_key_value(key))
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
        let behind =
            self.behind().map(|(_, proxy)| self.applied(proxy).map_or(0, |applied| applied.local));
        behind.min().unwrap_or_else(|| self.dispatched().local)
    }

    /// Returns the highest version that the proxies of each mesh have applied, of the store that
    /// `select` chooses.
    pub(crate) fn mesh_versions(&self, select: impl Fn(Versions) -> u64) -> MeshVersions {
        let mut versions = MeshVersions::new(select(self.dispatched()));
        for (key, proxy) in self.behind() {
            versions.lower(key.mesh(), self.applied(proxy).map_or(0, &select));
        }
        versions
    }

    /// Returns whether all proxies other than `except` have applied version `local`.
    pub(crate) fn all_applied(&self, local: u64, except: &Key) -> bool {
        let applied =
            |proxy: &AckState| proxy.applied.is_some_and(|applied| applied.local >= local);
        let mut behind = self.behind().filter(|(key, _)| *key != except);
        self.dispatched.local >= local && behind.all(|(_, proxy)| applied(proxy))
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
        versions: Versions,
    ) {
        let mut proxies = self.proxies();
        for key in affected {
            if let Some(mut proxy) = proxies.by_key.get(key).cloned() {
                proxy.applied = later(proxy.applied, proxies.acknowledged(&proxy));
                proxy.target = versions;
                proxies.put(key, proxy);
            }
        }
        proxies.dispatched = versions;
        drop(proxies);
        self.changed.send_replace(());
    }

    /// Limits the versions that are reported as applied.
    pub(crate) fn set_ceiling(&self, ceiling: Versions) {
        self.proxies().ceiling = Some(ceiling);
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
        let target = previous.map_or(proxies.dispatched, |previous| previous.target);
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

    /// Waits until all proxies other than `except` have applied version `local`.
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

    #[test]
    fn nothing_is_confirmed_beyond_the_ceiling() {
        let at = |local| Versions { owner: 0, local };
        let key = Key::new(Kind::Dataplane, "default", "web");
        let acks = Acks::new();
        acks.dispatch([], at(7));
        acks.record(&key, 1, Some(at(7)), &Arc::default(), &Arc::default());

        for (ceiling, expected) in [(3, 3), (9, 7)] {
            acks.set_ceiling(at(ceiling));
            let proxies = acks.proxies();
            assert_eq!(proxies.min_applied(), expected);
            assert_eq!(proxies.mesh_versions(|versions| versions.local).get("default"), expected);
            assert_eq!(proxies.applied(proxies.get(&key).unwrap()), Some(at(expected)));
        }
    }

    #[test]
    fn unaffected_proxy_is_current_immediately() {
        let at = |local| Versions { owner: 0, local };
        let key = |name: &str| Key::new(Kind::Dataplane, "default", name);
        let (acks, a, b) = (Acks::new(), key("a"), key("b"));
        let applied = |key: &Key| {
            let proxies = acks.proxies();
            proxies.applied(proxies.get(key).unwrap()).map(|applied| applied.local)
        };
        acks.dispatch([], at(3));
        for key in [&a, &b] {
            acks.record(key, 1, None, &Arc::default(), &Arc::default());
            assert_eq!(applied(key), None);
            acks.record(key, 1, Some(at(3)), &Arc::default(), &Arc::default());
        }
        acks.dispatch([&a], at(7));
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
