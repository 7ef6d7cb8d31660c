//! Checkers for the `watch` workload, based on the watch guarantees in etcd's robustness tests.

use std::collections::BTreeMap;
use std::path::Path;

use super::streams::{self, Stream};
use super::{CLASSES, DELETE, Op, PUT, PUT_ALL, PUT_UNWATCHED, Response, WatchEvent};
use crate::history;
use crate::run::RunDir;
use crate::verdict::{CheckResult, Verdict};
use crate::workload::{self, MALFORMED, Violation, availability};

/// With fewer writes or events, the result is undecided.
const MIN_OPERATIONS: usize = 20;

/// A check on one watcher's name, start version and events.
type StreamCheck<'a> = dyn Fn(&str, &(u64, Stream<'_>)) -> Option<Violation> + 'a;

pub(super) fn check(dir: &Path) -> anyhow::Result<Vec<Verdict>> {
    let dir = RunDir::open(dir);
    let ops: Vec<Op> = history::read_classes(&dir.history(), &CLASSES)?;
    let mut verdicts = check_safety(&ops);
    verdicts
        .push(availability::verdict(&dir, &[("write", &[PUT, DELETE, PUT_ALL, PUT_UNWATCHED])])?);
    Ok(verdicts)
}

fn check_safety(ops: &[Op]) -> Vec<Verdict> {
    let streams = streams::streams(ops);
    let check_each = |found: &StreamCheck<'_>| {
        streams.iter().filter_map(|(name, stream)| found(name, stream)).collect::<Vec<_>>()
    };
    let verdict = |checker: &str, found: &[Violation]| {
        let result = workload::to_result(found);
        Verdict { checker: checker.to_owned(), result, stats: Vec::new() }
    };
    let (splits, complete) = match streams::change_log(ops, &streams) {
        Err(found) => (vec![found], None),
        Ok(changes) => {
            let mut gaps = check_each(&|name, (from, stream)| {
                streams::check_order(name, *from, stream, &changes)
            });
            gaps.extend(streams::lost_delete(ops, &changes));
            (Vec::new(), Some(gaps))
        }
    };
    let complete = match complete {
        Some(gaps) => verdict("ordered, unique, reliable", &gaps),
        None => {
            let reason = "observations of a version conflict".to_owned();
            Verdict {
                checker: "ordered, unique, reliable".to_owned(),
                result: CheckResult::Undecided { reason },
                stats: Vec::new(),
            }
        }
    };
    let invalid = streams::invalid_event(ops, &streams);
    let diverged = check_each(&|name, (_, stream)| streams::check_final_state(ops, name, stream));
    vec![
        with_stats(ops, &streams, complete),
        verdict("atomic", &splits),
        verdict(
            "previous values",
            &check_each(&|name, (_, stream)| streams::check_previous_values(name, stream)),
        ),
        verdict(
            "events match writes and final state",
            &[Vec::from_iter(invalid), diverged].concat(),
        ),
        check_well_formed(ops),
    ]
}

/// Checks that no event or response was malformed.
fn check_well_formed(ops: &[Op]) -> Verdict {
    let malformed = ops.iter().find_map(|op| match op.outcome.response()? {
        Response::Events { close_reason: Some(reason), .. } if reason.starts_with(MALFORMED) => {
            Some(Violation { reason: reason.clone(), operations: vec![op.id] })
        }
        _ => None,
    });
    let mut verdict = workload::check_well_formed(ops);
    if let Some(violation) = malformed {
        verdict.result = workload::to_result(&[violation]);
    }
    verdict
}

/// Adds statistics, and marks the verdict undecided if there were too few operations.
fn with_stats(
    ops: &[Op],
    streams: &BTreeMap<&str, (u64, Stream<'_>)>,
    mut verdict: Verdict,
) -> Verdict {
    let written =
        ops.iter().filter(|op| matches!(op.outcome.response(), Some(Response::Written { .. })));
    let written = written.count();
    let event = |wanted: fn(&WatchEvent) -> bool| {
        streams.values().flat_map(|(_, stream)| stream).filter(|(event, _)| wanted(event)).count()
    };
    let changes = event(|event| matches!(event, WatchEvent::Change { .. }));
    let closed = ops.iter().filter(|op| {
        matches!(op.outcome.response(), Some(Response::Events { close_reason: Some(_), .. }))
    });
    let mut delays = streams::delays(ops, streams);
    delays.sort_unstable();
    let delay = |index: usize| {
        let micros = delays.get(index).copied().unwrap_or_default();
        format!("{} ms", micros / 1000)
    };
    verdict.stats = vec![
        ("acknowledged changes".to_owned(), written.to_string()),
        ("watches".to_owned(), streams.len().to_string()),
        ("change events".to_owned(), changes.to_string()),
        (
            "progress events".to_owned(),
            event(|event| matches!(event, WatchEvent::Progress { .. })).to_string(),
        ),
        (
            "compaction events".to_owned(),
            event(|t| matches!(t, WatchEvent::Compacted { .. })).to_string(),
        ),
        ("disconnects".to_owned(), closed.count().to_string()),
        ("median delivery latency".to_owned(), delay(delays.len() / 2)),
        ("max delivery latency".to_owned(), delay(delays.len().saturating_sub(1))),
    ];
    if verdict.result == CheckResult::Held && (written < MIN_OPERATIONS || changes < MIN_OPERATIONS)
    {
        let reason = format!("only {written} acknowledged writes and {changes} change events");
        verdict.result = CheckResult::Undecided { reason };
    }
    verdict
}

#[cfg(test)]
mod tests;
