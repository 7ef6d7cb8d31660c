//! The registry of resource kinds.

mod parse;

use std::fmt;

use higuma_policy::services::{self, SpecType};
use higuma_policy::{PolicyKind, identity, kinds};
use serde::{Deserialize, Serialize};

use crate::ClusterVersion;
pub use parse::{KUMA_KINDS, UnknownKind};

/// The scope in which a kind's names are unique.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    Global,
    Mesh,
}

/// The writer of a kind's resources. This corresponds to Kuma's per-type KDS flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Author {
    /// Operators, on the global control plane. Zones also accept targetRef policies.
    Operator,
    /// Operators, and the control plane under reserved names. Previous values are not retained.
    Both,
    /// The owning zone, which syncs the resource to the global control plane.
    Zone,
    /// The control plane only. Every node rejects writes from users.
    ControlPlane,
}

/// The zones that a kind is synced to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncScope {
    AllZones,
    /// All zones except the owner.
    OtherZones,
    NoZones,
}

/// The encoding of a spec in KDS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WireFormat {
    /// The Kuma protobuf message with this name.
    Message(&'static str),
    /// Canonical JSON.
    Json,
    /// The kind is never synced.
    Never,
}

/// The static properties of a kind.
#[derive(Debug, Clone, Copy)]
pub struct KindInfo {
    /// The path segment of the REST API, `/meshes/{mesh}/{path}/{name}` or `/{path}/{name}`.
    pub path: &'static str,
    pub scope: Scope,
    pub author: Author,
    /// Whether a synced copy's name gets the hash suffix (Kuma: `no-hash` kinds keep their name).
    pub hashed: bool,
    pub sync_scope: SyncScope,
    /// Whether zones sync their resources of this kind to the global control plane.
    pub syncs_to_global: bool,
    pub wire: WireFormat,
    /// The first cluster version that supports the kind.
    pub since: ClusterVersion,
    /// The schema and behavior, if the kind is a policy.
    pub policy: Option<&'static PolicyKind>,
    /// The schema, if it is generated from types and the kind is not a policy.
    pub spec: Option<&'static SpecType>,
}

impl Kind {
    /// Returns the abbreviation that the CLI accepts, if there is one. They are Kuma's where it has one.
    pub const fn short_name(self) -> Option<&'static str> {
        Some(match self {
            Self::Mesh => "m",
            Self::Zone => "z",
            Self::Dataplane => "dp",
            Self::ZoneIngress => "zi",
            Self::ZoneEgress => "ze",
            Self::TrafficPermission => "tp",
            Self::TrafficRoute => "tr",
            Self::MeshService => "msvc",
            Self::MeshMultiZoneService => "mzsvc",
            Self::MeshExternalService => "extsvc",
            Self::HostnameGenerator => "hg",
            Self::MeshAccessLog => "mal",
            Self::MeshCircuitBreaker => "mcb",
            Self::MeshFaultInjection => "mfi",
            Self::MeshHealthCheck => "mhc",
            Self::MeshHTTPRoute => "mhttpr",
            Self::MeshLoadBalancingStrategy => "mlbs",
            Self::MeshMetric => "mm",
            Self::MeshPassthrough => "mp",
            Self::MeshProxyPatch => "mpp",
            Self::MeshRateLimit => "mrl",
            Self::MeshRetry => "mr",
            Self::MeshTCPRoute => "mtcpr",
            Self::MeshTimeout => "mt",
            Self::MeshTLS => "mtls",
            Self::MeshTrace => "mtr",
            Self::MeshTrafficPermission => "mtp",
            _ => return None,
        })
    }
}

impl KindInfo {
    /// Returns whether the kind's manifest has its fields under `spec`.
    pub const fn has_envelope(&self) -> bool {
        self.is_target_ref_policy() || matches!(self.spec, Some(spec) if !spec.is_legacy)
    }

    /// Returns whether the kind is a policy that selects proxies with a targetRef.
    pub const fn is_target_ref_policy(&self) -> bool {
        matches!(self.policy, Some(policy) if !policy.is_legacy())
    }
}

/// Defaults for mesh-scoped kinds that operators write and all zones receive.
const OPERATOR_DEFAULTS: KindInfo = KindInfo {
    path: "",
    scope: Scope::Mesh,
    author: Author::Operator,
    hashed: true,
    sync_scope: SyncScope::AllZones,
    syncs_to_global: false,
    wire: WireFormat::Never,
    since: ClusterVersion::FIRST,
    policy: None,
    spec: None,
};

/// Defaults for kinds that are local to one control plane.
const LOCAL_DEFAULTS: KindInfo = KindInfo {
    scope: Scope::Global,
    author: Author::ControlPlane,
    sync_scope: SyncScope::NoZones,
    ..OPERATOR_DEFAULTS
};

/// Defaults for kinds that zones write and sync to the global control plane.
const ZONE_DEFAULTS: KindInfo =
    KindInfo { syncs_to_global: true, author: Author::Zone, ..LOCAL_DEFAULTS };

/// Describes a policy that was introduced in cluster version `since`.
const fn policy(kind: &'static PolicyKind, since: u32) -> KindInfo {
    let since = ClusterVersion(since);
    let (wire, syncs_to_global) = (WireFormat::Json, !kind.is_legacy());
    KindInfo { wire, policy: Some(kind), since, syncs_to_global, ..OPERATOR_DEFAULTS }
}

/// Describes a kind with a generated schema that is not a policy.
const fn service(spec: &'static SpecType) -> KindInfo {
    let (wire, since) = (WireFormat::Json, ClusterVersion(11));
    KindInfo { wire, spec: Some(spec), since, ..OPERATOR_DEFAULTS }
}

/// Generates [`Kind`] and its accessors from one table.
macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident: $info:expr,)*) => {
        /// A resource kind. It is always serialized as [`Kind::name`], never as a number.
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
        wire: WireFormat::Message("kuma.mesh.v1alpha1.Mesh"),
        ..OPERATOR_DEFAULTS
    },
    Secret: KindInfo {
        path: "secrets",
        author: Author::Both,
        hashed: false,
        wire: WireFormat::Message("kuma.system.v1alpha1.Secret"),
        ..OPERATOR_DEFAULTS
    },
    Zone: KindInfo {
        path: "zones",
        author: Author::Operator,
        wire: WireFormat::Message("kuma.system.v1alpha1.Zone"),
        ..LOCAL_DEFAULTS
    },
    ZoneInsight: KindInfo {
        path: "zone-insights",
        wire: WireFormat::Message("kuma.system.v1alpha1.ZoneInsight"),
        ..LOCAL_DEFAULTS
    },
    /// A marker for a zone that other zones should avoid. Specific to Higuma.
    ZoneStatus: KindInfo {
        path: "zone-statuses",
        hashed: false,
        sync_scope: SyncScope::AllZones,
        wire: WireFormat::Json,
        since: ClusterVersion(8),
        ..LOCAL_DEFAULTS
    },
    ZoneIngress: KindInfo {
        path: "zoneingresses",
        sync_scope: SyncScope::OtherZones,
        wire: WireFormat::Message("kuma.mesh.v1alpha1.ZoneIngress"),
        ..ZONE_DEFAULTS
    },
    Dataplane: KindInfo {
        path: "dataplanes",
        scope: Scope::Mesh,
        wire: WireFormat::Message("kuma.mesh.v1alpha1.Dataplane"),
        ..ZONE_DEFAULTS
    },
    DataplaneInsight: KindInfo {
        path: "dataplane-insights",
        scope: Scope::Mesh,
        author: Author::ControlPlane,
        wire: WireFormat::Message("kuma.mesh.v1alpha1.DataplaneInsight"),
        ..ZONE_DEFAULTS
    },
    TrafficPermission: KindInfo {
        path: "traffic-permissions",
        wire: WireFormat::Message("kuma.mesh.v1alpha1.TrafficPermission"),
        ..policy(&kinds::TRAFFIC_PERMISSION, 2)
    },
    TrafficRoute: KindInfo {
        path: "traffic-routes",
        wire: WireFormat::Message("kuma.mesh.v1alpha1.TrafficRoute"),
        ..policy(&kinds::TRAFFIC_ROUTE, 2)
    },
    /// The virtual IP of a `.mesh` hostname. Local to a zone and specific to Higuma.
    Vip: KindInfo { path: "vips", hashed: false, ..LOCAL_DEFAULTS },
    /// The state of a mesh's mTLS rollout. Local to a zone and specific to Higuma.
    MtlsProgress: KindInfo {
        path: "mtls-progress",
        scope: Scope::Mesh,
        hashed: false,
        since: ClusterVersion(7),
        ..LOCAL_DEFAULTS
    },
    /// The zone replica that holds a proxy's stream. Local to a zone and specific to Higuma.
    Presence: KindInfo { path: "presences", hashed: false, since: ClusterVersion(8), ..LOCAL_DEFAULTS },
    /// A secret outside any mesh, such as a user token signing key or a revocation list. Local to
    /// each control plane.
    GlobalSecret: KindInfo {
        path: "globalsecrets",
        hashed: false,
        // Some binaries that support the first cluster version lack this kind.
        since: ClusterVersion(3),
        ..LOCAL_DEFAULTS
    },
    MeshTrafficPermission: KindInfo {
        path: "meshtrafficpermissions",
        ..policy(&kinds::MESH_TRAFFIC_PERMISSION, 6)
    },
    MeshTimeout: KindInfo { path: "meshtimeouts", ..policy(&kinds::MESH_TIMEOUT, 5) },
    MeshHTTPRoute: KindInfo { path: "meshhttproutes", ..policy(&kinds::MESH_HTTP_ROUTE, 10) },
    MeshTCPRoute: KindInfo { path: "meshtcproutes", ..policy(&kinds::MESH_TCP_ROUTE, 10) },
    MeshRetry: KindInfo { path: "meshretries", ..policy(&kinds::MESH_RETRY, 10) },
    MeshAccessLog: KindInfo { path: "meshaccesslogs", ..policy(&kinds::MESH_ACCESS_LOG, 10) },
    Retry: KindInfo { path: "retries", ..policy(&kinds::RETRY, 10) },
    Timeout: KindInfo { path: "timeouts", ..policy(&kinds::TIMEOUT, 10) },
    TrafficLog: KindInfo { path: "traffic-logs", ..policy(&kinds::TRAFFIC_LOG, 10) },
    MeshService: KindInfo {
        path: "meshservices",
        author: Author::Zone,
        sync_scope: SyncScope::OtherZones,
        syncs_to_global: true,
        ..service(&services::MESH_SERVICE)
    },
    MeshMultiZoneService: KindInfo {
        path: "meshmultizoneservices",
        ..service(&services::MESH_MULTI_ZONE_SERVICE)
    },
    HostnameGenerator: KindInfo {
        path: "hostnamegenerators",
        scope: Scope::Global,
        ..service(&services::HOSTNAME_GENERATOR)
    },
    VirtualOutbound: KindInfo { path: "virtual-outbounds", ..service(&services::VIRTUAL_OUTBOUND) },
    /// The addresses of a Kubernetes Service. Local to a zone and specific to Higuma.
    ClusterService: KindInfo {
        path: "cluster-services",
        hashed: false,
        since: ClusterVersion::KUBERNETES,
        ..LOCAL_DEFAULTS
    },
    MeshCircuitBreaker: KindInfo { path: "meshcircuitbreakers", ..policy(&kinds::MESH_CIRCUIT_BREAKER, 13) },
    MeshFaultInjection: KindInfo { path: "meshfaultinjections", ..policy(&kinds::MESH_FAULT_INJECTION, 13) },
    MeshHealthCheck: KindInfo { path: "meshhealthchecks", ..policy(&kinds::MESH_HEALTH_CHECK, 13) },
    MeshLoadBalancingStrategy: KindInfo { path: "meshloadbalancingstrategies", ..policy(&kinds::MESH_LOAD_BALANCING_STRATEGY, 13) },
    MeshMetric: KindInfo { path: "meshmetrics", ..policy(&kinds::MESH_METRIC, 13) },
    MeshPassthrough: KindInfo { path: "meshpassthroughs", ..policy(&kinds::MESH_PASSTHROUGH, 13) },
    MeshProxyPatch: KindInfo { path: "meshproxypatches", ..policy(&kinds::MESH_PROXY_PATCH, 13) },
    MeshRateLimit: KindInfo { path: "meshratelimits", ..policy(&kinds::MESH_RATE_LIMIT, 13) },
    MeshTLS: KindInfo { path: "meshtlses", ..policy(&kinds::MESH_TLS, 13) },
    MeshTrace: KindInfo { path: "meshtraces", ..policy(&kinds::MESH_TRACE, 13) },
    CircuitBreaker: KindInfo { path: "circuit-breakers", ..policy(&kinds::CIRCUIT_BREAKER, 13) },
    FaultInjection: KindInfo { path: "fault-injections", ..policy(&kinds::FAULT_INJECTION, 13) },
    HealthCheck: KindInfo { path: "health-checks", ..policy(&kinds::HEALTH_CHECK, 13) },
    ProxyTemplate: KindInfo { path: "proxytemplates", ..policy(&kinds::PROXY_TEMPLATE, 13) },
    RateLimit: KindInfo { path: "rate-limits", ..policy(&kinds::RATE_LIMIT, 13) },
    TrafficTrace: KindInfo { path: "traffic-traces", ..policy(&kinds::TRAFFIC_TRACE, 13) },
    MeshOpenTelemetryBackend: KindInfo {
        path: "meshopentelemetrybackends",
        since: ClusterVersion(13),
        ..service(&kinds::OPEN_TELEMETRY_BACKEND)
    },
    MeshExternalService: KindInfo { path: "meshexternalservices", since: ClusterVersion(13), ..service(&services::MESH_EXTERNAL_SERVICE) },
    ExternalService: KindInfo { path: "external-services", since: ClusterVersion(13), ..service(&services::EXTERNAL_SERVICE) },
    MeshIdentity: KindInfo { path: "meshidentities", since: ClusterVersion(13), ..service(&identity::MESH_IDENTITY) },
    MeshTrust: KindInfo { path: "meshtrusts", since: ClusterVersion(13), ..service(&identity::MESH_TRUST) },
    ZoneEgress: KindInfo { path: "zoneegresses", wire: WireFormat::Json, since: ClusterVersion(13), ..ZONE_DEFAULTS },
    /// The pods with sidecars in a Kubernetes namespace. Local to a zone and specific to Higuma.
    MeshedPods: KindInfo {
        path: "meshed-pods",
        hashed: false,
        since: ClusterVersion::MESHED_PODS,
        ..LOCAL_DEFAULTS
    },
}

impl Kind {
    pub const fn path(self) -> &'static str {
        self.info().path
    }

    pub const fn scope(self) -> Scope {
        self.info().scope
    }

    /// Returns whether reads of the kind include a computed `status`.
    pub const fn has_status(self) -> bool {
        matches!(self, Self::MeshService | Self::MeshMultiZoneService | Self::MeshExternalService)
    }

    /// Returns whether the kind is that of a proxy that serves all meshes of a zone.
    pub const fn is_zone_proxy(self) -> bool {
        matches!(self, Self::ZoneIngress | Self::ZoneEgress)
    }

    /// Returns whether a proxy registers itself as this kind.
    pub const fn is_proxy(self) -> bool {
        self.is_zone_proxy() || matches!(self, Self::Dataplane)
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
