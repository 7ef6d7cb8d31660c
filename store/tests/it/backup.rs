//! Tests for disaster recovery from a backup or from a surviving node.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use higuma_model::{Contents, Snapshot, Timestamp};
use higuma_store::{
    Backup, BootstrapError, Consistency, OpenError, SecretsKeys, Store, Survivor, SurvivorError,
    restore,
};
use higuma_testkit::poll_until;

use crate::support::{TIMEOUT, TestCluster, backup_bytes, shutdown, write_all};

/// The number of versions that a restored cluster skips; see ADR 0036.
const VERSION_GAP: u64 = 1_000_000_000;

async fn read(store: &Store) -> Arc<Snapshot> {
    let read = async || store.read(Consistency::Linearizable).await;
    poll_until("a read", TIMEOUT, read, Result::is_ok).await.unwrap().unwrap()
}

async fn back_up(store: &Store, path: &Path) -> Arc<Snapshot> {
    let state = read(store).await;
    fs::write(path, backup_bytes(&state, store.node())).unwrap();
    state
}

/// Returns the state with its predecessor's cluster ID, so that content hashes are comparable.
fn with_previous_id(state: &Snapshot) -> Snapshot {
    let mut contents = Contents::from_snapshot(state);
    contents.cluster = contents.predecessors.pop().unwrap().cluster;
    Snapshot::from(contents)
}

#[tokio::test]
async fn restores_three_node_cluster_from_backup() {
    let old = TestCluster::new(3);
    let stores = old.open_all().await;
    write_all(&stores[&2], 0..120).await;
    let file = old.dir.path().join("backup");
    let state = back_up(&stores[&2], &file).await;
    write_all(&stores[&2], 120..130).await;
    let old_cluster = stores[&1].cluster_id();
    shutdown(stores.into_values()).await;

    let backup = Backup::read(&file, &SecretsKeys::default()).unwrap();
    assert_eq!((backup.cluster(), &backup.state), (old_cluster, &*state));
    let new = TestCluster::new(3);
    let cluster = restore(&backup, &new.path(1), 1, &new.members).unwrap();
    let stores = new.open_all().await;
    for store in stores.values() {
        assert_eq!(store.cluster_id(), cluster);
        let restored = read(store).await;
        let before = with_previous_id(&restored);
        assert_eq!(before.content_hash(), state.content_hash());
        assert!(before.iter().eq(state.iter()) && before.version() == state.version());
    }
    let version = write_all(&stores[&3], 200..201).await;
    assert!(version > state.version() + VERSION_GAP, "{version}");
    write_all(&stores[&1], 201..260).await;
    shutdown(stores.into_values()).await;

    let stores = new.open_all().await;
    for store in stores.values() {
        assert_eq!(read(store).await.len(), state.len() + 60);
        assert_eq!(store.cluster().await.divergences(), []);
    }
    shutdown(stores.into_values()).await;
}

#[tokio::test]
async fn restored_node_rejects_member_of_old_cluster() {
    let old = TestCluster::new(2);
    let stores = old.open_all().await;
    write_all(&stores[&1], 1..2).await;
    let file = old.dir.path().join("backup");
    back_up(&stores[&1], &file).await;
    stores[&1].shutdown().await;
    fs::remove_dir_all(old.path(1)).unwrap();
    restore(&Backup::read(&file, &SecretsKeys::default()).unwrap(), &old.path(1), 1, &old.members)
        .unwrap();
    let Err(error) = old.open(1).await else { panic!("node 2 belongs to the old cluster") };
    assert!(
        matches!(error, OpenError::Bootstrap(BootstrapError::Rejected { peer: 2, .. })),
        "{error}"
    );
    let message = error.to_string();
    assert!(
        message.contains("delete its data directory only if that cluster no longer exists"),
        "{message}"
    );
    stores[&2].shutdown().await;
}

#[tokio::test]
async fn survivor_forms_new_cluster_after_quorum_loss() {
    let mut env = TestCluster::new(3);
    let stores = env.open_all().await;
    write_all(&stores[&1], 0..40).await;
    let state = read(&stores[&3]).await;
    let path = env.path(3);
    let locked = Survivor::open(&path, &SecretsKeys::default()).await.unwrap_err();
    assert!(locked.to_string().contains("another process holds its lock"), "{locked}");
    shutdown(stores.into_values()).await;
    for lost in [1, 2] {
        fs::remove_dir_all(env.path(lost)).unwrap();
    }

    let survivor = Survivor::open(&path, &SecretsKeys::default()).await.unwrap();
    let summary = survivor.summary().clone();
    assert_eq!((summary.node, summary.is_voter, summary.resources), (3, true, state.len()));
    assert_eq!((summary.version, summary.cluster), (state.version(), state.cluster()));
    assert_eq!((&summary.members, summary.last_request_at), (&env.members, Some(Timestamp(1_000))));
    assert!(summary.committed_index <= summary.last_index && summary.last_term > 0);
    let error = survivor.force_new(&env.members).unwrap_err().to_string();
    assert!(error.contains("lowest ID, 1, not on node 3"), "{error}");

    // Use new node IDs, so that no replacement is mistaken for a lost node.
    env.members.retain(|id, _| *id == 3);
    env.members.extend([4, 5].map(|id| (id, higuma_testkit::free_addr().to_string())));
    let cluster = survivor.force_new(&env.members).unwrap();
    let quarantine = path.join(survivor.archive_name());
    assert!(quarantine.join("log").exists() && quarantine.join("identity").exists());
    drop(survivor);
    let stores = env.open_all().await;
    for store in stores.values() {
        let restored = read(store).await;
        assert_eq!(
            (restored.cluster(), with_previous_id(&restored).content_hash()),
            (cluster, state.content_hash())
        );
    }
    assert!(write_all(&stores[&5], 100..101).await > state.version() + VERSION_GAP);
    shutdown(stores.into_values()).await;
}

#[tokio::test]
async fn survivor_forms_single_node_cluster() {
    let mut env = TestCluster::new(3);
    let stores = env.open_all().await;
    write_all(&stores[&1], 0..40).await;
    let state = read(&stores[&2]).await;
    shutdown(stores.into_values()).await;
    let members: BTreeMap<_, _> =
        env.members.clone().into_iter().filter(|(id, _)| *id == 2).collect();
    let survivor = Survivor::open(&env.path(2), &SecretsKeys::default()).await.unwrap();
    let cluster = survivor.force_new(&members).unwrap();
    drop(survivor);
    env.members = members;
    let store = env.open(2).await.unwrap();
    let restored = read(&store).await;
    assert_eq!(with_previous_id(&restored).content_hash(), state.content_hash());
    write_all(&store, 100..101).await;
    store.shutdown().await;
    match Survivor::open(&env.path(2), &SecretsKeys::default()).await {
        Err(SurvivorError::SingleNode { node: 2, cluster: actual }) => assert_eq!(actual, cluster),
        other => panic!("{other:?}"),
    }
    let error =
        Survivor::open(&env.path(7), &SecretsKeys::default()).await.unwrap_err().to_string();
    assert!(error.contains("contains no node data"), "{error}");
    assert!(!env.path(7).exists());
}
