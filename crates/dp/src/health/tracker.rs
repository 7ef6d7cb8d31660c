//! The state machine for an application's readiness and address.

use std::net::IpAddr;

/// The result of one health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbeResult {
    /// Up on the address that the Dataplane specifies.
    Primary,
    /// Up on the same port of a loopback address.
    Fallback(IpAddr),
    Down,
}

/// A health transition to report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Ready(ProbeResult),
    NotReady,
}

/// The health of one application, derived from its check results.
#[derive(Debug)]
pub(super) struct HealthTracker {
    healthy_threshold: u32,
    unhealthy_threshold: u32,
    /// `None` before the first check.
    ready: Option<bool>,
    /// Consecutive results that contradict `ready`.
    streak: u32,
    /// The last successful result.
    last_success: ProbeResult,
}

impl HealthTracker {
    pub(super) fn new(healthy_threshold: u32, unhealthy_threshold: u32) -> Self {
        let (ready, streak, last_success) = (None, 0, ProbeResult::Down);
        Self { healthy_threshold, unhealthy_threshold, ready, streak, last_success }
    }

    /// Returns whether to check loopback addresses. Once the application has used its primary
    /// address, a loopback listener must be a different process.
    pub(super) fn should_try_fallbacks(&self) -> bool {
        self.last_success != ProbeResult::Primary
    }

    /// Returns where the application was last up, or [`ProbeResult::Down`] if it never was.
    pub(super) fn last_success(&self) -> ProbeResult {
        self.last_success
    }

    pub(super) fn is_ready(&self) -> bool {
        self.ready == Some(true)
    }

    /// Returns the loopback address that the application uses instead of the Dataplane's.
    pub(super) fn fallback_address(&self) -> Option<IpAddr> {
        match self.last_success {
            ProbeResult::Fallback(ip) => Some(ip),
            ProbeResult::Primary | ProbeResult::Down => None,
        }
    }

    /// Records a result. The first one sets the state immediately, and later changes must reach a
    /// threshold.
    pub(super) fn record(&mut self, result: ProbeResult) -> Option<Change> {
        let is_up = result != ProbeResult::Down;
        let moved = is_up && std::mem::replace(&mut self.last_success, result) != result;
        let threshold = if is_up { self.healthy_threshold } else { self.unhealthy_threshold };
        self.streak = if self.ready == Some(is_up) { 0 } else { self.streak + 1 };
        let flipped = self.ready.is_none() || self.streak >= threshold;
        if flipped {
            (self.ready, self.streak) = (Some(is_up), 0);
        }
        match (self.is_ready(), flipped || moved) {
            (_, false) => None,
            (true, true) => Some(Change::Ready(self.last_success)),
            (false, true) => flipped.then_some(Change::NotReady),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const LOCAL: ProbeResult = ProbeResult::Fallback(IpAddr::V4(Ipv4Addr::LOCALHOST));

    #[test]
    fn state_changes_at_thresholds() {
        let mut tracker = HealthTracker::new(2, 3);
        let down = ProbeResult::Down;
        let changes: Vec<_> = [
            ProbeResult::Primary,
            down,
            down,
            ProbeResult::Primary,
            down,
            down,
            down,
            down,
            ProbeResult::Primary,
            down,
            ProbeResult::Primary,
            ProbeResult::Primary,
            ProbeResult::Primary,
        ]
        .into_iter()
        .enumerate()
        .filter_map(|(i, result)| tracker.record(result).map(|change| (i, change)))
        .collect();
        let ready = Change::Ready(ProbeResult::Primary);
        assert_eq!(changes, [(0, ready), (6, Change::NotReady), (11, ready)]);
    }

    #[test]
    fn tries_fallbacks_until_primary_succeeds() {
        let mut tracker = HealthTracker::new(1, 1);
        assert_eq!(tracker.record(ProbeResult::Down), Some(Change::NotReady));
        assert!(tracker.should_try_fallbacks());
        assert_eq!(tracker.record(LOCAL), Some(Change::Ready(LOCAL)));
        assert_eq!(tracker.fallback_address(), Some(Ipv4Addr::LOCALHOST.into()));
        assert_eq!(tracker.record(ProbeResult::Down), Some(Change::NotReady));
        assert!(
            tracker.should_try_fallbacks() && tracker.fallback_address().is_some(),
            "the fallback address is kept"
        );
        tracker.record(LOCAL);
        let primary = ProbeResult::Primary;
        assert_eq!(
            tracker.record(primary),
            Some(Change::Ready(primary)),
            "the Dataplane's address takes precedence"
        );
        assert_eq!((tracker.should_try_fallbacks(), tracker.fallback_address()), (false, None));
    }
}
