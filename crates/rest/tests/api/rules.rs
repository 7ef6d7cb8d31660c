//! Tests of the `_rules` endpoint.

use axum::http::StatusCode;
use higuma_model::Role;
use higuma_rest::Roles;
use serde_json::{Value, json};

use crate::Server;

const RULES: &str = "/meshes/default/dataplanes/web-1/_rules";

const ROLES: &str = "
bindings:
- {users: [reader], meshes: [default], types: ['*'], access: read}
- {users: [elsewhere], meshes: [other], types: ['*'], access: read}
- {users: [proxies], meshes: [default], types: [Dataplane, MeshTimeout], access: read}
";

/// Starts a standalone zone with the Dataplanes `web-1` and `api-1`, and these policies.
async fn zone(policies: &[(&str, &str, Value)]) -> Server {
    let server =
        Server::start_as(Role::Standalone("east".into()), Roles::parse(ROLES).unwrap()).await;
    let mut documents = vec![crate::mesh()];
    for (service, address) in [("web", "192.0.2.1"), ("api", "192.0.2.2")] {
        let tags = json!({"kuma.io/service": service, "kuma.io/protocol": "http"});
        documents.push(json!({"type": "Dataplane", "name": format!("{service}-1"), "networking": {
            "address": address, "inbound": [{"port": 80, "servicePort": 81, "tags": tags}],
            "outbound": [{"port": 7000, "tags": {"kuma.io/service": "api"}}]}}));
    }
    let policy = |(kind, name, spec): &(_, _, _)| json!({"type": kind, "name": name, "spec": spec});
    for document in documents.into_iter().chain(policies.iter().map(policy)) {
        let key = higuma_model::Document::parse(document.clone()).unwrap().key();
        let parent = if key.mesh().is_empty() { "" } else { "/meshes/default" };
        let put =
            server.put(&format!("{parent}/{}/{}", key.kind().path(), key.name()), document).await;
        assert_eq!(put.status, StatusCode::CREATED, "{}", put.body);
    }
    server
}

fn of_kind<'a>(body: &'a Value, kind: &str) -> &'a Value {
    body["rules"].as_array().unwrap().iter().find(|rules| rules["type"] == kind).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_merged_settings_and_their_origins() {
    let to = |target: Value, conf: Value| json!({"to": [{"targetRef": target, "default": conf}]});
    let (mesh, api) = (json!({"kind": "Mesh"}), json!({"kind": "MeshService", "name": "api"}));
    let cart = json!([{"path": {"type": "PathPrefix", "value": "/cart"}}]);
    let route = json!({"to": [{"targetRef": api, "rules": [{"matches": cart, "default": {}}]}]});
    let on_route = json!({"kind": "MeshHTTPRoute", "name": "cart"});
    let server = zone(&[
        (
            "MeshTimeout",
            "base",
            to(mesh.clone(), json!({"idleTimeout": "9s", "connectionTimeout": "1s"})),
        ),
        ("MeshTimeout", "unused", to(mesh, json!({"idleTimeout": "8s"}))),
        ("MeshTimeout", "api", to(api, json!({"connectionTimeout": "2s"}))),
        ("MeshHTTPRoute", "cart", route),
        ("MeshTimeout", "cart", to(on_route, json!({"http": {"requestTimeout": "3s"}}))),
    ])
    .await;
    let body = server.get(RULES).await.body;
    assert_eq!(body["resource"]["name"], "web-1", "{body}");
    assert_eq!(body["httpMatches"][0]["match"], cart);
    let rules = &of_kind(&body, "MeshTimeout")["toRules"];
    assert_eq!(rules[0]["matchers"][0]["value"], body["httpMatches"][0]["hash"]);
    assert_eq!(rules[0]["conf"]["http"]["requestTimeout"], "3s");
    assert_eq!(
        rules[1]["matchers"],
        json!([{"key": "kuma.io/service", "value": "api", "not": false}])
    );
    assert_eq!(rules[1]["conf"], json!({"idleTimeout": "9s", "connectionTimeout": "2s"}));
    assert_eq!(rules[1]["origin"][2]["name"], "api");

    let outbound = &body["higuma"]["outbounds"][0];
    let fields = outbound["settings"][1]["fields"].as_array().unwrap().iter();
    let origins: Value =
        fields.map(|field| json!([field["path"], field["policy"]["name"]])).collect();
    assert_eq!(origins, json!([["idleTimeout", "base"], ["connectionTimeout", "api"]]));
    let [note] = &outbound["notes"].as_array().unwrap()[..] else { panic!("{outbound}") };
    assert_eq!([&note["policy"]["name"], &note["status"]], ["unused", "overridden"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn splits_permissions_into_disjoint_subsets() {
    let from = |target: Value, action: &str| {
        let item = json!({"targetRef": target, "default": {"action": action}});
        json!({"from": [item]})
    };
    let api = json!({"kind": "MeshService", "name": "api"});
    let server = zone(&[
        ("MeshTrafficPermission", "a", from(api.clone(), "Deny")),
        ("MeshTrafficPermission", "b", from(api, "Allow")),
        ("MeshTrafficPermission", "c", from(json!({"kind": "Mesh"}), "Allow")),
    ])
    .await;
    let body = server.get(RULES).await.body;
    let rules =
        of_kind(&body, "MeshTrafficPermission")["fromRules"][0]["rules"].as_array().unwrap();
    let actions: Value =
        rules.iter().map(|rule| json!([rule["matchers"], rule["conf"]["action"]])).collect();
    let api = |not: bool| json!([{"key": "kuma.io/service", "value": "api", "not": not}]);
    assert_eq!(actions, json!([[api(false), "Deny"], [api(true), "Allow"]]));
    let notes = body["higuma"]["inbounds"][0]["notes"].as_array().unwrap();
    assert_eq!(notes.iter().map(|note| &note["policy"]["name"]).collect::<Vec<_>>(), ["b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn requires_read_access_to_the_dataplane_and_all_policies() {
    let server = zone(&[]).await;
    for (user, method, path, expected) in [
        ("reader", "GET", RULES, 200),
        ("reader", "GET", "/meshes/default/dataplanes/gone/_rules", 404),
        ("reader", "PUT", RULES, 403),
        ("elsewhere", "GET", RULES, 403),
        ("proxies", "GET", RULES, 403),
    ] {
        let token = server.token(user, &[]).await;
        let (status, body) = server.call_as(Some(&token), method, path).await;
        assert_eq!(status, expected, "{user}: {method} {path}: {body}");
    }
    assert_eq!(server.call_as(None, "GET", RULES).await.0, 401);
    assert_eq!(server.call("DELETE", RULES, &[], "").await.status, StatusCode::METHOD_NOT_ALLOWED);
}
