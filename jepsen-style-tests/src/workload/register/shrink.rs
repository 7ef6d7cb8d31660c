//! Shrinking of a non-linearizable history to a small counterexample.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::linear::{SearchResult, search};
use super::{Call, Op, Response};
use crate::history::Outcome;

/// Budget per attempt. On timeout the operations are kept, so the counterexample stays valid.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a small non-linearizable subset of `ops`, which must all use the same key. Stops
/// shrinking after `timeout`.
pub(super) fn shrink(ops: &[&Op], timeout: Duration) -> Vec<Op> {
    let started = Instant::now();
    let mut remaining = shortest_prefix(ops);
    let mut size = remaining.len().div_ceil(2);
    while size > 0 && started.elapsed() < timeout {
        let mut start = 0;
        let before = remaining.len();
        while start < remaining.len() && started.elapsed() < timeout {
            let end = (start + size).min(remaining.len());
            let candidate: Vec<Op> =
                remaining[..start].iter().chain(&remaining[end..]).cloned().collect();
            if is_sound(&candidate, &remaining) && fails(&candidate) {
                remaining = candidate;
            } else {
                start = end;
            }
        }
        // Repeat a chunk size while it makes progress; one pass at size 1 is not enough.
        if remaining.len() == before {
            size = if size == 1 { 0 } else { size.div_ceil(2) };
        } else {
            size = size.min(remaining.len());
        }
    }
    remaining.sort_by_key(|op| (op.start, op.id));
    remaining
}

/// Returns the shortest non-linearizable prefix in completion order.
fn shortest_prefix(ops: &[&Op]) -> Vec<Op> {
    let mut by_end: Vec<&Op> = ops.to_vec();
    by_end.sort_by_key(|op| (op.end, op.id));
    let (mut passes_at, mut fails_at) = (0, by_end.len());
    while passes_at + 1 < fails_at {
        let middle = usize::midpoint(passes_at, fails_at);
        if fails(&prefix(&by_end, middle)) {
            fails_at = middle;
        } else {
            passes_at = middle;
        }
    }
    prefix(&by_end, fails_at)
}

/// Returns the first `count` completed operations, plus in-flight writes with an unknown outcome.
fn prefix(by_end: &[&Op], count: usize) -> Vec<Op> {
    let (ended, later) = by_end.split_at(count);
    let now = ended.last().map_or(0, |op| op.end);
    let in_flight = later.iter().filter(|op| op.start <= now && op.call.value().is_some());
    let pending =
        in_flight.filter(|op| !matches!(op.outcome, Outcome::Rejected { .. })).map(|op| {
            let outcome = Outcome::Unknown { reason: "in flight".to_owned() };
            Op { outcome, ..(*op).clone() }
        });
    ended.iter().map(|op| (*op).clone()).chain(pending).collect()
}

fn fails(ops: &[Op]) -> bool {
    let ops: Vec<&Op> = ops.iter().collect();
    search(&ops, SEARCH_TIMEOUT) == SearchResult::NotLinearizable
}

/// Returns whether reducing `all` to `candidate` cannot introduce a violation. Reads can always be
/// removed; a write only if no remaining operation depends on it.
fn is_sound(candidate: &[Op], all: &[Op]) -> bool {
    let writes = |ops: &[Op]| -> BTreeSet<String> {
        let writing = ops.iter().filter(|op| !matches!(op.outcome, Outcome::Rejected { .. }));
        writing.filter_map(|op| op.call.value().map(str::to_owned)).collect()
    };
    let retained = writes(candidate);
    let removed: BTreeSet<String> = writes(all).difference(&retained).cloned().collect();
    let depends_on_removed = |op: &Op| match (&op.call, &op.outcome) {
        (_, Outcome::Done { response: Response::Value { found: Some(found), .. } }) => {
            removed.contains(&found.value)
        }
        (Call::Swap { .. }, Outcome::Done { response: Response::Mismatch }) => true,
        (Call::Swap { from, .. }, _) => removed.contains(from),
        _ => false,
    };
    removed.is_empty() || !candidate.iter().any(depends_on_removed)
}
