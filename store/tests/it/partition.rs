//! Tests for a node that stops responding while its connections stay open, because it is paused or
//! partitioned.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::{Operation, Transaction};
use higuma_store::{ClusterHealth, Consistency, Store, WriteError};
use higuma_testkit::poll_until;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::support::{TIMEOUT, TestCluster, agreed_leader, put};

/// Maximum delay after an election. A request that waited for the old leader would take longer: the
/// 5 s request timeout minus an election of about a second.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The traffic that the relays stall.
#[derive(Clone, Copy)]
enum Partition {
    None,
    Node(u64),
    Between(u64, u64),
    /// Separates `node` from all others except `peer`.
    Except {
        node: u64,
        peer: u64,
    },
    /// Stalls the connections that other nodes open to this one, as a firewall would.
    Inbound(u64),
    /// Stalls this node's connections once they carry a large packet, as a path MTU black hole would.
    LargePackets(u64),
    /// Like `LargePackets`, for the connections that other nodes open to this one.
    InboundLargePackets(u64),
}

impl Partition {
    /// Returns whether `bytes` are stalled on a connection from `nodes[0]` to `nodes[1]`.
    fn stalls(self, nodes: [u64; 2], bytes: usize) -> bool {
        match self {
            Self::None => false,
            Self::Node(id) => nodes.contains(&id),
            Self::Between(first, second) => nodes.contains(&first) && nodes.contains(&second),
            Self::Except { node, peer } => nodes.contains(&node) && !nodes.contains(&peer),
            Self::Inbound(id) => nodes[1] == id,
            Self::LargePackets(id) => nodes[0] == id && bytes > 1400,
            Self::InboundLargePackets(id) => nodes[1] == id && bytes > 1400,
        }
    }
}

/// Members connected through relays that can stall traffic.
struct Cluster {
    stores: BTreeMap<u64, Store>,
    partitioned: Arc<watch::Sender<Partition>>,
    _relays: JoinSet<()>,
    env: TestCluster,
}

impl Cluster {
    async fn new() -> Self {
        Self::with_size(3).await
    }

    async fn with_size(size: u64) -> Self {
        let env = TestCluster::new(size);
        let partitioned = Arc::new(watch::channel(Partition::None).0);
        let (mut relays, mut opening) = (JoinSet::new(), Vec::new());
        for id in 1..=size {
            let mut options = env.options(id).await;
            for (peer, address) in options.members.iter_mut().filter(|(peer, _)| **peer != id) {
                let to = address.parse().unwrap();
                *address =
                    relay(&mut relays, [id, *peer], to, partitioned.subscribe()).await.to_string();
            }
            opening.push(Store::open(options));
        }
        let opened = futures::future::join_all(opening).await;
        let stores = (1..).zip(opened.into_iter().map(Result::unwrap)).collect();
        Self { stores, partitioned, _relays: relays, env }
    }

    /// Waits until all members agree on a leader.
    async fn leader(&self) -> u64 {
        agreed_leader(&self.stores).await
    }
}

/// Starts a relay for connections from `nodes[0]` to `nodes[1]`.
async fn relay(
    relays: &mut JoinSet<()>,
    nodes: [u64; 2],
    to: SocketAddr,
    partitioned: watch::Receiver<Partition>,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    relays.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((from, _)) = listener.accept().await {
            let Ok(to) = TcpStream::connect(to).await else { continue };
            let (from_read, from_write) = from.into_split();
            let (to_read, to_write) = to.into_split();
            connections.spawn(forward(from_read, to_write, nodes, partitioned.clone()));
            connections.spawn(forward(to_read, from_write, nodes, partitioned.clone()));
        }
    });
    address
}

/// Forwards bytes, and stalls without closing the connection while either node is partitioned.
async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    nodes: [u64; 2],
    mut partitioned: watch::Receiver<Partition>,
) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        let connected =
            partitioned.wait_for(|partition| !partition.stalls(nodes, length)).await.is_ok();
        if !connected || to.write_all(&buffer[..length]).await.is_err() {
            return;
        }
    }
}

fn put_numbered(number: u64) -> Transaction {
    put(number, &format!("m{number}"), "{}")
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_to_partitioned_leader_are_retried_on_new_leader() {
    let cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    let followers: Vec<_> = cluster.stores.iter().filter(|(id, _)| **id != leader).collect();
    let written = followers[0].1.write(&put_numbered(1)).await;
    let before = written.expect("a follower forwards to the leader");

    cluster.partitioned.send_replace(Partition::Node(leader));
    let second = put_numbered(2);
    let elected = async {
        let next = followers[0].1.leader_changed(Some(leader)).await;
        let next = match next.unwrap() {
            None => followers[0].1.leader_changed(None).await.unwrap(),
            next => next,
        };
        assert_ne!(next, Some(leader));
        Instant::now()
    };
    let read = followers[1].1.read(Consistency::Linearizable);
    let all = async { tokio::join!(followers[0].1.write(&second), read, elected) };
    let (write, read, elected) = timeout(TIMEOUT, all).await.expect("the new leader responds");
    let elapsed = elected.elapsed();
    assert!(write.expect("the new leader commits the write") > before);
    assert!(read.expect("the new leader confirms the read").version() >= before);
    assert!(elapsed < MAX_RETRY_DELAY, "waited {elapsed:?} for the partitioned leader");

    cluster.partitioned.send_replace(Partition::None);
    let old = &cluster.stores[&leader];
    let rejoined = timeout(TIMEOUT, async {
        while !old.read(Consistency::Linearizable).await.is_ok_and(|s| s.len() == 2) {}
    });
    rejoined.await.expect("the old leader rejoins after the partition heals");
}

#[tokio::test(flavor = "multi_thread")]
async fn partitioned_leader_confirms_no_read() {
    let cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    let store = &cluster.stores[&leader];
    store.read(Consistency::Linearizable).await.expect("the cluster is healthy");

    // A lease would still be valid.
    cluster.partitioned.send_replace(Partition::Node(leader));
    store.read(Consistency::Linearizable).await.expect_err("no member has confirmed the leader");
    store.probe_write().await.expect_err("no write can commit");
    assert_eq!(store.cluster().await.health.failure_tolerance, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn partitioned_follower_reports_that_nothing_was_written() {
    let cluster = Cluster::new().await;
    let follower = cluster.leader().await % 3 + 1;
    let store = &cluster.stores[&follower];
    store.write(&put_numbered(1)).await.expect("a follower forwards to the leader");

    // The first write is sent before the follower can know, and its outcome stays unknown.
    cluster.partitioned.send_replace(Partition::Node(follower));
    store.write(&put_numbered(2)).await.expect_err("the leader is unreachable");

    let error = store.write(&put_numbered(3)).await.expect_err("the leader is unreachable");
    assert!(matches!(error, WriteError::NoLeader(_)), "{error}");
}

/// The one follower that still hears from the leader is needed to elect another.
#[tokio::test(flavor = "multi_thread")]
async fn leader_without_quorum_does_not_block_election() {
    let mut cluster = Cluster::with_size(5).await;
    let leader = cluster.leader().await;
    let peer = leader % 5 + 1;
    let stopped = peer % 5 + 1;
    cluster.stores.remove(&stopped).unwrap().shutdown().await;

    cluster.partitioned.send_replace(Partition::Except { node: leader, peer });

    let _old_leader = cluster.stores.remove(&leader);
    cluster.leader().await;
    cluster.stores[&peer].write(&put_numbered(1)).await.expect("three members form a quorum");
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_whose_entries_are_blocked_is_replaced() {
    let mut cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    let old_leader = cluster.stores.remove(&leader).unwrap();

    // Heartbeats still get through.
    cluster.partitioned.send_replace(Partition::LargePackets(leader));
    let large = put(1, "large", &format!("{{\"v\":\"{}\"}}", "x".repeat(3_000)));
    old_leader.write(&large).await.expect_err("the entry cannot be replicated");

    let new_leader = cluster.leader().await;
    cluster.stores[&new_leader].write(&put_numbered(2)).await.expect("two members form a quorum");
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_that_receives_no_large_packets_is_replaced() {
    let mut cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    let _old_leader = cluster.stores.remove(&leader);

    cluster.partitioned.send_replace(Partition::InboundLargePackets(leader));

    cluster.leader().await;
    let large = format!(r#"{{"padding":"{}"}}"#, "x".repeat(10_000));
    for (number, store) in &cluster.stores {
        let write = put(*number, &format!("m{number}"), &large);
        store.write(&write).await.expect("a forwarded write reaches the new leader");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_that_accepts_no_connections_is_replaced() {
    let mut cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    let old_leader = cluster.stores.remove(&leader).unwrap();

    // Its own connections still carry heartbeats and entries.
    cluster.partitioned.send_replace(Partition::Inbound(leader));

    cluster.leader().await;
    for (number, store) in &cluster.stores {
        store.write(&put_numbered(*number)).await.expect("two members form a quorum");
    }
    let known_leader = async || old_leader.leader();
    let stepped_down = |known: &Option<u64>| *known != Some(leader);
    poll_until("the old leader to step down", TIMEOUT, known_leader, stepped_down).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_resume_after_transfer_to_partitioned_node() {
    let mut cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    let target = leader % 3 + 1;
    let third = target % 3 + 1;
    let target_store = cluster.stores.remove(&target).unwrap();

    // The leader asks both peers for their status before it sends the transfer. Hold back the third
    // node's reply until the target has answered, and then partition the target instead.
    cluster.partitioned.send_replace(Partition::Between(leader, third));
    let partition_target = async {
        target_store.read(Consistency::Linearizable).await.unwrap();
        cluster.partitioned.send_replace(Partition::Node(target));
    };
    let transfer = cluster.stores[&leader].transfer_leader(Some(target));
    let (transferred, ()) = tokio::join!(transfer, partition_target);
    transferred.expect_err("the target is partitioned");

    let new_leader = cluster.leader().await;
    cluster.stores[&new_leader].write(&put_numbered(1)).await.expect("two members form a quorum");
}

#[tokio::test(flavor = "multi_thread")]
async fn partitioned_leader_does_not_confirm_a_transfer_to_itself() {
    let cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    cluster.partitioned.send_replace(Partition::Node(leader));

    let transfer = cluster.stores[&leader].transfer_leader(Some(leader)).await;
    transfer.expect_err("the other members can elect a new leader");
}

/// Waits until `store` reports that the cluster tolerates this many failures.
async fn wait_for_tolerance(store: &Store, failures: u32) -> ClusterHealth {
    let health = async || store.cluster().await.health;
    let matches = |health: &ClusterHealth| health.failure_tolerance == Some(failures);
    poll_until("the failure tolerance", TIMEOUT, health, matches).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn health_shows_broken_links_that_do_not_stop_writes() {
    let cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    let near = leader % 3 + 1;
    let far = near % 3 + 1;
    let observer = &cluster.stores[&near];
    wait_for_tolerance(observer, 1).await;

    // The observer still reaches every member.
    cluster.partitioned.send_replace(Partition::Between(leader, far));
    let health = wait_for_tolerance(observer, 0).await;
    assert!(health.members[&far].problem.is_some(), "{health:?}");
    assert!(health.members[&near].round_trip.is_some(), "{health:?}");
    assert!(health.members[&near].sync_time.is_some(), "{health:?}");
    observer.probe_write().await.expect("two members form a quorum");
    assert_eq!(observer.leader(), Some(leader), "a member with a bad link deposes no leader");

    cluster.partitioned.send_replace(Partition::None);
    wait_for_tolerance(observer, 1).await;

    // The leader still reaches every member, but could not be replaced.
    cluster.partitioned.send_replace(Partition::Between(near, far));
    let health = wait_for_tolerance(observer, 0).await;
    assert!(health.members.values().all(|member| member.problem.is_none()), "{health:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn health_shows_follower_whose_large_packets_are_dropped() {
    let cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    let other = follower % 3 + 1;
    let store = &cluster.stores[&leader];
    wait_for_tolerance(store, 1).await;

    cluster.partitioned.send_replace(Partition::LargePackets(follower));
    let health = wait_for_tolerance(store, 0).await;
    assert!(health.members[&follower].unreachable_peers.contains(&other), "{health:?}");
    cluster.stores[&follower].write(&put_numbered(1)).await.expect("a small write gets through");

    cluster.partitioned.send_replace(Partition::None);
    wait_for_tolerance(store, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn link_probes_find_fault_before_leader_does() {
    let cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    let other = follower % 3 + 1;
    let store = &cluster.stores[&leader];
    wait_for_tolerance(store, 1).await;

    cluster.partitioned.send_replace(Partition::LargePackets(follower));
    let status = store.probe_cluster().await.cluster;

    assert_eq!(status.health.failure_tolerance, Some(0));
    assert!(status.health.members[&follower].unreachable_peers.contains(&other), "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_write_outlasts_request_timeout() {
    let cluster = Cluster::new().await;
    let follower = cluster.leader().await % 3 + 1;
    let store = &cluster.stores[&follower];
    store.write(&put_numbered(1)).await.expect("a follower forwards to the leader");

    // The follower can forward writes, but receives no entries.
    cluster.partitioned.send_replace(Partition::Inbound(follower));
    let slow = put_numbered(2);
    let heal_after_timeout = async {
        store.write(&put_numbered(3)).await.expect_err("the write times out");
        cluster.partitioned.send_replace(Partition::None);
    };

    let (written, ()) = tokio::join!(store.write_slow(&slow), heal_after_timeout);
    written.expect("the entry arrives late");
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_writes_still_count_as_in_flight() {
    let cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    let store = &cluster.stores[&leader];
    let spec = format!(r#"{{"padding":"{}"}}"#, "x".repeat(900_000));
    let mut large_writes = Vec::new();
    for number in 1..=5 {
        large_writes.push(put(number, &format!("m{number}"), &spec));
    }
    let supported = store.local_state().supported_versions.newest;
    let mut snapshots = store.watch();
    snapshots.wait_for(|snapshot| snapshot.cluster_version() == supported).await.unwrap();
    let before = store.local_state().last_index;

    cluster.partitioned.send_replace(Partition::Node(leader));
    for write in &large_writes {
        let result = timeout(Duration::from_millis(200), store.write(write)).await;
        assert!(!matches!(result, Ok(Ok(_))), "the leader is partitioned");
    }
    let appended = store.local_state().last_index - before;
    assert!(appended <= 1, "{appended} large entries are in flight");

    cluster.partitioned.send_replace(Partition::None);
    let write = async || store.write(&large_writes[4]).await;
    poll_until("the capacity to be released", TIMEOUT, write, Result::is_ok)
        .await
        .unwrap()
        .unwrap();
}

/// The number of in-flight writes during a fault. They do not fit in one message.
const CONCURRENT_WRITES: u64 = 300;

#[tokio::test(flavor = "multi_thread")]
async fn in_flight_writes_are_applied_once_across_failover() {
    let cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    let follower = cluster.stores.iter().find(|(id, _)| **id != leader).unwrap().1;
    let transactions: Vec<_> = (0..CONCURRENT_WRITES).map(put_numbered).collect();
    let writes = transactions.iter().map(|put| follower.write(put));
    let partition = async {
        // Partition after the first write commits, while the rest are in flight.
        let mut snapshots = follower.watch();
        let started = snapshots.wait_for(|snapshot| !snapshot.is_empty());
        assert!(timeout(TIMEOUT, started).await.expect("a first write").is_ok());
        cluster.partitioned.send_replace(Partition::Node(leader));
    };
    let (written, ()) = tokio::join!(futures::future::join_all(writes), partition);
    let versions: Vec<u64> = written.into_iter().map(|version| version.expect("written")).collect();
    let unique: std::collections::BTreeSet<_> = versions.iter().collect();
    assert_eq!(unique.len(), versions.len(), "each write has a distinct version");
    let snapshot = follower.read(Consistency::Linearizable).await.expect("read");
    assert_eq!(snapshot.len() as u64, CONCURRENT_WRITES);
    for (transaction, version) in transactions.iter().zip(&versions) {
        let Operation::Put(draft) = &transaction.operations[0] else { unreachable!() };
        assert_eq!(snapshot.get(&draft.key).unwrap().version, *version, "{}", draft.key);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn partitioned_follower_does_not_block_writes_and_catches_up() {
    let cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    let follower = *cluster.stores.keys().find(|id| **id != leader).unwrap();
    let store = &cluster.stores[&leader];
    store.write(&put_numbered(CONCURRENT_WRITES)).await.expect("the cluster is healthy");
    cluster.partitioned.send_replace(Partition::Node(follower));
    let transactions: Vec<_> = (0..CONCURRENT_WRITES).map(put_numbered).collect();
    let written = futures::future::join_all(transactions.iter().map(|put| store.write(put))).await;
    let last = written.into_iter().map(|version| version.expect("two nodes form a quorum")).max();

    let lagging = &cluster.stores[&follower];
    assert!(Some(lagging.snapshot().version()) < last, "the partitioned follower lags");
    cluster.partitioned.send_replace(Partition::None);
    let mut snapshots = lagging.watch();
    let caught_up = snapshots.wait_for(|snapshot| snapshot.len() as u64 == CONCURRENT_WRITES + 1);
    timeout(TIMEOUT, caught_up).await.expect("the follower catches up").unwrap();
}

/// More than a member's connection limit, which is an eighth of the open file limit.
const IDLE_CLIENTS: usize = 600;

/// Regression test: idle unauthenticated clients used up all connection slots on the Raft port and
/// blocked peers.
#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_do_not_block_election() {
    // The open file limit is process-wide, so rerun this test alone.
    let args = ["partition::idle_connections_do_not_block_election", "--exact"];
    if !args.iter().all(|arg| std::env::args().any(|actual| actual == *arg)) {
        let output = Command::new(std::env::current_exe().unwrap()).args(args).output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        return assert!(stdout.contains("ok. 1 passed"), "{stdout}");
    }
    let limit =
        Rlimit { current: Some(8 * IDLE_CLIENTS as u64 - 800), ..getrlimit(Resource::Nofile) };
    setrlimit(Resource::Nofile, limit).unwrap();
    let cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    let mut clients = VecDeque::new();
    for _ in 0..IDLE_CLIENTS {
        for address in cluster.env.members.values() {
            clients.push_back(TcpStream::connect(address).await.unwrap());
        }
    }
    let churn = async {
        let mut next = tokio::time::interval(Duration::from_millis(12));
        for address in cluster.env.members.values().cycle() {
            next.tick().await;
            clients.pop_front();
            clients.push_back(TcpStream::connect(address).await.unwrap());
        }
    };
    let follower = cluster.stores.iter().find(|(id, _)| **id != leader).unwrap().1;
    cluster.partitioned.send_replace(Partition::Node(leader));
    let write = async { while follower.write(&put_numbered(1)).await.is_err() {} };
    tokio::select! {
        written = timeout(Duration::from_secs(10), write) => written.expect("a new leader"),
        () = churn => {}
    }
}
