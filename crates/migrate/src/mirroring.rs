//! The stored settings of a migration, and what every replica does with them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use higuma_api::migration::{KumaApi, MAX_LISTED, StopMode};
use higuma_model::{
    Admission, Audience, Check, Draft, Key, Kind, Labels, Loopback, Operation, Role, SecretBytes,
    Snapshot, Spec, Timestamp, Transaction, WriteOptions,
};
use higuma_serve::Metrics;
use higuma_store::{Store, WriteError};
use prometheus_client::metrics::gauge::Gauge;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::client::{KumaClient, KumaError};
use crate::listing::Listing;
use crate::plan::{Sides, is_own, remote_key};
use crate::proxy::Proxy;

/// The time between checks for the deletion of one mirror.
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Asks the leader for its errors.
const PEER_REQUEST: &[u8] = b"migration";
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// The mirroring of one zone. It is idle until a migration is started through its REST routes.
pub struct Mirroring {
    pub(crate) store: Store,
    role: Role,
    loopback: Loopback,
    quota: u64,
    /// The last client and its settings, so that connections are reused.
    client: Mutex<Option<(KumaApi, KumaClient)>>,
    failures: Mutex<Failures>,
    pub(crate) problems: Gauge,
}

/// The errors that only the leader knows of.
#[derive(Default)]
pub(crate) struct Failures {
    /// The reason that the last round did not complete.
    pub(crate) round: Option<String>,
    /// The error of each mirror whose last write to Kuma failed.
    pub(crate) writes: BTreeMap<Key, String>,
}

/// A migration in progress. It has Kuma's token, so it is stored as a secret.
#[derive(Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) kuma: KumaApi,
    pub(crate) stop: Option<StopMode>,
}

impl Settings {
    pub(crate) fn key() -> Key {
        Key::new(Kind::GlobalSecret, "", "kuma-migration")
    }

    /// Returns the stored settings, and a check that they are unchanged.
    pub(crate) fn read(snapshot: &Snapshot) -> Option<(Self, Check)> {
        let stored = snapshot.get(&Self::key())?;
        let check = Check::Unchanged { key: Self::key(), modified_at: stored.modified_at };
        Some((serde_json::from_slice(&stored.secret()?.bytes).ok()?, check))
    }

    pub(crate) fn put(&self) -> Operation {
        let json = serde_json::to_vec(self).expect("invariant: strings serialize");
        let (spec, labels) = (Spec::Secret(SecretBytes::plain(&json)), Labels::new());
        Operation::Put(Draft {
            key: Self::key(),
            audience: Audience::None,
            labels,
            spec,
            status: None,
        })
    }
}

impl Mirroring {
    /// `quota` is the maximum size of the zone's state in bytes.
    pub fn new(store: Store, role: Role, loopback: Loopback, quota: u64) -> Arc<Self> {
        let (client, failures, problems) = Default::default();
        Arc::new(Self { store, role, loopback, quota, client, failures, problems })
    }

    pub fn register_metrics(&self, metrics: &Metrics) {
        let help =
            "Number of errors and unmirrored proxies in the last round of mirroring with Kuma";
        metrics
            .register(|it| it.register("higuma_migration_problems", help, self.problems.clone()));
    }

    /// Returns whether the zone's proxies may have mirrors in Kuma.
    pub fn is_active(&self) -> bool {
        self.store.snapshot().get(&Settings::key()).is_some()
    }

    /// Waits until Kuma confirms that it has no mirror of a proxy. The caller applies a timeout.
    pub async fn wait_unmirrored(&self, proxy: &Key) {
        let key = remote_key(proxy);
        while let Some((settings, _)) = Settings::read(&self.store.snapshot()) {
            let mirror = async { self.client(&settings.kuma)?.get(&key).await };
            let is_foreign = |json: Vec<u8>| {
                serde_json::from_slice::<Proxy>(&json).is_ok_and(|found| !is_own(&key, &found))
            };
            if mirror.await.is_ok_and(|mirror| mirror.is_none_or(is_foreign)) {
                return;
            }
            tokio::time::sleep(DELETION_POLL_INTERVAL).await;
        }
    }

    pub(crate) fn zone(&self) -> &str {
        self.role.zone().map_or("", |zone| zone)
    }

    pub(crate) fn client(&self, api: &KumaApi) -> Result<KumaClient, KumaError> {
        let mut cached = self.client.lock().expect("invariant: lock is not poisoned");
        match &*cached {
            Some((settings, client)) if settings == api => Ok(client.clone()),
            _ => Ok(cached.insert((api.clone(), KumaClient::new(api)?)).1.clone()),
        }
    }

    pub(crate) fn failures(&self) -> MutexGuard<'_, Failures> {
        self.failures.lock().expect("invariant: lock is not poisoned")
    }

    /// Answers a request of another replica, or returns `None` if it is not about mirroring.
    pub fn answer_peer(&self, request: &[u8]) -> Option<Vec<u8>> {
        (request == PEER_REQUEST).then(|| json!(self.errors()).to_string().into_bytes())
    }

    fn errors(&self) -> Vec<String> {
        let Failures { round, writes } = &*self.failures();
        round.iter().chain(writes.values()).take(MAX_LISTED).cloned().collect()
    }

    /// Returns the errors of the leader, which may be unable to reach a Kuma that this replica can.
    pub(crate) async fn leader_errors(&self) -> Vec<String> {
        let errors = async {
            match self.store.leader()? {
                leader if leader == self.store.node() => Some(self.errors()),
                leader => {
                    let reply = self.store.call_peer(leader, PEER_REQUEST.into()).await?;
                    serde_json::from_slice(&reply).ok()
                }
            }
        };
        let errors = tokio::time::timeout(PEER_TIMEOUT, errors).await.ok().flatten();
        let errors = errors.unwrap_or_else(|| vec!["it did not respond".to_owned()]);
        errors.iter().map(|error| format!("the zone's leader: {error}")).collect()
    }

    /// Compares both sides on a blocking thread, because a large zone takes tens of milliseconds.
    pub(crate) async fn compare<T: Send + 'static>(
        &self,
        snapshot: Arc<Snapshot>,
        listing: Listing,
        evaluate: impl FnOnce(&Sides<'_>) -> T + Send + 'static,
    ) -> Result<T, tokio::task::JoinError> {
        let (role, loopback, now) = (self.role.clone(), self.loopback, now());
        tokio::task::spawn_blocking(move || {
            let (snapshot, role, id) = (&*snapshot, &role, snapshot.request_id(now, 0));
            let admission = Admission { loopback, ..Admission::new(snapshot, role, id, now) };
            evaluate(&Sides::new(admission, &listing))
        })
        .await
    }

    pub(crate) async fn write(
        &self,
        checks: Vec<Check>,
        operations: Vec<Operation>,
    ) -> Result<u64, WriteError> {
        let random = getrandom::u64().expect("invariant: the OS random source is available");
        // A full store must not prevent stopping.
        let adds_mirror =
            |it: &Operation| matches!(it, Operation::Put(it) if it.key != Settings::key());
        let quota = operations.iter().any(adds_mirror).then_some(self.quota);
        let transaction = Transaction {
            id: self.store.snapshot().request_id(now(), random),
            at: now(),
            writer: self.role.owner(),
            preconditions: Vec::new(),
            checks,
            operations,
            options: WriteOptions { quota, ..WriteOptions::default() },
        };
        self.store.write(&transaction).await
    }
}

fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(i64::try_from(since.as_millis()).unwrap_or(i64::MAX))
}
