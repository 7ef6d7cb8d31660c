//! The reconciler that writes a cluster's resources to the store. Only the leader runs it.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use higuma_model::{
    ClusterVersion, DEFAULT_MESH, Document, Key, Kind, Principal, QuotaScope, Rejection, Resource,
    Snapshot, change_cost,
};
use higuma_serve::Throttle;
use kube::api::PostParams;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::api::{GROUP, Type, VERSION};
use crate::desired::{Desired, Source, Wanted};
use crate::placement::describe;
use crate::status::{self, Outcome, Outcomes};
use crate::watch::Watcher;

/// Interval between attempts at a rejected write, whose cause may be any other resource.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Writes for one namespace in one pass over the objects, so that it cannot hold up the others.
const MAX_WRITES_PER_PASS: usize = 16;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

const UNLISTED_REASON: &str =
    "a zone skips it, along with too many others to list all reasons: correct those first";

/// The store of a control plane.
pub trait Target: Send + Sync {
    fn watch(&self) -> watch::Receiver<Arc<Snapshot>>;

    /// Writes the first document. The others are Secrets that it may need, which are written in the
    /// same transaction. Returns the version of the resource's last change.
    fn put(
        &self,
        documents: Vec<Document>,
        principal: Principal,
        disable_mtls: bool,
    ) -> BoxFuture<'_, Result<u64, WriteError>>;

    /// Deletes a resource, unless it has changed.
    fn delete<'a>(&'a self, resource: &'a Resource) -> BoxFuture<'a, Result<(), WriteError>>;

    fn applied(&self) -> BoxFuture<'_, Applied>;
}

/// What the proxies have applied.
#[derive(Debug, Default)]
pub struct Applied {
    /// The only zone whose proxies are known, unless this is the global control plane.
    pub zone: Option<Arc<str>>,
    /// The highest version that all of them have.
    pub version: u64,
    /// The same for the proxies of each mesh.
    pub by_mesh: BTreeMap<String, u64>,
    /// What later versions wait for.
    pub pending: String,
    /// The resources of this control plane that are not in effect as written, with the reasons.
    pub skipped: BTreeMap<Key, String>,
    /// The [fingerprints](Key::fingerprint) of those whose reasons did not fit in a report.
    pub unlisted_skips: BTreeSet<u64>,
}

impl Applied {
    /// Returns why a resource is not in effect as written, if it is skipped.
    pub(crate) fn skip_reason(&self, key: &Key) -> Option<&str> {
        if let Some(reason) = self.skipped.get(key) {
            return Some(reason);
        }

        let is_unlisted =
            !self.unlisted_skips.is_empty() && self.unlisted_skips.contains(&key.fingerprint());
        is_unlisted.then_some(UNLISTED_REASON)
    }

    /// Returns the highest version that all proxies have which the resource `key` can affect.
    pub(crate) fn version_for(&self, key: Option<&Key>) -> u64 {
        let in_mesh = key.and_then(|key| self.by_mesh.get(key.owning_mesh()?));
        in_mesh.copied().unwrap_or(self.version)
    }
}

/// The reason a write did not take effect.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The cause is not in the document.
    #[error("{0}")]
    Failed(String),
}

/// The last attempt to write a resource.
struct Attempt {
    wanted: Arc<Wanted>,
    /// The version of the stored resource, or the error.
    result: Result<u64, String>,
    at: Instant,
}

/// Imports custom resources and Services, and reports their status.
pub struct Importer<'a> {
    watcher: &'a Watcher,
    target: &'a dyn Target,
    desired: Desired,
    attempts: BTreeMap<Source, Attempt>,
    failed_deletes: BTreeMap<Key, Instant>,
    outcomes: watch::Sender<Outcomes>,
    /// The changes of each application's namespace, including rejected ones.
    throttle: Throttle,
}

impl<'a> Importer<'a> {
    /// Runs until the future is dropped.
    pub async fn run(watcher: &'a Watcher, target: &'a dyn Target) -> Infallible {
        let (outcomes, receiver) = watch::channel(Outcomes::default());
        let (desired, attempts, failed_deletes) = Default::default();
        let throttle = Throttle::default();
        let mut importer =
            Self { watcher, target, desired, attempts, failed_deletes, outcomes, throttle };
        tokio::select! {
            never = importer.reconcile() => never,
            never = status::report(&watcher.client, target, receiver) => never,
        }
    }

    async fn reconcile(&mut self) -> Infallible {
        let (mut clusters, mut snapshots) = (self.watcher.cluster(), self.target.watch());
        loop {
            let cluster = clusters.borrow_and_update().clone();
            let snapshot = snapshots.borrow_and_update().clone();
            let mut is_settled = true;
            if snapshot.cluster_version() >= ClusterVersion::KUBERNETES {
                self.desired.update(cluster, &snapshot, &self.watcher.placement);
                is_settled &= self.put_all(&snapshot).await;
                is_settled &= self.delete_obsolete(&snapshot).await;
                is_settled &= self.create_default_mesh(&snapshot).await;
            }
            tokio::select! {
                Ok(()) = clusters.changed() => {}
                Ok(()) = snapshots.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL), if !is_settled => {}
                else => std::future::pending().await,
            }
        }
    }

    /// Returns whether all resources are in the store.
    async fn put_all(&mut self, snapshot: &Snapshot) -> bool {
        let entries = &self.desired.entries;
        self.attempts.retain(|source, _| entries.contains_key(source));
        self.outcomes.send_if_modified(|outcomes| {
            let gone = outcomes.keys().filter(|source| !entries.contains_key(source));
            let gone = Vec::from_iter(gone.cloned());
            for source in &gone {
                outcomes.remove(source);
            }
            !gone.is_empty()
        });

        let mut is_settled = true;
        let mut writes = BTreeMap::<&str, usize>::new();
        // A namespace's other changes must not keep it from releasing its pods' addresses. Then meshes sort first.
        let pods = entries.iter().filter(|((kind, ..), _)| *kind == Kind::MeshedPods);
        let others = entries.iter().filter(|((kind, ..), _)| *kind != Kind::MeshedPods);
        for (source, wanted) in pods.chain(others) {
            if self.desired.is_replaced(source) {
                self.attempts.remove(source);
                continue;
            }
            let last = self.attempts.get(source);
            if last.is_some_and(|last| last.is_current(wanted, snapshot)) {
                is_settled &= last.is_some_and(|last| last.result.is_ok());
                continue;
            }

            let (_, (namespace, _), _) = source;
            let is_tenant = self.watcher.placement.is_tenant(namespace);
            let is_retry =
                last.is_some_and(|last| last.result.is_err() && Arc::ptr_eq(&last.wanted, wanted));
            let writes = writes.entry(namespace).or_default();
            if is_tenant && !self.may_write(namespace, *writes, is_retry) {
                is_settled = false;
                continue;
            }

            let result = match self.put(wanted, snapshot).await {
                Ok(version) => Ok(version),
                Err(WriteError::Rejected(rejection)) => Err(describe(rejection)),
                Err(WriteError::Failed(reason)) => Err(reason),
            };
            // A new leader finds most objects already stored.
            let was_stored = result.as_ref().is_ok_and(|version| *version <= snapshot.version());
            if is_tenant && !was_stored {
                *writes += 1;
                self.charge(namespace, wanted);
            }

            if let Some(reason) =
                result.as_ref().err().filter(|_| last.is_none_or(|it| it.result != result))
            {
                let (kind, (namespace, name), _) = source;
                tracing::warn!(%kind, %namespace, %name, reason, "failed to import an object");
            }
            if let Some(manifest) = wanted.manifest.clone().filter(|_| source.0 != Kind::Secret) {
                let key = wanted.document.as_ref().ok().map(Document::key);
                let outcome = Outcome { manifest, key, result: result.clone() };
                self.outcomes.send_modify(|all| drop(all.insert(source.clone(), outcome)));
            }
            is_settled &= result.is_ok();
            let attempt = Attempt { wanted: wanted.clone(), result, at: Instant::now() };
            self.attempts.insert(source.clone(), attempt);
        }
        is_settled
    }

    /// Returns whether a namespace may make another attempt in this pass. Its rejected objects leave
    /// half of its allowance to its new ones.
    fn may_write(&self, namespace: &str, writes: usize, is_retry: bool) -> bool {
        writes < MAX_WRITES_PER_PASS
            && self.throttle.delay(namespace).is_zero()
            && (!is_retry || self.throttle.has_spare_capacity(namespace))
    }

    fn charge(&self, namespace: &str, wanted: &Wanted) {
        let json = wanted.document.iter().flat_map(|it| serde_json::to_vec(&it.spec));
        let changes = change_cost(json.map(|json| json.len()).sum());
        let quotas = &self.watcher.placement.quotas;
        let limit = quotas.changes_per_minute(QuotaScope::Namespace, namespace);
        self.throttle.charge(namespace, changes, limit);
    }

    async fn put(&self, wanted: &Wanted, snapshot: &Snapshot) -> Result<u64, WriteError> {
        let mut documents = vec![wanted.document.clone().map_err(WriteError::Failed)?];
        let key = documents[0].key();
        // A new mesh may take its CA from Secrets, which cannot be stored before it.
        if key.kind() == Kind::Mesh && snapshot.get(&key).is_none() {
            let all = self.desired.entries.values().filter_map(|it| it.document.as_ref().ok());
            documents
                .extend(all.filter(|it| it.kind == Kind::Secret && it.mesh == key.name()).cloned());
        }
        let principal = self.watcher.placement.principal(&documents[0]);
        self.target.put(documents, principal, wanted.disables_mtls).await
    }

    /// Returns whether no obsolete resource is left.
    async fn delete_obsolete(&mut self, snapshot: &Snapshot) -> bool {
        let previous = std::mem::take(&mut self.failed_deletes);
        let is_rejected =
            |source: &_| self.attempts.get(source).is_some_and(|it| it.result.is_err());
        let obsolete = self.desired.obsolete(snapshot, &self.watcher.placement, is_rejected);
        for resource in obsolete.into_iter().rev() {
            let (key, last) = (&resource.key, previous.get(&resource.key));
            if let Some(at) = last.filter(|at| at.elapsed() < RETRY_INTERVAL) {
                self.failed_deletes.insert(key.clone(), *at);
            } else if let Err(error) = self.target.delete(resource).await {
                if last.is_none() {
                    tracing::warn!(%key, %error, "failed to delete a resource whose object is gone");
                }
                self.failed_deletes.insert(key.clone(), Instant::now());
            }
        }
        self.failed_deletes.is_empty()
    }

    /// Returns false if the attempt must be repeated.
    async fn create_default_mesh(&self, snapshot: &Snapshot) -> bool {
        let Watcher { client, placement, .. } = self.watcher;
        let is_needed = placement.creates_mesh
            && placement.role.check_writable(Kind::Mesh).is_ok()
            && self.desired.has_no_mesh()
            && snapshot.of_kind(Kind::Mesh).next().is_none();
        let (api_version, metadata) = (format!("{GROUP}/{VERSION}"), json!({"name": DEFAULT_MESH}));
        let mesh = json!({"apiVersion": api_version, "kind": "Mesh", "metadata": metadata});
        let Some(mesh) = serde_json::from_value(mesh).ok().filter(|_| is_needed) else {
            return true;
        };
        let (api, params) = (Type::of(Kind::Mesh).api(client, ""), PostParams::default());
        matches!(tokio::time::timeout(REQUEST_TIMEOUT, api.create(&params, &mesh)).await, Ok(Ok(_)))
    }
}

impl Attempt {
    /// Returns whether a new attempt would be pointless or too early.
    fn is_current(&self, wanted: &Arc<Wanted>, snapshot: &Snapshot) -> bool {
        let stored =
            wanted.document.as_ref().ok().and_then(|document| snapshot.get(&document.key()));
        Arc::ptr_eq(&self.wanted, wanted)
            && match self.result {
                // The snapshot may predate the write.
                Ok(version) => {
                    snapshot.version() < version
                        || stored.is_some_and(|it| it.modified_at == version)
                }
                Err(_) => self.at.elapsed() < RETRY_INTERVAL,
            }
    }
}
