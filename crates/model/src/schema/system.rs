//! `mesh.proto` and `metrics.proto` of `kuma.mesh.v1alpha1`, `zone.proto` and
//! `zone_insight.proto` of `kuma.system.v1alpha1`.

use super::Shape::{
    Bool, Double, Duration, Enum, List, Map, Message, Optional, Plugin, Struct, Text, Timestamp,
    Uint32, Uint64,
};
use super::{Field, Shape, TAGS, field, unsupported, unsupported_unless_blank};

pub(super) const MESH: &[Field] = &[
    field(1, "mtls", Message(MTLS)),
    field(2, "tracing", Message(TRACING)),
    field(3, "logging", Message(LOGGING)),
    field(4, "metrics", Message(METRICS)),
    field(5, "networking", Message(NETWORKING)),
    field(6, "routing", Message(ROUTING)),
    field(7, "constraints", Message(CONSTRAINTS)),
    field(8, "skipCreatingInitialPolicies", List(&Text)),
    field(9, "meshServices", Message(MESH_SERVICES)),
];

const MTLS: &[Field] = &[
    field(1, "enabledBackend", Text),
    field(2, "backends", List(&Message(CA_BACKEND))),
    field(3, "skipValidation", Bool),
];

const CA_BACKEND: &[Field] = &[
    field(1, "name", Text).required("cannot be empty"),
    field(2, "type", CA_TYPE).required("is missing; expected builtin or provided"),
    field(3, "dpCert", Message(DP_CERT)),
    field(4, "conf", Struct),
    field(5, "mode", Enum { names: &["STRICT", "PERMISSIVE"], unsupported: &[] }),
    unsupported_unless_blank(6, "rootChain", Message(&[field(1, "requestTimeout", Duration)])),
];

const CA_TYPE: Shape =
    Plugin { supported: &["builtin", "provided"], kong_only: &["acmpca", "certmanager", "vault"] };

const DP_CERT: &[Field] = &[
    field(1, "rotation", Message(&[field(1, "expiration", Text)])),
    unsupported(2, "requestTimeout", Duration),
];

const TRACING: &[Field] = &[
    field(1, "defaultBackend", Text),
    field(
        2,
        "backends",
        List(&Message(&[
            field(1, "name", Text),
            field(2, "sampling", Optional(&Double)),
            field(3, "type", Text),
            field(4, "conf", Struct),
        ])),
    ),
];

const LOGGING: &[Field] = &[
    field(1, "defaultBackend", Text),
    field(
        2,
        "backends",
        List(&Message(&[
            field(1, "name", Text),
            field(2, "format", Text),
            field(3, "type", Text),
            field(4, "conf", Struct),
        ])),
    ),
];

const METRICS: &[Field] =
    &[field(1, "enabledBackend", Text), field(2, "backends", List(&METRICS_BACKEND))];

pub(super) const METRICS_BACKEND: Shape =
    Message(&[field(1, "name", Text), field(2, "type", Text), field(3, "conf", Struct)]);

const NETWORKING: &[Field] =
    &[field(1, "outbound", Message(&[field(1, "passthrough", Optional(&Bool))]))];

const ROUTING: &[Field] = &[
    field(1, "localityAwareLoadBalancing", Bool),
    unsupported(2, "zoneEgress", Bool),
    unsupported(3, "defaultForbidMeshExternalServiceAccess", Bool),
];

const CONSTRAINTS: &[Field] = &[field(
    1,
    "dataplaneProxy",
    Message(&[field(1, "requirements", TAG_RULES), field(2, "restrictions", TAG_RULES)]),
)];

const TAG_RULES: Shape = List(&Message(&[field(1, "tags", TAGS)]));

const MESH_SERVICES: &[Field] = &[field(
    1,
    "mode",
    Enum {
        names: &["Disabled", "Everywhere", "ReachableBackends", "Exclusive"],
        unsupported: &["Everywhere", "ReachableBackends", "Exclusive"],
    },
)];

/// `meshes` is a Higuma extension. Its high field number avoids conflicts with Kuma's.
pub(super) const ZONE: &[Field] =
    &[field(1, "enabled", Optional(&Bool)), field(1001, "meshes", List(&Text))];

/// Specific to Higuma and never synced.
pub(super) const VIP: &[Field] = &[field(1, "address", Text), field(2, "services", TAGS)];

/// Specific to Higuma.
pub(super) const MTLS_PROGRESS: &[Field] = &[
    field(1, "takesPlain", Bool),
    field(2, "takesTls", Bool),
    field(3, "sendsTls", Bool),
    field(4, "signedBy", Text),
    field(5, "trusts", List(&Text)),
];

/// Specific to Higuma.
pub(super) const PRESENCE: &[Field] = &[
    field(1, "replica", Uint32),
    field(2, "control_plane", Text),
    field(3, "stream", Text),
    field(4, "process", Text),
];

/// Specific to Higuma.
pub(super) const ZONE_STATUS: &[Field] = &[field(1, "offline", Bool), field(2, "draining", Bool)];

pub(super) const ZONE_INSIGHT: &[Field] = &[
    field(1, "subscriptions", List(&Message(KDS_SUBSCRIPTION))),
    unsupported(2, "envoy_admin_streams", Message(ENVOY_ADMIN_STREAMS)),
    unsupported(3, "health_check", Message(&[field(1, "time", Timestamp)])),
    unsupported(4, "kds_streams", Message(KDS_STREAMS)),
];

const ENVOY_ADMIN_STREAMS: &[Field] = &[
    field(1, "config_dump_global_instance_id", Text),
    field(2, "stats_global_instance_id", Text),
    field(3, "clusters_global_instance_id", Text),
];

const KDS_STREAMS: &[Field] = &[
    field(1, "clusters", KDS_STREAM),
    field(2, "config_dump", KDS_STREAM),
    field(3, "stats", KDS_STREAM),
    field(4, "global_to_zone", KDS_STREAM),
    field(5, "zone_to_global", KDS_STREAM),
];

const KDS_STREAM: Shape =
    Message(&[field(1, "global_instance_id", Text), field(2, "connect_time", Timestamp)]);

const KDS_SUBSCRIPTION: &[Field] = &[
    field(1, "id", Text),
    field(2, "global_instance_id", Text),
    field(3, "connect_time", Timestamp),
    field(4, "disconnect_time", Timestamp),
    field(5, "status", Message(KDS_STATUS)),
    field(6, "version", Message(&[field(1, "kumaCp", Message(CP_VERSION))])),
    unsupported(7, "generation", Uint32),
    unsupported(8, "config", Text),
    field(9, "auth_token_provided", Bool),
    field(10, "zone_instance_id", Text),
];

const KDS_STATUS: &[Field] = &[
    field(1, "last_update_time", Timestamp),
    field(2, "total", Message(SERVICE_STATS)),
    field(3, "stat", Map(&Message(SERVICE_STATS))),
];

/// `KDSServiceStats` and `DiscoveryServiceStats` have the same fields.
pub(super) const SERVICE_STATS: &[Field] = &[
    field(1, "responses_sent", Uint64),
    field(2, "responses_acknowledged", Uint64),
    field(3, "responses_rejected", Uint64),
];

const CP_VERSION: &[Field] = &[
    field(1, "version", Text),
    field(2, "gitTag", Text),
    field(3, "gitCommit", Text),
    field(4, "buildDate", Text),
    field(5, "kumaCpGlobalCompatible", Bool),
];
