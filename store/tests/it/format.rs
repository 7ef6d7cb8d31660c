//! Tests that a data directory from a newer version is rejected with a clear error and left
//! unmodified.

mod previous;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use higuma_model::{Key, RequestId, Spec, Timestamp, Transaction};
use higuma_store::{OpenError, Retention, SecretsKeys, Store, testing};
use higuma_testkit::poll_until;

use crate::support::{TIMEOUT, put, single_node, write};

/// Segment header offsets; see `store/src/log/frame.rs`.
const FORMAT_OFFSET: usize = 8;
const SEQ: std::ops::Range<usize> = 16..24;
const SALT: std::ops::Range<usize> = 56..60;
const CRC_OFFSET: usize = 60;
const FIRST_FRAME_OFFSET: usize = 64;
/// A spec that is easy to locate in the log file.
const SPEC: &str = r#"{"routing":{"localityAwareLoadBalancing":true}}"#;

/// Retention so short that one write triggers a snapshot.
const MINIMAL_RETENTION: Retention =
    Retention { entries: 1, bytes: 1, keep: 0, min_free_bytes: 0, ..Retention::SMALL };

async fn open(dir: &Path) -> Result<Store, OpenError> {
    Store::open(single_node(dir)).await
}

/// Creates a data directory with one write in its log and, depending on `retention`, in a snapshot.
async fn populated_dir(retention: Retention) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open_with(single_node(dir.path()), retention).await.unwrap();
    write(&store, &put_mesh("default")).await;
    let counts = async || store.snapshot_counts();
    let applied = store.local_state().applied_index;
    let built = |index| index >= applied || retention.entries > applied;
    poll_until("a snapshot", TIMEOUT, counts, |c| built(c.last_index)).await.unwrap();
    store.shutdown().await;
    dir
}

/// Returns a write that is newer than those in the golden files.
fn put_mesh(name: &str) -> Transaction {
    let at = Timestamp(2_000);
    Transaction { id: RequestId { at, random: 1 }, at, ..put(1, name, SPEC) }
}

/// Reads all files under `dir` recursively.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(contents(&path));
        } else {
            files.insert(path.clone(), fs::read(&path).unwrap());
        }
    }
    files
}

fn edit_file(path: &Path, change: impl Fn(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

fn bump_segment_format(bytes: &mut [u8]) {
    bytes[FORMAT_OFFSET] = 2;
    let crc = crc32fast::hash(&bytes[..CRC_OFFSET]);
    bytes[CRC_OFFSET..CRC_OFFSET + 4].copy_from_slice(&crc.to_le_bytes());
}

fn newest_snapshot(dir: &Path) -> PathBuf {
    let mut names = contents(&dir.join("snapshots")).into_keys();
    names.rfind(|path| path.extension().is_some_and(|e| e == "snap")).unwrap()
}

/// Sets a snapshot's format to 2; see `store/src/snapshot/frame.rs`.
fn bump_snapshot_format(bytes: &mut [u8]) {
    bytes[FORMAT_OFFSET] = 2;
    let end = 16 + u32::from_le_bytes(bytes[12..16].try_into().unwrap()) as usize;
    let crc = crc32fast::hash(&bytes[..end]);
    bytes[end..end + 4].copy_from_slice(&crc.to_le_bytes());
}

/// Sets the format of the command that contains [`SPEC`] to 2 and updates the frame's checksum.
fn bump_command_format(bytes: &mut [u8]) {
    let spec = bytes.windows(SPEC.len()).position(|part| part == SPEC.as_bytes()).unwrap();
    let mut offset = FIRST_FRAME_OFFSET;
    loop {
        let length = u32::from_le_bytes(bytes[offset + 4..offset + 8].try_into().unwrap()) as usize;
        let end = offset + 24 + length;
        if spec < end {
            // Find the format byte, which is followed by the CRC-32 of the body.
            let format_byte = (offset + 24..spec).rev().find(|from| {
                bytes[*from] == 1
                    && (spec + SPEC.len()..=end).any(|to| {
                        let crc = crc32fast::hash(&bytes[from + 5..to]);
                        bytes[from + 1..from + 5] == crc.to_le_bytes()
                    })
            });
            bytes[format_byte.unwrap()] = 2;
            let mut crc = crc32fast::Hasher::new();
            for part in [SEQ, SALT, offset + 4..offset + 16, offset + 20..end] {
                crc.update(&bytes[part]);
            }
            let crc = crc.finalize();
            bytes[offset + 16..offset + 20].copy_from_slice(&crc.to_le_bytes());
            return;
        }
        offset = end.next_multiple_of(8);
    }
}

#[tokio::test]
async fn rejects_newer_data_dir_without_modifying_it() {
    let newer_identity = |bytes: &mut Vec<u8>| {
        let text = String::from_utf8(bytes.clone()).unwrap();
        *bytes = text.replace("\"format\":1", "\"format\":2,\"new\":[]").into_bytes();
    };
    let segment = "log/0000000000000001.wal";
    for (file, make_newer) in [
        ("identity", &newer_identity as &dyn Fn(&mut Vec<u8>)),
        (segment, &|bytes: &mut Vec<u8>| bump_segment_format(bytes)),
        ("snapshots", &|bytes: &mut Vec<u8>| bump_snapshot_format(bytes)),
    ] {
        let dir = populated_dir(MINIMAL_RETENTION).await;
        let path = match file {
            "snapshots" => newest_snapshot(dir.path()),
            _ => dir.path().join(file),
        };
        edit_file(&path, make_newer);
        let before = contents(dir.path());
        let Err(error) = open(dir.path()).await else { panic!("{file}: opened") };
        let error = error.to_string();
        for text in [
            path.to_str().unwrap(),
            "has format 2, but this binary supports format 1",
            "version that wrote it",
        ] {
            assert!(error.contains(text), "{file}: {text:?} is not in {error}");
        }
        assert!(contents(dir.path()) == before, "{file}: the directory was modified");
    }
}

#[tokio::test]
async fn newer_command_format_stops_store() {
    let dir = populated_dir(Retention::default()).await;
    edit_file(&dir.path().join("log/0000000000000001.wal"), |bytes| bump_command_format(bytes));
    let message = match open(dir.path()).await {
        Ok(store) => tokio::time::timeout(TIMEOUT, store.failed()).await.unwrap().to_string(),
        Err(error) => error.to_string(),
    };
    assert!(message.contains("unsupported format 2; upgrade this node"), "{message}");
}

/// The first version with snapshots wrote the golden file. Never regenerate it, because current
/// nodes must be able to read that version's data.
#[test]
fn reads_format_1_snapshot() {
    let golden = include_bytes!("../golden/snapshot-1.snap");
    assert_eq!(testing::matches_snapshot_file(golden), Ok(true));
    let current = testing::snapshot_file().unwrap();
    assert!(
        current == golden,
        "the snapshot encoding changed: revert the change or add a new format"
    );
}
