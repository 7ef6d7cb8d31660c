//! The indexed state from which configuration is generated. It is updated once per change, for all
//! proxies. A mesh that is slow to index is *detached*, and catches up on its own thread (ADR 0117).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use higuma_meter::Limits;
use higuma_model::{Key, Loopback, Quotas, Snapshot};
use higuma_serve::{run_blocking, run_on_thread};
use higuma_xds::{Affected, Hosts, Versions, World};
use imbl::OrdMap;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::replica::acks::Acks;
use crate::replica::fanout::Fanout;
use crate::replica::proxy_index::ProxyIndex;

/// How long the other meshes wait for one mesh's part of an update. A typical change takes under a millisecond.
const MESH_LIMITS: Limits = Limits { cpu_time: Duration::from_millis(50), ..Limits::UNLIMITED };

/// How many detached meshes are indexed at once. Each can have a second copy of its index meanwhile.
const MAX_INDEXING_THREADS: usize = 8;

/// The versions that a view has indexed.
#[derive(Debug, Clone, Default)]
pub(crate) struct IndexedVersions {
    pub(crate) latest: Versions,
    pub(crate) detached: OrdMap<Arc<str>, Versions>,
}

impl IndexedVersions {
    /// Returns the versions from which the proxies of `mesh` are configured.
    pub(crate) fn of(&self, mesh: &str) -> Versions {
        self.detached.get(mesh).copied().unwrap_or(self.latest)
    }
}

impl From<Versions> for IndexedVersions {
    fn from(latest: Versions) -> Self {
        Self { latest, detached: OrdMap::new() }
    }
}

/// A snapshot and the `World` built from it. In that, detached meshes are at earlier versions.
#[derive(Debug, Clone)]
pub(crate) struct View {
    pub(crate) snapshot: Arc<Snapshot>,
    pub(crate) world: World,
    pub(crate) proxy_index: ProxyIndex,
    /// The latest view of each detached mesh alone.
    detached: OrdMap<Arc<str>, Arc<Self>>,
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
        Self { snapshot, world, proxy_index, detached: OrdMap::new() }
    }

    #[must_use]
    pub(crate) fn with_quotas(self, quotas: Arc<Quotas>) -> Self {
        Self { world: self.world.with_quotas(quotas), ..self }
    }

    /// Returns the view from which the proxies of `mesh` are configured.
    pub(crate) fn for_mesh(self: &Arc<Self>, mesh: &str) -> Arc<Self> {
        self.detached.get(mesh).unwrap_or(self).clone()
    }

    /// Returns whether the `World` reflects a resource of a mesh as it is in the snapshot.
    pub(crate) fn is_indexed(&self, key: &Key) -> bool {
        let version = |view: &Self| view.snapshot.get(key).map(|stored| stored.modified_at);
        self.detached.get(key.mesh()).is_none_or(|own| version(own) == version(self))
    }

    pub(crate) fn versions(&self) -> IndexedVersions {
        let detached = self.detached.iter().map(|(mesh, own)| (mesh.clone(), own.world.versions()));
        IndexedVersions { latest: self.world.versions(), detached: detached.collect() }
    }

    fn has_inputs(&self, snapshot: &Snapshot, hosts: &Arc<Hosts>) -> bool {
        self.snapshot.version() == snapshot.version()
            && self.snapshot.cluster_version() == snapshot.cluster_version()
            && Arc::ptr_eq(self.world.hosts(), hosts)
    }

    /// Incrementally applies a newer snapshot and DNS answers, and detaches each mesh that exceeds `limits`.
    pub(crate) fn advance(
        &self,
        snapshot: Arc<Snapshot>,
        hosts: Arc<Hosts>,
        limits: Option<Limits>,
    ) -> Update {
        let delta = snapshot.since(&self.snapshot);
        let mut view = Self { snapshot, ..self.clone() };
        view.proxy_index.update(self.world.zone(), (&self.snapshot, &view.snapshot), delta.keys());
        let affected = view.world.advance(&view.snapshot, delta, hosts, limits);

        for mesh in view.world.detached_meshes() {
            if !view.detached.contains_key(mesh) {
                let own =
                    Self { world: self.world.fork(mesh), detached: OrdMap::new(), ..self.clone() };
                view.detached.insert(mesh.clone(), Arc::new(own));
            }
        }
        Update { view, affected }
    }

    /// Advances the view of a detached mesh to the inputs of `latest`.
    pub(crate) fn catch_up_with(&self, latest: &Self) -> Update {
        self.advance(latest.snapshot.clone(), latest.world.hosts().clone(), None)
    }

    /// Takes in the progress of a detached mesh, and attaches it again if it has caught up.
    pub(crate) fn merge(&self, mesh: &Arc<str>, progress: Update) -> Update {
        let mut view = self.clone();
        let mut affected = progress.affected;
        affected.merge(view.world.merge(mesh, &progress.view.world));

        if view.world.detached_meshes().any(|detached| detached == mesh) {
            view.detached.insert(mesh.clone(), Arc::new(progress.view));
        } else {
            view.detached.remove(mesh);
        }
        Update { view, affected }
    }
}

/// A new view, and the proxies that it affects.
pub(crate) struct Update {
    pub(crate) view: View,
    pub(crate) affected: Affected,
}

/// Publisher of new views.
pub(crate) struct ViewPublisher {
    pub(crate) views: watch::Sender<Arc<View>>,
    pub(crate) fanout: Fanout,
    pub(crate) acks: Acks,
}

impl ViewPublisher {
    fn current(&self) -> Arc<View> {
        self.views.borrow().clone()
    }

    /// Publishes the view before waking the affected streams, so that they see it.
    fn publish(&self, update: Update) {
        let versions = update.view.versions();
        let before = self.views.send_replace(Arc::new(update.view));
        self.fanout.deliver(&update.affected, &versions, |keys| {
            self.acks.dispatch(keys.iter().copied(), &versions);
        });
        warn_unused_ingresses(&before.world, &self.views.borrow().world);
    }

    fn advance(&self, snapshot: Arc<Snapshot>, hosts: Arc<Hosts>) {
        let current = self.current();
        if !current.has_inputs(&snapshot, &hosts) {
            self.publish(current.advance(snapshot, hosts, Some(MESH_LIMITS)));
        }
    }

    fn merge(&self, MeshProgress { mesh, mut update, cpu_time }: MeshProgress) {
        let current = self.current();

        // While any mesh keeps changing, a separate thread always ends up a little behind.
        if cpu_time < MESH_LIMITS.cpu_time
            && let Ok(rest) = MESH_LIMITS.run(|| update.view.catch_up_with(&current))
        {
            update.view = rest.view;
            update.affected.merge(rest.affected);
        }
        self.publish(current.merge(&mesh, update));
    }
}

/// The result of indexing a detached mesh once.
struct MeshProgress {
    mesh: Arc<str>,
    update: Update,
    cpu_time: Duration,
}

/// The detached meshes that are being indexed.
#[derive(Default)]
struct MeshIndexers {
    tasks: JoinSet<MeshProgress>,
    running: BTreeSet<Arc<str>>,
}

impl MeshIndexers {
    /// Starts indexing detached meshes, first those that are furthest behind.
    fn start(&mut self, latest: &Arc<View>) {
        let waiting = latest.detached.keys().filter(|mesh| !self.running.contains(*mesh));
        let mut waiting = Vec::from_iter(waiting.cloned());
        waiting.sort_by_key(|mesh| latest.for_mesh(mesh).snapshot.version());
        waiting.truncate(MAX_INDEXING_THREADS - self.running.len());

        for mesh in waiting {
            self.running.insert(mesh.clone());
            let latest = latest.clone();
            self.tasks.spawn(run_on_thread(move || {
                let started = higuma_meter::thread_cpu_time();
                let update = latest.for_mesh(&mesh).catch_up_with(&latest);
                let cpu_time = higuma_meter::thread_cpu_time().saturating_sub(started);

                tracing::debug!(%mesh, ?cpu_time, "indexed a mesh separately");
                MeshProgress { mesh, update, cpu_time }
            }));
        }
    }

    /// Waits for the next result. Cancel safe.
    async fn next(&mut self) -> anyhow::Result<MeshProgress> {
        let Some(result) = self.tasks.join_next().await else {
            return std::future::pending().await;
        };
        let progress = result?;
        self.running.remove(&progress.mesh);
        Ok(progress)
    }
}

/// Keeps the view in sync with the store and DNS.
pub(crate) async fn run(
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    mut hosts: watch::Receiver<Arc<Hosts>>,
    publisher: ViewPublisher,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut indexers = MeshIndexers::default();
    loop {
        let snapshot = snapshots.borrow_and_update().clone();
        let answers = hosts.borrow_and_update().clone();
        run_blocking(|| publisher.advance(snapshot, answers));
        indexers.start(&publisher.current());

        let changed = tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            progress = indexers.next() => {
                let progress = progress?;
                run_blocking(|| publisher.merge(progress));
                continue;
            }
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
