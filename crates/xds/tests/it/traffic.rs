//! Traffic tests with real Envoys: permissions apply to open connections, requests cross zones, and
//! updates drop no requests.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::ads::{Authority, ControlPlane};
use crate::cases::state;
use crate::process::{Envoy, admin};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a loopback address that no other test uses.
pub(crate) fn host() -> String {
    higuma_testkit::loopback().to_string()
}

/// Spawns an application that responds to each request with `name`.
pub(crate) fn serve(tasks: &mut JoinSet<()>, listener: TcpListener, name: &'static str) {
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            connections.spawn(respond(stream, name));
        }
    });
}

async fn respond(mut stream: TcpStream, name: &'static str) {
    let mut received = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(read @ 1..) = stream.read(&mut buffer).await {
        received.extend_from_slice(&buffer[..read]);
        while let Some(end) = received.windows(4).position(|window| window == b"\r\n\r\n") {
            received.drain(..end + 4);
            let length = name.len();
            let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{name}");
            if stream.write_all(response.as_bytes()).await.is_err() {
                return;
            }
        }
    }
}

/// An HTTP client with one persistent connection.
pub(crate) struct Client {
    stream: TcpStream,
}

impl Client {
    pub(crate) async fn connect(host: &str, port: u16) -> Self {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        let mut ticks = tokio::time::interval(Duration::from_millis(20));
        loop {
            match TcpStream::connect((host, port)).await {
                Ok(stream) => return Self { stream },
                Err(error) => assert!(
                    tokio::time::Instant::now() < deadline,
                    "failed to connect to {host}:{port}: {error}"
                ),
            }
            ticks.tick().await;
        }
    }

    /// Sends a GET and returns the status and body.
    pub(crate) async fn get(&mut self) -> (u16, String) {
        self.stream.write_all(b"GET / HTTP/1.1\r\nhost: api\r\n\r\n").await.unwrap();
        let mut received = String::new();
        let mut buffer = [0; 4096];
        loop {
            let read = self.stream.read(&mut buffer).await.unwrap();
            assert!(read > 0, "connection closed after {received:?}");
            received.push_str(std::str::from_utf8(&buffer[..read]).unwrap());
            let Some((head, body)) = received.split_once("\r\n\r\n") else { continue };
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            if body.len() >= length.map_or(0, |length| length.parse().unwrap()) {
                let status = head.split(' ').nth(1).unwrap().parse().unwrap();
                return (status, body.to_owned());
            }
        }
    }
}

pub(crate) const MESH: &str = "type: Mesh\nname: default\n\
    mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}\n";
pub(crate) const ALLOW: &str = "type: TrafficPermission\nname: web-to-api\nmesh: default\n\
    sources: [{match: {kuma.io/service: web}}]\ndestinations: [{match: {kuma.io/service: api}}]\n";

const LOCALITY_AWARE: &str = "type: Mesh\nname: default\n\
    mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}\n\
    routing: {localityAwareLoadBalancing: true}\n";
const TO_WEST: &str = "type: TrafficRoute\nname: to-west\nmesh: default\n\
    sources: [{match: {kuma.io/service: web}}]\ndestinations: [{match: {kuma.io/service: api}}]\n\
    conf: {destination: {kuma.io/service: api, kuma.io/zone: west}}\n";
/// Timeouts that affect routes, clusters and listeners.
const TIMEOUTS: &str = "type: MeshTimeout\nname: all\nmesh: default\nspec: {to: [{targetRef: \
    {kind: Mesh}, default: {connectionTimeout: 2s, idleTimeout: 1m, http: {requestTimeout: \
    30s}}}]}\n";

pub(crate) fn web(host: &str) -> String {
    format!(
        "type: Dataplane\nname: web-1\nmesh: default\nnetworking:\n  address: {host}\n  inbound: \
         [{{port: 8000, servicePort: 18080, tags: {{kuma.io/service: web, team: web, lead/of: \
         web}}}}]\n  outbound: [{{port: 9001, address: {host}, tags: {{kuma.io/service: \
         api}}}}]\n"
    )
}

pub(crate) fn api(name: &str, host: &str) -> String {
    format!(
        "type: Dataplane\nname: {name}\nmesh: default\nnetworking:\n  address: {host}\n  inbound: \
         [{{port: 8080, servicePort: 18080, tags: {{kuma.io/service: api, kuma.io/protocol: \
         http}}}}]\n"
    )
}

fn ingress(host: &str) -> String {
    format!(
        "type: ZoneIngress\nname: west-1\nzone: west\nnetworking: {{address: {host}, port: 10001, \
         advertisedAddress: {host}, advertisedPort: 10001}}\navailableServices: [{{mesh: default, \
         instances: 1, tags: {{kuma.io/service: api, kuma.io/protocol: http, kuma.io/zone: \
         west}}}}]\n"
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_follow_permissions_and_cross_zones() {
    let authority = Arc::new(Authority::new());
    let (web_host, east_host, west_host, ingress_host) = (host(), host(), host(), host());
    let mut apps = JoinSet::new();
    for (host, name) in [(&east_host, "east"), (&west_host, "west")] {
        let listener = TcpListener::bind((host.as_str(), 18080)).await.unwrap();
        serve(&mut apps, listener, name);
    }
    let (web, api_1, api_2) = (web(&web_host), api("api-1", &east_host), api("api-2", &west_host));
    let ingress_doc = ingress(&ingress_host);
    let east =
        ControlPlane::start("east", state(1, "east", &[MESH, &web, &api_1]), &authority).await;
    let west = state(1, "west", &[MESH, ALLOW, &api_2, &ingress_doc]);
    let west = ControlPlane::start("west", west, &authority).await;
    let ca = &authority.pem;
    let mut envoys = [
        Envoy::start("default", "web-1", &web_host, &east, ca),
        Envoy::start("default", "api-1", &east_host, &east, ca),
        Envoy::start("default", "api-2", &west_host, &west, ca),
        Envoy::start("", "west-1", &ingress_host, &west, ca),
    ];
    let sidecars = ["default.web-1", "default.api-1"];
    east.wait_converged(&sidecars).await;
    west.wait_converged(&["default.api-2", ".west-1"]).await;

    let mut client = Client::connect(&web_host, 9001).await;
    let (status, body) = client.get().await;
    assert_eq!((status, body.as_str()), (403, "RBAC: access denied"), "no permission");
    east.set(state(2, "east", &[MESH, ALLOW, &web, &api_1]));
    east.wait_converged(&sidecars).await;
    assert_eq!(client.get().await, (200, "east".to_owned()), "on the same connection");
    east.set(state(3, "east", &[MESH, &web, &api_1]));
    east.wait_converged(&sidecars).await;
    assert_eq!(client.get().await.0, 403, "on the same connection");

    // Invariant 13: adding and removing instances, clusters and routes drops no requests.
    let both = [MESH, ALLOW, &web, &api_1, &ingress_doc];
    let only_west = [MESH, ALLOW, &web, &ingress_doc];
    let routed = [MESH, ALLOW, TO_WEST, &web, &api_1, &ingress_doc];
    let locality_aware = [LOCALITY_AWARE, ALLOW, &web, &api_1, &ingress_doc];
    let with_timeouts = [MESH, ALLOW, TIMEOUTS, &web, &api_1, &ingress_doc];
    let states: [&[&str]; 5] = [&only_west, &both, &routed, &with_timeouts, &locality_aware];
    east.set(state(4, "east", &both));
    east.wait_converged(&sidecars).await;
    let mut seen = std::collections::BTreeSet::new();
    for (round, documents) in (0..).zip(states.iter().chain(&states).chain(&states)) {
        east.set(state(5 + round, "east", documents));
        for _ in 0..20 {
            let (status, body) = client.get().await;
            assert_eq!(status, 200, "in round {round}: {body}");
            seen.insert(body);
        }
        east.wait_converged(&["default.web-1"]).await;
    }
    assert_eq!(seen.into_iter().collect::<Vec<_>>(), ["east", "west"]);
    east.set(state(30, "east", &only_west));
    east.wait_converged(&["default.web-1"]).await;
    assert_eq!(client.get().await, (200, "west".to_owned()), "through the ingress");

    // A proxy dies without being deregistered. Failed connections are retried in the other zone.
    east.set(state(31, "east", &locality_aware));
    east.wait_converged(&sidecars).await;
    assert_eq!(client.get().await, (200, "east".to_owned()), "the local zone is preferred");
    envoys[1].process.kill().unwrap();
    envoys[1].process.wait().unwrap();
    for i in 0..20 {
        assert_eq!(client.get().await, (200, "west".to_owned()), "request {i}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wildcard_source_tag_requires_tag() {
    let authority = Arc::new(Authority::new());
    let (web_host, api_host) = (host(), host());
    let mut apps = JoinSet::new();
    serve(&mut apps, TcpListener::bind((api_host.as_str(), 18080)).await.unwrap(), "api");
    let (web, api) = (web(&web_host), api("api-1", &api_host));
    let east = ControlPlane::start("east", state(1, "east", &[MESH, &web, &api]), &authority).await;
    let _envoys = [("web-1", &web_host), ("api-1", &api_host)]
        .map(|(name, host)| Envoy::start("default", name, host, &east, &authority.pem));
    let both = ["default.web-1", "default.api-1"];
    east.wait_converged(&both).await;
    let mut client = Client::connect(&web_host, 9001).await;
    for (version, (tag, status)) in (2..).zip([
        ("team", 200),
        ("floor", 403),
        ("lead/of", 200),
        // `lead/of` is a different tag.
        ("lead", 403),
    ]) {
        let allow = ALLOW.replace("service: web", &format!("service: '*', {tag}: '*'"));
        east.set(state(version, "east", &[MESH, &allow, &web, &api]));
        east.wait_converged(&both).await;
        assert_eq!(client.get().await.0, status, "{tag}");
    }
}

/// Covers allow and deny in both MeshTrafficPermission syntaxes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mesh_traffic_permission_applies_to_next_request() {
    let authority = Arc::new(Authority::new());
    let (web_host, api_host) = (host(), host());
    let mut apps = JoinSet::new();
    serve(&mut apps, TcpListener::bind((api_host.as_str(), 18080)).await.unwrap(), "api");
    let (web, api) = (web(&web_host), api("api-1", &api_host));
    let east = ControlPlane::start("east", state(1, "east", &[MESH, &web, &api]), &authority).await;
    let _envoys = [("web-1", &web_host), ("api-1", &api_host)]
        .map(|(name, host)| Envoy::start("default", name, host, &east, &authority.pem));
    let both = ["default.web-1", "default.api-1"];
    east.wait_converged(&both).await;
    let mut client = Client::connect(&web_host, 9001).await;
    assert_eq!(client.get().await.0, 403, "without a permission");
    let permission = |name: &str, spec: &str| {
        format!("type: MeshTrafficPermission\nname: {name}\nmesh: default\nspec: {spec}\n")
    };
    let from = |kind: &str, action: &str| {
        permission(
            "from",
            &format!("{{from: [{{targetRef: {kind}, default: {{action: {action}}}}}]}}"),
        )
    };
    let rule = |list: &str, match_type: &str, id: &str| {
        let id = format!("[{{spiffeID: {{type: {match_type}, value: '{id}'}}}}]");
        permission("rules", &format!("{{rules: [{{default: {{{list}: {id}}}}}]}}"))
    };
    let by_name = from("{kind: MeshService, name: web}", "Allow");
    let by_id = rule("allow", "Exact", "spiffe://default/web");
    let denied = rule("deny", "Exact", "spiffe://default/web");
    for (version, (case, policies, status)) in (2..).zip([
        ("service name", vec![&*by_name], 200),
        ("another service", vec![&*from("{kind: MeshService, name: db}", "Allow")], 403),
        ("exact SPIFFE ID", vec![&*by_id], 200),
        ("SPIFFE ID prefix", vec![&*rule("allow", "Prefix", "spiffe://default")], 200),
        (
            "prefix ends within a segment",
            vec![&*rule("allow", "Prefix", "spiffe://default/we")],
            403,
        ),
        ("deny overrides allow", vec![&*by_name, ALLOW, &*denied], 403),
        ("overrides TrafficPermission", vec![&*from("{kind: Mesh}", "Deny"), ALLOW], 403),
        ("shadow deny", vec![&*from("{kind: Mesh}", "AllowWithShadowDeny")], 200),
    ]) {
        let documents = [&[MESH, &web, &api][..], &policies].concat();
        east.set(state(version, "east", &documents));
        east.wait_converged(&both).await;
        assert_eq!(client.get().await.0, status, "{case}");
    }
    let counts = admin(&api_host, "/stats?filter=rbac.*shadow_denied").await;
    assert!(counts.lines().any(|line| line.ends_with(": 1")), "{counts}");
}

/// A connection accepted before the listener has the service's protocol would be cut by the update.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_service_is_unreachable_until_protocol_is_known() {
    let authority = Arc::new(Authority::new());
    let (web_host, api_host) = (host(), host());
    let mut apps = JoinSet::new();
    serve(&mut apps, TcpListener::bind((api_host.as_str(), 18080)).await.unwrap(), "api");
    let (web, api) = (web(&web_host), api("api-1", &api_host));
    let both = |version| state(version, "east", &[MESH, ALLOW, &web, &api]);
    let web_only = state(1, "east", &[MESH, ALLOW, &web]);
    let web_cp = ControlPlane::start("east", web_only, &authority).await;
    let api_cp = ControlPlane::start("east", both(1), &authority).await;
    let _envoys = [
        Envoy::start("default", "web-1", &web_host, &web_cp, &authority.pem),
        Envoy::start("default", "api-1", &api_host, &api_cp, &authority.pem),
    ];
    web_cp.wait_converged(&["default.web-1"]).await;
    api_cp.wait_converged(&["default.api-1"]).await;

    web_cp.routes.send_replace(false);
    web_cp.set(both(2));
    let endpoint = format!("::{api_host}:8080::");
    let endpoints = async { while !admin(&web_host, "/clusters").await.contains(&endpoint) {} };
    tokio::time::timeout(TIMEOUT, endpoints).await.expect("web's Envoy has the endpoint");
    let call = async || {
        let mut stream = TcpStream::connect((web_host.as_str(), 9001)).await.unwrap();
        let _ = stream.write_all(b"GET / HTTP/1.1\r\nhost: api\r\nconnection: close\r\n\r\n").await;
        let mut response = String::new();
        let _ = stream.read_to_string(&mut response).await;
        response
    };
    assert_eq!(call().await, "", "closed without a response");

    web_cp.routes.send_replace(true);
    web_cp.wait_converged(&["default.web-1"]).await;

    // Envoy acknowledges the route before its workers have the listener that waited for it.
    let first_response = async {
        loop {
            let response = call().await;
            if !response.is_empty() {
                return response;
            }
        }
    };
    let response =
        tokio::time::timeout(TIMEOUT, first_response).await.expect("web's Envoy answers");
    assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("api"), "{response}");
}

/// A proxy passes the bytes of a TCP inbound on, so its application would get the HTTP/2 of other proxies.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_http_connection_reaches_an_instance_that_is_tcp() {
    let authority = Arc::new(Authority::new());
    let [web_host, http_host, tcp_host] = [host(), host(), host()];
    let mut apps = JoinSet::new();
    serve(&mut apps, TcpListener::bind((http_host.as_str(), 18080)).await.unwrap(), "http");
    serve(&mut apps, TcpListener::bind((tcp_host.as_str(), 18080)).await.unwrap(), "tcp");

    let web = web(&web_host);
    let http = api("api-1", &http_host);
    let tcp = api("api-2", &tcp_host).replace("protocol: http", "protocol: tcp");
    let both = state(1, "east", &[MESH, ALLOW, &web, &http, &tcp]);
    let api_cp = ControlPlane::start("east", both, &authority).await;
    let only_http = state(1, "east", &[MESH, ALLOW, &web, &http]);
    let web_cp = ControlPlane::start("east", only_http, &authority).await;
    let _envoys = [
        Envoy::start("default", "web-1", &web_host, &web_cp, &authority.pem),
        Envoy::start("default", "api-1", &http_host, &api_cp, &authority.pem),
        Envoy::start("default", "api-2", &tcp_host, &api_cp, &authority.pem),
    ];
    web_cp.wait_converged(&["default.web-1"]).await;
    api_cp.wait_converged(&["default.api-1", "default.api-2"]).await;

    let mut client = Client::connect(&web_host, 9001).await;
    assert_eq!(client.get().await, (200, "http".to_owned()));

    web_cp.set(state(2, "east", &[MESH, ALLOW, &web, &tcp]));
    web_cp.wait_converged(&["default.web-1"]).await;
    assert_eq!(client.get().await, (200, "tcp".to_owned()));
}

/// Most Dataplanes omit `servicePort`. The application then listens on loopback.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn application_can_share_inbound_port() {
    let authority = Arc::new(Authority::new());
    let (web_host, api_host) = (host(), host());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = format!("port: {}", listener.local_addr().unwrap().port());
    let mut apps = JoinSet::new();
    serve(&mut apps, listener, "api");
    let api = api("api-1", &api_host).replace("port: 8080, servicePort: 18080", &port);
    assert!(api.contains(&port) && !api.contains("servicePort"), "{api}");
    let state = state(1, "east", &[MESH, ALLOW, &web(&web_host), &api]);
    let plane = ControlPlane::start("east", state, &authority).await;
    let _envoys = [
        Envoy::start("default", "web-1", &web_host, &plane, &authority.pem),
        Envoy::start("default", "api-1", &api_host, &plane, &authority.pem),
    ];
    plane.wait_converged(&["default.web-1", "default.api-1"]).await;
    assert_eq!(Client::connect(&web_host, 9001).await.get().await, (200, "api".to_owned()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_instance_behind_ingress_receives_traffic() {
    let authority = Arc::new(Authority::new());
    let (web_host, first_host, second_host, ingress_host) = (host(), host(), host(), host());
    let mut apps = JoinSet::new();
    for (host, name) in [(&first_host, "first"), (&second_host, "second")] {
        let listener = TcpListener::bind((host.as_str(), 18080)).await.unwrap();
        serve(&mut apps, listener, name);
    }
    let (web, ingress_doc) = (web(&web_host), ingress(&ingress_host));
    let (first, second) = (api("api-1", &first_host), api("api-2", &second_host));
    let east = state(1, "east", &[MESH, ALLOW, &web, &ingress_doc]);
    let east = ControlPlane::start("east", east, &authority).await;
    let west = state(1, "west", &[MESH, ALLOW, &first, &ingress_doc]);
    let west = ControlPlane::start("west", west, &authority).await;
    let ca = &authority.pem;
    let _envoys = [
        Envoy::start("default", "web-1", &web_host, &east, ca),
        Envoy::start("default", "api-1", &first_host, &west, ca),
        Envoy::start("", "west-1", &ingress_host, &west, ca),
    ];
    east.wait_converged(&["default.web-1"]).await;
    west.wait_converged(&["default.api-1", ".west-1"]).await;
    let mut client = Client::connect(&web_host, 9001).await;
    assert_eq!(client.get().await, (200, "first".to_owned()));

    west.set(state(2, "west", &[MESH, ALLOW, &first, &second, &ingress_doc]));
    let _joined = Envoy::start("default", "api-2", &second_host, &west, ca);
    west.wait_converged(&["default.api-1", "default.api-2", ".west-1"]).await;
    // East is not updated and still sees the same ingress.
    let mut counts = std::collections::BTreeMap::new();
    for i in 0..1000 {
        let (status, body) = client.get().await;
        assert_eq!(status, 200, "request {i}: {body}");
        *counts.entry(body).or_insert(0) += 1;
    }
    assert!(counts.get("first") >= Some(&100) && counts.get("second") >= Some(&100), "{counts:?}");
}
