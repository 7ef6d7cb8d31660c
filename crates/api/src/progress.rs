//! `/_progress` and `/_credentials`: what the zones report.

use std::collections::BTreeMap;
use std::fmt;

schemas! {
    /// The progress of each zone, or the reason it is unknown.
    pub struct Propagation {
        /// The latest version.
        pub version: u64,
        pub zones: BTreeMap<String, ZoneProgress>,
        pub unreported: BTreeMap<String, UnreportedZone>,
        /// The meshes of each zone that may not serve all.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub served_meshes: BTreeMap<String, Vec<String>>,
        /// The meshes with Secrets that a later version will send to the zones. Set only if a zone skips an
        /// external service.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub pending_secrets: Vec<String>,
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
        /// The version that is in effect in each mesh, whatever holds up the others. It counts like
        /// `localVersion` if that is set, and otherwise like `version`.
        #[serde(default)]
        pub mesh_versions: MeshVersions,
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
        /// The resources that are not in effect as written. The reporter limits the length.
        #[serde(default)]
        pub skipped: Vec<SkippedResource>,
        /// Those that do not fit in `skipped`, except for the resources of other zones.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub unlisted_skips: Vec<UnlistedSkips>,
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

    /// The version that the proxies of each mesh have confirmed. The empty name stands for a limit on all
    /// meshes, and only meshes below it are listed. Without that entry, nothing is confirmed.
    #[derive(Default, Eq)]
    pub struct MeshVersions(pub BTreeMap<String, u64>);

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

    /// A resource that a zone skips, for some or all of its proxies.
    #[derive(Default, Eq)]
    pub struct SkippedResource {
        pub r#type: String,
        /// Empty for a type that belongs to no mesh.
        pub mesh: String,
        /// The name at its owner.
        pub name: String,
        /// The zone that owns it. Empty for the global control plane, and in a standalone zone.
        pub zone: String,
        /// The Kubernetes namespace that owns it, if any.
        pub namespace: String,
        pub reason: String,
    }

    /// Skipped resources of one owner, without their names and reasons.
    #[derive(Default, Eq)]
    pub struct UnlistedSkips {
        /// Empty for types that belong to no mesh.
        pub mesh: String,
        /// The zone that owns them. Empty for the global control plane, and in a standalone zone.
        pub zone: String,
        /// For each, the first 8 bytes of the SHA-256 hash of `TYPE/MESH/NAME`, as a big-endian number.
        pub fingerprints: Vec<u64>,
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

impl Laggard {
    /// The reason of a proxy that is connected, but confirms nothing.
    pub const STALLED: &str = "Envoy has not confirmed its latest configuration for over 30 seconds. It may be \
        overloaded, or waiting for a health check with a long timeout or initialJitter";

    /// Returns whether a proxy with this reason runs an outdated configuration, and will not catch up by itself.
    pub fn is_stuck(reason: &str) -> bool {
        reason.contains("rejected") || reason.contains(Self::STALLED)
    }
}

impl MeshVersions {
    /// The name that stands for all meshes. It is also the mesh of ingresses and egresses.
    pub const ALL: &str = "";

    /// Further meshes that are late hold up all others.
    const MAX_LISTED: usize = 64;

    /// Returns the state in which every mesh has confirmed `version`.
    pub fn new(version: u64) -> Self {
        Self(BTreeMap::from([(Self::ALL.to_owned(), version)]))
    }

    /// Returns the version that is in effect in `mesh`.
    pub fn get(&self, mesh: &str) -> u64 {
        let of_all = self.0.get(Self::ALL).copied().unwrap_or(0);
        self.0.get(mesh).map_or(of_all, |own| of_all.min(*own))
    }

    /// Returns the version that is in effect in every mesh.
    pub fn lowest(&self) -> u64 {
        self.0.values().copied().fold(self.get(Self::ALL), u64::min)
    }

    /// Records that `mesh` has confirmed no more than `version`.
    pub fn lower(&mut self, mesh: &str, version: u64) {
        if version >= self.get(mesh) {
            return;
        }
        let fits = self.0.len() <= Self::MAX_LISTED || self.0.contains_key(mesh);
        let name = if fits { mesh } else { Self::ALL };
        self.0.insert(name.to_owned(), version);
    }

    /// Keeps, for each mesh, the lower of the two versions.
    pub fn merge(&mut self, other: &Self) {
        self.lower(Self::ALL, other.get(Self::ALL));
        for (mesh, version) in &other.0 {
            self.lower(mesh, *version);
        }
    }
}

impl SkippedResource {
    /// The type of an entry for a Kubernetes namespace that exceeds a limit, or has pods without a sidecar.
    pub const NAMESPACE: &str = "Namespace";
}

impl fmt::Display for SkippedResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.r#type, self.name)?;
        if !self.mesh.is_empty() {
            write!(f, " in mesh {}", self.mesh)?;
        }
        match (self.namespace.as_str(), self.zone.as_str()) {
            ("", "") => {}
            ("", zone) => write!(f, " (owner: zone {zone})")?,
            (namespace, "") => write!(f, " (owner: namespace {namespace})")?,
            (namespace, zone) => write!(f, " (owner: namespace {namespace} of zone {zone})")?,
        }
        write!(f, ": {}", self.reason)
    }
}

#[cfg(test)]
mod tests {
    use super::MeshVersions;

    #[test]
    fn late_mesh_holds_up_no_other() {
        let mut versions = MeshVersions::new(9);
        versions.lower("late", 3);
        assert_eq!([versions.get("late"), versions.get("shop"), versions.lowest()], [3, 9, 3]);

        versions.merge(&MeshVersions::new(7));
        assert_eq!([versions.get("late"), versions.get("shop")], [3, 7]);

        // An older release reports nothing.
        versions.merge(&MeshVersions::default());
        assert_eq!(versions.get("shop"), 0);
    }

    #[test]
    fn mesh_that_does_not_fit_is_not_confirmed() {
        let mut versions = MeshVersions::new(9);
        for mesh in 0..100 {
            versions.lower(&mesh.to_string(), 3);
        }
        assert!(versions.0.len() < 100);
        assert_eq!(versions.get("99"), 3);
    }
}
