//! Credential expiry of this replica's proxies, and the proxies rejected for invalid credentials.
//! Kept in memory, so that a rejected client causes no write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use higuma_kds::inbox::CredentialNotice;
use higuma_model::spec::{DataplaneInsight, Presence};
use higuma_model::{Key, Snapshot, Timestamp, fair_order};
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
    credential: Arc<SignedCredential>,
    cause: Cause,
    at: Instant,
    /// `None` for a registered proxy. Those are limited by quotas, and invented names must not displace them.
    _permit: Option<Permit>,
}

/// The reason that a credential is no longer valid.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Expired,
    KeyDeleted,
    /// Only this makes the agent close its inbound listeners.
    Revoked,
}

impl Cause {
    /// Returns `None` if the zone accepts the credential.
    fn of(zone: &Zone, credential: &SignedCredential) -> Option<Self> {
        if zone.auth != DataplaneAuth::Required {
            return None;
        }
        Some(match credential.problem(zone)? {
            TokenError::Revoked => Self::Revoked,
            TokenError::UnknownKey(_) if credential.has_lost_mesh(zone) => Self::Revoked,
            TokenError::UnknownKey(_) => Self::KeyDeleted,
            _ => Self::Expired,
        })
    }
}

/// A proxy that gets a notice.
struct Subject<'a> {
    key: &'a Key,
    expiry: &'a Expiry,
    credential: &'a SignedCredential,
    /// `None` if it is connected, and its credential expires soon.
    cause: Option<Cause>,
}

impl Subject<'_> {
    fn may_serve(&self) -> bool {
        self.cause.is_some_and(|cause| cause != Cause::Revoked)
    }

    fn notice(&self, now: Timestamp) -> Option<CredentialNotice> {
        let mut message = match self.cause {
            Some(Cause::Revoked) => self.expiry.message("is revoked"),
            Some(Cause::KeyDeleted) => {
                self.expiry.message("was signed by a key that has been deleted")
            }
            Some(Cause::Expired) | None => self.expiry.warning(now)?,
        };
        if self.may_serve() {
            message = format!("{message} (ID {:.64})", self.credential.id());
        }

        Some(CredentialNotice {
            mesh: self.key.proxy_scope().to_owned(),
            proxy: self.key.name().to_owned(),
            message,
            rejected: self.cause.is_some(),
            may_serve: self.may_serve(),
        })
    }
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
    pub(crate) fn check(&self, zone: &Zone, key: &Key, credential: &Arc<SignedCredential>) {
        let Some(cause) = Cause::of(zone, credential) else { return };

        let is_registered = zone.store.snapshot().get(key).is_some();

        let mut proxies = self.proxies();
        proxies.rejected.remove(key);
        if proxies.connected.contains_key(key) {
            return;
        }

        let permit = if is_registered {
            None
        } else {
            self.rejections.try_acquire_in(Some(&key.mesh().into()), &credential.expiry.name, 1)
        };
        if is_registered || permit.is_some() {
            let credential = credential.clone();
            proxies.rejected.insert(
                key.clone(),
                Rejection { credential, cause, at: Instant::now(), _permit: permit },
            );
        }
    }

    /// Returns the credentials in use. Expired ones stay while they are retried, so that alerts
    /// keep firing.
    pub(crate) fn credentials(&self) -> Vec<Expiry> {
        let proxies = self.proxies();
        let expired = proxies.rejected.values().filter(|entry| entry.cause == Cause::Expired);
        let connected = proxies.connected.values().map(|(expiry, _)| expiry);
        let mut all: Vec<_> =
            connected.chain(expired.map(|entry| &entry.credential.expiry)).cloned().collect();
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

    /// Forgets old rejections, and updates the cause of the others.
    fn refresh_rejections(&self, zone: &Zone) {
        let snapshot = zone.store.snapshot();
        let mut proxies = self.proxies();
        proxies.rejected.retain(|key, entry| {
            // The store takes a moment to show that a rejected proxy is offline.
            let age = entry.at.elapsed();
            age < REJECTION_TTL / 20 || age < REJECTION_TTL && !is_online(&snapshot, key)
        });

        for entry in proxies.rejected.values_mut() {
            if entry.cause != Cause::Revoked {
                entry.cause = Cause::of(zone, &entry.credential).unwrap_or(entry.cause);
            }
        }
    }

    /// Every mesh, and then every client, gets a notice before any gets a second one. Rejections come first.
    fn proxy_notices(&self, snapshot: &Snapshot) -> Vec<CredentialNotice> {
        let now = now();
        let proxies = self.proxies();

        let mut all = Vec::new();
        for (key, entry) in &proxies.rejected {
            if !is_online(snapshot, key) {
                all.push(Subject {
                    key,
                    expiry: &entry.credential.expiry,
                    credential: &entry.credential,
                    cause: Some(entry.cause),
                });
            }
        }
        for (key, (expiry, credential)) in &proxies.connected {
            if expiry.is_due(now) {
                all.push(Subject { key, expiry, credential, cause: None });
            }
        }

        all.sort_by_key(|subject| {
            (!subject.may_serve(), subject.cause.is_none(), subject.expiry.at)
        });
        let all = fair_order(all, 1, |subject| (&subject.expiry.name, 1));
        let all = fair_order(all, 1, |subject| (subject.key.proxy_scope(), 1));

        let listed = all.iter().take(MAX_NOTICES).filter_map(|subject| subject.notice(now));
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
        zone.expiries.refresh_rejections(&zone);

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

/// Returns the proxies that any replica rejects, but that may still serve traffic with their last configuration.
pub(crate) fn rejected_but_serving(zone: &Zone) -> BTreeSet<Key> {
    let snapshot = zone.store.snapshot();
    let mut keys = BTreeSet::new();
    for notice in zone_notices(zone).iter().filter(|notice| notice.may_serve) {
        let key = Key::proxy(&notice.mesh, &notice.proxy);
        // A deleted mesh has no changes to confirm.
        if key.owning_mesh().is_none_or(|mesh| snapshot.get(&Key::mesh_resource(mesh)).is_some()) {
            keys.insert(key);
        }
    }
    keys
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
