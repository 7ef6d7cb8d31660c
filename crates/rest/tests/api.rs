//! Integration tests of the API with a single-member store.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "api/backup.rs"]
mod backup;
#[path = "api/idempotency.rs"]
mod idempotency;
#[path = "api/roles.rs"]
mod roles;
#[path = "api/rules.rs"]
mod rules;
#[path = "api/tokens.rs"]
mod tokens;
#[path = "api/transactions.rs"]
mod transactions;
#[path = "api/watch.rs"]
mod watches;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, StatusCode};
use higuma_model::spec::CaParams;
use higuma_model::{Loopback, Role};
use higuma_rest::{Api, Authority, AuthorityError, CaPair, NoProgress, Roles, Slots, router};
use higuma_serve::Peer;
use higuma_store::{Options, SecretsKeys, Store, Timers};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tokio::sync::watch;
use tower::ServiceExt;

/// Small enough for a test to reach, but larger than the largest resource.
const QUOTA: u64 = 4 << 20;

/// Adds a loopback peer unless the request already has a peer.
fn from_localhost(mut request: Request<Body>) -> Request<Body> {
    let addr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9);
    let peer = Peer { addr, tls: false, certificate: None };
    request.extensions_mut().get_or_insert_with(|| peer);
    request
}

struct FakeAuthority;

impl Authority for FakeAuthority {
    fn builtin_ca(&self, mesh: &str, _: &str, _: CaParams) -> Result<CaPair, AuthorityError> {
        Ok(CaPair { certificate_pem: format!("cert of {mesh}"), key_pem: "key".to_owned() })
    }
}

struct Server {
    _dir: Option<tempfile::TempDir>,
    store: Store,
    router: axum::Router,
}

#[derive(Debug)]
struct TestResponse {
    status: StatusCode,
    etag: Option<String>,
    replayed: bool,
    version: u64,
    body: Value,
}

impl Server {
    async fn start() -> Self {
        Self::start_with(Roles::default()).await
    }

    async fn start_with(roles: Roles) -> Self {
        Self::start_as(Role::Global, roles).await
    }

    async fn start_as(role: Role, roles: Roles) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(Options {
            data_dir: dir.path().to_owned(),
            node: 1,
            members: BTreeMap::from([(1, "127.0.0.1:1".to_owned())]),
            listener: None,
            tls: None,
            timers: Timers::default(),
            secrets_keys: SecretsKeys::default(),
            mutant: None,
        })
        .await
        .unwrap();
        Self::new(store, Some(dir), role, roles)
    }

    fn from_store(store: Store, dir: Option<tempfile::TempDir>) -> Self {
        Self::new(store, dir, Role::Global, Roles::default())
    }

    fn new(store: Store, dir: Option<tempfile::TempDir>, role: Role, roles: Roles) -> Self {
        let api = Api {
            store: store.clone(),
            role,
            authority: Arc::new(FakeAuthority),
            progress: Arc::new(NoProgress),
            quotas: Arc::new(higuma_model::Quotas::new(QUOTA, Vec::new())),
            safe_mode: false,
            kubernetes: None,
            loopback: Loopback::Denied,
            localhost_is_admin: true,
            local_credential: None,
            roles: watch::channel(Arc::new(roles)).1,
            version: "0.0.0-test",
            mutant: None,
            slots: Slots::default(),
            credentials: Default::default(),
        };
        Self { _dir: dir, store, router: router(Arc::new(api), axum::Router::new()) }
    }

    async fn send(&self, request: Request<Body>) -> TestResponse {
        let response = self.router.clone().oneshot(from_localhost(request)).await.unwrap();
        let header = |name: &str| {
            response.headers().get(name).map(|value| value.to_str().unwrap().to_owned())
        };
        let (etag, version) = (header("etag"), header("x-higuma-version"));
        let replayed = header("idempotent-replayed").is_some();
        let status = response.status();
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        TestResponse {
            status,
            etag,
            replayed,
            version: version.expect("every response has a version").parse().unwrap(),
            body: serde_json::from_slice(&bytes).unwrap(),
        }
    }

    async fn call(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> TestResponse {
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        self.send(request.body(Body::from(body.to_owned())).unwrap()).await
    }

    async fn put(&self, path: &str, body: Value) -> TestResponse {
        self.call("PUT", path, &[], &body.to_string()).await
    }

    async fn get(&self, path: &str) -> TestResponse {
        self.call("GET", path, &[], "").await
    }
}

fn mesh() -> Value {
    json!({"type": "Mesh", "name": "default", "mtls": {
        "enabledBackend": "ca-1", "backends": [{"name": "ca-1", "type": "builtin"}]}})
}

fn permission(service: &str) -> Value {
    json!({"type": "TrafficPermission", "name": "p", "mesh": "default",
        "sources": [{"match": {"kuma.io/service": "web"}}],
        "destinations": [{"match": {"kuma.io/service": service}}]})
}

const PERMISSION: &str = "/meshes/default/traffic-permissions/p";

#[tokio::test(flavor = "multi_thread")]
async fn creates_updates_reads_and_deletes_resource() {
    let server = Server::start().await;
    let created = server.put("/meshes/default", mesh()).await;
    assert_eq!((created.status, created.body), (StatusCode::CREATED, json!({})));
    let created = server.put(PERMISSION, permission("backend")).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.body);
    let same = server.put(PERMISSION, permission("backend")).await;
    assert_eq!(
        (same.status, same.version),
        (StatusCode::OK, created.version),
        "no log entry is written"
    );
    assert_eq!(same.etag, created.etag);

    let fetched = server.get(PERMISSION).await;
    assert_eq!((fetched.status, fetched.etag.clone()), (StatusCode::OK, created.etag.clone()));
    let expected = permission("backend");
    for field in ["type", "name", "mesh", "sources", "destinations"] {
        assert_eq!(fetched.body[field], expected[field], "{field}");
    }

    let tag = created.etag.unwrap();
    let body = permission("billing").to_string();
    let changed = server.call("PUT", PERMISSION, &[("if-match", &tag)], &body).await;
    assert_eq!(changed.status, StatusCode::OK, "{}", changed.body);
    let rejected = server.call("PUT", PERMISSION, &[("if-match", &tag)], &body).await;
    assert_eq!(rejected.status, StatusCode::PRECONDITION_FAILED);
    assert_eq!(server.get(PERMISSION).await.etag, changed.etag, "nothing changed");

    let deleted = server.call("DELETE", PERMISSION, &[], "").await;
    assert_eq!((deleted.status, deleted.body), (StatusCode::OK, json!({})));
    let missing = server.call("DELETE", PERMISSION, &[], "").await;
    assert_eq!(missing.status, StatusCode::NOT_FOUND);
    assert_eq!(missing.body["title"], "Could not delete a resource");
}

const INGRESS: &str = r#"{"type": "ZoneIngress", "name": "i"}"#;

#[tokio::test(flavor = "multi_thread")]
async fn rejects_bad_input_in_kuma_format() {
    let server = Server::start().await;
    server.put("/meshes/default", mesh()).await;
    let before = server.store.snapshot();
    let large = format!("{{\"name\":\"{}\"}}", "x".repeat(3 << 19));
    let wrong_name = permission("b").to_string().replace("\"p\"", "\"q\"");
    let plain = permission("b").to_string();
    let dataplane = json!({"type": "Dataplane", "name": "d", "mesh": "default"}).to_string();
    for (case, method, path, body, status, text) in [
        ("malformed", "PUT", "/meshes/default", "{\"type\":", 400, "not JSON"),
        (
            "duplicate key",
            "PUT",
            "/meshes/default",
            r#"{"type": "Mesh", "name": "default", "labels": {"a": "1", "a": "2"}}"#,
            400,
            "duplicate key \\\"a\\\"",
        ),
        (
            "duplicate key in a token request",
            "POST",
            "/tokens/user",
            r#"{"name": "ann", "validFor": "1h", "name": "root"}"#,
            400,
            "duplicate key \\\"name\\\"",
        ),
        (
            "duplicate key in an admin request",
            "POST",
            "/_cluster/leader",
            r#"{"to": 1, "to": 2}"#,
            400,
            "duplicate key \\\"to\\\"",
        ),
        (
            "duplicate key in a transaction",
            "POST",
            "/_transactions",
            r#"{"operations": [{"put": {"type": "Mesh", "name": "a", "name": "b"}}]}"#,
            400,
            "duplicate key \\\"name\\\"",
        ),
        ("large", "PUT", "/meshes/default", &large, 413, "larger than 1572864 bytes"),
        ("name", "PUT", PERMISSION, &wrong_name, 400, "from the URL has to be the same"),
        (
            "mesh",
            "PUT",
            "/meshes/no/traffic-permissions/p",
            &plain.replace("default", "no"),
            404,
            "Failed to retrieve Mesh",
        ),
        ("type", "PUT", "/meshes/default/meshgateways/t", &plain, 404, "no route"),
        ("dataplane", "PUT", "/meshes/default/dataplanes/d", &dataplane, 405, "zone"),
        ("ingress", "PUT", "/zoneingresses/i", INGRESS, 405, "higuma ingress run"),
        ("secret", "GET", "/globalsecrets", "", 405, "internal to"),
        ("method", "POST", "/meshes", "", 405, "POST is not supported"),
        ("query", "GET", "/meshes?size=0", "", 400, "from 1 to 1000"),
        ("query", "GET", "/mesh-insights?after=/a", "", 400, "use offset"),
        ("delete query", "DELETE", "/meshes/default?dry-run=true", "", 400, "not supported here"),
        ("unknown path", "GET", "/nothing/at/all/there/x", "", 404, "no route"),
    ] {
        let response = server.call(method, path, &[], body).await;
        assert_eq!(response.status.as_u16(), status, "{case}: {}", response.body);
        assert!(response.body.to_string().contains(text), "{case}: {}", response.body);
        assert!(response.body["title"].is_string() && response.body["detail"].is_string());
        assert_eq!(response.body["status"], status, "{case}");
    }
    // The cluster version may be upgraded concurrently.
    let after = server.store.snapshot();
    assert_eq!((after.version(), after.content_hash()), (before.version(), before.content_hash()));
}

#[tokio::test(flavor = "multi_thread")]
async fn disabling_mtls_requires_confirmation() {
    let server = Server::start().await;
    let plain = || json!({"type": "Mesh", "name": "default"});
    let off = || {
        json!({"type": "Mesh", "name": "default", "mtls": {"backends": [
        {"name": "ca-1", "type": "builtin"}]}})
    };
    let kuma_0 = json!({"type": "Mesh", "name": "default", "mtls": {
        "enabled": true, "ca": {"builtin": {}}}});
    // Also rejected for a new mesh, which would have no mTLS although the document requests it.
    let rejected = server.put("/meshes/default", kuma_0.clone()).await;
    assert_eq!(
        rejected.body["invalid_parameters"][0]["field"], "mtls.enabled",
        "{}",
        rejected.body
    );
    assert_eq!(server.put("/meshes/default", plain()).await.status, StatusCode::CREATED);
    assert_eq!(server.put("/meshes/default", mesh()).await.status, StatusCode::OK);
    let before = server.store.snapshot();

    let put = |document: &Value| json!({"operations": [{"put": document}]}).to_string();
    for document in [plain(), off(), json!({"type": "Mesh", "name": "default", "mtls": {}})] {
        for (method, path, body) in [
            ("PUT", "/meshes/default", document.to_string()),
            ("PUT", "/meshes/default?disable-mtls=false", document.to_string()),
            ("POST", "/_transactions", put(&document)),
        ] {
            let rejected = server.call(method, path, &[], &body).await;
            assert_eq!(rejected.status, StatusCode::BAD_REQUEST, "{document}: {}", rejected.body);
            let violation = &rejected.body["invalid_parameters"][0];
            assert!(violation["field"].as_str().unwrap().ends_with("mtls"), "{}", rejected.body);
            assert!(
                violation["reason"].as_str().unwrap().contains("--disable-mtls"),
                "{violation}"
            );
        }
    }
    assert_eq!(server.store.snapshot().content_hash(), before.content_hash());

    let without = off().to_string();
    let confirmed = server.call("PUT", "/meshes/default?disable-mtls=true", &[], &without).await;
    assert_eq!(confirmed.status, StatusCode::OK);
    assert_eq!(server.put("/meshes/default", mesh()).await.status, StatusCode::OK);
    let path = "/_transactions?disable-mtls=true";
    let confirmed = server.call("POST", path, &[], &put(&off())).await;
    assert_eq!(confirmed.status, StatusCode::OK, "{}", confirmed.body);
}

#[tokio::test(flavor = "multi_thread")]
async fn paginates_lists() {
    let server = Server::start().await;
    for n in 0..5 {
        let name = format!("m{n}");
        server.put(&format!("/meshes/{name}"), json!({"type": "Mesh", "name": name})).await;
    }
    let mut path = "/meshes?size=2&name=m".to_owned();
    let mut names = Vec::new();
    loop {
        let page = server.call("GET", &path, &[("host", "localhost:5681")], "").await;
        assert_eq!((page.status, &page.body["total"]), (StatusCode::OK, &json!(5)));
        names.extend(page.body["items"].as_array().unwrap().iter().map(|i| i["name"].to_string()));
        let Some(next) = page.body["next"].as_str() else { break };
        path = next.strip_prefix("http://localhost:5681").unwrap().to_owned();
    }
    assert_eq!(names.len(), 5);
    assert!(names.is_sorted());

    // A deletion on an earlier page hides nothing.
    assert_eq!(server.call("DELETE", "/meshes/m0", &[], "").await.status, StatusCode::OK);
    assert_eq!(server.get(&path).await.body["items"][0]["name"], "m4");
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_mesh_removes_policies_and_secrets() {
    let server = Server::start().await;
    server.put("/meshes/default", mesh()).await;
    server.put(PERMISSION, permission("backend")).await;
    assert_eq!(server.store.snapshot().len(), 4, "mesh, permission, the CA's certificate and key");
    let cluster = async || server.get("/_cluster").await.body;
    let settled = |cluster: &Value| cluster["leader"] == 1 && cluster["members"][0]["lag"] == 0;
    let limit = Duration::from_secs(30);
    let case = "a leader without lag";
    higuma_testkit::poll_until(case, limit, cluster, settled).await.unwrap();
    assert_eq!(server.call("DELETE", "/meshes/default", &[], "").await.status, StatusCode::OK);
    assert!(server.store.snapshot().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn etag_matches_own_write() {
    let server = Server::start().await;
    server.put("/meshes/default", mesh()).await;
    let put = |n: u32| {
        let body = permission(&format!("service-{n}"));
        server.put(PERMISSION, body)
    };
    let (a, b, c, d) = tokio::join!(put(1), put(2), put(3), put(4));
    for written in [a, b, c, d] {
        let expected = format!("\"{}\"", written.version);
        assert_eq!(written.etag, Some(expected), "another write's ETag would allow overwriting it");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn history_records_changes_and_reasons() {
    let server = Server::start().await;
    server.put("/meshes/default", mesh()).await;
    let put = async |service: &str, reason: &str| {
        let body = permission(service).to_string();
        let written = server.call("PUT", PERMISSION, &[("higuma-reason", reason)], &body).await;
        assert!(written.status.is_success(), "{}", written.body);
        written.version
    };
    let (first, second) = (put("backend", "ticket 7").await, put("billing", "größer").await);
    let deleted = server.call("DELETE", PERMISSION, &[], "").await.version;

    let history = server.get(&format!("{PERMISSION}/_history")).await;
    let items = history.body["items"].as_array().unwrap();
    let actual: Vec<_> = items
        .iter()
        .map(|item| (item["version"].as_u64(), item["changes"][0]["operation"].as_str()))
        .collect();
    let expected = [(deleted, "deleted"), (second, "updated"), (first, "created")]
        .map(|(v, o)| (Some(v), Some(o)));
    assert_eq!(actual, expected, "{}", history.body);
    assert_eq!(items[1]["reason"], "größer");
    assert_eq!((&items[0]["reason"], &items[0]["node"]), (&Value::Null, &json!(1)));
    let change = &items[1]["changes"][0];
    let services = ["previous", "value"]
        .map(|side| &change[side]["destinations"][0]["match"]["kuma.io/service"]);
    assert_eq!(services, ["backend", "billing"]);

    let mesh_history = server.get("/meshes/default/_history?size=2").await;
    let older = mesh_history.body["next"].as_str().unwrap().split_once("//").unwrap().1;
    let older = server.get(&older[older.find('/').unwrap()..]).await;
    assert_eq!(mesh_history.body["items"].as_array().unwrap().len(), 2);
    assert_eq!(older.body["items"][1]["changes"][0]["type"], "Mesh", "{}", older.body);

    let at = server.get(&format!("{PERMISSION}?at={first}")).await;
    assert_eq!(at.body["destinations"][0]["match"]["kuma.io/service"], "backend");
    assert_eq!((at.version, at.etag), (first, None));
    let missing = server.get(&format!("{PERMISSION}?at={deleted}")).await;
    assert_eq!(missing.status, StatusCode::NOT_FOUND, "{}", missing.body);
    let long_ago = server.get(&format!("{PERMISSION}?at=2001-01-31T14:00:00Z")).await;
    assert_eq!(long_ago.status, StatusCode::NOT_FOUND, "{}", long_ago.body);

    let reverse = server.get(&format!("/_diff?from={deleted}&to={first}&mesh=default")).await;
    let changes = reverse.body["changes"].as_array().unwrap();
    assert_eq!(changes.len(), 1, "{}", reverse.body);
    assert_eq!(changes[0]["operation"], "created");
    assert_eq!(changes[0]["previousVersion"], Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_invalid_history_requests() {
    let server = Server::start().await;
    server.put("/meshes/default", mesh()).await;
    for (path, status, message) in [
        (format!("{PERMISSION}?at=99999"), StatusCode::NOT_FOUND, "the current version is"),
        (format!("{PERMISSION}?at=tomorrow"), StatusCode::BAD_REQUEST, "a version, a time"),
        (format!("{PERMISSION}?at=1&colour=red"), StatusCode::BAD_REQUEST, "not supported here"),
        (
            "/meshes/default/dataplanes/web/_history".to_owned(),
            StatusCode::BAD_REQUEST,
            "history is not recorded for Dataplane, only for Mesh,",
        ),
        ("/_watch?from=yesterday".to_owned(), StatusCode::BAD_REQUEST, "must be a version"),
        ("/_watch?type=Secret".to_owned(), StatusCode::BAD_REQUEST, "not recorded for Secret"),
        ("/_diff?to=99999".to_owned(), StatusCode::NOT_FOUND, "the current version is"),
    ] {
        let rejected = server.get(&path).await;
        assert_eq!(rejected.status, status, "{path}: {}", rejected.body);
        assert!(rejected.body.to_string().contains(message), "{path}: {}", rejected.body);
    }
    let long = "x".repeat(300);
    let body = permission("backend").to_string();
    let rejected = server.call("PUT", PERMISSION, &[("higuma-reason", &long)], &body).await;
    assert_eq!(rejected.status, StatusCode::BAD_REQUEST);
    assert!(rejected.body.to_string().contains("at most 256"), "{}", rejected.body);
}

/// Returns the name, ID and data of the next watch event, skipping heartbeats.
async fn event(body: &mut Body, text: &mut String) -> (String, Option<u64>, Value) {
    loop {
        if let Some((event, rest)) = text.split_once("\n\n") {
            let field = |name: &str| event.lines().find_map(|line| line.strip_prefix(name));
            let found = field("data: ").map(|data| {
                let id = field("id: ").map(|id| id.parse().unwrap());
                let name = field("event: ").unwrap().to_owned();
                (name, id, serde_json::from_str(data).unwrap())
            });
            *text = rest.to_owned();
            match found {
                Some(found) => return found,
                None => continue,
            }
        }
        let frame = body.frame().await.expect("the watch stays open").unwrap();
        text.push_str(std::str::from_utf8(frame.data_ref().unwrap()).unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_sends_changes_and_progress() {
    let server = Server::start().await;
    let mesh = server.put("/meshes/default", mesh()).await.version;
    let open = async |path: &str| {
        let request = Request::builder().uri(path).body(Body::empty()).unwrap();
        let response = server.router.clone().oneshot(from_localhost(request)).await.unwrap();
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        response.into_body()
    };
    let (mut all, mut text) = (open("/_watch?from=0").await, String::new());
    let (name, id, data) = event(&mut all, &mut text).await;
    assert_eq!((&*name, id, &data["version"]), ("change", Some(mesh), &json!(mesh)));
    assert_eq!(data["changes"][0]["type"], "Mesh");
    assert_eq!(data["changes"].as_array().unwrap().len(), 1, "secrets are omitted: {data}");

    let (mut meshes, mut other) = (open("/_watch?type=Mesh").await, String::new());
    let written = server.put(PERMISSION, permission("backend")).await.version;
    let (name, id, data) = event(&mut all, &mut text).await;
    assert_eq!((&*name, id), ("change", Some(written)));
    assert_eq!(data["changes"][0]["previous"], Value::Null);
    let (name, id, _) = event(&mut meshes, &mut other).await;
    assert_eq!((&*name, id), ("progress", Some(written)), "filtered changes are not sent");
}
