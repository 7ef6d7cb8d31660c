//! The proxies whose ADS streams are open at this control plane.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use higuma_model::{Key, Kind, Timestamp};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use tokio::sync::watch;

use crate::replica::addresses::{Address, addresses};
use crate::replica::clock::ProxyClock;
use crate::replica::degraded::DEGRADED;
use crate::replica::health::Report;
use crate::replica::process::Messages;
use crate::replica::proof::Principal;
use crate::replica::verified::VerifiedProxy;

/// A proxy with an open stream.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct LiveProxy {
    /// Which stream holds it: an older one may close after a newer opened.
    pub(crate) stream: u64,
    /// Drawn by the proxy's process: tells it from another of the same name.
    pub(crate) instance: Arc<str>,
    /// Its credential and document.
    pub(crate) verified: Arc<VerifiedProxy>,
    /// What its process said last of its applications; none: nothing yet to this control plane.
    pub(crate) report: Option<Report>,
    /// Where others reach it.
    pub(crate) addresses: Arc<[Address]>,
    pub(crate) connected: Timestamp,
    /// It said that it is leaving: it is taken out of the mesh, its stream goes on.
    pub(crate) leaving: bool,
}

impl LiveProxy {
    pub(crate) fn verified(
        stream: u64,
        instance: impl Into<Arc<str>>,
        verified: Arc<VerifiedProxy>,
        connected: Timestamp,
    ) -> Self {
        Self {
            stream,
            instance: instance.into(),
            addresses: addresses(&verified.document().unpack()).into(),
            verified,
            report: None,
            connected,
            leaving: false,
        }
    }

    /// Takes what its process says; false: that is nothing new.
    pub(crate) fn take(&mut self, report: &Report) -> bool {
        if self.report.as_ref() == Some(report) {
            return false;
        }
        self.report = Some(report.clone());
        true
    }
}

/// All of them at one moment. Clones share what is equal, and what differs is found at the cost of the
/// difference.
#[derive(Debug, Clone, Default)]
pub(crate) struct LiveProxies {
    by_key: OrdMap<Key, Arc<LiveProxy>>,
    /// Who is reached where; one that is leaving holds nothing.
    addresses: OrdMap<Address, Key>,
}

impl LiveProxies {
    pub(crate) fn get(&self, key: &Key) -> Option<&LiveProxy> {
        self.by_key.get(key).map(AsRef::as_ref)
    }

    pub(crate) fn get_mut(&mut self, key: &Key) -> Option<&mut LiveProxy> {
        self.by_key.get_mut(key).map(Arc::make_mut)
    }

    pub(crate) fn insert(&mut self, key: Key, proxy: LiveProxy) {
        self.remove(&key);
        for address in proxy.addresses.iter().filter(|_| !proxy.leaving) {
            self.addresses.insert(*address, key.clone());
        }
        self.by_key.insert(key, Arc::new(proxy));
    }

    pub(crate) fn remove(&mut self, key: &Key) -> bool {
        self.free_addresses(key);
        self.by_key.remove(key).is_some()
    }

    fn free_addresses(&mut self, key: &Key) {
        let addresses = self.get(key).map(|proxy| proxy.addresses.clone());
        for address in addresses.iter().flat_map(|addresses| addresses.iter()) {
            if self.addresses.get(address) == Some(key) {
                self.addresses.remove(address);
            }
        }
    }

    /// Who holds one of the addresses, but for `key` itself.
    fn holder(&self, key: &Key, addresses: &[Address]) -> Option<(Address, &Key)> {
        let held =
            addresses.iter().filter_map(|address| Some((*address, self.addresses.get(address)?)));
        held.into_iter().find(|(_, holder)| *holder != key)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.by_key.keys()
    }

    pub(crate) fn ingresses(&self) -> impl Iterator<Item = &Key> {
        let range = self.by_key.range(Key::new(Kind::ZoneIngress, "", "")..);
        range.map(|(key, _)| key).take_while(|key| key.kind() == Kind::ZoneIngress)
    }

    /// Who came, went or is another one than in `before`.
    pub(crate) fn changed_since(&self, before: &Self) -> Vec<Key> {
        let changed = before.by_key.diff(&self.by_key).map(|item| match item {
            DiffItem::Add(key, _) | DiffItem::Remove(key, _) => key.clone(),
            DiffItem::Update { new: (key, _), .. } => key.clone(),
        });
        changed.collect()
    }
}

/// What tells a proxy's process from another is remembered, so it has a bound; ours is 32 bytes long.
const MAX_INSTANCE_BYTES: usize = 64;

/// Whether the text may stand for a process.
pub(crate) fn check_instance(instance: &str) -> Result<(), String> {
    if instance.len() <= MAX_INSTANCE_BYTES {
        return Ok(());
    }
    Err(format!("instance has {} bytes; at most {MAX_INSTANCE_BYTES}", instance.len()))
}

/// Processes whose leave is remembered: more than drain at one time.
const MAX_LEFT: usize = 4096;

/// Proxies whose reports are remembered, several times those of a large zone.
const MAX_REPORTS: usize = 16_384;

/// The last report of each proxy with the process that made it. Kept without a stream, too: a report may
/// come before the first one, and Envoy may reconnect.
type Reports = Messages<Report>;

/// All of them, as they come and go.
#[derive(Debug, Clone)]
pub(crate) struct Live {
    /// How many there may be.
    most: usize,
    proxies: Arc<watch::Sender<LiveProxies>>,
    /// Processes that said that they leave. Their Envoys drain for a while and may reconnect.
    left: Arc<Mutex<Messages<()>>>,
    reports: Arc<Mutex<Reports>>,
}

/// Why a proxy cannot register.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Taken {
    #[error(
        "{0} is held by another running proxy; stop that one first, or give this one a name of its own"
    )]
    Name(Key),
    #[error(
        "{0} is registered with tags or labels that this credential does not cover; use another name, or \
         stop that proxy and delete its Dataplane first"
    )]
    NotCovered(Key),
    #[error("{DEGRADED}")]
    Degraded,
    #[error(
        "port {port} of {address} belongs to {} ({holder}), which is running; stop that one first, or give \
         this one another port or address", holder.name()
    )]
    Address { address: IpAddr, port: u16, holder: Key },
    #[error(
        "this control plane has {0} proxies, which is all that it takes: let it open more files \
         (`LimitNOFILE` of its unit, `ulimit -Hn`), or put some of the proxies into another zone"
    )]
    Full(usize),
}

impl Live {
    /// For `most` proxies.
    pub(crate) fn new(most: usize) -> Self {
        let proxies = Arc::new(watch::Sender::new(LiveProxies::default()));
        let left = Arc::new(Mutex::new(Messages::new(MAX_LEFT)));
        Self { most, proxies, left, reports: Arc::new(Mutex::new(Messages::new(MAX_REPORTS))) }
    }

    pub(crate) fn watch(&self) -> watch::Receiver<LiveProxies> {
        self.proxies.subscribe()
    }

    /// Whether a process may run this proxy, with what others reach it by.
    pub(crate) fn admit(
        &self,
        caller: &Principal,
        instance: &str,
        addresses: &[Address],
    ) -> Result<(), Taken> {
        let live = self.proxies.borrow();
        self.has_room(&live, caller.key())?;
        admit(&live, caller, instance, addresses)
    }

    /// Adds a proxy until the guard is dropped. A stream of the same process gives way: its
    /// Envoy has reconnected. One that was leaving goes on leaving, and holds nothing. `addresses` must be free.
    pub(crate) fn enter(
        &self,
        mut proxy: LiveProxy,
        addresses: &[Address],
    ) -> Result<Presence, Taken> {
        let (key, stream) = (proxy.verified.key().clone(), proxy.stream);
        let mut admitted = Ok(());
        self.proxies.send_if_modified(|live| {
            admitted = self
                .has_room(live, &key)
                .and_then(|()| admit(live, proxy.verified.principal(), &proxy.instance, addresses));
            if admitted.is_err() {
                return false;
            }
            proxy.leaving |= self.left().get(&proxy.verified, &proxy.instance).is_some();
            if let Some((_, report)) = self.reports().get(&proxy.verified, &proxy.instance) {
                proxy.take(report);
            }
            live.insert(key.clone(), proxy);
            true
        });
        admitted.map(|()| Presence { live: self.clone(), key, stream })
    }

    /// Remembers what a process says of its proxy's applications.
    pub(crate) fn report(
        &self,
        caller: &Principal,
        instance: &str,
        report: &Report,
    ) -> Result<(), Taken> {
        let mut taken = Ok(());
        self.proxies.send_if_modified(|live| {
            taken = admit(live, caller, instance, &[]);
            if taken.is_err() {
                return false;
            }
            self.reports().insert(caller, instance, report.clone());
            live.get_mut(caller.key()).is_some_and(|proxy| !proxy.leaving && proxy.take(report))
        });
        taken
    }

    /// Marks a proxy as leaving, for good; false: no such process has a stream here now.
    pub(crate) fn leave(&self, caller: &Principal, instance: &str) -> bool {
        let key = caller.key();
        let mut held = false;
        self.proxies.send_if_modified(|live| {
            if live.get(key).is_some_and(|proxy| !proxy.verified.is_covered_by(caller)) {
                return false;
            }
            self.left().insert(caller, instance, ());
            held = live.get(key).is_some_and(|proxy| *proxy.instance == *instance);
            if !held {
                return false;
            }
            live.free_addresses(key);
            live.get_mut(key).is_some_and(|proxy| !std::mem::replace(&mut proxy.leaving, true))
        });
        held
    }

    fn has_room(&self, live: &LiveProxies, key: &Key) -> Result<(), Taken> {
        let is_new = live.get(key).is_none();
        if is_new && live.by_key.len() >= self.most { Err(Taken::Full(self.most)) } else { Ok(()) }
    }

    /// How many proxies there are, and may be.
    pub(crate) fn count(&self) -> (usize, usize) {
        (self.proxies.borrow().by_key.len(), self.most)
    }

    fn reports(&self) -> MutexGuard<'_, Reports> {
        self.reports.lock().expect("invariant: nothing panics while it holds this lock")
    }

    fn left(&self) -> MutexGuard<'_, Messages<()>> {
        self.left.lock().expect("invariant: nothing panics while it holds this lock")
    }
}

/// Whether no other process holds the name or one of the addresses. One that is leaving holds nothing: a
/// proxy may be started again while its predecessor drains.
fn admit(
    live: &LiveProxies,
    caller: &Principal,
    instance: &str,
    addresses: &[Address],
) -> Result<(), Taken> {
    let key = caller.key();
    if let Some(held) = live.get(key).filter(|held| !held.leaving) {
        if !held.verified.is_covered_by(caller) {
            return Err(Taken::NotCovered(key.clone()));
        }
        if *held.instance != *instance {
            return Err(Taken::Name(key.clone()));
        }
    }
    match live.holder(key, addresses) {
        Some(((address, port), holder)) => {
            Err(Taken::Address { address, port, holder: holder.clone() })
        }
        None => Ok(()),
    }
}

/// Keeps a proxy among the live ones.
pub(crate) struct Presence {
    live: Live,
    key: Key,
    stream: u64,
}

impl Presence {
    pub(crate) fn key(&self) -> &Key {
        &self.key
    }

    pub(crate) fn stream(&self) -> u64 {
        self.stream
    }

    /// The most recent reading of the proxy's clock, from its stream or its health reports.
    pub(super) fn clock(&self) -> Option<ProxyClock> {
        let proxy = self.live.proxies.borrow().by_key.get(&self.key)?.clone();
        let reports = self.live.reports();
        let reported = reports.get(&proxy.verified, &proxy.instance);
        reported.and_then(|(sender, _)| sender.clock()).max(proxy.verified.principal().clock())
    }

    /// Whether no newer stream of the same process holds the name.
    pub(crate) fn is_current(&self) -> bool {
        let live = self.live.proxies.borrow();
        live.get(&self.key).is_some_and(|held| held.stream == self.stream)
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        self.live.proxies.send_if_modified(|live| {
            let own = live.get(&self.key).is_some_and(|held| held.stream == self.stream);
            own && live.remove(&self.key)
        });
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::Document;
    use higuma_model::testing::dataplane;

    use super::*;

    impl LiveProxy {
        /// A proxy in a zone without authentication.
        pub(crate) fn new(stream: u64, instance: &str, document: Document, at: Timestamp) -> Self {
            Self::verified(stream, instance, VerifiedProxy::for_test(document, None), at)
        }
    }

    fn enter(live: &Live, proxy: LiveProxy) -> Result<Presence, Taken> {
        let addresses = proxy.addresses.clone();
        live.enter(proxy, &addresses)
    }

    #[test]
    fn a_connected_proxy_is_protected_before_it_is_stored() {
        let of = |service| {
            let document =
                dataplane("pay-1").tag("kuma.io/service", service).inbound(80).document();
            LiveProxy::verified(
                1,
                "a",
                VerifiedProxy::for_test(document, Some(service)),
                Timestamp(0),
            )
        };
        let (live, web) = (Live::new(8), of("web"));
        let _pay = enter(&live, of("pay")).unwrap();
        assert!(!live.leave(web.verified.principal(), "a"));
        assert!(live.report(web.verified.principal(), "a", &[].into()).is_err());
        assert!(matches!(enter(&live, web), Err(Taken::NotCovered(_))));
    }

    fn proxy(stream: u64, instance: &str) -> LiveProxy {
        LiveProxy::new(stream, instance, dataplane("web-1").document(), Timestamp(0))
    }

    #[test]
    fn a_name_is_held_by_one_process_and_its_newest_stream() {
        let (live, key) = (Live::new(8), proxy(1, "a").verified.key().clone());
        let caller = Principal::for_test(key.clone(), None);
        let first = enter(&live, proxy(1, "a")).unwrap();
        assert!(live.admit(&caller, "b", &[]).is_err() && live.admit(&caller, "a", &[]).is_ok());
        let Err(taken) = enter(&live, proxy(2, "b")) else { panic!("two processes") };
        assert!(taken.to_string().contains("held by another running proxy"), "{taken}");

        let second = enter(&live, proxy(3, "a")).unwrap();
        assert!(second.is_current() && !first.is_current());
        drop(first);
        assert!(live.watch().borrow().get(&key).is_some(), "the newer stream stays");
        assert!(!live.leave(&caller, "b") && live.leave(&caller, "a"));
        assert!(live.leave(&caller, "a"), "asked again, the same answer");
        drop(second);
        assert!(live.watch().borrow().keys().next().is_none());
        let again = enter(&live, proxy(5, "a")).unwrap();
        assert!(
            live.watch().borrow().get(&key).unwrap().leaving,
            "a draining Envoy does not come back"
        );
        drop(again);
        assert!(enter(&live, proxy(4, "b")).is_ok(), "a dead one's name is taken over");
    }

    #[test]
    fn an_address_is_one_proxys_until_that_leaves() {
        let live = Live::new(8);
        let at = |name: &str, port| {
            let one =
                dataplane(name).address("10.1.0.3").tag("kuma.io/service", "api").inbound(port);
            LiveProxy::new(1, name, one.document(), Timestamp(0))
        };
        let (first, second) = (at("api-1", 8000), at("api-2", 8000));
        let _first = enter(&live, first.clone()).unwrap();
        let taken = enter(&live, second.clone()).err().unwrap().to_string();
        assert!(taken.starts_with("port 8000 of 10.1.0.3 belongs to api-1"), "{taken}");
        assert!(enter(&live, at("api-2", 8001)).is_ok(), "another port is free");
        live.leave(first.verified.principal(), "api-1");
        assert!(enter(&live, second).is_ok(), "a draining one has nothing");
    }

    #[test]
    fn one_too_many_is_told_so_and_those_that_are_there_come_back() {
        let live = Live::new(1);
        let one = |name: &str| {
            LiveProxy::new(1, name, dataplane(name).address("10.1.0.3").document(), Timestamp(0))
        };
        let (first, second) = (one("web-1"), one("web-2"));
        let _first = enter(&live, first.clone()).unwrap();
        for refused in [
            live.admit(second.verified.principal(), "web-2", &[]).err().unwrap(),
            enter(&live, second).err().unwrap(),
        ] {
            assert!(
                refused.to_string().starts_with("this control plane has 1 proxies"),
                "{refused}"
            );
        }
        assert!(enter(&live, first).is_ok(), "its Envoy has reconnected");
    }

    #[test]
    fn what_a_process_says_holds_for_its_streams_to_come() {
        let (live, key) = (Live::new(8), proxy(1, "a").verified.key().clone());
        let caller = Principal::for_test(key.clone(), None);
        let report: Report = [].into();
        live.report(&caller, "a", &report).unwrap();
        let known = |live: &Live| live.watch().borrow().get(&key).unwrap().report.clone();
        let first = enter(&live, proxy(1, "a")).unwrap();
        assert_eq!(known(&live), Some(report.clone()));
        assert!(live.report(&caller, "b", &report).is_err(), "a stranger says nothing of it");
        drop(first);
        let other = enter(&live, proxy(2, "b")).unwrap();
        assert_eq!(known(&live), None, "another process knows better");
        drop(other);
    }
}
