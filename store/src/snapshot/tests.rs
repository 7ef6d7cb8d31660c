//! Tests that snapshots round-trip, that invalid files are rejected, and that crashes lose no data.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use higuma_model::{
    Audience, Draft, Effect, Idempotency, Key, Kind, Labels, Operation, Owner, ReplacedStore,
    RequestId, Spec, SyncBatch, Timestamp, Transaction, Upstream, WriteOptions,
};

use super::error::FormatError;
use super::frame::{Digest, MAX_BLOCK_BYTES, Writer};
use super::testing::{CLUSTER, file, state};
use super::*;
use crate::identity::Identity;
use crate::log::disk::lossy::{Fault, LossyDisk};
use crate::log::disk::{Disk, SyncMode};
use crate::log::tests::{Random, seeds};
use crate::log::{Batch, Log, Options, Record, RepairMode};
use crate::machine::Machine;
use crate::proto;
use crate::secrets::SecretsKeys;

type Files = SnapshotStore<LossyDisk>;

fn encode(state: &State) -> (Vec<u8>, Digest) {
    let mut bytes = Vec::new();
    let digest = state
        .encode(&mut |chunk| {
            bytes.extend_from_slice(chunk);
            Ok(())
        })
        .unwrap();
    (bytes, digest)
}

fn decode(bytes: &[u8]) -> Result<State, FormatError> {
    State::decode(Bytes::copy_from_slice(bytes), CLUSTER, &SecretsKeys::default())
        .map(|(state, _)| state)
}

#[test]
fn staged_changes_round_trip() {
    let mut state = state();
    let mut snapshot = state.machine.snapshot().clone();
    let resources: Vec<_> = snapshot.iter().map(|resource| (**resource).clone()).collect();
    let part = SyncBatch {
        zone: None,
        position: Upstream { version: 20, ..snapshot.upstream().unwrap() },
        base_version: None,
        upserts: vec![resources[0].clone()],
        removed: vec![resources[1].key.clone()],
        is_partial: true,
        adoption_part: None,
    };
    snapshot.stage(&part, 41);
    snapshot.stage(&SyncBatch { adoption_part: Some(0), ..part.clone() }, 42);
    let zone = Some("east".into());
    snapshot.stage(&SyncBatch { zone, upserts: Vec::new(), removed: Vec::new(), ..part }, 43);
    state.machine = Machine::from_snapshot(snapshot, 0, 4);

    assert_eq!(decode(&encode(&state).0).unwrap(), state);
}

fn put(index: u64, name: usize, length: usize) -> Transaction {
    let spec = format!("{{\"v\":\"{}\"}}", "x".repeat(length));
    let draft = Draft {
        key: Key::new(Kind::TrafficPermission, "default", &format!("p{name}")),
        audience: Audience::AllZones,
        labels: Labels::new(),
        spec: Spec::Json(spec.into()),
        status: None,
    };
    Transaction {
        id: RequestId { at: Timestamp(1_000), random: index },
        at: Timestamp(1_000),
        writer: Owner::Global,
        preconditions: vec![],
        checks: vec![],
        operations: vec![Operation::Put(draft)],
        options: WriteOptions::default(),
    }
}

/// Returns a deterministic transaction for `seed` and `index`.
fn entry(seed: u64, index: u64) -> Transaction {
    let mut random = Random(seed.wrapping_mul(1_000_003) ^ index);
    let mut transaction = put(index, random.below(8), random.below(200));
    if random.chance(30) {
        let (key, request) = (random.below(9) as u128, random.below(2) as u128);
        let effects = [Effect::Created].into();
        transaction.options.idempotency = Some(Idempotency { key, request, effects });
    }
    if random.chance(30) {
        let key = Key::new(Kind::TrafficPermission, "default", &format!("p{}", random.below(8)));
        transaction.operations = vec![Operation::Delete(key)];
    }
    transaction
}

fn apply(machine: &mut Machine, seed: u64, range: std::ops::RangeInclusive<u64>) {
    for index in range {
        if index.is_multiple_of(10) {
            machine.begin_term(index / 10 + 1, index, index);
        } else {
            machine.apply(index, &entry(seed, index));
        }
    }
}

fn to_state(machine: &Machine, index: u64) -> State {
    let position =
        SnapshotPosition { last: proto::LogId { term: index / 10 + 1, index }, ..state().position };
    State { position, machine: machine.clone() }
}

/// Returns the state after entry `index`.
fn state_after(index: u64) -> State {
    let mut machine = Machine::new(CLUSTER);
    apply(&mut machine, 1, 1..=index);
    to_state(&machine, index)
}

fn open(disk: &LossyDisk, purged: Option<u64>) -> Result<(Files, Option<State>), SnapshotError> {
    SnapshotScan::read(disk.clone(), CLUSTER, &SecretsKeys::default())?.recover(purged)
}

#[test]
fn snapshot_round_trips_deterministically() {
    let first = state();
    let (bytes, _) = encode(&first);
    assert_eq!(decode(&bytes).unwrap(), first);
    assert_eq!(encode(&decode(&bytes).unwrap()).0, bytes, "same state, same bytes");
    assert_eq!(file().unwrap(), bytes);

    let mut upgraded = first;
    upgraded.machine.upgrade(higuma_model::ClusterVersion::FIRST.next());
    let (upgraded_bytes, _) = encode(&upgraded);
    assert_eq!(decode(&upgraded_bytes).unwrap(), upgraded);
    assert_ne!(
        upgraded_bytes, bytes,
        "an upgrade must change the encoding, so that older binaries reject it"
    );

    let store = upgraded.machine.snapshot().cursor("east").unwrap().cluster;
    let replaced = Operation::ReplaceStore(ReplacedStore { zone: "east".into(), store });
    upgraded.machine.apply(42, &Transaction { operations: vec![replaced], ..put(42, 1, 1) });
    assert!(upgraded.machine.snapshot().is_replaced("east", store));
    assert_eq!(decode(&encode(&upgraded).0).unwrap(), upgraded);
}

#[test]
fn snapshot_plus_log_suffix_equals_full_replay() {
    for seed in 0..40 {
        let split = 1 + Random(seed).below(120) as u64;
        let (mut full, mut prefix) = (Machine::new(CLUSTER), Machine::new(CLUSTER));
        apply(&mut full, seed, 1..=150);
        apply(&mut prefix, seed, 1..=split);
        let mut restored = decode(&encode(&to_state(&prefix, split)).0).unwrap().machine;
        assert_eq!(restored, prefix);
        apply(&mut restored, seed, split + 1..=150);
        assert_eq!(restored, full, "seed {seed}, split at {split}");
        assert_eq!(encode(&to_state(&restored, 150)).0, encode(&to_state(&full, 150)).0);
    }
}

#[test]
fn detects_bit_flips_and_truncation() {
    let (bytes, _) = encode(&state());
    for offset in 0..bytes.len() {
        for bit in [0x01, 0x80] {
            let mut flipped = bytes.clone();
            flipped[offset] ^= bit;
            assert!(decode(&flipped).is_err(), "byte {offset}");
        }
    }
    for length in 0..bytes.len() {
        assert!(decode(&bytes[..length]).is_err(), "truncated at {length}");
    }
    let longer = [&bytes[..], &[0]].concat();
    assert!(matches!(decode(&longer), Err(FormatError::Corrupt { .. })));
}

#[test]
fn records_spanning_blocks_round_trip() {
    let mut machine = Machine::new(CLUSTER);
    for index in 1..=6 {
        machine
            .apply(index, &put(index, index as usize, MAX_BLOCK_BYTES - 40 + 17 * index as usize));
    }
    machine.apply(7, &put(7, 7, 900_000));
    let large = to_state(&machine, 7);
    let (bytes, _) = encode(&large);
    assert!(bytes.len() > 9 * MAX_BLOCK_BYTES);
    assert_eq!(decode(&bytes).unwrap(), large);
}

#[test]
fn rejects_other_cluster_and_unknown_section() {
    let (bytes, _) = encode(&state());
    let other =
        State::decode(Bytes::from(bytes), higuma_model::ClusterId(8), &SecretsKeys::default())
            .map(drop);
    assert!(matches!(other, Err(FormatError::WrongCluster { .. })), "{other:?}");

    let mut out = Vec::new();
    let mut sink = |chunk: &[u8]| {
        out.extend_from_slice(chunk);
        Ok(())
    };
    let header = proto::SnapshotHeader {
        cluster: crate::codec::cluster_bytes(CLUSTER),
        last: Some(state().position.last),
        sections: vec![proto::SnapshotSection { kind: 99, records: 1 }],
        ..Default::default()
    };
    let mut writer = Writer::new(&mut sink, &header).unwrap();
    writer.record(99, &proto::SnapshotEpoch { nonce: 1, since: 1 }).unwrap();
    writer.finish().unwrap();
    assert_eq!(decode(&out).map(drop), Err(FormatError::Section(99)));
    let disk = LossyDisk::new(1);
    disk.create("x.snap").unwrap();
    let error = FormatError::Section(99).with_path(disk.path("x.snap")).to_string();
    assert_eq!(
        error,
        "/lossy/x.snap contains section 99, which this binary does not support. Run the \
         newer version that wrote it"
    );
}

#[test]
fn retains_two_snapshots_and_starts_from_newest() {
    let disk = LossyDisk::new(1);
    let (files, none) = open(&disk, None).unwrap();
    assert_eq!(none, None);
    for index in [10, 20, 30] {
        files.write(&state_after(index)).unwrap();
    }
    assert_eq!(files.older_index(), Some(20));
    let names = disk.list().unwrap();
    assert_eq!(
        names,
        ["0000000000000014-0000000000000003.snap", "000000000000001e-0000000000000004.snap"]
    );
    let disk = disk.power_cycle();
    let (files, found) = open(&disk, Some(20)).unwrap();
    assert_eq!(found, Some(state_after(30)));
    assert_eq!(files.older_index(), Some(20));
}

#[test]
fn falls_back_to_older_snapshot_only_if_log_covers_gap() {
    let newest = "000000000000001e-0000000000000004.snap";
    let disk = LossyDisk::new(1);
    let (files, _) = open(&disk, None).unwrap();
    files.write(&state_after(20)).unwrap();
    files.write(&state_after(30)).unwrap();
    disk.tamper(newest, |bytes| bytes[200] ^= 1);

    let Err(error) = open(&disk.fork(), Some(25)) else { panic!("opened despite a gap") };
    let error = error.to_string();
    for text in [newest, "is corrupt at byte", "To rejoin: first replace this node"] {
        assert!(error.contains(text), "{text:?} is not in {error}");
    }
    assert!(
        disk.list().unwrap().contains(&newest.to_owned()),
        "the corrupt file must be left in place"
    );

    let (files, found) = open(&disk, Some(20)).unwrap();
    assert_eq!(found, Some(state_after(20)));
    assert_eq!(files.older_index(), None, "the corrupt snapshot must not count");
    assert!(disk.list().unwrap().contains(&newest.replace(".snap", ".damaged")));

    let (_, found) = open(&LossyDisk::new(2), None).unwrap();
    assert_eq!(found, None);
    let Err(error) = open(&LossyDisk::new(2), Some(9)) else { panic!("opened without a snapshot") };
    assert!(error.to_string().contains("the log starts after entry 9"), "{error}");
    let Err(error) = open(&disk, Some(21)) else { panic!("opened despite a gap") };
    assert!(error.to_string().contains("a newer snapshot is missing"), "{error}");
}

/// Cuts the power at each operation of writing a third snapshot.
#[test]
fn snapshot_write_is_atomic_across_power_cuts() {
    for seed in 0..20 {
        for step in 0.. {
            let disk = LossyDisk::new(seed);
            let (files, _) = open(&disk, None).unwrap();
            files.write(&state_after(10)).unwrap();
            files.write(&state_after(20)).unwrap();
            disk.fail_after(step, Fault::PowerCut);
            let result = files.write(&state_after(30));
            let disk = disk.power_cycle();
            let (reopened, found) = open(&disk, Some(10)).unwrap();
            let found = found.unwrap();
            let new = found == state_after(30);
            assert!(
                new || (found == state_after(20) && result.is_err()),
                "seed {seed}, step {step}"
            );
            reopened.write(&state_after(40)).unwrap();
            if result.is_ok() {
                break;
            }
        }
    }
}

#[tokio::test]
async fn transfer_resumes_after_power_cut_and_is_verified() {
    let (bytes, digest) = encode(&state_after(30));
    let length = bytes.len() as u64;
    let part = |files: &Files| {
        let guard = files.receive_lock.clone().try_lock_owned().unwrap();
        files.open_partial(guard, digest, length)
    };
    for seed in 0..10 {
        for step in 0.. {
            let mut disk = LossyDisk::new(seed);
            let (files, _) = open(&disk, None).unwrap();
            files.write(&state_after(10)).unwrap();
            disk.fail_after(step, Fault::PowerCut);
            let installed = part(&files).and_then(|mut part| {
                let io = |source| SnapshotError::Io { action: "x", path: disk.path(""), source };
                while part.length() < length {
                    let offset = part.length() as usize;
                    part.append(&bytes[offset..(offset + 100).min(bytes.len())]).map_err(io)?;
                }
                files.install(files.verify(part)?)
            });
            let done = installed.is_ok();
            drop(installed);
            disk = disk.power_cycle();
            let (files, found) = open(&disk, None).unwrap();
            let found = found.unwrap();
            assert!(found == state_after(30) || (found == state_after(10) && !done), "step {step}");
            if found == state_after(10) {
                // The partial file may be torn, in which case the transfer restarts.
                let mut part = part(&files).unwrap();
                let from = part.length() as usize;
                part.append(&bytes[from..]).unwrap();
                match files.verify(part) {
                    Ok(received) => drop(files.install(received).unwrap()),
                    Err(error) => {
                        assert!(matches!(error, SnapshotError::Corrupt { .. }), "{error}")
                    }
                }
            }
            if done {
                break;
            }
        }
    }
}

#[tokio::test]
async fn resumes_matching_partial_file_and_deletes_others() {
    let disk = LossyDisk::new(1);
    let files = open(&disk, None).unwrap().0;
    let (bytes, digest) = encode(&state_after(30));
    let part = |digest| {
        let guard = files.receive_lock.clone().try_lock_owned().unwrap();
        files.open_partial(guard, digest, bytes.len() as u64).unwrap()
    };
    let mut first = part(digest);
    first.append(&bytes[..300]).unwrap();
    assert!(files.receive_lock.try_lock().is_err(), "only one transfer at a time");
    drop(first);
    let mut reopened = part(digest);
    assert_eq!(reopened.length(), 300);
    reopened.append(&bytes[300..]).unwrap();
    let received = files.verify(reopened).unwrap();
    assert_eq!(received.state, state_after(30));
    drop(received);
    assert_eq!(part([9; 32]).length(), 0);
    assert_eq!(part(digest).length(), 0, "only the latest partial file is kept");

    let mut wrong = part([9; 32]);
    wrong.append(&bytes).unwrap();
    let error = files.verify(wrong).unwrap_err().to_string();
    assert!(error.contains("the digest does not match the offer"), "{error}");
    assert_eq!(part([9; 32]).length(), 0, "the transfer restarts");
    drop(Arc::new(files));
}

const SMALL: Options = Options {
    segment_bytes: 4096,
    preallocate: false,
    sync_mode: SyncMode::Normal,
    repair: RepairMode::TornWrites,
};

/// A node on one disk: its log, its snapshots, and the state after the last entry.
struct Node {
    log: Log<LossyDisk>,
    files: Files,
    machine: Machine,
    last: u64,
}

impl Node {
    /// Starts like a store: loads the newest usable snapshot and replays the log after it.
    fn start(disk: &LossyDisk, must_exist: bool) -> Result<Self, String> {
        let scan = SnapshotScan::read(disk.clone(), CLUSTER, &SecretsKeys::default())
            .map_err(|e| e.to_string())?;
        let (mut indexes, mut purged) = (BTreeSet::new(), None);
        let owner = Identity { cluster: CLUSTER, node: 1 };
        let log = Log::open(disk.clone(), owner, SMALL, must_exist, &mut |record| {
            match *record {
                Record::Append { index, .. } => drop(indexes.insert(index)),
                Record::Purge { index, .. } => purged = purged.max(Some(index)),
                _ => {}
            }
            Ok(())
        });
        let log = log.map_err(|e| e.to_string())?;
        let (files, state) = scan.recover(purged).map_err(|e| e.to_string())?;
        let (mut last, mut machine) = match state {
            Some(State { position, machine }) => (position.last.index, machine),
            None => (0, Machine::new(CLUSTER)),
        };
        while indexes.contains(&(last + 1)) {
            last += 1;
            apply(&mut machine, 1, last..=last);
        }
        Ok(Self { log, files, machine, last })
    }

    /// Appends, snapshots and purges until an error. Stores the last durable index in `acked`.
    fn run_until_failure(&mut self, random: &mut Random, acked: &mut u64) -> Result<(), String> {
        loop {
            let mut batch = Batch::default();
            let index = self.last + 1;
            batch.push(Record::Append { index, entry: &random.bytes(100) });
            self.log.commit(&batch).map_err(|e| e.to_string())?;
            (self.last, *acked) = (index, index);
            apply(&mut self.machine, 1, index..=index);
            if !random.chance(15) {
                continue;
            }
            self.files.write(&to_state(&self.machine, index)).map_err(|e| e.to_string())?;
            if let Some(index) = self.files.older_index() {
                let mut batch = Batch::default();
                batch.push(Record::Purge { index, id: &[1] });
                self.log.commit(&batch).map_err(|e| e.to_string())?;
            }
        }
    }
}

#[test]
fn acknowledged_entries_survive_crashes_with_snapshots_and_purges() {
    let (mut purges, seeds) = (0, seeds(60));
    for seed in seeds.clone() {
        let mut random = Random(seed);
        let mut disk = LossyDisk::new(seed);
        let (mut acked, mut must_exist) = (0, false);
        for _ in 0..6 {
            let node = Node::start(&disk, must_exist);
            let mut node = node.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            must_exist = true;
            assert!(node.last >= acked, "seed {seed}: {} of {acked}", node.last);
            assert_eq!(node.machine, state_after(node.last).machine, "seed {seed}");
            acked = node.last;
            disk.fail_after(random.below(150) as u64, Fault::PowerCut);
            node.run_until_failure(&mut random, &mut acked).unwrap_err();
            purges += usize::from(node.files.older_index().is_some());
            disk = disk.power_cycle();
        }
    }
    let cases = usize::try_from(seeds.end - seeds.start).unwrap();
    assert!(purges > cases || cases < 10, "only {purges} runs included a purge");
}
