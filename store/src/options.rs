//! Store configuration.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use higuma_model::ClusterName;
use rustls::pki_types::CertificateDer;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::secrets::SecretsKeys;

/// A member's ID within its cluster. IDs start at 1 and are never reused.
pub type NodeId = u64;

/// Options for opening one member's store.
#[derive(Debug)]
pub struct Options {
    pub data_dir: PathBuf,
    pub node: NodeId,
    /// Raft addresses (`host:port`) of all members, including this node. A single member needs no
    /// listener. If empty, the node waits for a running cluster to add it
    /// ([`Store::add_learner`](crate::Store::add_learner)) and learns its peers from the log.
    pub members: BTreeMap<NodeId, String>,
    /// Listener for peer connections. Optional for a single member.
    pub listener: Option<TcpListener>,
    /// Peer TLS. `None` means plaintext, which the caller must allow only on loopback.
    pub tls: Option<Tls>,
    pub timers: Timers,
    /// Keys for encrypting secrets at rest. If empty, secrets are stored in plaintext.
    pub secrets_keys: SecretsKeys,
    /// A deliberate defect to inject. `None` outside mutation tests.
    pub mutant: Option<Mutant>,
}

/// A deliberate defect that the tests must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// Acknowledges entries without syncing them.
    AckBeforeSync,
    /// Ignores sync errors.
    IgnoreSyncErrors,
    /// Serves linearizable reads without contacting the leader.
    StaleRead,
    /// Purges the log without syncing the snapshot.
    UnsyncedSnapshot,
    /// Allows adding a node with a previously used ID.
    ReuseNodeIds,
    /// Lets a removed member keep running without notifying it.
    KeepRemoved,
    /// Lets a wiped member rejoin with its old ID.
    RejoinWiped,
    /// Truncates a corrupt log at the corruption and treats it as intact.
    TruncateCorruption,
    /// Treats a torn write as corruption.
    RejectTorn,
    /// Makes node 1 skip entries that the other nodes apply.
    SkipEntries,
    /// Acknowledges writes only after every member has them, instead of a majority.
    WaitForAll,
}

impl Mutant {
    /// The names used to select mutants.
    pub const NAMES: &[(&str, Self)] = &[
        ("ack-before-sync", Self::AckBeforeSync),
        ("ignore-sync-errors", Self::IgnoreSyncErrors),
        ("stale-read", Self::StaleRead),
        ("unsynced-snapshot", Self::UnsyncedSnapshot),
        ("reuse-numbers", Self::ReuseNodeIds),
        ("keep-removed", Self::KeepRemoved),
        ("rejoin-wiped", Self::RejoinWiped),
        ("cut-damage", Self::TruncateCorruption),
        ("refuse-torn", Self::RejectTorn),
        ("skip-entries", Self::SkipEntries),
        ("wait-for-all", Self::WaitForAll),
    ];

    /// Returns the configured mutant in debug builds with the `mutants` feature, otherwise `None`.
    pub(crate) fn active(configured: Option<Self>) -> Option<Self> {
        configured.filter(|_| cfg!(all(feature = "mutants", debug_assertions)))
    }
}

/// A function that serves peers on a listener until the token is cancelled, and limits the
/// resources that unauthenticated clients can use. It must add the caller's verified
/// `CertificateDer<'static>` to each request's extensions, and close a connection as soon as the
/// [`RevocationCheck`] reports its certificate.
pub type Serve = Box<
    dyn FnOnce(TcpListener, Routes, RevocationCheck, CancellationToken) -> BoxFuture<'static, ()>
        + Send,
>;

/// Maps a peer's verified certificate to a function that returns whether it is currently revoked.
pub type RevocationCheck =
    Arc<dyn Fn(&CertificateDer<'_>) -> Box<dyn FnMut() -> bool + Send> + Send + Sync>;

/// Mutual TLS for the Raft endpoint. Certificates and trust roots are resolved per connection, so
/// they can be rotated while the store is open.
pub struct Tls {
    pub serve: Serve,
    /// Client configuration. Must offer HTTP/2 through ALPN.
    pub client: Arc<rustls::ClientConfig>,
    /// The URI required in member certificates. `None` allows any certificate that `serve` accepts.
    pub names: Option<MemberNames>,
}

/// The certificate URI that identifies a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberNames {
    /// One URI per member, from the cluster name and node ID ([`ClusterName::node_uri`]).
    Nodes(ClusterName),
    /// One URI for all members, such as the zone's URI for zone replicas.
    Shared(Arc<str>),
}

impl MemberNames {
    pub(crate) fn uri(&self, node: NodeId) -> String {
        match self {
            Self::Nodes(name) => name.node_uri(node),
            Self::Shared(uri) => uri.to_string(),
        }
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").field("names", &self.names).finish_non_exhaustive()
    }
}

/// Raft timers. They determine how soon a failure is detected, and do not limit the round trip
/// between members or the duration of a sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timers {
    /// The interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// The lower bound of the random time without a heartbeat after which a follower campaigns.
    pub election_min: Duration,
    /// The upper bound of that time. Above one second, it scales all other timeouts.
    pub election_max: Duration,
}

impl Default for Timers {
    /// Outlasts a TCP retransmission at a round trip of 300 ms.
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(700),
            election_max: Duration::from_millis(1000),
        }
    }
}

impl Timers {
    /// Returns the time allowed for a request that involves a peer's disk, 5 s by default. After it,
    /// the outcome of a write is reported as unknown.
    pub fn request_timeout(&self) -> Duration {
        self.scale() * 5
    }

    /// Returns the time that a request waits for a leader, which covers a failover on a WAN.
    pub(crate) fn leader_timeout(&self) -> Duration {
        self.scale() * 3
    }

    /// Returns the time allowed for a request that a peer answers from memory, including handshakes.
    pub(crate) fn status_timeout(&self) -> Duration {
        self.scale() * 2
    }

    /// Shorter elections do not make the network or the disks faster, so there is a lower bound.
    fn scale(&self) -> Duration {
        self.election_max.max(Duration::from_secs(1))
    }
}
