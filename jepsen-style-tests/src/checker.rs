//! Entry point for the workload's checkers and those common to all runs.

use crate::nemesis;
use crate::run::RunDir;
use crate::verdict::{CheckResult, Verdict};
use crate::workload::{Workload, recovery, slow_disk};

/// Returns all verdicts for a run. A workload that cannot read its input is undecided.
pub(crate) fn check_run(workload: &dyn Workload, dir: &RunDir) -> anyhow::Result<Vec<Verdict>> {
    let mut verdicts = match workload.check(dir.path()) {
        Ok(verdicts) => verdicts,
        Err(error) => vec![Verdict {
            checker: workload.name().to_owned(),
            result: CheckResult::Undecided { reason: format!("{error:#}") },
            stats: Vec::new(),
        }],
    };
    verdicts.push(recovery::verdict(dir.path())?);
    verdicts.push(recovery::check_alive(dir.path())?);
    verdicts.extend(slow_disk::verdict(dir)?);
    verdicts.extend(nemesis::check_fail_stops(&dir.faults()?));
    Ok(verdicts)
}
