//! Reconciliation of ZoneInsights with the streams that are open on this node.
//!
//! When a zone connects, the node adds a subscription and closes all others in the insight. It
//! closes its own subscription on disconnect, or at startup if a previous process left it open. The
//! `leases` module closes the subscriptions of dead nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use higuma_model::spec::{CpVersion, KdsSubscription, ZoneInsight, ZoneVersion};
use higuma_model::{
    Backoff, Check, Key, Kind, MAX_OPERATIONS, Operation, Owner, Role, Snapshot, Timestamp,
    Transaction, WriteOptions, rfc3339,
};
use higuma_store::{Consistency, Store, WriteError};
use tokio_util::sync::CancellationToken;

use super::streams::{OpenStreams, Stream, connection};
use super::{ZoneRegistry, now, request_id, unchanged_check};
use crate::pacing;

/// Number of subscriptions retained per insight, as in Kuma.
const MAX_SUBSCRIPTIONS: usize = 10;

/// Backoff bounds for failed writes. The first delay is short because the usual cause is an
/// election. The maximum bounds how stale an insight stays once there is a leader.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Updates insights until `stop`, with one transaction for all changed zones.
pub(crate) async fn run(registry: ZoneRegistry, stop: CancellationToken) -> anyhow::Result<()> {
    let store = &registry.store;
    let node = store.node().to_string();
    let (mut streams, mut snapshots) = (registry.streams.watch(), store.watch());
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    loop {
        let open = streams.borrow_and_update().clone();
        let snapshot = snapshots.borrow_and_update().clone();
        let plan = plan(&snapshot, &open, &node, now());
        let result = tokio::select! {
            () = stop.cancelled() => return Ok(()),
            result = write(store, plan) => result,
        };
        if let Err(error) = result {
            tracing::debug!(%error, "failed to write zone insights; retrying");
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                () = tokio::time::sleep(backoff.next_delay()) => {}
            }
            continue;
        }
        backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = streams.changed() => changed?,
            changed = pacing::next_change(&mut snapshots) => if changed.is_err() {
                // The store has stopped, and its task reports the error.
                stop.cancelled().await;
                return Ok(());
            }
        }
    }
}

/// The checks and operations of a pending transaction.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    pub(super) checks: Vec<Check>,
    pub(super) operations: Vec<Operation>,
}

pub(super) async fn write(store: &Store, plan: Plan) -> Result<(), WriteError> {
    if plan.is_empty() {
        return Ok(());
    }
    let transaction = plan.into_transaction(&store.snapshot());
    let result = store.write(&transaction).await;
    if matches!(result, Err(WriteError::Rejected(_))) {
        // The local state was stale. Catch up before the next attempt.
        drop(store.read(Consistency::Linearizable).await);
    }
    result.map(drop)
}

/// Plans the updates that make the insights match this node's streams. Updates that do not fit in
/// one transaction are left for the next pass.
fn plan(snapshot: &Snapshot, open: &OpenStreams, node: &str, now: Timestamp) -> Plan {
    let mut plan = Plan::default();
    let insights = snapshot.of_kind(Kind::ZoneInsight).map(|insight| insight.key.name());
    let zones: BTreeSet<&str> = insights.chain(open.keys().map(|zone| &**zone)).collect();
    for zone in zones {
        plan.update_insight(snapshot, zone, |before| {
            reconcile(before, connection(open, zone), node, now)
        });
    }
    plan
}

/// Plans to close all open subscriptions of `zones`.
pub(super) fn plan_disconnect(
    snapshot: &Snapshot,
    zones: &BTreeSet<String>,
    now: Timestamp,
) -> Plan {
    let mut plan = Plan::default();
    for zone in zones {
        plan.update_insight(snapshot, zone, |mut before| {
            close_all(before.subscriptions.iter_mut(), now).then_some(before)
        });
    }
    plan
}

impl Plan {
    pub(super) fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    pub(super) fn into_transaction(self, snapshot: &Snapshot) -> Transaction {
        let (id, at) = request_id(snapshot);
        Transaction {
            id,
            at,
            writer: Owner::Global,
            preconditions: Vec::new(),
            checks: self.checks,
            operations: self.operations,
            options: WriteOptions::default(),
        }
    }

    /// Adds the insight returned by `change`, if any, unless the transaction is full.
    fn update_insight(
        &mut self,
        snapshot: &Snapshot,
        zone: &str,
        change: impl FnOnce(ZoneInsight) -> Option<ZoneInsight>,
    ) {
        let resource = Key::new(Kind::Zone, "", zone);
        if self.operations.len() == MAX_OPERATIONS || snapshot.get(&resource).is_none() {
            return;
        }
        let key = Key::new(Kind::ZoneInsight, "", zone);
        let before = snapshot.get(&key);
        let before: ZoneInsight = before.and_then(|s| s.decode().ok()).unwrap_or_default();
        let Some(after) = change(before) else { return };
        match Role::Global.draft("", zone, &after) {
            Ok(draft) => self.operations.push(Operation::Put(draft)),
            Err(violations) => {
                tracing::error!(zone, ?violations, "invalid zone insight");
                return;
            }
        }
        self.checks.push(Check::Exists(resource));
        self.checks.push(unchanged_check(snapshot, &key));
    }
}

/// Returns the updated insight, or `None` if it is already correct.
fn reconcile(
    mut insight: ZoneInsight,
    stream: Option<&Stream>,
    node: &str,
    now: Timestamp,
) -> Option<ZoneInsight> {
    let subscriptions = &mut insight.subscriptions;
    let Some(stream) = stream else {
        let closed =
            close_all(subscriptions.iter_mut().filter(|s| s.global_instance_id == node), now);
        return closed.then_some(insight);
    };
    if let Some(index) = subscriptions.iter().position(|s| s.id == stream.id) {
        // A newer stream on another node may have superseded this one. Reopen this subscription
        // only after that one closes.
        if subscriptions.iter().any(KdsSubscription::is_open) {
            return None;
        }
        subscriptions.remove(index);
    }
    close_all(subscriptions.iter_mut(), now);
    subscriptions.push(subscription(stream, node));
    subscriptions.drain(..subscriptions.len().saturating_sub(MAX_SUBSCRIPTIONS));
    Some(insight)
}

fn close_all<'a>(
    subscriptions: impl Iterator<Item = &'a mut KdsSubscription>,
    now: Timestamp,
) -> bool {
    let mut closed = false;
    for subscription in subscriptions.filter(|s| s.is_open()) {
        subscription.disconnect_time = Some(rfc3339(now));
        closed = true;
    }
    closed
}

fn subscription(stream: &Stream, node: &str) -> KdsSubscription {
    let cp_version = CpVersion { version: stream.version.clone(), kuma_cp_global_compatible: true };
    KdsSubscription {
        id: stream.id.clone(),
        global_instance_id: node.to_owned(),
        connect_time: Some(rfc3339(stream.connected_at)),
        version: Some(ZoneVersion { kuma_cp: cp_version }),
        ..KdsSubscription::default()
    }
}

#[cfg(test)]
mod tests;
