//! `dataplane.proto`, `dataplane_insight.proto` and `zone_ingress.proto` of
//! `kuma.mesh.v1alpha1`.

use higuma_policy::capability::FieldType;
use serde_json::{Map, Value, json};

use super::Shape::{
    Bool, Duration, Enum, List, Message, Optional, Port, Struct, Text, Timestamp, Uint32,
};
use super::mesh::METRICS_BACKEND;
use super::system::SERVICE_STATS;
use super::{Field, Shape, TAGS, computed, field, unsupported};
use crate::spec::PROTOCOL_TAG;

pub(super) const DATAPLANE: &[Field] = &[
    field(1, "networking", Message(NETWORKING))
        .doc("The proxy's addresses, the services that it offers and those that it calls."),
    field(2, "metrics", METRICS_BACKEND).doc("Overrides for the Mesh's metrics backend."),
    field(3, "probes", Message(PROBES))
        .names(FieldType::LocalPort)
        .doc("Application paths that are exposed without mTLS, for a platform's health probes."),
];

const NETWORKING: &[Field] = &[
    field(1, "inbound", List(&Message(INBOUND)))
        .names(FieldType::LocalPort)
        .doc("The services that the application offers."),
    field(2, "outbound", List(&Message(OUTBOUND)))
        .names(FieldType::LocalPort)
        .doc("The services that the application calls, each on a local port."),
    field(3, "gateway", Message(GATEWAY)).doc(
        "Marks the application as a gateway, which receives traffic directly and has no \
             inbounds.",
    ),
    field(4, "transparent_proxying", Message(TRANSPARENT_PROXYING))
        .doc("Settings for a host that redirects its traffic to the proxy."),
    field(5, "address", Text).names(FieldType::Address).doc(
        "The IP address or hostname on which the proxy listens and other proxies reach \
             it. Required.",
    ),
    field(7, "advertisedAddress", Text)
        .names(FieldType::Address)
        .doc("The address that other proxies use instead, such as that of a container's host."),
    field(8, "admin", Message(ENVOY_ADMIN)).doc("Envoy's admin interface."),
];

/// `EnvoyAdmin`.
const ENVOY_ADMIN: &[Field] = &[field(1, "port", Port)
    .names(FieldType::LocalPort)
    .doc("The loopback port of the admin interface.")];

const INBOUND: &[Field] = &[
    field(2, "tags", TAGS).names(FieldType::Identity).doc(
        "The tags by which policies select the inbound. kuma.io/service is required, \
             and kuma.io/protocol defaults to tcp.",
    ),
    field(3, "port", Port)
        .doc("The port on which the proxy accepts connections for the service. Required."),
    field(4, "servicePort", Port)
        .doc("The port on which the application listens. Defaults to port."),
    field(5, "address", Text)
        .names(FieldType::Address)
        .doc("The IP address of the listener. Defaults to networking.address."),
    field(6, "serviceAddress", Text).names(FieldType::Address).doc(
        "The IP address on which the application listens. Defaults to the listener's \
             address, or to loopback if that is a wildcard or both use the same port.",
    ),
    field(7, "health", Message(HEALTH))
        .doc("The health of the application. If absent, the inbound is ready."),
    field(8, "serviceProbe", Message(SERVICE_PROBE))
        .doc("A periodic check of the application's port, which determines health."),
    field(9, "state", INBOUND_STATE).doc("NotReady and Ignored set health.ready to false. An Ignored inbound does not count as failing."),
    field(10, "name", Text).doc(
        "The name that a policy's sectionName matches. An unnamed inbound is matched by \
             its port.",
    ),
    field(11, "protocol", Text).doc("Stored as the tag kuma.io/protocol, which it overrides."),
];

const INBOUND_STATE: Shape = Enum { names: &["Ready", "NotReady", "Ignored"], unsupported: &[] };

const HEALTH: &[Field] = &[field(1, "ready", Bool).doc("Whether the inbound receives traffic.")];

const SERVICE_PROBE: &[Field] = &[
    field(1, "interval", Duration)
        .doc("The time between probes, from 0.1s to 3600s. Defaults to 1s."),
    field(2, "timeout", Duration)
        .doc("The time after which a probe fails, from 0.1s to 3600s. Defaults to 1s."),
    field(3, "unhealthy_threshold", Optional(&Uint32)).doc(
        "The number of consecutive failures that mark the inbound as not ready. Defaults to 2.",
    ),
    field(4, "healthy_threshold", Optional(&Uint32)).doc(
        "The number of consecutive successes that mark the inbound as ready. Defaults \
             to 1.",
    ),
    field(5, "tcp", Message(TCP_PROBE)).doc("Selects a TCP probe, which is the default."),
    field(1001, "http", Message(HTTP_PROBE)).doc(
        "Also sends a GET request, which must get a status from 200 to 399, or 429. It uses HTTP/2 if the \
         inbound's protocol is http2 or grpc. Specific to Higuma.",
    ),
    field(1002, "grpc", Message(GRPC_PROBE)).doc(
        "Also calls grpc.health.v1.Health/Check, which must return SERVING. Specific to Higuma.",
    ),
];

const TCP_PROBE: &[Field] = &[
    field(1001, "send", Text).doc("Text to send after connecting. Specific to Higuma."),
    field(1002, "receive", Text)
        .doc("Text that must appear in the first 32 KiB of the response. Specific to Higuma."),
];

const GRPC_PROBE: &[Field] = &[field(1, "service", Text)
    .doc("The gRPC service to ask about. Defaults to the server as a whole.")];

const HTTP_PROBE: &[Field] = &[field(1, "path", Text)
    .required("cannot be empty")
    .doc("The path to request, such as /health.")];

const OUTBOUND: &[Field] = &[
    field(3, "address", Text)
        .names(FieldType::Address)
        .doc("The IP address of the local listener. Defaults to 127.0.0.1."),
    field(4, "port", Port).doc("The local port to which the application connects. Required."),
    field(5, "tags", TAGS).doc("The tags of the destination, including kuma.io/service."),
    field(6, "backendRef", Message(BACKEND_REF))
        .doc("A port of a resource that defines a service, instead of tags."),
];

const BACKEND_KIND: Field =
    field(1, "kind", Text).doc("MeshService, MeshMultiZoneService or MeshExternalService.");
const BACKEND_NAME: Field =
    field(2, "name", Text).doc("The name of the resource. A MeshService must be in this zone.");

const BACKEND_REF: &[Field] = &[
    BACKEND_KIND,
    BACKEND_NAME,
    field(3, "port", Port).doc("The port of the resource. Required."),
    field(4, "labels", TAGS).doc(
        "Labels that the resource must all have, instead of name. Of several matches, one in this \
         zone is preferred, then the oldest.",
    ),
];

const GATEWAY: &[Field] = &[
    field(1, "tags", TAGS)
        .names(FieldType::Identity)
        .doc("The tags by which policies select the gateway. kuma.io/service is required."),
    field(2, "type", Enum { names: &["DELEGATED", "BUILTIN"], unsupported: &["BUILTIN"] }).doc(
        "Must be DELEGATED: you run the gateway, and the proxy carries its outbound \
             traffic.",
    ),
];

const TRANSPARENT_PROXYING: &[Field] = &[
    field(1, "redirect_port_inbound", Port)
        .doc("The port to which inbound connections are redirected, usually 15006."),
    field(2, "redirect_port_outbound", Port)
        .doc("The port to which outbound connections are redirected, usually 15001."),
    field(3, "direct_access_services", List(&Text)).doc(
        "The services whose instances in this zone the application calls by IP address. An \
         asterisk stands for all.",
    ),
    field(5, "reachable_services", List(&Text)).doc(
        "The services that the application calls by name. Defaults to those that permissions \
         allow under strict mTLS, and otherwise to all.",
    ),
    field(6, "ip_family_mode", IP_FAMILY_MODE)
        .doc("The address families that the proxy accepts. Defaults to those of its host."),
    field(7, "reachable_backends", Message(REACHABLE_BACKENDS)).doc(
        "The resources of services that the application calls by name. Defaults \
         to none if reachableServices is set, and otherwise follows permissions in the same way.",
    ),
];

const IP_FAMILY_MODE: Shape =
    Enum { names: &["UnSpecified", "DualStack", "IPv4", "IPv6"], unsupported: &[] };

const REACHABLE_BACKENDS: &[Field] =
    &[field(1, "refs", List(&Message(REACHABLE_BACKEND_REF))).doc("Any entry may match.")];

const REACHABLE_BACKEND_REF: &[Field] = &[
    BACKEND_KIND,
    BACKEND_NAME,
    field(3, "namespace", Text)
        .doc("The namespace of the named resource. Defaults to the proxy's."),
    field(4, "port", Optional(&Port)).doc("One port of the resource. Defaults to all."),
    field(5, "labels", TAGS).doc("Labels that the resources must all have, instead of name."),
];

const PROBES: &[Field] = &[
    field(1, "port", Port).doc("The port of the probe listener. Required."),
    field(2, "endpoints", List(&Message(PROBE_ENDPOINT))).doc("The paths to expose."),
];

const PROBE_ENDPOINT: &[Field] = &[
    field(1, "inbound_port", Port).doc("The application port that receives the probe."),
    field(2, "inbound_path", Text).doc("The application path that receives the probe."),
    field(3, "path", Text).doc("The path on the probe listener."),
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
    field(1, "zone", Text).doc("The zone of the ingress, which its control plane sets."),
    field(2, "networking", Message(INGRESS_NETWORKING)).doc("The addresses of the ingress."),
    computed(3, "availableServices", List(&Message(AVAILABLE_SERVICE)))
        .doc("The services that other zones can reach through the ingress."),
];

const INGRESS_NETWORKING: &[Field] = &[
    field(1, "address", Text)
        .names(FieldType::Address)
        .doc("The address on which the ingress listens."),
    field(2, "advertisedAddress", Text)
        .names(FieldType::Address)
        .doc("The address to which other zones connect. They ignore an ingress without one."),
    field(3, "port", Port).doc("The port on which the ingress listens. Required."),
    field(4, "advertisedPort", Port).doc("The port to which other zones connect."),
    field(5, "admin", Message(ENVOY_ADMIN)).doc("Envoy's admin interface."),
];

pub(super) const ZONE_EGRESS: &[Field] = &[
    field(1, "zone", Text).doc("The zone of the egress, which its control plane sets."),
    field(2, "networking", Message(EGRESS_NETWORKING)).doc("The address of the egress."),
];

const EGRESS_NETWORKING: &[Field] = &[
    field(1, "address", Text)
        .names(FieldType::Address)
        .doc("The address on which the egress listens, and to which proxies connect. Required."),
    field(2, "port", Port).doc("The port on which the egress listens. Required."),
    field(3, "admin", Message(ENVOY_ADMIN)).doc("Envoy's admin interface."),
];

const AVAILABLE_SERVICE: &[Field] = &[
    field(1, "tags", TAGS),
    field(2, "instances", Uint32),
    field(3, "mesh", Text),
    unsupported(4, "externalService", Bool),
    field(100, "ports", List(&Port)),
    field(101, "callers", List(&Text)),
];

/// Rewrites the `state` and `protocol` of a canonical Dataplane's inbounds as `health` and a tag, so
/// that each has one stored form. Returns whether there were any.
pub(super) fn normalize_inbounds(dataplane: &mut Map<String, Value>) -> bool {
    let inbounds =
        dataplane.get_mut("networking").and_then(|it| it.get_mut("inbound")?.as_array_mut());
    let mut changed = false;
    for inbound in inbounds.into_iter().flatten() {
        let Value::Object(fields) = inbound else { continue };
        let [state, protocol] = ["state", "protocol"].map(|field| fields.shift_remove(field));
        changed |= state.is_some() || protocol.is_some();
        if let Some(state) = state {
            inbound["health"] = json!({"ready": false});
            if state == "Ignored" {
                inbound["state"] = state;
            }
        }
        if let Some(protocol) = protocol {
            inbound["tags"][PROTOCOL_TAG] = protocol;
        }
    }
    changed
}
