//! A model of cluster membership. It tracks a set of possible states, because a change with an
//! unknown outcome may or may not have been applied.

use std::collections::{BTreeMap, BTreeSet};

use super::{Call, NodeId, Op, Response};
use crate::history::Outcome;
use crate::workload::Violation;
use crate::workload::availability::Epoch;

/// The members with their voter status, and the highest node ID assigned.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Members {
    pub(super) votes: BTreeMap<NodeId, bool>,
    max_id: NodeId,
}

impl Members {
    fn initial() -> Self {
        Self { votes: [(1, true), (2, true), (3, true)].into(), max_id: 3 }
    }

    /// Returns the state after `call`, or `None` if the call is invalid in this state.
    fn apply(&self, call: &Call) -> Option<Self> {
        let mut after = self.clone();
        match call {
            Call::Add { id, .. } if self.votes.contains_key(id) => {}
            Call::Add { id, .. } if *id > self.max_id => {
                after.votes.insert(*id, false);
                after.max_id = *id;
            }
            Call::Promote { id, replaces } if self.votes.contains_key(id) => {
                after.votes.insert(*id, true);
                if let Some(replaced) = replaces {
                    after.votes.remove(replaced);
                }
            }
            Call::Remove { id } if self.votes.contains_key(id) => drop(after.votes.remove(id)),
            Call::Add { .. } | Call::Promote { .. } | Call::Remove { .. } => return None,
            Call::Transfer { .. } | Call::LoseDisk { .. } | Call::Exit { .. } | Call::Members => {}
        }
        Some(after)
    }

    fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.votes.iter().filter(|(_, votes)| **votes).map(|(id, _)| *id)
    }
}

/// Returns all states possible after `op`.
fn successors(before: &BTreeSet<Members>, op: &Op) -> BTreeSet<Members> {
    let applied = || before.iter().filter_map(|members| members.apply(&op.call));
    match (&op.outcome, &op.call) {
        (Outcome::Done { .. }, _) => applied().collect(),
        (Outcome::Unknown { .. }, _) => applied().chain(before.iter().cloned()).collect(),
        // The server retries after a leader change, so an earlier attempt may have succeeded.
        (Outcome::Rejected { reason }, Call::Remove { id })
            if reason.contains("is not a member") =>
        {
            let without = before.iter().filter(|members| !members.votes.contains_key(id));
            applied().chain(without.cloned()).collect()
        }
        (Outcome::Rejected { .. }, _) => before.clone(),
    }
}

/// The possible final states and the voter history.
pub(super) struct Replay {
    pub(super) final_states: BTreeSet<Members>,
    pub(super) epochs: Vec<Epoch>,
    /// The first acknowledged change that the model does not allow.
    pub(super) violation: Option<Violation>,
}

/// Replays the operator's changes in order.
pub(super) fn replay(ops: &[Op]) -> Replay {
    let mut hosts: BTreeMap<NodeId, String> =
        (1..=3).map(|id| (id, format!("global-{id}"))).collect();
    let mut lost = BTreeSet::new();
    let mut current = BTreeSet::from([Members::initial()]);
    let epoch = |from,
                 sets: &BTreeSet<Members>,
                 hosts: &BTreeMap<NodeId, String>,
                 lost: &BTreeSet<String>| {
        let name = |id: NodeId| hosts.get(&id).cloned().unwrap_or_else(|| format!("node {id}"));
        let voters = sets.iter().map(|members| members.voters().map(name).collect()).collect();
        Epoch { from, voters, lost: lost.clone() }
    };
    let mut epochs = vec![epoch(0, &current, &hosts, &lost)];
    for op in ops {
        match &op.call {
            Call::Add { id, host, .. } => drop(hosts.insert(*id, host.clone())),
            Call::LoseDisk { id } => {
                let name = format!("node {id} (lost)");
                lost.insert(name.clone());
                hosts.insert(*id, name);
                epochs.push(epoch(op.start, &current, &hosts, &lost));
            }
            _ => {}
        }
        let after = successors(&current, op);
        if after.is_empty() {
            let members: Vec<NodeId> =
                current.iter().flat_map(|members| members.votes.keys().copied()).collect();
            let reason = format!(
                "{:?} was acknowledged but is impossible with members {members:?} (node IDs \
                 cannot be reused)",
                op.call
            );
            return Replay {
                final_states: current,
                epochs,
                violation: Some(Violation { reason, operations: vec![op.id] }),
            };
        }
        if after != current {
            epochs.push(epoch(op.start, &(&current | &after), &hosts, &lost));
            epochs.push(epoch(op.end, &after, &hosts, &lost));
        }
        current = after;
    }
    Replay { final_states: current, epochs, violation: None }
}

/// Checks the final member lists against the model and against each other.
pub(super) fn check_final_reports(ops: &[Op], final_states: &BTreeSet<Members>) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut hashes: BTreeMap<u64, (&str, u64)> = BTreeMap::new();
    for op in ops {
        let Some(Response::Members { members }) = op.outcome.response() else { continue };
        let reported: BTreeMap<NodeId, bool> =
            members.iter().map(|member| (member.id, member.is_voter)).collect();
        if !final_states.iter().any(|members| members.votes == reported) {
            let expected: Vec<_> = final_states.iter().map(|members| &members.votes).collect();
            let reason = format!(
                "{} reports members {reported:?} (ID: is voter), expected one of {expected:?}",
                op.node
            );
            violations.push(Violation { reason, operations: vec![op.id] });
        }
        for member in members {
            let (Some(version), Some(hash)) = (member.version, &member.hash) else {
                let reason = format!("node {} did not respond to {}", member.id, op.node);
                violations.push(Violation { reason, operations: vec![op.id] });
                continue;
            };
            let (known, witness) = *hashes.entry(version).or_insert((hash, op.id));
            if known != hash {
                let reason = format!(
                    "node {} has {hash} at version {version}, another has {known}",
                    member.id
                );
                violations.push(Violation { reason, operations: vec![witness, op.id] });
            }
        }
    }
    violations
}
