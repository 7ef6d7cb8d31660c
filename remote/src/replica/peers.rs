//! Peer tracking: the liveness and delivery progress of the other replicas, and this replica's
//! quorum status.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use higuma_api::progress::MeshVersions;
use higuma_kds::inbox::ZoneReport;
use higuma_model::spec::Presence;
use higuma_model::{Kind, Snapshot};
use higuma_store::{Consistency, NodeId, Store};
use prost::Message;
use prost::bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Interval between peer polls, which determines how stale their progress is.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Time without a response, several polls, after which a peer counts as down or unreachable.
const SILENT_AFTER: Duration = Duration::from_secs(3);

/// Time until the proxies of a silent replica are demoted. If the replica is paused, Envoy detects
/// that through pings (after 70 s in older releases) and reconnects to another one.
pub(crate) const LOST_AFTER: Duration = Duration::from_secs(90);

/// Time without a quorum after which this replica sends its proxies to its peers. Longer than an
/// election.
pub(crate) const PARTITIONED_AFTER: Duration = Duration::from_millis(4500);

/// Time without a quorum after which this replica assumes it is the last one and serves its latest
/// state.
const LAST_RESORT_AFTER: Duration = Duration::from_secs(8);

/// The status that a replica reports to its peers.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct PeerStatus {
    /// Instance ID of the replica's process.
    #[prost(string, tag = "1")]
    pub(crate) instance: String,
    /// The version of the zone's store that all of its proxies have applied.
    #[prost(uint64, tag = "2")]
    pub(crate) min_applied: u64,
    /// Progress of its proxies, in versions of the store that owns policies.
    #[prost(message, optional, tag = "3")]
    pub(crate) report: Option<ZoneReport>,
    /// The address that proxies connect to; empty if unknown.
    #[prost(string, tag = "4")]
    pub(crate) address: String,
    /// The sorted fingerprints of the proxies that `report` covers.
    #[prost(fixed64, repeated, tag = "10")]
    pub(crate) connected: Vec<u64>,
    /// A hash of its resources from the global. Older releases send neither this nor `connected`.
    #[prost(fixed64, optional, tag = "11")]
    pub(crate) received_digest: Option<u64>,
    /// Like `min_applied`, for each mesh. Older releases send nothing.
    #[prost(btree_map = "string, uint64", tag = "12")]
    pub(crate) mesh_versions: BTreeMap<String, u64>,
}

/// The last known state of a peer.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PeerState {
    pub(crate) status: PeerStatus,
    pub(crate) seen_at: Instant,
    /// For a silent peer, the number of proxies that have not yet moved to another replica.
    pub(crate) remaining_proxies: Option<u32>,
}

impl PeerState {
    pub(crate) fn is_silent(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.seen_at) > SILENT_AFTER
    }

    fn all_applied(&self, local: u64, mesh: &str) -> bool {
        let mut applied = self.status.min_applied;
        if mesh != MeshVersions::ALL {
            applied = applied.max(MeshVersions(self.status.mesh_versions.clone()).get(mesh));
        }
        self.remaining_proxies == Some(0) || applied >= local
    }
}

/// Counts the proxies recorded as connected to a control plane instance.
fn proxies_at(snapshot: &Snapshot, instance: &str) -> u32 {
    let presences =
        snapshot.of_kind(Kind::Presence).filter_map(|resource| resource.decode::<Presence>().ok());
    let count = presences.filter(|presence| presence.control_plane == instance).count();
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Peers by node ID.
pub(crate) type Peers = BTreeMap<NodeId, PeerState>;

/// The holder of the stream that a Presence records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holder {
    /// This process.
    Local,
    /// A running peer.
    Running,
    /// A process that has exited.
    Exited,
    /// A peer that has not responded since this time. Its proxies may still be running.
    Silent(Instant),
}

/// A point-in-time view of this replica and its peers.
#[derive(Debug, Clone)]
pub(crate) struct ReplicaView {
    pub(crate) node: NodeId,
    /// Instance ID of this process.
    pub(crate) instance: Arc<str>,
    pub(crate) started: Instant,
    pub(crate) peers: Arc<Peers>,
}

impl ReplicaView {
    pub(crate) fn holder(&self, presence: &Presence, now: Instant) -> Holder {
        if *presence.control_plane == *self.instance {
            return Holder::Local;
        }
        let replica = NodeId::from(presence.replica);
        if replica == self.node {
            return Holder::Exited;
        }
        match self.peers.get(&replica) {
            Some(peer) if peer.status.instance != presence.control_plane => Holder::Exited,
            Some(peer) if peer.is_silent(now) => Holder::Silent(peer.seen_at),
            Some(_) => Holder::Running,
            None => Holder::Silent(self.started),
        }
    }
}

/// This replica's connection to the quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QuorumStatus {
    Healthy,
    /// The peers do not respond, so proxies should connect to one of them.
    Partitioned,
    /// The peers have been silent for so long that this may be the last replica. It serves its
    /// latest state.
    LastResort,
}

/// Tracker of the zone's other replicas.
pub(crate) struct Replicas {
    started: Instant,
    node: NodeId,
    instance: Arc<str>,
    address: SocketAddr,
    peers: watch::Sender<Arc<Peers>>,
    /// The running peers. A separate channel, because their progress changes far more often.
    running: watch::Sender<Running>,
    quorum: watch::Sender<QuorumStatus>,
}

/// Instance IDs of the running peers, by node ID.
pub(crate) type Running = BTreeMap<NodeId, String>;

impl Replicas {
    /// Creates a tracker for a replica that listens for proxies on `address`.
    pub(crate) fn new(node: NodeId, instance: Arc<str>, address: SocketAddr) -> Self {
        Self {
            started: Instant::now(),
            node,
            instance,
            address,
            peers: watch::Sender::default(),
            running: watch::Sender::default(),
            quorum: watch::Sender::new(QuorumStatus::Partitioned),
        }
    }

    /// Returns the address that proxies connect to. A wildcard listener uses its Raft member IP, or
    /// `None` if the member address is a DNS name.
    pub(crate) fn address(&self, store: &Store) -> Option<SocketAddr> {
        if !self.address.ip().is_unspecified() {
            return Some(self.address);
        }
        let member: SocketAddr = store.members().get(&self.node)?.parse().ok()?;
        Some(SocketAddr::new(member.ip(), self.address.port()))
    }

    /// Returns the known replica addresses, and whether the list is complete.
    pub(crate) fn addresses(&self, store: &Store) -> (Vec<SocketAddr>, bool) {
        let peers = self.peers.borrow().clone();
        let advertised = peers.values().filter_map(|peer| peer.status.address.parse().ok());
        let known: Vec<SocketAddr> = self.address(store).into_iter().chain(advertised).collect();
        let complete = known.len() >= store.members().len();
        (known, complete)
    }

    pub(crate) fn view(&self) -> ReplicaView {
        ReplicaView {
            node: self.node,
            instance: self.instance.clone(),
            started: self.started,
            peers: self.peers.borrow().clone(),
        }
    }

    /// Subscribes to changes of peer status.
    pub(crate) fn peers(&self) -> watch::Receiver<Arc<Peers>> {
        self.peers.subscribe()
    }

    pub(crate) fn running(&self) -> watch::Receiver<Running> {
        self.running.subscribe()
    }

    pub(crate) fn quorum(&self) -> watch::Receiver<QuorumStatus> {
        self.quorum.subscribe()
    }

    /// Returns whether the proxies of all peers are known to have applied version `local`.
    pub(crate) fn all_applied(&self, local: u64, mesh: &str) -> bool {
        self.peers.borrow().values().all(|peer| peer.all_applied(local, mesh))
    }

    /// Polls the peers. A removed member is dropped after a long silence.
    pub(crate) async fn poll_peers(&self, store: &Store) {
        let responses = store.query_peers(Bytes::new()).await;
        let now = Instant::now();
        self.peers.send_if_modified(|peers| {
            let mut next = Peers::clone(peers);
            for (node, status) in responses {
                if let Ok(status) = PeerStatus::decode(status) {
                    next.insert(node, PeerState { status, seen_at: now, remaining_proxies: None });
                }
            }
            next.retain(|_, peer| now.saturating_duration_since(peer.seen_at) < LOST_AFTER);
            let snapshot = store.snapshot();
            for peer in next.values_mut().filter(|peer| peer.is_silent(now)) {
                peer.remaining_proxies = Some(proxies_at(&snapshot, &peer.status.instance));
            }
            let status = |peers: &Peers| {
                peers
                    .values()
                    .map(|peer| (peer.status.clone(), peer.remaining_proxies))
                    .collect::<Vec<_>>()
            };
            let changed = status(peers) != status(&next);
            *peers = Arc::new(next);
            changed
        });
        let peers = self.peers.borrow().clone();
        let alive = peers.iter().filter(|(_, peer)| !peer.is_silent(now));
        let alive: Running =
            alive.map(|(node, peer)| (*node, peer.status.instance.clone())).collect();
        self.running.send_if_modified(|running| {
            let changed = *running != alive;
            *running = alive;
            changed
        });
    }

    /// Updates the peer and quorum status until shutdown.
    pub(crate) async fn run(&self, store: Store, stop: CancellationToken) -> anyhow::Result<()> {
        // The polls do not wait for the reads, so an election makes no peer look silent.
        let poll = async {
            loop {
                self.poll_peers(&store).await;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = poll => {}
            () = self.track_quorum(&store) => {}
        }
        Ok(())
    }

    async fn track_quorum(&self, store: &Store) {
        let mut lost_at = None;
        loop {
            let started = Instant::now();
            lost_at = match store.read(Consistency::Linearizable).await {
                Ok(_) => None,
                Err(_) => lost_at.or(Some(started)),
            };
            self.update_quorum(lost_at.map(|since| since.elapsed()));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn update_quorum(&self, lost_for: Option<Duration>) {
        self.quorum.send_if_modified(|quorum| {
            let next = match lost_for {
                None => QuorumStatus::Healthy,
                Some(time) if time >= LAST_RESORT_AFTER => QuorumStatus::LastResort,
                Some(time) if time >= PARTITIONED_AFTER => QuorumStatus::Partitioned,
                Some(_) => *quorum,
            };
            if next == *quorum {
                return false;
            }
            match next {
                QuorumStatus::Healthy => tracing::info!("replica has a quorum"),
                QuorumStatus::Partitioned => {
                    tracing::warn!(
                        "lost contact with the other replicas; redirecting proxies to them"
                    );
                }
                QuorumStatus::LastResort => tracing::warn!(
                    "no quorum: this replica is degraded and serves only registered proxies"
                ),
            }
            *quorum = next;
            true
        });
    }

    /// Waits until this replica is partitioned from its peers.
    pub(crate) async fn wait_partitioned(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.quorum().wait_for(|quorum| *quorum == QuorumStatus::Partitioned).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identifies_stream_holder_by_instance() {
        let now = Instant::now();
        let peer = |instance: &str, ago: u64| PeerState {
            status: PeerStatus { instance: instance.to_owned(), ..PeerStatus::default() },
            seen_at: now - Duration::from_secs(ago),
            remaining_proxies: None,
        };
        let started = now - Duration::from_secs(60);
        let peers = Peers::from([(2, peer("b", 0)), (3, peer("c", 20))]);
        let view = ReplicaView { node: 1, instance: "a".into(), started, peers: Arc::new(peers) };
        let silent = Holder::Silent(now - Duration::from_secs(20));
        for (replica, control_plane, expected) in [
            (1, "a", Holder::Local),
            (1, "earlier", Holder::Exited),
            (2, "b", Holder::Running),
            (2, "earlier", Holder::Exited),
            (3, "c", silent),
            (4, "d", Holder::Silent(started)),
        ] {
            let control_plane = control_plane.to_owned();
            let presence = Presence { replica, control_plane, ..Presence::default() };
            assert_eq!(view.holder(&presence, now), expected, "{presence:?}");
        }
    }

    #[test]
    fn silent_peer_blocks_until_its_proxies_move() {
        let status = PeerStatus { min_applied: 7, ..PeerStatus::default() };
        let peer = |remaining_proxies| PeerState {
            status: status.clone(),
            seen_at: Instant::now(),
            remaining_proxies,
        };
        for (remaining_proxies, all_applied) in [(None, false), (Some(1), false), (Some(0), true)] {
            assert_eq!(
                peer(remaining_proxies).all_applied(8, "default"),
                all_applied,
                "{remaining_proxies:?}"
            );
        }
    }
}
