//! Tests for membership changes, rolling restarts and leadership transfer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use higuma_store::{AdminError, Filter, Member};
use higuma_testkit::poll_until;
use tokio::task::JoinSet;

use super::*;

/// The delay between writes, which probe availability and should not load the machine.
const WRITE_INTERVAL: Duration = Duration::from_millis(5);

/// Background writers that expect every write to succeed.
struct Load {
    writers: JoinSet<u64>,
    stop: Arc<AtomicBool>,
}

impl Load {
    fn start(stores: impl Iterator<Item = Store>) -> Self {
        let (mut writers, stop) = (JoinSet::new(), Arc::new(AtomicBool::new(false)));
        for store in stores {
            let stop = stop.clone();
            writers.spawn(async move {
                let (mut written, mut interval) = (0, tokio::time::interval(WRITE_INTERVAL));
                while !stop.load(Ordering::Relaxed) {
                    write_next(&store).await;
                    written += 1;
                    interval.tick().await;
                }
                written
            });
        }
        Self { writers, stop }
    }

    /// Stops the writers and returns the number of acknowledged writes. Panics if any write failed.
    async fn finish(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.writers.join_all().await.into_iter().sum()
    }
}

async fn write_next(store: &Store) {
    static NEXT: AtomicU64 = AtomicU64::new(1_000);
    let id = NEXT.fetch_add(1, Ordering::Relaxed);
    let transaction = put(id, &format!("m{}", id % 50), &format!("{{\"n\":{id}}}"));
    write(store, &transaction).await;
}

/// Waits until a member sees itself as the leader.
async fn wait_for_leadership(store: &Store) {
    let mut current = store.leader();
    let elected = async {
        while current != Some(store.node()) {
            current = store.leader_changed(current).await.unwrap();
        }
    };
    tokio::time::timeout(TIMEOUT, elected).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_fails_no_writes() {
    let env = TestCluster::new(3);
    let mut stores = env.open_all().await;
    for id in 1..=3 {
        let leaving = stores.remove(&id).unwrap();
        let load = Load::start(stores.values().cloned());
        leaving.shutdown().await;
        drop(leaving);
        let restarted = env.open(id).await.unwrap();
        let version = stores.values().next().unwrap().snapshot().version();
        restarted.read(Consistency::AtLeast(version)).await.unwrap();
        stores.insert(id, restarted);
        assert!(load.finish().await > 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transfers_leadership_only_to_requested_node() {
    let env = TestCluster::new(3);
    let mut stores = env.open_all().await;
    let first = agreed_leader(&stores).await;
    let load = Load::start(stores.values().cloned());
    for to in (1..=3).filter(|id| *id != first).chain([first]) {
        // Any member accepts the request.
        let elected = stores[&1].transfer_leader(Some(to)).await.unwrap();
        assert_eq!(elected, to);
        wait_for_leadership(&stores[&to]).await;
    }
    load.finish().await;
    let again = stores[&2].transfer_leader(Some(first)).await.unwrap();
    assert_eq!(again, first, "already the leader");
    let second = first % 3 + 1;
    stores[&1].transfer_leader(Some(second)).await.unwrap();

    let rejection = stores[&first].transfer_leader(Some(9)).await.unwrap_err();
    assert!(
        rejection.to_string().contains("node 9 is not a member; members are 1, 2, 3"),
        "{rejection}"
    );
    let stopped = (1..=3).find(|id| ![first, second].contains(id)).unwrap();
    stores.remove(&stopped).unwrap().shutdown().await;
    let rejection = stores[&first].transfer_leader(Some(stopped)).await;
    let Err(AdminError::Rejected(reason)) = rejection else { panic!("{rejection:?}") };
    assert!(reason.contains(&format!("node {stopped} is unreachable")), "{reason}");
    assert_eq!(stores[&first].leader(), Some(second), "the leader is unchanged");
}

impl TestCluster {
    /// Starts a node that waits on a free address to be added.
    async fn start_joining(&self, id: u64) -> (String, Joining) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        (address, self.start_joining_on(id, listener))
    }

    fn start_joining_on(&self, id: u64, listener: TcpListener) -> Joining {
        let options = self.join_options(id, listener);
        let mut task = JoinSet::new();
        task.spawn(Store::open_with(options, SHORT_RETENTION));
        Joining(task)
    }
}

struct Joining(JoinSet<Result<Store, OpenError>>);

impl Joining {
    async fn wait(mut self) -> Result<Store, OpenError> {
        let joined = tokio::time::timeout(TIMEOUT, self.0.join_next());
        joined.await.expect("the node opens or fails").unwrap().unwrap()
    }
}

/// Waits until `learner` has caught up with `admin`, as the CLI does before a promotion.
async fn wait_caught_up(learner: &Store, admin: &Store) {
    let version = admin.read(Consistency::Linearizable).await.unwrap().version();
    let applied = async || learner.snapshot().version();
    poll_until("the learner", TIMEOUT, applied, |applied| *applied >= version).await.unwrap();
}

fn expect_rejection<T: std::fmt::Debug>(result: Result<T, AdminError>) -> String {
    match result {
        Err(AdminError::Rejected(reason)) => reason,
        other => panic!("{other:?}"),
    }
}

async fn expect_removed(store: &Store, id: u64) {
    let reason =
        tokio::time::timeout(TIMEOUT, store.failed()).await.expect("the node detects its removal");
    assert!(reason.contains(&format!("node {id} was removed from cluster")), "{reason}");
}

#[tokio::test(flavor = "multi_thread")]
async fn replaces_all_nodes_under_writes() {
    let env = TestCluster::new(3);
    let mut stores = env.open_all().await;
    for (old, new) in [(1, 4), (2, 5), (3, 6)] {
        let others = stores.iter().filter(|(id, _)| **id != old).map(|(_, store)| store.clone());
        let load = Load::start(others);
        let (address, joining) = env.start_joining(new).await;
        let admin = stores.values().next_back().unwrap().clone();
        admin.add_learner(new, &address, Some(old)).await.unwrap();
        let store = joining.wait().await.unwrap();
        // This node may receive the entry after a quorum has committed it.
        let members = async || admin.cluster().await.members;
        let is_new = |member: &Member| member.id == new;
        let learner = poll_until("the new member", TIMEOUT, members, |all| all.iter().any(is_new));
        let learner = learner.await.unwrap().into_iter().find(is_new).unwrap();
        assert!(!learner.is_voter && learner.address == address, "{learner:?}");
        wait_caught_up(&store, &admin).await;
        admin.promote(new, Some(old)).await.unwrap();
        load.finish().await;

        let stopped = stores.remove(&old).unwrap();
        expect_removed(&stopped, old).await;
        stopped.shutdown().await;
        let version = admin.read(Consistency::Linearizable).await.unwrap().version();
        let state = store.read(Consistency::AtLeast(version)).await.unwrap();
        assert_eq!(state.content_hash(), admin.snapshot().content_hash());
        stores.insert(new, store);
    }
    let cluster = stores[&4].cluster().await;
    let members: Vec<_> = cluster.members.iter().map(|m| (m.id, m.is_voter)).collect();
    assert_eq!(members, [(4, true), (5, true), (6, true)]);

    // A restarted node finds its peers without a configured member list.
    let address: SocketAddr = cluster.members[1].address.parse().unwrap();
    stores.remove(&5).unwrap().shutdown().await;
    let restarted = env.start_joining_on(5, bind(address).await).wait().await.unwrap();
    let version = write(&restarted, &put(1, "after", "{}")).await;
    stores[&6].read(Consistency::AtLeast(version)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_invalid_membership_changes() {
    let env = TestCluster::new(3);
    let mut stores = env.open_all().await;
    write(&stores[&1], &put(1, "kept", "{}")).await;
    let admin = stores[&2].clone();
    let (address, _joining) = env.start_joining(4).await;
    let (unused, socket) = {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        (listener.local_addr().unwrap().to_string(), listener)
    };
    drop(socket);
    let in_use = env.members[&3].clone();
    for (id, addr, expected) in [
        (3, &*address, "node 3 is already a member, at"),
        (4, &*in_use, "is the address of node 3"),
        (4, &*unused, "node 4 is unreachable at"),
        (5, &*address, "is node 4, not node 5"),
        (0, &*address, "expected an ID of at least 1"),
        (4, "nonsense", "an address HOST:PORT"),
    ] {
        let reason = expect_rejection(admin.add_learner(id, addr, None).await);
        assert!(reason.contains(expected), "{reason}");
    }
    for (id, expected) in [(3, "cannot replace itself"), (1, "is already a voter")] {
        let reason = expect_rejection(admin.add_learner(id, &env.members[&id], Some(3)).await);
        assert!(reason.contains(expected), "{reason}");
        let reason = expect_rejection(admin.promote(id, Some(3)).await);
        assert!(reason.contains(expected), "{reason}");
    }
    let reason = expect_rejection(admin.add_learner(4, &address, Some(33)).await);
    assert!(reason.contains("node 33 is not a member"), "{reason}");
    let reason = expect_rejection(admin.promote(1, Some(33)).await);
    assert!(reason.contains("node 33 is not a member"), "{reason}");
    let reason = expect_rejection(admin.promote(4, None).await);
    assert!(reason.contains("node 4 is not a member; members are 1, 2, 3"), "{reason}");
    assert!(expect_rejection(admin.remove(9).await).contains("node 9 is not a member"));

    // With one of three voters down, only that one may be removed.
    stores.remove(&3).unwrap().shutdown().await;
    let reason = expect_rejection(admin.remove(1).await);
    assert!(reason.contains("1 of 2 voters would be healthy, and 2 are needed"), "{reason}");
    admin.remove(3).await.unwrap();
    let reason = expect_rejection(admin.add_learner(3, &address, None).await);
    assert!(reason.contains("node IDs are never reused") && reason.contains("Use 4"), "{reason}");

    // The removed node restarts with its data and learns of its removal.
    let restarted = env.open(3).await.unwrap();
    expect_removed(&restarted, 3).await;
    restarted.shutdown().await;

    // A wiped node is detected from the member list or from incoming Raft RPCs.
    let wiped = env.dir.path().join("wiped");
    match env.open_in(3, &wiped).await {
        Err(error @ OpenError::Bootstrap(BootstrapError::Wiped { .. })) => {
            assert!(error.to_string().contains("higuma cluster replace"), "{error}");
        }
        other => panic!("{:?}", other.err()),
    }
    let addr: SocketAddr = env.members[&2].parse().unwrap();
    stores.remove(&2).unwrap().shutdown().await;
    drop(admin);
    std::fs::rename(env.path(2), env.dir.path().join("aside")).unwrap();
    match env.start_joining_on(2, bind(addr).await).wait().await {
        Err(error @ OpenError::Bootstrap(BootstrapError::AlreadyMember { node: 2, .. })) => {
            assert!(error.to_string().contains("higuma cluster replace 2 --with NEW"), "{error}");
        }
        other => panic!("a wiped node joined: {:?}", other.err()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn removes_leader_but_not_last_voter() {
    let env = TestCluster::new(2);
    let mut stores = env.open_all().await;
    let first = agreed_leader(&stores).await;
    let second = 3 - first;
    stores[&second].transfer_leader(Some(first)).await.unwrap();
    stores[&first].remove(first).await.unwrap();
    let stopped = stores.remove(&first).unwrap();
    expect_removed(&stopped, first).await;
    wait_for_leadership(&stores[&second]).await;
    write(&stores[&second], &put(1, "alone", "{}")).await;
    let reason = expect_rejection(stores[&second].add_learner(4, "a:1", Some(second)).await);
    assert!(reason.contains("is the only voter: add node 4"), "{reason}");
    let reason = expect_rejection(stores[&second].remove(second).await);
    assert!(
        reason.contains(&format!("cannot remove node {second}: it is the last voter")),
        "{reason}"
    );
}

/// Asserts that the new node backfills the change history, which snapshots do not contain.
async fn assert_same_history(old: &Store, new: &Store) {
    let newest = async |store: &Store| {
        let page = store.history().page(Filter::default(), None, 1_000).await;
        page.map(|page| (page.changes, page.compacted))
    };
    old.history().wait_for_version(old.snapshot().version()).await.unwrap();
    let expected = newest(old).await.unwrap();
    assert!(expected.0.len() >= 200 && expected.1 == 0, "{} changes", expected.0.len());
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    let mut poll = tokio::time::interval(Duration::from_millis(20));
    while newest(new).await.ok().as_ref() != Some(&expected) {
        assert!(tokio::time::Instant::now() < deadline, "{:?}", newest(new).await);
        poll.tick().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn joins_from_snapshot_and_never_reuses_node_id() {
    let env = TestCluster::new(1).with_retention(SHORT_RETENTION);
    let store = env.open(1).await.unwrap();
    let fill = async |from: u64, store: &Store| {
        for number in from..from + 200 {
            write(store, &put(number, &format!("m{number}"), "{}")).await;
        }
    };
    fill(0, &store).await;
    // The log is purged in the background, once a snapshot is on disk.
    let purged = async || store.local_state().purged_index;
    poll_until("a purge", TIMEOUT, purged, |purged| *purged > 0).await.unwrap();

    let (address, joining) = env.start_joining(2).await;
    store.add_learner(2, &address, None).await.unwrap();
    let new = joining.wait().await.unwrap();
    wait_caught_up(&new, &store).await;
    store.promote(2, None).await.unwrap();
    // Poll, because a new leader starts an epoch without advancing the version.
    let both = async || (new.snapshot(), store.snapshot());
    poll_until("equal states", TIMEOUT, both, |(new, old)| new == old).await.unwrap();
    assert!(new.snapshot_counts().installed > 0, "the purged log requires a snapshot");
    assert_same_history(&store, &new).await;

    store.remove(2).await.unwrap();
    expect_removed(&new, 2).await;
    new.shutdown().await;
    fill(1_000, &store).await;
    // Wait until the entries that mention node 2 are purged.
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while store.local_state().purged_index < 300 {
        assert!(tokio::time::Instant::now() < deadline, "{:?}", store.local_state());
        tokio::task::yield_now().await;
    }
    store.shutdown().await;
    drop(store);
    let store = env.open(1).await.unwrap();
    wait_for_leadership(&store).await;
    let reason = expect_rejection(store.add_learner(2, "127.0.0.1:9", None).await);
    assert!(reason.contains("node IDs are never reused, and 2 has been used"), "{reason}");
}

#[tokio::test(flavor = "multi_thread")]
async fn replaces_lost_node_at_same_address() {
    let env = TestCluster::new(3);
    let mut stores = env.open_all().await;
    write(&stores[&1], &put(1, "kept", "{}")).await;
    stores.remove(&3).unwrap().shutdown().await;
    // Peers keep sending RPCs for node 3 to this address. Node 4 must not treat them as its own.
    let address = env.members[&3].clone();
    let listener = bind(address.parse().unwrap()).await;
    let joining = env.start_joining_on(4, listener);
    let load = Load::start(stores.values().cloned());
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        let members = stores[&1].cluster().await.members;
        let lost = members.into_iter().find(|member| member.id == 3).unwrap();
        match lost.state {
            Err(reason) if reason.to_string().contains("node 4 has not joined a cluster yet") => {
                break;
            }
            other => assert!(tokio::time::Instant::now() < deadline, "{other:?}"),
        }
    }
    stores[&1].add_learner(4, &address, Some(3)).await.unwrap();
    let new = joining.wait().await.unwrap();
    wait_caught_up(&new, &stores[&1]).await;
    stores[&1].promote(4, Some(3)).await.unwrap();
    load.finish().await;
    let version = write(&new, &put(2, "after", "{}")).await;
    let state = stores[&2].read(Consistency::AtLeast(version)).await.unwrap();
    assert_eq!(state.content_hash(), new.snapshot().content_hash());
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_learners_replaces_a_node() {
    let env = TestCluster::new(3);
    let stores = env.open_all().await;
    stores[&1].transfer_leader(Some(1)).await.unwrap();
    let follower = &stores[&2];

    let mut learners = Vec::new();
    for id in [4, 5] {
        let (address, joining) = env.start_joining(id).await;
        follower.add_learner(id, &address, Some(3)).await.unwrap();
        let learner = joining.wait().await.unwrap();
        wait_caught_up(&learner, follower).await;
        learners.push(learner);
    }

    let voters = follower.promote(4, Some(3)).await.unwrap();
    assert_eq!(voters, Some([1, 2, 4].into()));
    let reason = expect_rejection(follower.promote(5, Some(3)).await);
    assert!(reason.contains("node 3 has already been removed or replaced"), "{reason}");
    assert_eq!(follower.promote(4, Some(3)).await.unwrap(), voters, "a retry succeeds");

    assert_eq!(follower.remove(5).await.unwrap(), voters);
    assert_eq!(follower.remove(4).await.unwrap(), Some([1, 2].into()));
}

/// Either removal leaves two of three voters running, but both would leave one of two.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_removals_keep_quorum() {
    let env = TestCluster::new(4);
    let mut stores = env.open_all().await;
    stores[&1].transfer_leader(Some(1)).await.unwrap();
    stores.remove(&4).unwrap().shutdown().await;
    let admin = &stores[&1];
    write(admin, &put(1, "before", "{}")).await;

    let (first, second) = tokio::join!(admin.remove(2), admin.remove(3));
    assert!(first.is_ok() != second.is_ok(), "{first:?}, {second:?}");
    let remaining = if first.is_ok() { 3 } else { 2 };
    let result = match first.and(second) {
        // It waits for the other removal only for a limited time.
        Err(AdminError::Unavailable(reason)) if reason.contains("change is in progress") => {
            admin.remove(remaining).await
        }
        result => result,
    };
    let reason = expect_rejection(result);
    assert!(reason.contains("the cluster would lose quorum"), "{reason}");
    admin.write(&put(2, "after", "{}")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn membership_change_without_quorum_can_be_retried() {
    let env = TestCluster::new(3);
    let mut stores = env.open_all().await;
    stores[&1].transfer_leader(Some(1)).await.unwrap();
    let admin = stores.remove(&1).unwrap();
    for store in stores.into_values() {
        store.shutdown().await;
    }

    let result = admin.remove(3).await;
    assert!(matches!(result, Err(AdminError::Unavailable(_))), "{result:?}");
}
