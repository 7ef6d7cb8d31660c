//! Checkers for the `set` workload.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::{Call, Op, Response};
use crate::history::{self, Outcome};
use crate::run::RunDir;
use crate::verdict::{CheckResult, Verdict};
use crate::workload::availability;

/// With fewer additions, the result is undecided.
const MIN_ADDITIONS: usize = 20;

pub(super) fn check(dir: &Path) -> anyhow::Result<Vec<Verdict>> {
    let dir = RunDir::open(dir);
    let ops: Vec<Op> = history::read_classes(&dir.history(), &["add", "remove", "list"])?;
    Ok(vec![check_set(&ops), availability::verdict(&dir, &[("write", &["add", "remove"])])?])
}

/// The elements that must be present or absent.
#[derive(Default)]
struct Expected<'a> {
    /// Each element maps to the operation that determined its state.
    present: BTreeMap<&'a str, u64>,
    removed: BTreeMap<&'a str, u64>,
    rejected: BTreeMap<&'a str, u64>,
    attempted: BTreeSet<&'a str>,
    unknown: usize,
}

fn expected(ops: &[Op]) -> Expected<'_> {
    let mut expected = Expected::default();
    // A client removes only acknowledged elements, so each addition precedes its removal.
    for op in ops {
        match (&op.call, &op.outcome) {
            (Call::Add { element }, outcome) => {
                expected.attempted.insert(element);
                match outcome {
                    Outcome::Done { .. } => drop(expected.present.insert(element, op.id)),
                    Outcome::Rejected { .. } => drop(expected.rejected.insert(element, op.id)),
                    Outcome::Unknown { .. } => expected.unknown += 1,
                }
            }
            (Call::Remove { element }, Outcome::Done { .. }) => {
                expected.present.remove(element.as_str());
                expected.removed.insert(element, op.id);
            }
            (Call::Remove { element }, Outcome::Unknown { .. }) => {
                expected.present.remove(element.as_str());
                expected.unknown += 1;
            }
            (Call::Remove { .. }, Outcome::Rejected { .. }) | (Call::List, _) => {}
        }
    }
    expected
}

fn check_set(ops: &[Op]) -> Verdict {
    let expected = expected(ops);
    let mut violations: Vec<(String, Vec<u64>)> = Vec::new();
    let mut listed = 0;
    let mut list_errors = Vec::new();
    for op in ops {
        match (&op.call, &op.outcome) {
            (Call::List, Outcome::Done { response: Response::Listed { elements } }) => {
                listed += 1;
                violations.extend(differences(&expected, op, elements));
            }
            (Call::List, Outcome::Rejected { reason } | Outcome::Unknown { reason }) => {
                list_errors.push(reason.as_str());
            }
            _ => {}
        }
    }
    let added = expected.present.len() + expected.removed.len();
    let result = match violations.first() {
        Some((_, operations)) => {
            let reason: Vec<&str> = violations.iter().map(|(reason, _)| reason.as_str()).collect();
            CheckResult::Violated { reason: reason.join(". "), operations: operations.clone() }
        }
        None if listed == 0 || !list_errors.is_empty() => {
            let reason = format!("{listed} nodes listed; {}", list_errors.join("; "));
            CheckResult::Undecided { reason }
        }
        None if added < MIN_ADDITIONS => {
            CheckResult::Undecided { reason: format!("only {added} additions were acknowledged") }
        }
        None => CheckResult::Held,
    };
    let stats = vec![
        ("acknowledged additions".to_owned(), added.to_string()),
        ("acknowledged removals".to_owned(), expected.removed.len().to_string()),
        ("rejected additions".to_owned(), expected.rejected.len().to_string()),
        ("unknown".to_owned(), expected.unknown.to_string()),
        ("final listings".to_owned(), listed.to_string()),
    ];
    Verdict { checker: "no lost writes".to_owned(), result, stats }
}

/// Returns the violations in one node's listing, with their operations.
fn differences(expected: &Expected<'_>, list: &Op, elements: &[String]) -> Vec<(String, Vec<u64>)> {
    let listed: BTreeSet<&str> = elements.iter().map(String::as_str).collect();
    let node = &list.node;
    let mut violations = Vec::new();
    let mut report = |problem: &str, offenders: Vec<(&str, Option<u64>)>| {
        if let Some((name, id)) = offenders.first() {
            let more = match offenders.len() {
                1 => String::new(),
                count => format!(" and {} more", count - 1),
            };
            let operations = id.iter().copied().chain([list.id]).collect();
            violations.push((format!("{node}: {name}{more} {problem}"), operations));
        }
    };
    let select = |map: &BTreeMap<&'_ str, u64>, wanted: bool| -> Vec<(String, Option<u64>)> {
        map.iter()
            .filter(|(name, _)| listed.contains(*name) == wanted)
            .map(|(name, id)| ((*name).to_owned(), Some(*id)))
            .collect()
    };
    for (problem, offenders) in [
        ("acknowledged but lost", select(&expected.present, false)),
        ("removed but present", select(&expected.removed, true)),
        ("rejected but present", select(&expected.rejected, true)),
    ] {
        report(problem, offenders.iter().map(|(name, id)| (name.as_str(), *id)).collect());
    }
    let unexpected = listed.iter().filter(|name| !expected.attempted.contains(**name));
    report("present but never added", unexpected.map(|name| (*name, None)).collect());
    if listed.len() < elements.len() {
        let duplicates = elements.len() - listed.len();
        violations.push((format!("{node}: {duplicates} duplicate elements"), vec![list.id]));
    }
    violations
}

#[cfg(test)]
mod tests;
