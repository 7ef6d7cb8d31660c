//! How far each watch is behind the API server. All namespaces share a watch, so one can delay it for the others.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// A watch that is this far behind confirms no change. One that keeps up measures about a second while it is busy.
const MAX_LAG: Duration = Duration::from_secs(3);
/// How far a watch must be behind to be reported.
const REPORT_AFTER: Duration = Duration::from_secs(10);

/// The watches that are not known to have all changes, by kind.
#[derive(Default)]
pub(super) struct Lags(BTreeMap<String, Lag>);

struct Lag {
    /// Changes after this time may be missing.
    since: Instant,
    /// Set from a failure until the next complete list.
    last_error: Option<String>,
}

impl Lags {
    /// Records that changes may be missing from now on, unless earlier ones already are.
    pub(super) fn begin(&mut self, kind: &str) {
        if !self.0.contains_key(kind) {
            self.advance(kind, Instant::now());
        }
    }

    pub(super) fn fail(&mut self, kind: &str, error: String) {
        let since = self.0.get(kind).map_or_else(Instant::now, |lag| lag.since);
        self.0.insert(kind.to_owned(), Lag { since, last_error: Some(error) });
    }

    /// Records that all changes before `time` have arrived.
    pub(super) fn advance(&mut self, kind: &str, time: Instant) {
        self.0.insert(kind.to_owned(), Lag { since: time, last_error: None });
    }

    /// Records that all changes have arrived.
    pub(super) fn end(&mut self, kind: &str) {
        self.0.remove(kind);
    }

    pub(super) fn is_behind(&self, kind: &str) -> bool {
        let Some(lag) = self.0.get(kind) else { return false };
        lag.last_error.is_some() || lag.since.elapsed() >= MAX_LAG
    }

    /// Describes the kinds whose changes have not arrived for a long time, if there are any.
    pub(super) fn problem(&self) -> Option<String> {
        let mut lasting = self.0.iter().filter(|(_, lag)| lag.since.elapsed() >= REPORT_AFTER);
        let (kind, lag) = lasting.next()?;
        let kinds = match lasting.count() {
            0 => kind.clone(),
            count => format!("{kind} and {count} more kinds"),
        };
        Some(match &lag.last_error {
            Some(error) => {
                format!("it cannot watch {kinds} on Kubernetes, and misses their changes: {error}")
            }
            None => format!(
                "its watch of {kinds} on Kubernetes is {} s behind: look for large objects that change often, \
                 or an overloaded API server",
                lag.since.elapsed().as_secs()
            ),
        })
    }
}
