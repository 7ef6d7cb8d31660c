//! `zone.proto` and `zone_insight.proto` of `kuma.system.v1alpha1`, and Higuma's own kinds.

use super::Shape::{Bool, List, Map, Message, Optional, Text, Timestamp, Uint32, Uint64};
use super::{Field, Shape, TAGS, field, unsupported};

/// `meshes` is a Higuma extension. Its high field number avoids conflicts with Kuma's.
pub(super) const ZONE: &[Field] = &[
    field(1, "enabled", Optional(&Bool))
        .doc("Whether the zone may connect to the global control plane. Defaults to true."),
    field(1001, "meshes", List(&Text))
        .doc("The meshes that the zone may serve. If omitted, it may serve all."),
];

/// Only describes a Secret. Its data is never stored as JSON.
pub(super) const SECRET: &[Field] =
    &[field(1, "data", Text).required("cannot be empty").doc("The value, in base64.")];

/// Specific to Higuma and never synced.
pub(super) const VIP: &[Field] = &[field(1, "address", Text), field(2, "services", TAGS)];

/// Specific to Higuma and never synced.
pub(super) const CLUSTER_SERVICE: &[Field] = &[
    field(1, "addresses", List(&Text)),
    field(2, "ports", List(&Message(CLUSTER_SERVICE_PORT))),
    field(3, "hasSessionAffinity", Bool),
    field(4, "isExposed", Bool),
    field(5, "ignoredFields", List(&Text)),
];

const CLUSTER_SERVICE_PORT: &[Field] = &[
    field(1, "port", Uint32),
    field(2, "service", Text),
    field(3, "unmeshed", Message(UNMESHED_ENDPOINTS)),
];

const UNMESHED_ENDPOINTS: &[Field] = &[
    field(1, "meshes", List(&Text)),
    field(2, "protocol", Text),
    field(3, "groups", List(&Message(ENDPOINT_GROUP))),
    field(4, "declaredProtocol", Text),
];

const ENDPOINT_GROUP: &[Field] =
    &[field(1, "tags", TAGS), field(2, "ready", List(&Text)), field(3, "terminating", List(&Text))];

/// Specific to Higuma.
pub(super) const MESHED_PODS: &[Field] =
    &[field(1, "groups", List(&Message(POD_GROUP))), field(2, "omitted", Uint32)];

const POD_GROUP: &[Field] = &[
    field(1, "mesh", Text),
    field(2, "isCalledDirectly", Bool),
    field(3, "ports", Map(&Uint32)),
    field(4, "addresses", List(&Text)),
];

/// Specific to Higuma.
pub(super) const MTLS_PROGRESS: &[Field] = &[
    field(1, "takesPlain", Bool),
    field(2, "takesTls", Bool),
    field(3, "sendsTls", Bool),
    field(4, "signedBy", Text),
    field(5, "trusts", List(&Text)),
    field(6, "identities", List(&Text)),
    field(7, "isSwitching", Bool),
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
