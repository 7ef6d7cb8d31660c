//! Protobuf conversions for the openraft types that are stored or sent.

use std::collections::{BTreeMap, BTreeSet};

use higuma_model::Outcome;
use openraft::alias::{SnapshotMetaOf, StoredMembershipOf};
use openraft::entry::RaftEntry;
use openraft::impls::leader_id_std::LeaderId;
use openraft::vote::RaftLeaderId;

use super::node::ProposalResult;
use super::types::{Command, Entry, LogId, MembershipConfig, NodeId, Payload, Peer, Types, Vote};
use crate::proto;
use crate::snapshot::SnapshotPosition;

/// A message with a missing or invalid field.
#[derive(Debug, thiserror::Error)]
#[error("malformed {0}")]
pub struct MalformedMessage(pub(crate) &'static str);

pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    // A committed leader ID consists of the term only, so the node ID is discarded.
    LogId::new(LeaderId::<u64, NodeId>::new(term, 0).to_committed(), index)
}

impl From<LogId> for proto::LogId {
    fn from(id: LogId) -> Self {
        Self { term: id.leader_id.term, index: id.index }
    }
}

impl From<proto::LogId> for LogId {
    fn from(id: proto::LogId) -> Self {
        log_id(id.term, id.index)
    }
}

impl From<Vote> for proto::Vote {
    fn from(vote: Vote) -> Self {
        let LeaderId { term, voted_for } = vote.leader_id;
        Self { term, candidate: voted_for, committed: vote.committed }
    }
}

impl From<proto::Vote> for Vote {
    fn from(vote: proto::Vote) -> Self {
        if vote.committed {
            Self::new_committed(vote.term, vote.candidate)
        } else {
            Self::new(vote.term, vote.candidate)
        }
    }
}

impl From<&MembershipConfig> for proto::Membership {
    fn from(membership: &MembershipConfig) -> Self {
        let configs = membership.get_joint_config().iter();
        let configs =
            configs.map(|ids| proto::membership::Voters { id: ids.iter().copied().collect() });
        let members = membership.nodes();
        let members = members
            .map(|(id, peer)| proto::membership::Member { id: *id, address: peer.address.clone() });
        Self { configs: configs.collect(), members: members.collect(), highest: 0 }
    }
}

impl TryFrom<proto::Membership> for MembershipConfig {
    type Error = MalformedMessage;

    fn try_from(membership: proto::Membership) -> Result<Self, MalformedMessage> {
        let configs: Vec<BTreeSet<NodeId>> =
            membership.configs.into_iter().map(|voters| voters.id.into_iter().collect()).collect();
        let members: BTreeMap<NodeId, Peer> =
            membership.members.into_iter().map(|m| (m.id, Peer { address: m.address })).collect();
        Self::new(configs, members).map_err(|_| MalformedMessage("membership"))
    }
}

impl From<&Entry> for proto::Entry {
    fn from(entry: &Entry) -> Self {
        use proto::entry::Payload as Wire;
        let payload = match &entry.payload {
            Payload::Blank { nonce } => Wire::Blank(proto::Blank { nonce: *nonce }),
            Payload::Command(command) => Wire::Command(command.0.clone()),
            Payload::Membership(membership) => Wire::Membership(membership.into()),
        };
        Self { id: Some(entry.log_id.into()), payload: Some(payload) }
    }
}

/// Converts an entry read from disk or a peer. A `TryFrom` impl for openraft's generic entry would
/// overlap with the standard library's blanket impl.
pub(crate) fn decode_entry(entry: proto::Entry) -> Result<Entry, MalformedMessage> {
    use proto::entry::Payload as Wire;
    let payload = match entry.payload.ok_or(MalformedMessage("entry without payload"))? {
        Wire::Blank(blank) => Payload::Blank { nonce: blank.nonce },
        Wire::Command(bytes) => Payload::Command(Command(bytes)),
        Wire::Membership(membership) => Payload::Membership(membership.try_into()?),
    };
    Ok(Entry::new(entry.id.ok_or(MalformedMessage("entry without id"))?.into(), payload))
}

/// Returns the log position and membership to store in a snapshot file.
pub(crate) fn snapshot_position(
    last: LogId,
    membership: &StoredMembershipOf<Types>,
    highest: NodeId,
) -> SnapshotPosition {
    let membership_at = (*membership.log_id()).map(Into::into);
    let membership = proto::Membership { highest, ..membership.membership().into() };
    SnapshotPosition { last: last.into(), membership_at, membership }
}

pub(crate) fn snapshot_meta(
    position: SnapshotPosition,
) -> Result<SnapshotMetaOf<Types>, MalformedMessage> {
    let SnapshotPosition { last, membership_at, membership } = position;
    let membership = membership.try_into()?;
    let membership_id = membership_at.map(LogId::from);
    Ok(SnapshotMetaOf::<Types> {
        last_log_id: Some(last.into()),
        last_membership: StoredMembershipOf::<Types>::new(membership_id, membership),
    })
}

impl From<ProposalResult> for proto::ProposeReply {
    fn from(proposal: ProposalResult) -> Self {
        use proto::propose_reply::{Applied, Result as Wire};
        let result = match proposal {
            ProposalResult::Applied { index, outcome } => {
                Wire::Applied(Applied { outcome: Some((&outcome).into()), index })
            }
            ProposalResult::NotLeader(leader) => Wire::Leader(leader.unwrap_or_default()),
            ProposalResult::Busy(reason) => Wire::Busy(reason),
            ProposalResult::Unknown(reason) => Wire::Unknown(reason),
        };
        Self { result: Some(result) }
    }
}

impl From<proto::ProposeReply> for ProposalResult {
    fn from(reply: proto::ProposeReply) -> Self {
        use proto::propose_reply::Result as Wire;
        match reply.result {
            Some(Wire::Applied(applied)) => match applied.outcome.map(Outcome::try_from) {
                Some(Ok(outcome)) => Self::Applied { index: applied.index, outcome },
                _ => Self::Unknown("unrecognized response from the leader".to_owned()),
            },
            Some(Wire::Leader(leader)) => Self::NotLeader(Some(leader).filter(|id| *id != 0)),
            Some(Wire::Busy(reason)) => Self::Busy(reason),
            Some(Wire::Unknown(reason)) => Self::Unknown(reason),
            None => Self::Unknown("unrecognized response from the leader".to_owned()),
        }
    }
}
