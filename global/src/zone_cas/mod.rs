//! Intermediate CAs with which zones issue proxy certificates. Each zone has one under each root CA
//! of the meshes it may serve, so no zone needs a root key.
//!
//! ```text
//! state, connected zones ──plan──► CAs to issue, renew and revoke ──issue──► one transaction
//! ```
//!
//! The node that a zone is connected to issues its CAs. Every node handles revocations: one
//! concurrent write succeeds, and the other nodes find nothing left to do.

mod input;
mod issue;
mod ledger;
mod lost;
mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use higuma_model::spec::Zone;
use higuma_model::{
    ApplyRejection, ClusterVersion, Draft, Kind, Operation, Resource, Snapshot, Spec,
    canonical_spec,
};
use higuma_store::{Store, WriteError};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::pacing;
use crate::zones::{ZoneRegistry, compare_and_swap, now, supporting_zone_cas};
use input::{Input, Reads};
pub(crate) use issue::IssueError;
use ledger::Ledger;
use plan::{Goal, Root, roots};

/// Validity of a zone CA. It bounds how long a zone can run without the global, and how long a
/// leaked CA is usable if it is not revoked.
const CA_VALIDITY: Duration = Duration::from_hours(24 * 365);

/// Interval between full reconciliations. CAs age even if the state does not change.
const RESYNC_INTERVAL: Duration = Duration::from_hours(1);

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum attempts for a write that conflicts with another node.
const MAX_ATTEMPTS: usize = 8;

/// An error from applying a plan.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReconcileError {
    #[error(transparent)]
    Issue(#[from] IssueError),
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// Issues, renews and revokes CAs until `stop`.
pub(crate) async fn run(registry: ZoneRegistry, stop: CancellationToken) -> anyhow::Result<()> {
    let store = &registry.store;
    let (mut streams, mut snapshots) = (registry.streams(), store.watch());
    let mut reconciler = Reconciler::new(store.snapshot(), BTreeSet::new());
    loop {
        let state = snapshots.borrow_and_update().clone();
        let connected = supporting_zone_cas(&streams.borrow_and_update());
        reconciler.observe(state, connected);
        let deadline = match stop.run_until_cancelled(reconciler.run(store)).await {
            None => return Ok(()),
            Some(Ok(())) => reconciler.resync_at,
            Some(Err(error)) => {
                tracing::debug!(%error, "failed to reconcile zone CAs; retrying");
                Instant::now() + RETRY_DELAY
            }
        };
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = streams.changed() => changed?,
            changed = pacing::next_change(&mut snapshots) => if changed.is_err() {
                // The store has stopped, and its task reports the error.
                stop.cancelled().await;
                return Ok(());
            },
            () = tokio::time::sleep_until(deadline) => {}
        }
    }
}

/// Reconciler that skips a plan as long as all its inputs are unchanged.
struct Reconciler {
    state: Arc<Snapshot>,
    connected: BTreeSet<Arc<str>>,
    resync_at: Instant,
    roots: Option<(Vec<Root>, Reads)>,
    /// The roots whose plan is empty.
    settled: BTreeMap<Root, Reads>,
}

impl Reconciler {
    fn new(state: Arc<Snapshot>, connected: BTreeSet<Arc<str>>) -> Self {
        Self {
            state,
            connected,
            resync_at: Instant::now() + RESYNC_INTERVAL,
            roots: None,
            settled: BTreeMap::new(),
        }
    }

    fn observe(&mut self, state: Arc<Snapshot>, connected: BTreeSet<Arc<str>>) {
        if connected != self.connected || Instant::now() >= self.resync_at {
            *self = Self::new(state, connected);
            return;
        }
        let delta = state.since(&self.state);
        self.roots.take_if(|(_, reads)| reads.are_changed_by(&delta));
        self.settled.retain(|_, reads| !reads.are_changed_by(&delta));
        self.state = state;
    }

    /// Reconciles all roots. A failing root does not block the others.
    async fn run(&mut self, store: &Store) -> Result<(), ReconcileError> {
        if self.state.cluster_version() < ClusterVersion::ZONE_CAS {
            return Ok(());
        }
        if self.roots.is_none() {
            let input = Input::new(&self.state);
            let roots = roots(&input);
            let mut operations = cleanup(&input);
            operations.extend(lost::record_deletion(&input));
            let reads = input.into_reads();
            if !operations.is_empty() {
                store.write(&compare_and_swap(&self.state, operations)).await?;
            }
            self.roots = Some((roots, reads));
        }
        let (goal, mut result) = (Goal::Serve(&self.connected), Ok(()));
        for root in self.roots.iter().flat_map(|(roots, _)| roots) {
            if self.settled.contains_key(root) {
                continue;
            }
            let input = Input::new(&self.state);
            if matches!(plan::plan(&input, root, goal, now()), Ok(None)) {
                self.settled.insert(root.clone(), input.into_reads());
            } else {
                result = result.and(apply(store, root, goal).await.map(drop));
            }
        }
        result
    }
}

/// Removes obsolete data: the `sharedCA` field of stored Zones, which older nodes would act on, and
/// the ledgers of unused roots once all their CAs have expired.
fn cleanup(input: &Input<'_>) -> Vec<Operation> {
    let zones = input.all(Kind::Zone).into_iter().filter_map(|(_, zone)| {
        matches!(&zone.spec, Spec::Json(json) if json.contains("\"sharedCA\":")).then_some(())?;
        let spec = canonical_spec(&zone.decode::<Zone>().ok()?).ok()?;
        let Resource { key, labels, audience, status, .. } = Resource::clone(zone);
        Some(Operation::Put(Draft { key, labels, audience, spec, status }))
    });
    let mut ledgers = input.with_prefix(&Ledger::key(""));
    let expired = now().0 - 2 * CA_VALIDITY.as_secs().cast_signed() * 1000;
    ledgers.retain(|(_, ledger)| ledger.modified.0 < expired);
    if !ledgers.is_empty() {
        let used = roots(input).into_iter().filter_map(|root| root.authority(input).ok());
        let used: BTreeSet<_> = used.map(|root| root.fingerprint()).collect();
        ledgers.retain(|(fingerprint, _)| !used.contains(*fingerprint));
    }
    zones.chain(ledgers.iter().map(|(_, ledger)| Operation::Delete(ledger.key.clone()))).collect()
}

/// Plans one root from the latest state and writes the result. Returns whether a CA was issued.
async fn apply(store: &Store, root: &Root, goal: Goal<'_>) -> Result<bool, ReconcileError> {
    let mut attempts = 1;
    loop {
        let state = store.snapshot();
        let Some(plan) = plan::plan(&Input::new(&state), root, goal, now())? else {
            return Ok(false);
        };
        let transaction = issue::transaction(&state, root, &plan)?;
        match store.write(&transaction).await {
            Ok(_) => {
                let [new, renew] = [&plan.new, &plan.renew]
                    .map(|grants| Vec::from_iter(grants.iter().map(|grant| &grant.zone)));
                tracing::info!(mesh = root.mesh, ?new, ?renew, revoke = ?plan.revoke, "zone CAs updated");
                return Ok(!new.is_empty());
            }
            Err(WriteError::Rejected(ApplyRejection::Stale { .. })) if attempts < MAX_ATTEMPTS => {
                attempts += 1
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns once the revocation lists include every CA that this node's state revokes.
///
/// # Errors
/// Some lists are not stored. The reconciler keeps trying.
pub(crate) async fn store_revocations(store: &Store) -> Result<(), ReconcileError> {
    let state = store.snapshot();
    let record = lost::record_deletion(&Input::new(&state));
    if let Some(operation) = record {
        match store.write(&compare_and_swap(&state, vec![operation])).await {
            // A conflict means that a reconciler was faster.
            Ok(_) | Err(WriteError::Rejected(ApplyRejection::Stale { .. })) => {}
            Err(error) => return Err(error.into()),
        }
    }

    apply_all(store, Goal::RevokeOnly).await.map(drop)
}

/// Replaces a zone's CAs and returns the affected meshes.
///
/// # Errors
/// On failure, the CAs that were not yet replaced remain unchanged.
pub(crate) async fn rotate(store: &Store, zone: &str) -> Result<Vec<String>, ReconcileError> {
    apply_all(store, Goal::Rotate(zone)).await
}

/// Returns the meshes in which a CA was issued. A failing root does not block the others.
async fn apply_all(store: &Store, goal: Goal<'_>) -> Result<Vec<String>, ReconcileError> {
    let state = store.snapshot();
    if state.cluster_version() < ClusterVersion::ZONE_CAS {
        return Ok(Vec::new());
    }

    let roots = roots(&Input::new(&state));
    let mut meshes = Vec::new();
    let mut first_error = None;
    for root in roots {
        match apply(store, &root, goal).await {
            Ok(true) => meshes.push(root.mesh),
            Ok(false) => {}
            Err(
                error @ (ReconcileError::Issue(_) | ReconcileError::Write(WriteError::Rejected(_))),
            ) => {
                first_error.get_or_insert(error);
            }
            // The store is unavailable for the other roots too.
            Err(error) => return Err(error),
        }
    }
    meshes.dedup();
    first_error.map_or(Ok(meshes), Err)
}

/// Returns the meshes whose root key `zone` is known to have received. A revocation list cannot
/// undo that exposure.
pub(crate) fn exposed_meshes(state: &Snapshot, zone: &str) -> BTreeSet<String> {
    let input = Input::new(state);
    let is_exposed = |root: &Root| {
        let key = root.authority(&input).map(|root| Ledger::key(&root.fingerprint()));
        let ledger = key.and_then(|key| Ledger::read(&input, &key));
        root.is_listed(&input) && ledger.is_ok_and(|ledger| ledger.key_holders.contains(zone))
    };
    roots(&input).into_iter().filter(is_exposed).map(|root| root.mesh).collect()
}
