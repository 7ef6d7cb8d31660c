//! Tests that compare the history with the log and check etcd's watch guarantees.

mod recovery;
mod trim;

use std::fs;
use std::path::Path;

use higuma_model::{
    Audience, Draft, Key, Kind, Labels, Operation, Origin, Owner, RequestId, Resource, Snapshot,
    Spec, Timestamp, Transaction,
};
use proptest::prelude::*;
use tempfile::TempDir;

use super::compact::RetentionLimits;
use super::record::StoredChange;
use super::*;
use crate::codec;
use crate::machine::Machine;
use crate::raft::types::{Command, Payload};
use crate::raft::wire::log_id;
use crate::secrets::SecretsKeys;

const CLUSTER: ClusterId = ClusterId(7);

/// A state machine with its log and history.
struct Fixture {
    dir: TempDir,
    machine: Machine,
    log: Arc<Mutex<Vec<Entry>>>,
    /// The snapshot that the log starts from.
    base: Arc<Mutex<Option<(LogId, Machine)>>>,
    history: History,
    writer: Option<HistoryWriter>,
    ring: usize,
    /// Each change, and the state after it.
    changes: Vec<Change>,
    states: Vec<Snapshot>,
}

struct TestSource {
    log: Arc<Mutex<Vec<Entry>>>,
    base: Arc<Mutex<Option<(LogId, Machine)>>>,
}

impl ReplaySource for TestSource {
    fn entries(&self, from: u64, to: u64) -> Vec<Entry> {
        let log = self.log.lock().unwrap();
        let in_range = log.iter().filter(|entry| (from..to).contains(&entry.log_id.index));
        in_range.take(3).cloned().collect()
    }

    fn base(&self, _: u64) -> Result<Option<BaseState>, String> {
        let base = self.base.lock().unwrap().clone();
        Ok(base.map(|(last, machine)| BaseState { last, machine }))
    }

    fn release_log(&self, _: u64) {}

    fn keys(&self) -> SecretsKeys {
        SecretsKeys::default()
    }
}

#[derive(Debug, Clone)]
enum Step {
    Put(u8, u8, u8),
    Delete(u8, u8),
    /// Several operations in one transaction.
    Batch(u8, u8, u8),
    Mesh(u8, bool),
    /// A write to a kind without history.
    Proxy(u8),
    /// A large write to a mesh that no other step uses.
    Tenant {
        mesh: u8,
        value: u8,
    },
}

fn mesh(index: u8) -> &'static str {
    if index.is_multiple_of(2) { "even" } else { "odd" }
}

fn key(mesh_index: u8, name: u8) -> Key {
    Key::new(Kind::TrafficPermission, mesh(mesh_index), &format!("p{}", name % 4))
}

fn draft(key: Key, value: &str) -> Operation {
    let spec = Spec::Json(format!("{{\"v\":\"{value}\"}}").into());
    let labels = Labels::new();
    Operation::Put(Draft { key, audience: Audience::AllZones, labels, spec, status: None })
}

fn operations(step: &Step) -> Vec<Operation> {
    match *step {
        Step::Put(mesh, name, value) => vec![draft(key(mesh, name), &value.to_string())],
        Step::Delete(mesh, name) => vec![Operation::Delete(key(mesh, name))],
        // Large values are stored in several parts.
        Step::Batch(mesh, name, value) => vec![
            draft(key(mesh, name), &"x".repeat(200_000 + usize::from(value))),
            draft(key(mesh + 1, name), &value.to_string()),
            Operation::Delete(key(mesh, name + 1)),
        ],
        Step::Mesh(at, true) => vec![draft(Key::mesh_resource(mesh(at)), "mesh")],
        Step::Mesh(at, false) => vec![Operation::DeleteMesh(mesh(at).into())],
        Step::Tenant { mesh, value } => {
            let key = Key::new(Kind::TrafficPermission, &format!("tenant-{mesh}"), "p");
            vec![draft(key, &"x".repeat(50_000 + usize::from(value)))]
        }
        Step::Proxy(value) => {
            vec![draft(Key::new(Kind::Dataplane, "even", "web"), &value.to_string())]
        }
    }
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..2u8, 0..4u8, 0..3u8).prop_map(|(m, n, v)| Step::Put(m, n, v)),
        2 => (0..2u8, 0..4u8).prop_map(|(m, n)| Step::Delete(m, n)),
        1 => (0..2u8, 0..4u8, 0..3u8).prop_map(|(m, n, v)| Step::Batch(m, n, v)),
        1 => (0..2u8, any::<bool>()).prop_map(|(m, exists)| Step::Mesh(m, exists)),
        2 => (0..5u8).prop_map(Step::Proxy),
    ]
}

impl Fixture {
    fn new(ring: usize) -> Self {
        let blank = Entry { log_id: log_id(1, 0), payload: Payload::Blank { nonce: 5 } };
        let dir = tempfile::tempdir().unwrap();
        let mut fixture = Self {
            history: History::with_ring(dir.path().join("history"), CLUSTER, Ring::new()),
            dir,
            machine: Machine::new(CLUSTER),
            log: Arc::new(Mutex::new(vec![blank])),
            base: Arc::default(),
            writer: None,
            ring,
            changes: Vec::new(),
            states: Vec::new(),
        };
        fixture.machine.begin_term(1, 0, 5);
        fixture.start();
        fixture
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("history")
    }

    fn start(&mut self) {
        let ring = Ring::bounded(self.ring, 1 << 20);
        self.history = History::with_ring(self.path(), CLUSTER, ring);
        let source = Box::new(TestSource { log: self.log.clone(), base: self.base.clone() });
        self.writer = Some(HistoryWriter::start(&self.history, source).unwrap());
    }

    /// Stops the writer, runs a callback on its files, and replays the log like a starting node.
    fn restart(&mut self, while_stopped: impl FnOnce(&Path)) {
        self.writer.take().unwrap().join();
        while_stopped(&self.path());
        self.start();
        let mut machine = Machine::new(CLUSTER);
        machine.begin_term(1, 0, 5);
        for entry in &self.log.lock().unwrap()[1..] {
            let Payload::Command(command) = &entry.payload else { panic!("expected a command") };
            let index = entry.log_id.index;
            let (_, change) = apply_command(&mut machine, index, &command.0).unwrap();
            let head = Mark { last: entry.log_id, version: machine.snapshot().version() };
            let change = change.map(|change| (entry.log_id, change));
            self.history.record_applied(change, head, machine.compacted());
        }
    }

    fn apply(&mut self, step: &Step) {
        let index = self.log.lock().unwrap().len() as u64;
        let at = Timestamp(1_000 * i64::try_from(index).unwrap());
        let transaction = Transaction {
            id: RequestId { at, random: index },
            at,
            writer: Owner::Global,
            preconditions: vec![],
            checks: vec![],
            operations: operations(step),
            options: Default::default(),
        };
        let reason = Some(format!("step {index}").into());
        let actor = Some("tester".into());
        let origin = Origin { actor, address: Some("127.0.0.1:9".into()), node: 3, reason };
        self.command(codec::encode_with_origin(&transaction, &origin).unwrap());
    }

    fn command(&mut self, command: bytes::Bytes) {
        let index = self.log.lock().unwrap().len() as u64;
        let id = log_id(1, index);
        let payload = Payload::Command(Command(command.clone()));
        self.log.lock().unwrap().push(Entry { log_id: id, payload });
        let (_, change) = apply_command(&mut self.machine, index, &command).unwrap();
        if let Some(change) = &change {
            self.changes.push(change.clone());
            self.states.push(self.machine.snapshot().clone());
        }
        let head = Mark { last: id, version: self.machine.snapshot().version() };
        let change = change.map(|change| (id, change));
        self.history.record_applied(change, head, self.machine.compacted());
    }

    /// Installs the state of `other` without the changes that preceded it.
    fn install_snapshot_from(&mut self, other: &Self) {
        self.writer.take().unwrap().join();
        let last = other.log.lock().unwrap().last().unwrap().log_id;
        self.machine = other.machine.clone();
        (self.changes, self.states) = (other.changes.clone(), other.states.clone());
        // Copy the log only so that indexes continue; replay starts after the snapshot.
        *self.log.lock().unwrap() = other.log.lock().unwrap().clone();
        *self.base.lock().unwrap() = Some((last, self.machine.clone()));
        fs::remove_dir_all(self.path()).unwrap();
        self.start();
        let head = Mark { last, version: self.machine.snapshot().version() };
        self.history.reset_to(head, self.machine.compacted());
    }

    fn state_at(&self, version: u64) -> Option<&Snapshot> {
        let i = self.changes.partition_point(|change| change.version <= version);
        i.checked_sub(1).map(|i| &self.states[i])
    }

    /// Returns whether the database holds no group that ends at or before `version`.
    fn is_swept_through(&self, version: u64) -> bool {
        let Some((db, _)) = self.history.shared.lock().db.clone() else {
            return false;
        };

        let oldest = db.groups_from(0).and_then(|mut groups| groups.next().transpose());
        match oldest {
            Ok(oldest) => oldest.is_none_or(|(_, index)| index.last > version),
            // The sweep deleted the group during the read.
            Err(HistoryDbError::Missing(_)) => false,
            Err(error) => panic!("failed to read the oldest group: {error}"),
        }
    }

    /// Reads all pages, newest change first.
    async fn read_all(&self, filter: Filter) -> Vec<Change> {
        let version = self.machine.snapshot().version();
        // Retry while the history is catching up, as a client would.
        let catch_up = async || self.history.wait_for_version(version).await;
        let timeout = std::time::Duration::from_secs(60);
        let reached =
            higuma_testkit::poll_until("history catch-up", timeout, catch_up, Result::is_ok);
        reached.await.unwrap().unwrap();
        let (mut all, mut before) = (Vec::new(), None);
        loop {
            let page = self.history.page(filter.clone(), before, 3).await.unwrap();
            all.extend(page.changes);
            before = page.before;
            if before.is_none() {
                return all;
            }
        }
    }

    /// Asserts that the history matches the log after version `compacted`.
    async fn assert_matches_log(&self, compacted: u64) {
        let retained = self.changes.iter().filter(|change| change.version > compacted);
        let expected: Vec<Change> = retained.rev().cloned().collect();
        assert_eq!(self.read_all(Filter::default()).await, expected);
        let by_mesh = Filter { mesh: Some("odd".to_owned()), ..Filter::default() };
        let by_key = Filter::for_key(&key(0, 1));
        for filter in [by_mesh, by_key] {
            let narrowed: Vec<_> = expected.iter().filter_map(|c| filter.narrow(c)).collect();
            assert_eq!(self.read_all(filter).await, narrowed);
        }
        for version in compacted.max(1)..=self.machine.snapshot().version() {
            for key in (0..8).map(|i| key(i, i / 2)).chain([Key::mesh_resource("odd")]) {
                let found = self.history.at(&key, version).await.unwrap();
                let expected = self.state_at(version).and_then(|state| state.get(&key).cloned());
                assert_eq!(found, expected, "{key} at {version}");
            }
        }
    }
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn history_matches_log_replay(
        steps in prop::collection::vec(step(), 1..40),
        ring in 1..60usize,
        restart in 0..40usize,
        compact in 0..40u64,
    ) {
        runtime().block_on(async {
            let mut fixture = Fixture::new(ring);
            for (at, step) in steps.iter().enumerate() {
                if at == restart {
                    fixture.restart(|_| {});
                }
                fixture.apply(step);
            }
            fixture.assert_matches_log(0).await;
            fixture.command(codec::encode_compact(compact).unwrap());
            let compacted = fixture.machine.compacted();
            let swept = async || fixture.is_swept_through(compacted);
            let timeout = std::time::Duration::from_secs(20);
            // Compaction does not change the state, so wait for the sweep instead.
            higuma_testkit::poll_until("the sweep", timeout, swept, |swept| *swept).await.unwrap();
            fixture.assert_matches_log(compacted).await;
            if compacted > 1 {
                let below = fixture.history.at(&key(0, 0), compacted - 1).await;
                prop_assert_eq!(below, Err(HistoryError::Compacted { compacted }));
            }
            fixture.restart(|_| {});
            fixture.assert_matches_log(compacted).await;
            Ok(())
        })?;
    }

    #[test]
    fn diff_matches_snapshot_difference(
        steps in prop::collection::vec(step(), 1..40),
        (from, to) in (0..40u64, 0..40u64),
    ) {
        runtime().block_on(async {
            let mut fixture = Fixture::new(64);
            steps.iter().for_each(|step| fixture.apply(step));
            let last = fixture.machine.snapshot().version();
            fixture.history.wait_for_version(last).await.unwrap();
            let (from, to) = (from.min(last), to.min(last));
            let edits = fixture.history.diff(from, to, Filter::default()).await.unwrap();
            let empty = Snapshot::new(CLUSTER);
            let (old, new) = (fixture.state_at(from).unwrap_or(&empty), fixture.state_at(to).unwrap_or(&empty));
            let spec = |resource: Option<&Arc<Resource>>| resource.map(|r| r.spec.clone());
            let mut keys: Vec<Key> = new.since(old).keys().filter(|k| has_history(k.kind())).cloned().collect();
            keys.sort();
            keys.retain(|key| spec(old.get(key)) != spec(new.get(key)));
            prop_assert_eq!(edits.iter().map(|edit| edit.key.clone()).collect::<Vec<_>>(), keys);
            for edit in &edits {
                prop_assert_eq!(spec(edit.before.as_ref()), spec(old.get(&edit.key)));
                prop_assert_eq!(spec(edit.after.as_ref()), spec(new.get(&edit.key)));
            }
            Ok(())
        })?;
    }

    /// Checks the nine watch properties from etcd's robustness tests: ordered, unique, atomic,
    /// reliable, resumable, bookmarkable, previous value, is-create, filter.
    #[test]
    fn watch_upholds_guarantees(
        steps in prop::collection::vec(step(), 4..60),
        ring in 1..20usize,
        from in 0..60u64,
        watch_start in 0..60usize,
        disconnects in prop::collection::vec(1..12usize, 0..4),
        filter in prop_oneof![
            Just(Filter::default()),
            Just(Filter { mesh: Some("odd".to_owned()), ..Filter::default() }),
            Just(Filter { kind: Some(Kind::Mesh), ..Filter::default() }),
            Just(Filter::for_key(&key(0, 1))),
        ],
    ) {
        runtime().block_on(async {
            let mut fixture = Fixture::new(ring);
            let watch_start = watch_start.min(steps.len());
            steps[..watch_start].iter().for_each(|step| fixture.apply(step));
            let (history, mut disconnects) = (fixture.history.clone(), disconnects.into_iter());
            let mut watcher = history.watch(from, filter.clone()).unwrap();
            let (mut seen, mut remaining) = (Vec::new(), disconnects.next());
            // Read while the remaining steps are applied.
            for step in &steps[watch_start..] {
                fixture.apply(step);
                let timeout = std::time::Duration::from_millis(1);
                if let Ok(next) = tokio::time::timeout(timeout, watcher.next()).await {
                    seen.push(next.unwrap());
                    remaining = remaining.map(|remaining| remaining - 1);
                }
                if remaining == Some(0) {
                    // Resumable: restart from the last delivered version.
                    let last_version = seen.iter().map(version).max().unwrap_or(from);
                    watcher = history.watch(last_version, filter.clone()).unwrap();
                    remaining = disconnects.next();
                }
            }
            let last = fixture.machine.snapshot().version();
            while last > from && seen.last().is_none_or(|seen| version(seen) < last) {
                seen.push(watcher.next().await.unwrap());
            }
            check_watch_guarantees(&fixture, from, &filter, &seen);
        });
    }
}

fn version(event: &WatchEvent) -> u64 {
    match event {
        WatchEvent::Change(change) => change.version,
        WatchEvent::Bookmark(version) => *version,
    }
}

fn check_watch_guarantees(fixture: &Fixture, from: u64, filter: &Filter, seen: &[WatchEvent]) {
    let changes: Vec<&Change> = seen
        .iter()
        .filter_map(|seen| match seen {
            WatchEvent::Change(change) => Some(change),
            WatchEvent::Bookmark(_) => None,
        })
        .collect();
    assert!(changes.is_sorted_by(|a, b| a.version < b.version), "ordered, unique, atomic");
    let after = fixture.changes.iter().filter(|change| change.version > from);
    let expected: Vec<Change> = after.filter_map(|change| filter.narrow(change)).collect();
    let actual: Vec<Change> = changes.iter().map(|change| (*change).clone()).collect();
    assert_eq!(actual, expected, "reliable, resumable, atomic");
    for (i, mark) in seen.iter().enumerate() {
        if let WatchEvent::Bookmark(mark) = mark {
            let later = &seen[i + 1..];
            assert!(later.iter().all(|later| version(later) > *mark), "bookmarkable");
        }
    }
    for change in changes {
        let empty = Snapshot::new(CLUSTER);
        let before = fixture.state_at(change.version - 1).unwrap_or(&empty);
        for edit in &change.edits {
            assert!(filter.matches(&edit.key), "filter");
            assert_eq!(edit.before.as_ref(), before.get(&edit.key), "previous value");
            assert_eq!(edit.before.is_none(), before.get(&edit.key).is_none(), "is-create");
        }
    }
}

/// Later releases must read these records, so the encoding must not change.
#[test]
fn record_encoding_is_stable() {
    let origin = Origin { actor: Some("a".into()), node: 3, ..Origin::default() };
    let value = |modified_at| Resource {
        key: Key::mesh_resource("m"),
        owner: Owner::Global,
        version: modified_at,
        modified_at,
        created: Timestamp(1),
        modified: Timestamp(2),
        audience: Audience::AllZones,
        labels: Labels::new(),
        spec: Spec::Json("{}".into()),
        status: None,
    };
    let (old, new) = (Arc::new(value(5)), Arc::new(value(7)));
    let edit = Edit { key: old.key.clone(), before: Some(old.clone()), after: Some(new.clone()) };
    let (version, at, writer) = (7, Timestamp(1_000), Owner::Global);
    let change = Change { version, at, writer, origin, edits: vec![edit] };
    let entry = record::encode_entry(&StoredChange::from(&change));
    assert_eq!(
        hex::encode(&entry),
        "000000000000000700000045011b355e0c0a1d080710e8071a0022050a016118032a0d0a090a044d6573681a016d1005121f0a130a090a044d6573681a016d1202080122027b7d12001807200728013002"
    );
    let mut entries = record::split_entries(entry.into()).unwrap();
    let (first, framed) = entries.pop().unwrap();
    let stored = StoredChange::decode(&framed).unwrap();
    assert_eq!((first, stored.edits[0].before, stored.edits[0].after.clone()), (7, 5, Some(new)));
    assert_eq!(record::decode_value(&record::encode_value(&old)).unwrap(), old);
    let key = record::resource_key(&key(0, 1));
    let names = "6b0011547261666669635065726d697373696f6e00046576656e00027031";
    assert_eq!(hex::encode(record::part_key(key, 3)), format!("{names}0003"));
    assert_eq!(hex::encode(record::part_key(record::index_key(258), 1)), "6900000000000001020001");
}

#[test]
fn legacy_entry_decodes_with_default_origin() {
    let transaction = Transaction {
        id: RequestId { at: Timestamp(1), random: 2 },
        at: Timestamp(3),
        writer: Owner::Global,
        preconditions: vec![],
        checks: vec![],
        operations: operations(&Step::Put(0, 1, 2)),
        options: Default::default(),
    };
    let kind = crate::proto::command::Kind::Transaction((&transaction).into());
    let old = record::frame(&crate::proto::Command { kind: Some(kind), origin: None });
    let decoded = codec::decode_command(&old.into()).unwrap();
    assert_eq!(decoded, codec::Command::Transaction(Box::new(transaction), Origin::default()));
}
