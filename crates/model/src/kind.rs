//! The kinds of resources that Higuma has, and the ones of Kuma that it does not have yet.

use std::fmt;
use std::str::FromStr;

use higuma_policy::PolicyKind;
use higuma_policy::permission::MESH_TRAFFIC_PERMISSION;
use higuma_policy::timeout::MESH_TIMEOUT;
use serde::{Deserialize, Serialize};

use crate::ClusterVersion;

/// Whether names of a kind are unique in the whole system or within a mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    Global,
    Mesh,
}

/// Who writes resources of a kind (`reference` of Kuma: the KDS flags of each type).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Author {
    /// Operators, at the global control plane; every zone gets a copy.
    Operator,
    /// Operators, as above, and the control plane under names of its own. What was there before is kept nowhere.
    Both,
    /// The zone that the resource belongs to; the global gets a copy.
    Zone,
    /// The control plane itself; refused from outside on any node.
    ControlPlane,
}

/// Which zones get a copy of what the global or another zone owns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    AllZones,
    /// All but the one that owns it.
    OtherZones,
    Nobody,
}

/// How a spec travels between control planes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wire {
    /// As Kuma's protobuf message of this name.
    Message(&'static str),
    /// As its JSON.
    Json,
    /// It never leaves its control plane.
    Never,
}

/// What is fixed about a kind.
#[derive(Debug, Clone, Copy)]
pub struct KindInfo {
    /// The path segment of the REST API, `/meshes/{mesh}/{path}/{name}` or `/{path}/{name}`.
    pub path: &'static str,
    pub scope: Scope,
    pub author: Author,
    /// Whether a synced copy's name gets the hash suffix (Kuma: `no-hash` kinds keep their name).
    pub hashed: bool,
    pub reach: Reach,
    /// Whether the global gets a copy of what a zone owns.
    pub rises: bool,
    pub wire: Wire,
    /// The first cluster version whose members all know it.
    pub since: ClusterVersion,
    /// How its documents are read, for policies whose fields stand under `spec`.
    pub policy: Option<&'static PolicyKind>,
}

/// What operators write for all zones, in a mesh.
const FOR_ALL: KindInfo = KindInfo {
    path: "",
    scope: Scope::Mesh,
    author: Author::Operator,
    hashed: true,
    reach: Reach::AllZones,
    rises: false,
    wire: Wire::Never,
    since: ClusterVersion::FIRST,
    policy: None,
};

/// What is of one control plane alone.
const OWN: KindInfo = KindInfo {
    scope: Scope::Global,
    author: Author::ControlPlane,
    reach: Reach::Nobody,
    ..FOR_ALL
};

/// What zones write, of which the global has a copy.
const OF_ZONES: KindInfo = KindInfo { rises: true, author: Author::Zone, ..OWN };

/// A policy with a `targetRef`, and since when there is one.
const fn policy(kind: &'static PolicyKind, since: u32) -> KindInfo {
    let since = ClusterVersion(since);
    KindInfo { wire: Wire::Json, policy: Some(kind), since, ..FOR_ALL }
}

/// The table of kinds; all that lists them is made from it.
macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident: $info:expr,)*) => {
        /// A kind of resource. Its name on every wire and in every file is [`Kind::name`], never a number.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum Kind {
            $($(#[$doc])* $kind,)*
        }

        impl Kind {
            pub const ALL: [Self; [$(stringify!($kind)),*].len()] = [$(Self::$kind),*];

            pub const fn info(self) -> &'static KindInfo {
                match self {
                    $(Self::$kind => const { &$info },)*
                }
            }

            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => stringify!($kind),)*
                }
            }
        }
    };
}

kinds! {
    Mesh: KindInfo {
        path: "meshes",
        scope: Scope::Global,
        hashed: false,
        wire: Wire::Message("kuma.mesh.v1alpha1.Mesh"),
        ..FOR_ALL
    },
    Secret: KindInfo {
        path: "secrets",
        author: Author::Both,
        hashed: false,
        wire: Wire::Message("kuma.system.v1alpha1.Secret"),
        ..FOR_ALL
    },
    Zone: KindInfo {
        path: "zones",
        author: Author::Operator,
        wire: Wire::Message("kuma.system.v1alpha1.Zone"),
        ..OWN
    },
    ZoneInsight: KindInfo {
        path: "zone-insights",
        wire: Wire::Message("kuma.system.v1alpha1.ZoneInsight"),
        ..OWN
    },
    /// Zones that other ones leave alone where they can; Higuma's own.
    ZoneStatus: KindInfo {
        path: "zone-statuses",
        hashed: false,
        reach: Reach::AllZones,
        wire: Wire::Json,
        since: ClusterVersion(8),
        ..OWN
    },
    ZoneIngress: KindInfo {
        path: "zoneingresses",
        reach: Reach::OtherZones,
        wire: Wire::Message("kuma.mesh.v1alpha1.ZoneIngress"),
        ..OF_ZONES
    },
    Dataplane: KindInfo {
        path: "dataplanes",
        scope: Scope::Mesh,
        wire: Wire::Message("kuma.mesh.v1alpha1.Dataplane"),
        ..OF_ZONES
    },
    DataplaneInsight: KindInfo {
        path: "dataplane-insights",
        scope: Scope::Mesh,
        author: Author::ControlPlane,
        wire: Wire::Message("kuma.mesh.v1alpha1.DataplaneInsight"),
        ..OF_ZONES
    },
    TrafficPermission: KindInfo {
        path: "traffic-permissions",
        wire: Wire::Message("kuma.mesh.v1alpha1.TrafficPermission"),
        ..FOR_ALL
    },
    TrafficRoute: KindInfo {
        path: "traffic-routes",
        wire: Wire::Message("kuma.mesh.v1alpha1.TrafficRoute"),
        ..FOR_ALL
    },
    /// The address of a host name of `.mesh`: the zone's own, in no other zone and not in Kuma.
    Vip: KindInfo { path: "vips", hashed: false, ..OWN },
    /// How far the proxies of a zone have followed their mesh's mTLS; as the one above.
    MtlsProgress: KindInfo {
        path: "mtls-progress",
        scope: Scope::Mesh,
        hashed: false,
        since: ClusterVersion(7),
        ..OWN
    },
    /// Which replica of a zone holds a proxy's stream; as the two above.
    Presence: KindInfo { path: "presences", hashed: false, since: ClusterVersion(8), ..OWN },
    /// What is secret and of no mesh: the keys that user tokens are signed with, and which tokens are
    /// revoked. Each control plane has its own.
    GlobalSecret: KindInfo {
        path: "globalsecrets",
        hashed: false,
        // Among the programs that support the first version are some that do not know it.
        since: ClusterVersion(3),
        ..OWN
    },
    MeshTrafficPermission: KindInfo {
        path: "meshtrafficpermissions",
        ..policy(&MESH_TRAFFIC_PERMISSION, 6)
    },
    MeshTimeout: KindInfo { path: "meshtimeouts", ..policy(&MESH_TIMEOUT, 5) },
}

impl Kind {
    pub const fn path(self) -> &'static str {
        self.info().path
    }

    pub const fn scope(self) -> Scope {
        self.info().scope
    }

    pub fn from_path(path: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.path() == path)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A type that is no kind of this version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnknownKind {
    #[error("this version of Higuma does not have Kuma's {name} yet{}", instead(.0), name = .0)]
    NotYet(String),
    #[error("{0} is a type of Kong Mesh, which Higuma does not have")]
    Kongs(String),
    #[error("unknown type {given:?}{}; types to write are {}", hint(.given), names())]
    Unknown { given: String },
}

/// What does the same here, or makes it needless.
fn instead(name: &str) -> &'static str {
    match name {
        "MeshHTTPRoute" | "MeshTCPRoute" => {
            "; TrafficRoute does it here, by weights and by tags of the destination"
        }
        "Timeout" => "; MeshTimeout does it here",
        "MeshMetric" => "; the metrics of a Mesh do it here",
        "MeshTLS" => "; the mode of a Mesh's mtls does it here",
        "MeshIdentity" | "MeshTrust" => "; the mtls of a Mesh gives identities here",
        "HealthCheck" | "MeshHealthCheck" => {
            "; an instance whose application does not answer gets no traffic here, as its serviceProbe says"
        }
        "Retry" | "MeshRetry" => {
            "; requests that have reached no application are tried again here without a policy"
        }
        "CircuitBreaker" | "MeshCircuitBreaker" => {
            "; instances that can't be connected to are left out for a while here without a policy"
        }
        "MeshGateway" | "MeshGatewayRoute" | "MeshGatewayInstance" => {
            "; run a gateway of your own, beside a Dataplane with networking.gateway"
        }
        "MeshService" | "MeshMultiZoneService" | "HostnameGenerator" => {
            "; services are the kuma.io/service of Dataplanes here, and have names below .mesh"
        }
        "ExternalService" | "MeshExternalService" | "MeshPassthrough" | "ZoneEgress" => {
            "; applications reach what is outside the mesh by themselves here"
        }
        _ => "",
    }
}

/// The types of manifests.
fn names() -> String {
    let written = Kind::ALL.into_iter().filter(|kind| kind.info().author != Author::ControlPlane);
    written.map(Kind::name).collect::<Vec<_>>().join(", ")
}

fn hint(given: &str) -> String {
    let same = |kind: &Kind| kind.name().eq_ignore_ascii_case(given);
    match Kind::ALL.into_iter().find(same) {
        Some(kind) => format!(" (did you mean {kind}?)"),
        None => String::new(),
    }
}

impl FromStr for Kind {
    type Err = UnknownKind;

    fn from_str(name: &str) -> Result<Self, UnknownKind> {
        if let Some(kind) = Self::ALL.into_iter().find(|kind| kind.name() == name) {
            return Ok(kind);
        }
        if KUMA_KINDS.contains(&name) {
            return Err(UnknownKind::NotYet(name.to_owned()));
        }
        if KONG_KINDS.contains(&name) {
            return Err(UnknownKind::Kongs(name.to_owned()));
        }
        Err(UnknownKind::Unknown { given: name.chars().take(64).collect() })
    }
}

/// What Kong Mesh adds to Kuma's types.
const KONG_KINDS: &[&str] = &[
    "AccessAudit",
    "AccessRole",
    "AccessRoleBinding",
    "MeshGlobalRateLimit",
    "MeshOPA",
    "OPAPolicy",
];

/// Kuma's other types (v2.13, those for Kubernetes alone included), so that their manifests get a true
/// answer.
const KUMA_KINDS: &[&str] = &[
    "CircuitBreaker",
    "Config",
    "ContainerPatch",
    "ExternalService",
    "FaultInjection",
    "HealthCheck",
    "HostnameGenerator",
    "MeshAccessLog",
    "MeshCircuitBreaker",
    "MeshExternalService",
    "MeshFaultInjection",
    "MeshGateway",
    "MeshGatewayConfig",
    "MeshGatewayInstance",
    "MeshGatewayRoute",
    "MeshHTTPRoute",
    "MeshHealthCheck",
    "MeshIdentity",
    "MeshInsight",
    "MeshLoadBalancingStrategy",
    "MeshMetric",
    "MeshMultiZoneService",
    "MeshOpenTelemetryBackend",
    "MeshPassthrough",
    "MeshProxyPatch",
    "MeshRateLimit",
    "MeshRetry",
    "MeshService",
    "MeshTCPRoute",
    "MeshTLS",
    "MeshTrace",
    "MeshTrust",
    "MeshZoneAddress",
    "ProxyTemplate",
    "RateLimit",
    "Retry",
    "ServiceInsight",
    "Timeout",
    "TrafficLog",
    "TrafficTrace",
    "VirtualOutbound",
    "Workload",
    "ZoneEgress",
    "ZoneEgressInsight",
    "ZoneIngressInsight",
];
