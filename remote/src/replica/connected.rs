//! The proxies whose ADS streams are open at this control plane.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use higuma_api::rejection::{ADDRESS_IN_USE, NAME_IN_USE, NOT_COVERED};
use higuma_model::{Key, Kind, Timestamp};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use tokio::sync::watch;

use crate::replica::addresses::{Address, AddressClaims, addresses, is_at};
use crate::replica::authn::Principal;
use crate::replica::clock::ProxyClock;
use crate::replica::degraded::DEGRADED;
use crate::replica::health::Report;
use crate::replica::process::Messages;
use crate::replica::verified::VerifiedProxy;

/// A proxy with an open stream.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ConnectedProxy {
    /// ID of the current stream. An older stream may close after a newer one has opened.
    pub(crate) stream: u64,
    /// Random ID of the agent process, which distinguishes proxies with the same name.
    pub(crate) instance: Arc<str>,
    /// The proxy's credential and document.
    pub(crate) verified: Arc<VerifiedProxy>,
    /// The agent's last health report to this replica, if any.
    pub(crate) report: Option<Report>,
    /// Advertised inbound addresses.
    pub(crate) addresses: Arc<[Address]>,
    pub(crate) connected: Timestamp,
    /// Whether its Envoy is not listening yet.
    pub(crate) starting: bool,
    pub(crate) membership: Membership,
}

/// Whether a connected proxy is part of the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Membership {
    Member,
    /// Its agent has asked to leave. It is removed from the mesh, but its stream stays open.
    Leaving,
    /// It is removed because of a change to its pod, which may be undone. Its stream then closes.
    Withdrawn,
}

impl ConnectedProxy {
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
            starting: false,
            membership: Membership::Member,
        }
    }

    /// Returns whether the proxy is being removed from the mesh, for any reason.
    pub(crate) fn is_leaving(&self) -> bool {
        self.membership != Membership::Member
    }

    /// Stores a health report. Returns whether it changed.
    pub(crate) fn set_report(&mut self, report: &Report) -> bool {
        if self.report.as_ref() == Some(report) {
            return false;
        }
        self.report = Some(report.clone());
        true
    }
}

/// A snapshot of the connected proxies. Clones share structure, so a diff costs only the size of
/// the change.
#[derive(Debug, Clone, Default)]
pub(crate) struct ProxyTable {
    by_key: OrdMap<Key, Arc<ConnectedProxy>>,
    /// The holder of each address in each mesh, so that a claim locks no other mesh out. A leaving proxy holds none.
    addresses: OrdMap<Claim, Key>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    address: Address,
    mesh: Arc<str>,
}

impl Claim {
    fn new(proxy: &Key, address: Address) -> Self {
        Self { address, mesh: proxy.mesh().into() }
    }
}

impl ProxyTable {
    pub(crate) fn get(&self, key: &Key) -> Option<&ConnectedProxy> {
        self.by_key.get(key).map(AsRef::as_ref)
    }

    pub(crate) fn get_mut(&mut self, key: &Key) -> Option<&mut ConnectedProxy> {
        self.by_key.get_mut(key).map(Arc::make_mut)
    }

    pub(crate) fn insert(&mut self, key: Key, proxy: ConnectedProxy) {
        self.remove(&key);
        for address in proxy.addresses.iter().filter(|_| !proxy.is_leaving()) {
            self.addresses.insert(Claim::new(&key, *address), key.clone());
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
            let claim = Claim::new(key, *address);
            if self.addresses.get(&claim) == Some(key) {
                self.addresses.remove(&claim);
            }
        }
    }

    /// Finds a proxy other than `key` that keeps it from one of the addresses.
    fn holder(&self, key: &Key, claims: &AddressClaims) -> Option<(Address, &Key)> {
        for &address in &claims.addresses {
            let holder = self.addresses.get(&Claim::new(key, address));
            let Some(holder) = holder.and_then(|holder| self.get(holder)) else { continue };

            let holder = &holder.verified;
            let is_there = is_at(holder.principal().source(), address.0);
            if holder.key() != key && (is_there || claims.shares_service(holder.services())) {
                return Some((address, holder.key()));
            }
        }
        None
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.by_key.keys()
    }

    pub(crate) fn ingresses(&self) -> impl Iterator<Item = &Key> {
        let range = self.by_key.range(Key::new(Kind::ZoneIngress, "", "")..);
        range.map(|(key, _)| key).take_while(|key| key.kind() == Kind::ZoneIngress)
    }

    /// Returns the keys added, removed or updated since `before`.
    pub(crate) fn changed_since(&self, before: &Self) -> Vec<Key> {
        let changed = before.by_key.diff(&self.by_key).map(|item| match item {
            DiffItem::Add(key, _) | DiffItem::Remove(key, _) => key.clone(),
            DiffItem::Update { new: (key, _), .. } => key.clone(),
        });
        changed.collect()
    }
}

/// Maximum length of an instance ID, which is kept in memory. `higuma dp` uses 32 bytes.
const MAX_INSTANCE_BYTES: usize = 64;

/// Validates an instance ID.
pub(crate) fn check_instance(instance: &str) -> Result<(), String> {
    if instance.len() <= MAX_INSTANCE_BYTES {
        return Ok(());
    }
    Err(format!("instance has {} bytes; the limit is {MAX_INSTANCE_BYTES}", instance.len()))
}

/// Maximum tracked leave requests, more than the proxies that drain concurrently.
const MAX_LEAVING: usize = 4096;

/// Maximum retained reports, several times the proxies of a large zone.
const MAX_REPORTS: usize = 16_384;
/// This many inbounds count as a further report.
const INBOUNDS_PER_REPORT: usize = 32;

/// The last report of each agent. Kept independently of streams, because a report may precede the
/// first stream and Envoy may reconnect.
type Reports = Messages<Report>;

/// Shared registry of the connected proxies.
#[derive(Debug, Clone)]
pub(crate) struct ConnectedProxies {
    /// Maximum number of proxies.
    max: usize,
    proxies: Arc<watch::Sender<ProxyTable>>,
    /// Agents that requested to leave. Their Envoys may reconnect while draining.
    leaving: Arc<Mutex<Messages<()>>>,
    reports: Arc<Mutex<Reports>>,
}

/// The reason a proxy cannot register.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RegisterError {
    #[error("{0} {NAME_IN_USE}; stop that proxy first, or use a different name")]
    NameInUse(Key),
    #[error(
        "{0} {NOT_COVERED}; use another name, or stop that proxy and delete its Dataplane first"
    )]
    NotCovered(Key),
    #[error("{DEGRADED}")]
    Degraded,
    #[error(
        "port {port} of {address} belongs to {} ({holder}), {ADDRESS_IN_USE}, or use a different port or address", holder.name()
    )]
    Address { address: IpAddr, port: u16, holder: Key },
    #[error(
        "this control plane has reached its limit of {0} proxies: raise its open file limit \
         (`LimitNOFILE`, `ulimit -Hn`), or move some proxies to another zone"
    )]
    Full(usize),
}

impl ConnectedProxies {
    /// Creates a registry for up to `max` proxies.
    pub(crate) fn new(max: usize) -> Self {
        let proxies = Arc::new(watch::Sender::new(ProxyTable::default()));
        let leaving = Arc::new(Mutex::new(Messages::new(MAX_LEAVING)));
        Self { max, proxies, leaving, reports: Arc::new(Mutex::new(Messages::new(MAX_REPORTS))) }
    }

    pub(crate) fn watch(&self) -> watch::Receiver<ProxyTable> {
        self.proxies.subscribe()
    }

    /// Checks that an agent may run this proxy at these addresses.
    pub(crate) fn admit(
        &self,
        caller: &Principal,
        instance: &str,
        claims: &AddressClaims,
    ) -> Result<(), RegisterError> {
        let proxies = self.proxies.borrow();
        self.check_capacity(&proxies, caller.key())?;
        admit(&proxies, caller, instance, claims)
    }

    /// Adds a proxy until the guard is dropped, replacing an older stream of the same agent. A
    /// leaving proxy stays leaving and holds nothing. The claimed addresses must be free.
    pub(crate) fn register(
        &self,
        mut proxy: ConnectedProxy,
        claims: &AddressClaims,
    ) -> Result<ConnectionGuard, RegisterError> {
        let (key, stream) = (proxy.verified.key().clone(), proxy.stream);
        let mut admitted = Ok(());
        self.proxies.send_if_modified(|proxies| {
            admitted = self
                .check_capacity(proxies, &key)
                .and_then(|()| admit(proxies, proxy.verified.principal(), &proxy.instance, claims));
            if admitted.is_err() {
                return false;
            }
            if self.has_asked_to_leave(&proxy) {
                proxy.membership = Membership::Leaving;
            }
            if let Some((_, report)) = self.reports().get(&proxy.verified, &proxy.instance) {
                proxy.set_report(report);
            }
            proxies.insert(key.clone(), proxy);
            true
        });
        admitted.map(|()| ConnectionGuard { proxies: self.clone(), key, stream })
    }

    /// Replaces the document of a pod's proxy, unless another stream has taken over.
    pub(super) fn update(&self, stream: u64, verified: Arc<VerifiedProxy>) {
        self.proxies.send_if_modified(|proxies| {
            let key = verified.key().clone();
            let known =
                proxies.get(&key).filter(|it| it.stream == stream && it.verified != verified);
            let Some(known) = known.cloned() else { return false };
            let addresses = addresses(&verified.document().unpack()).into();
            proxies.insert(key, ConnectedProxy { verified, addresses, ..known });
            true
        });
    }

    /// Records an agent's health report.
    pub(crate) fn report(
        &self,
        caller: &Principal,
        instance: &str,
        report: &Report,
    ) -> Result<(), RegisterError> {
        let mut result = Ok(());
        self.proxies.send_if_modified(|proxies| {
            result = admit(proxies, caller, instance, &AddressClaims::default());
            if result.is_err() {
                return false;
            }
            let weight = 1 + report.len() / INBOUNDS_PER_REPORT;
            self.reports().insert(caller, instance, report.clone(), weight);
            proxies
                .get_mut(caller.key())
                .is_some_and(|proxy| !proxy.is_leaving() && proxy.set_report(report))
        });
        result
    }

    /// Permanently marks a proxy as leaving. Returns false if the agent has no stream to this
    /// replica.
    pub(crate) fn leave(&self, caller: &Principal, instance: &str) -> bool {
        let key = caller.key();
        let mut is_connected = false;
        self.proxies.send_if_modified(|proxies| {
            if proxies.get(key).is_some_and(|proxy| !proxy.verified.is_covered_by(caller)) {
                return false;
            }
            self.leaving().insert(caller, instance, (), 1);
            is_connected = proxies.get(key).is_some_and(|proxy| *proxy.instance == *instance);
            if !is_connected {
                return false;
            }
            proxies.free_addresses(key);
            let Some(proxy) = proxies.get_mut(key).filter(|proxy| !proxy.is_leaving()) else {
                return false;
            };
            proxy.membership = Membership::Leaving;
            true
        });
        is_connected
    }

    /// Returns whether the agent of a proxy has called [`leave`](Self::leave), even if its stream has closed since.
    pub(super) fn has_asked_to_leave(&self, proxy: &ConnectedProxy) -> bool {
        self.leaving().get(&proxy.verified, &proxy.instance).is_some()
    }

    /// Marks a proxy as leaving, but only for one of its streams.
    pub(super) fn withdraw(&self, key: &Key, stream: u64) {
        self.proxies.send_if_modified(|proxies| {
            if proxies.get(key).is_none_or(|proxy| proxy.stream != stream) {
                return false;
            }

            proxies.free_addresses(key);
            let Some(proxy) = proxies.get_mut(key) else { return false };
            proxy.membership = Membership::Withdrawn;
            true
        });
    }

    fn check_capacity(&self, proxies: &ProxyTable, key: &Key) -> Result<(), RegisterError> {
        let is_new = proxies.get(key).is_none();
        if is_new && proxies.by_key.len() >= self.max {
            Err(RegisterError::Full(self.max))
        } else {
            Ok(())
        }
    }

    /// Returns the current and the maximum number of proxies.
    pub(crate) fn count(&self) -> (usize, usize) {
        (self.proxies.borrow().by_key.len(), self.max)
    }

    fn reports(&self) -> MutexGuard<'_, Reports> {
        self.reports.lock().expect("invariant: lock is not poisoned")
    }

    fn leaving(&self) -> MutexGuard<'_, Messages<()>> {
        self.leaving.lock().expect("invariant: lock is not poisoned")
    }
}

/// Checks that no other agent holds the name or one of the addresses. A leaving proxy holds
/// neither, so its replacement can start while it drains.
fn admit(
    proxies: &ProxyTable,
    caller: &Principal,
    instance: &str,
    claims: &AddressClaims,
) -> Result<(), RegisterError> {
    let key = caller.key();
    if let Some(existing) = proxies.get(key).filter(|existing| !existing.is_leaving()) {
        if !existing.verified.is_covered_by(caller) {
            return Err(RegisterError::NotCovered(key.clone()));
        }
        if *existing.instance != *instance {
            return Err(RegisterError::NameInUse(key.clone()));
        }
    }
    match proxies.holder(key, claims) {
        Some(((address, port), holder)) => {
            Err(RegisterError::Address { address, port, holder: holder.clone() })
        }
        None => Ok(()),
    }
}

/// Guard that removes a proxy from the registry when dropped.
pub(crate) struct ConnectionGuard {
    proxies: ConnectedProxies,
    key: Key,
    stream: u64,
}

impl ConnectionGuard {
    pub(crate) fn key(&self) -> &Key {
        &self.key
    }

    pub(crate) fn stream(&self) -> u64 {
        self.stream
    }

    /// Returns the latest reading of the proxy's clock, from its stream or its health reports.
    pub(super) fn clock(&self) -> Option<ProxyClock> {
        let proxy = self.proxies.proxies.borrow().by_key.get(&self.key)?.clone();
        let reports = self.proxies.reports();
        let reported = reports.get(&proxy.verified, &proxy.instance);
        reported.and_then(|(sender, _)| sender.clock()).max(proxy.verified.principal().clock())
    }

    /// Returns the proxy's current document, unless a newer stream has replaced this one.
    pub(super) fn verified(&self) -> Option<Arc<VerifiedProxy>> {
        let proxies = self.proxies.proxies.borrow();
        Some(proxies.get(&self.key).filter(|it| it.stream == self.stream)?.verified.clone())
    }

    /// Records that the proxy's Envoy is listening, unless a newer stream has replaced this one.
    pub(super) fn mark_listening(&self) {
        self.proxies.proxies.send_if_modified(|proxies| {
            match proxies.get_mut(&self.key) {
                Some(proxy) if proxy.stream == self.stream => proxy.starting = false,
                _ => return false,
            }
            true
        });
    }

    /// Returns false once a newer stream has replaced this one.
    pub(crate) fn is_current(&self) -> bool {
        let proxies = self.proxies.proxies.borrow();
        proxies.get(&self.key).is_some_and(|existing| existing.stream == self.stream)
    }

    pub(super) fn is_withdrawn(&self) -> bool {
        let proxies = self.proxies.proxies.borrow();
        proxies.get(&self.key).is_some_and(|existing| {
            existing.stream == self.stream && existing.membership == Membership::Withdrawn
        })
    }

    /// Returns whether the agent of this stream has asked to leave the mesh.
    pub(super) fn is_leaving(&self) -> bool {
        let proxies = self.proxies.proxies.borrow();
        proxies
            .get(&self.key)
            .is_some_and(|existing| existing.stream == self.stream && existing.is_leaving())
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.proxies.proxies.send_if_modified(|proxies| {
            let is_current =
                proxies.get(&self.key).is_some_and(|existing| existing.stream == self.stream);
            is_current && proxies.remove(&self.key)
        });
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::Document;
    use higuma_model::testing::dataplane;

    use super::*;

    impl ConnectedProxy {
        /// Creates a proxy for a zone without authentication.
        pub(crate) fn new(stream: u64, instance: &str, document: Document, at: Timestamp) -> Self {
            Self::verified(stream, instance, VerifiedProxy::for_test(document, None), at)
        }
    }

    fn register(
        proxies: &ConnectedProxies,
        proxy: ConnectedProxy,
    ) -> Result<ConnectionGuard, RegisterError> {
        let services = proxy.verified.services().map(str::to_owned).collect();
        let claims = AddressClaims { addresses: proxy.addresses.to_vec(), services };
        proxies.register(proxy, &claims)
    }

    #[test]
    fn protects_connected_proxy_before_it_is_stored() {
        let proxy_for = |service| {
            let document =
                dataplane("pay-1").tag("kuma.io/service", service).inbound(80).document();
            ConnectedProxy::verified(
                1,
                "a",
                VerifiedProxy::for_test(document, Some(service)),
                Timestamp(0),
            )
        };
        let (proxies, web) = (ConnectedProxies::new(8), proxy_for("web"));
        let _pay = register(&proxies, proxy_for("pay")).unwrap();
        assert!(!proxies.leave(web.verified.principal(), "a"));
        assert!(proxies.report(web.verified.principal(), "a", &[].into()).is_err());
        assert!(matches!(register(&proxies, web), Err(RegisterError::NotCovered(_))));
    }

    fn proxy(stream: u64, instance: &str) -> ConnectedProxy {
        ConnectedProxy::new(stream, instance, dataplane("web-1").document(), Timestamp(0))
    }

    #[test]
    fn name_belongs_to_newest_stream_of_one_agent() {
        let (proxies, key) = (ConnectedProxies::new(8), proxy(1, "a").verified.key().clone());
        let caller = Principal::for_test(key.clone(), None);
        let first = register(&proxies, proxy(1, "a")).unwrap();
        assert!(
            proxies.admit(&caller, "b", &AddressClaims::default()).is_err()
                && proxies.admit(&caller, "a", &AddressClaims::default()).is_ok()
        );
        let Err(error) = register(&proxies, proxy(2, "b")) else {
            panic!("two agents registered one name")
        };
        assert!(error.to_string().contains("held by another running proxy"), "{error}");

        let second = register(&proxies, proxy(3, "a")).unwrap();
        assert!(second.is_current() && !first.is_current());
        drop(first);
        assert!(proxies.watch().borrow().get(&key).is_some(), "the newer stream stays");
        assert!(!proxies.leave(&caller, "b") && proxies.leave(&caller, "a"));
        assert!(proxies.leave(&caller, "a"), "leave is idempotent");
        drop(second);
        assert!(proxies.watch().borrow().keys().next().is_none());
        let reconnected = register(&proxies, proxy(5, "a")).unwrap();
        assert!(
            proxies.watch().borrow().get(&key).unwrap().is_leaving(),
            "a draining Envoy does not rejoin"
        );
        drop(reconnected);
        assert!(register(&proxies, proxy(4, "b")).is_ok(), "the name is free after a disconnect");
    }

    #[test]
    fn address_is_exclusive_until_proxy_leaves() {
        let proxies = ConnectedProxies::new(8);
        let proxy_at = |name: &str, port| {
            let builder =
                dataplane(name).address("10.1.0.3").tag("kuma.io/service", "api").inbound(port);
            ConnectedProxy::new(1, name, builder.document(), Timestamp(0))
        };
        let (first, second) = (proxy_at("api-1", 8000), proxy_at("api-2", 8000));
        let _first = register(&proxies, first.clone()).unwrap();
        let error = register(&proxies, second.clone()).err().unwrap().to_string();
        assert!(error.starts_with("port 8000 of 10.1.0.3 belongs to api-1"), "{error}");
        assert!(register(&proxies, proxy_at("api-2", 8001)).is_ok(), "another port is free");

        let foreign =
            dataplane("api-3").mesh("other").address("10.1.0.3").tag("kuma.io/service", "api");
        let foreign =
            ConnectedProxy::new(1, "api-3", foreign.inbound(8000).document(), Timestamp(0));
        assert!(register(&proxies, foreign).is_ok(), "a claim locks no other mesh out");

        proxies.leave(first.verified.principal(), "api-1");
        assert!(register(&proxies, second).is_ok(), "a draining proxy holds no address");
    }

    #[test]
    fn unproven_claim_locks_no_other_service_out() {
        let proxies = ConnectedProxies::new(8);
        let instance_of = |service: &str| {
            let builder = dataplane(service).address("10.1.0.3").tag("kuma.io/service", service);
            ConnectedProxy::new(1, service, builder.inbound(8000).document(), Timestamp(0))
        };

        let _evil = register(&proxies, instance_of("evil")).unwrap();
        assert!(register(&proxies, instance_of("pay")).is_ok());
    }

    #[test]
    fn limit_rejects_new_proxies_but_allows_reconnects() {
        let proxies = ConnectedProxies::new(1);
        let named_proxy = |name: &str| {
            ConnectedProxy::new(
                1,
                name,
                dataplane(name).address("10.1.0.3").document(),
                Timestamp(0),
            )
        };
        let (first, second) = (named_proxy("web-1"), named_proxy("web-2"));
        let _first = register(&proxies, first.clone()).unwrap();
        for error in [
            proxies
                .admit(second.verified.principal(), "web-2", &AddressClaims::default())
                .err()
                .unwrap(),
            register(&proxies, second).err().unwrap(),
        ] {
            assert!(
                error
                    .to_string()
                    .starts_with("this control plane has reached its limit of 1 proxies"),
                "{error}"
            );
        }
        assert!(register(&proxies, first).is_ok(), "a reconnect is allowed");
    }

    #[test]
    fn health_report_applies_to_later_streams() {
        let (proxies, key) = (ConnectedProxies::new(8), proxy(1, "a").verified.key().clone());
        let caller = Principal::for_test(key.clone(), None);
        let report: Report = [].into();
        proxies.report(&caller, "a", &report).unwrap();
        let last_report =
            |proxies: &ConnectedProxies| proxies.watch().borrow().get(&key).unwrap().report.clone();
        let first = register(&proxies, proxy(1, "a")).unwrap();
        assert_eq!(last_report(&proxies), Some(report.clone()));
        assert!(proxies.report(&caller, "b", &report).is_err(), "another agent cannot report");
        drop(first);
        let other = register(&proxies, proxy(2, "b")).unwrap();
        assert_eq!(last_report(&proxies), None, "another agent does not inherit the report");
        drop(other);
    }
}
