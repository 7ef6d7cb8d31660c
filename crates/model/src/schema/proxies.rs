//! `dataplane.proto`, `dataplane_insight.proto` and `zone_ingress.proto` of
//! `kuma.mesh.v1alpha1`.

use super::Shape::{
    Bool, Duration, Enum, List, Message, Optional, Port, Struct, Text, Timestamp, Uint32,
};
use super::system::{METRICS_BACKEND, SERVICE_STATS};
use super::{Field, TAGS, computed, field, unsupported};

pub(super) const DATAPLANE: &[Field] = &[
    field(1, "networking", Message(NETWORKING)),
    field(2, "metrics", METRICS_BACKEND),
    field(3, "probes", Message(PROBES)),
];

const NETWORKING: &[Field] = &[
    field(1, "inbound", List(&Message(INBOUND))),
    field(2, "outbound", List(&Message(OUTBOUND))),
    field(3, "gateway", Message(GATEWAY)),
    unsupported(4, "transparent_proxying", Message(TRANSPARENT_PROXYING)),
    field(5, "address", Text),
    field(7, "advertisedAddress", Text),
    field(8, "admin", Message(ENVOY_ADMIN)),
];

/// `EnvoyAdmin`.
const ENVOY_ADMIN: &[Field] = &[field(1, "port", Port)];

const INBOUND: &[Field] = &[
    field(2, "tags", TAGS),
    field(3, "port", Port),
    field(4, "servicePort", Port),
    field(5, "address", Text),
    field(6, "serviceAddress", Text),
    field(7, "health", Message(&[field(1, "ready", Bool)])),
    field(8, "serviceProbe", Message(SERVICE_PROBE)),
    field(
        9,
        "state",
        Enum { names: &["Ready", "NotReady", "Ignored"], unsupported: &["NotReady", "Ignored"] },
    ),
    field(10, "name", Text),
];

const SERVICE_PROBE: &[Field] = &[
    field(1, "interval", Duration),
    field(2, "timeout", Duration),
    field(3, "unhealthy_threshold", Optional(&Uint32)),
    field(4, "healthy_threshold", Optional(&Uint32)),
    field(5, "tcp", Message(&[])),
];

const OUTBOUND: &[Field] = &[
    field(3, "address", Text),
    field(4, "port", Port),
    field(5, "tags", TAGS),
    unsupported(6, "backendRef", Message(BACKEND_REF)),
];

const BACKEND_REF: &[Field] = &[
    field(1, "kind", Text),
    field(2, "name", Text),
    field(3, "port", Uint32),
    field(4, "labels", TAGS),
];

const GATEWAY: &[Field] = &[
    field(1, "tags", TAGS),
    field(2, "type", Enum { names: &["DELEGATED", "BUILTIN"], unsupported: &["BUILTIN"] }),
];

const TRANSPARENT_PROXYING: &[Field] = &[
    field(1, "redirect_port_inbound", Uint32),
    field(2, "redirect_port_outbound", Uint32),
    field(3, "direct_access_services", List(&Text)),
    field(5, "reachable_services", List(&Text)),
    field(
        6,
        "ip_family_mode",
        Enum { names: &["UnSpecified", "DualStack", "IPv4", "IPv6"], unsupported: &[] },
    ),
    field(
        7,
        "reachable_backends",
        Message(&[field(1, "refs", List(&Message(REACHABLE_BACKEND_REF)))]),
    ),
];

const REACHABLE_BACKEND_REF: &[Field] = &[
    field(1, "kind", Text),
    field(2, "name", Text),
    field(3, "namespace", Text),
    field(4, "port", Optional(&Uint32)),
    field(5, "labels", TAGS),
];

const PROBES: &[Field] = &[
    field(1, "port", Port),
    field(
        2,
        "endpoints",
        List(&Message(&[
            field(1, "inbound_port", Port),
            field(2, "inbound_path", Text),
            field(3, "path", Text),
        ])),
    ),
];

pub(super) const DATAPLANE_INSIGHT: &[Field] = &[
    field(1, "subscriptions", List(&Message(DISCOVERY_SUBSCRIPTION))),
    field(2, "mTLS", Message(MTLS)),
    unsupported(3, "metadata", Struct),
];

const MTLS: &[Field] = &[
    field(1, "certificate_expiration_time", Timestamp),
    field(2, "last_certificate_regeneration", Timestamp),
    field(3, "certificate_regenerations", Uint32),
    field(4, "issuedBackend", Text),
    field(5, "supportedBackends", List(&Text)),
];

const DISCOVERY_SUBSCRIPTION: &[Field] = &[
    field(1, "id", Text),
    field(2, "control_plane_instance_id", Text),
    field(3, "connect_time", Timestamp),
    field(4, "disconnect_time", Timestamp),
    field(5, "status", Message(DISCOVERY_STATUS)),
    field(6, "version", Message(VERSION)),
    unsupported(7, "generation", Uint32),
];

const DISCOVERY_STATUS: &[Field] = &[
    field(1, "last_update_time", Timestamp),
    field(2, "total", Message(SERVICE_STATS)),
    field(3, "cds", Message(SERVICE_STATS)),
    field(4, "eds", Message(SERVICE_STATS)),
    field(5, "lds", Message(SERVICE_STATS)),
    field(6, "rds", Message(SERVICE_STATS)),
];

const VERSION: &[Field] = &[
    field(
        1,
        "kumaDp",
        Message(&[
            field(1, "version", Text),
            field(2, "gitTag", Text),
            field(3, "gitCommit", Text),
            field(4, "buildDate", Text),
            field(5, "kumaCpCompatible", Bool),
        ]),
    ),
    field(
        2,
        "envoy",
        Message(&[
            field(1, "version", Text),
            field(2, "build", Text),
            field(3, "kumaDpCompatible", Bool),
        ]),
    ),
    field(3, "dependencies", TAGS),
];

pub(super) const ZONE_INGRESS: &[Field] = &[
    field(1, "zone", Text),
    field(2, "networking", Message(INGRESS_NETWORKING)),
    computed(3, "availableServices", List(&Message(AVAILABLE_SERVICE))),
];

const INGRESS_NETWORKING: &[Field] = &[
    field(1, "address", Text),
    field(2, "advertisedAddress", Text),
    field(3, "port", Port),
    field(4, "advertisedPort", Port),
    field(5, "admin", Message(ENVOY_ADMIN)),
];

const AVAILABLE_SERVICE: &[Field] = &[
    field(1, "tags", TAGS),
    field(2, "instances", Uint32),
    field(3, "mesh", Text),
    unsupported(4, "externalService", Bool),
];
