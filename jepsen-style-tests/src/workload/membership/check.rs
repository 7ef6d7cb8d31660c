//! Checkers for the `membership` workload.

use std::path::Path;

use super::{Call, Op, Response, model};
use crate::history::{self, Outcome};
use crate::run::RunDir;
use crate::verdict::{CheckResult, Verdict};
use crate::workload::{self, Violation, availability, register};

/// The message that a removed node must log.
const REMOVED: &str = "was removed from cluster";

pub(super) fn check(dir: &Path) -> anyhow::Result<Vec<Verdict>> {
    let run = RunDir::open(dir);
    let ops: Vec<Op> = history::read_classes(&run.history(), &Call::CLASSES)?;
    let replay = model::replay(&ops);
    let mut verdicts = register::check::check_safety(dir)?;
    verdicts.push(availability::verdict_with_epochs(
        &run,
        &register::check::OP_GROUPS,
        &replay.epochs,
    )?);
    verdicts.push(check_members(&ops, &replay));
    verdicts.push(check_exits(&ops));
    Ok(verdicts)
}

/// Checks that the final members match the acknowledged changes and have identical state.
fn check_members(ops: &[Op], replay: &model::Replay) -> Verdict {
    let mut violations: Vec<Violation> = replay.violation.iter().cloned().collect();
    if violations.is_empty() {
        violations = model::check_final_reports(ops, &replay.final_states);
    }
    let done = |class: &str| {
        ops.iter().filter(|op| op.class == class && op.outcome.response().is_some()).count()
    };
    let mut result = workload::to_result(&violations);
    if result == CheckResult::Held && (done("promote") == 0 || done("members") == 0) {
        result =
            CheckResult::Undecided { reason: "no promotion or no final member list".to_owned() };
    }
    let classes = Call::CLASSES.iter().filter(|class| **class != "members");
    let mut stats: Vec<_> =
        classes.map(|class| (format!("{class}, done"), done(class).to_string())).collect();
    let unknown = ops.iter().filter(|op| matches!(op.outcome, Outcome::Unknown { .. })).count();
    stats.push(("unknown".to_owned(), unknown.to_string()));
    Verdict { checker: "membership matches changes".to_owned(), result, stats }
}

/// Checks that removed nodes exit and log the reason.
fn check_exits(ops: &[Op]) -> Verdict {
    let violations = ops.iter().filter_map(|op| {
        let Call::Exit { id } = &op.call else { return None };
        let reason = match &op.outcome {
            Outcome::Done { response: Response::Exited { log_tail } }
                if log_tail.contains(REMOVED) =>
            {
                return None;
            }
            Outcome::Done { response: Response::Exited { log_tail } } => {
                format!("removed node {id} did not log {REMOVED:?}: {log_tail}")
            }
            _ => format!("removed node {id} is still running"),
        };
        Some(Violation { reason, operations: vec![op.id] })
    });
    let result = workload::to_result(&violations.collect::<Vec<_>>());
    Verdict { checker: "removed nodes exit".to_owned(), result, stats: Vec::new() }
}

#[cfg(test)]
mod tests;
