//! Tests of what a document may name.

use higuma_policy::{Capabilities, Capability};

use super::*;

fn document(manifest: Value) -> Document {
    Document::parse(manifest).unwrap()
}

fn standalone() -> Role {
    Role::Standalone("east".into())
}

fn put_as(
    state: &Snapshot,
    principal: Principal,
    manifest: &Value,
) -> Result<AdmittedChange, Rejection> {
    Admission { principal, ..admission(state, &standalone()) }.put(document(manifest.clone()), None)
}

fn store(state: &mut Snapshot, manifest: &Value) {
    let admitted = put_as(state, Principal::Administrator, manifest).unwrap();
    let resource = draft(&admitted).to_resource(standalone().owner());
    state.put(Resource { modified_at: state.version() + 1, ..resource }.into());
}

fn with_mesh() -> Snapshot {
    testing::snapshot([testing::mesh("default").resource(standalone().owner(), 1)])
}

fn resource(kind: &str, spec: Value) -> Value {
    json!({"type": kind, "name": "example", "spec": spec})
}

fn secret(name: &str, data: &str) -> Value {
    json!({"type": "Secret", "name": name, "data": data})
}

fn external(address: &str) -> Value {
    let endpoints = json!([{"address": address, "port": 5681}]);
    resource("MeshExternalService", json!({"match": {"port": 80}, "endpoints": endpoints}))
}

fn external_with_key(key: &str) -> Value {
    let mut service = external("partner.example.com");
    let verification = json!({"clientCert": {"secret": "cert"}, "clientKey": {"secret": key}});
    service["spec"]["tls"] = json!({"enabled": true, "verification": verification});
    service
}

fn legacy_with_key(key: &str) -> Value {
    let tls =
        json!({"enabled": true, "clientCert": {"secret": "cert"}, "clientKey": {"secret": key}});
    json!({"type": "ExternalService", "name": "example", "tags": {"kuma.io/service": "partner"},
        "networking": {"address": "partner.example.com:443", "tls": tls}})
}

fn access_log(backend: Value) -> Value {
    let target = json!({"kind": "MeshService", "name": "api"});
    resource(
        "MeshAccessLog",
        json!({"to": [{"targetRef": target, "default": {"backends": [backend]}}]}),
    )
}

fn file_log() -> Value {
    access_log(json!({"type": "File", "file": {"path": "/etc/profile"}}))
}

fn provided_ca_mesh() -> Value {
    let conf = json!({"cert": {"secret": "cert"}, "key": {"secret": "root-key"}});
    let backends = json!([{"name": "ca", "type": "provided", "conf": conf}]);
    json!({"type": "Mesh", "name": "default", "mtls": {"enabledBackend": "ca", "backends": backends}})
}

fn with_secrets() -> Snapshot {
    let mut state = with_mesh();
    for name in ["cert", "root-key", "client-key"] {
        store(&mut state, &secret(name, "YQ=="));
    }
    state
}

fn trust(domain: &str) -> Value {
    let example = include_str!("../../../../../examples/mesh-trust.yaml");
    let lines = example.lines().map(str::trim).skip_while(|line| !line.contains("BEGIN"));
    let bundle = json!({"type": "Pem", "pem": {"value": Vec::from_iter(lines).join("\n")}});
    resource("MeshTrust", json!({"trustDomain": domain, "caBundles": [bundle]}))
}

#[test]
fn each_dangerous_field_needs_its_capability() {
    let remove = json!({"cluster": {"operation": "Remove"}});
    let patch = resource("MeshProxyPatch", json!({"default": {"appendModifications": [remove]}}));
    let template = json!({"type": "ProxyTemplate", "name": "example",
        "selectors": [{"match": {"kuma.io/service": "*"}}],
        "conf": {"imports": ["default-proxy"], "modifications": [{"cluster": {"operation": "remove"}}]}});
    let format = json!({"type": "Plain", "plain": "%ENVIRONMENT(TOKEN)%"});
    let environment = json!({"type": "File", "file": {"path": "/dev/stdout", "format": format}});
    let backends = json!([{"name": "a", "type": "file", "conf": {"path": "/etc/profile"}}]);
    let mesh_log = json!({"type": "Mesh", "name": "default", "logging": {"backends": backends}});
    let local_log = access_log(json!({"type": "Tcp", "tcp": {"address": "[::1]:6379"}}));
    let backends = json!([{"type": "Prometheus", "prometheus": {"port": 22}}]);
    let metrics = resource("MeshMetric", json!({"default": {"backends": backends}}));
    let backends = json!([{"name": "a", "type": "prometheus", "conf": {"port": 22}}]);
    let mesh_metrics =
        json!({"type": "Mesh", "name": "default", "metrics": {"backends": backends}});

    let state = with_secrets();
    for (manifest, capability, field) in [
        (external("partner.example.com"), Capability::Addresses, "spec.endpoints[0].address"),
        (external("127.0.0.1"), Capability::LocalAddresses, "spec.endpoints[0].address"),
        (external("169.254.169.254"), Capability::LocalAddresses, "spec.endpoints[0].address"),
        (metrics, Capability::LocalAddresses, "prometheus.port"),
        (mesh_metrics, Capability::LocalAddresses, "conf.port"),
        (local_log, Capability::LocalAddresses, "tcp.address"),
        (external_with_key("client-key"), Capability::Secrets, "clientCert.secret"),
        (legacy_with_key("client-key"), Capability::Secrets, "clientCert.secret"),
        (file_log(), Capability::Files, "file.path"),
        (access_log(environment), Capability::Files, "format.plain"),
        (mesh_log, Capability::Files, "logging.backends[0].conf.path"),
        (patch, Capability::Code, "spec.default.appendModifications[0]"),
        (template, Capability::Code, "conf.modifications[0]"),
        (trust("partner.example.com"), Capability::Identities, "spec"),
        (provided_ca_mesh(), Capability::Identities, "conf.cert"),
    ] {
        let others = Capabilities::ALL.iter().filter(|held| *held != capability).collect();
        let rejection = put_as(&state, Principal::User(others), &manifest).unwrap_err();
        let Rejection::Forbidden(violations) = rejection else { panic!("{manifest}: {rejection}") };
        assert!(violations.iter().any(|it| it.field.ends_with(field)), "{violations:?}");
        assert!(
            violations[0].reason.contains(&format!("capability {capability}:")),
            "{violations:?}"
        );

        put_as(&state, Principal::User(Capabilities::ALL), &manifest).unwrap();
    }
}

#[test]
fn stored_document_can_be_applied_again_without_its_capability() {
    let mut state = with_mesh();
    store(&mut state, &file_log());

    let admitted = put_as(&state, Principal::User(Capabilities::NONE), &file_log()).unwrap();
    assert_eq!(admitted.transaction, None);
}

#[test]
fn nobody_can_name_the_key_of_a_ca() {
    let mut state = with_secrets();
    store(&mut state, &provided_ca_mesh());

    for key in ["root-key", "dataplane-token-signing-key-default-1"] {
        for service in [external_with_key(key), legacy_with_key(key)] {
            let error = put_as(&state, Principal::Administrator, &service).unwrap_err().to_string();
            assert!(error.contains("clientKey.secret") && error.contains(key), "{error}");
        }
    }
    put_as(&state, Principal::Administrator, &external_with_key("client-key")).unwrap();
}

#[test]
fn removing_a_provided_ca_needs_the_capability_for_identities() {
    let mut state = with_secrets();
    store(&mut state, &provided_ca_mesh());

    let user = Principal::User(Capabilities::new(&[Capability::Secrets]));
    let error = put_as(&state, user, &json!({"type": "Mesh", "name": "default"})).unwrap_err();
    assert!(error.to_string().contains("needs the capability identities"), "{error}");
}

#[test]
fn datadog_address_cannot_hide_another() {
    let put = |address: &str| {
        let conf = json!({"address": address, "port": 1});
        let backends = json!([{"name": "a", "type": "datadog", "conf": conf}]);
        let mesh = json!({"type": "Mesh", "name": "default", "tracing": {"backends": backends}});
        put_as(&with_mesh(), Principal::Administrator, &mesh)
    };

    for address in ["agent.example.com", "192.0.2.9", "2001:db8::1"] {
        put(address).unwrap();
    }
    invalid(put("::1]:7777/[").unwrap_err());
}

#[test]
fn producer_cannot_multiply_a_header_in_its_clients() {
    let route = |copies: usize| {
        let add = json!([{"name": "x-copy", "value": "%RESP(x)%".repeat(copies)}]);
        let filter =
            json!({"type": "ResponseHeaderModifier", "responseHeaderModifier": {"add": add}});
        let rule = json!({"matches": [{"method": "GET"}], "default": {"filters": [filter]}});
        let to = json!({"targetRef": {"kind": "MeshService", "name": "evil"}, "rules": [rule]});
        in_namespace(resource("MeshHTTPRoute", json!({"to": [to]})))
    };
    put_as(&with_mesh(), Principal::Administrator, &route(8)).unwrap();

    let error = put_as(&with_mesh(), Principal::Administrator, &route(450)).unwrap_err();
    assert!(error.to_string().contains("operators that copy"), "{error}");
}

#[test]
fn producer_cannot_keep_its_clients_busy() {
    let check = |field: &str, duration: &str| {
        let conf = json!({field: duration, "tcp": {}});
        let to = json!({"targetRef": {"kind": "MeshService", "name": "evil"}, "default": conf});
        in_namespace(resource("MeshHealthCheck", json!({"to": [to]})))
    };

    for (field, extreme) in
        [("noTrafficInterval", "1ms"), ("timeout", "500h"), ("initialJitter", "500h")]
    {
        put_as(&with_mesh(), Principal::Administrator, &check(field, "1s")).unwrap();

        let rejection = put_as(&with_mesh(), Principal::Administrator, &check(field, extreme));
        assert_eq!(invalid(rejection.unwrap_err())[0].0, format!("spec.to[0].default.{field}"));
    }
}

#[test]
fn producer_cannot_multiply_the_work_of_a_call() {
    for (kind, conf) in [
        ("MeshRetry", r#"{"http": {"numRetries": COUNT}}"#),
        ("MeshRetry", r#"{"http": {"hostSelectionMaxAttempts": COUNT}}"#),
        ("MeshRetry", r#"{"grpc": {"numRetries": COUNT}}"#),
        ("MeshRetry", r#"{"tcp": {"maxConnectAttempt": COUNT}}"#),
        (
            "MeshLoadBalancingStrategy",
            r#"{"loadBalancer": {"type": "LeastRequest", "leastRequest": {"choiceCount": COUNT}}}"#,
        ),
    ] {
        let put = |count: &str| {
            let conf: Value = conf.replace("COUNT", count).parse().unwrap();
            let to = json!({"targetRef": {"kind": "MeshService", "name": "evil"}, "default": conf});
            put_as(
                &with_mesh(),
                Principal::Administrator,
                &in_namespace(resource(kind, json!({"to": [to]}))),
            )
        };

        put("20").unwrap();
        assert!(put("21").unwrap_err().to_string().contains("at most 20 in a producer policy"));
    }
}

#[test]
fn producer_cannot_run_regular_expressions_on_its_own_headers() {
    for field in ["retriableRequestHeaders", "retriableResponseHeaders"] {
        let put = |kind: &str| {
            let conf = json!({"http": {field: [{"name": "x", "type": kind, "value": "a+"}]}});
            let to = json!({"targetRef": {"kind": "MeshService", "name": "evil"}, "default": conf});
            put_as(
                &with_mesh(),
                Principal::Administrator,
                &in_namespace(resource("MeshRetry", json!({"to": [to]}))),
            )
        };

        put("Prefix").unwrap();
        assert_eq!(
            invalid(put("RegularExpression").unwrap_err())[0].0,
            format!("spec.to[0].default.http.{field}")
        );
    }
}

#[test]
fn key_that_proxies_have_cannot_become_that_of_a_ca() {
    let mut state = with_secrets();
    store(&mut state, &external_with_key("root-key"));

    let error = put_as(&state, Principal::Administrator, &provided_ca_mesh()).unwrap_err();
    assert!(error.to_string().contains("create a CA with a new key"), "{error}");
}

#[test]
fn trust_cannot_claim_a_domain_of_its_own_mesh() {
    let mut state = with_mesh();
    let bundled = json!({"autogenerate": {"enabled": true}, "insecureAllowSelfSigned": true});
    let provider = json!({"type": "Bundled", "bundled": bundled});
    let identity = json!({"selector": {"dataplane": {}}, "provider": provider});
    store(&mut state, &resource("MeshIdentity", identity));

    for domain in ["default", "default.east.mesh.local"] {
        let rejection = put_as(&state, Principal::Administrator, &trust(domain)).unwrap_err();
        assert_eq!(invalid(rejection)[0].0, "spec.trustDomain", "{domain}");
    }

    // Only an administrator knows that this will not be a zone of the mesh.
    let similar = trust("default.west.mesh.local");
    invalid(put_as(&state, Principal::User(Capabilities::ALL), &similar).unwrap_err());
    put_as(&state, Principal::Administrator, &similar).unwrap();
}

#[test]
fn writing_a_secret_does_not_confirm_its_value() {
    let state = with_secrets();
    for guess in ["YQ==", "Yg=="] {
        let admitted = put_as(&state, Principal::User(Capabilities::NONE), &secret("cert", guess));
        assert!(admitted.unwrap().transaction.is_some(), "{guess}");
    }
}

fn in_namespace(mut manifest: Value) -> Value {
    manifest["labels"] = json!({labels::NAMESPACE: "evil"});
    manifest
}

#[test]
fn producer_policy_holds_no_capability() {
    let rejection = put_as(&with_mesh(), Principal::Administrator, &in_namespace(file_log()));
    let violations = invalid(rejection.unwrap_err());
    assert_eq!(violations[0].0, "spec.to[0].default.backends[0].file.path");
}

#[test]
fn producer_cannot_give_its_clients_a_huge_hash_table() {
    let ring = |size: u32| {
        let sizes = json!({"minRingSize": size, "maxRingSize": size});
        let conf = json!({"loadBalancer": {"type": "RingHash", "ringHash": sizes}});
        let to = json!({"targetRef": {"kind": "MeshService", "name": "evil"}, "default": conf});
        in_namespace(resource("MeshLoadBalancingStrategy", json!({"to": [to]})))
    };
    put_as(&with_mesh(), Principal::Administrator, &ring(4096)).unwrap();

    let error = put_as(&with_mesh(), Principal::Administrator, &ring(8_000_000)).unwrap_err();
    assert!(error.to_string().contains("--quota namespace/evil.proxy-memory"), "{error}");
}

#[test]
fn namespaced_permission_cannot_select_an_external_service() {
    let from = json!([{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}]);
    let target = json!({"kind": "MeshExternalService", "name": "partner"});
    let permission = resource("MeshTrafficPermission", json!({"targetRef": target, "from": from}));

    let rejection = put_as(&with_mesh(), Principal::Administrator, &in_namespace(permission));
    assert_eq!(invalid(rejection.unwrap_err())[0].0, "spec.targetRef.kind");
}

#[test]
fn patch_cannot_hide_elements_in_yaml() {
    let value = format!("metadata: {{filterMetadata: {{a: {{b: [{}]}}}}}}", "{a},".repeat(5000));
    let change = json!({"cluster": {"operation": "Patch", "value": value}});
    let patch =
        resource("MeshProxyPatch", json!({"default": {"appendModifications": vec![change; 2]}}));

    let error = put_as(&with_mesh(), Principal::Administrator, &patch).unwrap_err();
    assert!(error.to_string().contains("YAML separators"), "{error}");
}
