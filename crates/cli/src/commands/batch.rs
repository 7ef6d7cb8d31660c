//! Splitting of large changes into multiple transactions, with progress reporting.

use higuma_model::{MAX_OPERATIONS, MAX_TRANSACTION_BYTES};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::failure::Failure;

/// Minimum number of operations for which a progress bar is shown.
const MIN_PROGRESS_OPERATIONS: usize = 20;

/// Splits operations into as few transactions as the limits allow, preserving order.
pub(super) fn split<T>(operations: &[T], size: impl Fn(&T) -> usize) -> Vec<&[T]> {
    let mut batches = Vec::new();
    let (mut start, mut bytes) = (0, 0);
    for (index, operation) in operations.iter().enumerate() {
        let size = size(operation);
        let full = index - start == MAX_OPERATIONS || bytes + size > MAX_TRANSACTION_BYTES;
        if full && index > start {
            batches.push(&operations[start..index]);
            (start, bytes) = (index, 0);
        }
        bytes += size;
    }
    batches.push(&operations[start..]);
    batches
}

/// Returns a progress bar that is drawn on stderr if it is a terminal.
pub(super) fn progress(operations: usize) -> ProgressBar {
    if operations < MIN_PROGRESS_OPERATIONS {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::with_draw_target(Some(operations as u64), ProgressDrawTarget::stderr());
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len}, {eta} left");
    bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

/// Adds the number of applied and unsent operations to the failure of a batch.
pub(super) fn partial_failure(
    failure: Failure,
    applied: usize,
    batch_size: usize,
    total: usize,
) -> Failure {
    let remaining = total - applied - batch_size;
    let message = format!(
        "{}\n{applied} of {total} changes were applied, {batch_size} were in the failed \
         transaction, and {remaining} were not sent. Run the command again to resume.",
        failure.message
    );
    Failure { message, ..failure }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_failure_reports_progress() {
        let failure = partial_failure(Failure::error("store is full"), 256, 128, 430);
        assert_eq!(
            failure.message,
            "store is full\n256 of 430 changes were applied, 128 were in the failed \
             transaction, and 46 were not sent. Run the command again to resume."
        );
    }
}
