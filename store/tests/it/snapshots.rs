//! Tests for snapshots, log purging and catch-up with short log retention.

use std::fs;
use std::path::{Path, PathBuf};

use higuma_store::{Consistency, Retention, Store};
use higuma_testkit::poll_until;

use crate::support::{SHORT_RETENTION, TIMEOUT, TestCluster, shutdown, write_all};

impl TestCluster {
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

/// Waits until the log is purged beyond `index`.
async fn wait_for_purge(store: &Store, index: u64) {
    let purged = async || store.local_state().purged_index;
    poll_until("a purge", TIMEOUT, purged, |purged| *purged > index).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_catches_up_from_snapshot() {
    let env = TestCluster::new(3).with_retention(SHORT_RETENTION);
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
    shutdown(stores.into_values()).await;

    let stores = env.open_all().await;
    let state = stores[&3].read(Consistency::Linearizable).await.unwrap();
    assert_eq!(state.version(), written);
    assert_eq!(state.len(), 260);
    write_all(&stores[&3], 260..261).await;
    shutdown(stores.into_values()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarts_transfer_after_corrupt_partial_snapshot() {
    let env = TestCluster::new(3).with_retention(SHORT_RETENTION);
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
    shutdown(stores.into_values()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn purges_log_by_size() {
    let defaults = Retention::default();
    let retention = Retention { bytes: 40_000, min_free_bytes: 0, ..defaults };
    let env = TestCluster::new(1).with_retention(retention);
    let store = env.open(1).await.unwrap();

    // A purge needs two snapshots, and a late one could otherwise include all entries.
    write_all(&store, 0..50).await;
    let snapshots = async || env.snapshots(1).len();
    poll_until("a snapshot", TIMEOUT, snapshots, |count| *count > 0).await.unwrap();

    write_all(&store, 50..150).await;
    assert!(150 < defaults.keep, "the entry limit alone would not purge");
    wait_for_purge(&store, 30).await;
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn falls_back_to_older_snapshot_and_fails_without_any() {
    let env = TestCluster::new(1).with_retention(SHORT_RETENTION);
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
