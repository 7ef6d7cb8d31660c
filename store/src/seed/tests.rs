//! Tests for seeding data directories, including rejections and crash recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use higuma_model::{Contents, Timestamp};

use super::*;
use crate::snapshot::testing::state;
use crate::snapshot::{Backup, BackupMetadata};

fn backup() -> Backup {
    let metadata =
        BackupMetadata { created_at: Timestamp(7), node: 2, binary_version: "1.2.3".to_owned() };
    let state = state().machine.snapshot().clone();
    Backup { metadata, bytes: 0, secrets_keys: BTreeSet::new(), decrypt_error: None, state }
}

fn members(ids: &[u64]) -> BTreeMap<u64, String> {
    ids.iter().map(|id| (*id, format!("10.0.0.{id}:5684"))).collect()
}

fn names(dir: &Path) -> Vec<String> {
    let names = fs::read_dir(dir).unwrap();
    let mut names: Vec<_> =
        names.map(|name| name.unwrap().file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

#[tokio::test]
async fn restored_directory_matches_backup() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("data");
    let cluster = restore(&backup(), &path, 1, &members(&[1, 2, 3])).unwrap();
    assert_eq!(names(&path), ["identity", "lock", "log", "snapshots"]);
    let dir = DataDir::lock(&path).unwrap();
    let identity = dir.identity(1).unwrap().unwrap();
    assert_eq!(identity, Identity { cluster, node: 1 });
    assert!(dir.must_distribute_id().unwrap() && dir.had_log().unwrap());
    let keys = SecretsKeys::default();
    let options = log::Options::default();
    let storage =
        crate::open::open_storage(&dir, identity, options, SyncMode::Normal, &keys).await.unwrap();
    let State { position, machine } = storage.state.unwrap();
    let expected = backup().state.to_successor(cluster);
    assert_eq!(*machine.snapshot(), expected);
    assert_eq!(machine.compacted(), expected.version());
    // The next version is higher than any that the old cluster may have issued.
    assert_eq!(machine.base() + position.last.index + 1, expected.version() + VERSION_GAP + 2);
    assert_eq!(position.membership.configs[0].id, [1, 2, 3]);
    assert_eq!(position.membership.members[2].address, "10.0.0.3:5684");

    let mut contents = Contents::from_snapshot(machine.snapshot());
    contents.cluster = backup().cluster();
    contents.predecessors.clear();
    assert_eq!(Snapshot::from(contents).content_hash(), backup().state.content_hash());
    dir.mark_id_distributed().unwrap();
    assert!(!dir.must_distribute_id().unwrap());
    assert_eq!(dir.identity(1).unwrap(), Some(identity));
}

#[test]
fn rejects_invalid_restore_without_leftovers() {
    let temp = tempfile::tempdir().unwrap();
    let path = |name: &str| temp.path().join(name);
    fs::create_dir(path("used")).unwrap();
    fs::write(path("used").join("notes.txt"), "mine").unwrap();
    fs::create_dir_all(path("mounted").join("lost+found")).unwrap();
    fs::write(path("file"), "").unwrap();
    let error = |name: &str, node: u64, ids: &[u64]| {
        restore(&backup(), &path(name), node, &members(ids)).unwrap_err().to_string()
    };
    for (name, node, ids, expected) in [
        ("used", 1, &[1][..], "is not empty: it contains `notes.txt`"),
        ("new", 4, &[1, 2, 3], "must include node 4, which has the state: [1, 2, 3]"),
        ("new", 2, &[1, 2, 3], "must be on the node with the lowest ID, 1, not on node 2"),
        ("file", 1, &[1], "failed to list"),
        ("file/below", 1, &[1], "failed to "),
    ] {
        let error = error(name, node, ids);
        assert!(error.contains(expected), "{name}: {error}");
    }
    assert_eq!(names(&path("used")), ["notes.txt"]);
    assert_eq!(names(&path("new")), ["lock"]);
    restore(&backup(), &path("new"), 1, &members(&[1])).unwrap();
    restore(&backup(), &path("mounted"), 1, &members(&[1])).unwrap();
    assert!(error("new", 1, &[1]).contains("is not empty: it contains `"));
    let _lock = DataDir::lock(&path("new")).unwrap();
    assert!(error("new", 1, &[1]).contains("is not empty"));
}

/// Creates a directory with old contents and completely staged new contents.
fn staged_dir(temp: &Path) -> (DataDir, Identity) {
    let dir = DataDir::lock(temp).unwrap();
    let old = Identity { cluster: ClusterId(1), node: 1 };
    dir.claim(&old).unwrap();
    for name in ["log", "snapshots", "history"] {
        fs::create_dir(temp.join(name)).unwrap();
        fs::write(temp.join(name).join("old"), "").unwrap();
    }
    let new = Identity { cluster: ClusterId(2), node: 1 };
    let staging = dir.create_staging().unwrap();
    for path in [staging.log_path().unwrap(), staging.snapshots_path().unwrap()] {
        fs::write(path.join("new"), "").unwrap();
    }
    assert!(!dir.install_staged().unwrap(), "staging is not complete");
    staging.finish_staging(new, false, "before").unwrap();
    (dir, new)
}

#[test]
fn installation_resumes_after_crash_at_each_step() {
    // The renames that an interrupted run may have completed, in order.
    let moves = [
        ("history", "before/history"),
        ("log", "before/log"),
        ("incoming/log", "log"),
        ("snapshots", "before/snapshots"),
        ("incoming/snapshots", "snapshots"),
        ("identity", "before/identity"),
        ("incoming/identity", "identity"),
    ];
    for done in 0..=moves.len() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path();
        let (dir, new) = staged_dir(path);
        fs::create_dir(path.join("before")).unwrap();
        for (from, to) in &moves[..done] {
            fs::rename(path.join(from), path.join(to)).unwrap();
        }
        let error = dir.identity(1).unwrap_err().to_string();
        assert!(error.contains("was interrupted in the data directory"), "{done}: {error}");
        assert!(dir.install_staged().unwrap());
        assert!(!dir.install_staged().unwrap());
        assert_eq!(dir.identity(1).unwrap(), Some(new), "{done}");
        assert_eq!(names(path), ["before", "identity", "lock", "log", "snapshots"], "{done}");
        assert_eq!(names(&path.join("before")), ["history", "identity", "log", "snapshots"]);
        assert_eq!(names(&path.join("log")), ["new"]);
        assert_eq!(names(&path.join("before/snapshots")), ["old"]);
    }
}

#[test]
fn does_not_install_incomplete_staging() {
    let temp = tempfile::tempdir().unwrap();
    let (dir, _) = staged_dir(temp.path());
    fs::remove_file(temp.path().join("incoming/complete")).unwrap();
    assert!(!dir.install_staged().unwrap());
    assert!(dir.identity(1).is_err(), "requires operator action");
    dir.discard_staging().unwrap();
    assert_eq!(dir.identity(1).unwrap(), Some(Identity { cluster: ClusterId(1), node: 1 }));
    assert_eq!(names(&temp.path().join("log")), ["old"]);
}
