//! The state as configurations are generated from it: indexed once per change, for all proxies.

use std::sync::Arc;

use higuma_model::{Loopback, Snapshot};
use higuma_xds::{Hosts, Touched, World};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::replica::acks::Acks;
use crate::replica::fanout::Fanout;
use crate::replica::roster::Roster;

/// A snapshot and its world.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) snapshot: Arc<Snapshot>,
    pub(crate) world: World,
    pub(crate) roster: Roster,
}

impl View {
    pub(crate) fn new(zone: &str, loopback: Loopback, snapshot: Arc<Snapshot>) -> Self {
        let world = World::new(zone, loopback, &snapshot);
        let (mut roster, empty) = (Roster::default(), Snapshot::new(snapshot.cluster()));
        roster.update(zone, (&empty, &snapshot), snapshot.iter().map(|resource| &resource.key));
        Self { snapshot, world, roster }
    }

    /// The view of a later snapshot and of newer answers of DNS, if either is new, and whom the change
    /// concerns; its cost follows the change.
    fn follow(&self, snapshot: Arc<Snapshot>, hosts: Arc<Hosts>) -> Option<(Self, Touched)> {
        let is_later = self.snapshot.version() != snapshot.version()
            || self.snapshot.cluster_version() != snapshot.cluster_version();
        let is_resolved = Arc::ptr_eq(self.world.hosts(), &hosts);
        if !is_later && is_resolved {
            return None;
        }
        let (mut world, mut touched) = (self.world.clone(), Touched::default());
        let mut roster = self.roster.clone();
        if is_later {
            let delta = snapshot.since(&self.snapshot);
            touched.and(world.update(&snapshot, &delta));
            roster.update(world.zone(), (&self.snapshot, &snapshot), delta.keys());
        }
        if !is_resolved {
            touched.and(world.resolve(hosts, &snapshot));
        }
        Some((Self { snapshot, world, roster }, touched))
    }
}

/// Who is to know of a new view.
pub(crate) struct Followers {
    pub(crate) views: watch::Sender<Arc<View>>,
    pub(crate) fanout: Fanout,
    pub(crate) acks: Acks,
}

impl Followers {
    /// First the view, then those whom it concerns: who looks then finds it.
    fn take(&self, next: View, touched: &Touched) {
        let versions = next.world.versions();
        let before = self.views.send_replace(Arc::new(next));
        self.fanout.deliver(touched, versions, |concerned| {
            self.acks.hand_out(concerned.iter().copied(), versions);
        });
        warn_of_unused(&before.world, &self.views.borrow().world);
    }
}

/// Keeps the views up with the store and with DNS.
pub(crate) async fn follow(
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    mut hosts: watch::Receiver<Arc<Hosts>>,
    followers: Followers,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    loop {
        let snapshot = snapshots.borrow_and_update().clone();
        let answers = hosts.borrow_and_update().clone();
        let next = followers.views.borrow().follow(snapshot, answers);
        if let Some((next, touched)) = next {
            followers.take(next, &touched);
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

/// No proxy of this zone is at fault where another's ingress can't be used, so the log says it too.
fn warn_of_unused(before: &World, now: &World) {
    let known: Vec<_> = before.unused_ingresses().collect();
    for problem in now.unused_ingresses().filter(|problem| !known.contains(problem)) {
        tracing::warn!(%problem, "traffic to another zone lacks an ingress");
    }
}
