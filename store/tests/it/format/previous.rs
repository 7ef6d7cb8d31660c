//! Compatibility with the disk and wire formats of the previous release. Its binary wrote the files
//! in `golden/`, which must never be regenerated. `data-dir-2` and `messages-2.txt` come from a
//! cluster that was never upgraded.

use higuma_model::{ClusterVersion, Kind, SecretBytes};
use higuma_store::{Backup, Consistency, SupportedVersions};

use super::*;

/// The full segment size. The golden files omit trailing zeros.
const SEGMENT_BYTES: u64 = 16 << 20;

fn unpack(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let to = to.join(path.file_name().unwrap());
        if path.is_dir() {
            unpack(&path, &to);
            continue;
        }
        fs::copy(&path, &to).unwrap();
        if path.extension().is_some_and(|extension| extension == "wal") {
            fs::File::options().write(true).open(&to).unwrap().set_len(SEGMENT_BYTES).unwrap();
        }
    }
}

fn golden(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name)
}

#[tokio::test]
async fn opens_data_dir_of_previous_release() {
    let dir = tempfile::tempdir().unwrap();
    unpack(&golden("data-dir-2"), dir.path());
    let store = open(dir.path()).await.unwrap();
    let states = async || store.read(Consistency::Linearizable).await;
    let state = poll_until("a read", TIMEOUT, states, Result::is_ok).await.unwrap().unwrap();
    let keys: Vec<String> = state.iter().map(|resource| resource.key.to_string()).collect();
    assert_eq!(keys.len(), 4, "{keys:?}");
    let secret = state.get(&Key::new(Kind::Secret, "default", "ca")).unwrap();
    assert_eq!(secret.spec, Spec::Secret(SecretBytes::plain(b"key")), "from its snapshot");
    assert!(state.get(&Key::mesh_resource("later")).is_some(), "from its log");
    let deleted = Key::new(Kind::Zone, "", "east");
    assert!(state.get(&deleted).is_none() && state.tombstone(&deleted).is_some());

    let mut states = store.watch();
    let upgraded =
        states.wait_for(|state| state.cluster_version() == SupportedVersions::CURRENT.newest);
    tokio::time::timeout(TIMEOUT, upgraded).await.unwrap().unwrap();
    let version = store.write(&put_mesh("after")).await.unwrap();
    assert!(version > state.version());
    store.shutdown().await;
    drop(store);
    let store = open(dir.path()).await.unwrap();
    let state = store.read(Consistency::AtLeast(version)).await.unwrap();
    assert_eq!((state.len(), state.cluster_version()), (5, SupportedVersions::CURRENT.newest));
}

#[test]
fn messages_match_previous_release_before_upgrade() {
    let golden = include_str!("../../golden/messages-2.txt");
    let golden: Vec<(&str, Vec<u8>)> = golden
        .lines()
        .map(|line| {
            let (name, bytes) = line.split_once(": ").unwrap();
            (name, hex::decode(bytes).unwrap())
        })
        .collect();
    for (name, bytes) in &golden {
        assert!(testing::message_round_trips(name, bytes), "{name} is not fully decoded");
    }
    assert!(
        !testing::message_round_trips("VoteReply", b"\x7a\x01x"),
        "unknown fields are detected"
    );
    for (current, previous) in testing::messages().iter().zip(&golden) {
        assert!(current == previous, "{} differs from the previous release", previous.0);
    }
    assert_eq!(testing::messages().len(), golden.len());
}

#[test]
fn previous_backup_has_first_cluster_version() {
    let backup = Backup::read(&golden("backup-1.backup"), &SecretsKeys::default()).unwrap();
    assert_eq!(backup.state.cluster_version(), ClusterVersion::FIRST);
}
