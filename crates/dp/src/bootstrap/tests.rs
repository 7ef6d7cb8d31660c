//! Bootstrap tests against a scripted control plane over TLS.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use higuma_serve::axum::Router;
use higuma_serve::axum::extract::State;
use higuma_serve::axum::routing::post;
use higuma_serve::pki::{Authority, CertInfo, Subject};
use higuma_serve::{ClientAuth, HttpServer, Transport};
use http::{HeaderMap, StatusCode};
use serde_json::json;
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::*;

const ZONE: &str = "higuma://cluster/test/zone/east";
const DAY: Duration = Duration::from_hours(24);
const TIMEOUT: Duration = Duration::from_secs(30);

type CannedResponse = (StatusCode, &'static str, String);

#[derive(Clone, Default)]
struct Script {
    degraded: Arc<AtomicBool>,
    responses: Arc<Mutex<VecDeque<CannedResponse>>>,
    requests: Arc<Mutex<Vec<(HeaderMap, Value)>>>,
}

async fn handle(
    State(script): State<Script>,
    headers: HeaderMap,
    body: String,
) -> (StatusCode, [(&'static str, &'static str); 2], String) {
    let body = serde_json::from_str(&body).expect("a JSON body");
    script.requests.lock().expect("lock").push((headers, body));
    let next = script.responses.lock().expect("lock").pop_front();
    let (status, media_type, text) = next.expect("a response for each request");
    let degraded = if script.degraded.load(Relaxed) { "true" } else { "false" };
    (status, [("content-type", media_type), ("higuma-degraded", degraded)], text)
}

/// A scripted replica with its CA on disk. Stops on drop.
struct FakeReplica {
    address: String,
    ca: PathBuf,
    serial: String,
    script: Script,
    _dir: TempDir,
    _server: JoinSet<anyhow::Result<()>>,
}

impl FakeReplica {
    async fn start(responses: impl IntoIterator<Item = CannedResponse>) -> Self {
        Self::signed_by(&Authority::generate("test", DAY).expect("CA"), responses).await
    }

    async fn signed_by(
        ca: &Authority,
        responses: impl IntoIterator<Item = CannedResponse>,
    ) -> Self {
        let ip: IpAddr = higuma_testkit::loopback();
        let subject = Subject { ips: vec![ip], uris: vec![ZONE.to_owned()], ..Subject::default() };
        let issued = ca.issue(&subject, DAY).expect("certificate");
        let pem = ca.certificate_pem();
        let transport = Transport::from_pem(pem, &issued.certificate_pem, &issued.key_pem);
        let tls = transport.expect("transport").rustls_server(ClientAuth::None);
        let dir = tempfile::tempdir().expect("tempdir");
        let path = dir.path().join("ca.pem");
        std::fs::write(&path, pem).expect("write");

        let script = Script::default();
        script.responses.lock().expect("lock").extend(responses);
        let router = Router::new().route("/bootstrap", post(handle)).with_state(script.clone());
        let listener = tokio::net::TcpListener::bind((ip, 0)).await.expect("bind");
        let address = listener.local_addr().expect("address").to_string();
        let mut server = JoinSet::new();
        server.spawn(
            HttpServer::new(listener, router).http2().tls(tls).run(CancellationToken::new()),
        );
        let serial = CertInfo::from_pem(&issued.certificate_pem).expect("PEM").serial_hex();
        Self { address, serial, ca: path, script, _dir: dir, _server: server }
    }

    fn control_plane(&self, addresses: &[&str]) -> ControlPlane {
        let addresses: Vec<_> = addresses.iter().map(|&a| a.to_owned()).collect();
        ControlPlane::new(&addresses, Some(&self.ca), false, None).expect("control plane")
    }

    async fn fetch(&self) -> (Result<Bootstrap, Rejection>, Vec<Progress>) {
        fetch_from(&self.control_plane(&[&self.address])).await
    }
}

async fn fetch_from(control_plane: &ControlPlane) -> (Result<Bootstrap, Rejection>, Vec<Progress>) {
    let mut events = Vec::new();
    let request = request(Kind::Dataplane, control_plane);
    let result = fetch(control_plane, &request, |progress| events.push(progress));
    (tokio::time::timeout(TIMEOUT, result).await.expect("fetch completes"), events)
}

fn request(kind: Kind, control_plane: &ControlPlane) -> Request {
    let document = ProxyDocument {
        kind,
        mesh: if kind == Kind::Dataplane { "default".to_owned() } else { String::new() },
        name: "web-1".to_owned(),
        value: json!({"type": kind.name(), "name": "web-1"}),
    };
    let envoy = Version { version: "1.40.0".to_owned(), build: "9e/1.40.0".to_owned() };
    let admin = "127.0.0.3:9901".parse().expect("address");
    Request::new(&document, "i-1".to_owned(), Some(admin), control_plane, envoy)
}

fn ok(config: &Value) -> CannedResponse {
    (StatusCode::OK, "application/json; charset=utf-8", config.to_string())
}

fn problem(status: StatusCode, title: &str) -> CannedResponse {
    let body = json!({
        "type": "/std-errors", "status": status.as_u16(), "title": title, "detail": "the detail",
        "invalid_parameters": [{"field": "networking.address", "reason": "is empty"}],
    });
    (status, "application/json", body.to_string())
}

#[tokio::test]
async fn request_identifies_proxy() {
    let config = json!({"node": {"id": "default.web-1"}});
    let fake = FakeReplica::start([ok(&config), ok(&config)]).await;
    let (result, _) = fake.fetch().await;
    assert_eq!(result, Ok(Bootstrap { config, replica: fake.address.clone() }));

    let control_plane = fake.control_plane(&[&fake.address]);
    let ingress = request(Kind::ZoneIngress, &control_plane);
    fetch(&control_plane, &ingress, |_| {}).await.expect("bootstrap");

    let requests = fake.script.requests.lock().expect("lock").clone();
    assert_eq!(requests[0].0["accept"], "application/json");
    assert_eq!(requests[0].0["content-type"], "application/json");
    let time: i64 = requests[0].0["higuma-time"].to_str().unwrap().parse().unwrap();
    assert!(crate::expiry::now().abs_diff(time / 1000) <= TIMEOUT.as_secs(), "{time}");
    let mut want = json!({
        "mesh": "default", "name": "web-1", "instance": "i-1",
        "dataplane": {"type": "Dataplane", "name": "web-1"},
        "adminAddress": "127.0.0.3", "adminPort": 9901,
        "controlPlanes": [fake.address],
        "version": {
            "higumaDp": {"version": env!("CARGO_PKG_VERSION")},
            "envoy": {"version": "1.40.0", "build": "9e/1.40.0"},
        },
    });
    assert_eq!(requests[0].1, want);
    let fields = want.as_object_mut().expect("object");
    fields.remove("dataplane");
    fields.insert("mesh".to_owned(), "".into());
    fields.insert("zoneIngress".to_owned(), json!({"type": "ZoneIngress", "name": "web-1"}));
    assert_eq!(requests[1].1, want);
}

#[tokio::test]
async fn rejection_includes_control_plane_message() {
    struct Case {
        response: CannedResponse,
        expected: &'static str,
    }
    let case = |response, expected| Case { response, expected };
    let page = (StatusCode::NOT_FOUND, "text/html", "<h1>gone\x1b</h1>".to_owned());
    for case in [
        case(
            problem(StatusCode::CONFLICT, "Name in use"),
            "(409 Conflict): Name in use: the detail\n  networking.address: is empty",
        ),
        case(
            problem(StatusCode::UNPROCESSABLE_ENTITY, "Invalid"),
            "(422 Unprocessable Entity): Invalid: the detail",
        ),
        case(problem(StatusCode::BAD_REQUEST, "Bad"), "(400 Bad Request): Bad"),
        case(
            problem(StatusCode::NOT_FOUND, "Not here"),
            "Not here: the detail\n  networking.address: is empty; check that --cp is the \
             address of a zone control plane (port 5678)",
        ),
        case(page, "(404 Not Found): <h1>gone </h1>; check that --cp"),
        case(
            (StatusCode::FORBIDDEN, "text/plain", String::new()),
            "(403 Forbidden): no reason given",
        ),
    ] {
        let fake = FakeReplica::start([case.response]).await;
        let error = fake.fetch().await.0.expect_err(case.expected).to_string();
        assert!(error.contains(case.expected), "{error}");
    }
}

#[tokio::test]
async fn retries_transient_errors() {
    let fake = FakeReplica::start([
        problem(StatusCode::INTERNAL_SERVER_ERROR, "Store is full"),
        problem(StatusCode::NOT_FOUND, "Mesh not found"),
        ok(&json!({})),
    ])
    .await;
    let (result, events) = fake.fetch().await;
    assert_eq!(result.expect("bootstrap").config, json!({}));
    let reasons: Vec<_> = events
        .iter()
        .filter_map(|progress| match progress {
            Progress::Waiting(reason) | Progress::Rejected(reason) => Some(reason.as_str()),
            Progress::Requesting => None,
        })
        .collect();
    let expected = ["500 Internal Server Error: Store is full", "Mesh not found: the detail"];
    assert_eq!(reasons.len(), expected.len(), "{reasons:?}");
    for (reason, expected) in reasons.iter().zip(expected) {
        assert!(reason.contains(expected), "{reason}");
    }
}

#[tokio::test]
async fn skips_down_and_untrusted_replicas() {
    let config = json!({"node": {}});
    let fake = FakeReplica::start([ok(&config)]).await;
    let other_ca = FakeReplica::start([]).await;
    let down = higuma_testkit::free_addr().to_string();
    let control_plane = fake.control_plane(&[&down, &other_ca.address, &fake.address]);
    let (result, events) = fetch_from(&control_plane).await;
    assert_eq!(result, Ok(Bootstrap { config, replica: fake.address.clone() }));
    assert_eq!(events, [Progress::Requesting, Progress::Requesting, Progress::Requesting]);
    assert!(
        other_ca.script.requests.lock().expect("lock").is_empty(),
        "untrusted replica received a request"
    );
}

#[tokio::test]
async fn reports_error_for_each_replica() {
    let fake = FakeReplica::start([]).await;
    let other_ca = FakeReplica::start([]).await;
    let down = higuma_testkit::free_addr().to_string();
    let control_plane = fake.control_plane(&[&down, &other_ca.address]);
    let request = request(Kind::Dataplane, &control_plane);
    let (sender, mut receiver) = tokio::sync::watch::channel(None);
    let result = fetch(&control_plane, &request, |progress| {
        if let Progress::Waiting(reason) = progress {
            sender.send_replace(Some(reason));
        }
    });
    let reason = higuma_testkit::wait_for(&mut receiver, "a reason", TIMEOUT, Option::is_some);
    let reason = tokio::select! {
        _ = result => panic!("no replica should respond"),
        reason = reason => reason.expect("progress").expect("a reason"),
    };
    let parts: Vec<_> = reason.split("; ").collect();
    assert_eq!(parts.len(), 2, "{reason}");
    assert!(parts[0].starts_with(&format!("{down}: ")) && parts[0].contains("refused"), "{reason}");
    let untrusted = parts[1].starts_with(&format!("{}: ", other_ca.address));
    assert!(untrusted && parts[1].contains("certificate"), "{reason}");
}

#[tokio::test]
async fn degraded_replica_is_last_resort() {
    let ca = Authority::generate("test", DAY).unwrap();
    let degraded = FakeReplica::signed_by(&ca, vec![ok(&json!({})); 3]).await;
    degraded.script.degraded.store(true, Relaxed);
    let down = problem(StatusCode::SERVICE_UNAVAILABLE, "Not ready");
    let rejection = problem(StatusCode::UNAUTHORIZED, "Unauthenticated");
    let other = FakeReplica::signed_by(&ca, [ok(&json!({})), down, rejection]).await;
    let control_plane = other.control_plane(&[&degraded.address, &other.address]);
    assert_eq!(fetch_from(&control_plane).await.0.unwrap().replica, other.address);
    assert_eq!(fetch_from(&control_plane).await.0.unwrap().replica, degraded.address);
    assert_eq!(fetch_from(&control_plane).await.0.unwrap_err().status, StatusCode::UNAUTHORIZED);
}

#[tokio::test]
async fn rejects_revoked_certificate_on_all_connections() {
    let ca = Authority::generate("test", DAY).unwrap();
    let revoked = FakeReplica::signed_by(&ca, []).await;
    let lists = [json!([revoked.serial]), json!([])];
    let other =
        FakeReplica::signed_by(&ca, lists.map(|list| ok(&json!({"revokedCertificates": list}))))
            .await;
    let control_plane = other.control_plane(&[&other.address, &revoked.address]);
    let open = control_plane.connect(&revoked.address).await.unwrap();
    for _ in 0..2 {
        control_plane.post(&other.address, "/bootstrap", &json!({})).await.unwrap();
        tokio::time::timeout(TIMEOUT, open.revoked()).await.unwrap();
        let error = control_plane.connect(&revoked.address).await.unwrap_err().to_string();
        assert!(error.contains("Revoked"), "{error}");
    }
}

#[tokio::test]
async fn revocation_by_date_covers_only_older_certificates() {
    let ca = Authority::generate("test", DAY).unwrap();
    let old = FakeReplica::signed_by(&ca, []).await;
    // Certificate timestamps have one-second resolution.
    let second = async || crate::expiry::since_epoch().as_secs();
    let issued = second().await;
    higuma_testkit::poll_until("the next second", TIMEOUT, second, |now| *now > issued)
        .await
        .unwrap();
    let list = json!({"revokedCertificates": [], "revokedBefore": i64::MAX});
    let new = FakeReplica::signed_by(&ca, [ok(&list)]).await;
    let control_plane = new.control_plane(&[&new.address, &old.address]);
    let open = control_plane.connect(&old.address).await.unwrap();
    control_plane.post(&new.address, "/bootstrap", &json!({})).await.unwrap();
    tokio::time::timeout(TIMEOUT, open.revoked()).await.unwrap();
    let error = control_plane.connect(&old.address).await.unwrap_err().to_string();
    assert!(error.contains("Revoked"), "{error}");
    control_plane.connect(&new.address).await.unwrap();
}

#[tokio::test]
async fn discovered_replica_requires_zone_certificate() {
    let replica = FakeReplica::start([]).await;
    let control_plane = replica.control_plane(&["192.0.2.1:5678"]);
    for (uri, trusted) in [("higuma://cluster/test/zone/west", false), (ZONE, true)] {
        control_plane.trust().uris.send_replace(vec![uri.to_owned()]);
        assert_eq!(control_plane.connect(&replica.address).await.is_ok(), trusted);
    }
}
