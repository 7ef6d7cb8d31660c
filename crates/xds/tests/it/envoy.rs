//! Validation of the golden files by a real Envoy.

use std::path::{Path, PathBuf};
use std::process::Command;

use higuma_policy::identity::loadable_certificate;
use higuma_xds::{BootstrapRequest, ProxyKind};
use serde_json::{Map, Value as Json, json};

use crate::cases::{self, Case};
use crate::reflect;

const HCM: &str = "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.\
                   HttpConnectionManager";
const ECHO: &str = "type.googleapis.com/envoy.extensions.filters.network.echo.v3.Echo";
const ROUTER: &str = "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router";

/// Returns the path of Envoy 1.40.0: `HIGUMA_ENVOY`, or the setup script's install location.
pub(crate) fn envoy() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let path = std::env::var_os("HIGUMA_ENVOY")
        .map_or_else(|| root.join(".tools/envoy-1.40.0/envoy"), PathBuf::from);
    assert!(path.is_file(), "Envoy not found at {}: run `make setup`", path.display());
    path
}

/// Returns Envoy's output if it rejects the bootstrap.
pub(crate) fn check(bootstrap: &Json) -> Result<(), String> {
    let dir = tempfile::tempdir().expect("create temp dir");
    let path = dir.path().join("bootstrap.json");
    std::fs::write(&path, bootstrap.to_string()).expect("write bootstrap");
    let output = Command::new(envoy())
        .args(["--mode", "validate", "--use-dynamic-base-id", "-l", "error", "-c"])
        .arg(&path)
        .output()
        .expect("run Envoy");
    let stderr = String::from_utf8_lossy(&output.stderr);
    output.status.success().then_some(()).ok_or_else(|| stderr.into_owned())
}

fn validate(name: &str, bootstrap: &Json) {
    check(bootstrap).unwrap_or_else(|output| panic!("Envoy rejected {name}:\n{output}"));
}

/// Converts a golden file to a static bootstrap. EDS, RDS and ECDS resources are wrapped in static
/// clusters and listeners, so that Envoy validates them too.
pub(crate) fn bootstrap(golden: &Json, secrets: Vec<Json>) -> Json {
    let part = |name: &str| golden[name].as_object().cloned().unwrap_or_default();
    let endpoints = part("endpoints").into_iter().map(|(name, assignment)| {
        json!({"name": format!("{name} by EDS"), "type": "STATIC", "connectTimeout": "1s",
               "loadAssignment": assignment})
    });
    let routes = part("routes").into_iter().enumerate().map(|(i, (name, mut route))| {
        // The share of a backend without instances goes to a cluster that does not exist. Only a
        // static route configuration rejects that.
        route["validateClusters"] = json!(!route.to_string().contains("clusterNotFoundResponseCode"));
        let manager = json!({"@type": HCM, "statPrefix": "rds", "routeConfig": route,
            "httpFilters": [{"name": "envoy.filters.http.router", "typedConfig": {"@type": ROUTER}}]});
        json!({"name": format!("{name} by RDS"),
            "address": {"socketAddress": {"address": "127.0.0.1", "portValue": 40_000 + i}},
            "filterChains": [{"filters": [
                {"name": "envoy.filters.network.http_connection_manager", "typedConfig": manager}]}]})
    });
    let filters = part("filters").into_iter().enumerate().map(|(i, (name, filter))| {
        let mut filters = vec![filter];
        // A chain must end in a terminal filter.
        if name.ends_with("rbac") || name.ends_with("set_filter_state") {
            filters.push(json!({"name": "echo", "typedConfig": {"@type": ECHO}}));
        }
        json!({"name": format!("{name} by ECDS"), "filterChains": [{"filters": filters}],
            "address": {"socketAddress": {"address": "127.0.0.1", "portValue": 50_000 + i}}})
    });
    let values = |map: Map<String, Json>| map.into_iter().map(|(_, value)| value);
    let ads = json!({"name": "ads", "type": "STATIC", "connectTimeout": "1s"});
    let mut clusters: Vec<Json> =
        values(part("clusters")).chain(endpoints).chain(std::iter::once(ads)).collect();
    for cluster in clusters.iter_mut().filter(|cluster| cluster["type"] == "ORIGINAL_DST") {
        use_static_secrets(cluster);
    }
    let listeners: Vec<Json> = values(part("listeners")).chain(routes).chain(filters).collect();
    json!({
        "node": {"id": "default.test", "cluster": "test"},
        "bootstrapExtensions": [{
            "name": "envoy.bootstrap.internal_listener",
            "typedConfig": {"@type": "type.googleapis.com/envoy.extensions.bootstrap.internal_listener.v3.InternalListener"},
        }],
        // The agent sets the same limit.
        "layeredRuntime": {"layers": [
            {"name": "agent", "staticLayer": {"re2.max_program_size.error_level": 100_000}}]},
        "dynamicResources": {"adsConfig": {"apiType": "DELTA_GRPC", "transportApiVersion": "V3",
            "grpcServices": [{"envoyGrpc": {"clusterName": "ads"}}]}},
        "staticResources": {"clusters": clusters, "listeners": listeners, "secrets": secrets},
    })
}

/// A static cluster that needs no endpoints starts before ADS exists, so requesting a secret would crash Envoy.
fn use_static_secrets(value: &mut Json) {
    match value {
        Json::Object(fields) => {
            fields.remove("sdsConfig");
            for field in fields.values_mut() {
                use_static_secrets(field);
            }
        }
        Json::Array(items) => {
            for item in items {
                use_static_secrets(item);
            }
        }
        _ => {}
    }
}

fn golden(case: &Case, name: &str) -> Json {
    let path = case.dir.join(format!("{name}.golden.yaml"));
    let yaml = std::fs::read_to_string(&path).expect("read golden file");
    serde_saphyr::from_str(&yaml).expect("valid YAML")
}

#[test]
fn envoy_accepts_golden_files() {
    for case in cases::all() {
        for proxy in case.proxies() {
            let (config, _) = case.config(&proxy);
            let secrets = config.secrets.values().map(|secret| reflect::resource(secret)).collect();
            let name = proxy.key.name();
            let bootstrap = bootstrap(&golden(&case, name), secrets);
            validate(&format!("{}/{name}", case.name()), &bootstrap);
        }
    }
}

#[test]
fn envoy_accepts_bootstraps() {
    let ca_pem = String::from_utf8(cases::identity().ca_pem.to_vec()).unwrap();
    let sidecar = BootstrapRequest {
        kind: ProxyKind::Sidecar,
        mesh: "default".to_owned(),
        name: "web-1".to_owned(),
        service: "web".to_owned(),
        zone: cases::ZONE.to_owned(),
        admin: ([127, 0, 0, 1].into(), 9901),
        control_planes: vec![("127.0.0.1".to_owned(), 5678), ("::1".to_owned(), 5678)],
        control_plane_uris: Vec::new(),
        ca_pem,
        token: Some("secret-token".to_owned()),
        metadata: [("dataplane.resource".to_owned(), "{}".to_owned())].into(),
    };
    assert!(!format!("{sidecar:?}").contains("secret-token"));
    let names = vec![("localhost".to_owned(), 5678), ("127.0.0.1".to_owned(), 5679)];
    let ingress = BootstrapRequest {
        kind: ProxyKind::Ingress,
        mesh: String::new(),
        service: String::new(),
        control_planes: names,
        token: None,
        ..sidecar.clone()
    };
    for (request, id) in [(sidecar, "default.web-1"), (ingress, ".web-1")] {
        let bootstrap = higuma_xds::bootstrap(&request);
        assert_eq!(bootstrap["node"]["id"], id);
        validate(id, &bootstrap);
    }
}

/// Returns Envoy's output if it rejects a listener that trusts the CAs in `pem`.
fn check_trusted_cas(pem: &str) -> Result<(), String> {
    let inline = |pem: &[u8]| json!({"inlineString": String::from_utf8_lossy(pem)});
    let identity = cases::identity();
    let own = json!({"certificateChain": inline(&identity.cert_chain_pem), "privateKey": inline(&identity.key_pem)});
    let context = json!({
        "@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext",
        "requireClientCertificate": true,
        "commonTlsContext": {"tlsCertificates": [own], "validationContext": {"trustedCa": inline(pem.as_bytes())}},
    });
    let listener = json!({
        "address": {"socketAddress": {"address": "127.0.0.1", "portValue": 40_000}},
        "filterChains": [{"transportSocket": {"name": "tls", "typedConfig": context}}],
    });
    check(&json!({"staticResources": {"listeners": [listener]}}))
}

#[test]
fn envoy_loads_every_corrupted_ca_that_is_accepted() {
    let mut parameters = rcgen::CertificateParams::default();
    parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    // One bit away from a noncharacter.
    parameters.distinguished_name.push(rcgen::DnType::CommonName, "a\u{fffd}");
    let ca = parameters.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
    assert_eq!(loadable_certificate(&ca.pem()), Some(ca.pem()));

    let mut accepted = Vec::new();
    let mut rejected = Vec::new();
    for (index, byte) in ca.der().iter().enumerate() {
        let flipped_bits = (0..u8::BITS).map(|bit| byte ^ (1 << bit));
        let tags_and_digits = 0..=b'9';
        for replacement in flipped_bits.chain(tags_and_digits).chain([0x80, 0xff]) {
            let mut der = ca.der().to_vec();
            der[index] = replacement;
            let is_parsed = x509_parser::parse_x509_certificate(&der).is_ok();
            let pem = pem::encode(&pem::Pem::new("CERTIFICATE", der));
            match loadable_certificate(&pem) {
                Some(pem) => accepted.push(pem),
                None if is_parsed => rejected.push(pem),
                None => {}
            }
        }
    }

    for batch in accepted.chunks(500) {
        if check_trusted_cas(&batch.concat()).is_err() {
            let culprit = batch.iter().find(|pem| check_trusted_cas(pem).is_err());
            panic!("Envoy rejects {culprit:?}");
        }
    }
    check_trusted_cas(&rejected.concat()).expect_err("parsing alone is not enough");
}

/// Verifies that `validate` can fail.
#[test]
#[should_panic(expected = "Envoy rejected duplicate SNI")]
fn envoy_rejects_invalid_config() {
    let chain = json!({"filterChainMatch": {"serverNames": ["a"]}, "filters": []});
    let listener = json!({"name": "l", "filterChains": [chain, chain],
        "address": {"socketAddress": {"address": "127.0.0.1", "portValue": 40_000}}});
    let golden = json!({"listeners": {"l": listener}});
    validate("duplicate SNI", &bootstrap(&golden, Vec::new()));
}
