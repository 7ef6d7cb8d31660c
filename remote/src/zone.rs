//! State shared by all parts of a zone control plane.

use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use higuma_migrate::Mirroring;
use higuma_model::{Key, Loopback, Quotas, Role, Snapshot, Timestamp};
use higuma_rest::Api;
use higuma_store::{Consistency, Store};
use higuma_tokens::{OfflineKeys, TrustedKeys};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::leader::global::GlobalSync;
use crate::progress::Rejected;
use crate::replica::acks::Acks;
use crate::replica::admission::AddressIndex;
use crate::replica::agents::Agents;
use crate::replica::authn::DataplaneAuth;
use crate::replica::connected::ConnectedProxies;
use crate::replica::expiries::Expiries;
use crate::replica::fanout::Fanout;
use crate::replica::limits::Limits;
use crate::replica::metrics::XdsMetrics;
use crate::replica::peers::{QuorumStatus, Replicas};
use crate::start::StartLatch;
use crate::view::View;

/// Poll interval while waiting for the proxies of other replicas to apply a version.
const PEER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// One replica of a zone's control plane.
pub(crate) struct Zone {
    pub(crate) name: Arc<str>,
    pub(crate) role: Role,
    /// Whether its proxies may be on loopback addresses.
    pub(crate) loopback: Loopback,
    /// Whether its proxies need tokens.
    pub(crate) auth: DataplaneAuth,
    /// Public keys for tokens signed offline.
    pub(crate) offline_keys: OfflineKeys,
    pub(crate) quotas: Arc<Quotas>,
    /// Whether the zone indexes no resources and serves no proxies.
    pub(crate) safe_mode: bool,
    /// Each client's share of streams, memory and the quota.
    pub(crate) limits: Limits,
    /// Expiry times of the proxies' credentials.
    pub(crate) expiries: Expiries,
    pub(crate) rejected: watch::Sender<Rejected>,
    pub(crate) store: Store,
    /// The REST API, once it is built. It owns the zone, so a strong reference would be a cycle.
    pub(crate) api: OnceLock<Weak<Api>>,
    /// The link to the global control plane. It is never set in a standalone zone.
    pub(crate) global: OnceLock<GlobalSync>,
    pub(crate) mirroring: Arc<Mirroring>,
    /// `None` outside Kubernetes.
    pub(crate) kubernetes: Option<higuma_kubernetes::Watcher>,
    /// Latch that opens once the zone can serve.
    pub(crate) start: StartLatch,
    /// The zone's other replicas; `None` in a single-replica zone.
    pub(crate) replicas: Option<Replicas>,
    /// Addresses of the registered proxies.
    pub(crate) addresses: AddressIndex,
    /// The time at which this replica became leader; `None` on a follower.
    pub(crate) leader_since: watch::Receiver<Option<Instant>>,
    /// The state, indexed for generating configurations.
    pub(crate) views: watch::Receiver<Arc<View>>,
    /// The proxies whose streams are open.
    pub(crate) connected: ConnectedProxies,
    /// Their agents, with what each has reported.
    pub(crate) agents: Agents,
    /// Routing of changes to the affected streams.
    pub(crate) fanout: Fanout,
    /// The versions that each proxy has acknowledged.
    pub(crate) acks: Acks,
    pub(crate) metrics: XdsMetrics,
    /// Returns the current PEM of the CA with which proxies verify this control plane.
    pub(crate) ca_pem: Box<dyn Fn() -> String + Send + Sync>,
    /// The zone's URIs in the control plane certificate, common to all replicas.
    pub(crate) uris: Vec<String>,
    /// Instance ID that distinguishes this process from earlier ones in insights.
    pub(crate) instance: Arc<str>,
    pub(crate) stop: CancellationToken,
}

/// Message for requests to a partitioned replica.
pub(crate) const PARTITIONED: &str =
    "this replica cannot reach the zone's other replicas; connect to one of them";

impl Zone {
    /// Returns whether this replica has no quorum.
    pub(crate) fn is_degraded(&self) -> bool {
        self.replicas
            .as_ref()
            .is_some_and(|replicas| *replicas.quorum().borrow() != QuorumStatus::Healthy)
    }

    /// Ensures that this replica's state is at least as new as any that another replica has served.
    ///
    /// # Errors
    /// Fails if the proxy should connect to another replica.
    pub(crate) async fn catch_up(&self) -> Result<(), &'static str> {
        let Some(replicas) = &self.replicas else { return Ok(()) };
        let quorum = *replicas.quorum().borrow();
        match quorum {
            QuorumStatus::LastResort => Ok(()),
            QuorumStatus::Partitioned => Err(PARTITIONED),
            QuorumStatus::Healthy => {
                let read = self.store.read(Consistency::Linearizable).await;
                read.map(drop).map_err(|_| PARTITIONED)
            }
        }
    }

    /// Returns whether this replica is partitioned from its peers.
    pub(crate) fn is_partitioned(&self) -> bool {
        let quorum = self.replicas.as_ref().map(|replicas| *replicas.quorum().borrow());
        quorum == Some(QuorumStatus::Partitioned)
    }

    /// Waits until this replica is partitioned from its peers.
    pub(crate) async fn wait_partitioned(&self) {
        match &self.replicas {
            Some(replicas) => replicas.wait_partitioned().await,
            None => std::future::pending().await,
        }
    }

    /// Waits until all other proxies in the zone that can call `except` have applied version `local`.
    pub(crate) async fn wait_all_applied(&self, local: u64, except: &Key) {
        self.acks.wait_all_applied(local, except).await;
        if let Some(replicas) = &self.replicas {
            while !replicas.all_applied(local, except.mesh()) {
                replicas.poll_peers(&self.store).await;
                tokio::time::sleep(PEER_POLL_INTERVAL).await;
            }
        }
    }

    /// Returns the keys and revocations used to verify proxy tokens.
    pub(crate) fn trust<'a>(&'a self, snapshot: &'a Snapshot) -> TrustedKeys<'a> {
        TrustedKeys { snapshot, offline: &self.offline_keys }
    }
}

/// Returns the current wall-clock time.
pub(crate) fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(i64::try_from(since.as_millis()).unwrap_or(i64::MAX))
}

/// Returns a random number for request and instance IDs.
pub(crate) fn random() -> u64 {
    getrandom::u64().expect("invariant: the OS random source is available")
}
