//! On-demand consistency check. The receiver sends digests, and the sender repairs any differences.

use super::Sender;
use super::contents::Diff;
use super::phase::Phase;

/// The result of comparing a receiver's actual and expected resources. Differences were repaired.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ComparisonResult {
    /// Number of expected resources.
    pub resources: usize,
    /// Number of missing, modified and unexpected resources.
    pub differing: usize,
    /// Description of the first difference.
    pub first: Option<String>,
}

/// State of a comparison.
#[derive(Debug, Default)]
pub(super) enum Comparison {
    #[default]
    None,
    Requested,
    InProgress,
    Done(ComparisonResult),
}

impl Comparison {
    pub(super) fn is_in_progress(&self) -> bool {
        matches!(self, Self::InProgress)
    }

    /// Starts a requested comparison. Returns whether there was one.
    pub(super) fn start_if_requested(&mut self) -> bool {
        let requested = matches!(self, Self::Requested);
        if requested {
            *self = Self::InProgress;
        }
        requested
    }
}

impl Sender {
    /// Requests a comparison. [`take_comparison`](Self::take_comparison) returns the result.
    pub fn compare(&mut self) {
        self.comparison = Comparison::Requested;
    }

    /// Takes the comparison result once the receiver has applied all repairs.
    pub fn take_comparison(&mut self) -> Option<ComparisonResult> {
        let is_streaming = matches!(self.phase, Phase::Streaming { .. });
        match std::mem::take(&mut self.comparison) {
            Comparison::Done(result) if is_streaming => Some(result),
            other => {
                self.comparison = other;
                None
            }
        }
    }

    /// Records the result if a comparison is in progress. The receiver took its inventory at version
    /// `at`, so later changes are not differences.
    pub(super) fn record_comparison(&mut self, diff: &Diff, at: u64) {
        if !self.comparison.is_in_progress() {
            return;
        }

        let later = match self.snapshot.changes_since(at) {
            Ok(changes) => self.scope().incremental_diff(&self.snapshot, &changes, None),
            Err(_) => Diff::default(),
        };
        let differences = diff.without(&later);
        self.comparison = Comparison::Done(ComparisonResult {
            resources: self.scope().count(&self.snapshot),
            differing: differences.len(),
            first: differences.first(),
        });
    }
}
