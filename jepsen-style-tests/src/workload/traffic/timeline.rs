//! The policies that may be in effect in each zone over time.
//!
//! A zone reports the version that all its proxies have acknowledged. From then on no older policy
//! may be in effect there, but any change started later may be. A partitioned zone confirms
//! nothing, so it may enforce any policy since its last report.

use std::collections::BTreeMap;

use super::ProgressOp;
use super::operator::{Action, ActionOp};
use super::policy::{Kind, Policy};
use crate::history::{Micros, Outcome};
use crate::workload::requests::path::Topology;

/// Time from a proxy's ACK until all its worker threads use the new configuration.
const APPLY_DELAY: Micros = 500_000;

/// One revision of a policy.
#[derive(Debug, Clone)]
struct Epoch<'a> {
    policy: &'a Policy,
    seq: u64,
    /// The operation that wrote it; `None` for the initial policy.
    op_id: Option<u64>,
    start: Micros,
    /// `None` if the write's outcome is unknown.
    version: Option<u64>,
}

/// The revisions of one policy kind during a run.
#[derive(Debug)]
pub(super) struct Timeline<'a> {
    epochs: Vec<Epoch<'a>>,
    /// Progress reports by zone, as (time, version, operation ID).
    confirmations: BTreeMap<&'a str, Vec<(Micros, u64, u64)>>,
}

/// The policies possibly in effect during a request.
#[derive(Debug)]
pub(super) struct Effective<'a> {
    pub(super) policies: Vec<&'a Policy>,
    /// IDs of the last confirmed change and of the report that confirmed it.
    pub(super) witnesses: Vec<u64>,
}

impl<'a> Timeline<'a> {
    pub(super) fn new(
        kind: Kind,
        initial: &'a Policy,
        actions: &'a [ActionOp],
        progress: &'a [ProgressOp],
        topology: &Topology,
    ) -> Self {
        let first = Epoch { policy: initial, seq: 0, op_id: None, start: 0, version: Some(0) };
        let mut epochs = vec![first];
        let mut actions: Vec<&ActionOp> =
            actions.iter().filter(|op| op.call.kind() == kind).collect();
        actions.sort_by_key(|op| op.start);
        for action in actions {
            apply_action(&mut epochs, action);
        }
        let mut confirmations: BTreeMap<&str, Vec<(Micros, u64, u64)>> = BTreeMap::new();
        for op in progress {
            for (zone, progress) in op.outcome.response().into_iter().flatten() {
                // A report does not cover disconnected proxies.
                if progress.proxies >= topology.proxies(zone) {
                    confirmations.entry(zone).or_default().push((op.end, progress.version, op.id));
                }
            }
        }
        for reports in confirmations.values_mut() {
            reports.sort_unstable();
            // Keep only reports that advance the version.
            let mut newest = 0;
            reports.retain(|&(_, version, _)| {
                let is_newer = version > newest;
                newest = newest.max(version);
                is_newer
            });
        }
        Self { epochs, confirmations }
    }

    /// Returns the number of acknowledged changes.
    pub(super) fn changes(&self) -> usize {
        self.epochs.iter().filter(|epoch| epoch.op_id.is_some() && epoch.version.is_some()).count()
    }

    /// Returns the policies possibly in effect in `zone` between `start` and `end`.
    pub(super) fn effective(&self, zone: &str, start: Micros, end: Micros) -> Effective<'a> {
        let reports = self.confirmations.get(zone).map_or(&[][..], Vec::as_slice);
        let count = reports.partition_point(|&(at, ..)| at.saturating_add(APPLY_DELAY) <= start);
        let report = count.checked_sub(1).and_then(|last| reports.get(last));
        let confirmed = report.map_or(0, |&(_, version, _)| version);
        let is_confirmed =
            |epoch: &Epoch<'_>| epoch.version.is_some_and(|version| version <= confirmed);
        let from = self.epochs.iter().rposition(is_confirmed).unwrap_or(0);
        let possible = self.epochs[from..].iter().filter(|epoch| epoch.start < end);
        let witnesses = [self.epochs[from].op_id, report.map(|&(_, _, id)| id)];
        Effective {
            policies: possible.map(|epoch| epoch.policy).collect(),
            witnesses: witnesses.into_iter().flatten().collect(),
        }
    }
}

/// Updates `epochs` with the result of one operator action.
fn apply_action<'a>(epochs: &mut Vec<Epoch<'a>>, action: &'a ActionOp) {
    match (&action.call, &action.outcome) {
        (Action::Change { .. }, Outcome::Rejected { .. }) => {}
        (Action::Change { seq, policy }, outcome) => {
            let version = outcome.response().map(|state| state.version);
            if version.is_some() {
                // This write consumed the last known ETag, so earlier unknown writes can no longer
                // apply.
                epochs.retain(|epoch| epoch.version.is_some());
            }
            let op_id = Some(action.id);
            epochs.push(Epoch { policy, seq: *seq, op_id, start: action.start, version });
        }
        (Action::Read { .. }, Outcome::Done { response: state }) => {
            let found = epochs.iter_mut().find(|epoch| epoch.seq == state.seq);
            if let Some(epoch) = found.filter(|epoch| epoch.version.is_none()) {
                epoch.version = Some(state.version);
            }
        }
        (Action::Read { .. }, _) => {}
    }
}
