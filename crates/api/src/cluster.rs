//! `/_cluster`: the Raft cluster of a control plane.

schemas! {
    /// The status that each member reports.
    pub struct Cluster {
        pub cluster_id: String,
        /// The node that answered.
        pub node: u64,
        pub leader: Option<u64>,
        pub term: u64,
        pub version: u64,
        pub epoch: String,
        /// The format version that all members support.
        pub cluster_version: u32,
        /// How many more voters can fail without stopping writes, as the leader sees it. Null if
        /// writes fail now.
        pub failure_tolerance: Option<u32>,
        pub members: Vec<Member>,
        pub secrets: Secrets,
        pub diverged: Vec<Divergence>,
    }

    pub struct Member {
        pub id: u64,
        /// `HOST:PORT` of its Raft endpoint.
        pub address: String,
        pub votes: bool,
        pub role: MemberRole,
        /// Absent if the member is unreachable.
        #[serde(flatten)]
        pub state: Option<MemberState>,
        /// Why it is unreachable.
        pub error: Option<String>,
        /// The recent round trip of the leader's heartbeats, in milliseconds.
        pub round_trip_ms: Option<f64>,
        /// The duration of its latest log sync, in milliseconds.
        pub sync_ms: Option<f64>,
        /// Why it cannot help to commit a write or to elect a leader, as the leader sees it.
        pub problem: Option<String>,
    }

    #[derive(Copy, Eq)]
    pub enum MemberRole {
        Leader,
        Follower,
        Learner,
        Unreachable,
    }

    pub struct MemberState {
        pub term: u64,
        pub version: u64,
        pub epoch: String,
        /// Log entries that it has not applied.
        pub lag: u64,
        pub resources: u64,
        /// A hash of all resources, in hexadecimal.
        pub hash: Option<String>,
        pub snapshot: Option<SnapshotFile>,
        pub disk: Disk,
        /// The IDs of the keys with which it can decrypt secrets.
        pub secrets_keys: Vec<String>,
        pub former_secrets: FormerSecrets,
        pub supports: SupportedVersions,
    }

    pub struct SnapshotFile {
        pub version: u64,
        pub bytes: u64,
    }

    pub struct Disk {
        /// In bytes.
        pub free: u64,
        pub low: bool,
    }

    /// Whether files still hold secrets that are unencrypted, or encrypted with an earlier key.
    pub struct FormerSecrets {
        pub log: bool,
        pub snapshots: bool,
    }

    /// The range of cluster versions that a binary supports.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub struct SupportedVersions {
        pub oldest: u32,
        pub newest: u32,
    }

    pub struct Secrets {
        /// The ID of the encryption key, if secrets are encrypted.
        pub key: Option<String>,
        pub number: usize,
        /// The number that are not stored with that key.
        pub otherwise: usize,
    }

    /// Members that have different contents at the same version.
    pub struct Divergence {
        pub version: u64,
        pub members: Vec<u64>,
    }

    #[serde(deny_unknown_fields)]
    pub struct TransferRequest {
        /// The new leader; by default the most up-to-date node.
        pub to: Option<u64>,
    }

    #[serde(deny_unknown_fields)]
    pub struct AddRequest {
        pub id: u64,
        /// `HOST:PORT` of its Raft endpoint.
        pub address: String,
        /// The member to replace, whose address the new node may reuse.
        pub replaces: Option<u64>,
    }

    #[serde(deny_unknown_fields)]
    pub struct PromoteRequest {
        /// The member to remove in the same change.
        pub replaces: Option<u64>,
    }

    #[serde(deny_unknown_fields)]
    pub struct EmptyRequest {}
}
