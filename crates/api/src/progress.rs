//! `/_progress` and `/_credentials`: what the zones report.

use std::collections::BTreeMap;

schemas! {
    /// The progress of each zone, or the reason it is unknown.
    pub struct Propagation {
        /// The latest version.
        pub version: u64,
        pub zones: BTreeMap<String, ZoneProgress>,
        pub unreported: BTreeMap<String, UnreportedZone>,
    }

    pub struct UnreportedZone {
        pub online: bool,
        /// Whether the zone is not expected to receive changes.
        pub excluded: bool,
        pub reason: String,
    }

    /// Delivery progress of a zone, in versions of the global.
    #[derive(Default, Eq)]
    pub struct ZoneProgress {
        /// The zone's control plane has every change up to here, except `rejected`.
        pub received: u64,
        /// Every change up to here is in effect at every registered proxy. 0 while a proxy is silent or a
        /// change is pending.
        pub version: u64,
        /// Like `version`, over the connected proxies only.
        pub connected_version: u64,
        /// Like `connected_version`, in versions of the zone's own store. Set only by a zone that has a global.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub local_version: Option<u64>,
        /// Registered proxies without a stream. Their configuration is unknown.
        pub silent: u32,
        /// The proxies most recently removed while silent, as `NAME of mesh MESH`, or `NAME` for an ingress.
        pub removed: Vec<String>,
        /// Describes a change that the zone has received but that is not in effect yet.
        pub pending: Option<String>,
        /// Describes the resources that the zone received but rejects. Set only by a global.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub rejected: Option<String>,
        /// Empty if the zone runs an older release.
        pub replicas: Vec<ReplicaProgress>,
        /// Proxies whose streams are open.
        pub proxies: u32,
        /// Connected proxies that have not applied `received` yet.
        pub behind: u32,
        /// The proxies furthest behind, and others with faults. The reporter limits the length.
        pub laggards: Vec<Laggard>,
        /// Age of this report.
        pub age_ms: u64,
        /// Whether no later write affects the zone's proxies.
        pub up_to_date: bool,
        /// The reason the zone is fenced, if it is.
        pub fenced: Option<String>,
        /// The number of updates that the zone acknowledged on its stream, and the time of the last one in
        /// Unix milliseconds. Set only by a global.
        #[serde(skip)]
        pub updates: (u64, i64),
    }

    /// A replica of a zone's control plane.
    #[derive(Default, Eq)]
    pub struct ReplicaProgress {
        pub id: u64,
        /// Whether the reporting replica cannot reach this one.
        pub silent: bool,
        /// The version up to which this replica has received every change.
        pub received: u64,
        /// Whether its resources from the global match the reporting replica's.
        pub in_sync: bool,
    }

    /// A proxy that has not confirmed the latest version, or that has a fault.
    #[derive(Default, Eq)]
    pub struct Laggard {
        pub mesh: String,
        /// The proxy's name in its zone.
        pub name: String,
        pub version: u64,
        /// The fault; empty if the proxy is only slow.
        pub reason: String,
    }

    /// The credentials that expire soon, have expired, or were rejected.
    pub struct Notices {
        pub items: Vec<Notice>,
    }

    /// A problem with a credential. Fields that do not apply are empty.
    #[derive(Default, Eq)]
    pub struct Notice {
        /// The zone that reported it.
        pub zone: String,
        /// The mesh. For a proxy, it is empty for an ingress and `ZoneEgress` for an egress.
        pub mesh: String,
        pub proxy: String,
        pub message: String,
        /// Whether the proxy cannot connect with this credential.
        pub rejected: bool,
    }
}
