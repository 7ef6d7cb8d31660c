//! Tests for multi-node clusters in one process, with real sockets and files.

mod members;
mod upgrade;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use higuma_model::{
    ApplyRejection, Audience, Check, Draft, Key, Kind, Operation, Owner, Spec, Transaction,
};
use higuma_store::{BootstrapError, Consistency, Mutant, OpenError, Store, Timers, WriteError};
use higuma_testkit::poll_until;
use tokio::net::TcpListener;

use crate::support::{
    PREVIOUS, SHORT_RETENTION, TIMEOUT, TestCluster, agreed_leader, bind, put, write,
};

/// Members would miss heartbeats if Raft ran on the caller's thread.
#[tokio::test]
async fn blocked_caller_thread_does_not_trigger_election() {
    let timers = Timers::default();
    let env = TestCluster::new(3);
    let stores = env.open_all().await;
    write(&stores[&1], &put(1, "before", "{}")).await;
    let terms = || stores.values().map(|store| store.local_state().term).collect::<Vec<_>>();
    // The write needed only a quorum, so one member may not know the leader yet.
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while terms().windows(2).any(|pair| pair[0] != pair[1]) {
        assert!(tokio::time::Instant::now() < deadline, "no common term: {:?}", terms());
        tokio::task::yield_now().await;
    }
    let before = terms();
    let busy_until = Instant::now() + 3 * timers.election_max;
    while let Some(remaining) = busy_until.checked_duration_since(Instant::now()) {
        std::thread::park_timeout(remaining);
    }
    write(&stores[&1], &put(2, "after", "{}")).await;
    assert_eq!(terms(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_serves_writes_and_reads() {
    let env = TestCluster::new(3);
    let stores = env.open_all().await;
    let mut last = 0;
    for (id, store) in &stores {
        let version = write(store, &put(*id, &format!("m{id}"), "{}")).await;
        assert!(version > last, "versions must increase");
        last = version;
        let local = store.snapshot();
        assert!(local.get(&Key::mesh_resource(&format!("m{id}"))).is_some(), "reads its own write");
    }
    for store in stores.values() {
        let snapshot = store.read(Consistency::Linearizable).await.unwrap();
        assert_eq!((snapshot.version(), snapshot.len()), (last, 3));
        assert!(store.read(Consistency::AtLeast(last)).await.is_ok());
        // Poll, because a new leader starts an epoch without advancing the version.
        let both = async || (store.snapshot(), stores[&1].snapshot());
        let converged = poll_until("all members to converge", TIMEOUT, both, |(a, b)| a == b);
        converged.await.unwrap();
    }
    let cluster = stores[&2].cluster().await;
    assert!(cluster.members.iter().all(|member| member.state.is_ok()), "{cluster:?}");

    stores[&1].set_query_handler(|request| [b"one", request].concat().into());
    let responses = stores[&2].query_peers("?".into()).await;
    assert_eq!(
        responses,
        [(1, "one?".into()), (3, bytes::Bytes::new())].into(),
        "node 3 has no query handler"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn write_survives_full_restart_and_leader_loss() {
    let env = TestCluster::new(3);
    let stores = env.open_all().await;
    let version = write(&stores[&1], &put(1, "before", r#"{"a":1}"#)).await;
    let before = stores[&1].read(Consistency::Linearizable).await.unwrap();
    for store in stores.values() {
        store.shutdown().await;
    }
    drop(stores);

    let mut stores = env.open_all().await;
    let snapshot = stores[&2].read(Consistency::Linearizable).await.unwrap();
    assert_eq!(snapshot.version(), version);
    let key = Key::mesh_resource("before");
    assert_eq!(snapshot.get(&key), before.get(&key), "byte for byte, times and versions included");
    assert!(snapshot.epochs().count() > 1, "each new leader begins an epoch");

    let lost = agreed_leader(&stores).await;
    stores.remove(&lost).unwrap().shutdown().await;
    let survivor = stores.values().next().unwrap();
    let after = write(survivor, &put(2, "after", "{}")).await;
    assert!(after > version);

    let restarted = env.open(lost).await.unwrap();
    let caught_up = restarted.read(Consistency::AtLeast(after)).await.unwrap();
    assert_eq!(caught_up.len(), 2, "the restarted member catches up");
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_leader_needs_new_election() {
    let env = TestCluster::new(3);
    let mut stores = env.open_all().await;
    write(&stores[&1], &put(1, "kept", "{}")).await;
    let last = agreed_leader(&stores).await;
    // Stop the followers first, so that the leader cannot transfer leadership.
    let followers: Vec<u64> = stores.keys().copied().filter(|id| *id != last).collect();
    for id in followers {
        stores.remove(&id).unwrap().shutdown().await;
    }
    stores.remove(&last).unwrap().shutdown().await;
    let isolated = env.open(last).await.unwrap();
    // It cannot win an election. If it resumed as leader, it would report that immediately.
    let elected = tokio::time::timeout(Duration::from_secs(1), isolated.leader_changed(None)).await;
    assert!(elected.is_err(), "{elected:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn quorum_loss_rejects_writes_and_allows_stale_reads() {
    let env = TestCluster::new(3);
    let mut stores = env.open_all().await;
    let version = write(&stores[&1], &put(1, "kept", "{}")).await;
    let last = agreed_leader(&stores).await;
    let followers: Vec<u64> = stores.keys().copied().filter(|id| *id != last).collect();
    for id in followers {
        stores.remove(&id).unwrap().shutdown().await;
    }
    let isolated = &stores[&last];
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    let rejection = loop {
        match isolated.write(&put(2, "lost", "{}")).await {
            Err(error @ (WriteError::NoLeader(_) | WriteError::Busy(_))) => break error,
            // The write was proposed before the leader detected the quorum loss.
            Err(WriteError::Unknown(_)) => {}
            other => panic!("acknowledged without a majority: {other:?}"),
        }
        assert!(tokio::time::Instant::now() < deadline);
    };
    assert!(rejection.to_string().contains("Nothing was changed"), "{rejection}");
    let error = isolated.read(Consistency::Linearizable).await.unwrap_err().to_string();
    assert!(error.contains("unreachable: node"), "should name the unreachable nodes: {error}");
    assert_eq!(isolated.read(Consistency::Stale).await.unwrap().version(), version);
}

/// Shows that the previous test would catch the `StaleRead` mutant.
#[tokio::test(flavor = "multi_thread")]
async fn stale_read_mutant_serves_reads_without_quorum() {
    let env = TestCluster { mutant: Some(Mutant::StaleRead), ..TestCluster::new(3) };
    let mut stores = env.open_all().await;
    let version = write(&stores[&1], &put(1, "kept", "{}")).await;
    for id in [2, 3] {
        stores.remove(&id).unwrap().shutdown().await;
    }
    let read = stores[&1].read(Consistency::Linearizable).await.unwrap();
    assert_eq!(read.version(), version);
}

#[tokio::test(flavor = "multi_thread")]
async fn deduplicates_requests_and_enforces_preconditions() {
    let env = TestCluster::new(1);
    let store = env.open(1).await.unwrap();
    let first = put(7, "once", "{}");
    let version = write(&store, &first).await;
    write(&store, &put(8, "other", "{}")).await;
    assert_eq!(write(&store, &first).await, version, "a retry returns the original result");

    let mut stale = put(9, "once", r#"{"b":2}"#);
    let key = Key::mesh_resource("once");
    stale.preconditions = vec![Check::Unchanged { key: key.clone(), modified_at: version - 1 }];
    let before = store.snapshot();
    match store.write(&stale).await {
        Err(WriteError::Rejected(ApplyRejection::Precondition { current, .. })) => {
            assert_eq!(current, Some(version))
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(store.snapshot().get(&key), before.get(&key));

    let mut foreign = put(10, "once", r#"{"c":3}"#);
    foreign.writer = Owner::zone("east");
    let error = store.write(&foreign).await.unwrap_err().to_string();
    assert!(error.contains("belongs to the global control plane"), "{error}");
    assert_eq!(store.snapshot().of_kind(Kind::Mesh).count(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_wiped_node_and_wrong_data_dir() {
    let env = TestCluster::new(3);
    let mut stores = env.open_all().await;
    write(&stores[&1], &put(1, "kept", "{}")).await;
    stores.remove(&3).unwrap().shutdown().await;

    let empty = env.dir.path().join("empty");
    match env.open_in(3, &empty).await {
        Err(OpenError::Bootstrap(error @ BootstrapError::Wiped { .. })) => {
            assert!(error.to_string().contains("must not rejoin with its old ID"), "{error}");
        }
        other => panic!("a wiped node joined: {:?}", other.err()),
    }
    let Err(error) = env.open_in(3, &env.path(2)).await else {
        panic!("opened a locked data directory")
    };
    assert!(error.to_string().contains("another process holds its lock"), "{error}");

    stores.remove(&2).unwrap().shutdown().await;
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    let rejection = loop {
        let Err(error) = env.open_in(3, &env.path(2)).await else {
            panic!("opened another node's data directory")
        };
        // The stopped store releases its lock when its last connection closes.
        if !error.to_string().contains("holds its lock") {
            break error;
        }
        assert!(tokio::time::Instant::now() < deadline, "{error}");
    };
    assert!(rejection.to_string().contains("belongs to node 2"), "{rejection}");
}

/// Simulates a disk that acknowledges fsync too early, or an operator who restores an old copy.
#[tokio::test(flavor = "multi_thread")]
async fn rolled_back_follower_catches_up_without_election() {
    let env = TestCluster::new(3);
    let mut stores = env.open_all().await;
    let leader = agreed_leader(&stores).await;
    let follower = if leader == 1 { 2 } else { 1 };
    write(&stores[&leader], &put(1, "before", "{}")).await;
    stores.remove(&follower).unwrap().shutdown().await;
    let copy = env.dir.path().join("copy");
    copy_dir(&env.path(follower), &copy);
    let store = env.open(follower).await.unwrap();
    let version = write(&store, &put(2, "confirmed", "{}")).await;
    store.shutdown().await;
    std::fs::remove_dir_all(env.path(follower)).unwrap();
    std::fs::rename(&copy, env.path(follower)).unwrap();
    let term = stores[&leader].local_state().term;
    let store = env.open(follower).await.unwrap();
    let caught_up =
        async { store.watch().wait_for(|state| state.version() >= version).await.is_ok() };
    assert!(
        tokio::time::timeout(TIMEOUT, caught_up)
            .await
            .expect("the follower recovers the lost entries")
    );
    write(&store, &put(3, "after", "{}")).await;
    assert_eq!((store.leader(), store.local_state().term), (Some(leader), term));
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let to = to.join(path.file_name().unwrap());
        match path.is_dir() {
            true => copy_dir(&path, &to),
            false => drop(std::fs::copy(&path, &to).unwrap()),
        }
    }
}

#[tokio::test]
async fn leader_watch_reports_leader_and_shutdown() {
    let env = TestCluster::new(1);
    let store = env.open(1).await.unwrap();
    let leader = tokio::time::timeout(TIMEOUT, store.leader_changed(None)).await.unwrap();
    assert_eq!(leader, Ok(Some(1)));
    store.shutdown().await;
    let mut current = leader;
    let stopped = async {
        while let Ok(leader) = current {
            current = store.leader_changed(leader).await;
        }
    };
    tokio::time::timeout(TIMEOUT, stopped).await.expect("the watch fails after shutdown");
}
