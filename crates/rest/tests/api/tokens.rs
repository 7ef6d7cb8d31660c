//! Tests of issuing, using and revoking tokens over REST.

use axum::body::Body;
use axum::http::{Request, StatusCode};
use higuma_serve::Peer;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tower::ServiceExt;

use crate::{Server, from_localhost};

/// Builds a request from another host, with an optional token.
pub(crate) fn remote_request(
    method: &str,
    path: &str,
    token: Option<&str>,
    body: &str,
) -> Request<Body> {
    let peer = Peer { addr: "192.0.2.7:9".parse().unwrap(), tls: true, certificate: None };
    let mut request = Request::builder().method(method).uri(path).extension(peer);
    if let Some(token) = token {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    request.body(Body::from(body.to_owned())).unwrap()
}

impl Server {
    pub(crate) async fn token(&self, name: &str, groups: &[&str]) -> String {
        let body = json!({"name": name, "groups": groups, "validFor": "1h"});
        let request = Request::post("/tokens/user").body(Body::from(body.to_string())).unwrap();
        let response = self.router.clone().oneshot(from_localhost(request)).await.unwrap();
        let status = response.status();
        assert_eq!(response.headers()["content-type"], "text/plain");
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        let text = String::from_utf8(bytes.to_vec()).unwrap();
        assert_eq!(status, StatusCode::OK, "{text}");
        text
    }

    /// Returns the status, and the body of a client error.
    pub(crate) async fn head(&self, request: Request<Body>) -> (StatusCode, Value) {
        let response = self.router.clone().oneshot(request).await.unwrap();
        let status = response.status();
        if !status.is_client_error() {
            return (status, Value::Null);
        }
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        (status, serde_json::from_slice(&bytes).unwrap_or_default())
    }

    pub(crate) async fn call_as(
        &self,
        token: Option<&str>,
        method: &str,
        path: &str,
    ) -> (u16, Value) {
        let response = self.send(remote_request(method, path, token, "")).await;
        (response.status.as_u16(), response.body)
    }
}

pub(crate) fn id(token: &str) -> String {
    use base64::Engine as _;
    let claims = token.split('.').nth(1).unwrap();
    let claims = base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(claims).unwrap();
    let claims: Value = serde_json::from_slice(&claims).unwrap();
    claims["jti"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_callers_require_token() {
    let server = Server::start().await;
    let (status, body) = server.call_as(None, "GET", "/who-am-i").await;
    assert_eq!((status, &body["name"]), (200, &json!("mesh-system:anonymous")));
    assert_eq!(
        server.call_as(None, "GET", "/").await,
        (200, json!({"product": "Higuma", "version": "preview"}))
    );
    let rejected = server.router.clone().oneshot(remote_request("GET", "/meshes", None, "")).await;
    let rejected = rejected.unwrap();
    assert_eq!(rejected.status(), StatusCode::UNAUTHORIZED);
    assert!(rejected.headers()["www-authenticate"].to_str().unwrap().starts_with("Bearer"));
    let (status, body) = server.call_as(None, "GET", "/meshes").await;
    assert_eq!(status, 401);
    assert!(body["detail"].as_str().unwrap().contains("higuma generate user-token"), "{body}");

    let admin = server.token("root", &["mesh-system:admin"]).await;
    let (_, body) = server.call_as(Some(&admin), "GET", "/who-am-i").await;
    let groups = json!(["mesh-system:admin", "mesh-system:authenticated"]);
    assert_eq!(body, json!({"name": "root", "groups": groups}));
    assert_eq!(server.call_as(Some(&admin), "GET", "/meshes").await.0, 200);
    let (status, _) = server.call_as(Some(&admin), "PUT", "/meshes/x").await;
    assert_eq!(status, 400, "authorized, but the body is empty");

    let (status, body) = server.call_as(Some("nonsense"), "GET", "/meshes").await;
    assert_eq!(status, 401, "{body}");
    let mut local = Request::get("/meshes").body(Body::empty()).unwrap();
    local.headers_mut().insert("authorization", "Bearer nonsense".parse().unwrap());
    assert_eq!(server.send(local).await.status, 401, "tokens are also verified on loopback");
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_or_key_deletion_invalidates_token() {
    let server = Server::start().await;
    let (first, second) =
        (server.token("a", &["mesh-system:admin"]).await, server.token("b", &[]).await);
    let is_valid =
        async |token: &str| server.call_as(Some(token), "GET", "/who-am-i").await.0 == 200;
    assert!(is_valid(&first).await && is_valid(&second).await);

    let path = format!("/tokens/user/revocations/{}", id(&second));
    for (method, valid) in [("PUT", false), ("PUT", false), ("DELETE", true), ("PUT", false)] {
        let (status, body) = server.call_as(Some(&first), method, &path).await;
        assert_eq!(status, 200, "{body}");
        assert_eq!(is_valid(&second).await, valid, "{method}");
    }
    assert_eq!(server.get("/tokens/user/revocations").await.body["items"], json!([id(&second)]));
    assert!(is_valid(&first).await);
    let short = &id(&first)[1..];
    for invalid in ["a,b", "ann", short, &format!("{}0", id(&first))] {
        let path = format!("/tokens/user/revocations/{invalid}");
        let invalid = server.call("PUT", &path, &[], "").await;
        assert_eq!(invalid.status, StatusCode::BAD_REQUEST, "{path}");
    }

    let created = server.call("POST", "/tokens/user/signing-keys", &[], "").await;
    assert_eq!((created.status, &created.body), (StatusCode::CREATED, &json!({"kid": "2"})));
    let keys = server.get("/tokens/user/signing-keys").await.body["items"].clone();
    assert_eq!(keys, json!([{"kid": "1", "signs": false}, {"kid": "2", "signs": true}]));
    let third = server.token("c", &[]).await;
    assert!(is_valid(&first).await && is_valid(&third).await, "old keys are valid until deleted");
    let (status, body) =
        server.call_as(Some(&first), "DELETE", "/tokens/user/signing-keys/1").await;
    assert_eq!(status, 409, "callers cannot lock themselves out: {body}");
    assert!(body["detail"].as_str().unwrap().contains("the token of this request"), "{body}");
    let deleted = server.call("DELETE", "/tokens/user/signing-keys/1", &[], "").await;
    assert_eq!(deleted.status, StatusCode::OK, "{}", deleted.body);
    assert!(!is_valid(&first).await && is_valid(&third).await);
    for (kid, status) in [("2", 409), ("1", 404), ("x", 404)] {
        let path = format!("/tokens/user/signing-keys/{kid}");
        assert_eq!(server.call("DELETE", &path, &[], "").await.status, status, "{kid}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replacing_keys_invalidates_all_tokens_and_reissues_callers() {
    let server = Server::start().await;
    let stolen = server.token("thief", &["mesh-system:admin"]).await;
    server.call("POST", "/tokens/user/signing-keys", &[], "").await;
    let own = server.token("root", &["mesh-system:admin"]).await;

    let (status, body) = server.call_as(Some(&own), "POST", "/tokens/user/_replace-keys").await;

    assert_eq!(status, 201, "{body}");
    assert_eq!(body["deleted"], json!(["1", "2"]));
    for token in [&stolen, &own] {
        assert_eq!(server.call_as(Some(token), "GET", "/who-am-i").await.0, 401);
    }
    let (_, user) = server.call_as(body["token"].as_str(), "GET", "/who-am-i").await;
    let groups = ["mesh-system:admin", "mesh-system:authenticated"];
    assert_eq!(user, json!({"name": "root", "groups": groups}));
}

#[tokio::test(flavor = "multi_thread")]
async fn request_with_delayed_body_does_not_outlast_its_token() {
    let server = Server::start().await;
    let stolen = server.token("thief", &["mesh-system:admin"]).await;
    server.call("POST", "/tokens/user/signing-keys", &[], "").await;

    let (started, is_reading) = oneshot::channel();
    let (release, released) = oneshot::channel::<String>();
    let body = Body::from_stream(futures::stream::once(async move {
        started.send(()).unwrap();
        released.await
    }));
    let request = remote_request("POST", "/tokens/user", Some(&stolen), "").map(|_| body);
    let revoke_then_send_body = async {
        is_reading.await.unwrap();
        let deleted = server.call("DELETE", "/tokens/user/signing-keys/1", &[], "").await;
        assert_eq!(deleted.status, StatusCode::OK);

        let claims = json!({"name": "thief", "groups": ["mesh-system:admin"], "validFor": "1h"});
        release.send(claims.to_string()).unwrap();
    };

    let ((status, _), ()) = tokio::join!(server.head(request), revoke_then_send_body);
    assert_eq!(status, StatusCode::UNAUTHORIZED);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_admins_issue_tokens_and_keys_stay_hidden() {
    let server = Server::start().await;
    for (body, field) in [
        (json!({"groups": [], "validFor": "1h"}), "name"),
        (json!({"name": "a b", "validFor": "1h"}), "name"),
        (json!({"name": "a", "groups": [""], "validFor": "1h"}), "groups[0]"),
        (json!({"name": "a", "groups": vec!["g"; 65], "validFor": "1h"}), "groups"),
        (json!({"name": "a", "validFor": ""}), "validFor"),
        (json!({"name": "a", "validFor": "0s"}), "validFor"),
        (json!({"name": "a", "validFor": "-1h"}), "validFor"),
        (json!({"name": "a", "validFor": "87601h"}), "validFor"),
        (json!({"name": "a", "validFor": "99999999999999999999h"}), "validFor"),
        (json!({"name": "a", "validFor": "1w"}), "validFor"),
    ] {
        let response = server.call("POST", "/tokens/user", &[], &body.to_string()).await;
        assert_eq!(response.status, StatusCode::BAD_REQUEST, "{body}");
        assert_eq!(response.body["invalid_parameters"][0]["field"], field, "{body}");
    }
    let user = server.token("ann", &["dev"]).await;
    for (method, path) in [
        ("POST", "/tokens/user"),
        ("GET", "/tokens/user/signing-keys"),
        ("POST", "/tokens/user/signing-keys"),
        ("DELETE", "/tokens/user/signing-keys/1"),
        ("PUT", "/tokens/user/revocations/x"),
        ("DELETE", "/tokens/user/revocations/x"),
        ("POST", "/tokens/dataplane"),
        ("GET", "/tokens/dataplane/default/signing-keys"),
        ("PUT", "/tokens/dataplane/default/revocations/x"),
    ] {
        assert_eq!(server.call_as(Some(&user), method, path).await.0, 403, "{method} {path}");
        assert_eq!(server.call_as(None, method, path).await.0, 401, "{method} {path}");
    }
    for path in [
        "/globalsecrets",
        "/globalsecrets/user-token-signing-key-1",
        "/globalsecrets/user-token-signing-key-1/_history",
        "/_diff?from=0&type=GlobalSecret",
    ] {
        let response = server.get(path).await;
        assert!(!response.status.is_success(), "{path}: {}", response.body);
        assert!(!response.body.to_string().contains("PRIVATE"), "{path}");
    }
    let put = json!({"type": "GlobalSecret", "name": "user-token-signing-key-9", "data": "eA=="});
    assert_eq!(
        server.put("/globalsecrets/user-token-signing-key-9", put.clone()).await.status,
        405
    );
    let body = json!({"operations": [{"put": put}]}).to_string();
    assert_eq!(server.call("POST", "/_transactions", &[], &body).await.status, 400);
}

#[tokio::test(flavor = "multi_thread")]
async fn history_records_user_name() {
    let server = Server::start().await;
    let admin = server.token("root", &["mesh-system:admin"]).await;
    let body = json!({"type": "Mesh", "name": "shop"}).to_string();
    let put = server.send(remote_request("PUT", "/meshes/shop", Some(&admin), &body)).await;
    assert_eq!(put.status, StatusCode::CREATED, "{}", put.body);
    let history = server.get("/meshes/shop/_history").await.body;
    assert_eq!(history["items"][0]["who"], "root", "{history}");
    assert_eq!(history["items"][0]["from"], "192.0.2.7:9");
}

#[tokio::test(flavor = "multi_thread")]
async fn validates_dataplane_token_requests() {
    let server = Server::start().await;
    let issue =
        async |body: &Value| server.call("POST", "/tokens/dataplane", &[], &body.to_string()).await;
    for (body, field) in [
        (json!({"name": "web-1"}), "mesh"),
        (json!({"mesh": "default", "type": "ingress"}), "type"),
        (json!({"mesh": "default", "tags": {"team": []}}), "tags[\"team\"]"),
        (json!({"mesh": "default", "tags": {"": ["a"]}}), "tags[0]"),
        (json!({"mesh": "default", "validFor": "1w"}), "validFor"),
    ] {
        let response = issue(&body).await;
        assert_eq!(response.status, StatusCode::BAD_REQUEST, "{body}");
        assert_eq!(response.body["invalid_parameters"][0]["field"], field, "{body}");
    }
    let unknown_mesh = issue(&json!({"mesh": "nowhere"})).await;
    assert_eq!(unknown_mesh.status, StatusCode::NOT_FOUND, "{}", unknown_mesh.body);
    let keys = "/tokens/dataplane/nowhere/signing-keys";
    for method in ["GET", "POST"] {
        assert_eq!(server.call(method, keys, &[], "").await.status, StatusCode::NOT_FOUND);
    }
}
