//! Limits how fast a proxy's configuration is replaced.
//!
//! Envoy keeps a replaced or removed listener for its whole drain time. An owner that changes its services or producer
//! policies constantly could therefore multiply the memory of all its clients. Changes are limited by a leaky bucket, and
//! new outbounds also wait while Envoy still holds many removed ones, with their routes and clusters.
//!
//! A changed cluster warms until its first health check ends. An owner whose servers do not respond could therefore keep
//! its clients from ever starting, or from confirming a version.
//!
//! The listeners of an ingress, an egress or a starting sidecar wait for all their clusters. An owner that adds clusters
//! faster than Envoy loads them could therefore keep them waiting, so these proxies get one configuration at a time.

use std::collections::VecDeque;
use std::time::Duration;

use higuma_model::Key;
use higuma_xds::{PlanState, ProxyConfig, ProxyKind, World};
use tokio::time::Instant;

use super::ProxyStream;
use crate::view::View;

/// The time in which all of a proxy's outbounds, and [`EXTRA_LISTENERS`] more, can be replaced.
const WINDOW: Duration = Duration::from_secs(15);
/// These take about 7 MB while they drain.
const EXTRA_LISTENERS: usize = 128;
/// How long a configuration waits for the previous one to warm. A producer's health check takes at most a third of this.
const WARMING_TIMEOUT: Duration = Duration::from_secs(60);
/// How long new outbounds wait for Envoy to get to the removal of earlier ones.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Removed outbounds may be one in this many of a proxy's, and [`EXTRA_LISTENERS`] more, before new ones wait.
const OUTBOUNDS_PER_REMOVAL: usize = 8;
/// How long a configuration waits for Envoy to load the previous one.
const LOADING_TIMEOUT: Duration = Duration::from_secs(30);

impl ProxyStream {
    /// Decides whether the `next` plan must wait.
    pub(super) fn start_deferral(&mut self, view: &View, next: &PlanState) -> bool {
        let now = Instant::now();
        let deadline = self.loading_deadline.take().unwrap_or(now + LOADING_TIMEOUT);
        if self.awaits_loading() && now < deadline {
            self.loading_deadline = Some(deadline);
            return true;
        }

        let has_changed = self.record_own_changes(view, next);
        let must_wait = !self.pacer.delay().is_zero()
            || !self.removal_delay().is_zero() && self.plan.lacks_outbounds_of(next);
        if has_changed || !must_wait {
            self.pacer.record_configuration();
            return false;
        }
        true
    }

    /// Returns how long new outbounds must wait.
    fn removal_delay(&self) -> Duration {
        self.pacer.removal_delay(self.session.obsolete_outbounds(), self.plan.outbound_count())
    }

    fn awaits_loading(&self) -> bool {
        let needs_all_clusters = self.proxy.kind != ProxyKind::Sidecar || !self.has_listened;
        needs_all_clusters && self.session.is_loading()
    }

    /// Returns whether the `next` plan has changes that only the proxy's own owners can make. Those bypass the pacer:
    /// clients learn of a new inbound at once, and a passthrough policy denies traffic.
    fn record_own_changes(&mut self, view: &View, next: &PlanState) -> bool {
        let version = |key: &Key| view.snapshot.get(key).map(|resource| resource.version);
        let own_version =
            version(&self.proxy.key).max(version(&Key::mesh_resource(self.proxy.key.mesh())));
        let previous = std::mem::replace(&mut self.own_version, own_version);
        previous != own_version || !self.plan.has_same_proxy_settings(next)
    }

    /// Delays the next configuration for what the latest responses make Envoy do.
    pub(super) fn pace_after_response(&mut self) {
        self.pacer.record(self.session.take_drained_outbounds(), self.plan.outbound_count());
        self.pacer.record_removals(self.session.take_removed_outbounds());
        if self.session.take_started_health_checks() && self.session.is_warming() {
            self.pacer.start_warming();
        }
    }

    /// Sends the parts of a configuration that need not wait for the pacer.
    pub(super) fn defer(&mut self, world: &World, configured: ProxyConfig) {
        let responses = match (self.proxy.kind, self.loading_deadline) {
            (ProxyKind::Sidecar, Some(_)) => Vec::new(),
            (ProxyKind::Sidecar, None) => {
                let listeners = world.listeners_by_owner(&self.proxy, &self.plan, &configured);
                self.session.on_partial_config(&configured.config, listeners)
            }
            (_, Some(_)) => self.session.on_partial_egress_routes(&configured.config),
            (_, None) => self.session.on_partial_egress_config(configured.config),
        };
        self.out.extend(responses);
        self.deferred = Some(Box::new(configured.dependencies.state));
    }

    /// Returns how long to wait before planning again, if the latest configuration was deferred.
    pub(super) fn deferral(&self) -> Option<Duration> {
        let is_waiting = self.deferred.is_some() && self.queued.is_none();
        is_waiting.then(|| match self.loading_deadline {
            Some(deadline) if self.awaits_loading() => {
                deadline.saturating_duration_since(Instant::now())
            }
            Some(_) => Duration::ZERO,
            None => self.pacer.delay().max(self.removal_delay()),
        })
    }
}

pub(super) struct Pacer {
    warming_deadline: Option<Instant>,
    /// When the leaky bucket of drained listeners is empty.
    empty_at: Instant,
    /// When the last whole configuration was sent.
    configured_at: Instant,
    /// The removals of about the last [`WINDOW`], oldest first.
    removals: VecDeque<Removal>,
}

/// The outbound listeners that one response has removed.
struct Removal {
    listeners: usize,
    drained_at: Instant,
}

impl Pacer {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            warming_deadline: None,
            empty_at: now,
            configured_at: now,
            removals: VecDeque::new(),
        }
    }

    fn record_configuration(&mut self) {
        self.configured_at = Instant::now();
    }

    fn record_removals(&mut self, listeners: usize) {
        let now = Instant::now();
        self.removals.retain(|removal| removal.drained_at > now);
        if listeners > 0 {
            self.removals.push_back(Removal { listeners, drained_at: now + WINDOW });
        }
    }

    /// Returns how long it takes until few removed listeners remain, in a proxy with `outbounds` that has yet to
    /// remove `obsolete` ones.
    fn removal_delay(&self, obsolete: usize, outbounds: usize) -> Duration {
        let now = Instant::now();
        let allowed = EXTRA_LISTENERS + outbounds / OUTBOUNDS_PER_REMOVAL;
        if obsolete > allowed {
            return (self.configured_at + REMOVAL_TIMEOUT).saturating_duration_since(now);
        }

        let mut remaining = obsolete;
        for removal in self.removals.iter().rev() {
            remaining += removal.listeners;
            if remaining > allowed {
                return removal.drained_at.saturating_duration_since(now);
            }
        }
        Duration::ZERO
    }

    /// Records that `drained` listeners were replaced or removed in a proxy that now has `outbounds`.
    pub(super) fn record(&mut self, drained: usize, outbounds: usize) {
        let now = Instant::now();
        let cost =
            WINDOW.mul_f64(drained as f64 / (outbounds.max(drained) + EXTRA_LISTENERS) as f64);
        self.empty_at = (self.empty_at.max(now) + cost).min(now + 2 * WINDOW);
    }

    pub(super) fn start_warming(&mut self) {
        self.warming_deadline = Some(Instant::now() + WARMING_TIMEOUT);
    }

    pub(super) fn is_warming(&self) -> bool {
        self.warming_deadline.is_some()
    }

    pub(super) fn finish_warming(&mut self) {
        self.warming_deadline = None;
    }

    /// Returns how long the next configuration must wait.
    pub(super) fn delay(&self) -> Duration {
        let warming = self
            .warming_deadline
            .map(|deadline| deadline.saturating_duration_since(Instant::now()));
        self.drain_delay().max(warming.unwrap_or_default())
    }

    fn drain_delay(&self) -> Duration {
        self.empty_at.saturating_duration_since(Instant::now() + WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn delays_only_repeated_replacements() {
        let mut pacer = Pacer::new();
        pacer.record(5000, 5000);
        assert_eq!(pacer.delay(), Duration::ZERO, "a change can be undone at once");

        pacer.record(5000, 5000);
        assert!(pacer.delay() > WINDOW / 2);

        tokio::time::advance(WINDOW).await;
        assert_eq!(pacer.delay(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn new_outbounds_wait_until_many_removed_ones_have_drained() {
        let mut pacer = Pacer::new();
        pacer.record_removals(200);
        assert_eq!(pacer.removal_delay(0, 800), Duration::ZERO);

        tokio::time::advance(WINDOW / 3).await;
        pacer.record_removals(200);
        assert_eq!(pacer.removal_delay(0, 800), WINDOW * 2 / 3);
        assert_eq!(pacer.removal_delay(0, 0), WINDOW);

        tokio::time::advance(WINDOW).await;
        assert_eq!(pacer.removal_delay(0, 0), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn new_outbounds_wait_for_a_slow_proxy_until_a_timeout() {
        let pacer = Pacer::new();
        assert_eq!(pacer.removal_delay(EXTRA_LISTENERS, 0), Duration::ZERO);
        assert_eq!(pacer.removal_delay(EXTRA_LISTENERS + 1, 0), REMOVAL_TIMEOUT);

        tokio::time::advance(REMOVAL_TIMEOUT).await;
        assert_eq!(pacer.removal_delay(EXTRA_LISTENERS + 1, 0), Duration::ZERO);
    }
}
