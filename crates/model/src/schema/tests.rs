mod classification;
mod coverage;
mod property;

use serde_json::json;

use super::*;
use crate::resource::{Owner, Timestamp};
use crate::{Audience, Document, Key, Labels, Resource, render};

fn read_as(kind: Kind, source: Source, spec: &Value) -> Result<CanonicalSpec, Vec<Violation>> {
    canonicalize(kind, spec.as_object().unwrap(), source)
}

fn to_canonical(kind: Kind, spec: &Value) -> String {
    read_as(kind, Source::Operator, spec).unwrap().spec.to_string()
}

fn violations_for(kind: Kind, spec: &Value) -> Vec<(String, String)> {
    let violations = read_as(kind, Source::Operator, spec).unwrap_err();
    violations.into_iter().map(|v| (v.field, v.reason)).collect()
}

#[test]
fn canonical_json() {
    struct Case {
        kind: Kind,
        spec: Value,
        canonical: &'static str,
    }
    let case = |kind, spec, canonical| Case { kind, spec, canonical };
    for Case { kind, spec, canonical } in [
        case(Kind::Mesh, json!({}), "{}"),
        case(Kind::Mesh, json!({"mtls": null, "skipCreatingInitialPolicies": []}), "{}"),
        // A message is kept even if all of its fields have default values.
        case(
            Kind::Mesh,
            json!({"routing": {"localityAwareLoadBalancing": false}}),
            r#"{"routing":{}}"#,
        ),
        case(
            Kind::Mesh,
            json!({
                "routing": {"localityAwareLoadBalancing": true},
                "mtls": {"backends": [
                    {"mode": "STRICT", "type": "builtin", "name": "ca", "conf": {}, "rootChain": {}},
                ], "enabledBackend": "ca"},
                "meshServices": {"mode": 0},
            }),
            r#"{"mtls":{"enabledBackend":"ca","backends":[{"name":"ca","type":"builtin","conf":{}}]},"routing":{"localityAwareLoadBalancing":true},"meshServices":{}}"#,
        ),
        case(Kind::Zone, json!({"enabled": false}), r#"{"enabled":false}"#),
        case(
            Kind::Dataplane,
            json!({"networking": {
                "address": "10.0.0.1",
                "inbound": [{"tags": {"b": "2", "a": "1"}, "port": "80", "servicePort": 80.0}],
                "gateway": {"type": "DELEGATED"},
            }}),
            r#"{"networking":{"inbound":[{"tags":{"a":"1","b":"2"},"port":80,"servicePort":80}],"gateway":{},"address":"10.0.0.1"}}"#,
        ),
        case(
            Kind::ZoneInsight,
            json!({"subscriptions": [{
                "connect_time": "2026-01-01T01:00:00.500+01:00",
                "status": {"total": {"responses_sent": 7, "responsesRejected": "0"}},
            }]}),
            r#"{"subscriptions":[{"connectTime":"2026-01-01T00:00:00.5Z","status":{"total":{"responsesSent":"7"}}}]}"#,
        ),
    ] {
        assert_eq!(to_canonical(kind, &spec), canonical, "{spec}");
    }
}

/// A spec with the field and reason of its only violation.
struct Case(Kind, Value, &'static str, &'static str);

fn assert_violations(cases: impl IntoIterator<Item = Case>) {
    for Case(kind, spec, field, reason) in cases {
        assert_eq!(violations_for(kind, &spec), [(field.to_owned(), reason.to_owned())], "{spec}");
    }
}

#[test]
fn rejects_wrong_types_in_mesh() {
    assert_violations([
        Case(Kind::Mesh, json!({"mtls": []}), "mtls", "must be an object, not a list"),
        Case(
            Kind::Mesh,
            json!({"mtls": {"backends": {}}}),
            "mtls.backends",
            "must be a list, not an object",
        ),
        Case(
            Kind::Mesh,
            json!({"mtls": {"enabledBackend": true}}),
            "mtls.enabledBackend",
            "must be a string, not a bool; put it in quotes",
        ),
        Case(
            Kind::Mesh,
            json!({"routing": {"localityAwareLoadBalancing": "yes"}}),
            "routing.localityAwareLoadBalancing",
            "must be true or false, not a string",
        ),
        Case(
            Kind::Mesh,
            json!({"meshServices": {"mode": "Sometimes"}}),
            "meshServices.mode",
            "must be one of Disabled, Everywhere, ReachableBackends, Exclusive, not \"Sometimes\"",
        ),
        Case(
            Kind::Mesh,
            json!({"skipCreatingInitialPolicies": ["*", null]}),
            "skipCreatingInitialPolicies[1]",
            "must be a string, not null",
        ),
        Case(
            Kind::Mesh,
            json!({"mtls": {"backends": [{"name": "c", "type": "builtin",
                "dpCert": {"requestTimeout": "10"}}]}}),
            "mtls.backends[0].dpCert.requestTimeout",
            "must be a duration such as \"10s\" or \"250ms\", not \"10\"",
        ),
        Case(
            Kind::Mesh,
            json!({"mtls": {"backends": [{"name": "c", "type": "vault"}]}}),
            "mtls.backends[0].type",
            "\"vault\" is a Kong Mesh type; expected builtin or provided",
        ),
        Case(
            Kind::Mesh,
            json!({"mtls": {"backends": [{"name": "c", "type": "buildin"}]}}),
            "mtls.backends[0].type",
            "must be builtin or provided, not \"buildin\"",
        ),
        Case(
            Kind::Mesh,
            json!({"mtls": {"backends": [{"name": "c"}]}}),
            "mtls.backends[0].type",
            "is missing; expected builtin or provided",
        ),
    ]);
}

#[test]
fn rejects_wrong_types_in_other_kinds() {
    assert_violations([
        Case(
            Kind::Dataplane,
            json!({"networking": {"inbound": [{}, {"port": 65536}]}}),
            "networking.inbound[1].port",
            "port must be in the range [1, 65535]",
        ),
        Case(
            Kind::Dataplane,
            json!({"networking": {"inbound": [{"tags": {"version": 1}}]}}),
            "networking.inbound[0].tags[\"version\"]",
            "must be a string, not a number; put it in quotes",
        ),
        Case(
            Kind::DataplaneInsight,
            json!({"mTLS": {"certificateExpirationTime": "soon"}}),
            "mTLS.certificateExpirationTime",
            "must be a time such as \"2026-01-31T12:00:00Z\", not \"soon\"",
        ),
        Case(
            Kind::DataplaneInsight,
            json!({"mTLS": {"issued_backend": "a"}, "m_tls": {}, "subscriptions": [
                {"control_plane_instance_id": "a", "controlPlaneInstanceId": "a"}]}),
            "subscriptions[0].controlPlaneInstanceId",
            "is specified twice, also as control_plane_instance_id",
        ),
    ]);
}

const UNSUPPORTED_FIELD: &str = "Higuma does not support this field yet";

/// Asserts that each spec is accepted from a peer but yields one violation for a user. A hint may
/// follow the expected reason.
fn assert_unsupported(cases: impl IntoIterator<Item = Case>) {
    for case in cases {
        let from_peer = read_as(case.0, Source::Peer, &case.1).unwrap().spec.to_string();
        assert_ne!(from_peer, "{}", "{}", case.1);
        let violations = violations_for(case.0, &case.1);
        let [(field, reason)] = &violations[..] else { panic!("{}: {violations:?}", case.1) };
        assert!(field == case.2 && reason.starts_with(case.3), "{}: {violations:?}", case.1);
    }
}

#[test]
fn rejects_unsupported_ca_fields() {
    let backend = |extra: Value| {
        let mut backend = json!({"name": "c", "type": "builtin"});
        backend.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        json!({"mtls": {"backends": [backend]}})
    };
    assert_unsupported([Case(
        Kind::Mesh,
        backend(json!({"dpCert": {"requestTimeout": "10s"}})),
        "mtls.backends[0].dpCert.requestTimeout",
        UNSUPPORTED_FIELD,
    )]);
}

#[test]
fn rejects_unsupported_dataplane_fields() {
    assert_unsupported([Case(
        Kind::Dataplane,
        json!({"networking": {"gateway": {"type": "BUILTIN"}}}),
        "networking.gateway.type",
        "Higuma does not support \"BUILTIN\" yet",
    )]);
}

#[test]
fn stores_inbound_state_and_protocol_as_health_and_tag() {
    let canonical = |inbound: Value| {
        let spec = json!({"networking": {"inbound": [inbound]}});
        canonicalize(Kind::Dataplane, spec.as_object().unwrap(), Source::Operator)
            .unwrap()
            .spec
            .to_string()
    };
    let tags = |protocol| json!({"kuma.io/protocol": protocol, "z": "1"});
    let not_ready = json!({"tags": tags("grpc"), "health": {"ready": false}, "name": "a"});
    let ignored = json!({"tags": tags("grpc"), "state": "Ignored", "name": "a"});
    assert_ne!(canonical(not_ready.clone()), canonical(ignored.clone()));
    for (state, expected) in [("NotReady", not_ready), ("Ignored", ignored)] {
        let expected = canonical(expected);
        let inbound = json!({"name": "a", "protocol": "grpc", "state": state, "health": {"ready": true}, "tags": tags("tcp")});
        assert_eq!(canonical(inbound), expected);
    }
    assert_eq!(canonical(json!({"state": "Ready", "port": 1})), canonical(json!({"port": 1})));
}

#[test]
fn invalid_element_preserves_list_indexes() {
    let spec = json!({"networking": {"inbound": [5, {"port": 80}]}});
    let (canonical, violations) =
        canonicalize_partial(Kind::Dataplane, spec.as_object().unwrap(), Source::Operator);
    assert_eq!(canonical.spec, json!({"networking": {"inbound": [{}, {"port": 80}]}}));
    assert_eq!(violations.into_vec().len(), 1);
}

#[test]
fn collects_unknown_fields() {
    let spec = json!({"mtls": {"Enabled\u{7}": 1, "backends": [
        {"name": "c", "type": "builtin", "x": 1}]}, "y": {}});
    let canonical = read_as(Kind::Mesh, Source::Operator, &spec).unwrap();
    assert_eq!(canonical.unknown, ["y", "mtls.Enabled?", "mtls.backends[0].x"]);
    assert!(!canonical.spec.to_string().contains('x'), "{}", canonical.spec);
}

#[test]
fn enforces_size_and_depth_limits() {
    let many: Vec<Value> = (0..=MAX_ELEMENTS).map(Value::from).collect();
    let spec = json!({"skipCreatingInitialPolicies": many});
    let reason = "has 16385 elements; at most 16384 are allowed".to_owned();
    assert_eq!(
        violations_for(Kind::Mesh, &spec),
        [("skipCreatingInitialPolicies".to_owned(), reason)]
    );

    let spec = json!({"skipCreatingInitialPolicies": vec![1; 200]});
    let violations = violations_for(Kind::Mesh, &spec);
    assert_eq!(violations.len(), 101);
    assert_eq!(violations[100].1, "100 more problems are not listed");

    let long = "x".repeat(MAX_TEXT_BYTES + 1);
    let violations = violations_for(Kind::Mesh, &json!({"mtls": {"enabledBackend": long}}));
    assert_eq!(violations[0].1, "has 65537 bytes; at most 65536 are allowed");

    let mut deep = json!(1);
    for _ in 0..MAX_DEPTH {
        deep = json!({"a": deep});
    }
    let spec = json!({"metadata": deep});
    let violations = read_as(Kind::DataplaneInsight, Source::Peer, &spec).unwrap_err();
    assert_eq!(violations[0].reason, "is nested deeper than 16 levels");
}

#[test]
fn rejects_timestamp_beyond_year_9999() {
    assert!(scalar::timestamp(&json!("9999-12-31T23:59:59-01:00")).is_err());
}

#[test]
fn canonicalizes_durations() {
    for (text, canonical) in [
        ("10s", Some("10s")),
        ("0.25s", Some("0.250s")),
        ("1.000000001s", Some("1.000000001s")),
        ("1.0s", Some("1s")),
        ("-1.5s", Some("-1.500s")),
        ("-0s", Some("0s")),
        ("010s", Some("10s")),
        ("10", None),
        ("1m30s", Some("90s")),
        ("250ms", Some("0.250s")),
        ("s", None),
        ("1.s", Some("1s")),
        (".5s", None),
        ("1.0000000001s", None),
        ("315576000001s", None),
    ] {
        let actual = scalar::duration(&json!(text)).ok();
        assert_eq!(actual, canonical.map(Value::from), "{text}");
    }
}

#[test]
fn doubles_round_trip() {
    let sampling = |number: Value| json!({"tracing": {"backends": [{"sampling": number}]}});
    for (number, canonical) in [
        (json!(1.0), "1"),
        (json!("0.5"), "0.5"),
        (json!(-1.0), "-1"),
        (json!(-0.0), "0"),
        (json!(1e300), "1e+300"),
        // Requires serde_json's exact float parsing.
        (json!(-477_888_063.323_381_96), "-477888063.32338196"),
    ] {
        let once = read_as(Kind::Mesh, Source::Peer, &sampling(number)).unwrap().spec.to_string();
        assert_eq!(once, format!(r#"{{"tracing":{{"backends":[{{"sampling":{canonical}}}]}}}}"#));
        let again: Value = serde_json::from_str(&once).unwrap();
        assert_eq!(read_as(Kind::Mesh, Source::Peer, &again).unwrap().spec.to_string(), once);
    }
}

#[test]
fn schemas_are_sorted_and_unambiguous() {
    fn check_fields(fields: &'static [Field]) {
        let numbers: Vec<_> = fields.iter().map(|field| field.number).collect();
        assert!(numbers.is_sorted() && numbers.windows(2).all(|w| w[0] != w[1]), "{numbers:?}");
        let mut names: Vec<_> = fields
            .iter()
            .flat_map(|field| {
                let json = field.json_name().into_owned();
                let both = [field.name.to_owned(), json];
                both.into_iter().take(if field.name.contains('_') { 2 } else { 1 })
            })
            .collect();
        names.sort_unstable();
        assert!(names.windows(2).all(|w| w[0] != w[1]), "{names:?}");
        fields.iter().for_each(|field| check_shape(&field.shape));
    }
    fn check_shape(inner: &'static Shape) {
        match inner {
            Shape::Message(inner) => check_fields(inner),
            Shape::List(inner) | Shape::Map(inner) | Shape::Optional(inner) => check_shape(inner),
            Shape::Enum { names, unsupported } => {
                assert!(
                    unsupported.iter().all(|name| names[1..].contains(name)),
                    "{unsupported:?}"
                );
            }
            _ => {}
        }
    }
    Kind::ALL.into_iter().for_each(|kind| check_fields(schema_for(kind)));
}

#[test]
fn rejects_policy_that_no_list_could_contain() {
    let is_accepted = |levels: usize| {
        let unknown = (0..levels).fold(json!(1), |inner, _| json!([inner]));
        let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1s"}}]);
        let spec = json!({"to": to, "unknown": unknown});
        canonicalize(Kind::MeshTimeout, spec.as_object().unwrap(), Source::Peer).is_ok()
    };
    assert!(is_accepted(5));
    assert!(!is_accepted(126));
}
