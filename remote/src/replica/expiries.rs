//! Credential expiry of this replica's proxies, and the proxies rejected for invalid credentials.
//! Kept in memory, so that a rejected client causes no write.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use higuma_kds::inbox::CredentialNotice;
use higuma_model::spec::{DataplaneInsight, Presence};
use higuma_model::{Key, Snapshot, fair_order};
use higuma_rest::expiry::{Credentials, Expiry};
use higuma_serve::{Budget, Permit};
use higuma_tokens::TokenError;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::replica::authn::DataplaneAuth;
use crate::replica::limits::SignedCredential;
use crate::replica::registrar::plan::insight_key;
use crate::zone::{Zone, now};

/// Limits on rejected proxies: how many are tracked, and for how long after their last attempt.
const MAX_REJECTED: usize = 16_384;
const REJECTION_TTL: Duration = Duration::from_secs(600);

/// Maximum notices per replica, chosen so that three replicas fit in a zone's report.
const MAX_NOTICES: usize = 80;

/// Time series for proxies' credentials. Those that expire first are exported.
const MAX_SERIES: usize = 1024;

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Expiries {
    proxies: Mutex<Proxies>,
    rejections: Budget,
    notices: watch::Sender<Vec<CredentialNotice>>,
}

#[derive(Default)]
struct Proxies {
    /// The expiry is copied, so that the periodic scan follows no pointers.
    connected: BTreeMap<Key, (Expiry, Arc<SignedCredential>)>,
    rejected: BTreeMap<Key, Rejection>,
}

struct Rejection {
    expiry: Expiry,
    /// `None` if it simply expired.
    problem: Option<&'static str>,
    at: Instant,
    _permit: Permit,
}

impl Default for Expiries {
    fn default() -> Self {
        let rejections = Budget::new(MAX_REJECTED);
        Self { proxies: Mutex::default(), rejections, notices: watch::Sender::default() }
    }
}

impl Expiries {
    pub(crate) fn connect(&self, key: &Key, credential: &Arc<SignedCredential>) {
        let mut proxies = self.proxies();
        proxies.rejected.remove(key);
        proxies.connected.insert(key.clone(), (credential.expiry.clone(), credential.clone()));
    }

    /// Does nothing if a newer stream has replaced the one that presented `credential`.
    pub(crate) fn disconnect(&self, zone: &Zone, key: &Key, credential: &Arc<SignedCredential>) {
        let mut proxies = self.proxies();
        if proxies.connected.get(key).is_some_and(|(_, current)| Arc::ptr_eq(current, credential)) {
            proxies.connected.remove(key);
            drop(proxies);
            self.check(zone, key, credential);
        }
    }

    /// Lists the proxy as rejected if `credential`, which must cover it, is no longer valid.
    pub(crate) fn check(&self, zone: &Zone, key: &Key, credential: &SignedCredential) {
        let problem = match credential
            .problem(zone)
            .filter(|_| zone.auth == DataplaneAuth::Required)
        {
            None => return,
            Some(TokenError::Revoked) => Some("is revoked"),
            Some(TokenError::UnknownKey(_)) => Some("was signed by a key that has been deleted"),
            Some(_) => None,
        };
        let (mut proxies, expiry) = (self.proxies(), credential.expiry.clone());
        proxies.rejected.remove(key);
        if !proxies.connected.contains_key(key)
            && let Some(_permit) = self.rejections.try_acquire(&expiry.name, 1)
        {
            let rejection = Rejection { expiry, problem, at: Instant::now(), _permit };
            proxies.rejected.insert(key.clone(), rejection);
        }
    }

    /// Returns the credentials in use. Expired ones stay while they are retried, so that alerts
    /// keep firing.
    pub(crate) fn credentials(&self) -> Vec<Expiry> {
        let proxies = self.proxies();
        let expired = proxies.rejected.values().filter(|entry| entry.problem.is_none());
        let connected = proxies.connected.values().map(|(expiry, _)| expiry);
        let mut all: Vec<_> =
            connected.chain(expired.map(|entry| &entry.expiry)).cloned().collect();
        drop(proxies);
        all.sort();
        all.dedup_by(|a, b| a.kind == b.kind && a.name == b.name);
        all.sort_by_key(|expiry| expiry.at);
        all.truncate(MAX_SERIES);
        all
    }

    /// Subscribes to this replica's notices for the zone report.
    pub(crate) fn notices(&self) -> watch::Receiver<Vec<CredentialNotice>> {
        self.notices.subscribe()
    }

    /// Every client gets a notice before any gets a second one. Rejections come first.
    fn proxy_notices(&self, snapshot: &Snapshot) -> Vec<CredentialNotice> {
        let (mut proxies, now) = (self.proxies(), now());
        proxies.rejected.retain(|key, entry| {
            // The store takes a moment to show that a rejected proxy is offline.
            let age = entry.at.elapsed();
            age < REJECTION_TTL / 20 || age < REJECTION_TTL && !is_online(snapshot, key)
        });
        let rejected = proxies.rejected.iter().filter(|(key, _)| !is_online(snapshot, key));
        let rejected = rejected.map(|(key, entry)| (key, &entry.expiry, Some(entry)));
        let due = proxies.connected.iter().filter(|(_, (expiry, _))| expiry.is_due(now));
        let mut all: Vec<_> =
            rejected.chain(due.map(|(key, (expiry, _))| (key, expiry, None))).collect();
        all.sort_by_key(|(_, expiry, rejection)| (rejection.is_none(), expiry.at));
        let all = fair_order(all, 1, |&(_, expiry, _)| (&expiry.name, 1));
        let listed = all.iter().take(MAX_NOTICES).filter_map(|(key, expiry, rejection)| {
            let message = match rejection.and_then(|rejection| rejection.problem) {
                Some(problem) => expiry.message(problem),
                None => expiry.warning(now)?,
            };
            let (mesh, proxy) = (key.proxy_scope().to_owned(), key.name().to_owned());
            Some(CredentialNotice { mesh, proxy, message, rejected: rejection.is_some() })
        });
        let omitted = (all.len() > MAX_NOTICES).then(|| {
            let count = all.len() - MAX_NOTICES;
            general_notice(format!("{count} more proxies have expiring or rejected credentials"))
        });
        omitted.into_iter().chain(listed).collect()
    }

    fn proxies(&self) -> MutexGuard<'_, Proxies> {
        self.proxies.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether the store shows the proxy as connected to any replica.
fn is_online(snapshot: &Snapshot, key: &Key) -> bool {
    if key.kind().is_zone_proxy() {
        return snapshot.get(&Presence::key(key)).is_some();
    }
    let insight = snapshot.get(&insight_key(key));
    insight.is_some_and(|insight| {
        insight.decode::<DataplaneInsight>().is_ok_and(|insight| insight.is_online())
    })
}

fn general_notice(message: String) -> CredentialNotice {
    CredentialNotice { message, ..CredentialNotice::default() }
}

/// Keeps the notices current, including those about this replica's own TLS files.
pub(crate) async fn refresh(zone: Arc<Zone>, credentials: Credentials) -> anyhow::Result<()> {
    loop {
        let files = credentials
            .files()
            .into_iter()
            .filter_map(|file| file.warning(now()))
            .map(general_notice);
        let notices: Vec<_> =
            files.chain(zone.expiries.proxy_notices(&zone.store.snapshot())).collect();
        if *zone.expiries.notices.borrow() != notices {
            zone.expiries.notices.send_replace(notices);
        }
        if zone.stop.run_until_cancelled(tokio::time::sleep(REFRESH_INTERVAL)).await.is_none() {
            return Ok(());
        }
    }
}

/// Returns the notices of this replica and of all reachable peers.
pub(crate) fn zone_notices(zone: &Zone) -> Vec<CredentialNotice> {
    let mut all = zone.expiries.notices.borrow().clone();
    let Some(replicas) = &zone.replicas else { return all };
    let peers = replicas.view().peers;
    let reachable = peers.values().filter(|peer| !peer.is_silent(Instant::now()));
    for notice in
        reachable.flat_map(|peer| &peer.status.report).flat_map(|report| &report.credentials)
    {
        if !all.contains(notice) {
            all.push(notice.clone());
        }
    }
    all
}
