//! What is more than one transaction takes: cut into several, and how far they are.

use higuma_model::{MAX_OPERATIONS, MAX_TRANSACTION_BYTES};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::failure::Failure;

/// From how many operations on a progress bar tells something.
const LARGE_SET: usize = 20;

/// Cuts operations into transactions, in order, as few as the bounds allow.
pub(super) fn cut<T>(operations: &[T], size: impl Fn(&T) -> usize) -> Vec<&[T]> {
    let mut batches = Vec::new();
    let (mut from, mut bytes) = (0, 0);
    for (at, operation) in operations.iter().enumerate() {
        let size = size(operation);
        let full = at - from == MAX_OPERATIONS || bytes + size > MAX_TRANSACTION_BYTES;
        if full && at > from {
            batches.push(&operations[from..at]);
            (from, bytes) = (at, 0);
        }
        bytes += size;
    }
    batches.push(&operations[from..]);
    batches
}

/// On stderr, and only on a terminal.
pub(super) fn progress(operations: usize) -> ProgressBar {
    if operations < LARGE_SET {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::with_draw_target(Some(operations as u64), ProgressDrawTarget::stderr());
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len}, {eta} left");
    bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

/// Why a transaction of `here` operations failed, and what became of the others of `total`.
pub(super) fn broke_off(why: Failure, done: usize, here: usize, total: usize) -> Failure {
    let left = total - done - here;
    let message = format!(
        "{}\n{done} of {total} were applied before this transaction of {here}; {left} after it were \
         not sent. The same command again goes on.",
        why.message
    );
    Failure { message, ..why }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_said_how_far_the_transactions_came() {
        let why = broke_off(Failure::refused("it is full"), 256, 128, 430);
        assert_eq!(
            why.message,
            "it is full\n256 of 430 were applied before this transaction of 128; 46 after it were not \
             sent. The same command again goes on."
        );
    }
}
