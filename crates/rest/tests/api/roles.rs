//! Authorization tests for every route.

use axum::http::StatusCode;
use higuma_rest::Roles;
use serde_json::{Value, json};

use crate::tokens::remote_request;
use crate::{Server, permission};

const ROLES: &str = "
bindings:
- groups: [shop-routes]
  meshes: [shop]
  types: [TrafficRoute, DataplaneToken]
  access: write
- users: [owner]
  meshes: [shop]
  types: ['*']
  access: write
- groups: [readers]
  meshes: ['*']
  types: ['*']
  access: read
";

fn route(mesh: &str) -> Value {
    json!({"type": "TrafficRoute", "mesh": mesh, "name": "r",
        "sources": [{"match": {"kuma.io/service": "*"}}],
        "destinations": [{"match": {"kuma.io/service": "*"}}],
        "conf": {"destination": {"kuma.io/service": "*"}}})
}

async fn server() -> Server {
    let server = Server::start_with(Roles::parse(ROLES).unwrap()).await;
    for mesh in ["shop", "bank"] {
        let document = json!({"type": "Mesh", "name": mesh});
        let created = server.put(&format!("/meshes/{mesh}"), document).await;
        assert_eq!(created.status, StatusCode::CREATED);
        let path = format!("/meshes/{mesh}/traffic-routes/r");
        let created = server.put(&path, route(mesh)).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.body);
    }
    server
}

/// A request, and whether each of [`CALLERS`] may send it.
struct Case {
    method: &'static str,
    path: &'static str,
    body: Value,
    allowed: [bool; 6],
}

/// Users and the groups in their tokens. The anonymous user has no token.
const CALLERS: [(&str, Option<&[&str]>); 6] = [
    ("anonymous", None),
    ("unbound", Some(&["dev"])),
    ("routes", Some(&["shop-routes"])),
    ("owner", Some(&[])),
    ("reader", Some(&["readers"])),
    ("root", Some(&["mesh-system:admin"])),
];

fn cases() -> Vec<Case> {
    let case = |method, path, allowed: [u8; 6]| Case {
        method,
        path,
        body: Value::Null,
        allowed: allowed.map(|allowed| allowed == 1),
    };
    let (route, admins) = ("/meshes/shop/traffic-routes/r", [0, 0, 0, 0, 0, 1]);
    let all = [1, 1, 1, 1, 1, 1];
    let readers = [0, 0, 0, 0, 1, 1];
    let owners = [0, 0, 0, 1, 0, 1];
    let in_shop = [0, 0, 0, 1, 1, 1];
    let routes = [0, 0, 1, 1, 1, 1];
    let mut cases = vec![
        case("GET", "/", all),
        case("GET", "/who-am-i", all),
        case("GET", "/_cluster", readers),
        case("GET", "/_progress", routes),
        case("GET", "/zones", readers),
        case("GET", "/zones/_overview", readers),
        case("GET", "/zoneingresses", readers),
        case("GET", "/zone-insights", readers),
        case("GET", "/zones/east/_history", readers),
        case("GET", "/_history", readers),
        case("GET", "/_diff?from=1", readers),
        case("GET", "/_watch", readers),
        case("GET", "/_watch?mesh=bank", readers),
        case("GET", "/_watch?type=TrafficRoute&mesh=shop", routes),
        case("GET", "/_watch?mesh=shop", in_shop),
        case("GET", "/_diff?from=1&type=TrafficRoute&mesh=shop", routes),
        case("GET", "/meshes/shop/_history", in_shop),
        case("GET", "/meshes/bank/_history", readers),
        case("GET", "/meshes/shop/traffic-routes/r/_history", routes),
        case("GET", "/meshes/shop/traffic-routes/r?at=3", routes),
        case("GET", route, routes),
        case("GET", "/meshes/bank/traffic-routes/r", readers),
        case("GET", "/meshes/shop/traffic-routes", routes),
        case("GET", "/meshes/bank/traffic-routes", readers),
        case("GET", "/traffic-routes", routes),
        case("GET", "/traffic-permissions", in_shop),
        case("GET", "/meshes", in_shop),
        case("GET", "/meshes/shop", in_shop),
        case("GET", "/dataplanes/_overview", in_shop),
        case("GET", "/meshes/shop/dataplanes/_overview", in_shop),
        case("GET", "/meshes/shop/dataplanes+insights", in_shop),
        case("GET", "/meshes/shop/dataplane-insights", in_shop),
        case("GET", "/meshes/bank/dataplanes", readers),
        case("GET", "/_backup", admins),
        case("GET", "/secrets", admins),
        case("GET", "/meshes/shop/secrets/shop.ca-builtin-key-x", admins),
        case("GET", "/globalsecrets", admins),
        case("GET", "/tokens/user/signing-keys", admins),
        case("GET", "/tokens/user/revocations", admins),
        case("POST", "/tokens/user", admins),
        case("POST", "/tokens/user/signing-keys", admins),
        case("POST", "/tokens/dataplane/shop/_replace-keys", admins),
        case("GET", "/tokens/dataplane/shop/signing-keys", admins),
        case("DELETE", "/tokens/user/signing-keys/9", admins),
        case("PUT", "/tokens/user/revocations/x", admins),
        case("DELETE", "/tokens/user/revocations/x", admins),
        case("GET", "/_kds", admins),
        case("POST", "/_kds/adopt", admins),
        case("GET", "/nothing", admins),
        case("PATCH", route, admins),
        case("POST", "/meshes", admins),
        case("PUT", "/zones/east", admins),
        case("PUT", "/meshes/new", admins),
        case("PUT", "/meshes/bank/traffic-routes/r", admins),
        case("PUT", route, [0, 0, 1, 1, 0, 1]),
        case("PUT", "/meshes/shop", owners),
        case("PUT", "/meshes/shop/traffic-permissions/p", owners),
        case("DELETE", "/meshes/shop/traffic-permissions/p", owners),
        case("DELETE", "/meshes/bank/traffic-permissions/p", admins),
    ];
    let transaction = |operations: Value, allowed: [u8; 6]| Case {
        body: json!({"operations": operations}),
        ..case("POST", "/_transactions?dry-run=true", allowed)
    };
    let put = |mesh: &str| json!({"put": self::route(mesh)});
    let delete = |kind: &str, mesh: &str| match kind {
        "Mesh" => json!({"delete": {"type": kind, "name": mesh}}),
        kind => json!({"delete": {"type": kind, "mesh": mesh, "name": "r"}}),
    };
    let token = |mesh: &str, allowed: [u8; 6]| Case {
        body: json!({"mesh": mesh, "validFor": "1h"}),
        ..case("POST", "/tokens/dataplane", allowed)
    };
    cases.extend([
        token("shop", [0, 0, 1, 0, 0, 1]),
        token("bank", admins),
        transaction(json!([put("shop")]), [0, 0, 1, 1, 0, 1]),
        transaction(json!([delete("TrafficRoute", "shop")]), [0, 0, 1, 1, 0, 1]),
        transaction(json!([put("shop"), put("bank")]), admins),
        transaction(json!([put("shop"), delete("TrafficRoute", "bank")]), admins),
        transaction(json!([delete("Mesh", "shop")]), owners),
        transaction(json!([delete("Mesh", "bank")]), admins),
    ]);
    cases
}

#[tokio::test(flavor = "multi_thread")]
async fn enforces_roles_on_every_route() {
    let server = server().await;
    let mut tokens = Vec::new();
    for (name, groups) in CALLERS {
        tokens.push(match groups {
            Some(groups) => Some(server.token(name, groups).await),
            None => None,
        });
    }
    for Case { method, path, body, allowed } in cases() {
        for (((name, groups), token), allowed) in CALLERS.iter().zip(&tokens).zip(allowed) {
            let text = if body.is_null() { String::new() } else { body.to_string() };
            let request = remote_request(method, path, token.as_deref(), &text);
            // A watch never ends, so read only the response head.
            let (status, response) = server.head(request).await;
            let denied = matches!(status.as_u16(), 401 | 403);
            assert_eq!(!denied, allowed, "{name}: {method} {path} {body}: {status}");
            if denied {
                let expected = if groups.is_none() { 401 } else { 403 };
                assert_eq!(status, expected, "{name}: {method} {path}");
                let context = format!("{name}: {method} {path}: {response}");
                let detail = response["detail"].as_str().unwrap_or_else(|| panic!("{context}"));
                let message = if expected == 401 { "user token" } else { " may not " };
                assert!(detail.contains(message), "{context}");
            }
        }
    }
    let existing = server.get("/meshes/bank/traffic-routes/r").await;
    assert_eq!(existing.status, StatusCode::OK, "no unauthorized delete succeeded");
}

#[tokio::test(flavor = "multi_thread")]
async fn filters_lists_and_names_missing_permission() {
    let server = server().await;
    let names = |body: &Value| -> Vec<String> {
        let items = body["items"].as_array().unwrap().iter();
        items
            .map(|item| item["mesh"].as_str().or_else(|| item["name"].as_str()).unwrap().to_owned())
            .collect()
    };
    let routes = server.token("r", &["shop-routes"]).await;
    let (_, body) = server.call_as(Some(&routes), "GET", "/traffic-routes").await;
    assert_eq!((names(&body), &body["total"]), (vec!["shop".to_owned()], &json!(1)));
    let owner = server.token("owner", &[]).await;
    let (_, body) = server.call_as(Some(&owner), "GET", "/meshes").await;
    assert_eq!(names(&body), ["shop"]);
    let reader = server.token("x", &["readers"]).await;
    let (_, body) = server.call_as(Some(&reader), "GET", "/meshes").await;
    assert_eq!(names(&body), ["bank", "shop"]);

    let (_, body) = server.call_as(Some(&routes), "PUT", "/meshes/bank/traffic-routes/r").await;
    assert_eq!(
        body["detail"],
        "user \"r\" (groups: shop-routes, mesh-system:authenticated) may not write \
         TrafficRoute in mesh bank"
    );
    let operations = json!([{"put": route("shop")}, {"put": permission("backend")}]);
    let text = json!({"operations": operations}).to_string();
    let denied = server.send(remote_request("POST", "/_transactions", Some(&routes), &text)).await;
    assert_eq!(denied.status, StatusCode::FORBIDDEN);
    assert_eq!(denied.body["invalid_parameters"][0]["field"], "operations[1].put");
    assert!(
        denied.body["detail"].as_str().unwrap().contains("may not write TrafficPermission"),
        "{}",
        denied.body
    );
}
