//! The indexed state from which configuration is generated. It is updated once per change, for all
//! proxies.

use std::sync::Arc;

use higuma_model::{Loopback, Quotas, Snapshot};
use higuma_xds::{Affected, Hosts, World};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::replica::acks::Acks;
use crate::replica::fanout::Fanout;
use crate::replica::proxy_index::ProxyIndex;

/// A snapshot and the `World` built from it.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) snapshot: Arc<Snapshot>,
    pub(crate) world: World,
    pub(crate) proxy_index: ProxyIndex,
}

impl View {
    pub(crate) fn new(zone: &str, loopback: Loopback, snapshot: Arc<Snapshot>) -> Self {
        let world = World::new(zone, loopback, &snapshot);
        let (mut proxy_index, empty) = (ProxyIndex::default(), Snapshot::new(snapshot.cluster()));
        proxy_index.update(
            zone,
            (&empty, &snapshot),
            snapshot.iter().map(|resource| &resource.key),
        );
        Self { snapshot, world, proxy_index }
    }

    #[must_use]
    pub(crate) fn with_quotas(self, quotas: Arc<Quotas>) -> Self {
        Self { world: self.world.with_quotas(quotas), ..self }
    }

    /// Incrementally applies a newer snapshot and DNS answers. Returns the new view and what it
    /// affects, or `None` if neither changed.
    fn advance(&self, snapshot: Arc<Snapshot>, hosts: Arc<Hosts>) -> Option<(Self, Affected)> {
        let is_newer = self.snapshot.version() != snapshot.version()
            || self.snapshot.cluster_version() != snapshot.cluster_version();
        let is_resolved = Arc::ptr_eq(self.world.hosts(), &hosts);
        if !is_newer && is_resolved {
            return None;
        }
        let (mut world, mut affected) = (self.world.clone(), Affected::default());
        let mut proxy_index = self.proxy_index.clone();
        if is_newer {
            let delta = snapshot.since(&self.snapshot);
            affected.merge(world.update(&snapshot, &delta));
            proxy_index.update(world.zone(), (&self.snapshot, &snapshot), delta.keys());
        }
        if !is_resolved {
            affected.merge(world.resolve(hosts, &snapshot));
        }
        Some((Self { snapshot, world, proxy_index }, affected))
    }
}

/// Publisher of new views.
pub(crate) struct ViewPublisher {
    pub(crate) views: watch::Sender<Arc<View>>,
    pub(crate) fanout: Fanout,
    pub(crate) acks: Acks,
}

impl ViewPublisher {
    /// Publishes the view before waking the affected streams, so that they see it.
    fn publish(&self, next: View, affected: &Affected) {
        let versions = next.world.versions();
        let before = self.views.send_replace(Arc::new(next));
        self.fanout.deliver(affected, versions, |keys| {
            self.acks.dispatch(keys.iter().copied(), versions);
        });
        warn_unused_ingresses(&before.world, &self.views.borrow().world);
    }
}

/// Keeps the view in sync with the store and DNS.
pub(crate) async fn run(
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    mut hosts: watch::Receiver<Arc<Hosts>>,
    publisher: ViewPublisher,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    loop {
        let snapshot = snapshots.borrow_and_update().clone();
        let answers = hosts.borrow_and_update().clone();
        let current = publisher.views.borrow().clone();
        let next = higuma_serve::run_blocking(move || current.advance(snapshot, answers));
        if let Some((next, affected)) = next {
            publisher.publish(next, &affected);
        }
        let changed = tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = snapshots.changed() => changed,
            changed = hosts.changed() => changed,
        };
        if changed.is_err() {
            stop.cancelled().await;
            return Ok(());
        }
    }
}

/// Logs unusable ingresses of other zones, which are not a fault of any local proxy.
fn warn_unused_ingresses(before: &World, after: &World) {
    let known: Vec<_> = before.unused_ingresses().collect();
    for problem in after.unused_ingresses().filter(|problem| !known.contains(problem)) {
        tracing::warn!(%problem, "ingress of another zone is unusable");
    }
}
