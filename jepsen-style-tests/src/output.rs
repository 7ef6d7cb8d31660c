//! Terminal output: results go to stdout, diagnostics to stderr.

use std::io::{self, Write as _};

use crate::verdict::{CheckResult, RunStatus, Verdict};

/// Prints to stdout. Ignores write errors, since the exit code also carries the result.
pub(crate) fn print(text: impl AsRef<str>) {
    let _ = writeln!(io::stdout().lock(), "{}", text.as_ref());
}

/// Prints a diagnostic to stderr.
pub(crate) fn note(text: impl AsRef<str>) {
    let _ = writeln!(io::stderr().lock(), "{}", text.as_ref());
}

/// Prints each verdict, followed by its details.
pub(crate) fn verdicts(verdicts: &[Verdict], failures: &[String], status: RunStatus) {
    for verdict in verdicts {
        let (label, reason) = match &verdict.result {
            CheckResult::Held => ("held", None),
            CheckResult::Violated { reason, operations } => {
                ("VIOLATED", Some(format!("{reason} (operations {operations:?})")))
            }
            CheckResult::Undecided { reason } => ("undecided", Some(reason.clone())),
        };
        print(format!("{label:>9}  {}", verdict.checker));
        for (name, value) in &verdict.stats {
            print(format!("           {name}: {value}"));
        }
        if let Some(reason) = reason {
            print(format!("           {reason}"));
        }
    }
    for failure in failures {
        print(format!("  HARNESS  {failure}"));
    }
    print(match status {
        RunStatus::Held => "All checks passed.",
        RunStatus::Violated => "A property was violated.",
        RunStatus::HarnessFailed => "The harness failed; the run is inconclusive.",
        RunStatus::Undecided => "Undecided.",
    });
}
