//! File descriptor limits.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft limit to the hard limit. Many systems default to 1,024 for compatibility with
/// `select`, but a control plane holds one socket per proxy.
pub(crate) fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current == maximum {
        return;
    }
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
}

/// Returns the connection limit of a listener. A process has at most five listeners, including one
/// that uses [`primary_connection_limit`], which leaves an eighth of its descriptors for data files
/// and outbound connections.
pub(crate) fn connection_limit(requested: usize) -> usize {
    cap(requested, 1)
}

/// Returns the connection limit of the process's primary listener.
pub(crate) fn primary_connection_limit(requested: usize) -> usize {
    cap(requested, 10)
}

/// Caps `requested` at the given number of sixteenths of the descriptor limit.
fn cap(requested: usize, sixteenths: u64) -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let files = limit / 16 * sixteenths;
    requested.min(usize::try_from(files).unwrap_or(usize::MAX)).max(1)
}
