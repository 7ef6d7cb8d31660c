//! Tests for rolling upgrades under writes.
//!
//! The previous release is simulated by limiting this binary to the first cluster version. It then
//! advertises that version, rejects newer commands and sends the old messages.
//! `store/tests/it/format/previous.rs` compares those with the bytes of the real release.

use std::collections::BTreeSet;

use higuma_model::{ClusterVersion, SecretBytes};
use higuma_store::{AdminError, Retention, SupportedVersions, UnsupportedVersion};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::*;

/// The delay between writes, which probe availability and should not load the machine.
const WRITE_INTERVAL: Duration = Duration::from_millis(5);

/// Writes distinct resources through one member and asserts that each is acknowledged in time.
async fn write_until_stopped(store: Store, stop: CancellationToken) -> BTreeSet<Key> {
    let (mut written, mut interval) = (BTreeSet::new(), tokio::time::interval(WRITE_INTERVAL));
    while !stop.is_cancelled() {
        let number = 1_000_000 * store.node() + written.len() as u64;
        let name = format!("m{number}");
        let started = tokio::time::Instant::now();
        write(&store, &put(number, &name, "{}")).await;
        // The limit allows for several elections on a loaded machine.
        let elapsed = started.elapsed();
        assert!(
            elapsed < Timers::default().request_timeout(),
            "node {}: {name} took {elapsed:?}",
            store.node()
        );
        written.insert(Key::mesh_resource(&name));
        interval.tick().await;
    }
    written
}

/// Builds a write of a kind that the first cluster version does not support.
fn put_newer(random: u64) -> Transaction {
    let mut transaction = put(random, "", "");
    transaction.operations = vec![Operation::Put(Draft {
        key: Key::new(Kind::GlobalSecret, "", "newer"),
        audience: Audience::None,
        labels: BTreeMap::new(),
        spec: Spec::Secret(SecretBytes::plain(b"s")),
        status: None,
    })];
    transaction
}

async fn wait_for_cluster_version(store: &Store, version: ClusterVersion) {
    let mut states = store.watch();
    let reached = states.wait_for(|state| state.cluster_version() == version);
    tokio::time::timeout(TIMEOUT, reached).await.expect("the cluster version advances").unwrap();
}

/// Upgrades one member at a time, with the leader first or last.
async fn rolling_upgrade(leader_first: bool) {
    let env = TestCluster::new(3);
    let mut stores = env.open_each(async |id| env.open_as(id, PREVIOUS).await).await;
    let first = agreed_leader(&stores).await;
    let mut order: Vec<u64> = (1..=3).filter(|id| *id != first).collect();
    order.insert(if leader_first { 0 } else { 2 }, first);
    let mut written = BTreeSet::new();
    for (step, id) in order.iter().enumerate() {
        let leaving = stores.remove(id).unwrap();
        let (mut writers, stop) = (JoinSet::new(), CancellationToken::new());
        for store in stores.values() {
            writers.spawn(write_until_stopped(store.clone(), stop.clone()));
        }
        leaving.shutdown().await;
        drop(leaving);
        let upgraded = env.open_as(*id, SupportedVersions::CURRENT).await.unwrap();
        let version = stores.values().next().unwrap().snapshot().version();
        upgraded.read(Consistency::AtLeast(version)).await.unwrap();
        if step < 2 {
            let old = order[step + 1..].iter().map(|id| format!("node {id} ("));
            let rejection = upgraded.write(&put_newer(*id)).await.unwrap_err();
            assert!(matches!(rejection, WriteError::UpgradeRequired { .. }), "{rejection:?}");
            let rejection = rejection.to_string();
            assert!(old.clone().all(|old| rejection.contains(&old)), "{rejection}");
            assert_eq!(rejection.matches("supports up to 2").count(), old.len(), "{rejection}");
            assert_eq!(upgraded.cluster_version(), ClusterVersion::FIRST);
        }
        stores.insert(*id, upgraded);
        stop.cancel();
        written.extend(writers.join_all().await.into_iter().flatten());
    }
    for store in stores.values() {
        wait_for_cluster_version(store, SupportedVersions::CURRENT.newest).await;
        write(store, &put_newer(10 + store.node())).await;
    }
    assert!(!written.is_empty());
    for store in stores.values() {
        let state = store.read(Consistency::Linearizable).await.unwrap();
        let lost: Vec<_> = written.iter().filter(|key| state.get(key).is_none()).collect();
        assert!(lost.is_empty(), "node {}: {} writes, lost {lost:?}", store.node(), written.len());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_upgrade_with_leader_first() {
    rolling_upgrade(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_upgrade_with_leader_last() {
    rolling_upgrade(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn previous_release_cannot_start_or_join_after_upgrade() {
    let env = TestCluster::new(1);
    let store = env.open(1).await.unwrap();
    wait_for_cluster_version(&store, SupportedVersions::CURRENT.newest).await;

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let options = env.join_options(2, listener);
    let mut joining = JoinSet::new();
    joining.spawn(Store::open_supporting(options, Retention::default(), PREVIOUS));
    let rejection = loop {
        match store.add_learner(2, &address, None).await {
            Err(AdminError::Rejected(reason)) if reason.contains("is unreachable") => {}
            Err(error) => break error.to_string(),
            Ok(()) => panic!("a node of the previous release joined"),
        }
    };
    let expected =
        format!("node 2: the cluster is at cluster version {}", SupportedVersions::CURRENT.newest);
    assert!(rejection.contains(&expected), "{rejection}");
    drop(joining);

    store.shutdown().await;
    drop(store);
    let rejection = env.open_as(1, PREVIOUS).await.err().unwrap();
    assert!(
        matches!(rejection, OpenError::Version(UnsupportedVersion::Newer { .. })),
        "the previous release started: {rejection}"
    );
    assert!(rejection.to_string().contains("Start this node with the same release as the others"));
    let store = env.open_as(1, SupportedVersions::CURRENT).await.unwrap();
    wait_for_cluster_version(&store, SupportedVersions::CURRENT.newest).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_skipping_a_release() {
    let env = TestCluster::new(1);
    let store = env.open_as(1, PREVIOUS).await.unwrap();
    write(&store, &put(1, "kept", "{}")).await;
    store.shutdown().await;
    drop(store);
    let [next, later] = [3, 4].map(ClusterVersion);
    let two_later = SupportedVersions { oldest: next, newest: later };
    let rejection = env.open_as(1, two_later).await.err().unwrap();
    assert!(
        matches!(rejection, OpenError::Version(UnsupportedVersion::Older { .. })),
        "{rejection}"
    );
    assert!(rejection.to_string().contains("upgrade all nodes to an intermediate release first"));

    // Upgrade through the intermediate release.
    let store =
        env.open_as(1, SupportedVersions { oldest: ClusterVersion::FIRST, newest: next }).await;
    let store = store.unwrap();
    wait_for_cluster_version(&store, next).await;
    store.shutdown().await;
    drop(store);
    let store = env.open_as(1, two_later).await.unwrap();
    wait_for_cluster_version(&store, later).await;
    assert_eq!(store.snapshot().len(), 1);
}
