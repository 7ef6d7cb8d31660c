//! Checkers for the `zones` workload.

use std::collections::BTreeMap;
use std::path::Path;

use super::{Call, Op, Response};
use crate::history::{self, Micros, Outcome};
use crate::run::{FaultEvent, RunDir};
use crate::verdict::{CheckResult, Verdict};

/// With fewer acknowledged writes or views per zone, the result is undecided.
const MIN_OPERATIONS: usize = 20;

pub(super) fn check(dir: &Path) -> anyhow::Result<Vec<Verdict>> {
    let dir = RunDir::open(dir);
    let mut ops: Vec<Op> = history::read_classes(&dir.history(), &Call::CLASSES)?;
    ops.sort_by_key(|op| op.start);
    Ok(vec![check_views(&ops), check_convergence(&ops), check_fencing(&ops, &dir.faults()?)])
}

/// The writes attempted on one key.
#[derive(Debug, Default)]
struct KeyWrites<'a> {
    /// By value.
    puts: BTreeMap<u64, &'a Op>,
    /// The first delete that was not rejected.
    deleted: Option<&'a Op>,
}

fn writes_by_key(ops: &[Op]) -> BTreeMap<&str, KeyWrites<'_>> {
    let mut keys = BTreeMap::<&str, KeyWrites<'_>>::new();
    for op in ops {
        match (&op.call, &op.outcome) {
            (Call::Put { key, value }, _) => {
                keys.entry(key).or_default().puts.insert(*value, op);
            }
            (Call::Delete { key }, Outcome::Done { .. } | Outcome::Unknown { .. }) => {
                keys.entry(key).or_default().deleted.get_or_insert(op);
            }
            _ => {}
        }
    }
    keys
}

/// The state observed so far on one control plane.
#[derive(Debug, Default)]
struct ReaderState<'a> {
    views: usize,
    version: Option<(u64, u64)>,
    /// The last value of each key (`None` once deleted) and the ID of the view that returned it.
    keys: BTreeMap<&'a str, (Option<u64>, u64)>,
}

type Violation = (String, Vec<u64>);

/// Checks for regressions, phantom deletes and values that were never written.
fn check_views(ops: &[Op]) -> Verdict {
    let writes = writes_by_key(ops);
    // Tracked per replica, since replicas of one zone may lag each other.
    let mut zones = BTreeMap::<&str, ReaderState<'_>>::new();
    let mut violation: Option<Violation> = None;
    let mut delays = Vec::new();
    for op in ops {
        let (Call::View { zone }, Some(Response::Viewed { version, changed, missing })) =
            (&op.call, op.outcome.response())
        else {
            continue;
        };
        let state = zones.entry(&op.node).or_default();
        state.views += 1;
        let mut found = version_regression(state, op, *version);
        for (key, value) in changed {
            let first = invalid_value(&writes, state, op, (key, *value));
            found = found.or(first);
            delays.extend(delay(&writes, op, key, *value));
            state.keys.insert(key, (Some(*value), op.id));
        }
        for key in missing {
            found = found.or_else(|| phantom_delete(&writes, state, op, key));
            state.keys.insert(key, (None, op.id));
        }
        violation =
            violation.or_else(|| found.map(|(reason, ids)| (format!("{zone}: {reason}"), ids)));
    }
    let written =
        ops.iter().filter(|op| matches!(op.outcome.response(), Some(Response::Written { .. })));
    let written = written.count();
    let result = match violation {
        Some((reason, operations)) => CheckResult::Violated { reason, operations },
        None if written < MIN_OPERATIONS
            || zones.is_empty()
            || zones.values().any(|z| z.views < MIN_OPERATIONS) =>
        {
            CheckResult::Undecided {
                reason: format!(
                    "only {written} writes and {} observed control planes",
                    zones.len()
                ),
            }
        }
        None => CheckResult::Held,
    };
    let views: usize = zones.values().map(|state| state.views).sum();
    let mut stats = vec![
        ("acknowledged writes".to_owned(), written.to_string()),
        ("views".to_owned(), views.to_string()),
    ];
    stats.extend(delay_stats(delays));
    Verdict { checker: "zones never regress".to_owned(), result, stats }
}

fn version_regression(state: &mut ReaderState<'_>, op: &Op, version: u64) -> Option<Violation> {
    let before = state.version.replace((version, op.id));
    let (before, id) = before.filter(|(before, _)| *before > version)?;
    Some((format!("state regressed from version {before} to {version}"), vec![id, op.id]))
}

fn invalid_value(
    writes: &BTreeMap<&str, KeyWrites<'_>>,
    state: &ReaderState<'_>,
    op: &Op,
    (key, value): (&str, u64),
) -> Option<Violation> {
    let put = writes.get(key).and_then(|writes| writes.puts.get(&value));
    let Some(put) = put.filter(|put| put.start <= op.end) else {
        return Some((format!("{key} is {value}, which was never written"), vec![op.id]));
    };
    if let Outcome::Rejected { reason } = &put.outcome {
        let reason = format!("{key} is {value}, which was rejected ({reason})");
        return Some((reason, vec![put.id, op.id]));
    }
    match state.keys.get(key) {
        Some((Some(before), id)) if *before > value => {
            Some((format!("{key} regressed from {before} to {value}"), vec![put.id, *id, op.id]))
        }
        Some((None, id)) => {
            Some((format!("{key} reappeared after deletion"), vec![put.id, *id, op.id]))
        }
        _ => None,
    }
}

fn phantom_delete(
    writes: &BTreeMap<&str, KeyWrites<'_>>,
    state: &ReaderState<'_>,
    op: &Op,
    key: &str,
) -> Option<Violation> {
    let deleted = writes.get(key).and_then(|writes| writes.deleted);
    if deleted.is_some_and(|delete| delete.start <= op.end) {
        return None;
    }
    let last = state.keys.get(key).map(|(_, id)| *id);
    let reason = format!("{key} disappeared without a delete");
    Some((reason, last.into_iter().chain([op.id]).collect()))
}

/// Returns the time from a write's acknowledgment to the first view that includes it.
fn delay(writes: &BTreeMap<&str, KeyWrites<'_>>, op: &Op, key: &str, value: u64) -> Option<Micros> {
    let put = writes.get(key)?.puts.get(&value)?;
    put.outcome.response()?;
    Some(op.end.saturating_sub(put.end))
}

fn delay_stats(mut delays: Vec<Micros>) -> Vec<(String, String)> {
    delays.sort_unstable();
    let percentile =
        |percent: usize| delays.get((delays.len() * percent / 100).min(delays.len().max(1) - 1));
    let stat = |name: &str, percent| {
        let millis = percentile(percent)? / 1000;
        Some((format!("propagation latency, {name}"), format!("{millis} ms")))
    };
    [stat("p50", 50), stat("p99", 99), stat("max", 100)].into_iter().flatten().collect()
}

/// Checks that every zone converged with the global.
fn check_convergence(ops: &[Op]) -> Verdict {
    let mut result = CheckResult::Held;
    let mut stats = Vec::new();
    for op in ops {
        let Call::Compare { zone } = &op.call else { continue };
        match &op.outcome {
            Outcome::Done { response: Response::Compared { resources, differences } } => {
                stats.push((format!("resources compared in {zone}"), resources.to_string()));
                if let Some(first) = differences.first() {
                    let reason = format!("{zone}: {} differences: {first}", differences.len());
                    result = result.and(CheckResult::Violated { reason, operations: vec![op.id] });
                }
            }
            other => {
                let reason = format!("failed to compare {zone}: {other:?}");
                result = result.and(CheckResult::Undecided { reason });
            }
        }
    }
    if stats.is_empty() {
        result = result.and(CheckResult::Undecided { reason: "nothing was compared".to_owned() });
    }
    Verdict { checker: "zones converge".to_owned(), result, stats }
}

/// Checks that zones fence only if the global lost acknowledged writes.
fn check_fencing(ops: &[Op], faults: &[FaultEvent]) -> Verdict {
    let lost = faults.iter().any(|event| event.installed.is_some() && event.fault.loses_history());
    let mut result = CheckResult::Held;
    let mut adopted = 0;
    for op in ops {
        let Call::Adopt { zone, reason } = &op.call else { continue };
        adopted += 1;
        let message = match &op.outcome {
            _ if !lost => format!("{zone} fenced although the global lost no writes: {reason}"),
            Outcome::Done { .. } => continue,
            Outcome::Rejected { reason: message } | Outcome::Unknown { reason: message } => {
                format!("{zone} failed to adopt the global: {message}")
            }
        };
        result = CheckResult::Violated { reason: message, operations: vec![op.id] };
    }
    let stats = vec![("adoptions".to_owned(), adopted.to_string())];
    Verdict { checker: "fencing".to_owned(), result, stats }
}

#[cfg(test)]
mod tests;
