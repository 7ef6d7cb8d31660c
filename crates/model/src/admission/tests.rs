mod authorize;
mod ca;
mod delete;
mod policy;
mod source;

use serde_json::{Value, json};

use super::*;
use crate::resource::{Audience, labels};
use crate::spec::{DataplaneInsight, DiscoverySubscription, KdsSubscription, Zone, ZoneInsight};
use crate::testing::{self, Builder};
use crate::{Document, Draft, Kind, Labels, Resource, Spec};

const ID: RequestId = RequestId { at: Timestamp(5), random: 9 };

fn admission<'a>(snapshot: &'a Snapshot, role: &'a Role) -> Admission<'a> {
    Admission { strict: false, ..Admission::new(snapshot, role, ID, Timestamp(7)) }
}

fn east() -> Role {
    Role::Zone("east".into())
}

fn put(snapshot: &Snapshot, role: &Role, document: Document) -> Result<AdmittedChange, Rejection> {
    admission(snapshot, role).put(document, None)
}

fn draft(admitted: &AdmittedChange) -> &Draft {
    match &admitted.transaction.as_ref().unwrap().operations[0] {
        Operation::Put(draft) => draft,
        other => panic!("{other:?}"),
    }
}

fn spec(admitted: &AdmittedChange) -> Value {
    match &draft(admitted).spec {
        Spec::Json(json) => serde_json::from_str(json).unwrap(),
        Spec::Secret(_) => panic!("secret"),
    }
}

fn checks(admitted: &AdmittedChange) -> &[Check] {
    &admitted.transaction.as_ref().unwrap().checks
}

fn web() -> Builder<crate::spec::Dataplane> {
    testing::dataplane("web-1").tag("kuma.io/service", "web").inbound(8080)
}

fn allow_all() -> Builder<testing::TrafficPermission> {
    testing::traffic_permission("allow")
        .source(&[("kuma.io/service", "*")])
        .destination(&[("kuma.io/service", "*")])
}

fn default_mesh() -> Resource {
    testing::mesh("default").resource(Owner::Global, 1)
}

fn invalid(rejection: Rejection) -> Vec<(String, String)> {
    match rejection {
        Rejection::Invalid(violations) => {
            violations.into_iter().map(|v| (v.field, v.reason)).collect()
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn policy_requires_mesh_and_syncs_to_all_zones() {
    let empty = testing::snapshot([]);
    let rejection = put(&empty, &Role::Global, allow_all().document()).unwrap_err();
    assert_eq!(rejection, Rejection::MeshNotFound("default".to_owned()));

    let snapshot = testing::snapshot([default_mesh()]);
    let admitted = put(&snapshot, &Role::Global, allow_all().document()).unwrap();
    assert!(admitted.created);
    assert_eq!(checks(&admitted), [Check::Exists(Key::mesh_resource("default"))]);
    let transaction = admitted.transaction.as_ref().unwrap();
    assert_eq!((transaction.id, transaction.at), (ID, Timestamp(7)));
    assert_eq!(transaction.writer, Owner::Global);
    assert_eq!(transaction.preconditions, []);
    assert_eq!(draft(&admitted).audience, Audience::AllZones);
    assert_eq!(
        draft(&admitted).labels,
        Labels::from([(labels::MESH.to_owned(), "default".to_owned())])
    );
}

#[test]
fn disabling_mtls_requires_confirmation() {
    let encrypted = testing::mesh("default").mtls("ca-1").resource(Owner::Global, 1);
    let snapshot = testing::snapshot([encrypted]);
    let plain = || testing::mesh("default").document();
    let rejection = invalid(put(&snapshot, &Role::Global, plain()).unwrap_err());
    assert_eq!(rejection[0].0, "mtls");
    let confirmed = Admission { disable_mtls: true, ..admission(&snapshot, &Role::Global) };
    assert!(confirmed.put(plain(), None).unwrap().transaction.is_some());
    // Another client may enable mTLS concurrently.
    let snapshot = testing::snapshot([default_mesh()]);
    let labeled = testing::mesh("default").label("a", "b").document();
    let admitted = put(&snapshot, &Role::Global, labeled).unwrap();
    let unchanged = Check::Unchanged { key: Key::mesh_resource("default"), modified_at: 1 };
    assert!(checks(&admitted).contains(&unchanged), "{:?}", checks(&admitted));
}

#[test]
fn applied_proxy_is_starting_unless_it_keeps_a_serving_endpoint() {
    let is_starting = |stored: Option<Builder<_>>, applied: Builder<crate::spec::Dataplane>| {
        let stored = stored.map(|stored| stored.resource(Owner::zone("east"), 2));
        let snapshot = testing::snapshot(stored.into_iter().chain([default_mesh()]));
        let admitted = put(&snapshot, &east(), applied.label("new", "label").document()).unwrap();
        draft(&admitted).to_resource(Owner::zone("east")).is_starting()
    };

    assert!(is_starting(None, web()));
    assert!(is_starting(Some(web().label(labels::STARTING, "true")), web()));
    assert!(is_starting(Some(web()), web().address("192.0.2.9")));
    assert!(!is_starting(Some(web()), web().inbound(8081)));
    assert!(!is_starting(Some(web()), web().label(labels::STARTING, "true")));
    assert!(!is_starting(None, web().label(labels::STARTING, "false")));
}

#[test]
fn identical_write_is_noop() {
    let stored = allow_all().resource(Owner::Global, 2);
    let snapshot = testing::snapshot([default_mesh(), stored]);
    let admitted = put(&snapshot, &Role::Global, allow_all().document()).unwrap();
    assert_eq!(admitted.transaction, None);
    assert!(!admitted.created);
    let changed = put(&snapshot, &Role::Global, allow_all().label("a", "b").document()).unwrap();
    assert!(changed.transaction.is_some());
    assert!(!changed.created);
}

#[test]
fn rejects_kinds_not_writable_in_role() {
    let zone = east();
    let standalone = Role::Standalone("east".into());
    let document = |kind: &str| Document::parse(json!({"type": kind, "name": "n"})).unwrap();
    struct Case<'a>(&'a Role, &'a str, &'a str);
    for Case(role, kind, detail) in [
        Case(
            &Role::Global,
            "Dataplane",
            "Dataplane belongs to a zone: its proxy registers it with the zone control \
             plane (`higuma dp run --dataplane-file …`)",
        ),
        Case(
            &Role::Global,
            "ZoneIngress",
            "ZoneIngress belongs to a zone: its proxy registers it with the zone control \
             plane (`higuma ingress run`)",
        ),
        Case(
            &zone,
            "Mesh",
            "Mesh is managed on the global control plane: apply it there and it will sync \
             to zone east",
        ),
        Case(
            &zone,
            "TrafficPermission",
            "TrafficPermission is managed on the global control plane: apply it there and \
             it will sync to zone east",
        ),
        Case(&standalone, "Zone", "a zone without a global control plane has no Zone resources"),
        Case(
            &Role::Global,
            "GlobalSecret",
            "GlobalSecret is read-only and managed by the control plane",
        ),
        Case(
            &zone,
            "DataplaneInsight",
            "DataplaneInsight is read-only and managed by the control plane",
        ),
    ] {
        let snapshot = testing::snapshot([default_mesh()]);
        let expected = Rejection::ReadOnly { detail: detail.to_owned() };
        assert_eq!(put(&snapshot, role, document(kind)).unwrap_err(), expected);
        let key = document(kind).key();
        assert_eq!(admission(&snapshot, role).delete(&key, None).unwrap_err(), expected);
    }
}

#[test]
fn standalone_zone_accepts_policies_and_proxies() {
    let role = Role::Standalone("east".into());
    let admitted = put(&testing::snapshot([]), &role, testing::mesh("default").document()).unwrap();
    let transaction = admitted.transaction.as_ref().unwrap();
    assert_eq!(transaction.writer, Owner::zone("east"));
    let snapshot = testing::snapshot([default_mesh()]);
    assert!(put(&snapshot, &role, web().document()).is_ok());
    assert!(put(&snapshot, &role, allow_all().document()).is_ok());
}

#[test]
fn zone_sets_tags_and_labels_on_proxies() {
    let snapshot = testing::snapshot([default_mesh()]);
    let document = web().tag("kuma.io/zone", "spoofed").document();
    let admitted = admission(&snapshot, &east()).register(document).unwrap();
    let inbound = &spec(&admitted)["networking"]["inbound"][0];
    assert_eq!(inbound["tags"], json!({"kuma.io/service": "web", "kuma.io/zone": "east"}));
    let draft = draft(&admitted);
    assert_eq!(draft.audience, Audience::None);
    let expected = [
        (labels::ENV, "universal"),
        (labels::MESH, "default"),
        (labels::ORIGIN, "zone"),
        (labels::PROXY_TYPE, "sidecar"),
        (labels::ZONE, "east"),
    ];
    assert_eq!(draft.labels, testing::tags(&expected).into_iter().collect::<Labels>());

    let gateway = testing::dataplane("gw").tag("kuma.io/service", "gw").gateway();
    let admitted = put(&snapshot, &east(), gateway.document()).unwrap();
    assert_eq!(spec(&admitted)["networking"]["gateway"]["tags"]["kuma.io/zone"], "east");
    assert_eq!(self::draft(&admitted).labels[labels::PROXY_TYPE], "gateway");
}

#[test]
fn register_accepts_only_proxy_kinds() {
    let snapshot = testing::snapshot([default_mesh()]);
    let rejection = admission(&snapshot, &Role::Standalone("e".into()))
        .register(testing::mesh("m").document())
        .unwrap_err();
    assert_eq!(
        rejection.to_string(),
        "a proxy must register a Dataplane, ZoneIngress or ZoneEgress, not a Mesh"
    );
}

#[test]
fn ingress_update_preserves_available_services() {
    let ingress = || testing::zone_ingress("in").zone("spoofed").advertised("10.0.0.1", 10001);
    let admitted = put(&testing::snapshot([]), &east(), ingress().document()).unwrap();
    assert_eq!(spec(&admitted)["zone"], "east");
    assert_eq!(draft(&admitted).audience, Audience::AllExcept(Owner::zone("east")));
    assert_eq!(draft(&admitted).labels[labels::PROXY_TYPE], "zoneingress");
    let key = ingress().document().key();
    assert_eq!(checks(&admitted), [Check::Absent(key.clone())]);

    let stored = ingress().zone("east").available("m", &[("kuma.io/service", "web")], 2);
    let snapshot = testing::snapshot([stored.resource(Owner::zone("east"), 4)]);
    let moved = ingress().address("192.168.0.2", 10001).available("m", &[("x", "y")], 9);
    let admitted = put(&snapshot, &east(), moved.document()).unwrap();
    assert_eq!(
        spec(&admitted)["availableServices"],
        json!([{"tags": {"kuma.io/service": "web"}, "instances": 2, "mesh": "m"}])
    );
    assert_eq!(checks(&admitted), [Check::Unchanged { key, modified_at: 4 }]);
    assert_eq!(
        admitted.warnings,
        ["availableServices: is computed by the control plane and was ignored"]
    );
}

#[test]
fn validates_labels_against_role() {
    struct Case<'a> {
        role: Role,
        label: (&'a str, &'a str),
        violation: Option<(&'a str, &'a str)>,
    }
    let case = |role, label, violation| Case { role, label, violation };
    let origin = "labels[\"kuma.io/origin\"]";
    let zone = "labels[\"kuma.io/zone\"]";
    for Case { role, label, violation } in [
        case(Role::Global, (labels::ORIGIN, "global"), None),
        case(
            Role::Global,
            (labels::ORIGIN, "zone"),
            Some((origin, "the origin label must be set to 'global'")),
        ),
        case(
            Role::Global,
            (labels::ZONE, "east"),
            Some((zone, "is set by the zone that owns the resource")),
        ),
        case(
            Role::Global,
            (labels::MESH, "x"),
            Some(("labels[\"kuma.io/mesh\"]", "must match the resource's mesh (default)")),
        ),
        case(east(), (labels::ORIGIN, "zone"), None),
        case(
            east(),
            (labels::ORIGIN, "global"),
            Some((origin, "the origin label must be set to 'zone'")),
        ),
        case(east(), (labels::ZONE, "east"), None),
        case(east(), (labels::ZONE, "west"), Some((zone, "must match the local zone (east)"))),
    ] {
        let snapshot = testing::snapshot([default_mesh()]);
        let document = match role {
            Role::Global => allow_all().label(label.0, label.1).document(),
            _ => web().label(label.0, label.1).document(),
        };
        let result = put(&snapshot, &role, document).map_err(invalid).map(|_| ());
        let expected = violation.map(|(field, reason)| vec![(field.to_owned(), reason.to_owned())]);
        assert_eq!(result.err(), expected, "{label:?} at {role:?}");
    }
}

#[test]
fn display_name_is_immutable() {
    let named = |name: &str| allow_all().label(labels::DISPLAY_NAME, name);
    let snapshot = testing::snapshot([default_mesh(), named("a").resource(Owner::Global, 2)]);
    let expected =
        [("labels[\"kuma.io/display-name\"]".to_owned(), "cannot be changed".to_owned())];
    for changed in [named("b"), allow_all()] {
        let rejection = put(&snapshot, &Role::Global, changed.document()).unwrap_err();
        assert_eq!(invalid(rejection), expected);
    }
    let admitted = put(&snapshot, &Role::Global, named("a").label("x", "y").document()).unwrap();
    let key = allow_all().document().key();
    assert!(checks(&admitted).contains(&Check::Unchanged { key, modified_at: 2 }));
}

#[test]
fn reports_multiple_violations() {
    let document = Document::parse(json!({
        "type": "TrafficPermission", "name": "Bad", "mesh": "default",
        "labels": {"kuma.io/origin": "zone"}, "sources": 5, "destinations": [],
    }));
    let snapshot = testing::snapshot([default_mesh()]);
    let violations = invalid(put(&snapshot, &Role::Global, document.unwrap()).unwrap_err());
    let fields: Vec<_> = violations.iter().map(|(field, _)| field.as_str()).collect();
    assert_eq!(fields, ["name", "sources", "destinations", "labels[\"kuma.io/origin\"]"]);
}

#[test]
fn unknown_fields_warn_unless_strict() {
    let document = Document::parse(json!({
        "type": "Mesh", "name": "m", "networking": {"outbound": {"colour": 1}}, "shape": 2,
    }));
    let document = document.unwrap();
    let snapshot = testing::snapshot([]);
    let admitted = put(&snapshot, &Role::Global, document.clone()).unwrap();
    assert_eq!(
        admitted.warnings,
        [
            "shape: is not a field of Mesh and was ignored",
            "networking.outbound.colour: is not a field of Mesh and was ignored",
        ]
    );
    let strict = Admission { strict: true, ..admission(&snapshot, &Role::Global) };
    let violations = invalid(strict.put(document, None).unwrap_err());
    assert_eq!(
        violations,
        [
            ("shape".to_owned(), "is not a field of Mesh".to_owned()),
            ("networking.outbound.colour".to_owned(), "is not a field of Mesh".to_owned()),
        ]
    );
}

#[test]
fn preconditions() {
    let stored = allow_all().resource(Owner::Global, 2);
    let key = stored.key.clone();
    let with = testing::snapshot([default_mesh(), stored]);
    let without = testing::snapshot([default_mesh()]);
    let changed = || allow_all().label("a", "b").document();
    let unchanged = |modified_at| Check::Unchanged { key: key.clone(), modified_at };
    struct Case<'a> {
        snapshot: &'a Snapshot,
        precondition: Precondition,
        expected: Result<Check, Option<u64>>,
    }
    let case = |snapshot, precondition, expected| Case { snapshot, precondition, expected };
    for Case { snapshot, precondition, expected } in [
        case(&with, Precondition::Version(2), Ok(unchanged(2))),
        case(&with, Precondition::Version(1), Err(Some(2))),
        // This node lags behind the caller, so the state machine checks the precondition.
        case(&with, Precondition::Version(3), Ok(unchanged(3))),
        case(&with, Precondition::Exists, Ok(Check::Exists(key.clone()))),
        case(&with, Precondition::Absent, Err(Some(2))),
        case(&without, Precondition::Version(1), Err(None)),
        case(&without, Precondition::Exists, Err(None)),
        case(&without, Precondition::Absent, Ok(Check::Absent(key.clone()))),
    ] {
        let result = admission(snapshot, &Role::Global).put(changed(), Some(precondition));
        let context = format!("{precondition:?}, {} resources", snapshot.len());
        match expected {
            Ok(check) => {
                assert_eq!(
                    result.unwrap().transaction.unwrap().preconditions,
                    [check],
                    "{context}"
                );
            }
            Err(current) => {
                let expected = Rejection::Precondition { key: key.clone(), current };
                assert_eq!(result.unwrap_err(), expected, "{context}");
            }
        }
    }
    // The write is identical, but its precondition cannot be checked yet.
    let ahead = Some(Precondition::Version(3));
    let admitted = admission(&with, &Role::Global).put(allow_all().document(), ahead).unwrap();
    assert!(admitted.transaction.is_some());
}

#[test]
fn rejects_change_by_non_owner() {
    let stored = web().resource(Owner::zone("west"), 2);
    let key = stored.key.clone();
    let snapshot = testing::snapshot([default_mesh(), stored]);
    let not_owner = Rejection::NotOwner { key: key.clone(), owner: Owner::zone("west") };
    assert_eq!(put(&snapshot, &east(), web().document()).unwrap_err(), not_owner);
    assert_eq!(admission(&snapshot, &east()).delete(&key, None).unwrap_err(), not_owner);
}

#[test]
fn name_limit_includes_zone_prefix() {
    let name = "a".repeat(248);
    let snapshot = testing::snapshot([default_mesh()]);
    let document = testing::dataplane(&name).tag("kuma.io/service", "web").inbound(8080);
    let violations = invalid(put(&snapshot, &east(), document.document()).unwrap_err());
    let reason = "the length of the name must be shorter";
    assert_eq!(violations, [("name".to_owned(), reason.to_owned())]);
}

#[test]
fn rejects_oversized_resource() {
    let mut policy = allow_all();
    let long = "v".repeat(250);
    for _ in 0..4_000 {
        policy = policy.source(&[("team", &long)]);
    }
    let snapshot = testing::snapshot([default_mesh()]);
    let violations = invalid(put(&snapshot, &Role::Global, policy.document()).unwrap_err());
    assert_eq!(violations.len(), 1);
    assert!(violations[0].1.ends_with("at most 1048576 are allowed"), "{violations:?}");
}

/// An ingress with many available services must be able to register again after a restart.
#[test]
fn ingress_size_excludes_available_services() {
    let long = "v".repeat(250);
    let ingress = || testing::zone_ingress("in").address("10.0.0.1", 10001);
    let mut stored = ingress().zone("east");
    for i in 0..2_400 {
        let service = format!("{i:04}-{long}");
        stored = stored.available("default", &[("kuma.io/service", &service)], 1);
    }
    let snapshot = testing::snapshot([stored.resource(Owner::zone("east"), 3)]);
    let with_labels = |count: usize| {
        let labels = (0..count).map(|i| (format!("{long}/l-{i}"), "x".repeat(60)));
        let labeled = labels.fold(ingress(), |ingress, (key, value)| ingress.label(&key, &value));
        put(&snapshot, &east(), labeled.document())
    };
    let admitted = with_labels(0).unwrap();
    assert_eq!(admitted.transaction, None, "available services are preserved");
    let violations = invalid(with_labels(1_000).unwrap_err());
    assert!(violations[0].1.ends_with("at most 262144 are allowed"), "{violations:?}");
}

#[test]
fn drafts_control_plane_resources() {
    let subscription = DiscoverySubscription {
        id: "1".to_owned(),
        connect_time: Some("2026-01-01T00:00:00Z".to_owned()),
        ..DiscoverySubscription::default()
    };
    let mut insight = DataplaneInsight { subscriptions: vec![subscription], mtls: None };
    insight.subscriptions[0].status.total.responses_sent = 3;
    assert!(insight.is_online());
    let draft = east().draft("default", "web-1", &insight).unwrap();
    let Spec::Json(json) = &draft.spec else { panic!("secret") };
    assert_eq!(
        &**json,
        r#"{"subscriptions":[{"id":"1","connectTime":"2026-01-01T00:00:00Z","status":{"total":{"responsesSent":"3"},"cds":{},"eds":{},"lds":{},"rds":{}}}]}"#
    );
    assert_eq!(serde_json::from_str::<DataplaneInsight>(json).unwrap(), insight);
    assert_eq!(draft.labels[labels::ORIGIN], "zone");
    assert_eq!(draft.audience, Audience::None);

    let zone =
        Role::Global.draft("", "east", &Zone { enabled: Some(true), ..Zone::default() }).unwrap();
    assert_eq!(zone.spec, Spec::Json(r#"{"enabled":true}"#.into()));
}

#[test]
fn enforces_mesh_constraints() {
    let mut mesh = json!({"type": "Mesh", "name": "default", "constraints": {"dataplaneProxy": {
        "requirements": [{"tags": {"team": "*", "kuma.io/zone": "east"}}, {"tags": {"free": "yes"}}],
        "restrictions": [{"tags": {"legacy": "*"}}]}}});
    let state = |mesh: &Value| {
        let admitted =
            put(&testing::snapshot([]), &Role::Global, Document::parse(mesh.clone()).unwrap());
        let spec = draft(&admitted.unwrap()).spec.clone();
        testing::snapshot([Resource { spec, ..default_mesh() }])
    };
    let constrained = state(&mesh);
    let join = |state: &Snapshot, tags: &[(&str, &str)]| {
        let proxy = tags.iter().fold(web(), |proxy, (key, value)| proxy.tag(key, value));
        put(state, &east(), proxy.document()).map_err(invalid).map(drop)
    };
    assert!(join(&constrained, &[("team", "a")]).is_ok(), "the computed zone tag is matched");
    assert!(join(&constrained, &[("free", "yes")]).is_ok());
    for (tags, expected) in [
        (
            &[("free", "no")][..],
            "the mesh only allows proxies with kuma.io/zone=east,team=* or free=yes",
        ),
        (&[("team", "a"), ("legacy", "1")], "the mesh does not allow proxies with legacy=*"),
    ] {
        let violations = join(&constrained, tags).unwrap_err();
        assert_eq!(violations, [("networking.inbound[0].tags".to_owned(), expected.to_owned())]);
    }
    mesh["constraints"] = json!({});
    assert!(join(&state(&mesh), &[]).is_ok());
}
