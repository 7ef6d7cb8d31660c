//! `mesh.proto` and `metrics.proto` of `kuma.mesh.v1alpha1`.

use higuma_policy::capability::FieldType;

use super::Shape::{
    Bool, Double, Duration, Enum, List, Message, Optional, Plugin, Port, Struct, Text, Uint32,
};
use super::{Field, Shape, TAGS, field, unsupported, unsupported_unless_blank};

pub(super) const MESH: &[Field] = &[
    field(1, "mtls", Message(MTLS)).doc("Mutual TLS between the proxies of the mesh."),
    field(2, "tracing", Message(TRACING)).doc("The collectors that a TrafficTrace can use."),
    field(3, "logging", Message(LOGGING))
        .doc("Access log backends, which TrafficLog policies refer to."),
    field(4, "metrics", Message(METRICS)).doc("The metrics that each proxy exposes."),
    field(5, "networking", Message(NETWORKING)).doc("Settings for traffic that leaves the mesh."),
    field(6, "routing", Message(ROUTING)).doc("Mesh-wide routing settings."),
    field(7, "constraints", Message(CONSTRAINTS)).doc("Limits on which proxies may join the mesh."),
    field(8, "skipCreatingInitialPolicies", List(&Text)).doc(
        "With `MeshRetry` or `*`, only a policy retries a request that the application may have \
         received. Other kinds have no effect, because Higuma creates no default policies.",
    ),
    field(9, "meshServices", Message(MESH_SERVICES))
        .doc("How MeshServices are generated and used."),
];

const MTLS: &[Field] = &[
    field(1, "enabledBackend", Text)
        .doc("The name of the CA that issues certificates. If empty, mTLS is off."),
    field(2, "backends", List(&Message(CA_BACKEND))).doc(
        "The certificate authorities: the current one and, during a rotation, its \
             replacement.",
    ),
    field(3, "skipValidation", Bool).doc("Has no effect: the CA is always validated."),
];

const CA_BACKEND: &[Field] = &[
    field(1, "name", Text).required("cannot be empty").doc("The name of the CA, a DNS label."),
    field(2, "type", CA_TYPE)
        .required("is missing; expected builtin or provided")
        .doc("Whether the control plane generates the CA or you provide it in Secrets."),
    field(3, "dpCert", Message(DP_CERT)).doc("Settings for the certificates of proxies."),
    field(4, "conf", Struct).contents(CA_CONF).doc("Settings for the type of CA."),
    field(5, "mode", Enum { names: &["STRICT", "PERMISSIVE"], unsupported: &[] })
        .doc("Whether inbounds require mTLS (STRICT, the default) or also accept plaintext."),
    unsupported_unless_blank(6, "rootChain", Message(&[field(1, "requestTimeout", Duration)])),
];

const CA_TYPE: Shape =
    Plugin { supported: &["builtin", "provided"], kong_only: &["acmpca", "certmanager", "vault"] };

const CA_CONF: &[Field] = &[
    field(1, "caCert", Message(CA_CERT)).doc("The parameters of a builtin CA."),
    field(2, "cert", Message(DATA_SOURCE))
        .names(FieldType::Identity)
        .doc("The PEM certificate of a provided CA."),
    field(3, "key", Message(DATA_SOURCE)).doc("The PEM private key of a provided CA."),
];

const CA_CERT: &[Field] = &[
    field(1, "RSAbits", Uint32)
        .doc("The size of an RSA key: 2048, 3072 or 4096. If unset, the key is ECDSA P-256."),
    field(2, "expiration", Text).doc("The lifetime of the CA, from 1y to 100y. Defaults to 10y."),
];

const DATA_SOURCE: &[Field] =
    &[field(1, "secret", Text).names(FieldType::Secret).doc("The name of a Secret in the mesh.")];

const DP_CERT: &[Field] = &[
    field(1, "rotation", Message(ROTATION)).doc("Settings for the renewal of certificates."),
    unsupported(2, "requestTimeout", Duration),
];

const ROTATION: &[Field] = &[field(1, "expiration", Text)
    .doc("The lifetime of a certificate, from 10m to 10y. Defaults to 24h.")];

const TRACING: &[Field] = &[
    field(1, "defaultBackend", Text).doc("The name of the default tracing backend."),
    field(2, "backends", List(&Message(TRACING_BACKEND))).doc("The trace collectors."),
];

const TRACING_BACKEND: &[Field] = &[
    field(1, "name", Text).doc("A unique name for the backend."),
    field(2, "sampling", Optional(&Double)).doc("The percentage of requests to trace."),
    field(3, "type", Text).doc("The type of collector: zipkin or datadog."),
    field(4, "conf", Struct).names(FieldType::Address).doc("Settings for the type of collector."),
];

const LOGGING: &[Field] = &[
    field(1, "defaultBackend", Text).doc("The backend of a TrafficLog that does not name one."),
    field(2, "backends", List(&Message(LOGGING_BACKEND))).doc("The destinations of access logs."),
];

const LOGGING_BACKEND: &[Field] = &[
    field(1, "name", Text).doc("A unique name for the backend."),
    field(2, "format", Text)
        .names(FieldType::LogFormat)
        .doc("The format of a log line, with Envoy's command operators such as %START_TIME%."),
    field(3, "type", Text).doc("The type of backend: file or tcp."),
    field(4, "conf", Struct).contents(LOGGING_CONF).doc("Settings for the type of backend."),
];

const LOGGING_CONF: &[Field] = &[
    field(1, "path", Text)
        .names(FieldType::File)
        .doc("The file that a file backend appends to, on the proxy's host."),
    field(2, "address", Text)
        .names(FieldType::Address)
        .doc("The host and port that a tcp backend sends lines to."),
];

const METRICS: &[Field] = &[
    field(1, "enabledBackend", Text)
        .doc("The name of the backend in use. If empty, proxies expose no metrics."),
    field(2, "backends", List(&METRICS_BACKEND)).doc("The available metrics backends."),
];

pub(super) const METRICS_BACKEND: Shape = Message(&[
    field(1, "name", Text).doc("A unique name for the backend."),
    field(2, "type", Text).doc("The type of backend, which must be prometheus."),
    field(3, "conf", Struct).contents(PROMETHEUS).doc("Settings for the Prometheus endpoint."),
]);

const PROMETHEUS: &[Field] = &[
    field(1, "port", Port)
        .names(FieldType::MetricsPort)
        .doc("The port of the endpoint. Defaults to 5670."),
    field(2, "path", Text).doc("The path of the endpoint. Defaults to /metrics."),
    field(3, "tags", TAGS)
        .doc("The tags by which permissions select the endpoint. Only a Mesh can set them."),
    field(4, "skipMTLS", Bool).doc("Whether to serve metrics without mTLS. Ignored if tls is set."),
    field(5, "aggregate", List(&Message(AGGREGATE)))
        .doc("Applications whose metrics are merged with the proxy's."),
    field(6, "envoy", Message(ENVOY_METRICS)).doc("A filter for Envoy's metrics."),
    field(7, "tls", Message(METRICS_TLS)).doc("The transport security of the endpoint."),
];

const AGGREGATE: &[Field] = &[
    field(1, "name", Text).doc("A unique name, by which a Dataplane overrides the Mesh's entry."),
    field(2, "port", Port)
        .names(FieldType::LocalPort)
        .doc("The port on which the application serves metrics."),
    field(3, "path", Text).doc("The path of the application's metrics. Defaults to /metrics."),
    field(4, "enabled", Bool).doc("Whether to scrape the application. Defaults to true."),
    field(5, "address", Text)
        .names(FieldType::Address)
        .doc("A loopback address or the Dataplane's address, which is the default."),
];

const ENVOY_METRICS: &[Field] = &[
    field(1, "filterRegex", Text).doc("An RE2 expression that metric names must match."),
    field(2, "usedOnly", Bool).doc("Whether to omit metrics that were never updated."),
];

const METRICS_TLS: &[Field] =
    &[field(1, "mode", Text).doc("Either activeMTLSBackend, the default, or disabled.")];

const NETWORKING: &[Field] =
    &[field(1, "outbound", Message(OUTBOUND)).doc("Settings for outbound traffic.")];

const OUTBOUND: &[Field] = &[field(1, "passthrough", Optional(&Bool)).doc(
    "Whether transparent proxies may connect to addresses outside the mesh. Defaults to true.",
)];

const ROUTING: &[Field] = &[
    field(1, "localityAwareLoadBalancing", Bool)
        .doc("Whether to prefer instances in the caller's zone."),
    field(2, "zoneEgress", Bool).doc(
        "Whether traffic to other zones and external services passes through a zone egress. Requires mTLS.",
    ),
    field(3, "defaultForbidMeshExternalServiceAccess", Bool)
        .doc("Whether a MeshExternalService that no MeshTrafficPermission selects denies all callers."),
];

const CONSTRAINTS: &[Field] = &[field(1, "dataplaneProxy", Message(PROXY_CONSTRAINTS))
    .doc("Constraints on the tags of Dataplanes.")];

const PROXY_CONSTRAINTS: &[Field] = &[
    field(1, "requirements", TAG_RULES)
        .doc("Rules of which a proxy must match at least one, unless the list is empty."),
    field(2, "restrictions", TAG_RULES).doc("Rules of which a proxy must match none."),
];

const TAG_RULES: Shape = List(&Message(&[
    field(1, "tags", TAGS).doc("Tags that must all match. An asterisk matches any value.")
]));

const MESH_SERVICES: &[Field] = &[field(1, "mode", MESH_SERVICES_MODE).doc(
    "Unless it is Disabled, zones generate a MeshService for each kuma.io/service tag. With \
     ReachableBackends, a proxy gets only the MeshServices in its reachableBackends. With Exclusive, \
     a proxy that has reachableBackends gets only the .mesh names in its reachableServices.",
)];

const MESH_SERVICES_MODE: Shape =
    Enum { names: &["Disabled", "Everywhere", "ReachableBackends", "Exclusive"], unsupported: &[] };
