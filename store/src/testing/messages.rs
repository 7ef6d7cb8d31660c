//! Samples of each peer message, as sent in a cluster that was never upgraded.

use std::sync::Arc;

use bytes::Bytes;
use higuma_model::{
    Adoption, ApplyRejection, Audience, Check, ClusterId, Draft, Effect, Idempotency, Key, Kind,
    Labels, Operation, Origin, Outcome, Owner, RequestId, Resource, SecretBytes, Spec, SyncBatch,
    Timestamp, Transaction, Upstream, WriteOptions,
};
use openraft::impls::leader_id_std::LeaderId;
use prost::Message;

use crate::codec::{cluster_bytes, encode_compact, encode_with_origin};
use crate::proto;
use crate::raft::types::{Command, Entry, MembershipConfig, Payload, Peer, Vote};
use crate::raft::wire::log_id;

/// Returns the name and encoding of every sample.
pub(super) fn all() -> Vec<(&'static str, Vec<u8>)> {
    let mut all = entries();
    all.extend(raft());
    all.extend(store());
    all
}

/// Returns whether a message re-encodes to the same bytes, which fails if it has fields that this
/// binary does not know.
pub(super) fn round_trips(name: &str, bytes: &[u8]) -> bool {
    fn reencodes<M: Message + Default>(bytes: &[u8]) -> bool {
        M::decode(bytes).is_ok_and(|message| message.encode_to_vec() == bytes)
    }
    let message = name.split(' ').next().unwrap_or_default();
    match message {
        "HelloRequest" => reencodes::<proto::HelloRequest>(bytes),
        "HelloReply" => reencodes::<proto::HelloReply>(bytes),
        "FormRequest" => reencodes::<proto::FormRequest>(bytes),
        "AppendRequest" => reencodes::<proto::AppendRequest>(bytes),
        "AppendReply" => reencodes::<proto::AppendReply>(bytes),
        "VoteRequest" => reencodes::<proto::VoteRequest>(bytes),
        "VoteReply" => reencodes::<proto::VoteReply>(bytes),
        "TransferLeaderRequest" => reencodes::<proto::TransferLeaderRequest>(bytes),
        "TransferLeaderReply" => reencodes::<proto::TransferLeaderReply>(bytes),
        "SnapshotOffer" => reencodes::<proto::SnapshotOffer>(bytes),
        "SnapshotWanted" => reencodes::<proto::SnapshotWanted>(bytes),
        "SnapshotChunk" => reencodes::<proto::SnapshotChunk>(bytes),
        "SnapshotReply" => reencodes::<proto::SnapshotReply>(bytes),
        "ProposeRequest" => reencodes::<proto::ProposeRequest>(bytes),
        "ProposeReply" => reencodes::<proto::ProposeReply>(bytes),
        "ReadIndexReply" => reencodes::<proto::ReadIndexReply>(bytes),
        "StatusReply" => reencodes::<proto::StatusReply>(bytes),
        "AdministerRequest" => reencodes::<proto::AdministerRequest>(bytes),
        "AdministerReply" => reencodes::<proto::AdministerReply>(bytes),
        _ => false,
    }
}

const CLUSTER: ClusterId = ClusterId(7);

fn message(name: &'static str, message: &impl Message) -> (&'static str, Vec<u8>) {
    (name, message.encode_to_vec())
}

fn vote(committed: bool) -> Vote {
    let leader_id = LeaderId { term: 4, voted_for: 2 };
    Vote { leader_id, committed }
}

fn upstream(version: u64) -> Upstream {
    Upstream { cluster: ClusterId(9), epoch: 5, version }
}

fn draft(kind: Kind, name: &str, spec: Spec) -> Draft {
    Draft {
        key: Key::new(kind, "default", name),
        audience: Audience::AllExcept(Owner::zone("east")),
        labels: Labels::from([("team".to_owned(), "web".to_owned())]),
        spec,
        status: Some("{\"ok\":true}".into()),
    }
}

fn received(zone: Option<&str>) -> SyncBatch {
    let Draft { key, audience, labels, spec, status } =
        draft(Kind::Dataplane, "web-1", Spec::Json("{}".into()));
    let upsert = Resource {
        key,
        owner: Owner::zone("east"),
        version: 17,
        modified_at: 0,
        created: Timestamp(1),
        modified: Timestamp(2),
        audience,
        labels,
        spec,
        status,
    };
    SyncBatch {
        zone: zone.map(Into::into),
        position: upstream(17),
        base_version: Some(16),
        upserts: vec![upsert],
        removed: vec![Key::new(Kind::Dataplane, "default", "web-2")],
        is_partial: false,
        adoption_part: None,
    }
}

/// Returns a sample command with checks, operations and an origin.
fn command() -> Bytes {
    let key = Key::new(Kind::TrafficPermission, "default", "web-to-api");
    let id = RequestId { at: Timestamp(1_000), random: 11 };
    let adopted = Adoption { replaces: upstream(16), batch: received(None) };
    let transaction = Transaction {
        id,
        at: Timestamp(1_001),
        writer: Owner::Global,
        preconditions: vec![Check::Unchanged { key: key.clone(), modified_at: 12 }],
        checks: vec![
            Check::Absent(key.clone()),
            Check::Exists(Key::mesh_resource("default")),
            Check::Empty { kind: Kind::Dataplane, mesh: "default".into() },
        ],
        operations: vec![
            Operation::Put(draft(Kind::TrafficRoute, "split", Spec::Json("{}".into()))),
            Operation::Put(draft(Kind::Secret, "ca", Spec::Secret(SecretBytes::plain(b"s")))),
            Operation::Delete(key),
            Operation::DeleteMesh("old".into()),
            Operation::Receive(received(Some("east"))),
            Operation::Adopt(adopted),
        ],
        options: WriteOptions {
            idempotency: Some(Idempotency {
                key: 77,
                request: 78,
                effects: Arc::new([Effect::Created, Effect::Unchanged { modified_at: 7 }]),
            }),
            quota: Some(512 << 20),
        },
    };
    let text = |text: &str| Some(text.into());
    let origin =
        Origin { actor: text("ann"), address: text("10.0.0.9"), node: 2, reason: text("a split") };
    encode_with_origin(&transaction, &origin).expect("invariant: the transaction fits in an entry")
}

fn entries() -> Vec<(&'static str, Vec<u8>)> {
    let compact = encode_compact(41).expect("invariant: the command fits in an entry");
    let members = [1, 2, 3, 4].map(|id| (id, Peer { address: format!("10.0.0.{id}:5684") }));
    let voters = [[1, 2, 3].into(), [2, 3, 4].into()];
    let membership =
        MembershipConfig::new(voters.into(), std::collections::BTreeMap::from(members));
    let payloads = [
        Payload::Blank { nonce: 12 },
        Payload::Command(Command(command())),
        Payload::Command(Command(compact)),
        Payload::Membership(membership.expect("invariant: all voters are members")),
    ];
    let entries = (40..).zip(payloads);
    let entries = entries.map(|(index, payload)| Entry { log_id: log_id(4, index), payload });
    let append = proto::AppendRequest {
        vote: Some(vote(true).into()),
        previous: Some(log_id(3, 39).into()),
        entries: entries.map(|entry| (&entry).into()).collect(),
        committed: Some(log_id(3, 38).into()),
    };
    vec![message("AppendRequest", &append)]
}

fn raft() -> Vec<(&'static str, Vec<u8>)> {
    use proto::append_reply::{Partial, Result as Append};
    let last = Some(log_id(4, 43).into());
    let append = |result| proto::AppendReply { result: Some(result), sync_micros: 0 };
    let local_vote = Some(vote(false).into());
    let offer =
        proto::SnapshotOffer { vote: local_vote, last, digest: vec![8; 32].into(), bytes: 1 << 20 };
    let vote_request =
        proto::VoteRequest { vote: local_vote, last, leadership_transfer: true, pre_vote: true };
    let chunk = proto::SnapshotChunk {
        offer: Some(offer.clone()),
        offset: 256 << 10,
        crc: 5,
        data: (&b"data"[..]).into(),
    };
    vec![
        message("AppendReply success", &append(Append::Success(true))),
        message("AppendReply partial", &append(Append::Partial(Partial { last }))),
        message("AppendReply conflict", &append(Append::Conflict(true))),
        message("AppendReply higher", &append(Append::HigherVote(vote(true).into()))),
        message("VoteRequest", &vote_request),
        message("VoteReply", &proto::VoteReply { vote: local_vote, granted: true, last }),
        message(
            "TransferLeaderRequest",
            &proto::TransferLeaderRequest { from: local_vote, to: 3, last },
        ),
        message(
            "TransferLeaderReply",
            &proto::TransferLeaderReply { accepted: false, error: "behind".to_owned() },
        ),
        message("SnapshotOffer", &offer),
        message("SnapshotWanted", &proto::SnapshotWanted { offset: 256 << 10 }),
        message("SnapshotChunk", &chunk),
        message("SnapshotReply", &proto::SnapshotReply { vote: local_vote }),
    ]
}

fn store() -> Vec<(&'static str, Vec<u8>)> {
    use proto::administer_reply::Result as Done;
    use proto::administer_request::{Learner, Operation as Admin, Promotion};
    use proto::propose_reply::{Applied, Result as Proposed};
    let cluster = cluster_bytes(CLUSTER);
    let hello = proto::HelloReply {
        node: 2,
        cluster: cluster.clone(),
        formed: true,
        joining: true,
        ..Default::default()
    };
    let propose_reply = |result| proto::ProposeReply { result: Some(result) };
    let outcome = |outcome: Outcome| {
        propose_reply(Proposed::Applied(Applied { outcome: Some((&outcome).into()), index: 43 }))
    };
    let key = Key::mesh_resource("default");
    let rejected = |rejection| outcome(Outcome::Rejected(rejection));
    let admin = |admin| proto::AdministerRequest { operation: Some(admin) };
    let admin_reply = |result| proto::AdministerReply { result: Some(result), voters: Vec::new() };
    let address = "10.0.0.4:5684".to_owned();
    let index = proto::read_index_reply::Result::Index(43);
    vec![
        message("HelloRequest", &proto::HelloRequest { from: 1 }),
        message("HelloReply", &hello),
        message("FormRequest", &proto::FormRequest { from: 1, cluster }),
        message("ProposeRequest", &proto::ProposeRequest { command: command() }),
        message("ProposeReply done", &outcome(Outcome::Applied { version: 43 })),
        message(
            "ProposeReply demand",
            &rejected(ApplyRejection::Precondition { key, current: Some(3) }),
        ),
        message(
            "ProposeReply full",
            &rejected(ApplyRejection::QuotaExceeded { bytes: 9, quota: 8 }),
        ),
        message("ProposeReply busy", &propose_reply(Proposed::Busy("full".to_owned()))),
        message("ReadIndexReply", &proto::ReadIndexReply { result: Some(index) }),
        message("StatusReply", &status()),
        message("AdministerRequest transfer", &admin(Admin::TransferLeader(3))),
        message(
            "AdministerRequest add",
            &admin(Admin::AddLearner(Learner { id: 4, address, replaces: 3 })),
        ),
        message(
            "AdministerRequest promote",
            &admin(Admin::Promote(Promotion { id: 4, replaces: 3 })),
        ),
        message("AdministerRequest remove", &admin(Admin::Remove(3))),
        message("AdministerReply done", &admin_reply(Done::Done(3))),
        message("AdministerReply refused", &admin_reply(Done::Rejected("no".to_owned()))),
    ]
}

fn status() -> proto::StatusReply {
    proto::StatusReply {
        node: 2,
        term: 4,
        leader: 1,
        last_index: 43,
        applied_index: 42,
        version: 41,
        epoch: 12,
        resources: 5,
        content: vec![1; 16].into(),
        snapshot_index: 30,
        purged_index: 20,
        disk_free: 31 << 30,
        disk_low: true,
        newest_supported: 2,
        oldest_supported: 0,
        snapshot_version: 29,
        snapshot_bytes: 812,
        // Defaults for a cluster without secrets encryption.
        ..proto::StatusReply::default()
    }
}
