//! Checker verdicts and the overall run status. Verdicts are kept distinct from operation outcomes
//! (`history`) and from harness failures.

use std::process::ExitCode;

use serde::{Deserialize, Serialize};

/// The result of one checker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Verdict {
    /// The checker's name, such as `linearizable`.
    pub(crate) checker: String,
    pub(crate) result: CheckResult,
    /// Statistics to display, as pairs of name and formatted value.
    pub(crate) stats: Vec<(String, String)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
pub(crate) enum CheckResult {
    Held,
    Violated {
        /// Description of the observed and the expected behavior.
        reason: String,
        /// IDs of a minimal set of operations that demonstrates the violation.
        operations: Vec<u64>,
    },
    /// Too few operations completed, or the check exceeded its budget.
    Undecided {
        reason: String,
    },
}

impl CheckResult {
    /// Combines two results, keeping the more severe one, or the first if they are equally severe.
    pub(crate) fn and(self, other: Self) -> Self {
        match (&self, &other) {
            (Self::Held, _) | (Self::Undecided { .. }, Self::Violated { .. }) => other,
            _ => self,
        }
    }
}

/// The overall result of a run, ordered by severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RunStatus {
    /// All checks passed.
    Held,
    /// A checker could not decide, and none found a violation.
    Undecided,
    /// The harness failed to install or heal a fault, start the cluster or write a file. The run is
    /// inconclusive.
    HarnessFailed,
    /// A property of Higuma was violated.
    Violated,
}

impl RunStatus {
    pub(crate) fn from_verdicts(verdicts: &[Verdict], harness_failures: usize) -> Self {
        let any =
            |predicate: fn(&CheckResult) -> bool| verdicts.iter().any(|v| predicate(&v.result));
        if any(|result| matches!(result, CheckResult::Violated { .. })) {
            Self::Violated
        } else if harness_failures > 0 {
            Self::HarnessFailed
        } else if verdicts.is_empty() || any(|f| matches!(f, CheckResult::Undecided { .. })) {
            Self::Undecided
        } else {
            Self::Held
        }
    }

    /// Returns the process exit code. 2 is reserved for usage errors.
    pub(crate) fn exit_code(self) -> ExitCode {
        ExitCode::from(match self {
            Self::Held => 0,
            Self::Violated => 1,
            Self::HarnessFailed => 3,
            Self::Undecided => 4,
        })
    }
}
