//! The store's openraft type configuration.
#![expect(unreachable_pub, reason = "these types appear in impls of public traits")]

use std::fmt;

use bytes::Bytes;
use openraft::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::entry::RaftPayload;
use openraft::impls::leader_id_std::LeaderId;
use openraft::vote::RaftLeaderId;

pub type NodeId = u64;
pub type LogId = LogIdOf<Types>;
pub type Vote = VoteOf<Types>;
pub type Entry = EntryOf<Types>;
pub type MembershipConfig = openraft::Membership<NodeId, Peer>;

openraft::declare_raft_types!(
    /// The openraft type configuration: one leader per term, and commands as framed bytes.
    pub Types:
        D = Command,
        R = Reply,
        NodeId = u64,
        Node = Peer,
        Term = u64,
        LeaderId = LeaderId<u64, u64>,
        Payload = Payload,
        Entry = openraft::impls::Entry<<LeaderId<u64, u64> as RaftLeaderId>::Committed, Payload>,
);

/// The address of a member's Raft endpoint, as `host:port`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peer {
    pub address: String,
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

/// A framed command, encoded once by the proposer and decoded when it is applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Command(pub Bytes);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} bytes", self.0.len())
    }
}

/// The result of applying an entry. `None` for blank and membership entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply(pub Option<higuma_model::Outcome>);

/// The payload of an entry. The first blank entry of a term starts an epoch, and its nonce
/// distinguishes divergent histories that have the same version numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Payload {
    Blank { nonce: u64 },
    Command(Command),
    Membership(MembershipConfig),
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Blank { nonce } => write!(f, "blank {nonce:016x}"),
            Self::Command(command) => write!(f, "{command}"),
            Self::Membership(membership) => write!(f, "membership {membership}"),
        }
    }
}

impl RaftPayload for Payload {
    type D = Command;
    type Membership = MembershipConfig;

    fn blank() -> Self {
        let nonce = getrandom::u64().expect("invariant: the OS random source is available");
        Self::Blank { nonce }
    }

    fn with_normal(self, data: Command) -> Self {
        Self::Command(data)
    }

    fn with_membership(self, membership: MembershipConfig) -> Self {
        Self::Membership(membership)
    }

    fn get_membership(&self) -> Option<MembershipConfig> {
        match self {
            Self::Membership(membership) => Some(membership.clone()),
            _ => None,
        }
    }

    fn normal(data: Command) -> Self {
        Self::Command(data)
    }

    fn membership(membership: MembershipConfig) -> Self {
        Self::Membership(membership)
    }
}
