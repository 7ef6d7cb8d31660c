//! The outcome of each transaction across its attempts, and the at-most-once check.

use std::collections::BTreeMap;

use super::{Call, Op, Response, Side};
use crate::history::Outcome;
use crate::workload::Violation;

/// The attempts and outcome of one transaction.
#[derive(Debug)]
pub(super) struct TxnRecord<'a> {
    pub(super) call: &'a Call,
    /// All requests sent with its key, by start time.
    attempts: Vec<&'a Op>,
    /// The commit version and the ID of the attempt that received it.
    pub(super) applied: Option<(u64, u64)>,
}

/// Transactions by token.
pub(super) type TxnRecords<'a> = BTreeMap<&'a str, TxnRecord<'a>>;

pub(super) fn by_token(ops: &[Op]) -> TxnRecords<'_> {
    let mut txns = TxnRecords::new();
    for op in ops {
        let Some(token) = op.call.token() else { continue };
        let txn = txns.entry(token).or_insert(TxnRecord {
            call: &op.call,
            attempts: Vec::new(),
            applied: None,
        });
        txn.attempts.push(op);
        if let Some((version, _)) = version(op) {
            txn.applied.get_or_insert((version, op.id));
        }
    }
    for txn in txns.values_mut() {
        txn.attempts.sort_by_key(|op| (op.start, op.id));
    }
    txns
}

/// Returns an attempt's commit version and whether the response was replayed.
fn version(op: &Op) -> Option<(u64, bool)> {
    match op.outcome.response()? {
        Response::Applied { version, replayed } => Some((*version, *replayed)),
        _ => None,
    }
}

fn is_mismatch(op: &Op) -> bool {
    matches!(op.outcome, Outcome::Done { response: Response::Mismatch })
}

impl<'a> TxnRecord<'a> {
    /// Returns the reason the transaction cannot have applied: all attempts were rejected, or a
    /// precondition failed, which is permanent.
    pub(super) fn abort_reason(&self) -> Option<(&'static str, u64)> {
        if let Some(op) = self.attempts.iter().find(|op| is_mismatch(op)) {
            return Some(("rejected by a precondition", op.id));
        }
        let is_rejected = |op: &&Op| matches!(op.outcome, Outcome::Rejected { .. });
        let last = self.attempts.last().filter(|_| self.attempts.iter().all(is_rejected));
        last.map(|op| ("rejected", op.id))
    }

    pub(super) fn first_attempt(&self) -> u64 {
        self.attempts.first().map_or(0, |op| op.id)
    }

    /// Returns the side of the transfer that updates `account`.
    pub(super) fn side(&self, account: &str) -> Option<&'a Side> {
        self.call.sides().iter().find(|side| side.account == account)
    }

    /// Checks that all attempts are consistent with a single commit.
    fn check_idempotent(&self, token: &str) -> Option<Violation> {
        let (version, ack_id) = self.applied?;
        for op in &self.attempts {
            let violation =
                |reason: String| Some(Violation { reason, operations: vec![ack_id, op.id] });
            let after_ack = self
                .attempts
                .iter()
                .any(|first| first.end < op.start && self::version(first).is_some());
            match self::version(op) {
                Some((other, _)) if other != version => {
                    return violation(format!(
                        "{token} was applied at version {version} and at {other}"
                    ));
                }
                Some((_, false)) if after_ack => {
                    return violation(format!(
                        "{token} was acknowledged, but a retry was not marked as replayed"
                    ));
                }
                None if after_ack && is_mismatch(op) => {
                    return violation(format!(
                        "{token} was acknowledged at version {version}, but a retry was \
                         reevaluated (412)"
                    ));
                }
                _ => {}
            }
        }
        let key_conflict = self.attempts.iter().find_map(|op| match &op.outcome {
            Outcome::Rejected { reason } if reason.starts_with("422") => Some(op.id),
            _ => None,
        });
        key_conflict.map(|id| {
            let reason = format!("a retry of {token} was treated as a different request (422)");
            Violation { reason, operations: vec![ack_id, id] }
        })
    }
}

/// Finds a transaction that was applied twice, or two that share a version.
pub(super) fn check_applied_once(txns: &TxnRecords<'_>) -> Option<Violation> {
    let mut versions: BTreeMap<u64, (&str, u64)> = BTreeMap::new();
    for (token, txn) in txns {
        if let Some(violation) = txn.check_idempotent(token) {
            return Some(violation);
        }
        let Some((version, ack_id)) = txn.applied else { continue };
        if let Some((other, witness)) = versions.insert(version, (token, ack_id)) {
            let reason = format!("{other} and {token} both have version {version}");
            return Some(Violation { reason, operations: vec![witness, ack_id] });
        }
    }
    None
}
