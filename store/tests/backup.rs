//! Tests for disaster recovery from a backup or from a surviving node.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use higuma_model::{
    Audience, Contents, Draft, Key, Labels, Operation, Owner, RequestId, Snapshot, Spec, Timestamp,
    Transaction, WriteOptions,
};
use higuma_store::{
    Backup, BackupMetadata, BootstrapError, Consistency, OpenError, Options, SecretsKeys, Store,
    Survivor, SurvivorError, Timers, WriteError, restore, write_backup,
};
use higuma_testkit::poll_until;
use tokio::net::TcpListener;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The number of versions that a restored cluster skips; see ADR 0036.
const VERSION_GAP: u64 = 1_000_000_000;

fn put(number: u64) -> Transaction {
    Transaction {
        id: RequestId { at: Timestamp(1_000), random: number },
        at: Timestamp(1_000),
        writer: Owner::Global,
        preconditions: vec![],
        checks: vec![],
        operations: vec![Operation::Put(Draft {
            key: Key::mesh_resource(&format!("m{number}")),
            audience: Audience::AllZones,
            labels: Labels::new(),
            spec: Spec::Json(format!("{{\"v\":\"{}\"}}", "x".repeat(3_000)).into()),
            status: None,
        })],
        options: WriteOptions::default(),
    }
}

struct TestCluster {
    dir: tempfile::TempDir,
    members: BTreeMap<u64, String>,
}

impl TestCluster {
    async fn new(ids: &[u64]) -> Self {
        let mut members = BTreeMap::new();
        let mut listeners = Vec::new();
        for id in ids {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            members.insert(*id, listener.local_addr().unwrap().to_string());
            listeners.push(listener);
        }
        Self { dir: tempfile::tempdir().unwrap(), members }
    }

    fn path(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    async fn open(&self, id: u64) -> Result<Store, OpenError> {
        let address: SocketAddr = self.members[&id].parse().unwrap();
        let bind = async || TcpListener::bind(address).await;
        let listener = poll_until("the address to be free", TIMEOUT, bind, Result::is_ok).await;
        let options = Options {
            data_dir: self.path(id),
            node: id,
            members: self.members.clone(),
            listener: Some(listener.unwrap().unwrap()),
            tls: None,
            timers: Timers::default(),
            secrets_keys: SecretsKeys::default(),
            mutant: None,
        };
        Store::open(options).await
    }

    async fn open_all(&self) -> BTreeMap<u64, Store> {
        let opened = futures::future::join_all(self.members.keys().map(|id| self.open(*id))).await;
        self.members.keys().copied().zip(opened.into_iter().map(Result::unwrap)).collect()
    }
}

async fn write(store: &Store, number: u64) -> u64 {
    let transaction = put(number);
    let attempt = async || store.write(&transaction).await;
    let done = |attempt: &Result<u64, WriteError>| match attempt {
        Err(WriteError::Rejected(rejection)) => panic!("rejected: {rejection}"),
        attempt => attempt.is_ok(),
    };
    poll_until("a write", TIMEOUT, attempt, done).await.unwrap().unwrap()
}

async fn write_all(store: &Store, numbers: std::ops::Range<u64>) {
    futures::future::join_all(numbers.map(|number| write(store, number))).await;
}

async fn read(store: &Store) -> Arc<Snapshot> {
    let read = async || store.read(Consistency::Linearizable).await;
    poll_until("a read", TIMEOUT, read, Result::is_ok).await.unwrap().unwrap()
}

async fn back_up(store: &Store, path: &Path) -> Arc<Snapshot> {
    let state = read(store).await;
    let stamp = BackupMetadata {
        created_at: Timestamp(9),
        node: store.node(),
        binary_version: "test".to_owned(),
    };
    let mut bytes = Vec::new();
    let mut sink = |chunk: &[u8]| {
        bytes.extend_from_slice(chunk);
        Ok(())
    };
    write_backup(&state, &stamp, &mut sink).unwrap();
    fs::write(path, bytes).unwrap();
    state
}

/// Returns the state with its predecessor's cluster ID, so that content hashes are comparable.
fn with_previous_id(state: &Snapshot) -> Snapshot {
    let mut contents = Contents::from_snapshot(state);
    contents.cluster = contents.predecessors.pop().unwrap().cluster;
    Snapshot::from(contents)
}

async fn shut_down(stores: BTreeMap<u64, Store>) {
    futures::future::join_all(stores.values().map(Store::shutdown)).await;
}

#[tokio::test]
async fn restores_three_node_cluster_from_backup() {
    let old = TestCluster::new(&[1, 2, 3]).await;
    let stores = old.open_all().await;
    write_all(&stores[&2], 0..120).await;
    let file = old.dir.path().join("backup");
    let state = back_up(&stores[&2], &file).await;
    write_all(&stores[&2], 120..130).await;
    let old_cluster = stores[&1].cluster_id();
    shut_down(stores).await;

    let backup = Backup::read(&file, &SecretsKeys::default()).unwrap();
    assert_eq!((backup.cluster(), &backup.state), (old_cluster, &*state));
    let new = TestCluster::new(&[1, 2, 3]).await;
    let cluster = restore(&backup, &new.path(1), 1, &new.members).unwrap();
    let stores = new.open_all().await;
    for store in stores.values() {
        assert_eq!(store.cluster_id(), cluster);
        let restored = read(store).await;
        let before = with_previous_id(&restored);
        assert_eq!(before.content_hash(), state.content_hash());
        assert!(before.iter().eq(state.iter()) && before.version() == state.version());
    }
    let version = write(&stores[&3], 200).await;
    assert!(version > state.version() + VERSION_GAP, "{version}");
    write_all(&stores[&1], 201..260).await;
    shut_down(stores).await;

    let stores = new.open_all().await;
    for store in stores.values() {
        assert_eq!(read(store).await.len(), state.len() + 60);
        assert_eq!(store.cluster().await.divergences(), []);
    }
    shut_down(stores).await;
}

#[tokio::test]
async fn restored_node_rejects_member_of_old_cluster() {
    let old = TestCluster::new(&[1, 2]).await;
    let stores = old.open_all().await;
    write(&stores[&1], 1).await;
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
    let mut env = TestCluster::new(&[1, 2, 3]).await;
    let stores = env.open_all().await;
    write_all(&stores[&1], 0..40).await;
    let state = read(&stores[&3]).await;
    let path = env.path(3);
    let locked = Survivor::open(&path, &SecretsKeys::default()).await.unwrap_err();
    assert!(locked.to_string().contains("another process holds its lock"), "{locked}");
    shut_down(stores).await;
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
    let replacements = TestCluster::new(&[4, 5]).await;
    env.members.retain(|id, _| *id == 3);
    env.members.extend(replacements.members);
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
    assert!(write(&stores[&5], 100).await > state.version() + VERSION_GAP);
    shut_down(stores).await;
}

#[tokio::test]
async fn survivor_forms_single_node_cluster() {
    let mut env = TestCluster::new(&[1, 2, 3]).await;
    let stores = env.open_all().await;
    write_all(&stores[&1], 0..40).await;
    let state = read(&stores[&2]).await;
    shut_down(stores).await;
    let members: BTreeMap<_, _> =
        env.members.clone().into_iter().filter(|(id, _)| *id == 2).collect();
    let survivor = Survivor::open(&env.path(2), &SecretsKeys::default()).await.unwrap();
    let cluster = survivor.force_new(&members).unwrap();
    drop(survivor);
    env.members = members;
    let store = env.open(2).await.unwrap();
    let restored = read(&store).await;
    assert_eq!(with_previous_id(&restored).content_hash(), state.content_hash());
    write(&store, 100).await;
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
