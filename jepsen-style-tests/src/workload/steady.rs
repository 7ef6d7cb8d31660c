//! Checks that distance and slow disks alone fail no request.

use crate::cluster::Environment;
use crate::history::{self, Micros, Operation, Outcome};
use crate::nemesis;
use crate::run::RunDir;
use crate::verdict::{CheckResult, Verdict};
use crate::workload::recovery;

/// With fewer operations, the result is undecided.
const MIN_OPERATIONS: usize = 20;

/// Checks the operations of `classes` that ended before the first fault. Returns `None` in the local
/// environment, where the faults start at once.
pub(super) fn verdict(dir: &RunDir, classes: &[&str]) -> anyhow::Result<Option<Verdict>> {
    if nemesis::environment(&dir.record()?.nemesis) == Environment::Local {
        return Ok(None);
    }

    let first_fault = dir.faults()?.first().map_or(Micros::MAX, |event| event.installing);
    let mut ops: Vec<Operation> = history::read_classes(&dir.history(), classes)?;
    ops.retain(|op| op.end < first_fault);

    let mut result = check(&ops);
    if let CheckResult::Violated { reason, .. } = &result
        && let Some(load) = recovery::overload(dir)?
    {
        result = CheckResult::Undecided { reason: format!("{reason}, but with {load}") };
    }

    let slowest = ops.iter().map(|op| op.end - op.start).max().unwrap_or_default();
    let stats = vec![
        ("operations".to_owned(), ops.len().to_string()),
        ("slowest".to_owned(), format!("{} ms", slowest / 1000)),
    ];
    Ok(Some(Verdict { checker: "no errors without faults".to_owned(), result, stats }))
}

fn check(ops: &[Operation]) -> CheckResult {
    for op in ops {
        if let Outcome::Rejected { reason } | Outcome::Unknown { reason } = &op.outcome {
            let reason = format!("a {} at {} failed before any fault: {reason}", op.class, op.node);
            return CheckResult::Violated { reason, operations: vec![op.id] };
        }
    }

    if ops.len() < MIN_OPERATIONS {
        let reason = format!("only {} operations ended before the first fault", ops.len());
        return CheckResult::Undecided { reason };
    }
    CheckResult::Held
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn one_failure_is_a_violation() {
        let success = Operation {
            id: 0,
            client: "global-1/1".to_owned(),
            node: "global-1".to_owned(),
            class: "write".to_owned(),
            start: 0,
            end: 1,
            call: Value::Null,
            outcome: Outcome::Done { response: Value::Null },
        };
        let mut ops = vec![success; MIN_OPERATIONS];
        assert_eq!(check(&ops), CheckResult::Held);
        assert!(matches!(check(&ops[1..]), CheckResult::Undecided { .. }));

        ops[7].outcome = Outcome::Rejected { reason: "503 no leader".to_owned() };
        assert!(matches!(check(&ops), CheckResult::Violated { .. }));
    }
}
