//! What a store is opened with.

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

/// A member's number in its cluster, from 1; never used twice.
pub type NodeId = u64;

/// How one member opens its store.
#[derive(Debug)]
pub struct Options {
    pub folder: PathBuf,
    pub node: NodeId,
    /// Every member's Raft address, `host:port`, this node's own included. One member: a store
    /// without peers, which needs no listener. None: a running cluster adds this node
    /// ([`Store::add_learner`](crate::Store::add_learner)), and the log names the others.
    pub members: BTreeMap<NodeId, String>,
    /// Where the other members reach this one; none for a single member.
    pub listener: Option<TcpListener>,
    /// None: plaintext, for the caller to refuse off loopback.
    pub tls: Option<Tls>,
    pub timers: Timers,
    /// With which secrets are encrypted in the folder; none: they are in plain there.
    pub secrets_keys: SecretsKeys,
    /// None, but in a process that is broken on purpose.
    pub mutant: Option<Mutant>,
}

/// A deliberate defect, for the tests that must find it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// Entries are called durable without a sync.
    AckBeforeSync,
    /// Whether the disk could sync is not looked at.
    IgnoreSyncErrors,
    /// A linearizable read is answered without the leader.
    StaleRead,
    /// Snapshots are not synced, and the log is purged behind them.
    UnsyncedSnapshot,
    /// A node may be added under a number that another had.
    ReuseNumbers,
    /// A member that was removed is not told, and goes on.
    KeepRemoved,
    /// A wiped member comes back under its number.
    RejoinWiped,
    /// A damaged log is cut off where the damage is, and taken for whole.
    CutDamage,
    /// A write that a crash cut short is taken for damage.
    RefuseTorn,
    /// Node 1 leaves out what the others apply.
    SkipEntries,
    /// A leader acknowledges what every member has on its disk, not what a majority has.
    WaitForAll,
}

impl Mutant {
    /// As people name them.
    pub const NAMES: &[(&str, Self)] = &[
        ("ack-before-sync", Self::AckBeforeSync),
        ("ignore-sync-errors", Self::IgnoreSyncErrors),
        ("stale-read", Self::StaleRead),
        ("unsynced-snapshot", Self::UnsyncedSnapshot),
        ("reuse-numbers", Self::ReuseNumbers),
        ("keep-removed", Self::KeepRemoved),
        ("rejoin-wiped", Self::RejoinWiped),
        ("cut-damage", Self::CutDamage),
        ("refuse-torn", Self::RefuseTorn),
        ("skip-entries", Self::SkipEntries),
        ("wait-for-all", Self::WaitForAll),
    ];

    /// The defect that a process was given. Only debug builds with the feature `mutants` have any.
    pub(crate) fn in_force(given: Option<Self>) -> Option<Self> {
        given.filter(|_| cfg!(all(feature = "mutants", debug_assertions)))
    }
}

/// Serves the other members on a listener until the token is cancelled, and bounds what strangers can
/// take of it. Each request's extensions hold its caller's verified certificate, a `CertificateDer<'static>`.
/// It must close a connection as soon as the [`RevocationCheck`] reports its certificate.
pub type Serve = Box<
    dyn FnOnce(TcpListener, Routes, RevocationCheck, CancellationToken) -> BoxFuture<'static, ()>
        + Send,
>;

/// Given a peer's verified certificate, returns a function that tells whether it is revoked now.
pub type RevocationCheck =
    Arc<dyn Fn(&CertificateDer<'_>) -> Box<dyn FnMut() -> bool + Send> + Send + Sync>;

/// Mutual TLS of the Raft endpoint. What it shows and trusts is asked at each connection, so the
/// certificates may change while the store is open.
pub struct Tls {
    pub serve: Serve,
    /// With HTTP/2 by ALPN.
    pub client: Arc<rustls::ClientConfig>,
    /// What every member's certificate has to carry; none: any certificate that `serve` lets in will do.
    pub names: Option<MemberNames>,
}

/// By which URI in its certificate a member is known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberNames {
    /// Each has its own: the cluster's name with its number ([`ClusterName::node_uri`]).
    Nodes(ClusterName),
    /// All have the same, such as that of the zone whose replicas they are.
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

/// Raft's timers. After a leader's death the next one takes `election_max` plus a random time
/// between `election_min` and `election_max`.
#[derive(Debug, Clone, Copy)]
pub struct Timers {
    pub heartbeat: Duration,
    pub election_min: Duration,
    pub election_max: Duration,
}

impl Default for Timers {
    /// Chosen for disks whose fsync may take 100 ms now and then (votes are synced).
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(300),
            election_max: Duration::from_millis(600),
        }
    }
}
