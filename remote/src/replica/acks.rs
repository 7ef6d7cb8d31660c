//! What each connected proxy runs, as its acknowledgements say. Held in memory: acknowledged versions never enter a
//! log, which would feed itself.
//!
//! A change is handed to the proxies that it concerns. All others run it as soon as those are known: they are
//! written down nowhere, and cost nothing.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};

use higuma_model::Key;
use higuma_xds::Versions;
use tokio::sync::watch;

use crate::replica::roster::fingerprint;

/// What one proxy runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Acknowledged {
    pub(crate) stream: u64,
    /// The last versions that it is known to run in full; none: it has not got its first configuration.
    pub(crate) runs: Option<Versions>,
    /// The last versions that concern it.
    concerned: Versions,
    /// What it refused, and what was left out of its configuration.
    pub(crate) faults: Arc<[String]>,
}

impl Acknowledged {
    fn is_behind(&self) -> bool {
        self.runs.is_none_or(|runs| runs.local < self.concerned.local)
    }
}

/// Compares local versions, because the global's can decrease when a zone adopts another global.
fn later(a: Option<Versions>, b: Option<Versions>) -> Option<Versions> {
    a.into_iter().chain(b).max_by_key(|versions| versions.local)
}

/// All connected proxies.
#[derive(Debug, Clone, Default)]
pub(crate) struct Proxies {
    by_key: HashMap<Key, Acknowledged>,
    /// Those that have yet to acknowledge something.
    behind: BTreeSet<Key>,
    faulty: BTreeSet<Key>,
    /// The fingerprints of all keys.
    pub(crate) connected: BTreeSet<u64>,
    /// Up to here each change was handed to those that it concerns.
    handed_out: Versions,
}

impl Proxies {
    pub(crate) fn len(&self) -> usize {
        self.by_key.len()
    }

    pub(crate) fn handed_out(&self) -> Versions {
        self.handed_out
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&Acknowledged> {
        self.by_key.get(key)
    }

    /// The versions that a proxy runs; none: nothing yet.
    pub(crate) fn runs(&self, proxy: &Acknowledged) -> Option<Versions> {
        if proxy.is_behind() { proxy.runs } else { Some(self.handed_out) }
    }

    /// Those that have yet to acknowledge something, by key.
    pub(crate) fn behind(&self) -> impl Iterator<Item = (&Key, &Acknowledged)> {
        self.behind.iter().filter_map(|key| self.by_key.get_key_value(key))
    }

    /// Those with faults, by key.
    pub(crate) fn faulty(&self) -> impl Iterator<Item = (&Key, &Acknowledged)> {
        self.faulty.iter().filter_map(|key| self.by_key.get_key_value(key))
    }

    fn put(&mut self, key: &Key, proxy: Acknowledged) {
        let put = |set: &mut BTreeSet<Key>, belongs: bool| {
            if belongs { set.insert(key.clone()) } else { set.remove(key) }
        };
        put(&mut self.behind, proxy.is_behind());
        put(&mut self.faulty, !proxy.faults.is_empty());
        if self.by_key.insert(key.clone(), proxy).is_none() {
            self.connected.insert(fingerprint(key));
        }
    }

    /// The local version up to which all of them run what concerns them.
    pub(crate) fn all_run_up_to(&self) -> u64 {
        let behind = self.behind().map(|(_, proxy)| proxy.runs.map_or(0, |runs| runs.local));
        behind.min().unwrap_or(self.handed_out.local)
    }

    /// Whether all but one have acknowledged what concerns them up to a local version.
    pub(crate) fn all_run(&self, local: u64, but: &Key) -> bool {
        let runs = |proxy: &Acknowledged| proxy.runs.is_some_and(|runs| runs.local >= local);
        let mut behind = self.behind().filter(|(key, _)| *key != but);
        self.handed_out.local >= local && behind.all(|(_, proxy)| runs(proxy))
    }
}

/// The acknowledgements of all proxies, as they come.
#[derive(Clone)]
pub(crate) struct Acks {
    proxies: Arc<Mutex<Proxies>>,
    changed: Arc<watch::Sender<()>>,
}

impl Acks {
    pub(crate) fn new() -> Self {
        Self { proxies: Arc::default(), changed: Arc::new(watch::Sender::new(())) }
    }

    /// Told of each change; what it is, [`proxies`](Self::proxies) says.
    pub(crate) fn watch(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    pub(crate) fn proxies(&self) -> MutexGuard<'_, Proxies> {
        self.proxies.lock().expect("invariant: nothing panics while it holds this lock")
    }

    /// Notes that a change is handed to the proxies that it concerns.
    pub(crate) fn hand_out<'a>(
        &self,
        concerned: impl IntoIterator<Item = &'a Key>,
        versions: Versions,
    ) {
        let mut proxies = self.proxies();
        for key in concerned {
            if let Some(mut proxy) = proxies.by_key.get(key).cloned() {
                proxy.runs = later(proxy.runs, proxies.runs(&proxy));
                proxy.concerned = versions;
                proxies.put(key, proxy);
            }
        }
        proxies.handed_out = versions;
        drop(proxies);
        self.changed.send_replace(());
    }

    /// Notes what a proxy's stream says.
    pub(crate) fn note(
        &self,
        key: &Key,
        stream: u64,
        runs: Option<Versions>,
        faults: &Arc<[String]>,
    ) {
        let mut proxies = self.proxies();
        let before = proxies.by_key.get(key).filter(|before| before.stream == stream);
        // The stream does not hear of the versions that did not concern it.
        let runs = later(before.and_then(|before| before.runs), runs);
        if before.is_some_and(|before| before.runs == runs && before.faults == *faults) {
            return;
        }
        let concerned = before.map_or(proxies.handed_out, |before| before.concerned);
        let proxy = Acknowledged { stream, runs, concerned, faults: faults.clone() };
        proxies.put(key, proxy);
        drop(proxies);
        self.changed.send_replace(());
    }

    /// Forgets a proxy whose stream has ended, unless a newer stream speaks for it.
    pub(crate) fn forget(&self, key: &Key, stream: u64) {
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

    /// Resolves when all proxies but one run what concerns them up to a local version.
    pub(crate) async fn all_run(&self, local: u64, but: &Key) {
        let mut changed = self.watch();
        while !self.proxies().all_run(local, but) {
            // The sender is this value's own: it can't be gone.
            let _ = changed.changed().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::Kind;

    use super::*;

    #[test]
    fn who_is_not_concerned_runs_a_change_at_once() {
        let at = |local| Versions { owner: 0, local };
        let key = |name: &str| Key::new(Kind::Dataplane, "default", name);
        let (acks, a, b) = (Acks::new(), key("a"), key("b"));
        let runs = |key: &Key| {
            let proxies = acks.proxies();
            proxies.runs(proxies.get(key).unwrap()).map(|runs| runs.local)
        };
        acks.hand_out([], at(3));
        for key in [&a, &b] {
            acks.note(key, 1, None, &Arc::default());
            assert_eq!(runs(key), None);
            acks.note(key, 1, Some(at(3)), &Arc::default());
        }
        acks.hand_out([&a], at(7));
        assert_eq!((runs(&a), runs(&b)), (Some(3), Some(7)));
        assert!(!acks.proxies().all_run(7, &b) && acks.proxies().all_run(7, &a));
        assert!(acks.proxies().all_run(3, &b), "it has had that before");
        assert!(!acks.proxies().all_run(8, &a), "nobody knows yet whom that concerns");
        acks.note(&a, 1, Some(at(7)), &Arc::default());
        assert!(acks.proxies().all_run(7, &b));
        acks.forget(&a, 2);
        assert_eq!(acks.proxies().len(), 2, "another stream's end is not its own");
        acks.forget(&a, 1);
        assert_eq!(acks.proxies().len(), 1);
    }
}
