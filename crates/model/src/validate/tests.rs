use serde_json::json;

use super::*;

fn parse(value: Value) -> Document {
    Document::parse(value).unwrap()
}

/// A spec and its expected violations as (field, reason) pairs.
struct Case {
    spec: Value,
    violations: Vec<(&'static str, &'static str)>,
}

fn case(spec: Value, violations: &[(&'static str, &'static str)]) -> Case {
    Case { spec, violations: violations.to_vec() }
}

fn run(kind: Kind, cases: impl IntoIterator<Item = Case>) {
    for Case { spec, violations } in cases {
        let mut value = json!({"type": kind.name(), "name": "n"});
        value.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        let actual = check(&parse(value), true).err().unwrap_or_default();
        let actual: Vec<_> = actual.iter().map(|v| (v.field.as_str(), v.reason.as_str())).collect();
        assert_eq!(actual, violations, "{spec}");
    }
}

/// Checks the exact messages for common Kuma manifests, with no misleading follow-up errors.
#[test]
fn violations_explain_problem_and_fix() {
    let ca = |backend: Value| json!({"type": "Mesh", "name": "n", "mtls": {"backends": [backend]}});
    let by_reference = json!({"port": 1, "backendRef": {"kind": "MeshService", "name": "shop"}});
    let other_type = |name: &str| json!({"type": name, "name": "n"});
    let outbound = "networking.outbound[0].backendRef.port: port must be in the range [1, 65535]";
    let kuma_0 = "is not a field of Mesh, and unknown mtls fields are never ignored. To enable \
        mTLS, add a CA to backends (name: ca-1, type: builtin) and set enabledBackend: ca-1";
    for (document, expected) in [
        (
            json!({"apiVersion": "kuma.io/v1alpha1", "kind": "Mesh", "metadata": {"name": "n"}}),
            &["type: is missing: this is the Kubernetes format, which `higuma apply` \
                 converts to the Universal format: type, mesh and name at the top level"][..],
        ),
        (
            json!({"type": "Dataplane", "name": "n", "networking": {"address": "10.0.0.1",
                "inbound": [inbound()], "outbound": [by_reference]}}),
            &[outbound],
        ),
        (
            ca(
                json!({"name": "c", "type": "builtin", "dpCert": {"rotation": {"expiration": "1"}}}),
            ),
            &["mtls.backends[0].dpCert.rotation.expiration: must be a number followed by \
                 y, w, d, h, m, s or ms, such as 24h"],
        ),
        (
            ca(json!({"name": "c", "type": "vault"})),
            &["mtls.backends[0].type: \"vault\" is a Kong Mesh type; expected builtin or \
                 provided"],
        ),
        (
            ca(json!({"name": "c", "type": "builtin", "mode": "filled"})),
            &["mtls.backends[0].mode: must be one of STRICT, PERMISSIVE, not \"filled\""],
        ),
        (
            json!({"type": "Mesh", "name": "n", "mtls": {"enabled": true, "ca": {"builtin": {}}}}),
            &[&*format!("mtls.enabled: {kuma_0}"), &*format!("mtls.ca: {kuma_0}")],
        ),
        (
            other_type("MeshGateway"),
            &["type: Higuma does not support Kuma's MeshGateway yet; run your own gateway with a \
                 Dataplane that sets networking.gateway"],
        ),
        (
            other_type("OPAPolicy"),
            &["type: OPAPolicy is a Kong Mesh type, which Higuma does not support"],
        ),
        (
            other_type("mesh"),
            &[
                "type: unknown type \"mesh\" (did you mean Mesh?); run `higuma explain` to list the types",
            ],
        ),
    ] {
        for strict in [true, false] {
            let input = document.to_string();
            let actual = Document::parse(document.clone()).and_then(|d| check(&d, strict));
            let actual: Vec<_> = actual.unwrap_err().iter().map(ToString::to_string).collect();
            assert_eq!(actual, expected, "{input}");
        }
    }
}

#[test]
fn names() {
    let long = "a".repeat(254);
    let mesh64 = "m".repeat(64);
    let characters = "invalid characters. A lowercase RFC 1123 subdomain has lowercase letters, \
                      digits, '-' or '.', with a letter or digit at both ends of each part";
    for (kind, name, reason) in [
        (Kind::Mesh, "a", None),
        (Kind::Mesh, "a-b.c0", None),
        (Kind::TrafficPermission, &"a".repeat(253), None),
        (Kind::Mesh, "", Some("cannot be empty")),
        (Kind::Mesh, "A", Some(characters)),
        (Kind::Mesh, "a_b", Some(characters)),
        (Kind::Mesh, "-a", Some(characters)),
        (Kind::Mesh, "a..b", Some(characters)),
        (Kind::Mesh, "a.", Some(characters)),
        (Kind::Mesh, &long, Some("value length must less or equal 253")),
        (Kind::Mesh, &mesh64, Some("cannot be longer than 63 characters")),
    ] {
        let mut violations = Violations::default();
        meta::check(&parse(json!({"type": kind.name(), "name": name})), &mut violations);
        let expected: Vec<_> =
            reason.map(|reason| Violation::new("name", reason)).into_iter().collect();
        assert_eq!(violations.into_vec(), expected, "{kind} {name}");
    }
}

#[test]
fn meshes_and_labels() {
    let mesh_reason = "invalid characters. Valid characters are numbers, lowercase latin letters \
                       and '-', '_', '.' symbols.";
    for (mesh, labels, field) in [
        ("a_b.c-1", json!({"team": "A.b_c-1", "k8s.io/part-of": "", "x/y": "z"}), None),
        ("Default", json!({}), Some("mesh")),
        ("m", json!({"": "x"}), Some("labels[\"\"]")),
        ("m", json!({"-a": "x"}), Some("labels[\"-a\"]")),
        ("m", json!({"Prefix/a": "x"}), Some("labels[\"Prefix/a\"]")),
        ("m", json!({"a/b/c": "x"}), Some("labels[\"a/b/c\"]")),
        ("m", json!({"a": "x y"}), Some("labels[\"a\"]")),
        ("m", json!({"a": "v".repeat(64)}), Some("labels[\"a\"]")),
        ("m", json!({"kuma.io/display-name": ""}), Some("labels[\"kuma.io/display-name\"]")),
    ] {
        let value =
            json!({"type": "TrafficPermission", "name": "n", "mesh": mesh, "labels": labels});
        let mut violations = Violations::default();
        meta::check(&parse(value), &mut violations);
        let actual = violations.into_vec();
        let fields: Vec<_> = actual.iter().map(|v| v.field.as_str()).collect();
        assert_eq!(fields, Vec::from_iter(field), "{mesh} {labels}");
        if field == Some("mesh") {
            assert_eq!(actual[0].reason, mesh_reason);
        }
    }
}

#[test]
fn mesh() {
    let expiring = |text: &str| {
        json!({"mtls": {"backends": [
            {"name": "ca", "type": "builtin", "dpCert": {"rotation": {"expiration": text}}}]}})
    };
    let field = "mtls.backends[0].dpCert.rotation.expiration";
    let malformed = (field, "must be a number followed by y, w, d, h, m, s or ms, such as 24h");
    let short = (field, "cannot be shorter than 10m");
    let name = "must be a DNS label: up to 63 lowercase letters, digits or '-', with a letter or \
                digit at both ends";
    run(
        Kind::Mesh,
        [
            case(json!({}), &[]),
            case(json!({"mtls": {}}), &[]),
            case(
                json!({"mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]}}),
                &[],
            ),
            case(
                json!({"mtls": {"enabledBackend": "other", "backends": [{"name": "ca", "type": "builtin"}]}}),
                &[("mtls.enabledBackend", "has to be set to one of the backends in the mesh")],
            ),
            case(
                json!({"mtls": {"backends": [
                {"name": "a", "type": "builtin"}, {"name": "a", "type": "builtin"}]}}),
                &[("mtls.backends[1].name", "\"a\" name is already used for another backend")],
            ),
            case(
                json!({"mtls": {"backends": [{"name": "A.b", "type": "builtin"}]}}),
                &[("mtls.backends[0].name", name)],
            ),
            case(
                json!({"mtls": {"backends": [{"type": "builtin"}]}}),
                &[("mtls.backends[0].name", "cannot be empty")],
            ),
            case(expiring("24h"), &[]),
            case(expiring("0"), &[]),
            case(expiring("2w"), &[]),
            case(expiring("10y"), &[]),
            case(expiring("10m"), &[]),
            case(expiring("599999ms"), &[short]),
            case(expiring("0s"), &[short]),
            case(expiring("1h30m"), &[malformed]),
            case(expiring("day"), &[malformed]),
            case(expiring("h"), &[malformed]),
            case(expiring("-1h"), &[malformed]),
            case(expiring("11y"), &[(field, "cannot be longer than 10y, the default CA lifetime")]),
            case(
                expiring("18446744073709551615y"),
                &[(field, "cannot be longer than 10y, the default CA lifetime")],
            ),
        ],
    );
}

#[test]
fn traffic_permission() {
    let all = || json!([{"match": {"kuma.io/service": "*"}}]);
    run(
        Kind::TrafficPermission,
        [
            case(json!({"sources": all(), "destinations": [{"match": {"a/b": "x/y"}}]}), &[]),
            case(
                json!({}),
                &[
                    ("sources", "must have at least one element"),
                    ("destinations", "must have at least one element"),
                ],
            ),
            case(
                json!({"sources": [{}], "destinations": [{"match": {}}]}),
                &[
                    ("sources[0].match", "must have at least one tag"),
                    ("destinations[0].match", "must have at least one tag"),
                ],
            ),
            case(
                json!({"sources": all(), "destinations": [{"match": {"a b": "*x", "c": ""}}]}),
                &[
                    (
                        "destinations[0].match[\"a b\"]",
                        "tag name may contain only letters, digits and . - _ : /",
                    ),
                    (
                        "destinations[0].match[\"a b\"]",
                        "tag value must be * or contain only letters, digits and . - _ : /",
                    ),
                    ("destinations[0].match[\"c\"]", "tag value cannot be empty"),
                ],
            ),
            case(
                json!({"sources": [{"matches": {}}], "destinations": all()}),
                &[
                    ("sources[0].matches", "is not a field of TrafficPermission"),
                    ("sources[0].match", "must have at least one tag"),
                ],
            ),
        ],
    );
}

#[test]
fn traffic_route() {
    let route = |conf: Value| {
        let all = json!([{"match": {"kuma.io/service": "*"}}]);
        json!({"sources": all, "destinations": all, "conf": conf})
    };
    let web = || json!({"kuma.io/service": "web"});
    run(
        Kind::TrafficRoute,
        [
            case(route(json!({"destination": {"kuma.io/service": "*"}})), &[]),
            case(
                route(json!({"split": [
                {"weight": 0, "destination": web()}, {"weight": 1, "destination": web()}]})),
                &[],
            ),
            case(
                route(json!({"split": [{"weight": -1, "destination": web()}]})),
                &[("conf.split[0].weight", "must be an integer from 0 to 4294967295")],
            ),
            case(route(json!({})), &[("conf", "requires either \"destination\" or \"split\"")]),
            case(
                route(
                    json!({"destination": web(), "split": [{"weight": 1, "destination": web()}]}),
                ),
                &[("conf", "\"destination\" and \"split\" are mutually exclusive")],
            ),
            case(
                route(json!({"destination": {"version": "1"}})),
                &[("conf.destination[\"kuma.io/service\"]", "tag has to exist")],
            ),
            case(
                route(json!({"split": [{"destination": web()}, {"weight": 0, "destination": {}}]})),
                &[
                    ("conf.split[0].weight", "has to be set"),
                    ("conf.split[1].destination[\"kuma.io/service\"]", "tag has to exist"),
                    ("conf.split", "the weights have to add up to more than 0"),
                ],
            ),
            case(
                route(json!({"split": [
                {"weight": 4294967295_u32, "destination": web()},
                {"weight": 1, "destination": web()}]})),
                &[(
                    "conf.split",
                    "the weights add up to 4294967296; Envoy allows at most 4294967295",
                )],
            ),
            case(
                json!({
                    "sources": [{"match": {"version": "1"}}],
                    "destinations": [{"match": {"kuma.io/service": "a", "version": "1"}}],
                }),
                &[
                    ("sources[0].match[\"kuma.io/service\"]", "tag has to exist"),
                    (
                        "destinations[0].match[\"version\"]",
                        "only the kuma.io/service tag is allowed in destinations",
                    ),
                    ("conf", "requires either \"destination\" or \"split\""),
                ],
            ),
        ],
    );
}

fn inbound() -> Value {
    json!({"port": 80, "serviceAddress": "127.0.0.1", "tags": {"kuma.io/service": "web"}})
}

fn merge(mut value: Value, extra: Value) -> Value {
    value.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    value
}

#[test]
fn dataplane_addresses() {
    let with_address =
        |address: &str| json!({"networking": {"address": address, "inbound": [inbound()]}});
    let malformed = ("networking.address", "address has to be valid IP address or domain name");
    let unspecified = ("networking.address", "must not be 0.0.0.0 or ::");
    run(
        Kind::Dataplane,
        [
            case(with_address("10.0.0.1"), &[]),
            case(with_address("fd00::1"), &[]),
            case(with_address("web_1.example.com"), &[]),
            case(with_address(""), &[("networking.address", "address can't be empty")]),
            case(with_address("0.0.0.0"), &[unspecified]),
            case(with_address("::"), &[unspecified]),
            case(with_address("256.0.0.1"), &[malformed]),
            case(with_address("a b"), &[malformed]),
            case(with_address("10.0.0.1:80"), &[malformed]),
            case(json!({}), &[("networking", "must be defined")]),
        ],
    );
}

#[test]
fn dataplane_probes() {
    let with_inbound =
        |inbound: Value| json!({"networking": {"address": "10.0.0.1", "inbound": [inbound]}});
    run(
        Kind::Dataplane,
        [
            case(
                with_inbound(merge(
                    inbound(),
                    json!({"health": {"ready": false}, "serviceProbe":
                    {"interval": "0.1s", "timeout": "5s", "healthyThreshold": 3, "tcp": {}}}),
                )),
                &[],
            ),
            case(
                with_inbound(merge(
                    inbound(),
                    json!({"serviceProbe": {"http": {"path": "/"}, "grpc": {}}}),
                )),
                &[("networking.inbound[0].serviceProbe.grpc", "cannot be combined with http")],
            ),
            case(
                with_inbound(merge(
                    inbound(),
                    json!({"serviceProbe": {"interval": "0s", "timeout": "-1s",
                    "unhealthyThreshold": 0, "healthyThreshold": 0}}),
                )),
                &[
                    ("networking.inbound[0].serviceProbe.interval", "must be from 0.1s to 3600s"),
                    ("networking.inbound[0].serviceProbe.timeout", "must be from 0.1s to 3600s"),
                    ("networking.inbound[0].serviceProbe.unhealthyThreshold", "must be at least 1"),
                    ("networking.inbound[0].serviceProbe.healthyThreshold", "must be at least 1"),
                ],
            ),
        ],
    );
}

#[test]
fn dataplane_inbounds() {
    let with_inbound =
        |inbound: Value| json!({"networking": {"address": "10.0.0.1", "inbound": [inbound]}});
    let same_address = "the application and the proxy cannot both listen on 10.0.0.1:80; set a \
        different servicePort or serviceAddress";
    let wildcard = "the application and the proxy cannot both listen on 0.0.0.0:80; set a \
        different servicePort or serviceAddress";
    run(
        Kind::Dataplane,
        [
            case(with_inbound(inbound()), &[]),
            case(
                with_inbound(merge(inbound(), json!({"serviceAddress": "", "servicePort": 8080}))),
                &[],
            ),
            // The application address defaults to loopback.
            case(
                with_inbound(merge(inbound(), json!({"serviceAddress": "", "servicePort": 80}))),
                &[],
            ),
            case(
                with_inbound(merge(inbound(), json!({"serviceAddress": "", "address": "0.0.0.0"}))),
                &[("networking.inbound[0].port", wildcard)],
            ),
            case(
                with_inbound(merge(
                    inbound(),
                    json!({"serviceAddress": "10.0.0.1", "servicePort": 80}),
                )),
                &[("networking.inbound[0].serviceAddress", same_address)],
            ),
            case(
                with_inbound(merge(
                    inbound(),
                    json!({"port": 0, "address": "host", "serviceAddress": "x"}),
                )),
                &[
                    ("networking.inbound[0].port", "port must be in the range [1, 65535]"),
                    ("networking.inbound[0].address", "has to be a valid IP address"),
                    ("networking.inbound[0].serviceAddress", "has to be a valid IP address"),
                ],
            ),
            // Reported once, although both the schema and the Dataplane rules check it.
            case(
                with_inbound(merge(inbound(), json!({"port": 70000}))),
                &[("networking.inbound[0].port", "port must be in the range [1, 65535]")],
            ),
            case(
                with_inbound(merge(
                    inbound(),
                    json!({"tags": {"kuma.io/protocol": "smtp", "a": "x/y"}}),
                )),
                &[
                    (
                        "networking.inbound[0].tags[\"a\"]",
                        "tag value may contain only letters, digits and . - _ :",
                    ),
                    ("networking.inbound[0].tags[\"kuma.io/service\"]", "tag has to exist"),
                    (
                        "networking.inbound[0].tags[\"kuma.io/protocol\"]",
                        "must be one of grpc, http, http2, kafka, tcp",
                    ),
                ],
            ),
        ],
    );
}

#[test]
fn dataplane_inbound_lists() {
    run(
        Kind::Dataplane,
        [
            // A client-only proxy.
            case(json!({"networking": {"address": "10.0.0.1"}}), &[]),
            case(
                json!({"networking": {"address": "10.0.0.1", "advertisedAddress": "0.0.0.0",
                    "inbound": [merge(inbound(), json!({"name": "http"})),
                        merge(inbound(), json!({"name": "http", "port": 81})),
                        merge(inbound(), json!({"name": "A b", "port": 82}))]}}),
                &[
                    ("networking.advertisedAddress", "must not be 0.0.0.0 or ::"),
                    ("networking.inbound[1].name", "\"http\" is already used by another inbound"),
                    ("networking.inbound[2].name", "must be a DNS label, such as http or admin-2"),
                ],
            ),
            case(
                json!({"networking": {"address": "10.0.0.1", "inbound": [inbound(), inbound(),
                merge(inbound(), json!({"address": "10.0.0.2"}))]}}),
                &[(
                    "networking.inbound[1].port",
                    "must differ from networking.inbound[0], which listens on 10.0.0.1:80",
                )],
            ),
        ],
    );
}

#[test]
fn dataplane_outbounds_gateway_and_admin() {
    let networking = |extra: Value| json!({"networking": merge(json!({"address": "10.0.0.1", "inbound": [inbound()]}), extra)});
    let backend = || json!({"kuma.io/service": "backend"});
    run(
        Kind::Dataplane,
        [
            case(
                networking(json!({"outbound": [
            {"port": 1, "tags": backend()}, {"port": 1, "address": "127.0.0.2", "tags": backend()}]})),
                &[],
            ),
            case(
                networking(json!({"outbound": [{"address": "x", "tags": {}},
                {"port": 1, "tags": backend()}, {"port": 1, "address": "127.0.0.1", "tags": backend()}]})),
                &[
                    ("networking.outbound[0].port", "port must be in the range [1, 65535]"),
                    ("networking.outbound[0].address", "has to be a valid IP address"),
                    ("networking.outbound[0].tags[\"kuma.io/service\"]", "tag has to exist"),
                    (
                        "networking.outbound[2].port",
                        "must differ from networking.outbound[1], which listens on 127.0.0.1:1",
                    ),
                ],
            ),
            case(
                networking(
                    json!({"outbound": [{"port": 9901, "tags": backend()}], "admin": {"port": 9901}}),
                ),
                &[(
                    "networking.admin.port",
                    "must differ from networking.outbound[0], which listens on 127.0.0.1:9901",
                )],
            ),
            case(
                json!({"networking": {"address": "10.0.0.1", "gateway": {"tags": backend()}}}),
                &[],
            ),
            case(
                networking(json!({"gateway": {"tags": {"kuma.io/protocol": "http"}}})),
                &[
                    ("networking.gateway.tags[\"kuma.io/service\"]", "tag has to exist"),
                    (
                        "networking.gateway.tags[\"kuma.io/protocol\"]",
                        "must be tcp for a delegated gateway",
                    ),
                    ("networking.inbound", "must be empty for a gateway"),
                ],
            ),
        ],
    );
}

#[test]
fn dataplane_metrics_and_probes() {
    let proxy = |extra: Value| {
        merge(json!({"networking": {"address": "10.0.0.1", "inbound": [inbound()]}}), extra)
    };
    let metrics = |conf: Value| proxy(json!({"metrics": {"type": "prometheus", "conf": conf}}));
    let probes = |port: u16, endpoint: Value| {
        let defaults = json!({"inboundPort": 80, "inboundPath": "/health", "path": "/80/health"});
        proxy(json!({"probes": {"port": port, "endpoints": [merge(defaults, endpoint)]}}))
    };
    run(
        Kind::Dataplane,
        [
            case(
                metrics(
                    json!({"port": 1234, "path": "/m", "skipMTLS": true, "tls": {"mode": "disabled"},
                    "envoy": {"filterRegex": "http2_act.*", "usedOnly": true},
                    "aggregate": [{"name": "app", "port": 8080}, {"name": "old", "enabled": false}]}),
                ),
                &[],
            ),
            case(
                metrics(json!({"port": 0, "path": "m", "paths": 1, "tls": {"mode": "providedTLS"},
                    "envoy": {"filterRegex": "("}, "aggregate": [{"port": 1, "address": "here"}]})),
                &[
                    ("metrics.conf.paths", "is not a known field"),
                    ("metrics.conf.port", "port must be in the range [1, 65535]"),
                    (
                        "metrics.conf.path",
                        "must be a path that begins with a slash, such as /metrics",
                    ),
                    (
                        "metrics.conf.tls.mode",
                        "Higuma does not support \"providedTLS\" yet: use activeMTLSBackend \
                         or disabled",
                    ),
                    ("metrics.conf.envoy.filterRegex", "must be a valid RE2 regular expression"),
                    ("metrics.conf.aggregate[0].name", "must have 1 to 256 bytes"),
                    ("metrics.conf.aggregate[0].address", "has to be a valid IP address"),
                ],
            ),
            case(
                proxy(json!({"metrics": {"type": "statsd"}})),
                &[("metrics.type", "must be prometheus, not \"statsd\"")],
            ),
            case(probes(9000, json!({})), &[]),
            case(
                probes(80, json!({"inboundPort": 81, "path": ""})),
                &[
                    (
                        "probes.endpoints[0].inboundPort",
                        "must match the application port of an inbound (servicePort, or \
                         port if unset)",
                    ),
                    (
                        "probes.endpoints[0].path",
                        "must be a path that begins with a slash, such as /metrics",
                    ),
                    (
                        "probes.port",
                        "must differ from networking.inbound[0], which listens on 10.0.0.1:80",
                    ),
                ],
            ),
        ],
    );
}

#[test]
fn zone_ingress() {
    let networking = |networking: Value| json!({"networking": networking});
    run(
        Kind::ZoneIngress,
        [
            case(networking(json!({"port": 10001})), &[]),
            case(
                networking(json!({"address": "10.0.0.1", "port": 10001,
                "advertisedAddress": "in.example.com", "advertisedPort": 443})),
                &[],
            ),
            case(json!({}), &[("networking.port", "port must be in the range [1, 65535]")]),
            case(
                networking(json!({"port": 1, "advertisedAddress": "10.0.0.1"})),
                &[("networking.advertisedPort", "has to be defined with advertisedAddress")],
            ),
            case(
                networking(json!({"port": 1, "advertisedPort": 443})),
                &[("networking.advertisedAddress", "has to be defined with advertisedPort")],
            ),
            case(
                networking(json!({"port": 1, "address": "::", "advertisedAddress": "1.2.3",
                "advertisedPort": 443, "admin": {"port": 1}})),
                &[
                    ("networking.address", "must not be 0.0.0.0 or ::"),
                    (
                        "networking.advertisedAddress",
                        "address has to be valid IP address or domain name",
                    ),
                    ("networking.admin.port", "must differ from networking.port"),
                ],
            ),
        ],
    );
}

#[test]
fn secrets() {
    let secret = |spec: Value| parse(merge(json!({"type": "Secret", "name": "s"}), spec));
    let checked = check(&secret(json!({"data": "dG9w"})), false).unwrap();
    assert_eq!(checked.spec, Spec::Secret(SecretBytes::plain(b"top")));
    run(
        Kind::Secret,
        [
            case(json!({}), &[("data", "cannot be empty")]),
            case(json!({"data": "?"}), &[("data", "must be base64")]),
            case(
                json!({"data": 1, "x": 2}),
                &[("data", "must be a base64 string"), ("x", "is not a field of Secret")],
            ),
        ],
    );
}

#[test]
fn warns_about_an_update_frequency_that_is_raised() {
    let warnings = |frequency: u32| {
        let priorities =
            json!({"predicate": "OmitPreviousPriorities", "updateFrequency": frequency});
        let http = json!({"numRetries": 3, "hostSelection": [priorities]});
        let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": http}}]});
        let manifest = json!({"type": "MeshRetry", "mesh": "default", "name": "all", "spec": spec});
        check(&Document::parse(manifest).unwrap(), true).unwrap().warnings
    };

    assert!(warnings(2)[0].contains("updateFrequency is raised to 3"));
    assert_eq!(warnings(1), [""; 0]);
    assert_eq!(warnings(3), [""; 0]);
}

#[test]
fn route_cannot_raise_the_number_of_retries() {
    let modifier = json!({"set": [{"name": "x-envoy-max-retries", "value": "20"}]});
    let filter = json!({"type": "RequestHeaderModifier", "requestHeaderModifier": modifier});
    let matches = json!([{"path": {"type": "PathPrefix", "value": "/"}}]);
    let rule = json!({"matches": matches, "default": {"filters": [filter]}});
    let to = json!({"targetRef": {"kind": "MeshService", "name": "api"}, "rules": [rule]});
    let route =
        json!({"type": "MeshHTTPRoute", "mesh": "default", "name": "api", "spec": {"to": [to]}});

    let violations = check(&Document::parse(route).unwrap(), true).unwrap_err();
    assert!(format!("{violations:?}").contains("is reserved"), "{violations:?}");
}

#[test]
fn warns_that_kafka_is_proxied_as_tcp() {
    let tags = json!({"kuma.io/service": "web", "kuma.io/protocol": "kafka"});
    let document = merge(inbound(), json!({"tags": tags}));
    let document = json!({"type": "Dataplane", "name": "n",
        "networking": {"address": "10.0.0.1", "inbound": [document]}});
    assert_eq!(
        check(&parse(document), true).unwrap().warnings,
        ["networking.inbound[0].tags[\"kuma.io/protocol\"]: Higuma proxies kafka as \
             plain TCP"],
    );
}

#[test]
fn warns_that_two_ports_of_a_service_are_interchangeable() {
    let warnings = |second_tags: Value| {
        let inbounds = json!([
            {"port": 8080, "tags": {"kuma.io/service": "web", "kuma.io/protocol": "http"}},
            {"port": 9090, "tags": second_tags},
        ]);
        let networking = json!({"address": "10.0.0.1", "inbound": inbounds});
        let document = json!({"type": "Dataplane", "name": "n", "networking": networking});
        check(&parse(document), true).unwrap().warnings
    };

    let shared = warnings(json!({"kuma.io/service": "web"}));
    assert_eq!(shared.len(), 1);
    assert!(shared[0].starts_with("networking.inbound[1]: ports 8080 and 9090"), "{shared:?}");
    assert_eq!(warnings(json!({"kuma.io/service": "web-admin"})), [""; 0]);
    assert_eq!(warnings(json!({"kuma.io/service": "web", "version": "2"})), [""; 0]);
}
