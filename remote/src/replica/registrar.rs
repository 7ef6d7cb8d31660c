//! The registrar, which keeps the store in sync with the connected proxies. It is the only writer
//! of stream-registered Dataplanes and ingresses and of their insights. Each replica writes its own
//! proxies, batched into one transaction per flush.

mod credentials;
mod departed;
mod ingresses;
mod input;
pub(crate) mod plan;
mod presence;
mod rates;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::{
    ApplyRejection, Check, Draft, Key, Kind, MAX_OPERATIONS, MAX_TRANSACTION_BYTES, Operation,
    Snapshot, Spec,
};
use higuma_store::{Consistency, WriteError};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::replica::connected::ConnectedProxy;
use crate::replica::expiries;
use crate::replica::peers::{Replicas, Running};
use crate::zone::{Zone, now};
use departed::DepartedProxies;
use plan::{PlanContext, PlannerState, plan};

/// Time that proxies have to reconnect after a restart. Far longer than Envoy's maximum backoff of
/// 2 s.
pub(crate) const START_GRACE: Duration = Duration::from_secs(30);

/// Delay before retrying a failed write.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Runs until the zone stops.
pub(crate) async fn run(zone: Arc<Zone>) -> anyhow::Result<()> {
    tokio::select! {
        () = zone.stop.cancelled() => return Ok(()),
        () = zone.start.wait() => {}
    }
    let (mut connected, mut views) = (zone.connected.watch(), zone.views.clone());
    let mut leadership = LeadershipWatch::new(&zone);
    let (mut state, mut departed) = (PlannerState::default(), DepartedProxies::default());
    loop {
        // While proxies wait for their turn, nothing below has to wait.
        tokio::task::yield_now().await;

        if leadership.has_changed() {
            state.invalidate();
        }
        let (proxies, view) =
            (connected.borrow_and_update().clone(), views.borrow_and_update().clone());
        let context = leadership.context(&zone);
        let mut plan = plan(&zone.role, &view, &proxies, &mut state, &context);
        let token_error = |proxy: &ConnectedProxy| {
            let credential = proxy.verified.principal().credential()?;
            credential.check(zone.trust(&view.snapshot), context.time).err()
        };
        let has_left = |proxy: &ConnectedProxy| zone.connected.has_asked_to_leave(proxy);
        departed.evict(&proxies, &view.snapshot, token_error, has_left, &mut plan);
        let failed = match write(&zone, &plan.checks, plan.operations).await {
            Ok(Some(version)) => {
                state.commit_claims(plan.claims);
                if version > view.snapshot.version() {
                    // Wait for the view to include this write, or the next plan would repeat it.
                    tokio::select! {
                        biased;
                        () = zone.stop.cancelled() => return Ok(()),
                        seen = views.wait_for(|view| view.snapshot.version() >= version) => drop(seen?),
                    }
                    continue;
                }
                false
            }
            Ok(None) => false,
            Err(error) => {
                tracing::warn!(%error, "failed to write proxy registrations; retrying");
                state.invalidate();
                true
            }
        };
        let wake = if failed { Some(Instant::now() + RETRY_DELAY) } else { plan.wake_at };
        tokio::select! {
            // Check for shutdown first: it also closes the view channel, which is not an error.
            biased;
            () = zone.stop.cancelled() => return Ok(()),
            changed = connected.changed(), if !failed => changed?,
            changed = views.changed(), if !failed => changed?,
            () = leadership.changed(), if !failed => {}
            () = sleep_until_deadline(wake) => {}
        }
    }
}

/// A watch on this replica's leadership and the set of running peers.
struct LeadershipWatch {
    started: Instant,
    leader_since: watch::Receiver<Option<Instant>>,
    running: Option<watch::Receiver<Running>>,
}

impl LeadershipWatch {
    fn new(zone: &Zone) -> Self {
        let running = zone.replicas.as_ref().map(Replicas::running);
        Self { started: Instant::now(), leader_since: zone.leader_since.clone(), running }
    }

    /// Returns whether the leadership or the running peers changed since the last call.
    fn has_changed(&mut self) -> bool {
        // An error means that the zone is shutting down.
        let changed = self.leader_since.has_changed().unwrap_or(false);
        self.leader_since.mark_unchanged();
        let Some(running) = &mut self.running else { return changed };
        let peers_changed = running.has_changed().unwrap_or(false);
        running.mark_unchanged();
        changed || peers_changed
    }

    /// Waits for the next change.
    async fn changed(&mut self) {
        let peers_changed = async {
            match &mut self.running {
                Some(running) => drop(running.changed().await),
                None => std::future::pending().await,
            }
        };
        let changed = tokio::select! {
            changed = self.leader_since.changed() => changed,
            () = peers_changed => Ok(()),
        };
        if changed.is_err() {
            std::future::pending::<()>().await;
        }
        // Keep the change visible to `has_changed`.
        self.leader_since.mark_changed();
    }

    fn context<'a>(&self, zone: &'a Zone) -> PlanContext<'a> {
        let leader_since = *self.leader_since.borrow();
        PlanContext {
            now: Instant::now(),
            settled_at: leader_since.map_or(self.started, |since| since.max(self.started))
                + START_GRACE,
            time: now(),
            instance: &zone.instance,
            quotas: &zone.quotas,
            rejected: expiries::rejected_but_serving(zone),
            has_running_pod: Box::new(|proxy| {
                let watcher = zone.kubernetes.as_ref();
                watcher.is_some_and(|watcher| watcher.cluster().borrow().has_running_pod(proxy))
            }),
            is_leader: leader_since.is_some(),
            replicas: zone.replicas.as_ref().map(Replicas::view),
        }
    }
}

/// Writes operations in as few transactions as possible, and returns the last version. Each
/// transaction must fit in one KDS batch, which is smaller than a log entry. An oversized operation
/// is skipped, so that it does not block other proxies. So is a proxy that another replica has written meanwhile,
/// whose conflict is returned after the rest is written.
async fn write(
    zone: &Zone,
    checks: &[Check],
    operations: Vec<Operation>,
) -> Result<Option<u64>, WriteError> {
    let mut version = None;
    let mut conflict = None;
    let mut batches = vec![operations];
    while let Some(mut batch) = batches.pop() {
        if batch.is_empty() {
            continue;
        }
        if batch.len() > MAX_OPERATIONS {
            let rest = batch.split_off(MAX_OPERATIONS);
            batches.extend([rest, batch]);
            continue;
        }
        if batch.len() > 1 && batch.iter().map(bytes).sum::<usize>() > MAX_TRANSACTION_BYTES {
            let rest = batch.split_off(batch.len() / 2);
            batches.extend([rest, batch]);
            continue;
        }
        match zone.write(batch_checks(checks, &batch), batch.clone()).await {
            Ok(written) => version = Some(written),
            Err(WriteError::TooLarge(_)) if batch.len() > 1 => {
                let rest = batch.split_off(batch.len() / 2);
                batches.extend([rest, batch]);
            }
            Err(WriteError::TooLarge(error)) => {
                let key = batch.first().map(|operation| format!("{operation:.120?}"));
                tracing::error!(operation = key, %error, "skipped oversized registration; reduce \
                    the size of its document");
            }
            Err(error @ WriteError::Rejected(ApplyRejection::Stale { .. })) => {
                let Ok(latest) = zone.store.read(Consistency::Linearizable).await else {
                    return Err(error);
                };
                let outdated = outdated_proxies(&batch_checks(checks, &batch), &latest);
                let is_outdated = |operation: &Operation| {
                    key(operation).and_then(proxy_of).is_some_and(|proxy| outdated.contains(&proxy))
                };
                if !batch.iter().any(is_outdated) {
                    return Err(error);
                }

                batches.push(batch);
                for remaining in &mut batches {
                    remaining.retain(|operation| !is_outdated(operation));
                }
                conflict = Some(error);
            }
            Err(error) => return Err(error),
        }
    }
    conflict.map_or(Ok(version), Err)
}

/// Returns the proxies whose `checks` fail in the `latest` state.
fn outdated_proxies(checks: &[Check], latest: &Snapshot) -> BTreeSet<Key> {
    let version = |key| latest.get(key).map(|stored| stored.modified_at);
    let failing = checks.iter().filter_map(|check| match check {
        Check::Absent(key) if version(key).is_some() => Some(key),
        Check::Unchanged { key, modified_at } if version(key) != Some(*modified_at) => Some(key),
        _ => None,
    });
    failing.filter_map(proxy_of).collect()
}

/// Returns the proxy whose registration includes a resource.
fn proxy_of(key: &Key) -> Option<Key> {
    match key.kind() {
        Kind::DataplaneInsight => Some(Key::new(Kind::Dataplane, key.mesh(), key.name())),
        _ => plan::proxy_of(key),
    }
}

/// Returns the checks that apply to one batch. Checks on keys that an earlier batch wrote would
/// fail.
fn batch_checks(checks: &[Check], batch: &[Operation]) -> Vec<Check> {
    let written: BTreeSet<&Key> = batch.iter().filter_map(key).collect();
    let mut seen = BTreeSet::new();
    let mut relevant = Vec::new();
    for check in checks {
        let applies = match check {
            Check::Exists(key) => seen.insert(key),
            Check::Empty { .. } | Check::ListUnchanged { .. } | Check::Epoch(_) => true,
            Check::Absent(key) | Check::Unchanged { key, .. } | Check::CreatedAt { key, .. } => {
                written.contains(key)
            }
        };
        relevant.extend(applies.then(|| check.clone()));
    }
    relevant
}

fn key(operation: &Operation) -> Option<&Key> {
    match operation {
        Operation::Put(draft) => Some(&draft.key),
        Operation::Delete(key) => Some(key),
        _ => None,
    }
}

/// Returns the size of an operation's spec.
fn bytes(operation: &Operation) -> usize {
    match operation {
        Operation::Put(Draft { spec: Spec::Json(json), .. }) => json.len(),
        _ => 0,
    }
}

async fn sleep_until_deadline(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
