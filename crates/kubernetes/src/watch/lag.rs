//! What is known about the delay of the watches. All namespaces share a watch, so one can delay it for the others.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// Catching up normally takes milliseconds.
const SLOW_CATCH_UP: Duration = Duration::from_secs(3);
/// How long a watch must fail or be behind to be reported.
const REPORT_AFTER: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Lags {
    /// The watches that have failed since their last complete list, by kind.
    failures: BTreeMap<String, Failure>,
    /// When the [catch-up](super::Watcher::catch_up) in progress began.
    pub(super) catching_up_since: Option<Instant>,
    /// Why the API server refused the last probe.
    pub(super) probe_refusal: Option<String>,
}

struct Failure {
    since: Instant,
    last_error: String,
}

impl Lags {
    pub(super) fn record_failure(&mut self, kind: &str, last_error: String) {
        let since = self.failures.get(kind).map_or_else(Instant::now, |failure| failure.since);
        self.failures.insert(kind.to_owned(), Failure { since, last_error });
    }

    pub(super) fn clear_failure(&mut self, kind: &str) {
        self.failures.remove(kind);
    }

    pub(super) fn is_behind(&self) -> bool {
        self.catching_up_since.is_some_and(|since| since.elapsed() >= SLOW_CATCH_UP)
    }

    pub(super) fn problem(&self) -> Option<String> {
        self.lasting_failure().or_else(|| self.lasting_delay()).or_else(|| {
            let refusal = self.probe_refusal.as_ref()?;
            Some(format!(
                "it cannot tell whether its watch of pods and Services is current, so it may confirm a change too early. \
                 Restore the Role of its Helm chart: {refusal}"
            ))
        })
    }

    fn lasting_failure(&self) -> Option<String> {
        let mut lasting =
            self.failures.iter().filter(|(_, failure)| failure.since.elapsed() >= REPORT_AFTER);
        let (kind, failure) = lasting.next()?;
        let others = match lasting.count() {
            0 => String::new(),
            count => format!(" and {count} more kinds"),
        };
        Some(format!(
            "it cannot watch {kind}{others} on Kubernetes, and misses their changes: {}",
            failure.last_error
        ))
    }

    fn lasting_delay(&self) -> Option<String> {
        let delay = self.catching_up_since?.elapsed();
        (delay >= REPORT_AFTER).then(|| {
            format!(
                "its watch of pods or Services on Kubernetes is at least {} s behind: look for large objects that \
                 change often, or an overloaded API server",
                delay.as_secs()
            )
        })
    }
}
