//! Checkers for the `transaction` workload.

use std::path::Path;

use super::outcomes::{self, TxnRecord, TxnRecords};
use super::{CLASSES, Op, READ, READ_ALL, RETRY, Response, STAMP, TRANSFER, reads};
use crate::history::{self, Outcome};
use crate::run::RunDir;
use crate::verdict::{CheckResult, Verdict};
use crate::workload::{self, Violation, availability};

/// With fewer transactions or reads, the result is undecided.
const MIN_OPERATIONS: usize = 20;

pub(super) fn check(dir: &Path) -> anyhow::Result<Vec<Verdict>> {
    let dir = RunDir::open(dir);
    let ops: Vec<Op> = history::read_classes(&dir.history(), &CLASSES)?;
    let mut verdicts = check_safety(&ops);
    let groups: [(&str, &[&str]); 2] =
        [("read", &[READ, READ_ALL]), ("transaction", &[TRANSFER, STAMP, RETRY])];
    verdicts.push(availability::verdict(&dir, &groups)?);
    Ok(verdicts)
}

fn check_safety(ops: &[Op]) -> Vec<Verdict> {
    let txns = outcomes::by_token(ops);
    let verdict = |checker: &str, violations: Vec<Option<Violation>>| {
        let violations: Vec<Violation> = violations.into_iter().flatten().collect();
        let result = workload::to_result(&violations);
        Verdict { checker: checker.to_owned(), result, stats: Vec::new() }
    };
    vec![
        with_stats(ops, &txns, verdict("applied once", vec![outcomes::check_applied_once(&txns)])),
        verdict(
            "atomic",
            vec![reads::check_atomicity(ops, &txns), reads::invalid_read(ops, &txns)],
        ),
        verdict("constant total", vec![reads::check_total(ops)]),
        verdict(
            "consistent versions",
            vec![
                reads::lost_write(ops, &txns),
                reads::lost_update(&txns),
                reads::version_regression(ops),
            ],
        ),
        workload::check_well_formed(ops),
    ]
}

/// Adds statistics, and marks the verdict undecided if there were too few operations.
fn with_stats(ops: &[Op], txns: &TxnRecords<'_>, mut verdict: Verdict) -> Verdict {
    let reads =
        ops.iter().filter(|op| matches!(op.outcome.response(), Some(Response::All { .. }))).count();
    let committed = txns.values().filter(|txn| txn.applied.is_some()).count();
    let count = |wanted: fn(&Op) -> bool| ops.iter().filter(|op| wanted(op)).count().to_string();
    let aborted = |txn: &&TxnRecord<'_>| txn.applied.is_none() && txn.abort_reason().is_some();
    let aborted = txns.values().filter(aborted).count();
    verdict.stats = vec![
        ("transactions applied".to_owned(), committed.to_string()),
        ("not applied".to_owned(), aborted.to_string()),
        ("outcome unknown".to_owned(), (txns.len() - committed - aborted).to_string()),
        ("retries".to_owned(), count(|op| op.class == RETRY)),
        (
            "retries replayed".to_owned(),
            count(|op| {
                matches!(op.outcome.response(), Some(Response::Applied { replayed: true, .. }))
            }),
        ),
        (
            "unknown on first attempt".to_owned(),
            count(|op| op.class != RETRY && matches!(op.outcome, Outcome::Unknown { .. })),
        ),
        ("full reads".to_owned(), reads.to_string()),
    ];
    if verdict.result == CheckResult::Held && (committed < MIN_OPERATIONS || reads < MIN_OPERATIONS)
    {
        let reason = format!("only {committed} transactions and {reads} reads succeeded");
        verdict.result = CheckResult::Undecided { reason };
    }
    verdict
}

#[cfg(test)]
mod tests;
