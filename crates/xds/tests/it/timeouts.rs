//! MeshTimeout with real Envoys: it applies immediately to the selected proxies, including open
//! connections.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::ads::{Authority, ControlPlane};
use crate::cases::state;
use crate::process::{Envoy, admin};
use crate::traffic::{ALLOW, Client, MESH, api, host, web};

/// Longer than the request timeouts under test.
const RESPONSE_DELAY: Duration = Duration::from_secs(1);

/// Responds to each request after [`RESPONSE_DELAY`].
async fn respond_slowly(mut stream: TcpStream) {
    let (mut received, mut buffer) = (Vec::new(), [0; 4096]);
    while let Ok(read @ 1..) = stream.read(&mut buffer).await {
        received.extend_from_slice(&buffer[..read]);
        if received.ends_with(b"\r\n\r\n") {
            received.clear();
            // Stop waiting if the caller disconnects.
            let _ = tokio::time::timeout(RESPONSE_DELAY, stream.ready(Interest::ERROR)).await;
            let response = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
            if stream.write_all(response).await.is_err() {
                return;
            }
        }
    }
}

fn timeout(spec: &str) -> String {
    format!("type: MeshTimeout\nname: short\nmesh: default\nspec: {spec}\n")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_timeout_follows_policy() {
    let authority = Arc::new(Authority::new());
    let (web_host, api_host) = (host(), host());
    let listener = TcpListener::bind((api_host.as_str(), 18080)).await.unwrap();
    let mut application = JoinSet::new();
    application.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            connections.spawn(respond_slowly(stream));
        }
    });
    let (web, api) = (web(&web_host), api("api-1", &api_host));
    let east = state(1, "east", &[MESH, ALLOW, &web, &api]);
    let east = ControlPlane::start("east", east, &authority).await;
    let ca = &authority.pem;
    let _envoys = [
        Envoy::start("default", "web-1", &web_host, &east, ca),
        Envoy::start("default", "api-1", &api_host, &east, ca),
    ];
    let both = ["default.web-1", "default.api-1"];
    east.wait_converged(&both).await;
    let mut client = Client::connect(&web_host, 9001).await;
    assert_eq!(client.get().await.0, 200, "no timeout by default");
    let short = "default: {http: {requestTimeout: 200ms}}";
    for (version, (spec, status)) in (2..).zip([
        (format!("{{to: [{{targetRef: {{kind: Mesh}}, {short}}}]}}"), 504),
        (format!("{{to: [{{targetRef: {{kind: MeshService, name: db}}, {short}}}]}}"), 200),
        ("{to: [{targetRef: {kind: Mesh}, default: {connectionTimeout: 2s}}]}".to_owned(), 200),
        (format!("{{rules: [{{{short}}}]}}"), 504),
        (format!("{{from: [{{targetRef: {{kind: Mesh}}, {short}}}]}}"), 504),
        (
            format!(
                "{{targetRef: {{kind: Dataplane, labels: {{team: x}}}}, rules: [{{{short}}}]}}"
            ),
            200,
        ),
    ]) {
        let policy = timeout(&spec);
        east.set(state(version, "east", &[MESH, ALLOW, &policy, &web, &api]));
        east.wait_converged(&both).await;
        assert_eq!(client.get().await.0, status, "on the same connection: {spec}");
    }
    // A changed cluster warms until its endpoints are resent, or times out after 15 s.
    let stats = admin(&web_host, "/stats?filter=init_fetch_timeout").await;
    let counts = stats.lines().filter_map(|line| line.split_once("init_fetch_timeout: "));
    let counts: Vec<&str> = counts.map(|(_, count)| count).collect();
    assert!(!counts.is_empty() && counts.iter().all(|count| *count == "0"), "timed out: {stats}");
}
