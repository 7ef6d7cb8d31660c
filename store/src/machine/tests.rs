//! State machine tests: invariants, and comparison with a simple map model.

use std::collections::BTreeMap;

use higuma_model::{
    Audience, Check, Effect, Idempotency, Labels, MAX_RESULTS, ReplacedStore, RequestId, Spec,
    Timestamp, Upstream, WriteOptions,
};
use proptest::prelude::*;

use super::*;
use crate::codec;

const CLUSTER: ClusterId = ClusterId(7);

fn machine() -> Machine {
    Machine::new(CLUSTER)
}

fn transaction(random: u64, operations: Vec<Operation>) -> Transaction {
    Transaction {
        id: RequestId { at: Timestamp(1_000), random },
        at: Timestamp(1_000 + i64::try_from(random).unwrap()),
        writer: Owner::Global,
        preconditions: vec![],
        checks: vec![],
        operations,
        options: WriteOptions::default(),
    }
}

fn key(name: u8) -> Key {
    Key::new(Kind::TrafficPermission, "default", &format!("p{name}"))
}

fn put(name: u8, value: u8) -> Operation {
    Operation::Put(Draft {
        key: key(name),
        audience: Audience::AllZones,
        labels: Labels::new(),
        spec: Spec::Json(format!("{{\"v\":{value}}}").into()),
        status: None,
    })
}

fn resource(name: &str, owner: Owner, version: u64) -> Resource {
    Resource {
        key: Key::new(Kind::Dataplane, "default", name),
        owner,
        version,
        modified_at: 0,
        created: Timestamp(1),
        modified: Timestamp(2),
        audience: Audience::None,
        labels: Labels::new(),
        spec: Spec::Json("{}".into()),
        status: None,
    }
}

fn received(version: u64, upserts: Vec<Resource>, removed: Vec<Key>) -> SyncBatch {
    let position = Upstream { cluster: ClusterId(9), epoch: 1, version };
    SyncBatch {
        zone: Some("east".into()),
        position,
        base_version: None,
        upserts,
        removed,
        is_partial: false,
        adoption_part: None,
    }
}

/// Returns the encoding of every resource, in order.
fn bytes(snapshot: &Snapshot) -> Vec<Vec<u8>> {
    use prost::Message;
    let wire = |resource: &Arc<Resource>| crate::proto::Resource::from(&**resource);
    snapshot.iter().map(|resource| wire(resource).encode_to_vec()).collect()
}

#[derive(Debug, Clone)]
enum Step {
    Write(Vec<Operation>, Option<(u8, u64)>),
    Repeat(usize),
    Term,
    Batch(u64, u8),
}

fn operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        6 => (0..6_u8, 0..4_u8).prop_map(|(name, value)| put(name, value)),
        3 => (0..6_u8).prop_map(|name| Operation::Delete(key(name))),
        1 => Just(Operation::DeleteMesh("default".into())),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let precondition = prop::option::weighted(0.3, (0..6_u8, 0..30_u64));
    prop_oneof![
        8 => (prop::collection::vec(operation(), 1..4), precondition)
            .prop_map(|(operations, precondition)| Step::Write(operations, precondition)),
        1 => (0..20_usize).prop_map(Step::Repeat),
        1 => Just(Step::Term),
        2 => (1..40_u64, 0..4_u8).prop_map(|(version, name)| Step::Batch(version, name)),
    ]
}

/// Encodes the steps as log entries. `Err` marks the start of a term.
fn log(steps: &[Step]) -> Vec<Result<bytes::Bytes, u64>> {
    let mut log: Vec<Result<bytes::Bytes, u64>> = Vec::new();
    for (i, step) in steps.iter().enumerate() {
        let random = i as u64;
        let mut command = match step {
            Step::Term => {
                log.push(Err(random + 1));
                continue;
            }
            Step::Repeat(back) => {
                let earlier = log.iter().rev().filter(|entry| entry.is_ok()).nth(*back);
                log.extend(earlier.cloned());
                continue;
            }
            Step::Write(operations, _) => transaction(random, operations.clone()),
            Step::Batch(version, name) => {
                let east = resource(&format!("d{name}"), Owner::zone("east"), *version);
                let batch = received(*version, vec![east], vec![]);
                transaction(random, vec![Operation::Receive(batch)])
            }
        };
        if let Step::Write(_, Some((name, modified_at))) = step {
            command.preconditions =
                vec![Check::Unchanged { key: key(*name), modified_at: *modified_at }];
        }
        log.push(Ok(codec::encode(&command).unwrap()));
    }
    log
}

fn run(log: &[Result<bytes::Bytes, u64>]) -> (Machine, Vec<Outcome>) {
    let mut machine = machine();
    let mut outcomes = Vec::new();
    for (index, entry) in (1..).zip(log) {
        match entry {
            Ok(command) => outcomes.push(machine.apply(index, &codec::decode(command).unwrap())),
            Err(term) => machine.begin_term(*term, index, term * 31),
        }
    }
    (machine, outcomes)
}

proptest! {
    #[test]
    fn replay_is_deterministic(steps in prop::collection::vec(step(), 0..60)) {
        let log = log(&steps);
        let (machine_a, first) = run(&log);
        let (machine_b, second) = run(&log);
        prop_assert_eq!(bytes(machine_a.snapshot()), bytes(machine_b.snapshot()));
        prop_assert_eq!(&machine_a, &machine_b);
        prop_assert_eq!(first, second);
    }

    /// The state must equal a map that only transactions with outcome `Done` modify.
    #[test]
    fn transactions_are_atomic(steps in prop::collection::vec(step(), 0..60)) {
        let (mut machine, mut map) = (machine(), BTreeMap::<Key, Spec>::new());
        for (index, entry) in (1..).zip(log(&steps)) {
            let Ok(command) = entry else { continue };
            let transaction = codec::decode(&command).unwrap();
            let is_duplicate = machine.snapshot().result(&transaction.id).is_some();
            let before = machine.snapshot().clone();
            match machine.apply(index, &transaction) {
                Outcome::Applied { .. } if !is_duplicate => apply_to(&mut map, &transaction.operations),
                Outcome::Applied { .. } => prop_assert_eq!(bytes(&before), bytes(machine.snapshot())),
                Outcome::Rejected(_) => prop_assert_eq!(bytes(&before), bytes(machine.snapshot())),
            }
            let state = machine.snapshot().of_kind(Kind::TrafficPermission);
            let state: BTreeMap<_, _> = state.map(|r| (r.key.clone(), r.spec.clone())).collect();
            prop_assert_eq!(&state, &map);
            prop_assert!(machine.snapshot().version() <= index);
        }
    }
}

fn apply_to(map: &mut BTreeMap<Key, Spec>, operations: &[Operation]) {
    for operation in operations {
        match operation {
            Operation::Put(draft) => drop(map.insert(draft.key.clone(), draft.spec.clone())),
            Operation::Delete(key) => drop(map.remove(key)),
            Operation::DeleteMesh(_) => map.clear(),
            Operation::DeleteZone(_)
            | Operation::ReplaceStore(_)
            | Operation::Receive(_)
            | Operation::Adopt(_) => {}
        }
    }
}

#[test]
fn acknowledged_write_is_not_applied_twice() {
    let mut machine = machine();
    let first = transaction(1, vec![put(1, 1)]);
    let done = machine.apply(1, &first);
    machine.apply(2, &transaction(2, vec![put(1, 2)]));
    assert_eq!(machine.apply(3, &first), done, "a duplicate returns the original outcome");
    let spec = machine.snapshot().get(&key(1)).unwrap().spec.clone();
    assert_eq!(spec, Spec::Json("{\"v\":2}".into()));
}

#[test]
fn rejects_expired_request_id() {
    let mut machine = machine();
    let first = transaction(0, vec![put(1, 1)]);
    machine.apply(1, &first);
    for n in 1..=MAX_RESULTS as u64 {
        let mut later = transaction(n, vec![]);
        later.id.at = Timestamp(2_000);
        machine.apply(n + 1, &later);
    }
    assert_eq!(machine.apply(99_999, &first), Outcome::Rejected(ApplyRejection::Expired));
}

#[test]
fn clock_jump_does_not_expire_later_writes() {
    const YEAR: i64 = 365 * 24 * 60 * 60 * 1000;
    let mut machine = machine();
    let mut index = 0;
    let mut write = |machine: &mut Machine, now: i64, random: u64| {
        index += 1;
        let id = machine.snapshot().request_id(Timestamp(now), random);
        let request =
            Transaction { id, at: Timestamp(now), ..transaction(random, vec![put(1, 1)]) };
        machine.apply(index, &request)
    };
    write(&mut machine, 1_000, 1);
    write(&mut machine, YEAR, 2);
    for random in 3..MAX_RESULTS as u64 + 9 {
        let outcome = write(&mut machine, 1_001, random);
        assert!(matches!(outcome, Outcome::Applied { .. }), "{random}: {outcome:?}");
    }
    let replayed = machine.apply(99_999, &transaction(1, vec![put(1, 2)]));
    assert_eq!(
        replayed,
        Outcome::Rejected(ApplyRejection::Expired),
        "an expired ID is not applied again"
    );
}

#[test]
fn only_owner_can_write_resource() {
    let mut machine = machine();
    let east = resource("d1", Owner::zone("east"), 3);
    let batch = received(3, vec![east.clone()], vec![]);
    machine.apply(1, &transaction(1, vec![Operation::Receive(batch)]));
    let before = machine.snapshot().clone();

    let west = received(9, vec![resource("d1", Owner::zone("west"), 1)], vec![]);
    let west = SyncBatch { zone: Some("west".into()), ..west };
    let echoed = received(9, vec![resource("x", Owner::Global, 1)], vec![]);
    let for_west = received(9, vec![resource("d2", Owner::zone("west"), 1)], vec![]);
    let by_west = received(9, vec![], vec![east.key.clone()]);
    let by_west = SyncBatch { zone: Some("west".into()), ..by_west };
    for (random, operation) in [
        (2, Operation::Delete(east.key.clone())),
        (3, Operation::Receive(west)),
        (4, Operation::Receive(echoed)),
        (5, Operation::Receive(for_west)),
        (6, Operation::Receive(by_west)),
    ] {
        let outcome = machine.apply(random, &transaction(random, vec![operation]));
        assert!(
            matches!(outcome, Outcome::Rejected(ApplyRejection::NotOwner { .. })),
            "{outcome:?}"
        );
        assert_eq!(bytes(machine.snapshot()), bytes(&before));
    }
}

#[test]
fn applies_batch_once_in_order_from_one_store() {
    let mut machine = machine();
    let receive = |batch| vec![Operation::Receive(batch)];
    let dataplane = resource("d1", Owner::zone("east"), 5);
    machine.apply(1, &transaction(1, receive(received(5, vec![dataplane.clone()], vec![]))));
    let stored = machine.snapshot().get(&dataplane.key).unwrap().clone();
    assert_eq!((stored.version, stored.modified_at), (5, 1), "owner version and local version");
    assert_eq!(machine.snapshot().cursor("east").unwrap().version, 5);

    let replay = received(5, vec![], vec![dataplane.key.clone()]);
    machine.apply(2, &transaction(2, receive(replay)));
    assert!(machine.snapshot().get(&dataplane.key).is_some(), "a replay changes nothing");

    let gap =
        SyncBatch { base_version: Some(8), ..received(9, vec![], vec![dataplane.key.clone()]) };
    let outcome = machine.apply(3, &transaction(3, receive(gap)));
    assert!(matches!(outcome, Outcome::Rejected(ApplyRejection::Stale { .. })), "{outcome:?}");

    let mut other = received(99, vec![], vec![dataplane.key.clone()]);
    other.position.cluster = ClusterId(10);
    let outcome = machine.apply(4, &transaction(4, receive(other)));
    assert!(
        matches!(outcome, Outcome::Rejected(ApplyRejection::StoreMismatch { .. })),
        "{outcome:?}"
    );

    machine.apply(5, &transaction(5, receive(received(6, vec![], vec![dataplane.key.clone()]))));
    assert!(machine.snapshot().get(&dataplane.key).is_none());
    assert_eq!(machine.snapshot().cursor("east").unwrap().version, 6);
}

#[test]
fn upgraded_global_applies_zone_batch_at_current_position() {
    let mut machine = machine();
    (3..=ClusterVersion::ZONE_POLICIES.0).for_each(|to| machine.upgrade(ClusterVersion(to)));
    for (index, version, name, stored) in [(1, 5, "a", true), (2, 5, "b", true), (3, 4, "c", false)]
    {
        let resource = resource(name, Owner::zone("east"), 1);
        let batch = received(version, vec![resource.clone()], vec![]);
        machine.apply(index, &transaction(index, vec![Operation::Receive(batch)]));
        assert_eq!(machine.snapshot().get(&resource.key).is_some(), stored, "{name}");
    }
}

#[test]
fn backlog_becomes_visible_with_its_last_part() {
    let east = |name| resource(name, Owner::zone("east"), 1);
    let receive = |index, batch| transaction(index, vec![Operation::Receive(batch)]);
    let names = |machine: &Machine| -> Vec<String> {
        machine.snapshot().iter().map(|resource| resource.key.name().to_owned()).collect()
    };
    let mut machine = machine();
    machine.apply(1, &receive(1, received(1, vec![east("old")], vec![])));

    let upserts = vec![east("new"), east("short-lived"), east("contested")];
    let part = SyncBatch { is_partial: true, ..received(2, upserts, vec![east("old").key]) };
    machine.apply(2, &receive(2, part));
    assert_eq!(names(&machine), ["old"]);
    assert_eq!(machine.snapshot().cursor("east").unwrap().version, 2);

    // Another zone is not held up, and keeps a name that it takes.
    let position = Upstream { cluster: ClusterId(10), epoch: 1, version: 1 };
    let contested = resource("contested", Owner::zone("west"), 1);
    let other = received(1, vec![contested.clone()], vec![]);
    machine.apply(3, &receive(3, SyncBatch { zone: Some("west".into()), position, ..other }));
    assert_eq!(names(&machine), ["contested", "old"]);

    machine.apply(4, &receive(4, received(3, vec![east("last")], vec![east("short-lived").key])));
    assert_eq!(names(&machine), ["contested", "last", "new"]);
    assert_eq!(machine.snapshot().get(&contested.key).unwrap().owner, contested.owner);
    assert_eq!(machine.snapshot().get(&east("new").key).unwrap().modified_at, 4);
    assert!(!machine.snapshot().has_staged(Some("east")));
}

#[test]
fn adoption_replaces_only_expected_position() {
    let zone = |random, operation| Transaction {
        writer: Owner::zone("east"),
        ..transaction(random, vec![operation])
    };
    let upstream = |cluster, version| Upstream { cluster: ClusterId(cluster), epoch: 1, version };
    let from_global = |position, upserts, removed| SyncBatch {
        zone: None,
        position,
        base_version: None,
        upserts,
        removed,
        is_partial: false,
        adoption_part: None,
    };
    let policy = |name: &str, version| Resource {
        key: Key::new(Kind::TrafficPermission, "default", name),
        ..resource(name, Owner::Global, version)
    };
    let (a, b) = (policy("a", 50), policy("b", 3));
    let mut machine = machine();
    let own = resource("own", Owner::zone("east"), 0);
    let draft = Draft {
        key: own.key.clone(),
        audience: Audience::None,
        labels: Labels::new(),
        spec: own.spec.clone(),
        status: None,
    };
    machine.apply(1, &zone(1, Operation::Put(draft)));
    let first = from_global(upstream(9, 50), vec![a.clone()], vec![]);
    machine.apply(2, &zone(2, Operation::Receive(first)));

    let adopt = |replaces, batch| Operation::Adopt(Adoption { replaces, batch });
    let other = from_global(upstream(8, 3), vec![b.clone()], vec![a.key.clone()]);
    let before = machine.snapshot().clone();
    for (random, operation) in [
        (3, adopt(upstream(9, 49), other.clone())),
        (4, adopt(upstream(8, 50), other.clone())),
        (5, adopt(upstream(9, 50), from_global(upstream(8, 3), vec![], vec![own.key.clone()]))),
        (6, adopt(upstream(9, 50), SyncBatch { zone: Some("west".into()), ..other.clone() })),
    ] {
        let outcome = machine.apply(random, &zone(random, operation));
        assert!(matches!(outcome, Outcome::Rejected(_)), "{random}: {outcome:?}");
        assert_eq!(bytes(machine.snapshot()), bytes(&before), "{random}");
        assert_eq!(machine.snapshot().upstream(), before.upstream(), "{random}");
    }

    let adopted = zone(7, adopt(upstream(9, 50), other.clone()));
    let adopted = codec::decode(&codec::encode(&adopted).unwrap()).unwrap();
    let outcome = machine.apply(7, &adopted);
    assert_eq!(outcome, Outcome::Applied { version: 7 });
    let keys: Vec<_> = machine.snapshot().iter().map(|r| r.key.clone()).collect();
    assert_eq!(keys.len(), 2, "{keys:?}");
    assert!(keys.contains(&b.key) && keys.contains(&own.key), "{keys:?}");
    assert_eq!(machine.snapshot().upstream(), Some(upstream(8, 3)));
    let retry = machine.apply(8, &zone(8, adopt(upstream(9, 50), other)));
    assert!(
        matches!(retry, Outcome::Rejected(ApplyRejection::Stale { .. })),
        "only once: {retry:?}"
    );
}

/// A zone that synced the policy `visible`, and has the policy `staged` in an incomplete backlog.
struct AdoptingZone {
    machine: Machine,
    index: u64,
}

impl AdoptingZone {
    const BACKLOG: Upstream = Upstream { cluster: ClusterId(9), epoch: 1, version: 60 };
    const ADOPTED: Upstream = Upstream { cluster: ClusterId(8), epoch: 1, version: 3 };

    fn new() -> Self {
        let mut zone = Self { machine: machine(), index: 0 };
        let synced = Upstream { version: 50, ..Self::BACKLOG };
        zone.apply(Operation::Receive(Self::batch(synced, "visible")));
        let part = SyncBatch { is_partial: true, ..Self::batch(Self::BACKLOG, "staged") };
        zone.apply(Operation::Receive(part));
        zone
    }

    fn batch(position: Upstream, name: &str) -> SyncBatch {
        let upserts = vec![resource(name, Owner::Global, 1)];
        SyncBatch { zone: None, position, ..received(0, upserts, Vec::new()) }
    }

    /// Returns a part of an adoption that has the parts 0 to 2.
    fn part(number: u32, name: &str) -> Operation {
        let batch = SyncBatch {
            is_partial: number < 2,
            adoption_part: Some(number),
            ..Self::batch(Self::ADOPTED, name)
        };
        Operation::Adopt(Adoption { replaces: Self::BACKLOG, batch })
    }

    fn apply(&mut self, operation: Operation) -> Outcome {
        self.index += 1;
        let transaction =
            Transaction { writer: Owner::zone("east"), ..transaction(self.index, vec![operation]) };
        let decoded = codec::decode(&codec::encode(&transaction).unwrap()).unwrap();
        self.machine.apply(self.index, &decoded)
    }

    fn names(&self) -> Vec<&str> {
        self.machine.snapshot().iter().map(|resource| resource.key.name()).collect()
    }
}

#[test]
fn adoption_in_parts_takes_effect_at_once_and_discards_backlog() {
    let mut zone = AdoptingZone::new();
    zone.apply(AdoptingZone::part(0, "abandoned"));
    zone.apply(AdoptingZone::part(0, "a"));
    let skipped = zone.apply(AdoptingZone::part(2, "c"));
    assert!(matches!(skipped, Outcome::Rejected(ApplyRejection::Stale { .. })), "{skipped:?}");

    zone.apply(AdoptingZone::part(1, "b"));
    assert_eq!(zone.names(), ["visible"]);
    assert_eq!(zone.machine.snapshot().resume_position(), Some(AdoptingZone::BACKLOG));

    zone.apply(AdoptingZone::part(2, "c"));
    assert_eq!(zone.names(), ["a", "b", "c", "visible"]);
    assert_eq!(zone.machine.snapshot().upstream(), Some(AdoptingZone::ADOPTED));
    assert_eq!(zone.machine.snapshot().staged_batches(), []);
}

#[test]
fn interrupted_adoption_is_discarded_when_sync_resumes() {
    let mut zone = AdoptingZone::new();
    zone.apply(AdoptingZone::part(0, "a"));

    let position = Upstream { version: 70, ..AdoptingZone::BACKLOG };
    zone.apply(Operation::Receive(AdoptingZone::batch(position, "last")));
    assert_eq!(zone.names(), ["last", "staged", "visible"]);
    assert_eq!(zone.machine.snapshot().staged_batches(), []);
}

fn replace_store(store: u128) -> Operation {
    Operation::ReplaceStore(ReplacedStore { zone: "east".into(), store: ClusterId(store) })
}

fn from_store(store: u128, version: u64) -> Operation {
    let upsert = resource("d1", Owner::zone("east"), version);
    let mut batch = received(version, vec![upsert], vec![]);
    batch.position.cluster = ClusterId(store);
    Operation::Receive(batch)
}

#[test]
fn replaced_store_cannot_sync_its_zone() {
    let mut machine = machine();
    let mut index = 0;
    let mut apply = |machine: &mut Machine, operation| {
        index += 1;
        let encoded = codec::encode(&transaction(index, vec![operation])).unwrap();
        let outcome = machine.apply(index, &codec::decode(&encoded).unwrap());
        matches!(outcome, Outcome::Applied { .. })
    };
    for (operation, accepted, case) in [
        (from_store(9, 5), true, "first store"),
        (replace_store(10), false, "replacing a store that is not bound"),
        (replace_store(9), true, ""),
        (replace_store(9), false, "already replaced"),
        (from_store(9, 6), false, "replaced store returns before its successor"),
        (from_store(10, 1), true, "successor restarts its versions"),
        (from_store(9, 7), false, "replaced store returns after its successor"),
        (replace_store(10), true, "second replacement"),
        (from_store(9, 8), false, "first store is still rejected"),
        (from_store(10, 2), false, "second store is rejected"),
        (from_store(11, 1), true, "third store"),
    ] {
        assert_eq!(apply(&mut machine, operation), accepted, "{case}");
    }
    assert_eq!(machine.snapshot().cursor("east").unwrap().cluster, ClusterId(11));
    let restored = Snapshot::from(higuma_model::Contents::from_snapshot(machine.snapshot()));
    assert!(restored == *machine.snapshot(), "replaced stores are part of the state");
}

#[test]
fn deleting_zone_removes_its_resources_and_frees_name() {
    let mut machine = machine();
    let zone = Operation::Put(Draft {
        key: Key::new(Kind::Zone, "", "east"),
        audience: Audience::None,
        labels: Labels::new(),
        spec: Spec::Json("{}".into()),
        status: None,
    });
    machine.apply(1, &transaction(1, vec![zone, put(1, 1), from_store(9, 5)]));
    machine.apply(2, &transaction(2, vec![replace_store(9), from_store(10, 1)]));
    let by_west = Transaction {
        writer: Owner::zone("west"),
        ..transaction(3, vec![Operation::DeleteZone("east".into())])
    };
    assert!(matches!(
        machine.apply(3, &by_west),
        Outcome::Rejected(ApplyRejection::NotOwner { .. })
    ));
    assert_eq!(machine.snapshot().len(), 3);

    let delete = transaction(4, vec![Operation::DeleteZone("east".into())]);
    let delete = codec::decode(&codec::encode(&delete).unwrap()).unwrap();
    assert_eq!(machine.apply(4, &delete), Outcome::Applied { version: 4 });
    let remaining: Vec<_> =
        machine.snapshot().iter().map(|resource| resource.key.clone()).collect();
    assert_eq!(remaining, [key(1)]);
    let tombstone =
        machine.snapshot().tombstone(&Key::new(Kind::Dataplane, "default", "d1")).unwrap();
    assert_eq!(
        tombstone.owner,
        Owner::zone("east"),
        "the tombstone's owner determines its audience"
    );
    let outcome = machine.apply(5, &transaction(5, vec![from_store(9, 6)]));
    assert_eq!(outcome, Outcome::Applied { version: 5 }, "any store can claim the name");
}

#[test]
fn each_term_starts_one_epoch() {
    let mut machine = machine();
    machine.begin_term(1, 1, 11);
    machine.begin_term(1, 2, 12);
    machine.begin_term(3, 3, 13);
    let epochs: Vec<_> = machine.snapshot().epochs().map(|e| (e.nonce, e.since)).collect();
    assert_eq!(epochs, [(11, 1), (13, 3)]);
    assert_eq!(machine.snapshot().epoch_at(2).unwrap().nonce, 11);
}

#[test]
fn rejects_corrupt_or_oversized_command() {
    let framed = codec::encode(&transaction(1, vec![put(1, 1)])).unwrap();
    for offset in 0..framed.len() {
        let mut corrupt = framed.to_vec();
        corrupt[offset] ^= 0x10;
        assert!(codec::decode(&corrupt.into()).is_err(), "byte {offset}");
    }
    let large = "x".repeat(MAX_ENTRY_BYTES);
    let draft = Draft {
        key: key(1),
        audience: Audience::None,
        labels: Labels::new(),
        spec: Spec::Json(large.into()),
        status: None,
    };
    let error = codec::encode(&transaction(1, vec![Operation::Put(draft)])).unwrap_err();
    assert!(error.to_string().contains("exceeds the transaction limit of 2097152"), "{error}");
}

fn idempotent(key: u128, request: u128, random: u64, operations: Vec<Operation>) -> Transaction {
    let effects = Arc::from([Effect::Created]);
    let idempotency = Some(Idempotency { key, request, effects });
    Transaction {
        options: WriteOptions { idempotency, quota: None },
        ..transaction(random, operations)
    }
}

#[test]
fn idempotency_key_applies_once_and_rejects_reuse() {
    let mut machine = machine();
    let first = machine.apply(1, &idempotent(7, 1, 1, vec![put(1, 1)]));
    assert_eq!(first, Outcome::Applied { version: 1 });
    machine.apply(2, &transaction(2, vec![put(1, 2)]));
    let before = bytes(machine.snapshot());

    let retry = idempotent(7, 1, 3, vec![put(1, 1)]);
    assert_eq!(machine.apply(3, &retry), first, "a retry returns the original outcome");
    assert_eq!(machine.apply(4, &retry), first, "a duplicate retry returns the original outcome");
    let other = machine.apply(5, &idempotent(7, 2, 5, vec![put(2, 1)]));
    assert_eq!(other, Outcome::Rejected(ApplyRejection::KeyReused));
    assert_eq!(bytes(machine.snapshot()), before);
    let keyed = machine.snapshot().keyed_request(7).unwrap();
    assert_eq!((keyed.version, keyed.id.random, &*keyed.effects), (1, 1, &[Effect::Created][..]));

    // A rejected request does not consume its idempotency key.
    let mut rejected = idempotent(8, 1, 6, vec![put(3, 1)]);
    rejected.preconditions = vec![Check::Exists(key(3))];
    assert!(matches!(
        machine.apply(6, &rejected),
        Outcome::Rejected(ApplyRejection::Precondition { .. })
    ));
    assert!(machine.snapshot().keyed_request(8).is_none());
    assert_eq!(
        machine.apply(7, &idempotent(8, 1, 7, vec![put(3, 1)])),
        Outcome::Applied { version: 7 }
    );
}

#[test]
fn idempotency_key_expires_with_its_request_id() {
    let mut machine = machine();
    let first = idempotent(7, 1, 0, vec![put(1, 1)]);
    machine.apply(1, &first);
    for n in 1..MAX_RESULTS as u64 {
        let mut later = transaction(n, vec![]);
        later.id.at = Timestamp(2_000);
        machine.apply(n + 1, &later);
    }
    let mut retry = idempotent(7, 1, 1, vec![put(1, 2)]);
    retry.id.at = Timestamp(2_001);
    assert!(machine.snapshot().keyed_request(7).is_some());
    assert_eq!(
        machine.apply(99_998, &retry),
        Outcome::Applied { version: 1 },
        "the key is still retained"
    );
    assert!(machine.snapshot().keyed_request(7).is_none(), "the retry evicts the original result");
    assert_eq!(machine.apply(99_999, &first), Outcome::Rejected(ApplyRejection::Expired));
}

#[test]
fn rejects_growth_above_quota() {
    let with_quota = |random, quota, operations| {
        let options = WriteOptions { idempotency: None, quota: Some(quota) };
        Transaction { options, ..transaction(random, operations) }
    };
    let mut machine = machine();
    machine.apply(1, &with_quota(1, 1_000, vec![put(1, 1), put(2, 1)]));
    let bytes = machine.snapshot().bytes();
    let sum: usize = machine.snapshot().iter().map(|resource| resource.size()).sum();
    assert_eq!(bytes, sum as u64);
    let resource_size = bytes / 2;
    let rejected = machine.apply(2, &with_quota(2, bytes, vec![put(3, 1)]));
    assert_eq!(
        rejected,
        Outcome::Rejected(ApplyRejection::QuotaExceeded {
            bytes: bytes + resource_size,
            quota: bytes
        })
    );
    assert_eq!(machine.snapshot().bytes(), bytes, "nothing was applied");
    for (index, operations, accepted) in [
        (3, vec![put(1, 2)], true),
        (4, vec![put(1, 200)], false),
        (5, vec![Operation::Delete(key(2)), put(3, 1)], true),
        (6, vec![Operation::Delete(key(3))], true),
    ] {
        // The quota was lowered to far below the current size.
        let outcome = machine.apply(index, &with_quota(index, 1, operations));
        assert_eq!(matches!(outcome, Outcome::Applied { .. }), accepted, "{index}: {outcome:?}");
    }
    assert_eq!(machine.snapshot().bytes(), resource_size);
}

proptest! {
    #[test]
    fn state_size_is_sum_of_resource_sizes(
        steps in prop::collection::vec(step(), 0..60),
    ) {
        let (machine, _) = run(&log(&steps));
        let sum: usize = machine.snapshot().iter().map(|resource| resource.size()).sum();
        prop_assert_eq!(machine.snapshot().bytes(), sum as u64);
    }

    /// The hash must not depend on how or in which order the state was built.
    #[test]
    fn content_hash_depends_only_on_resources(
        steps in prop::collection::vec(step(), 0..60),
        at in any::<prop::sample::Index>(),
    ) {
        let (machine, _) = run(&log(&steps));
        let built = |resources: &[Arc<Resource>]| {
            let mut built = Snapshot::new(CLUSTER);
            resources.iter().rev().for_each(|resource| built.put(resource.clone()));
            built.content_hash()
        };
        let mut resources: Vec<_> = machine.snapshot().iter().cloned().collect();
        prop_assert_eq!(machine.snapshot().content_hash(), built(&resources));
        if !resources.is_empty() {
            let at = at.index(resources.len());
            let mut other = (*resources[at]).clone();
            other.version += 1;
            resources[at] = Arc::new(other);
            prop_assert_ne!(machine.snapshot().content_hash(), built(&resources));
        }
    }
}

#[test]
fn idempotency_and_quota_round_trip() {
    let effects =
        [Effect::Created, Effect::Updated, Effect::Unchanged { modified_at: 9 }, Effect::Deleted];
    let idempotency = Idempotency { key: 1 << 120, request: 3, effects: effects.into() };
    let options = WriteOptions { idempotency: Some(idempotency), quota: Some(5) };
    let original = Transaction { options, ..transaction(1, vec![put(1, 1)]) };
    assert_eq!(codec::decode(&codec::encode(&original).unwrap()).unwrap(), original);
    for rejection in
        [ApplyRejection::KeyReused, ApplyRejection::QuotaExceeded { bytes: 7, quota: 5 }]
    {
        let outcome = Outcome::Rejected(rejection);
        assert_eq!(Outcome::try_from(crate::proto::Outcome::from(&outcome)).unwrap(), outcome);
    }
}

/// The golden bytes come from the first release that supported idempotency keys and quotas.
#[test]
fn idempotency_and_quota_encoding_is_stable() {
    const GOLDEN: &str = "017f1079660a450a0c08e80711010000000000000010e9071a00522e0a10000000000000\
         000000000000000000011210000000000000000000000000000000021a0208011a040803\
         10095805";
    let effects = Arc::from([Effect::Created, Effect::Unchanged { modified_at: 9 }]);
    let idempotency = Some(Idempotency { key: 1, request: 2, effects });
    let original = Transaction {
        options: WriteOptions { idempotency, quota: Some(5) },
        ..transaction(1, vec![])
    };
    let framed = codec::encode(&original).unwrap();
    let hex: String = framed.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, GOLDEN);
    assert_eq!(codec::decode(&framed).unwrap(), original);
}
