//! Envoy's bootstrap configuration: the node identity and the control plane connection.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use higuma_model::vip;
use serde_json::{Map, Value as Json, json};

use crate::names;
use crate::proxy::{ListenerRevision, ProxyKind};

const CONNECT_TIMEOUT: &str = "1s";
/// TCP keepalive detects a dead host after this time plus three intervals. HTTP/2 pings detect a
/// hung process, but cost the control plane CPU time per proxy.
const KEEPALIVE_IDLE_SECONDS: u32 = 5;
const KEEPALIVE_INTERVAL_SECONDS: u32 = 1;
const KEEPALIVE_PROBES: u32 = 3;
const PING_INTERVAL: &str = "10s";
const PING_TIMEOUT: &str = "5s";
/// Reconnect backoff. Proxies reconnect to a restarted control plane within two seconds, which its
/// grace period for marking them offline relies on.
const RECONNECT_BASE: &str = "0.200s";
const RECONNECT_MAX: &str = "2s";
/// The stream's `:authority`. Envoy defaults to the cluster name, which servers reject as an
/// invalid host.
const AUTHORITY: &str = "control-plane";

/// Parameters for generating an Envoy bootstrap.
#[derive(Clone)]
pub struct BootstrapRequest {
    pub kind: ProxyKind,
    /// Empty for ingresses.
    pub mesh: String,
    pub name: String,
    /// The proxy's service, set as `node.cluster` to make config dumps readable.
    pub service: String,
    pub zone: String,
    /// Address of Envoy's admin interface.
    pub admin: (IpAddr, u16),
    /// Host (IP address or name) and port of each zone replica. Must not be empty.
    pub control_planes: Vec<(String, u16)>,
    /// URI SANs of the replicas' certificates, which also match replicas added later.
    pub control_plane_uris: Vec<String>,
    /// PEM roots that verify the control plane certificates.
    pub ca_pem: String,
    /// Secret sent in the stream's `authorization` header, without a scheme as in Kuma.
    pub token: Option<String>,
    /// `node.metadata`, such as `dataplane.resource`.
    pub metadata: BTreeMap<String, String>,
}

impl fmt::Debug for BootstrapRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BootstrapRequest")
            .field("kind", &self.kind)
            .field("mesh", &self.mesh)
            .field("name", &self.name)
            .field("control_planes", &self.control_planes)
            .finish_non_exhaustive()
    }
}

/// Returns Envoy's bootstrap as JSON (`envoy.config.bootstrap.v3.Bootstrap`).
pub fn bootstrap(request: &BootstrapRequest) -> Json {
    let to_address = |(host, port): (IpAddr, u16)| socket_address(&host.to_string(), port);
    json!({
        "node": {
            "id": node_id(request),
            "cluster": node_cluster(request),
            "locality": {"zone": request.zone},
            "metadata": metadata(request),
        },
        "admin": {"address": to_address(request.admin)},
        "dynamicResources": {
            "ldsConfig": {"ads": {}, "resourceApiVersion": "V3", "initialFetchTimeout": "0s"},
            "cdsConfig": {"ads": {}, "resourceApiVersion": "V3", "initialFetchTimeout": "0s"},
            "adsConfig": {
                "apiType": "DELTA_GRPC",
                "transportApiVersion": "V3",
                "setNodeOnFirstMessageOnly": true,
                "grpcServices": [grpc_service(request)],
            },
        },
        "bootstrapExtensions": [{
            "name": "envoy.bootstrap.internal_listener",
            "typedConfig": {"@type": "type.googleapis.com/envoy.extensions.bootstrap.internal_listener.v3.InternalListener"},
        }],
        "staticResources": {"clusters": [ads_cluster(request)]},
        // Statistics are half of the memory of a service, and a proxy never calls most of its services.
        "deferredStatOptions": {"enableDeferredCreationStats": true},
        "statsConfig": {"statsMatcher": {"exclusionList": {"patterns": vip_listener_stats()}}},
    })
}

/// Matches the statistics of the listeners on VIPs. Those of their filters and clusters count the same
/// traffic by service.
fn vip_listener_stats() -> Vec<Json> {
    let (network, prefix_length) = vip::RANGE;
    let first = network.octets()[0];
    let last = first | u8::MAX >> prefix_length;
    (first..=last).map(|octet| json!({"prefix": format!("listener.{octet}.")})).collect()
}

/// Returns `<mesh>.<name>`, which identifies the resource. Mesh names contain no dots.
fn node_id(request: &BootstrapRequest) -> String {
    format!("{}.{}", request.mesh, request.name)
}

fn node_cluster(request: &BootstrapRequest) -> &str {
    match request.kind {
        ProxyKind::Ingress => "ingress",
        ProxyKind::Egress => "egress",
        ProxyKind::Sidecar if request.service.is_empty() => "unknown",
        ProxyKind::Sidecar => &request.service,
    }
}

fn metadata(request: &BootstrapRequest) -> Map<String, Json> {
    let kind = match request.kind {
        ProxyKind::Sidecar => "dataplane",
        ProxyKind::Ingress => "ingress",
        ProxyKind::Egress => "egress",
    };
    let own = [
        ("dataplane.proxyType".to_owned(), json!(kind)),
        (ListenerRevision::KEY.to_owned(), json!(ListenerRevision::LATEST_NUMBER)),
    ];
    let custom = request.metadata.iter().map(|(key, value)| (key.clone(), json!(value)));
    custom.chain(own).collect()
}

fn grpc_service(request: &BootstrapRequest) -> Json {
    let token = request.token.iter().map(|token| json!({"key": "authorization", "value": token}));
    json!({
        "envoyGrpc": {
            "clusterName": names::control_plane(),
            "authority": AUTHORITY,
            "retryPolicy": {
                "retryBackOff": {"baseInterval": RECONNECT_BASE, "maxInterval": RECONNECT_MAX},
            },
        },
        "initialMetadata": token.collect::<Vec<_>>(),
    })
}

fn ads_cluster(request: &BootstrapRequest) -> Json {
    let hosts = &request.control_planes;
    let all_ips = hosts.iter().all(|(host, _)| host.parse::<IpAddr>().is_ok());
    let endpoints: Vec<Json> = hosts
        .iter()
        .map(|(host, port)| json!({"endpoint": {"address": socket_address(host, *port)}}))
        .collect();
    json!({
        "name": names::control_plane(),
        "type": if all_ips { "STATIC" } else { "STRICT_DNS" },
        "connectTimeout": CONNECT_TIMEOUT,
        "upstreamConnectionOptions": {"tcpKeepalive": {
            "keepaliveTime": KEEPALIVE_IDLE_SECONDS,
            "keepaliveInterval": KEEPALIVE_INTERVAL_SECONDS,
            "keepaliveProbes": KEEPALIVE_PROBES,
        }},
        "loadAssignment": {
            "clusterName": names::control_plane(),
            "endpoints": [{"lbEndpoints": endpoints}],
        },
        "typedExtensionProtocolOptions": {
            "envoy.extensions.upstreams.http.v3.HttpProtocolOptions": {
                "@type": "type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions",
                "explicitHttpConfig": {"http2ProtocolOptions": {
                    "connectionKeepalive": {
                        "interval": PING_INTERVAL,
                        "timeout": PING_TIMEOUT,
                    },
                }},
            },
        },
        "transportSocket": {
            "name": "envoy.transport_sockets.tls",
            "typedConfig": tls(request),
        },
    })
}

/// Requires a control plane certificate that matches one of the hosts or the zone's URI.
fn tls(request: &BootstrapRequest) -> Json {
    let names = request.control_planes.iter().map(|(host, _)| {
        let kind = if host.parse::<IpAddr>().is_ok() { "IP_ADDRESS" } else { "DNS" };
        json!({"sanType": kind, "matcher": {"exact": host}})
    });
    let uris = request.control_plane_uris.iter();
    let uris = uris.map(|uri| json!({"sanType": "URI", "matcher": {"exact": uri}}));
    let name = request.control_planes.iter().find(|(host, _)| host.parse::<IpAddr>().is_err());
    let mut context = json!({
        "@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext",
        "commonTlsContext": {
            "tlsParams": {"tlsMinimumProtocolVersion": "TLSv1_2"},
            "alpnProtocols": ["h2"],
            "validationContext": {
                "trustedCa": {"inlineString": request.ca_pem},
                "matchTypedSubjectAltNames": names.chain(uris).collect::<Vec<_>>(),
            },
        },
    });
    if let Some((host, _)) = name {
        context["sni"] = json!(host);
    }
    context
}

fn socket_address(host: &str, port: u16) -> Json {
    json!({"socketAddress": {"address": host, "portValue": port}})
}
