//! The watches that keep a [`Cluster`] up to date.

mod lag;
mod mirror;
mod probe;
mod usage;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use higuma_model::{Backoff, Kind, Role, Snapshot};
use higuma_serve::Readiness;
use kube::Client;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::api::{self, Type, text};
use crate::cluster::Cluster;
use crate::collection::Collection;
use crate::placement::Placement;
use crate::token::ISSUER_FIELD;
use crate::{crd, manifest};
use lag::Lags;
use mirror::Mirror;
use probe::Probed;
use usage::Usage;

const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(3);
/// Interval between requests for the service account keys, which also detect an outage.
const KEYS_INTERVAL: Duration = Duration::from_secs(15);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A key set has a few keys of 500 bytes each.
const MAX_KEYS_BYTES: usize = 256 << 10;
/// The component name in `/ready`.
const COMPONENT: &str = "kubernetes";

/// A control plane's connection to its API server.
#[derive(Clone)]
pub struct Watcher {
    pub(crate) client: Client,
    pub(crate) placement: Arc<Placement>,
    cluster: watch::Sender<Cluster>,
    usage: Arc<Mutex<Usage>>,
    lags: Arc<Mutex<Lags>>,
    /// The resource version up to which each kind is in `cluster`.
    positions: watch::Sender<BTreeMap<String, String>>,
}

impl Watcher {
    /// Loads the credentials. Does not need the API server to be reachable.
    ///
    /// # Errors
    /// Fails if the process has no Kubernetes credentials.
    pub async fn new(placement: Placement) -> anyhow::Result<Self> {
        let (client, cluster) = (api::client().await?, watch::Sender::default());
        Ok(Self {
            client,
            placement: Arc::new(placement),
            cluster,
            usage: Arc::default(),
            lags: Arc::default(),
            positions: watch::Sender::default(),
        })
    }

    pub fn placement(&self) -> &Placement {
        &self.placement
    }

    pub fn cluster(&self) -> watch::Receiver<Cluster> {
        self.cluster.subscribe()
    }

    /// Describes the kinds whose changes do not arrive, if there are any.
    pub fn problem(&self) -> Option<String> {
        self.lags().problem()
    }

    /// Describes a mesh that is still stored, although kubectl has confirmed its deletion.
    pub fn undeleted_mesh(&self, snapshot: &Snapshot) -> Option<String> {
        let cluster = self.cluster().borrow().clone();
        let owner = self.placement.role.owner();

        let mut meshes = snapshot.of_kind(Kind::Mesh);
        let mesh = meshes.find(|mesh| mesh.owner == owner && cluster.has_deleted(mesh))?;
        Some(format!(
            "mesh {} is deleted on Kubernetes, but it and its tokens are still in effect: stop its proxies",
            mesh.key.name()
        ))
    }

    /// Describes the resources that still come from another cluster, as after a restore, if there are any.
    pub fn leftovers(&self, snapshot: &Snapshot) -> Option<crate::Leftovers> {
        let cluster = self.cluster().borrow().clone();
        cluster.leftovers(snapshot, &self.placement)
    }

    /// Returns whether [`catch_up`](Self::catch_up) has been waiting for seconds.
    pub fn is_behind(&self) -> bool {
        self.lags().is_behind()
    }

    /// Watches until `stop`. An outage is noted in `readiness`, and leaves the state as it was.
    pub async fn run(
        self,
        readiness: watch::Sender<Readiness>,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let all = |of: Type| Collection::new(&self.client, of, "");
        let mut tasks = JoinSet::new();
        tasks.spawn(self.clone().poll_keys(readiness));

        if self.placement.role != Role::Global {
            let namespaces = all(Type::core("Namespace"));
            let pods = all(Type::core("Pod"));
            let services = all(Type::core("Service"));
            let slices = all(Type::new("discovery.k8s.io/v1", "EndpointSlice", "endpointslices"));
            tasks.spawn(Mirror::new(&self, namespaces, |cluster| &mut cluster.namespaces).run());
            tasks.spawn(
                Mirror::new(&self, pods, |cluster| &mut cluster.pods)
                    .listing_from_cache(Probed::Pod)
                    .run(),
            );
            tasks.spawn(Mirror::new(&self, services, |cluster| &mut cluster.services).run());
            tasks.spawn(Mirror::new(&self, slices, |cluster| &mut cluster.slices).run());
        }

        let mirror_manifests = |kind: Kind, collection| {
            Mirror::new(&self, collection, move |cluster| {
                cluster.manifests.entry(kind).or_default()
            })
        };
        for kind in crd::kinds() {
            tasks.spawn(mirror_manifests(kind, all(Type::of(kind))).run());
        }
        if self.placement.role.check_writable(Kind::Secret).is_ok() {
            let secrets = all(Type::of(Kind::Secret))
                .in_namespace(&self.placement.namespace)
                .with_fields(&format!("type={}", manifest::SECRET));
            tasks.spawn(mirror_manifests(Kind::Secret, secrets).run());
        }

        match stop.run_until_cancelled(tasks.join_next()).await {
            Some(Some(Err(error))) => Err(error).context("a Kubernetes watch stopped"),
            _ => Ok(()),
        }
    }

    fn lags(&self) -> MutexGuard<'_, Lags> {
        self.lags.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the API server has told which cluster it belongs to.
    async fn uid(&self) -> Arc<str> {
        let mut backoff = backoff();
        loop {
            match tokio::time::timeout(REQUEST_TIMEOUT, self.fetch_uid()).await {
                Ok(Ok(uid)) => return uid,
                Ok(Err(_)) | Err(_) => tokio::time::sleep(backoff.next_delay()).await,
            }
        }
    }

    async fn fetch_uid(&self) -> anyhow::Result<Arc<str>> {
        let namespace = Type::core("Namespace").get(&self.client, "", "kube-system").await?;
        Ok(text(&namespace.context("there is no namespace kube-system")?["metadata"]["uid"]).into())
    }

    async fn fetch_keys(&self) -> anyhow::Result<(Arc<str>, Arc<str>)> {
        let mut keys = self.fetch_json("/openid/v1/jwks").await?;
        let discovery = self.fetch_json("/.well-known/openid-configuration").await?;
        let issuer = discovery["issuer"].as_str().context("the API server names no issuer")?;

        let fields = keys.as_object_mut().context("the key set is not an object")?;
        fields.insert(ISSUER_FIELD.to_owned(), issuer.into());
        Ok((self.fetch_uid().await?, keys.to_string().into()))
    }

    async fn fetch_json(&self, path: &str) -> anyhow::Result<serde_json::Value> {
        let request = http::Request::get(path).body(Vec::new())?;
        let text = self.client.request_text(request).await?;
        anyhow::ensure!(text.len() <= MAX_KEYS_BYTES, "{path} exceeds {MAX_KEYS_BYTES} bytes");
        serde_json::from_str(&text).with_context(|| format!("{path} is not JSON"))
    }

    fn set_stale(&self, is_stale: bool) {
        self.cluster
            .send_if_modified(|state| std::mem::replace(&mut state.is_stale, is_stale) != is_stale);
    }

    async fn poll_keys(self, readiness: watch::Sender<Readiness>) -> Infallible {
        let mut failures = None;
        loop {
            let fetched = tokio::time::timeout(REQUEST_TIMEOUT, self.fetch_keys()).await;
            let delay = match fetched.context("timed out").and_then(|fetched| fetched) {
                Ok(keys) => {
                    self.cluster.send_if_modified(|state| state.keys.replace(keys) != state.keys);
                    self.set_stale(false);
                    readiness.send_modify(|readiness| readiness.done(COMPONENT));
                    failures = None;
                    KEYS_INTERVAL
                }
                Err(error) => {
                    self.set_stale(true);
                    let reason = format!("the API server is unavailable: {error:#}");
                    readiness.send_modify(|readiness| readiness.note(COMPONENT, &*reason));
                    let start = || {
                        tracing::warn!("{reason}; serving the last known state");
                        backoff()
                    };
                    failures.get_or_insert_with(start).next_delay()
                }
            };
            tokio::time::sleep(delay).await;
        }
    }
}

fn backoff() -> Backoff {
    Backoff::with_jitter(INITIAL_BACKOFF, MAX_BACKOFF, getrandom::u64().unwrap_or_default())
}

#[cfg(test)]
mod tests;
