//! How many files and sockets this process may have open.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the limit to what an administrator allows. Many systems begin with 1,024 for the sake of
/// programs that use `select`; a control plane holds a socket for each proxy.
pub(crate) fn raise() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current == maximum {
        return;
    }
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

/// As many connections as one listener may take. A process has at most five listeners, one of which may be
/// [`most_connections`]' own: an eighth of its files is always left to its data folder and to the connections that
/// it makes itself.
pub(crate) fn connections(wanted: usize) -> usize {
    part(wanted, 1)
}

/// The same for the one listener that the process is there for.
pub(crate) fn most_connections(wanted: usize) -> usize {
    part(wanted, 10)
}

/// At most so many sixteenths of the files that the process may open.
fn part(wanted: usize, sixteenths: u64) -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let files = limit / 16 * sixteenths;
    wanted.min(usize::try_from(files).unwrap_or(usize::MAX)).max(1)
}
