//! The time that a proxy reports. It is used to warn of clock skew and to decide when to replace that proxy's
//! certificate, never to compute a certificate's validity or to verify a token.

use std::time::Duration;

use higuma_model::Timestamp;
use higuma_serve::axum::http::HeaderMap;
use tokio::time::Instant;

use crate::zone::now;

/// Request header with the agent's time in Unix milliseconds.
const HEADER: &str = "higuma-time";

/// Smaller differences are not reported: certificates tolerate an hour.
const REPORTED_SKEW_MINUTES: u64 = 5;

/// An agent with inbounds reports every 10 s.
const STALE_AFTER: Duration = Duration::from_secs(45);

/// One reading of a proxy's clock. A more recent reading compares greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProxyClock {
    received: Instant,
    millis: i64,
    /// The control plane's time when the reading was received.
    local: Timestamp,
}

impl ProxyClock {
    pub(super) fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let millis = headers.get(HEADER)?.to_str().ok()?.parse().ok()?;
        Some(Self { received: Instant::now(), millis, local: now() })
    }

    /// Returns the proxy's current time. A jump of this host's wall clock does not affect it.
    pub(super) fn now(self) -> Timestamp {
        let elapsed = i64::try_from(self.received.elapsed().as_millis()).unwrap_or(i64::MAX);
        Timestamp(self.millis.saturating_add(elapsed))
    }

    /// Returns whether this host's wall clock has jumped since the reading. If so, the proxy's may
    /// have too.
    pub(super) fn predates_jump(self, now: Timestamp) -> bool {
        Self { millis: self.local.0, ..self }.skew(now).is_some()
    }

    pub(super) fn is_stale(self) -> bool {
        self.received.elapsed() > STALE_AFTER
    }

    /// Returns a warning if the proxy's clock differs from the control plane's time `now`.
    pub(super) fn skew(self, now: Timestamp) -> Option<String> {
        let proxy_now = self.now();
        let minutes = proxy_now.0.abs_diff(now.0).saturating_add(30_000) / 60_000;
        let direction = if proxy_now > now { "ahead of" } else { "behind" };
        (minutes >= REPORTED_SKEW_MINUTES).then(|| {
            format!(
                "clock skew: the proxy's clock is {minutes} minutes {direction} the control \
                 plane's; synchronize both clocks"
            )
        })
    }
}
