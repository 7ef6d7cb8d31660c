//! Shares the open files of an ingress or an egress among the meshes.
//!
//! Envoy crashes when it cannot open a socket. It limits upstream connections only by cluster, and a mesh decides
//! how many clusters it has and how long its servers keep connections open. So the agent counts them, and stops
//! the largest users from opening more. The limits are dynamic thresholds (Choudhury and Hahne, 1998): each is
//! what is still free, so an idle mesh or service reserves nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use higuma_api::query::CLUSTER_MESH_PREFIX;
use higuma_serve::run_blocking;
use prost::{DecodeError, Message};
use rustix::process::{Resource, getrlimit};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::relay::wire::{CLUSTER, LISTENER, Response, TypedResource};
use crate::{Admin, AdminError, lock, overload};

/// Precedes the number of a part in its nonce.
pub(crate) const PART_SEPARATOR: &str = "-part-";

/// An assumed upper bound on the rate at which Envoy opens connections.
const CONNECTIONS_PER_MILLISECOND: u64 = 30;
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Leaves room for connections at that rate while Envoy's admin interface is blocked for five seconds.
const MIN_SAFE_FILES: u64 = 256 << 10;

/// A proxy that serves several meshes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SharedProxy {
    Ingress,
    Egress,
}

/// Envoy's limit of open files, and the connections that its memory limit allows.
#[derive(Clone, Copy)]
pub(crate) struct ProcessLimits {
    files: u64,
    connections_in_memory: Option<u64>,
}

impl ProcessLimits {
    /// Returns the limit that Envoy inherits, if there is one.
    pub(crate) fn inherited() -> Option<Self> {
        let files = getrlimit(Resource::Nofile).maximum?;
        Some(Self { files, connections_in_memory: overload::connections_in_memory() })
    }

    /// Returns how many inbound connections a proxy accepts. Each can need a second file.
    pub(crate) fn downstream_connections(self) -> u64 {
        let for_files = self.files / 3;
        self.connections_in_memory.map_or(for_files, |count| count.min(for_files))
    }

    /// Returns whether memory runs out before the files do.
    fn is_memory_scarce(self) -> bool {
        self.downstream_connections() < self.files / 3
    }

    /// Returns the files for health checks, and for the connections that open between two polls.
    fn reserve(self) -> u64 {
        self.files / 16
    }

    /// Returns the size of the clusters that Envoy may load between two polls. A higher limit leaves more time.
    fn max_part_bytes(self) -> u64 {
        self.files / 2
    }

    fn poll_interval(self) -> Duration {
        if self.is_memory_scarce() {
            return MIN_POLL_INTERVAL;
        }
        Duration::from_millis(self.reserve() / CONNECTIONS_PER_MILLISECOND)
            .clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
    }

    /// Returns how many more upstream connections fit.
    fn free(self, proxy: SharedProxy, open_files: u64, upstream_connections: u64) -> u64 {
        let unused = self.files.saturating_sub(open_files + self.reserve());
        let unreserved = self
            .files
            .saturating_sub(upstream_connections + self.downstream_connections() + self.reserve());
        // A mesh can overshoot while Envoy is too busy to respond. The others then borrow from downstream connections.
        let free = unreserved.clamp(unused / 4, unused);

        match proxy {
            SharedProxy::Egress if !self.is_memory_scarce() => free,
            // Each one holds a downstream connection, and those run out first. One mesh can have two thirds of them.
            SharedProxy::Ingress | SharedProxy::Egress => {
                free.min(2 * self.downstream_connections().saturating_sub(upstream_connections))
            }
        }
    }

    /// Returns whether a cluster that had all `open_files` would be at its limit.
    fn is_near(self, proxy: SharedProxy, open_files: u64) -> bool {
        2 * open_files >= self.free(proxy, open_files, open_files)
    }
}

/// One measurement of Envoy.
#[derive(Default)]
struct Usage {
    open_files: u64,
    /// By the stat name of their clusters. Empty unless the limit is near.
    connections: BTreeMap<String, u64>,
}

struct MeshCluster {
    mesh: String,
    stat_name: String,
    /// A removed cluster counts until its connections have closed.
    is_removed: bool,
}

/// The clusters that the zone has given to a shared Envoy, by name.
pub(crate) struct UpstreamLimiter {
    proxy: SharedProxy,
    clusters: Mutex<BTreeMap<String, MeshCluster>>,
    changed: Notify,
    /// Set once Envoy runs, and locked while the limits are updated.
    admin: tokio::sync::Mutex<Option<Admin>>,
    has_listeners: AtomicBool,
}

impl UpstreamLimiter {
    pub(crate) fn new(proxy: SharedProxy) -> Self {
        Self {
            proxy,
            clusters: Mutex::default(),
            changed: Notify::new(),
            admin: tokio::sync::Mutex::default(),
            has_listeners: AtomicBool::new(false),
        }
    }

    /// Records the clusters in a response that name their mesh.
    pub(crate) fn record(&self, response: &Response) -> Result<(), DecodeError> {
        self.has_listeners.fetch_or(response.type_url == LISTENER, Relaxed);
        if response.type_url != CLUSTER {
            return Ok(());
        }

        let mut clusters = lock(&self.clusters);
        for name in &response.removed {
            if let Some(cluster) = clusters.get_mut(name) {
                cluster.is_removed = true;
            }
        }
        for encoded in &response.resources {
            let TypedResource { any, name } = TypedResource::decode(encoded.clone())?;
            let cluster = Cluster::decode(any.unwrap_or_default().value)?;
            let Some(mesh) = cluster.mesh() else { continue };
            clusters.insert(
                name,
                MeshCluster { mesh, stat_name: cluster.alt_stat_name, is_removed: false },
            );
        }

        self.changed.notify_one();
        Ok(())
    }

    /// Returns the clusters of a large response in parts, to send ahead of it, each after [`Self::wait_until_idle`].
    ///
    /// No limit can change while Envoy loads a response. It skips the clusters that it already has, so the response
    /// itself is then quick. The zone ignores the acknowledgments of the parts.
    pub(crate) fn split(&self, response: &Response, limit: ProcessLimits) -> Vec<Response> {
        let mut parts = Vec::new();
        // A starting Envoy would treat the first part as all its clusters.
        if response.type_url != CLUSTER || !self.has_listeners.load(Relaxed) {
            return parts;
        }

        let mut resources = Vec::new();
        let mut bytes = 0;
        for resource in &response.resources {
            resources.push(resource.clone());
            bytes += resource.len() as u64;
            if bytes >= limit.max_part_bytes() {
                parts.push(Response {
                    type_url: CLUSTER.to_owned(),
                    nonce: format!("{}{PART_SEPARATOR}{}", response.nonce, parts.len()),
                    resources: std::mem::take(&mut resources),
                    removed: Vec::new(),
                });
                bytes = 0;
            }
        }
        parts
    }

    /// Waits until Envoy's main thread responds or times out, and no update of the limits is in progress.
    pub(crate) async fn wait_until_idle(&self) {
        let Some(admin) = self.admin.lock().await.clone() else { return };
        if let Err(error) = admin.ping().await {
            tracing::debug!(%error, "Envoy is still busy");
        }
        drop(self.admin.lock().await);
    }

    /// Enforces the limits in the Envoy with process ID `pid`.
    pub(crate) async fn run(&self, pid: u32, admin: Admin) -> Infallible {
        let Some(limit) = ProcessLimits::inherited() else { std::future::pending().await };
        if self.proxy == SharedProxy::Egress && limit.files < MIN_SAFE_FILES {
            tracing::warn!(
                limit = limit.files,
                "a burst of calls can exhaust the open files: raise LimitNOFILE or `ulimit -Hn` to {MIN_SAFE_FILES} or more"
            );
        }

        *self.admin.lock().await = Some(admin.clone());
        let mut breakers = CircuitBreakers::default();
        let mut usage = Usage::default();
        let mut next_poll = Instant::now();
        loop {
            // A mesh at its limit must not gain connections by adding clusters.
            let has_changed = timeout_at(next_poll, self.changed.notified()).await.is_ok();
            let _updating = self.admin.lock().await;
            if Instant::now() >= next_poll {
                match measure(self.proxy, pid, &admin, limit).await {
                    Ok(measured) => usage = measured,
                    Err(error) => tracing::debug!(%error, "failed to count upstream connections"),
                }
                next_poll = Instant::now() + limit.poll_interval();
            }
            if !has_changed
                && !limit.is_near(self.proxy, usage.open_files)
                && breakers.are_all_closed()
            {
                continue;
            }

            let full = self.full_clusters(limit, &usage);
            if let Err(error) = breakers.set_open(full, &admin).await {
                tracing::warn!(%error, "failed to limit upstream connections");
            }
        }
    }

    /// Returns the clusters that may open no connection: those whose connections, added to their mesh's, are as
    /// many as are free. A mesh's largest clusters therefore leave room for its others.
    fn full_clusters(&self, limit: ProcessLimits, usage: &Usage) -> BTreeSet<String> {
        let connections = |stat_name: &str| usage.connections.get(stat_name).copied().unwrap_or(0);
        let mut clusters = lock(&self.clusters);
        clusters.retain(|_, cluster| !cluster.is_removed || connections(&cluster.stat_name) > 0);

        // A stat name starts with the mesh, so only the mesh with the shorter name can choose to share one.
        let mut owners = BTreeMap::new();
        for MeshCluster { mesh, stat_name, .. } in clusters.values() {
            let owner = owners.entry(stat_name).or_insert(mesh);
            *owner = mesh.min(*owner);
        }
        let mut by_mesh = BTreeMap::<_, u64>::new();
        for (stat_name, mesh) in owners {
            *by_mesh.entry(mesh).or_default() += connections(stat_name);
        }

        let free = limit.free(self.proxy, usage.open_files, usage.connections.values().sum());
        let mut full = BTreeSet::new();
        for (name, cluster) in &*clusters {
            let of_mesh = by_mesh.get(&cluster.mesh).unwrap_or(&0);
            if connections(&cluster.stat_name) + of_mesh >= free {
                full.insert(name.clone());
            }
        }
        full
    }
}

async fn measure(
    proxy: SharedProxy,
    pid: u32,
    admin: &Admin,
    limit: ProcessLimits,
) -> Result<Usage, AdminError> {
    // Counting the files takes none of Envoy's time. They are unreadable if its binary has file capabilities.
    let listed = run_blocking(|| {
        std::fs::read_dir(format!("/proc/{pid}/fd")).map(|files| files.count() as u64)
    });
    if let Ok(open_files) = listed
        && !limit.is_near(proxy, open_files)
    {
        return Ok(Usage { open_files, connections: BTreeMap::new() });
    }

    let connections = admin.upstream_connections().await?;
    let open_files = listed.unwrap_or_else(|_| connections.values().sum());
    Ok(Usage { open_files, connections })
}

/// The clusters in which no request may wait for a connection. Envoy then opens none, but uses those that it has.
#[derive(Default)]
struct CircuitBreakers {
    open: BTreeSet<String>,
    /// The clusters of an update that Envoy has not confirmed.
    unconfirmed: BTreeSet<String>,
}

impl CircuitBreakers {
    async fn set_open(
        &mut self,
        clusters: BTreeSet<String>,
        admin: &Admin,
    ) -> Result<(), AdminError> {
        if self.open.is_empty()
            && let Some(cluster) = clusters.first()
        {
            tracing::warn!(
                cluster,
                "calls that need a new upstream connection are rejected: raise the limits of open files and memory, or add more of these proxies"
            );
        }
        self.unconfirmed.extend(self.open.symmetric_difference(&clusters).cloned());
        self.open = clusters;

        let mut overrides = Vec::new();
        for cluster in &self.unconfirmed {
            let key = format!("circuit_breakers.{cluster}.default.max_pending_requests");
            let value = if self.open.contains(cluster) { "0" } else { "" };
            overrides.push((key, value.to_owned()));
        }
        admin.modify_runtime(&overrides).await?;
        self.unconfirmed.clear();
        Ok(())
    }

    fn are_all_closed(&self) -> bool {
        self.open.is_empty() && self.unconfirmed.is_empty()
    }
}

/// `envoy.config.cluster.v3.Cluster`
#[derive(Message)]
struct Cluster {
    #[prost(message, optional, tag = "25")]
    metadata: Option<Metadata>,
    #[prost(string, tag = "28")]
    alt_stat_name: String,
}

/// `envoy.config.core.v3.Metadata`
#[derive(Message)]
struct Metadata {
    #[prost(btree_map = "string, bytes", tag = "1")]
    filter_metadata: BTreeMap<String, Bytes>,
}

impl Cluster {
    fn mesh(&self) -> Option<String> {
        let mut keys = self.metadata.as_ref()?.filter_metadata.keys();
        keys.find_map(|key| key.strip_prefix(CLUSTER_MESH_PREFIX)).map(str::to_owned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Leaves 2,900 files for upstream connections.
    const LIMIT: ProcessLimits = ProcessLimits { files: 4_800, connections_in_memory: None };

    /// Returns which of the clusters, named `MESH/SERVICE`, are full with these numbers of connections.
    fn full(clusters: &[(&str, u64)]) -> Vec<String> {
        let limiter = UpstreamLimiter::new(SharedProxy::Egress);
        let mut usage = Usage::default();
        for &(name, connections) in clusters {
            let mesh = name.split('/').next().unwrap().to_owned();
            let stat_name = name.replace('/', "_");
            usage.open_files += connections;
            *usage.connections.entry(stat_name.clone()).or_default() += connections;
            lock(&limiter.clusters)
                .insert(name.to_owned(), MeshCluster { mesh, stat_name, is_removed: false });
        }

        let full = limiter.full_clusters(LIMIT, &usage);
        assert!(full.is_empty() || LIMIT.is_near(limiter.proxy, usage.open_files));
        Vec::from_iter(full)
    }

    #[test]
    fn stops_the_largest_clusters_of_the_largest_mesh_first() {
        assert_eq!(full(&[("a/x", 960), ("a/y", 0), ("b/x", 0)]), [""; 0]);
        assert_eq!(full(&[("a/x", 970), ("a/y", 0), ("b/x", 0)]), ["a/x"]);
        assert_eq!(full(&[("a/x", 1_450), ("a/y", 0), ("b/x", 400)]), ["a/x", "a/y"]);
        assert_eq!(full(&[("a/x", 3_500), ("b/x", 0)]), ["a/x"]);
        assert_eq!(full(&[("a/x", 4_500), ("b/x", 0)]), ["a/x", "b/x"]);
    }

    #[test]
    fn meshes_share_the_connections_that_fit_in_memory() {
        let limit = ProcessLimits { files: 524_288, connections_in_memory: Some(1_500) };
        assert_eq!(limit.downstream_connections(), 1_500);

        for proxy in [SharedProxy::Ingress, SharedProxy::Egress] {
            assert_eq!(limit.free(proxy, 2_000, 1_000), 1_000);
            assert!(limit.is_near(proxy, 1_000));
        }
    }

    #[test]
    fn splits_large_cluster_updates_once_envoy_has_listeners() {
        let limiter = UpstreamLimiter::new(SharedProxy::Egress);
        let response = |type_url: &str, count| Response {
            type_url: type_url.to_owned(),
            resources: vec![Bytes::from(vec![0; 1_500]); count],
            ..Response::default()
        };
        assert_eq!(limiter.split(&response(CLUSTER, 5), LIMIT).len(), 0);

        limiter.record(&response(LISTENER, 1)).unwrap();
        assert_eq!(limiter.split(&response(CLUSTER, 5), LIMIT).len(), 2);
        assert_eq!(limiter.split(&response(CLUSTER, 1), LIMIT).len(), 0);
        assert_eq!(limiter.split(&response(LISTENER, 5), LIMIT).len(), 0);
    }

    #[test]
    fn mesh_cannot_charge_another_by_sharing_a_stat_name() {
        assert_eq!(full(&[("a/b_x", 1_000), ("a_b/x", 0)]), ["a/b_x"]);
    }
}
