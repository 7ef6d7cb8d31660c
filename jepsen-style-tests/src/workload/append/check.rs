//! Checkers for the `append` workload.

use std::path::Path;

use super::cycle::{self, Cycle};
use super::graph::{Dependency, graph};
use super::lists::{self, Committed};
use super::{CLASSES, COMMIT, Op, READ, Response};
use crate::history::{self, Outcome};
use crate::run::RunDir;
use crate::verdict::{CheckResult, Verdict};
use crate::workload::{self, Violation, availability};

/// With fewer transactions or reads, the result is undecided.
const MIN_OPERATIONS: usize = 20;

pub(super) fn check(dir: &Path) -> anyhow::Result<Vec<Verdict>> {
    let dir = RunDir::open(dir);
    let ops: Vec<Op> = history::read_classes(&dir.history(), &CLASSES)?;
    let groups: [(&str, &[&str]); 2] = [("read", &[READ]), ("transaction", &[COMMIT])];
    let available = availability::verdict(&dir, &groups)?;
    Ok(vec![serializable(&ops), workload::check_well_formed(&ops), available])
}

fn serializable(ops: &[Op]) -> Verdict {
    let committed = lists::committed(ops);
    let (violation, edges) =
        match lists::find_invalid_value(ops).map_or_else(|| lists::orders(&committed), Err) {
            Err(violation) => (Some(violation), 0),
            Ok(orders) => {
                let graph = graph(&committed, &orders);
                let edges = graph.iter().map(Vec::len).sum();
                (cycle::shortest(&graph).map(|cycle| describe_cycle(&committed, &cycle)), edges)
            }
        };
    let count = |wanted: fn(&Op) -> bool| ops.iter().filter(|op| wanted(op)).count();
    let applied = count(|op| matches!(op.outcome.response(), Some(Response::Applied { .. })));
    let reads = count(|op| matches!(op.outcome.response(), Some(Response::Lists { .. })));
    let mut result = workload::to_result(violation.as_slice());
    if result == CheckResult::Held && (applied < MIN_OPERATIONS || reads < MIN_OPERATIONS) {
        let reason = format!("only {applied} transactions and {reads} reads succeeded");
        result = CheckResult::Undecided { reason };
    }
    let mismatched = count(|op| matches!(op.outcome.response(), Some(Response::Mismatch)));
    let stats = vec![
        ("transactions applied".to_owned(), applied.to_string()),
        (
            "unknown outcomes".to_owned(),
            count(|op| matches!(op.outcome, Outcome::Unknown { .. })).to_string(),
        ),
        ("conflicts".to_owned(), mismatched.to_string()),
        ("reads".to_owned(), reads.to_string()),
        ("dependencies".to_owned(), edges.to_string()),
    ];
    Verdict { checker: "strictly serializable".to_owned(), result, stats }
}

fn describe_cycle(committed: &[Committed<'_>], cycle: &Cycle) -> Violation {
    let id = |index: usize| committed[index].op.id;
    let steps: Vec<String> = cycle
        .iter()
        .map(|(from, edge)| {
            let (from, to, key) = (id(*from), id(edge.to), &edge.key);
            match edge.kind {
                Dependency::WriteWrite => format!("#{to} appended to {key} directly after #{from}"),
                Dependency::WriteRead => format!("#{to} read the append to {key} by #{from}"),
                Dependency::ReadWrite => {
                    format!("#{from} read {key} before the append by #{to}")
                }
                Dependency::RealTime => format!("#{to} began after #{from} was acknowledged"),
            }
        })
        .collect();
    let reason = format!("{}: dependency cycle: {}", cycle::name(cycle), steps.join(", and "));
    Violation { reason, operations: cycle.iter().map(|(from, _)| id(*from)).collect() }
}

#[cfg(test)]
mod tests;
