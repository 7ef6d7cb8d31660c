//! Adapts the zone's bootstrap to the relay. The zone still describes a direct connection,
//! including the token, because older agents pass its bootstrap to Envoy unchanged.

use std::net::SocketAddr;
use std::path::Path;

use higuma_api::enforcement::LIMITS_CONNECTIONS_KEY;
use serde_json::{Value, json};

use super::Request;
use crate::{AdminAddress, overload};

/// Envoy's reconnect back-off also paces the agent's attempts to reach the zone. The zone's grace
/// period after a restart relies on the maximum.
const RECONNECT_BASE: &str = "0.100s";
const RECONNECT_MAX: &str = "2s";
const HTTP_OPTIONS: &str = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";
const DNS_RESOLVER: &str = "typedDnsResolverConfig";
const LOCAL_SERVICE_ADDRESSES: &str = "higuma.local-service-addresses";
const AUTOMATIC_PORT: &str = "higuma.automatic-port";
const SERVER_NAMES: &str = "/staticResources/clusters/0/transportSocket/typedConfig\
    /commonTlsContext/validationContext/matchTypedSubjectAltNames";

/// Returns the URI SANs that identify the zone's replicas.
pub(crate) fn zone_uris(config: &Value) -> Vec<String> {
    let names = config.pointer(SERVER_NAMES).and_then(Value::as_array).into_iter().flatten();
    let uris = names.filter(|name| name["sanType"] == "URI");
    uris.filter_map(|name| Some(name["matcher"]["exact"].as_str()?.to_owned())).collect()
}

/// Removes the token and points Envoy at this process. Also applies to a cached bootstrap, which
/// an earlier process has already rewritten.
pub(crate) fn rewrite(config: &mut Value, request: &Request, ads: &Path, admin: &AdminAddress) {
    let Some(fields) = config.as_object_mut() else { return };
    fields.remove("revokedCertificates");
    let address = match admin {
        AdminAddress::Socket(path) => json!({"pipe": {"path": path, "mode": 0o600}}),
        AdminAddress::Port(addr) => {
            json!({"socketAddress": {"address": addr.ip(), "portValue": addr.port()}})
        }
    };
    fields.insert("admin".to_owned(), json!({"address": address}));
    match request.resolver {
        Some(resolver) => fields.insert(DNS_RESOLVER.to_owned(), dns_resolver(resolver)),
        None => fields.remove(DNS_RESOLVER),
    };
    if let Some(Value::Object(metadata)) = config.pointer_mut("/node/metadata") {
        metadata.insert("higuma.capabilities".to_owned(), request.capabilities.to_string().into());
        metadata.insert("higuma.instance".to_owned(), json!(request.instance));
        metadata.insert("version".to_owned(), json!(request.version).to_string().into());
        metadata.insert("higuma.access-logs".to_owned(), json!("true"));
        metadata.insert(higuma_api::query::AGENT_QUERIES_KEY.to_owned(), json!("true"));
        metadata.extend(system_roots().map(|path| ("higuma.system-roots".to_owned(), json!(path))));
        metadata.extend(
            std::env::var("HOST_IP").ok().map(|ip| ("higuma.node-address".to_owned(), json!(ip))),
        );
        metadata.extend(request.metrics.map(|addr| ("higuma.metrics".to_owned(), json!(addr))));

        metadata.remove(LOCAL_SERVICE_ADDRESSES);
        let addresses =
            Vec::from_iter(request.local_service_addresses.iter().map(ToString::to_string));
        if !addresses.is_empty() {
            metadata.insert(LOCAL_SERVICE_ADDRESSES.to_owned(), json!(addresses.join(",")));
        }

        metadata.remove(AUTOMATIC_PORT);
        if let Some(port) = request.automatic_port {
            metadata.insert(AUTOMATIC_PORT.to_owned(), json!(port.to_string()));
        }
        if request.bind_outbounds {
            metadata.insert("higuma.redirects-vips".to_owned(), json!("true"));
        }
    }
    limit_connections(config, request);
    let Some(services) = config.pointer_mut("/dynamicResources/adsConfig/grpcServices") else {
        return;
    };
    let name = services[0]["envoyGrpc"]["clusterName"].clone();
    let back_off = json!({"baseInterval": RECONNECT_BASE, "maxInterval": RECONNECT_MAX});
    *services = json!([{"envoyGrpc": {
        "clusterName": name,
        "authority": "agent",
        "retryPolicy": {"retryBackOff": back_off},
    }}]);
    let endpoint = json!({"endpoint": {"address": {"pipe": {"path": ads}}}});
    let clusters = config.pointer_mut("/staticResources/clusters").and_then(Value::as_array_mut);
    for cluster in clusters.into_iter().flatten().filter(|cluster| cluster["name"] == name) {
        *cluster = json!({
            "name": name,
            "type": "STATIC",
            "loadAssignment": {"clusterName": name, "endpoints": [{"lbEndpoints": [endpoint]}]},
            "typedExtensionProtocolOptions": {HTTP_OPTIONS: {
                "@type": format!("type.googleapis.com/{HTTP_OPTIONS}"),
                "explicitHttpConfig": {"http2ProtocolOptions": {}},
            }},
        });
    }
}

/// Makes Envoy reject the inbound connections that it has no memory or files for, because it would crash.
fn limit_connections(config: &mut Value, request: &Request) {
    let Some(connections) = request.max_connections else { return };
    config["overloadManager"] = overload::manager(connections);
    config["admin"]["ignoreGlobalConnLimit"] = true.into();

    let Some(Value::Object(metadata)) = config.pointer_mut("/node/metadata") else { return };
    if let Some(offer) = metadata.get_mut(LIMITS_CONNECTIONS_KEY) {
        *offer = json!("true");
    }
    if request.dataplane.is_none() {
        metadata.insert("higuma.max-connections".to_owned(), connections.to_string().into());
    }
}

/// Makes Envoy send its queries to the agent, which applies the host's search domains.
fn dns_resolver(address: SocketAddr) -> Value {
    json!({
        "name": "envoy.network.dns_resolver.cares",
        "typedConfig": {
            "@type": "type.googleapis.com/envoy.extensions.network.dns_resolver.cares.v3.CaresDnsResolverConfig",
            "resolvers": [{"socketAddress": {"address": address.ip(), "portValue": address.port()}}],
            "dnsResolverOptions": {"noDefaultSearchDomain": true, "useTcpForDnsLookups": true},
        },
    })
}

/// Returns the file with the CAs that this host trusts. Envoy rejects a cluster whose file has none.
fn system_roots() -> Option<String> {
    const MAX_BYTES: u64 = 8 << 20;
    let known = [
        "/etc/ssl/certs/ca-certificates.crt",
        "/etc/pki/tls/certs/ca-bundle.crt",
        "/etc/ssl/ca-bundle.pem",
        "/etc/ssl/cert.pem",
    ];
    std::env::var("SSL_CERT_FILE").into_iter().chain(known.map(str::to_owned)).find(|path| {
        higuma_files::read_text(path.as_ref(), MAX_BYTES)
            .is_ok_and(|pem| pem.contains("BEGIN CERTIFICATE"))
    })
}
