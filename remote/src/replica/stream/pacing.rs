//! Limits how fast a proxy's configuration is replaced.
//!
//! Envoy keeps a replaced or removed listener for its whole drain time. An owner that changes its services or producer
//! policies constantly could therefore multiply the memory of all its clients.
//!
//! A changed cluster warms until its first health check ends. An owner whose servers do not respond could therefore keep
//! its clients from ever starting, or from confirming a version.
//!
//! The listeners of an ingress, an egress or a starting sidecar wait for all their clusters. An owner that adds clusters
//! faster than Envoy loads them could therefore keep them waiting, so these proxies get one configuration at a time.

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
        !has_changed && !self.pacer.delay().is_zero()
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
            None => self.pacer.delay(),
        })
    }
}

pub(super) struct Pacer {
    warming_deadline: Option<Instant>,
    /// When the leaky bucket of drained listeners is empty.
    empty_at: Instant,
}

impl Pacer {
    pub(super) fn new() -> Self {
        Self { warming_deadline: None, empty_at: Instant::now() }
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
}
