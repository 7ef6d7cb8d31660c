use higuma_model::{Contents, Key, Labels, Owner, Resource, Spec};
use proptest::prelude::*;
use std::fs;

use super::*;
use crate::snapshot::BackupVerifier;
use crate::snapshot::testing::state;

fn metadata() -> BackupMetadata {
    BackupMetadata {
        created_at: Timestamp(1_700_000_000_123),
        node: 2,
        binary_version: "1.2.3".to_owned(),
    }
}

fn encode(state: &Snapshot, metadata: &BackupMetadata) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut sink = |chunk: &[u8]| {
        bytes.extend_from_slice(chunk);
        Ok(())
    };
    write_backup(state, metadata, &mut sink).unwrap();
    bytes
}

fn decode(bytes: &[u8]) -> Result<Backup, BackupError> {
    Backup::decode(Bytes::copy_from_slice(bytes), Path::new("b"), &SecretsKeys::default())
}

/// Returns a state that contains one record of each type.
fn sample_state() -> Snapshot {
    state().machine.snapshot().to_successor(ClusterId(8))
}

/// The golden file comes from the first release with backups. Never regenerate it: old backups must
/// remain readable.
#[test]
fn reads_format_1_backup() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/backup-1.backup");
    let golden = fs::read(path).unwrap_or_default();
    let actual = encode(&sample_state(), &metadata());
    if actual != golden {
        let actual_path = std::env::temp_dir().join("backup-1.backup");
        fs::write(&actual_path, actual).unwrap();
        panic!(
            "the encoding changed (see {}): bump the format version or revert the change",
            actual_path.display()
        );
    }
    let backup = decode(&golden).unwrap();
    assert_eq!((backup.state, backup.metadata), (sample_state(), metadata()));
}

#[test]
fn backup_round_trips() {
    let bytes = encode(&sample_state(), &metadata());
    let backup = decode(&bytes).unwrap();
    assert_eq!(backup.state, sample_state());
    assert_eq!((backup.metadata, backup.bytes), (metadata(), bytes.len() as u64));
    assert_eq!(encode(&backup.state, &metadata()), bytes, "same state, same bytes");
}

#[test]
fn keeps_cluster_version_and_rejects_newer_one() {
    let mut upgraded = sample_state();
    let newest = SupportedVersions::CURRENT.newest;
    while upgraded.cluster_version() < newest {
        upgraded.upgrade(upgraded.cluster_version().next());
    }
    assert_eq!(decode(&encode(&upgraded, &metadata())).unwrap().state, upgraded);
    assert_eq!(upgraded.to_successor(ClusterId(9)).cluster_version(), newest);
    upgraded.upgrade(newest.next());
    let error = decode(&encode(&upgraded, &metadata())).unwrap_err().to_string();
    let newer = format!("cannot be decoded (cluster version {}). Use the newer", newest.next());
    assert!(error.contains(&newer), "{error}");
}

#[test]
fn detects_and_describes_invalid_backups() {
    let bytes = encode(&sample_state(), &metadata());
    for offset in 0..bytes.len() {
        for bit in [0x01, 0x80] {
            let mut flipped = bytes.clone();
            flipped[offset] ^= bit;
            assert!(decode(&flipped).is_err(), "byte {offset}");
        }
        assert!(decode(&bytes[..offset]).is_err(), "truncated at {offset}");
    }
    let error = |bytes: &[u8]| decode(bytes).map(drop).unwrap_err().to_string();
    let snapshot = crate::snapshot::testing::file().unwrap();
    let mut newer = bytes.clone();
    newer[8] = 2;
    let end = 16 + u32::from_le_bytes(newer[12..16].try_into().unwrap()) as usize;
    let crc = crc32fast::hash(&newer[..end]);
    newer[end..end + 4].copy_from_slice(&crc.to_le_bytes());
    let header = SnapshotBackup {
        cluster: cluster_bytes(sample_state().cluster()),
        sections: vec![crate::proto::SnapshotSection { kind: 99, records: 0 }],
        ..SnapshotBackup::default()
    };
    let mut section = Vec::new();
    let mut sink = |chunk: &[u8]| {
        section.extend_from_slice(chunk);
        Ok(())
    };
    Writer::new(&mut sink, &header).unwrap().finish().unwrap();
    for (case, bytes, expected) in [
        ("empty", &b""[..], "is not a Higuma backup"),
        ("text", b"type: Mesh\nname: default\n", "is not a Higuma backup"),
        ("a snapshot", &snapshot, "is not a Higuma backup"),
        ("truncated", &bytes[..bytes.len() - 1], "unexpected end of file"),
        ("longer", &[&bytes[..], b"x"].concat(), "trailing data after the end block"),
        ("newer", &newer, "has format 2, but this binary supports format 1"),
        ("a newer section", &section, "intact but cannot be decoded (section 99)"),
    ] {
        let error = error(bytes);
        assert!(error.contains(expected), "{case}: {error}");
    }
    let mut flipped = bytes.clone();
    let offset = flipped.len() - 100;
    flipped[offset] ^= 1;
    let error = error(&flipped);
    assert!(error.contains("corrupt at byte") && error.contains("Use another backup"), "{error}");
}

#[test]
fn rejects_content_hash_mismatch() {
    let mut other = Contents::from_snapshot(&sample_state());
    other.resources.pop();
    // Combine one state's header with another's sections, with valid checksums.
    let reader =
        Reader::<SnapshotBackup>::open(encode(&sample_state(), &metadata()).into()).unwrap();
    let other = Snapshot::from(other);
    let header = SnapshotBackup { sections: state::sections(&other), ..reader.header };
    let mut bytes = Vec::new();
    let mut sink = |chunk: &[u8]| {
        bytes.extend_from_slice(chunk);
        Ok(())
    };
    let mut out = Writer::new(&mut sink, &header).unwrap();
    state::write(&other, &mut out).unwrap();
    out.finish().unwrap();
    let error = decode(&bytes).unwrap_err().to_string();
    assert!(error.contains("do not match their recorded hash"), "{error}");
}

#[test]
fn streaming_verifier_detects_truncation_and_corruption() {
    let bytes = encode(&sample_state(), &metadata());
    let verifies = |bytes: &[u8], step: usize| {
        let mut verifier = BackupVerifier::default();
        bytes.chunks(step).for_each(|chunk| verifier.update(chunk));
        verifier.is_valid()
    };
    for step in [1, 7, 52, 100_000] {
        assert!(verifies(&bytes, step));
        assert!(!verifies(&bytes[..bytes.len() - 1], step));
        assert!(!verifies(&bytes[..bytes.len() / 2], step));
    }
    assert!(!verifies(b"", 1));
    let mut flipped = bytes.clone();
    flipped[100] ^= 1;
    assert!(!verifies(&flipped, 10));
}

proptest! {
    // Each case writes, reads and checks several files.
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// A backup of a restored cluster differs from the original only in its metadata, cluster ID
    /// and predecessors.
    #[test]
    fn backup_of_restored_state_matches_original(
        names in proptest::collection::btree_set("[a-z]{1,6}", 0..40),
        length in 0_usize..20_000,
        version in 40_u64..1000,
    ) {
        let mut contents = Contents::from_snapshot(&sample_state());
        contents.version = version;
        for (i, name) in names.iter().enumerate() {
            let spec = format!("{{\"v\":\"{}\"}}", "x".repeat(length * i % 30_000));
            let resource = contents.resources[0].as_ref().clone();
            let key = Key::new(Kind::TrafficPermission, "shop", name);
            let (owner, labels) = (Owner::Global, Labels::new());
            let spec = Spec::Json(spec.into());
            let resource = Resource { key, owner, labels, spec, modified_at: 41, ..resource };
            contents.resources.push(resource.into());
        }
        let first = Snapshot::from(contents);
        let backup = decode(&encode(&first, &metadata())).unwrap();
        let restored = backup.state.to_successor(ClusterId(9));
        let second = decode(&encode(&restored, &metadata())).unwrap();
        prop_assert_eq!(second.cluster(), ClusterId(9));
        let mut normalized = Contents::from_snapshot(&second.state);
        normalized.cluster = first.cluster();
        prop_assert!(normalized.predecessors.pop().is_some());
        prop_assert_eq!(encode(&Snapshot::from(normalized), &metadata()), encode(&first, &metadata()));
    }
}
