//! MeshTimeout at a real Envoy: in force at once, on open connections, for whom it selects.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::ads::{Authority, ControlPlane};
use crate::cases::state;
use crate::running::{Envoy, admin};
use crate::traffic::{ALLOW, Client, MESH, api, host, web};

/// Longer than the limits here, shorter than anybody's patience.
const BUSY: Duration = Duration::from_secs(1);

/// Answers each request when it has been busy for a while.
async fn slowly(mut stream: TcpStream) {
    let (mut seen, mut buffer) = (Vec::new(), [0; 4096]);
    while let Ok(read @ 1..) = stream.read(&mut buffer).await {
        seen.extend_from_slice(&buffer[..read]);
        if seen.ends_with(b"\r\n\r\n") {
            seen.clear();
            // Or until its caller has gone.
            let _ = tokio::time::timeout(BUSY, stream.ready(Interest::ERROR)).await;
            let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
            if stream.write_all(answer).await.is_err() {
                return;
            }
        }
    }
}

fn timeout(spec: &str) -> String {
    format!("type: MeshTimeout\nname: short\nmesh: default\nspec: {spec}\n")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_takes_as_long_as_policies_let_it() {
    let authority = Arc::new(Authority::new());
    let (web_host, api_host) = (host(), host());
    let listener = TcpListener::bind((api_host.as_str(), 18080)).await.unwrap();
    let mut application = JoinSet::new();
    application.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            connections.spawn(slowly(stream));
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
    east.converged(&both).await;
    let mut client = Client::connect(&web_host, 9001).await;
    assert_eq!(client.get().await.0, 200, "without a policy nothing is cut");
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
        east.converged(&both).await;
        assert_eq!(client.get().await.0, status, "on the same connection: {spec}");
    }
    // A changed cluster is used once its endpoints have come again, or 15 s later.
    let waits = admin(&web_host, "/stats?filter=init_fetch_timeout").await;
    let counts = waits.lines().filter_map(|line| line.split_once("init_fetch_timeout: "));
    let counts: Vec<&str> = counts.map(|(_, count)| count).collect();
    assert!(!counts.is_empty() && counts.iter().all(|count| *count == "0"), "in vain: {waits}");
}
