//! Single-key linearizability check using Porcupine.

use std::collections::BTreeMap;
use std::time::Duration;

use porcupine_rs::{CheckResult, Model, Operation as Entry, check_operations_timeout};

use super::{Call, Op, Response};
use crate::history::Outcome;

/// The register model. State 0 means that the resource does not exist; other states are value IDs.
#[derive(Debug, Clone)]
struct Register;

#[derive(Debug, Clone)]
enum Step {
    Read(u32),
    Write(u32),
    Swap { from: u32, to: u32 },
    Mismatch { from: u32 },
}

impl Model for Register {
    type State = u32;
    type Op = Step;
    type Metadata = ();

    fn init() -> u32 {
        0
    }

    fn step(state: &u32, step: &Step) -> (bool, u32) {
        match *step {
            Step::Read(value) => (*state == value, *state),
            Step::Write(value) => (true, value),
            Step::Swap { from, to } => (*state == from, to),
            Step::Mismatch { from } => (*state != from, *state),
        }
    }
}

/// The result of the search on one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchResult {
    Linearizable,
    NotLinearizable,
    TimedOut,
}

/// Searches for a linearization of `ops`, which must all use the same key.
///
/// A write with an unknown outcome is included if its value was observed, and must take effect
/// before that observation ends. Since values are unique, an unobserved write can only cause
/// mismatches, so it is omitted along with those. This weakens the check but causes no false
/// positives.
pub(super) fn search(ops: &[&Op], timeout: Duration) -> SearchResult {
    let entries = entries(ops);
    match check_operations_timeout(&entries, timeout) {
        CheckResult::Ok => SearchResult::Linearizable,
        CheckResult::Illegal => SearchResult::NotLinearizable,
        CheckResult::Unknown => SearchResult::TimedOut,
    }
}

fn entries(ops: &[&Op]) -> Vec<Entry<Register>> {
    let seen = first_seen(ops);
    let unseen = ops
        .iter()
        .filter(|op| is_unknown(op) && op.call.value().is_some_and(|v| !seen.contains_key(v)))
        .map(|op| op.start)
        .min();
    let mut ids = ValueIds::default();
    ops.iter()
        .filter_map(|op| {
            let step = step(op, unseen, &mut ids)?;
            let end = match op.call.value().filter(|_| is_unknown(op)) {
                Some(value) => *seen.get(value)?,
                None => op.end,
            };
            let time = |micros| i64::try_from(micros).unwrap_or(i64::MAX);
            Some(Entry {
                client_id: None,
                call_time: time(op.start),
                return_time: time(end),
                op: step,
                metadata: None,
            })
        })
        .collect()
}

/// Maps an operation to a model step, or `None` if it imposes no constraint.
fn step<'a>(op: &'a Op, unseen: Option<u64>, ids: &mut ValueIds<'a>) -> Option<Step> {
    match (&op.call, &op.outcome) {
        (_, Outcome::Rejected { .. }) => None,
        (Call::Read { .. }, Outcome::Done { response: Response::Value { found, .. } }) => {
            Some(Step::Read(found.as_ref().map_or(0, |found| ids.intern(&found.value))))
        }
        (Call::Write { value, .. }, _) => Some(Step::Write(ids.intern(value))),
        (Call::Swap { from, .. }, Outcome::Done { response: Response::Mismatch }) => {
            let certain = unseen.is_none_or(|start| op.end < start);
            certain.then(|| Step::Mismatch { from: ids.intern(from) })
        }
        (Call::Swap { from, value, .. }, _) => {
            Some(Step::Swap { from: ids.intern(from), to: ids.intern(value) })
        }
        _ => None,
    }
}

fn is_unknown(op: &Op) -> bool {
    matches!(op.outcome, Outcome::Unknown { .. })
}

/// Returns the earliest end time of an operation that observed each value. Stale reads count too,
/// because nodes serve only committed data.
fn first_seen<'a>(ops: &[&'a Op]) -> BTreeMap<&'a str, u64> {
    let mut seen = BTreeMap::new();
    for op in ops {
        let value = match (&op.call, &op.outcome) {
            (_, Outcome::Done { response: Response::Value { found: Some(found), .. } }) => {
                &found.value
            }
            (Call::Swap { from, .. }, Outcome::Done { response: Response::Written { .. } }) => from,
            _ => continue,
        };
        let end = seen.entry(value.as_str()).or_insert(op.end);
        *end = op.end.min(*end);
    }
    seen
}

/// Interned values, numbered from 1.
#[derive(Default)]
struct ValueIds<'a>(BTreeMap<&'a str, u32>);

impl<'a> ValueIds<'a> {
    fn intern(&mut self, value: &'a str) -> u32 {
        let next = u32::try_from(self.0.len()).unwrap_or(u32::MAX).saturating_add(1);
        *self.0.entry(value).or_insert(next)
    }
}
