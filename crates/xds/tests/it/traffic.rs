//! Real Envoys over the real protocol: permissions bind open connections, requests cross zones, and
//! a change drops none.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::ads::{Authority, ControlPlane};
use crate::cases::state;
use crate::running::{Envoy, admin};

const PATIENCE: Duration = Duration::from_secs(60);

/// A loopback address that no other test has: of this process alone, and each time another one.
pub(crate) fn host() -> String {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let (id, at) = (std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
    format!("127.{}.{}.{at}", 16 + (id >> 8) % 200, id % 256)
}

/// An application that answers each request with its name.
pub(crate) fn serve(tasks: &mut JoinSet<()>, listener: TcpListener, name: &'static str) {
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            connections.spawn(answer(stream, name));
        }
    });
}

async fn answer(mut stream: TcpStream, name: &'static str) {
    let mut seen = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(read @ 1..) = stream.read(&mut buffer).await {
        seen.extend_from_slice(&buffer[..read]);
        while let Some(end) = seen.windows(4).position(|window| window == b"\r\n\r\n") {
            seen.drain(..end + 4);
            let length = name.len();
            let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{name}");
            if stream.write_all(response.as_bytes()).await.is_err() {
                return;
            }
        }
    }
}

/// One connection that is kept open.
pub(crate) struct Client {
    stream: TcpStream,
}

impl Client {
    pub(crate) async fn connect(host: &str, port: u16) -> Self {
        let deadline = tokio::time::Instant::now() + PATIENCE;
        let mut ticks = tokio::time::interval(Duration::from_millis(20));
        loop {
            match TcpStream::connect((host, port)).await {
                Ok(stream) => return Self { stream },
                Err(error) => assert!(
                    tokio::time::Instant::now() < deadline,
                    "nothing listens on {host}:{port}: {error}"
                ),
            }
            ticks.tick().await;
        }
    }

    /// Status and body.
    pub(crate) async fn get(&mut self) -> (u16, String) {
        self.stream.write_all(b"GET / HTTP/1.1\r\nhost: api\r\n\r\n").await.unwrap();
        let mut seen = String::new();
        let mut buffer = [0; 4096];
        loop {
            let read = self.stream.read(&mut buffer).await.unwrap();
            assert!(read > 0, "the connection ends after {seen:?}");
            seen.push_str(std::str::from_utf8(&buffer[..read]).unwrap());
            let Some((head, body)) = seen.split_once("\r\n\r\n") else { continue };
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

const LOCAL_FIRST: &str = "type: Mesh\nname: default\n\
    mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}\n\
    routing: {localityAwareLoadBalancing: true}\n";
const TO_WEST: &str = "type: TrafficRoute\nname: to-west\nmesh: default\n\
    sources: [{match: {kuma.io/service: web}}]\ndestinations: [{match: {kuma.io/service: api}}]\n\
    conf: {destination: {kuma.io/service: api, kuma.io/zone: west}}\n";
/// Of routes, clusters and listeners.
const TIMES: &str = "type: MeshTimeout\nname: all\nmesh: default\nspec: {to: [{targetRef: {kind: Mesh}, \
    default: {connectionTimeout: 2s, idleTimeout: 1m, http: {requestTimeout: 30s}}}]}\n";

pub(crate) fn web(host: &str) -> String {
    format!(
        "type: Dataplane\nname: web-1\nmesh: default\nnetworking:\n  address: {host}\n  \
         inbound: [{{port: 80, servicePort: 18080, tags: {{kuma.io/service: web, team: web, lead/of: web}}}}]\n  \
         outbound: [{{port: 9001, address: {host}, tags: {{kuma.io/service: api}}}}]\n"
    )
}

pub(crate) fn api(name: &str, host: &str) -> String {
    format!(
        "type: Dataplane\nname: {name}\nmesh: default\nnetworking:\n  address: {host}\n  inbound: \
         [{{port: 8080, servicePort: 18080, tags: {{kuma.io/service: api, kuma.io/protocol: http}}}}]\n"
    )
}

fn ingress(host: &str) -> String {
    format!(
        "type: ZoneIngress\nname: west-1\nzone: west\nnetworking: {{address: {host}, port: 10001, \
         advertisedAddress: {host}, advertisedPort: 10001}}\navailableServices: [{{mesh: default, \
         instances: 1, tags: {{kuma.io/service: api, kuma.io/protocol: http, kuma.io/zone: west}}}}]\n"
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_follow_permissions_and_cross_zones() {
    let authority = Arc::new(Authority::new());
    let (web_host, east_host, west_host, door) = (host(), host(), host(), host());
    let mut apps = JoinSet::new();
    for (host, name) in [(&east_host, "east"), (&west_host, "west")] {
        let listener = TcpListener::bind((host.as_str(), 18080)).await.unwrap();
        serve(&mut apps, listener, name);
    }
    let (web, api_1, api_2) = (web(&web_host), api("api-1", &east_host), api("api-2", &west_host));
    let door_1 = ingress(&door);
    let east =
        ControlPlane::start("east", state(1, "east", &[MESH, &web, &api_1]), &authority).await;
    let west = state(1, "west", &[MESH, ALLOW, &api_2, &door_1]);
    let west = ControlPlane::start("west", west, &authority).await;
    let ca = &authority.pem;
    let mut envoys = [
        Envoy::start("default", "web-1", &web_host, &east, ca),
        Envoy::start("default", "api-1", &east_host, &east, ca),
        Envoy::start("default", "api-2", &west_host, &west, ca),
        Envoy::start("", "west-1", &door, &west, ca),
    ];
    let sidecars = ["default.web-1", "default.api-1"];
    east.converged(&sidecars).await;
    west.converged(&["default.api-2", ".west-1"]).await;

    let mut client = Client::connect(&web_host, 9001).await;
    let (status, body) = client.get().await;
    assert_eq!((status, body.as_str()), (403, "RBAC: access denied"), "no permission");
    east.set(state(2, "east", &[MESH, ALLOW, &web, &api_1]));
    east.converged(&sidecars).await;
    assert_eq!(client.get().await, (200, "east".to_owned()), "on the same connection");
    east.set(state(3, "east", &[MESH, &web, &api_1]));
    east.converged(&sidecars).await;
    assert_eq!(client.get().await.0, 403, "on the same connection");

    // Invariant 13: instances, clusters and routes come and go, and no request is lost.
    let both = [MESH, ALLOW, &web, &api_1, &door_1];
    let only_west = [MESH, ALLOW, &web, &door_1];
    let routed = [MESH, ALLOW, TO_WEST, &web, &api_1, &door_1];
    let local_first = [LOCAL_FIRST, ALLOW, &web, &api_1, &door_1];
    let timed = [MESH, ALLOW, TIMES, &web, &api_1, &door_1];
    let states: [&[&str]; 5] = [&only_west, &both, &routed, &timed, &local_first];
    east.set(state(4, "east", &both));
    east.converged(&sidecars).await;
    let mut seen = std::collections::BTreeSet::new();
    for (round, documents) in (0..).zip(states.iter().chain(&states).chain(&states)) {
        east.set(state(5 + round, "east", documents));
        for _ in 0..20 {
            let (status, body) = client.get().await;
            assert_eq!(status, 200, "in round {round}: {body}");
            seen.insert(body);
        }
        east.converged(&["default.web-1"]).await;
    }
    assert_eq!(seen.into_iter().collect::<Vec<_>>(), ["east", "west"]);
    east.set(state(30, "east", &only_west));
    east.converged(&["default.web-1"]).await;
    assert_eq!(client.get().await, (200, "west".to_owned()), "through the ingress");

    // A proxy dies and nobody says so: what fails to connect is tried elsewhere.
    east.set(state(31, "east", &local_first));
    east.converged(&sidecars).await;
    assert_eq!(client.get().await, (200, "east".to_owned()), "the own zone first");
    envoys[1].process.kill().unwrap();
    envoys[1].process.wait().unwrap();
    for at in 0..20 {
        assert_eq!(client.get().await, (200, "west".to_owned()), "request {at}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_source_with_any_value_of_a_tag_has_the_tag() {
    let authority = Arc::new(Authority::new());
    let (web_host, api_host) = (host(), host());
    let mut apps = JoinSet::new();
    serve(&mut apps, TcpListener::bind((api_host.as_str(), 18080)).await.unwrap(), "api");
    let (web, api) = (web(&web_host), api("api-1", &api_host));
    let east = ControlPlane::start("east", state(1, "east", &[MESH, &web, &api]), &authority).await;
    let _envoys = [("web-1", &web_host), ("api-1", &api_host)]
        .map(|(name, host)| Envoy::start("default", name, host, &east, &authority.pem));
    let both = ["default.web-1", "default.api-1"];
    east.converged(&both).await;
    let mut client = Client::connect(&web_host, 9001).await;
    for (version, (tag, status)) in (2..).zip([
        ("team", 200),
        ("floor", 403),
        ("lead/of", 200),
        // It has `lead/of`, which is another tag.
        ("lead", 403),
    ]) {
        let allow = ALLOW.replace("service: web", &format!("service: '*', {tag}: '*'"));
        east.set(state(version, "east", &[MESH, &allow, &web, &api]));
        east.converged(&both).await;
        assert_eq!(client.get().await.0, status, "{tag}");
    }
}

/// One intent in both forms of MeshTrafficPermission, and what turns it off again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_permission_with_a_target_binds_the_next_request() {
    let authority = Arc::new(Authority::new());
    let (web_host, api_host) = (host(), host());
    let mut apps = JoinSet::new();
    serve(&mut apps, TcpListener::bind((api_host.as_str(), 18080)).await.unwrap(), "api");
    let (web, api) = (web(&web_host), api("api-1", &api_host));
    let east = ControlPlane::start("east", state(1, "east", &[MESH, &web, &api]), &authority).await;
    let _envoys = [("web-1", &web_host), ("api-1", &api_host)]
        .map(|(name, host)| Envoy::start("default", name, host, &east, &authority.pem));
    let both = ["default.web-1", "default.api-1"];
    east.converged(&both).await;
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
    let rule = |list: &str, how: &str, id: &str| {
        let id = format!("[{{spiffeID: {{type: {how}, value: '{id}'}}}}]");
        permission("rules", &format!("{{rules: [{{default: {{{list}: {id}}}}}]}}"))
    };
    let by_name = from("{kind: MeshService, name: web}", "Allow");
    let by_id = rule("allow", "Exact", "spiffe://default/web");
    let denied = rule("deny", "Exact", "spiffe://default/web");
    for (version, (what, policies, status)) in (2..).zip([
        ("by its service", vec![&*by_name], 200),
        ("another service", vec![&*from("{kind: MeshService, name: db}", "Allow")], 403),
        ("by its identity", vec![&*by_id], 200),
        ("by the beginning of it", vec![&*rule("allow", "Prefix", "spiffe://default")], 200),
        (
            "which is no part of a segment",
            vec![&*rule("allow", "Prefix", "spiffe://default/we")],
            403,
        ),
        ("a denial holds against all", vec![&*by_name, ALLOW, &*denied], 403),
        ("it takes the older one's place", vec![&*from("{kind: Mesh}", "Deny"), ALLOW], 403),
        ("allowed, and counted", vec![&*from("{kind: Mesh}", "AllowWithShadowDeny")], 200),
    ]) {
        let documents = [&[MESH, &web, &api][..], &policies].concat();
        east.set(state(version, "east", &documents));
        east.converged(&both).await;
        assert_eq!(client.get().await.0, status, "{what}");
    }
    let counts = admin(&api_host, "/stats?filter=rbac.*shadow_denied").await;
    assert!(counts.lines().any(|line| line.ends_with(": 1")), "{counts}");
}

/// A connection that got through before the listener knows the service's protocol would be cut
/// when it does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_that_appears_is_called_by_its_protocol_or_not_at_all() {
    let authority = Arc::new(Authority::new());
    let (web_host, api_host) = (host(), host());
    let mut apps = JoinSet::new();
    serve(&mut apps, TcpListener::bind((api_host.as_str(), 18080)).await.unwrap(), "api");
    let (web, api) = (web(&web_host), api("api-1", &api_host));
    let both = |version| state(version, "east", &[MESH, ALLOW, &web, &api]);
    let alone = state(1, "east", &[MESH, ALLOW, &web]);
    let of_web = ControlPlane::start("east", alone, &authority).await;
    let of_api = ControlPlane::start("east", both(1), &authority).await;
    let _envoys = [
        Envoy::start("default", "web-1", &web_host, &of_web, &authority.pem),
        Envoy::start("default", "api-1", &api_host, &of_api, &authority.pem),
    ];
    of_web.converged(&["default.web-1"]).await;
    of_api.converged(&["default.api-1"]).await;

    of_web.routes.send_replace(false);
    of_web.set(both(2));
    let known = format!("::{api_host}:8080::");
    let endpoints = async { while !admin(&web_host, "/clusters").await.contains(&known) {} };
    tokio::time::timeout(PATIENCE, endpoints).await.expect("web's Envoy has the endpoint");
    let mut early = TcpStream::connect((web_host.as_str(), 9001)).await.unwrap();
    let _ = early.write_all(b"GET / HTTP/1.1\r\nhost: api\r\n\r\n").await;
    let answered = early.read(&mut [0; 64]).await.unwrap_or(0);
    assert_eq!(answered, 0, "it is closed without an answer");

    of_web.routes.send_replace(true);
    of_web.converged(&["default.web-1"]).await;
    assert_eq!(Client::connect(&web_host, 9001).await.get().await, (200, "api".to_owned()));
}

/// As most Dataplanes are written. The application is on the loopback then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_application_may_have_the_port_of_its_inbound() {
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
    plane.converged(&["default.web-1", "default.api-1"]).await;
    assert_eq!(Client::connect(&web_host, 9001).await.get().await, (200, "api".to_owned()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_instance_that_joins_behind_an_ingress_gets_its_share() {
    let authority = Arc::new(Authority::new());
    let (web_host, first_host, second_host, door) = (host(), host(), host(), host());
    let mut apps = JoinSet::new();
    for (host, name) in [(&first_host, "first"), (&second_host, "second")] {
        let listener = TcpListener::bind((host.as_str(), 18080)).await.unwrap();
        serve(&mut apps, listener, name);
    }
    let (web, door_1) = (web(&web_host), ingress(&door));
    let (first, second) = (api("api-1", &first_host), api("api-2", &second_host));
    let east = state(1, "east", &[MESH, ALLOW, &web, &door_1]);
    let east = ControlPlane::start("east", east, &authority).await;
    let west = state(1, "west", &[MESH, ALLOW, &first, &door_1]);
    let west = ControlPlane::start("west", west, &authority).await;
    let ca = &authority.pem;
    let _envoys = [
        Envoy::start("default", "web-1", &web_host, &east, ca),
        Envoy::start("default", "api-1", &first_host, &west, ca),
        Envoy::start("", "west-1", &door, &west, ca),
    ];
    east.converged(&["default.web-1"]).await;
    west.converged(&["default.api-1", ".west-1"]).await;
    let mut client = Client::connect(&web_host, 9001).await;
    assert_eq!(client.get().await, (200, "first".to_owned()));

    west.set(state(2, "west", &[MESH, ALLOW, &first, &second, &door_1]));
    let _joined = Envoy::start("default", "api-2", &second_host, &west, ca);
    west.converged(&["default.api-1", "default.api-2", ".west-1"]).await;
    // East is told nothing: for it there is the ingress as before.
    let mut seen = std::collections::BTreeMap::new();
    for at in 0..1000 {
        let (status, body) = client.get().await;
        assert_eq!(status, 200, "request {at}: {body}");
        *seen.entry(body).or_insert(0) += 1;
    }
    assert!(seen.get("first") >= Some(&100) && seen.get("second") >= Some(&100), "{seen:?}");
}
