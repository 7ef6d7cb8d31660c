use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc;
use std::thread::JoinHandle;

use higuma_model::{Key, Kind};
use reqwest::Method;
use serde_json::json;

use super::*;
use crate::failure::{Exit, Failure};

/// A server that handles each connection with the next scripted action and records the requests.
pub(crate) struct FakeServer {
    pub(crate) addr: SocketAddr,
    requests: mpsc::Receiver<String>,
    thread: JoinHandle<()>,
}

/// The action that a [`FakeServer`] takes for one request.
#[derive(Clone)]
pub(crate) enum Action {
    Respond(&'static str, &'static str),
    /// Reads the request and closes the connection, leaving the outcome unknown to the client.
    Hangup,
    /// Responds after this time, unless the client has closed the connection by then.
    Slow(Duration),
}

const OK: Action = Action::Respond("200 OK\r\nX-Higuma-Version: 12\r\nETag: \"7\"", "{}");
const CREATED: Action =
    Action::Respond("201 Created\r\nX-Higuma-Version: 12\r\nETag: \"12\"", "{}");
const BUSY: Action = Action::Respond(
    "503 Service Unavailable",
    r#"{"type":"/std-errors","title":"Could not process a resource","detail":"no leader is known. Nothing was changed"}"#,
);
const UNKNOWN: Action = Action::Respond(
    "504 Gateway Timeout",
    r#"{"type":"/std-errors","title":"Outcome unknown","detail":"leadership lost"}"#,
);
/// What Envoy answers as a load balancer if it has forwarded the request and got no response.
const UPSTREAM_RESET: Action = Action::Respond(
    "503 Service Unavailable",
    "upstream connect error or disconnect/reset before headers",
);
const NOT_FOUND: Action = Action::Respond(
    "404 Not Found",
    r#"{"type":"/std-errors","title":"Not found","detail":"no such resource"}"#,
);
const INVALID: Action = Action::Respond(
    "400 Bad Request",
    r#"{"type":"/std-errors","title":"Could not process a resource","detail":"Resource is not valid",
        "invalid_parameters":[{"field":"mtls.backends[0].type","reason":"must be builtin"}]}"#,
);

impl FakeServer {
    pub(crate) fn serve(script: Vec<Action>) -> Self {
        let listener = TcpListener::bind((higuma_testkit::loopback(), 0)).unwrap();
        let addr = listener.local_addr().unwrap();
        let (sender, requests) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            for action in script {
                let (mut stream, _) = listener.accept().unwrap();
                let mut reader = BufReader::new(stream.try_clone().unwrap());
                let mut line = String::new();
                reader.read_line(&mut line).unwrap();
                let (mut length, mut key) = (0, String::new());
                loop {
                    let mut header = String::new();
                    reader.read_line(&mut header).unwrap();
                    if header.trim().is_empty() {
                        break;
                    }
                    if let Some(value) = header.to_lowercase().strip_prefix("content-length:") {
                        length = value.trim().parse().unwrap();
                    }
                    if let Some(value) = header.to_lowercase().strip_prefix("idempotency-key:") {
                        key = format!(" under {}", value.trim());
                    }
                }
                reader.read_exact(&mut vec![0; length]).unwrap();
                sender.send(line.trim().trim_end_matches(" HTTP/1.1").to_owned() + &key).unwrap();
                let mut action = action;
                if let Action::Slow(time) = action {
                    stream.set_read_timeout(Some(time)).unwrap();
                    let is_closed = matches!(stream.read(&mut [0]), Ok(0));
                    action = if is_closed { Action::Hangup } else { OK };
                }
                if let Action::Respond(head, body) = action {
                    let n = body.len();
                    write!(
                        stream,
                        "HTTP/1.1 {head}\r\nContent-Length: {n}\r\nConnection: close\r\n\r\n{body}"
                    )
                    .unwrap();
                }
            }
        });
        Self { addr, requests, thread }
    }

    /// Waits for the script to finish and returns the recorded requests.
    pub(crate) fn requests(self) -> Vec<String> {
        self.thread.join().unwrap();
        self.requests.iter().collect()
    }
}

pub(crate) fn client(servers: &[SocketAddr]) -> Client {
    higuma_serve::install_crypto_provider();
    let servers: Vec<_> = servers.iter().map(ToString::to_string).collect();
    Client::new(address::parse_all(&servers).unwrap(), Duration::from_secs(5), &Trust::default())
        .unwrap()
}

fn put() -> Request {
    let request = Request::resource(Method::PUT, &Key::mesh_resource("default"));
    request.body(json!({"type": "Mesh"})).repeatable()
}

#[tokio::test]
async fn tries_servers_in_order() {
    let dead = higuma_testkit::free_addr();
    let (busy, healthy) = (FakeServer::serve(vec![BUSY]), FakeServer::serve(vec![CREATED, OK]));
    let client = client(&[dead, busy.addr, healthy.addr]);
    let response = client.send(&put()).await.unwrap();
    assert!(response.created);
    assert_eq!((response.version, response.modified_at), (Some(12), Some(12)));
    // The next request starts at the server that responded last.
    let response = client.send(&put()).await.unwrap();
    assert_eq!((response.created, response.modified_at), (false, Some(7)));
    assert_eq!(busy.requests(), ["PUT /meshes/default"]);
    assert_eq!(healthy.requests(), ["PUT /meshes/default", "PUT /meshes/default"]);
}

#[tokio::test]
async fn longer_timeout_waits_for_a_longer_election() {
    const ELECTING: Action = Action::Respond(
        "503 Service Unavailable\r\nRetry-After: 1",
        r#"{"type":"/std-errors","title":"No leader"}"#,
    );
    let server = FakeServer::serve(vec![ELECTING, ELECTING, ELECTING, ELECTING, OK]);
    let client = Client { timeout: Duration::from_secs(300), ..client(&[server.addr]) };
    client.send(&put()).await.unwrap();
    assert_eq!(server.requests().len(), 5);
}

#[tokio::test]
async fn slow_operation_gets_whole_timeout() {
    // Otherwise, each of the four servers would get 750 ms.
    let slow = FakeServer::serve(vec![Action::Slow(Duration::from_secs(1)); 20]);
    let mut servers = vec![slow.addr];
    servers.resize_with(4, higuma_testkit::free_addr);
    let client = Client { timeout: Duration::from_secs(3), ..client(&servers) };
    client.send_slow(&put(), Duration::from_secs(15)).await.unwrap();
}

#[tokio::test]
async fn rejection_is_not_retried() {
    let (first, second) = (FakeServer::serve(vec![INVALID]), FakeServer::serve(vec![]));
    let error = client(&[first.addr, second.addr]).send(&put()).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "Could not process a resource: Resource is not valid\n  mtls.backends[0].type: must be \
         builtin"
    );
    assert_eq!(Failure::from(error).exit, Exit::Failed);
    assert_eq!(second.requests(), [""; 0]);
}

#[tokio::test]
async fn interrupted_write_is_retried() {
    for failure in [Action::Hangup, UNKNOWN, Action::Respond("200 OK", "<html>")] {
        let (first, second) = (FakeServer::serve(vec![failure]), FakeServer::serve(vec![OK]));
        client(&[first.addr, second.addr]).send(&put()).await.unwrap();
        assert_eq!(second.requests(), ["PUT /meshes/default"]);
        first.thread.join().unwrap();
    }
}

#[tokio::test]
async fn retries_reuse_idempotency_key() {
    let (first, second) =
        (FakeServer::serve(vec![Action::Hangup, OK]), FakeServer::serve(vec![UNKNOWN]));
    let client = client(&[first.addr, second.addr]);
    client.send(&put().idempotent().unwrap()).await.unwrap();
    let (mut requests, other) = (first.requests(), second.requests());
    requests.extend(other);
    assert_eq!(requests.len(), 3, "{requests:?}");
    assert!(
        requests[0].contains(" under ") && requests.iter().all(|request| *request == requests[0]),
        "{requests:?}"
    );
    assert_ne!(put().idempotent().unwrap().key, put().idempotent().unwrap().key);
}

#[tokio::test]
async fn failed_retry_reports_unknown_outcome() {
    let (first, dead) = (FakeServer::serve(vec![Action::Hangup]), higuma_testkit::free_addr());
    let error = client(&[first.addr, dead]).send(&put()).await.unwrap_err();
    let text = error.to_string();
    assert!(text.starts_with("PUT /meshes/default: outcome unknown"), "{text}");
    assert_eq!(Failure::from(error).exit, Exit::OutcomeUnknown);
}

#[tokio::test]
async fn post_without_idempotency_key_is_not_repeated() {
    let problem_details = Action::Respond(
        "503 Service Unavailable",
        r#"{"type":"about:blank","title":"Service Unavailable"}"#,
    );

    for failure in [Action::Hangup, UNKNOWN, UPSTREAM_RESET, problem_details] {
        let server = FakeServer::serve(vec![failure, OK]);
        let request = Request::post(&["zones", "east", "_rotate-cas"], json!({}));

        let error = client(&[server.addr]).send(&request).await.unwrap_err();
        let failure = Failure::from(error);
        assert_eq!(failure.exit, Exit::OutcomeUnknown);
        assert!(failure.message.contains("before you run"), "{}", failure.message);
    }
}

#[tokio::test]
async fn rejected_retry_leaves_outcome_unknown() {
    let server = FakeServer::serve(vec![Action::Hangup, NOT_FOUND]);
    let request = Request::new(Method::DELETE, &["tokens", "user", "signing-keys", "1"]);
    let request = request.repeatable();

    let error = client(&[server.addr]).send(&request).await.unwrap_err();
    let failure = Failure::from(error);
    assert_eq!(failure.exit, Exit::OutcomeUnknown);
    assert!(failure.message.contains("no such resource"), "{}", failure.message);
    assert!(failure.message.contains("`higuma token keys`"), "{}", failure.message);
}

#[tokio::test]
async fn rejected_retry_leaves_outcome_unknown_despite_idempotency_key() {
    // A load balancer may still deliver the first attempt.
    let server = FakeServer::serve(vec![Action::Hangup, NOT_FOUND]);
    let request = put().idempotent().unwrap();

    let error = client(&[server.addr]).send(&request).await.unwrap_err();
    assert_eq!(Failure::from(error).exit, Exit::OutcomeUnknown);
}

#[tokio::test]
async fn error_of_load_balancer_does_not_show_that_control_plane_runs() {
    let server = FakeServer::serve(vec![UPSTREAM_RESET]);

    let error = client(&[server.addr]).open_stream(&Request::get(&["_backup"])).await.unwrap_err();
    assert!(error.to_string().contains("Check that the control plane is running"), "{error}");
}

#[tokio::test]
async fn read_is_retried_after_error_of_load_balancer() {
    let bad_gateway = Action::Respond("502 Bad Gateway", "<html>nginx</html>");
    let server = FakeServer::serve(vec![UPSTREAM_RESET, bad_gateway, OK]);

    client(&[server.addr]).send(&Request::get(&["_cluster"])).await.unwrap();
    assert_eq!(server.requests().len(), 3);
}

#[tokio::test]
async fn interrupted_read_is_retried() {
    let (first, second) = (FakeServer::serve(vec![Action::Hangup]), FakeServer::serve(vec![OK]));
    let request = Request::list(Kind::TrafficRoute, Some("a b")).query("size", "7");
    client(&[first.addr, second.addr]).send(&request).await.unwrap();
    assert_eq!(second.requests(), ["GET /meshes/a%20b/traffic-routes?size=7"]);
}

#[tokio::test]
async fn read_waits_for_only_server_to_return() {
    let server = FakeServer::serve(vec![Action::Hangup, Action::Hangup, Action::Hangup, OK]);
    let client = client(&[server.addr]);
    let request = Request::get(&["_cluster"]);

    let error = client.send(&request).await.unwrap_err();
    assert!(matches!(error, CallError::Unavailable { .. }), "{error}");

    client.send_when_available(&request, Duration::from_secs(300)).await.unwrap();
    assert_eq!(server.requests().len(), 4);
}

#[tokio::test]
async fn slow_operation_waits_for_server_that_was_reachable() {
    let server = FakeServer::serve(vec![OK]);
    let client = client(&[server.addr]);
    client.send(&put()).await.unwrap();
    server.requests();

    let started = Instant::now();
    let error = client.send_slow(&put(), Duration::from_secs(2)).await.unwrap_err();
    assert!(matches!(error, CallError::Unavailable { .. }), "{error}");
    assert!(started.elapsed() >= Duration::from_secs(1), "refused connections are retried");
}

#[tokio::test]
async fn slow_operation_does_not_wait_for_wrong_address() {
    let client = client(&[higuma_testkit::free_addr()]);
    let request = put();

    let sent = client.send_slow(&request, Duration::from_secs(3600));
    let result = tokio::time::timeout(Duration::from_secs(60), sent).await.expect("no retries");
    assert!(matches!(result, Err(CallError::Unavailable { .. })));
}

#[tokio::test]
async fn unavailable_error_lists_servers_and_hint() {
    let (first, second) = (higuma_testkit::free_addr(), higuma_testkit::free_addr());
    let error = client(&[first, second]).send(&put()).await.unwrap_err();
    let text = error.to_string();
    for part in [
        "PUT /meshes/default: control plane unavailable; nothing was changed:",
        &format!("\n  {first}: connection refused"),
        &format!("\n  {second}: connection refused"),
        "Check that the control plane is running",
    ] {
        assert!(text.contains(part), "{part:?} not found in:\n{text}");
    }
    assert_eq!(Failure::from(error).exit, Exit::Unavailable);
}

#[tokio::test]
async fn detects_server_that_is_not_control_plane() {
    let page = FakeServer::serve(vec![Action::Respond("404 Not Found", "<html>nginx</html>")]);
    let error = client(&[page.addr]).send(&put()).await.unwrap_err().to_string();
    assert_eq!(error, "server returned 404 Not Found: <html>nginx</html>");
    let page = FakeServer::serve(vec![Action::Respond("200 OK", "<html>")]);
    let error = client(&[page.addr]).send(&Request::get(&[])).await.unwrap_err().to_string();
    assert!(error.contains("response is not JSON"), "{error}");
    assert!(error.starts_with("GET /: control plane unavailable:"), "{error}");
}
