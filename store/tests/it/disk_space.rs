//! Tests for low disk space. An affected node cannot be leader, and only deletes are accepted
//! unless a quorum has enough space.

use higuma_model::{Key, Operation, Transaction};
use higuma_store::{Retention, Store, WriteError};
use higuma_testkit::poll_until;

use crate::support::{TIMEOUT, TestCluster, put, shutdown, single_node, transaction, write};

/// A free space requirement that no disk meets.
const HUGE_MIN_FREE: u64 = 1 << 62;

fn update(number: u64) -> Transaction {
    put(number, "m", &format!("{{\"v\":{number}}}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn low_disk_space_rejects_puts_and_allows_deletes() {
    let dir = tempfile::tempdir().unwrap();
    let open = async |min_free| {
        let retention = Retention { min_free_bytes: min_free, ..Retention::default() };
        Store::open_with(single_node(dir.path()), retention).await.unwrap()
    };
    let store = open(0).await;
    write(&store, &update(1)).await;
    store.shutdown().await;
    drop(store);

    let store = open(HUGE_MIN_FREE).await;
    let elected = store.leader_changed(None);
    tokio::time::timeout(TIMEOUT, elected).await.unwrap().unwrap();
    let result = store.write(&update(2)).await;
    match &result {
        Err(WriteError::Busy(reason)) => {
            assert!(reason.contains("disk nearly full on node 1 ("), "{reason}");
            assert!(reason.contains("only deletions are accepted"), "{reason}");
        }
        other => panic!("expected a rejection: {other:?}"),
    }
    assert!(store.local_state().disk_low);
    let delete = transaction(3, Operation::Delete(Key::mesh_resource("m")));
    write(&store, &delete).await;
    assert!(store.snapshot().is_empty());
    store.shutdown().await;
    drop(store);

    let store = open(0).await;
    write(&store, &update(4)).await;
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn low_disk_nodes_do_not_lead_and_are_reported() {
    let env = TestCluster::new(3);
    let open = async |id| {
        let min_free_bytes = if id == 3 { 0 } else { HUGE_MIN_FREE };
        Store::open_with(env.options(id).await, Retention { min_free_bytes, ..env.retention }).await
    };
    let stores = env.open_each(open).await;
    let leader = async || stores[&1].leader();
    poll_until("node 3 to become leader", TIMEOUT, leader, |l| *l == Some(3)).await.unwrap();
    // Only one of three members has enough space, which is not a quorum.
    let attempt = async || stores[&1].write(&update(1)).await.map_err(|error| error.to_string());
    let names_nodes = |attempt: &Result<u64, String>| {
        attempt
            .as_ref()
            .is_err_and(|reason| reason.contains("node 1 (") && reason.contains("node 2 ("))
    };
    poll_until("a rejection", TIMEOUT, attempt, names_nodes).await.unwrap().unwrap_err();
    let delete = transaction(3, Operation::Delete(Key::mesh_resource("m")));
    write(&stores[&2], &delete).await;
    shutdown(stores.into_values()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_must_leave_majority_with_free_space() {
    let env = TestCluster::new(3);
    let open = async |id| {
        let min_free_bytes = if id == 2 { HUGE_MIN_FREE } else { 0 };
        Store::open_with(env.options(id).await, Retention { min_free_bytes, ..env.retention }).await
    };
    let stores = env.open_each(open).await;
    let admin = &stores[&1];
    let leader = async || admin.leader();
    let has_space = |leader: &Option<u64>| leader.is_some_and(|id| id != 2);
    poll_until("a leader with free space", TIMEOUT, leader, has_space).await.unwrap();

    let rejection = admin.remove(3).await.unwrap_err().to_string();
    assert!(rejection.contains("node 2 (its disk is nearly full)"), "{rejection}");

    admin.remove(2).await.unwrap();
    write(admin, &update(1)).await;
}
