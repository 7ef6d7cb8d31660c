//! Command failures and their exit codes.

use std::fmt;

/// The exit code of a failed command. Code 2 matches clap's usage errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Exit {
    /// The reader closed standard output. Not an error.
    BrokenPipe = 0,
    /// The request was rejected, the input was invalid, or a resource was not found.
    Failed = 1,
    Usage = 2,
    /// No server was reachable or able to serve the request. Nothing was changed.
    Unavailable = 3,
    /// A write may or may not have happened.
    OutcomeUnknown = 4,
    /// A write was committed but has not fully propagated.
    Lagging = 5,
    /// A proxy, replica or zone is not responding, so propagation is unconfirmed.
    Unconfirmed = 6,
}

/// A failed command.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    /// User-facing description of the problem and how to fix it.
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, message: message.into() }
    }

    pub(crate) fn error(message: impl Into<String>) -> Self {
        Self::new(Exit::Failed, message)
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        match error.downcast::<Self>() {
            Ok(failure) => failure,
            Err(error) => Self::error(format_chain(&error)),
        }
    }
}

/// Formats an error chain, skipping causes that the preceding message already contains.
fn format_chain(error: &anyhow::Error) -> String {
    let mut messages: Vec<String> = Vec::new();
    for cause in error.chain().map(ToString::to_string) {
        if messages.last().is_none_or(|previous| !previous.contains(&cause)) {
            messages.push(cause);
        }
    }
    messages.join(": ")
}

#[cfg(test)]
mod tests {
    use anyhow::Context as _;

    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("failed to sync /data/1.wal: {source}. Check the disk")]
    struct SyncError {
        source: std::io::Error,
    }

    #[test]
    fn does_not_repeat_causes() {
        let inner = SyncError { source: std::io::Error::other("no such device") };
        let error = Err::<(), _>(inner).context("the log failed").unwrap_err();
        let message = Failure::from(error).message;
        assert_eq!(
            message,
            "the log failed: failed to sync /data/1.wal: no such device. Check the disk"
        );
    }
}
