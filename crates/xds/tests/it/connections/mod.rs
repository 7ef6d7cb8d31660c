//! Effects of configuration changes on open connections, tested with real Envoys.

mod failures;
mod streams;
mod warnings;
mod zones;

use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use crate::process::admin;
use crate::traffic::MESH;
use streams::{Stream, channel};
use zones::{SERVICES, Zones, allow};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the services whose streams, opened by `Zones::open_all`, are closed.
async fn closed(streams: &mut [Stream]) -> Vec<&'static str> {
    let mut closed = Vec::new();
    for (stream, service) in streams.iter_mut().zip(SERVICES.into_iter().cycle()) {
        if !stream.echoes().await {
            closed.push(service);
        }
    }
    closed
}

fn permissive() -> String {
    MESH.replace("builtin", "builtin, mode: PERMISSIVE")
}

fn timeouts(default: &str) -> String {
    let rule = format!("[{{targetRef: {{kind: Mesh}}, default: {default}}}]");
    format!("type: MeshTimeout\nname: all\nmesh: default\nspec: {{to: {rule}, from: {rule}}}\n")
}

fn route(conf: &str) -> String {
    let all = "[{match: {kuma.io/service: '*'}}]";
    format!(
        "type: TrafficRoute\nname: all\nmesh: default\nsources: {all}\ndestinations: {all}\n\
         conf: {conf}\n"
    )
}

/// The first subset exists at the ingress only while this route names it.
fn split(weight: u32) -> String {
    route(&format!(
        "{{split: [{{weight: {weight}, destination: {{kuma.io/service: '*', v: A, w: b}}}}, \
         {{weight: 1, destination: {{kuma.io/service: '*', v: A}}}}]}}"
    ))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permitted_connections_survive_changes_and_failovers() {
    let mut zones = Zones::start().await;
    let mut streams = zones.open_all().await;
    for (key, document, fails_over) in [
        ("permission", allow(&["batch", "web"]), false),
        ("route", split(90), false),
        ("route", split(80), true),
        ("timeouts", timeouts("{idleTimeout: 2h, connectionTimeout: 9s}"), false),
        ("mesh", permissive(), false),
        ("timeouts", timeouts("{idleTimeout: 9m, http: {requestHeadersTimeout: 1m}}"), true),
        ("permission", allow(&["*"]), true),
        ("route", String::new(), false),
        ("mesh", MESH.to_owned(), true),
        ("timeouts", String::new(), false),
    ] {
        let warnings = match fails_over {
            true => zones.fail_over(key, &document).await,
            false => zones.apply(key, &document).await,
        };
        assert_eq!(closed(&mut streams).await, [""; 0], "{key}: {document}");
        assert_eq!(warnings, "", "{key}: {document}");
        streams.extend(zones.open_all().await);
    }
    let clusters = admin(&zones.hosts[0], "/clusters").await;
    assert!(!clusters.contains("far-tcp|"), "the clusters of the deleted route are removed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_survive_service_without_endpoints() {
    let mut zones = Zones::start().await;
    let mut streams = zones.open_all().await;
    let ready = zones.documents["ingress"].clone();
    let unready = ready.split_once("availableServices:").unwrap().0.to_owned();
    zones.apply("ingress", &unready).await;
    zones.fail_over("ingress", &unready).await;
    zones.apply("ingress", &ready).await;
    assert_eq!(closed(&mut streams).await, [""; 0]);
    zones.open_all().await;

    zones.apply("route", &route("{destination: {kuma.io/service: missing}}")).await;
    assert_eq!(closed(&mut streams).await, [""; 0]);
    for (service, protocol) in [(0, "tcp"), (2, "grpc")] {
        let mut new = Stream::open(zones.connect(service).await, protocol, &mut zones.tasks).await;
        assert!(!new.echoes().await, "new {protocol} calls follow the route");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoking_access_warns_and_disconnects() {
    let mut zones = Zones::start().await;
    let (narrow, wide) = (allow(&["batch"]), allow(&["batch", "web"]));
    // The second round restores the rules that the filter chains were created with.
    for fails_over in [false, true] {
        let mut streams = zones.open_all().await;
        let warnings = match fails_over {
            true => zones.fail_over("permission", &narrow).await,
            false => zones.apply("permission", &narrow).await,
        };
        assert_eq!(closed(&mut streams).await, SERVICES);
        assert!(
            warnings.contains("closes open connections to far-grpc, far-http, far-tcp in"),
            "{warnings}"
        );
        assert!(!Stream::Socket(zones.connect(0).await).echoes().await, "it cannot reconnect");
        assert_eq!(zones.apply("permission", &wide).await, "");
    }
    let mut streams = zones.open_all().await;
    zones.fail_over("permission", &wide).await;
    assert_eq!(closed(&mut streams).await, [""; 0], "a failover does not repeat the disconnect");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strict_mode_and_idle_timeout_close_connections() {
    let mut zones = Zones::start().await;
    zones.apply("mesh", &permissive()).await;
    let socket = TcpStream::connect((zones.hosts[1].as_str(), 8000)).await.unwrap();
    let mut plaintext = Stream::Socket(socket);
    assert!(plaintext.echoes().await);
    zones.apply("mesh", MESH).await;
    assert!(!plaintext.echoes().await);

    zones.apply("timeouts", &timeouts("{idleTimeout: 200ms}")).await;
    for service in [0, 1] {
        let mut idle = zones.connect(service).await;
        let read = tokio::time::timeout(TIMEOUT, idle.read_u8()).await;
        assert!(read.expect("the idle timeout applies").is_err());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_than_1024_connections_and_streams_stay_open() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let mut zones = Zones::start().await;
    let mut channel = channel(zones.connect(5).await, &mut zones.tasks).await;
    let mut streams = Vec::new();
    for _ in 0..1_050 {
        streams.extend([
            zones.open(3).await,
            zones.open(4).await,
            Stream::call(&mut channel).await,
        ]);
    }
    assert_eq!(closed(&mut streams).await.len(), 0);
}
