//! The reconciler, which runs on the zone's leader.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::{FutureExt as _, StreamExt as _, stream};
use higuma_api::migration::StopMode;
use higuma_model::{Check, Key, MAX_OPERATIONS, MAX_RESOURCE_BYTES, Operation, Snapshot};
use higuma_store::{Consistency, WriteError};
use serde_json::Value;
use tokio::time::{Instant, sleep, sleep_until};

use crate::client::{KumaClient, KumaError};
use crate::listing::Listing;
use crate::mirroring::{Failures, Mirroring, Settings};
use crate::plan::{Plan, is_own, local_key};
use crate::proxy::Proxy;

/// The time between rounds. Kuma's REST API has no watch.
const INTERVAL: Duration = Duration::from_secs(1);
/// The limit for all pages of a round. Traffic continues meanwhile, with stale mirrors.
const LISTING_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which a round starts no more requests, so that a backlog cannot delay a deletion.
const REQUEST_WINDOW: Duration = Duration::from_millis(750);
const MAX_CONCURRENT_REQUESTS: usize = 8;
/// The number of new problems that one round logs.
const MAX_LOGGED: usize = 10;

impl Mirroring {
    /// Keeps the mirrors up to date while a migration is in progress. Drop the future when this
    /// replica loses its leadership.
    pub async fn reconcile(&self) -> Infallible {
        let _reset = ResetOnDrop(self);
        let (mut snapshots, mut known) = (self.store.watch(), BTreeSet::new());
        loop {
            if snapshots.wait_for(|it| it.get(&Settings::key()).is_some()).await.is_err() {
                // The store's task reports the error.
                std::future::pending::<()>().await;
            }
            let next = Instant::now() + INTERVAL;
            let result = self.round().await.map_err(|error| format!("{error:#}"));
            self.failures().round = result.as_ref().err().cloned();
            let problems = result.unwrap_or_else(|error| [error].into());
            for problem in problems.difference(&known).take(MAX_LOGGED) {
                tracing::warn!(problem, "mirroring with Kuma is incomplete");
            }
            if problems.is_empty() && !known.is_empty() {
                tracing::info!("mirroring with Kuma recovered");
            }
            self.problems.set(i64::try_from(problems.len()).unwrap_or(i64::MAX));
            known = problems;
            sleep_until(next).await;
        }
    }

    /// Reads both sides and applies the differences. Returns the problems that remain.
    async fn round(&self) -> anyhow::Result<BTreeSet<String>> {
        let Some((settings, unchanged)) = Settings::read(&self.store.snapshot()) else {
            return Ok(BTreeSet::new());
        };
        let (kuma, stop) = (self.client(&settings.kuma)?, settings.stop);
        let is_stale = |snapshot: &Arc<Snapshot>| {
            Settings::read(snapshot).is_none_or(|(_, check)| check != unchanged)
        };
        let mut snapshots = self.store.watch();
        let listing = match stop {
            Some(StopMode::Detach) => Listing::default(),
            _ => tokio::select! {
                listing = kuma.within(LISTING_TIMEOUT, Listing::fetch(&kuma)) => listing?,
                () = snapshots.wait_for(is_stale).map(drop) => return Ok(BTreeSet::new()),
            },
        };
        if let Some(mismatch) = listing.mismatch(self.zone()).filter(|_| stop.is_none()) {
            anyhow::bail!(mismatch);
        }
        // A replica that was deposed or paused during the listing must not write stale mirrors.
        let snapshot = self.store.read(Consistency::Linearizable).await?;
        if is_stale(&snapshot) {
            return Ok(BTreeSet::new());
        }
        let is_complete = !listing.is_unstable;
        let plan = self.compare(snapshot, listing, move |sides| match stop {
            Some(_) => sides.plan_stop(),
            None => sides.plan(),
        });
        let Plan { remote, mut local, unlisted, mut problems, .. } = plan.await?;
        if stop.is_some() && remote.is_empty() && is_complete {
            local.push(Operation::Delete(Settings::key()));
        }
        let update_local = async {
            self.write_all(&unchanged, local).await?;
            self.write_all(&unchanged, confirm_deletions(&kuma, unlisted).await).await
        };
        let (written, ()) = tokio::join!(update_local, self.update_remote(&kuma, remote));
        written.context("failed to store mirrors")?;
        problems.extend(self.failures().writes.values().cloned());
        Ok(problems)
    }

    /// Writes deletions first, in transactions that each fit into one KDS batch.
    async fn write_all(
        &self,
        unchanged: &Check,
        mut all: Vec<Operation>,
    ) -> Result<(), WriteError> {
        let is_put = |operation: &Operation| matches!(operation, Operation::Put(_));
        all.sort_by_key(is_put);
        let mut all = all.into_iter().peekable();
        while let Some(first) = all.next() {
            let (mut bytes, puts, mut batch) = (size(&first), is_put(&first), vec![first]);
            while batch.len() < MAX_OPERATIONS
                && let Some(next) = all.next_if(|next| {
                    is_put(next) == puts && bytes + size(next) <= MAX_RESOURCE_BYTES
                })
            {
                bytes += size(&next);
                batch.push(next);
            }
            let meshes = batch.iter().filter_map(|operation| match operation {
                Operation::Put(draft) => Some(Key::mesh_resource(draft.key.mesh())),
                _ => None,
            });
            let checks = meshes.collect::<BTreeSet<_>>().into_iter().map(Check::Exists);
            self.write(checks.chain([unchanged.clone()]).collect(), batch).await?;
        }
        Ok(())
    }

    async fn update_remote(&self, kuma: &KumaClient, mut changes: Vec<(Key, Option<Value>)>) {
        let earlier = self.failures().writes.clone();
        // Mirrors that Kuma rejects must not starve the others.
        changes.sort_by_key(|(key, _)| earlier.contains_key(key));
        let pending = changes.iter().filter_map(|(key, _)| earlier.get_key_value(key));
        let mut failures: BTreeMap<_, _> =
            pending.map(|(key, it)| (key.clone(), it.clone())).collect();
        let requests = stream::iter(changes).take_until(sleep(REQUEST_WINDOW));
        let requests = requests.map(|(key, document)| async move {
            let result = match document {
                Some(document) => put_mirror(kuma, &key, &document).await,
                None => kuma.delete(&key).await,
            };
            (key, result)
        });
        for (key, result) in
            requests.buffer_unordered(MAX_CONCURRENT_REQUESTS).collect::<Vec<_>>().await
        {
            match result {
                Ok(()) => failures.remove(&key),
                Err(error) => failures.insert(key, error.to_string()),
            };
        }
        self.failures().writes = failures;
    }
}

/// Writes a mirror, unless its name is taken by a Dataplane that the list skipped.
async fn put_mirror(kuma: &KumaClient, key: &Key, document: &Value) -> Result<(), KumaError> {
    let is_mirror = |json: Vec<u8>| {
        serde_json::from_slice::<Proxy>(&json).is_ok_and(|found| is_own(key, &found))
    };
    match kuma.get(key).await?.is_none_or(is_mirror) {
        true => kuma.put(key, document).await,
        false => Err(KumaError::Settings(format!("Kuma has another {key}. Rename it"))),
    }
}

/// Returns the deletions of the mirrors of those `proxies` that Kuma reports as not found.
pub(crate) async fn confirm_deletions(kuma: &KumaClient, proxies: Vec<Key>) -> Vec<Operation> {
    let requests = stream::iter(proxies).take_until(sleep(REQUEST_WINDOW)).map(|key| async move {
        matches!(kuma.get(&key).await, Ok(None)).then(|| Operation::Delete(local_key(&key)))
    });
    let confirmed = requests.buffer_unordered(MAX_CONCURRENT_REQUESTS).collect::<Vec<_>>().await;
    confirmed.into_iter().flatten().collect()
}

fn size(operation: &Operation) -> usize {
    let Operation::Put(draft) = operation else { return 0 };
    let labels = draft.labels.iter().map(|(key, value)| key.len() + value.len());
    draft.spec.json().map_or(0, str::len) + labels.sum::<usize>()
}

/// Clears what only the leader can know.
struct ResetOnDrop<'a>(&'a Mirroring);

impl Drop for ResetOnDrop<'_> {
    fn drop(&mut self) {
        *self.0.failures() = Failures::default();
        self.0.problems.set(0);
    }
}
