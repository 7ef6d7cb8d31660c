//! `POST /_transactions`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use higuma_model::zone_ca_key;
use higuma_serve::pki::Authority;
use higuma_tokens::TokenKind;
use serde_json::{Value, json};

use super::{PERMISSION, QUOTA, Server, TestResponse, mesh, permission};

fn named_permission(name: &str) -> Value {
    let mut document = permission("backend");
    document["name"] = name.into();
    document
}

fn path(name: &str) -> String {
    format!("/meshes/default/traffic-permissions/{name}")
}

impl Server {
    async fn transact(&self, query: &str, operations: Value) -> TestResponse {
        let body = json!({ "operations": operations }).to_string();
        self.call("POST", &format!("/_transactions{query}"), &[], &body).await
    }
}

fn results(response: &TestResponse) -> Vec<&str> {
    let operations = response.body["operations"].as_array();
    let operations = operations.unwrap_or_else(|| panic!("{}", response.body));
    operations.iter().map(|operation| operation["result"].as_str().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn creates_mesh_and_policies_in_one_version() {
    let server = Server::start().await;
    let operations = json!([{"put": mesh(), "ifAbsent": true}, {"put": named_permission("a")}, {"put": named_permission("b")}]);
    let response = server.transact("", operations.clone()).await;
    assert_eq!(response.status, 200, "{}", response.body);
    assert_eq!(results(&response), ["created"; 3]);
    let version = response.version;
    assert_eq!(response.body["version"], version);
    let snapshot = server.store.snapshot();
    assert_eq!(snapshot.len(), 5, "with the CA's certificate and key");
    assert!(snapshot.iter().all(|resource| resource.modified_at == version), "one entry");

    let repeated =
        server.transact("", json!([{"put": mesh()}, {"put": named_permission("a")}])).await;
    assert_eq!((results(&repeated), repeated.version), (vec!["unchanged"; 2], version), "no entry");

    let mut other = named_permission("b");
    other["sources"] = json!([{"match": {"kuma.io/service": "other"}}]);
    let name = json!({"type": "TrafficPermission", "mesh": "default", "name": "a"});
    let operations = json!([
        {"put": named_permission("c")},
        {"put": other, "ifMatch": version},
        {"put": mesh()},
        {"delete": name, "ifMatch": format!("\"{version}\"")},
    ]);
    let changed = server.transact("", operations).await;
    assert_eq!(results(&changed), ["created", "updated", "unchanged", "deleted"]);
    let modified: Vec<&Value> =
        changed.body["operations"].as_array().unwrap().iter().map(|o| &o["modifiedAt"]).collect();
    let (new, old) = (json!(changed.version), json!(version));
    assert_eq!(modified, [&new, &new, &old, &Value::Null]);
    assert_eq!(server.get(&path("a")).await.status, 404);
}

/// Description, operations, and the expected status, field and part of the reason.
type Case = (&'static str, Value, u16, &'static str, &'static str);

/// Asserts that each case is rejected and changes nothing, given a mesh with the permission `a`.
async fn assert_all_rejected(cases: impl Fn(u64) -> Vec<Case>) {
    let server = Server::start().await;
    let first = server.transact("", json!([{"put": mesh()}, {"put": named_permission("a")}])).await;
    let before = server.store.snapshot();
    for (case, operations, status, field, text) in cases(first.version) {
        for query in ["?dry-run=true", ""] {
            let response = server.transact(query, operations.clone()).await;
            let body = &response.body;
            assert_eq!(response.status.as_u16(), status, "{case}{query}: {body}");
            let violation = &body["invalid_parameters"][0];
            assert_eq!(violation["field"], field, "{case}{query}: {body}");
            assert!(violation["reason"].as_str().unwrap().contains(text), "{case}{query}: {body}");
            assert_eq!(body["title"], "Could not apply a transaction", "{case}");
        }
    }
    let after = server.store.snapshot();
    assert_eq!((after.version(), after.content_hash()), (before.version(), before.content_hash()));
}

fn name(name: &str) -> Value {
    json!({"type": "TrafficPermission", "mesh": "default", "name": name})
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_malformed_operation_with_field_path() {
    let ok = || json!({"put": named_permission("new")});
    let with = |condition: Value| {
        let mut operation = json!({"put": named_permission("b")});
        operation.as_object_mut().unwrap().extend(condition.as_object().unwrap().clone());
        json!([ok(), operation])
    };
    let delete = |target: Value| json!([{ "delete": target }]);
    let many: Vec<Value> =
        (0..129).map(|n| json!({"put": named_permission(&format!("p{n}"))})).collect();
    let bad = json!({"type": "TrafficPermission", "mesh": "default", "name": "x", "sources": 1});
    let secret = json!({"type": "GlobalSecret", "name": "s", "data": "eA=="});
    let count = "expected 1 to 128";
    let field = "operations[1]";
    assert_all_rejected(|_| {
        vec![
            ("none", json!([]), 400, "operations", count),
            ("too many", json!(many), 400, "operations", "found 129 operations"),
            ("not an object", json!([ok(), 1]), 400, field, "must be a JSON object"),
            ("both", with(json!({"delete": name("a")})), 400, field, "either"),
            ("unknown field", with(json!({"if": 1})), 400, "operations[1].if", "unknown field"),
            (
                "two conditions",
                with(json!({"ifMatch": 1, "ifAbsent": true})),
                400,
                "operations[1].ifMatch",
                "together",
            ),
            (
                "invalid version",
                with(json!({"ifMatch": -1})),
                400,
                "operations[1].ifMatch",
                "its ETag",
            ),
            (
                "delete with ifAbsent",
                json!([{"delete": name("a"), "ifAbsent": true}]),
                400,
                "operations[0].ifAbsent",
                "absent",
            ),
            (
                "no mesh",
                delete(json!({"type": "TrafficPermission", "name": "a"})),
                400,
                "operations[0].delete.mesh",
                "must be the resource's mesh",
            ),
            (
                "unknown type",
                delete(json!({"type": "Pod", "name": "a"})),
                400,
                "operations[0].delete.type",
                "Pod",
            ),
            // The kind is reported rather than the invalid fields.
            (
                "a dataplane",
                json!([{"put": {"type": "Dataplane", "name": "d", "networking": 1}}]),
                400,
                "operations[0].put.type",
                "belongs to a zone",
            ),
            ("a secret", json!([{"put": secret}]), 400, "operations[0].put.type", "internal to"),
            ("invalid", json!([ok(), {"put": bad}]), 400, "operations[1].put.sources", ""),
        ]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_operation_aborts_transaction() {
    let ok = || json!({"put": named_permission("new")});
    let in_missing_mesh = || {
        let mut document = named_permission("x");
        document["mesh"] = "none".into();
        json!({ "put": document })
    };
    let put_mesh = json!({"put": {"type": "Mesh", "name": "none"}});
    let delete_mesh = json!({"delete": {"type": "Mesh", "name": "default"}});
    let inbound = json!({"port": 1, "servicePort": 2, "tags": {"kuma.io/service": "s"}});
    let dataplane = json!({"type": "Dataplane", "mesh": "default", "name": "d",
        "networking": {"address": "1.2.3.4", "inbound": [inbound]}});
    let (first, second) = ("operations[0].put", "operations[1].put");
    assert_all_rejected(|version| {
        let stale = json!({"put": named_permission("a"), "ifMatch": version - 1});
        let absent = json!({"put": named_permission("a"), "ifAbsent": true});
        let missing = json!({"delete": name("no")});
        vec![
            ("without its mesh", json!([ok(), in_missing_mesh()]), 404, second, "not found"),
            ("before its mesh", json!([in_missing_mesh(), put_mesh]), 404, first, "not found"),
            ("missing", json!([ok(), missing]), 404, "operations[1].delete", "Not found"),
            ("stale", json!([ok(), stale]), 412, second, "exists at version"),
            ("exists", json!([ok(), absent]), 412, second, "exists at version"),
            ("twice", json!([ok(), ok()]), 400, second, "changed twice"),
            ("after deleting its mesh", json!([delete_mesh, ok()]), 404, second, "not found"),
            ("zone-owned kind", json!([{"put": dataplane}]), 400, "operations[0].put.type", "zone"),
        ]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_unsupported_method_query_or_header() {
    let server = Server::start().await;
    server.put("/meshes/default", mesh()).await;
    let before = server.store.snapshot();
    let body = json!({"operations": [{"put": named_permission("x")}]}).to_string();
    for (method, path, headers, status) in [
        ("GET", "/_transactions", &[][..], 405),
        ("POST", "/_transactions?colour=red", &[], 400),
        ("POST", "/_transactions?dry-run=maybe", &[], 400),
        ("POST", "/_transactions", &[("if-match", "1")], 400),
        ("POST", "/_transactions", &[("content-type", "text/yaml")], 415),
        ("POST", "/_transactions", &[("idempotency-key", "")], 400),
        ("POST", "/_transactions?dry-run=true", &[("idempotency-key", "k")], 400),
    ] {
        let response = server.call(method, path, headers, &body).await;
        assert_eq!(response.status.as_u16(), status, "{method} {path}: {}", response.body);
    }
    let after = server.store.snapshot();
    assert_eq!((after.version(), after.content_hash()), (before.version(), before.content_hash()));
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_run_previews_without_writing() {
    let server = Server::start().await;
    server.transact("", json!([{"put": mesh()}, {"put": named_permission("a")}, {"put": named_permission("b")}])).await;
    let before = server.store.snapshot();
    let mut other = named_permission("a");
    other["sources"] = json!([{"match": {"kuma.io/service": "other"}}]);
    let operations =
        json!([{"put": other}, {"put": named_permission("c")}, {"put": named_permission("b")}]);
    let preview = server.transact("?dry-run=true", operations).await;
    assert_eq!(results(&preview), ["updated", "created", "unchanged"]);
    assert_eq!((&preview.body["dryRun"], &preview.body["alsoDeleted"]), (&json!(true), &json!(0)));
    let op_field = |index: usize, field: &str| &preview.body["operations"][index][field];
    let service = |preview: &Value| preview["sources"][0]["match"]["kuma.io/service"].clone();
    assert_eq!(
        (service(op_field(0, "before")), service(op_field(0, "after"))),
        (json!("web"), json!("other"))
    );
    assert_eq!(
        (op_field(1, "before"), service(op_field(1, "after"))),
        (&Value::Null, json!("web"))
    );
    assert_eq!((op_field(2, "before"), op_field(2, "after")), (&Value::Null, &Value::Null));
    assert_eq!(
        (op_field(0, "modifiedAt"), op_field(1, "modifiedAt")),
        (&json!(before.version()), &Value::Null)
    );
    let preview = server
        .transact("?dry-run=true", json!([{"delete": {"type": "Mesh", "name": "default"}}]))
        .await;
    assert_eq!((results(&preview), &preview.body["alsoDeleted"]), (vec!["deleted"], &json!(4)));
    let after = server.store.snapshot();
    assert_eq!((after.version(), after.content_hash()), (before.version(), before.content_hash()));
}

#[tokio::test(flavor = "multi_thread")]
async fn enforces_size_limits_and_quota() {
    let server = Server::start().await;
    server.put("/meshes/default", mesh()).await;
    // A tag has 255 bytes at most, so a large resource has many.
    let large = |name: &str, bytes: usize| {
        let mut document = named_permission(name);
        let selector = json!({"match": {"kuma.io/service": "x".repeat(250)}});
        document["sources"] = vec![selector; bytes / 284].into();
        document
    };
    let body = json!({"operations": [{"put": large("a", 800_000)}, {"put": large("b", 800_000)}]});
    let response = server.call("POST", "/_transactions", &[], &body.to_string()).await;
    assert_eq!(response.status, 413, "{}", response.body);
    assert!(response.body.to_string().contains("larger than 1572864 bytes"), "{}", response.body);
    let response = server.transact("", json!([{"put": large("a", 1_100_000)}])).await;
    assert_eq!(response.status, 400);
    assert!(response.body.to_string().contains("at most 1048576 are allowed"), "{}", response.body);
    // Resources close to the size limit are accepted, alone or with others.
    let response = server.transact("", json!([{"put": large("a", 1_000_000)}])).await;
    assert_eq!(response.status, 200, "{}", response.body);
    let response = server.put(&path("b"), large("b", 1_040_000)).await;
    assert_eq!(response.status, 201, "{}", response.body);
    let both = json!([{"put": large("c", 900_000)}, {"put": large("d", 500_000)}]);
    assert_eq!(server.transact("", both).await.status, 200);

    // At the quota, only writes that grow the state are rejected.
    let response = server.put(&path("e"), large("e", 1_000_000)).await;
    assert_eq!(response.status, 507, "{}", response.body);
    let text = response.body.to_string();
    assert!(text.contains(&format!("quota of {QUOTA}")) && text.contains("delete"), "{text}");
    let dry = server.transact("?dry-run=true", json!([{"put": large("e", 1_000_000)}])).await;
    assert_eq!(dry.status, 507);
    let name = json!({"type": "TrafficPermission", "mesh": "default", "name": "a"});
    let moved = json!([{"delete": name}, {"put": large("e", 1_000_000)}]);
    assert_eq!(server.transact("", moved).await.status, 200, "the total size does not grow");
    assert_eq!(server.call("DELETE", &path("b"), &[], "").await.status, 200);
    assert_eq!(server.put(PERMISSION, permission("backend")).await.status, 201);
}

fn secret(name: &str, text: &str) -> Value {
    json!({"type": "Secret", "mesh": "default", "name": name, "data": STANDARD.encode(text)})
}

fn provided(cert: &str, key: &str) -> Value {
    let conf = json!({"cert": {"secret": cert}, "key": {"secret": key}});
    json!({"name": "own", "type": "provided", "conf": conf})
}

#[tokio::test(flavor = "multi_thread")]
async fn creates_mesh_and_provided_ca_atomically() {
    let server = Server::start().await;
    let day = std::time::Duration::from_hours(24);
    let root = Authority::generate("root", day).unwrap();
    let own = root.subordinate("own", day).unwrap();
    let chain = [own.certificate_pem(), root.certificate_pem()].concat();
    let mut mesh = mesh();
    mesh["mtls"] = json!({"enabledBackend": "own", "backends": [provided("c", "k")]});
    let with_key = |ca: &Authority| json!([{"put": mesh}, {"put": secret("c", &chain)}, {"put": secret("k", &ca.key_pem())}]);
    assert_eq!(server.transact("", with_key(&root)).await.status, 400);
    assert_eq!(server.store.snapshot().len(), 0);
    let preview = server.transact("?dry-run=true", with_key(&own)).await.body;
    assert!(preview["advice"].to_string().contains("path length"), "{preview}");
    assert_eq!(results(&server.transact("", with_key(&own)).await), ["created"; 3]);
    assert_eq!(results(&server.transact("", with_key(&own)).await), ["unchanged"; 3]);
    assert_eq!(server.transact("", with_key(&root)).await.status, 400, "the CA is in use");
}

#[tokio::test(flavor = "multi_thread")]
async fn meshes_share_a_ca_only_if_asked_to() {
    let server = Server::start().await;
    let ca = Authority::generate("company", std::time::Duration::from_hours(24)).unwrap();
    let operations = |name: &str, labels: Value| {
        let mtls = json!({"enabledBackend": "own", "backends": [provided("c", "k")]});
        let mesh = json!({"type": "Mesh", "name": name, "labels": labels, "mtls": mtls});

        let mut operations = vec![json!({"put": mesh})];
        for mut secret in [secret("c", ca.certificate_pem()), secret("k", &ca.key_pem())] {
            secret["mesh"] = name.into();
            operations.push(json!({"put": secret}));
        }
        operations
    };
    let first = operations("first", json!({}));
    let second = operations("second", json!({}));

    let together = server.transact("", [first.clone(), second.clone()].concat().into()).await;
    assert_eq!(together.status, 400);
    assert_eq!(server.transact("", first.into()).await.status, 200);
    let response = server.transact("", second.into()).await;
    assert!(
        response.body.to_string().contains("another mesh has a CA with this key"),
        "{}",
        response.body
    );

    let confirmed = operations("second", json!({"mtls.higuma.io/shared-ca": "true"}));
    assert_eq!(server.transact("", confirmed.into()).await.status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn reserved_secrets_cannot_be_written_deleted_or_referenced() {
    let server = Server::start().await;
    server.transact("", json!([{"put": mesh()}])).await;
    let family = TokenKind::dataplane("default");
    let others = [family.revocations_secret(), zone_ca_key("default", "ca-1", "east")];
    for key in family.key_secrets("9").into_iter().chain(others) {
        let (name, document) = (key.name(), secret(key.name(), "own"));
        let path = format!("/meshes/default/secrets/{name}");
        let deleted = json!({"type": "Secret", "mesh": "default", "name": name});
        let mut referring = mesh();
        referring["mtls"]["backends"].as_array_mut().unwrap().push(provided(name, name));
        for response in [
            server.call("PUT", &path, &[], &document.to_string()).await,
            server.call("DELETE", &path, &[], "").await,
            server.transact("", json!([{"put": document}])).await,
            server.transact("", json!([{"delete": deleted}])).await,
            server.transact("", json!([{"put": referring}])).await,
        ] {
            assert_eq!(response.status, 400, "{name}: {}", response.body);
            assert!(response.body.to_string().contains("reserved"), "{name}: {}", response.body);
        }
    }
}
