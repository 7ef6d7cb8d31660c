//! Tests for snapshots, log purging and catch-up with short log retention.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use higuma_model::{
    Audience, Draft, Key, Labels, Operation, Owner, RequestId, Spec, Timestamp, Transaction,
    WriteOptions,
};
use higuma_store::{
    Consistency, OpenError, Options, Retention, SecretsKeys, Store, Timers, WriteError,
};
use higuma_testkit::poll_until;
use tokio::net::TcpListener;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Retention so short that a hundred writes trigger several snapshots and purges.
const SHORT_RETENTION: Retention =
    Retention { entries: 40, bytes: 128 << 20, keep: 5, min_free_bytes: 0, ..Retention::SMALL };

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
            spec: Spec::Json(format!("{{\"v\":\"{}\"}}", "x".repeat(2_000)).into()),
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
    async fn new(size: u64) -> Self {
        let mut members = BTreeMap::new();
        let mut listeners = Vec::new();
        for id in 1..=size {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            members.insert(id, listener.local_addr().unwrap().to_string());
            listeners.push(listener);
        }
        Self { dir: tempfile::tempdir().unwrap(), members }
    }

    fn path(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    async fn open(&self, id: u64) -> Result<Store, OpenError> {
        self.open_with(id, SHORT_RETENTION).await
    }

    async fn open_with(&self, id: u64, retention: Retention) -> Result<Store, OpenError> {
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
        Store::open_with(options, retention).await
    }

    async fn open_all(&self) -> BTreeMap<u64, Store> {
        let opened = futures::future::join_all(self.members.keys().map(|id| self.open(*id))).await;
        self.members.keys().copied().zip(opened.into_iter().map(Result::unwrap)).collect()
    }

    /// Returns a node's snapshot files, oldest first.
    fn snapshots(&self, id: u64) -> Vec<PathBuf> {
        let mut paths = files(&self.path(id).join("snapshots"), "snap");
        paths.sort();
        paths
    }
}

fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    all.filter(|path| path.extension().is_some_and(|ext| ext == extension)).collect()
}

/// Writes in batches of 50, so that snapshots can start between batches.
async fn write_all(store: &Store, numbers: std::ops::Range<u64>) -> u64 {
    let numbers: Vec<u64> = numbers.collect();
    let mut last = 0;
    for group in numbers.chunks(50) {
        let group = group.iter().map(|number| write(store, *number));
        last = futures::future::join_all(group).await.into_iter().max().unwrap();
    }
    last
}

async fn write(store: &Store, number: u64) -> u64 {
    let transaction = put(number);
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        match store.write(&transaction).await {
            Ok(version) => return version,
            Err(WriteError::Rejected(rejection)) => panic!("rejected: {rejection}"),
            Err(error) => assert!(tokio::time::Instant::now() < deadline, "{error}"),
        }
    }
}

/// Waits until the log is purged beyond `index`.
async fn wait_for_purge(store: &Store, index: u64) {
    let purged = async || store.local_state().purged_index;
    poll_until("a purge", TIMEOUT, purged, |purged| *purged > index).await.unwrap();
}

async fn shutdown(stores: BTreeMap<u64, Store>) {
    for store in stores.into_values() {
        store.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_catches_up_from_snapshot() {
    let env = TestCluster::new(3).await;
    let mut stores = env.open_all().await;
    write_all(&stores[&1], 0..10).await;
    let stopped = stores.remove(&3).unwrap();
    let last_index = stopped.local_state().last_index;
    stopped.shutdown().await;
    drop(stopped);
    let written = write_all(&stores[&1], 10..260).await;
    for store in stores.values() {
        wait_for_purge(store, last_index).await;
    }

    let restarted = env.open(3).await.unwrap();
    restarted.read(Consistency::AtLeast(written)).await.unwrap();
    // Compare the full state, including results and tombstones. Poll, because a new epoch does not
    // advance the version.
    let both = async || (restarted.snapshot(), stores[&1].snapshot());
    poll_until("equal states", TIMEOUT, both, |(actual, expected)| actual == expected)
        .await
        .unwrap();
    assert!(restarted.snapshot_counts().installed >= 1, "{:?}", restarted.snapshot_counts());
    stores.insert(3, restarted);
    shutdown(stores).await;

    let stores = env.open_all().await;
    let state = stores[&3].read(Consistency::Linearizable).await.unwrap();
    assert_eq!(state.version(), written);
    assert_eq!(state.len(), 260);
    write_all(&stores[&3], 260..261).await;
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarts_transfer_after_corrupt_partial_snapshot() {
    let env = TestCluster::new(3).await;
    let mut stores = env.open_all().await;
    write_all(&stores[&1], 0..10).await;
    let stopped = stores.remove(&3).unwrap();
    let last_index = stopped.local_state().last_index;
    stopped.shutdown().await;
    drop(stopped);
    let written = write_all(&stores[&1], 10..260).await;
    for store in stores.values() {
        wait_for_purge(store, last_index).await;
    }
    let dir = env.path(3).join("snapshots");
    // Either node may be the leader, so plant a corrupt first half of each one's snapshot.
    for id in [1, 2] {
        let mut bytes = fs::read(env.snapshots(id).pop().unwrap()).unwrap();
        let digest: String =
            bytes[bytes.len() - 32..].iter().map(|byte| format!("{byte:02x}")).collect();
        bytes.truncate(bytes.len() / 2);
        bytes[700] ^= 1;
        fs::write(dir.join(format!("{digest}.part")), bytes).unwrap();
    }
    let restarted = env.open(3).await.unwrap();
    let caught_up = restarted.read(Consistency::AtLeast(written)).await.unwrap();
    assert_eq!(caught_up.len(), 260);
    assert!(files(&dir, "part").is_empty(), "partial files are removed");
    stores.insert(3, restarted);
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn purges_log_by_size() {
    let env = TestCluster::new(1).await;
    let defaults = Retention::default();
    let retention = Retention { bytes: 40_000, min_free_bytes: 0, ..defaults };
    let store = env.open_with(1, retention).await.unwrap();
    write_all(&store, 0..150).await;
    assert!(150 < defaults.keep, "the entry limit alone would not purge");
    wait_for_purge(&store, 30).await;
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn falls_back_to_older_snapshot_and_fails_without_any() {
    let env = TestCluster::new(1).await;
    let store = env.open(1).await.unwrap();
    let written = write_all(&store, 0..230).await;
    wait_for_purge(&store, 30).await;
    let expected = store.snapshot();
    store.shutdown().await;
    drop(store);
    let assert_recovers = async || {
        let store = env.open(1).await.unwrap();
        let actual = store.read(Consistency::AtLeast(written)).await.unwrap();
        assert_eq!(actual.len(), expected.len());
        assert!(actual.iter().eq(expected.iter()), "byte for byte");
        assert!(actual.results().eq(expected.results()), "cached request results are preserved");
        store.shutdown().await;
    };
    assert_recovers().await;

    let newest = env.snapshots(1).pop().unwrap();
    let mut bytes = fs::read(&newest).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0x10;
    fs::write(&newest, &bytes).unwrap();
    assert_recovers().await;
    assert!(newest.with_extension("damaged").exists(), "the corrupt snapshot is quarantined");

    for path in env.snapshots(1) {
        fs::remove_file(path).unwrap();
    }
    let Err(error) = env.open(1).await else { panic!("opened without its state") };
    let error = error.to_string();
    for text in ["no snapshot found in", "the log starts after entry", "Restore the file"] {
        assert!(error.contains(text), "{text:?} is not in {error}");
    }
}
