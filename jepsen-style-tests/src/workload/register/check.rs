//! Checkers for the `register` workload.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use super::linear::{SearchResult, search};
use super::shrink::shrink;
use super::{Call, Op, versions};
use crate::history::{self, Outcome};
use crate::run::RunDir;
use crate::verdict::{CheckResult, Verdict};
use crate::workload;
use crate::workload::availability::{self, OpGroup};

/// Search budget for all keys. The search usually takes less than a second.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(90);

/// Budget for shrinking a counterexample.
const SHRINK_TIMEOUT: Duration = Duration::from_secs(20);

/// With fewer successful reads or writes, the result is undecided.
const MIN_OPERATIONS: usize = 20;

const CLASSES: [&str; 5] = ["read", "stale read", "read since", "write", "swap"];

/// Operation groups for the availability checker.
pub(in crate::workload) const OP_GROUPS: [OpGroup<'_>; 2] =
    [("read", &["read"]), ("write", &["write", "swap"])];

pub(super) fn check(dir: &Path) -> anyhow::Result<Vec<Verdict>> {
    let mut verdicts = check_safety(dir)?;
    verdicts.push(availability::verdict(&RunDir::open(dir), &OP_GROUPS)?);
    verdicts.extend(workload::steady::verdict(&RunDir::open(dir), &CLASSES)?);
    Ok(verdicts)
}

/// Runs the checkers that do not depend on membership.
pub(in crate::workload) fn check_safety(dir: &Path) -> anyhow::Result<Vec<Verdict>> {
    let ops: Vec<Op> = history::read_classes(&RunDir::open(dir).history(), &CLASSES)?;
    Ok(vec![
        linearizable(&ops, SEARCH_TIMEOUT),
        check_versions(&ops),
        workload::check_well_formed(&ops),
    ])
}

fn count_done(ops: &[Op], class: &str) -> usize {
    ops.iter().filter(|op| op.class == class && op.outcome.response().is_some()).count()
}

fn linearizable(ops: &[Op], timeout: Duration) -> Verdict {
    let mut keys: BTreeMap<&str, Vec<&Op>> = BTreeMap::new();
    for op in ops {
        keys.entry(op.call.key()).or_default().push(op);
    }
    let started = Instant::now();
    let mut result = CheckResult::Held;
    for (key, ops) in &keys {
        match search(ops, timeout.saturating_sub(started.elapsed())) {
            SearchResult::Linearizable => {}
            SearchResult::NotLinearizable => {
                let minimal = shrink(ops, SHRINK_TIMEOUT);
                result = CheckResult::Violated {
                    reason: format!("{key}: not linearizable: {}", describe(&minimal)),
                    operations: minimal.iter().map(|op| op.id).collect(),
                };
                break;
            }
            SearchResult::TimedOut => {
                let reason = format!(
                    "{key}: search over {} operations timed out after {} s",
                    ops.len(),
                    timeout.as_secs()
                );
                result = CheckResult::Undecided { reason };
            }
        }
    }
    let (reads, writes) =
        (count_done(ops, "read"), count_done(ops, "write") + count_done(ops, "swap"));
    if result == CheckResult::Held && (reads < MIN_OPERATIONS || writes < MIN_OPERATIONS) {
        let reason = format!("only {reads} reads and {writes} writes succeeded");
        result = CheckResult::Undecided { reason };
    }
    Verdict { checker: "linearizable".to_owned(), result, stats: stats(ops, keys.len()) }
}

/// Describes a counterexample on one line.
fn describe(ops: &[Op]) -> String {
    const MAX_REPORTED: usize = 8;
    let describe_op = |op: &Op| {
        let action = match &op.call {
            Call::Swap { from, value, .. } => format!("swaps {from} for {value}"),
            Call::Write { value, .. } => format!("writes {value}"),
            Call::Read { .. } | Call::StaleRead { .. } | Call::ReadSince { .. } => {
                "reads".to_owned()
            }
        };
        let result = match &op.outcome {
            Outcome::Done { response: super::Response::Value { found, .. } } => {
                format!(" {}", found.as_ref().map_or("nothing", |found| &found.value))
            }
            Outcome::Done { response: super::Response::Mismatch } => " (mismatch)".to_owned(),
            Outcome::Done { .. } => String::new(),
            Outcome::Rejected { .. } => " (rejected)".to_owned(),
            Outcome::Unknown { .. } => " (unknown)".to_owned(),
        };
        format!("#{} at {} {action}{result}", op.id, op.node)
    };
    let mut parts: Vec<String> = ops.iter().take(MAX_REPORTED).map(describe_op).collect();
    if ops.len() > MAX_REPORTED {
        parts.push(format!("and {} more", ops.len() - MAX_REPORTED));
    }
    parts.join("; ")
}

fn stats(ops: &[Op], keys: usize) -> Vec<(String, String)> {
    let mut stats = vec![("keys".to_owned(), keys.to_string())];
    for class in CLASSES {
        stats.push((format!("{class}, done"), count_done(ops, class).to_string()));
    }
    let unknown = ops.iter().filter(|op| matches!(op.outcome, Outcome::Unknown { .. })).count();
    let rejected = ops.iter().filter(|op| matches!(op.outcome, Outcome::Rejected { .. })).count();
    stats.push(("rejected".to_owned(), rejected.to_string()));
    stats.push(("unknown".to_owned(), unknown.to_string()));
    stats
}

fn check_versions(ops: &[Op]) -> Verdict {
    let result = workload::to_result(&versions::check(ops));
    Verdict { checker: "consistent versions".to_owned(), result, stats: Vec::new() }
}

#[cfg(test)]
mod tests;
