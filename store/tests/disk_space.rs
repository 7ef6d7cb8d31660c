//! Tests for low disk space. An affected node cannot be leader, and only deletes are accepted
//! unless a quorum has enough space.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use higuma_model::{
    Audience, Draft, Key, Labels, Operation, Owner, RequestId, Spec, Timestamp, Transaction,
    WriteOptions,
};
use higuma_store::{Options, Retention, SecretsKeys, Store, Timers, WriteError};
use higuma_testkit::poll_until;
use tokio::net::TcpListener;

const TIMEOUT: Duration = Duration::from_secs(30);
/// A free space requirement that no disk meets.
const HUGE_MIN_FREE: u64 = 1 << 62;

fn transaction(random: u64, operation: Operation) -> Transaction {
    Transaction {
        id: RequestId { at: Timestamp(1_000), random },
        at: Timestamp(1_000),
        writer: Owner::Global,
        preconditions: vec![],
        checks: vec![],
        operations: vec![operation],
        options: WriteOptions::default(),
    }
}

fn put(random: u64) -> Transaction {
    let draft = Draft {
        key: Key::mesh_resource("m"),
        audience: Audience::AllZones,
        labels: Labels::new(),
        spec: Spec::Json(format!("{{\"v\":{random}}}").into()),
        status: None,
    };
    transaction(random, Operation::Put(draft))
}

fn options(dir: &Path, node: u64, members: &BTreeMap<u64, String>) -> Options {
    Options {
        data_dir: dir.join(node.to_string()),
        node,
        members: members.clone(),
        listener: None,
        tls: None,
        timers: Timers::default(),
        secrets_keys: SecretsKeys::default(),
        mutant: None,
    }
}

async fn write(store: &Store, transaction: &Transaction) {
    let attempt = async || store.write(transaction).await;
    poll_until("a write", TIMEOUT, attempt, Result::is_ok).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn low_disk_space_rejects_puts_and_allows_deletes() {
    let dir = tempfile::tempdir().unwrap();
    let members = BTreeMap::from([(1, "127.0.0.1:1".to_owned())]);
    let open = async |min_free| {
        let retention = Retention { min_free_bytes: min_free, ..Retention::default() };
        Store::open_with(options(dir.path(), 1, &members), retention).await.unwrap()
    };
    let store = open(0).await;
    write(&store, &put(1)).await;
    store.shutdown().await;
    drop(store);

    let store = open(HUGE_MIN_FREE).await;
    let elected = store.leader_changed(None);
    tokio::time::timeout(TIMEOUT, elected).await.unwrap().unwrap();
    let result = store.write(&put(2)).await;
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
    write(&store, &put(4)).await;
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn low_disk_nodes_do_not_lead_and_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (mut members, mut listeners) = (BTreeMap::new(), BTreeMap::new());
    for id in 1..=3 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        members.insert(id, listener.local_addr().unwrap().to_string());
        listeners.insert(id, listener);
    }
    let mut opened = Vec::new();
    for id in [1, 2, 3] {
        let min_free = if id == 3 { 0 } else { HUGE_MIN_FREE };
        let mut options = options(dir.path(), id, &members);
        options.listener = listeners.remove(&id);
        opened.push(Store::open_with(
            options,
            Retention { min_free_bytes: min_free, ..Retention::default() },
        ));
    }
    let stores = futures::future::join_all(opened).await;
    let stores: Vec<Store> = stores.into_iter().map(Result::unwrap).collect();
    let leader = async || stores[0].leader();
    poll_until("node 3 to become leader", TIMEOUT, leader, |l| *l == Some(3)).await.unwrap();
    // Only one of three members has enough space, which is not a quorum.
    let attempt = async || stores[0].write(&put(1)).await.map_err(|error| error.to_string());
    let names_nodes = |attempt: &Result<u64, String>| {
        attempt
            .as_ref()
            .is_err_and(|reason| reason.contains("node 1 (") && reason.contains("node 2 ("))
    };
    poll_until("a rejection", TIMEOUT, attempt, names_nodes).await.unwrap().unwrap_err();
    let delete = transaction(3, Operation::Delete(Key::mesh_resource("m")));
    write(&stores[1], &delete).await;
    for store in &stores {
        store.shutdown().await;
    }
}
