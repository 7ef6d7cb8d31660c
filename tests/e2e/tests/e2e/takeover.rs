//! Dataplanes that replace an ExternalService, with callers in two zones.

use std::convert::Infallible;
use std::time::Duration;

use higuma_e2e::*;
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::support::{wait_eq, wait_output};

const ZONES: [&str; 2] = ["east", "west"];
const CALLERS: [&str; 2] = ["web-east", "web-west"];

/// The instance name with which the external server responds.
const OLD: &str = "old";

/// Longer than the lab's drain time, and than a change takes to reach the other zone.
const SETTLING_TIME: Duration = Duration::from_secs(4);

#[derive(Clone, Copy)]
enum Path {
    Direct,
    ThroughEgress,
}

/// An ExternalService, and the Dataplane that replaces it.
struct Replacement {
    service: &'static str,
    protocol: &'static str,
    /// The further tags of the ExternalService.
    tags: Value,
    /// Where the Dataplane runs.
    zone: &'static str,
}

/// A mesh with the ExternalServices, whose Dataplanes have yet to start.
struct Deployment {
    lab: Lab,
    _server: JoinSet<Result<()>>,
}

impl Deployment {
    async fn start(path: Path, replacements: &[Replacement]) -> Result<Self> {
        let services = Vec::from_iter(replacements.iter().map(|replacement| replacement.service));

        let mut topology = Topology::new().globals(1);
        for (zone, caller) in ZONES.into_iter().zip(CALLERS) {
            topology = topology.zone(zone, 1).ingress(zone).egress(zone);
            topology = topology.workload(zone, manifest::gateway(caller, &services));
        }
        for Replacement { service, protocol, zone, .. } in replacements {
            let workload = Workload::new(service).tag("kuma.io/protocol", protocol);
            topology = topology.workload(zone, workload).spare();
        }

        let uses_egress = matches!(path, Path::ThroughEgress);
        let mesh = format!("{MTLS_MESH}routing: {{zoneEgress: {uses_egress}}}");
        let lab = Lab::loopback(topology.manifests(&[&mesh, ALLOW_ALL])).await?;

        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let mut manifests = String::new();
        for Replacement { service, protocol, tags, .. } in replacements {
            let mut external = json!({
                "type": "ExternalService", "name": service, "tags": tags,
                "networking": {"address": listener.local_addr()?},
            });
            external["tags"]["kuma.io/service"] = json!(service);
            external["tags"]["kuma.io/protocol"] = json!(protocol);
            manifests += &format!("---\n{external}\n");
        }

        let mut server = JoinSet::new();
        server.spawn(serve(listener));
        lab.apply(&manifests).await?;
        for service in services {
            wait_for_routes(&lab, &CALLERS.map(|caller| (caller, service))).await?;
        }
        Ok(Self { lab, _server: server })
    }
}

async fn serve(listener: TcpListener) -> Result<()> {
    let respond = |_| async {
        let body = Bytes::from(json!({"instance": OLD}).to_string());
        Ok::<_, Infallible>(hyper::Response::new(Full::new(body)))
    };

    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await?;
        let server = http1::Builder::new();
        connections.spawn(server.serve_connection(TokioIo::new(stream), service_fn(respond)));
    }
}

/// Waits until `instance` has served many of each caller's requests in a row, and `other` none.
async fn wait_until_only(load: &Load, instance: &str, other: &str) -> Result<()> {
    for caller in CALLERS {
        eventually(&format!("only {instance} serves {caller}"), || async {
            let before = load.responses(caller, other);
            load.wait_for(caller, instance, 30).await?;

            let served = load.responses(caller, other) - before;
            ensure!(served == 0, "{other} served {served} requests");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn dataplane_takes_all_requests_from_the_egress() -> Result<()> {
    let http = |service, tags, zone| Replacement { service, protocol: "http", tags, zone };
    let replacements = [
        http("anywhere", json!({}), "east"),
        http("versioned", json!({"version": "old"}), "east"),
        http("same-tags", json!({"version": "v1", "kuma.io/zone": "east"}), "east"),
        http("moved", json!({"kuma.io/zone": "east"}), "west"),
    ];
    let Deployment { lab, _server } = Deployment::start(Path::ThroughEgress, &replacements).await?;

    for Replacement { service, .. } in replacements {
        let load = Load::start(&lab, &CALLERS.map(|caller| (caller, service)))?;
        wait_until_only(&load, OLD, service).await?;

        lab.start(service).await?;
        wait_until_only(&load, service, OLD).await?;
        wait_output(&lab, "inspect dataplanes", "delete it if the service has moved").await?;

        lab.cli(&format!("delete externalservice {service} --yes --wait")).ok().await?;
        wait_until_only(&load, service, OLD).await?;
        load.finish().await?;
    }
    lab.finish()
}

#[tokio::test]
async fn health_check_fails_no_call_during_a_move() -> Result<()> {
    const LATE_FIRST_CHECK: &str = "
type: MeshHealthCheck
name: api
spec:
  to:
  - targetRef: {kind: MeshService, name: api}
    default: {initialJitter: 3s, failTrafficOnPanic: true, http: {path: /}}
";

    let api = Replacement { service: "api", protocol: "http", tags: json!({}), zone: "east" };
    let Deployment { lab, _server } = Deployment::start(Path::ThroughEgress, &[api]).await?;
    lab.apply(LATE_FIRST_CHECK).await?;

    let routes = CALLERS.map(|caller| (caller, "api"));
    wait_for_routes(&lab, &routes).await?;
    let load = Load::start(&lab, &routes)?;

    lab.start("api").await?;
    wait_until_only(&load, "api", OLD).await?;
    lab.stop("api-dp").await?;
    wait_until_only(&load, OLD, "api").await?;
    load.finish().await?;
    lab.finish()
}

/// An open connection from each caller to the TCP service `db`.
struct Sessions(Mutex<Vec<Connection>>);

impl Sessions {
    async fn open(lab: &Lab, instance: &str) -> Result<Self> {
        let mut connections = Vec::new();
        for caller in CALLERS {
            connections.push(lab.upstream(caller, "db")?.http().await?);
        }

        let sessions = Self(Mutex::new(connections));
        assert_eq!(sessions.instances().await, [instance; 2]);
        Ok(sessions)
    }

    /// Returns the server of each connection that is still open.
    async fn instances(&self) -> Vec<String> {
        let mut instances = Vec::new();
        for connection in self.0.lock().await.iter_mut() {
            instances.extend(connection.get("/").await.and_then(Response::instance));
        }
        instances
    }

    async fn assert_stay_with(&self, instance: &str) -> Result<()> {
        consistently(SETTLING_TIME, &format!("the connections to {instance} stay open"), || async {
            let instances = self.instances().await;
            ensure!(instances == [instance; 2], "only {instances:?} are open");
            Ok(())
        })
        .await
    }
}

/// Moves a database into the mesh, back out, and in again.
async fn move_database(path: Path) -> Result<()> {
    let database = Replacement { service: "db", protocol: "tcp", tags: json!({}), zone: "east" };
    let Deployment { lab, _server } = Deployment::start(path, &[database]).await?;

    let old_sessions = Sessions::open(&lab, OLD).await?;
    let mut load = Load::start(&lab, &[])?;
    for caller in CALLERS {
        load.add_connections(&lab, caller, "db")?;
    }

    lab.start("db").await?;
    wait_until_only(&load, "db", OLD).await?;
    lab.stop("db-dp").await?;
    wait_until_only(&load, OLD, "db").await?;
    lab.start("db-dp").await?;
    wait_until_only(&load, "db", OLD).await?;
    load.finish().await?;
    old_sessions.assert_stay_with(OLD).await?;

    restart_application(&lab).await?;

    let new_sessions = Sessions::open(&lab, "db").await?;
    let deleted = lab.cli("delete externalservice db --yes --wait").ok().await?;
    deleted.assert_stderr("closes open connections to db");
    wait_eq("the open connections to the old server", 0, async || {
        Ok(old_sessions.instances().await.len())
    })
    .await?;
    new_sessions.assert_stay_with("db").await?;
    lab.finish()
}

/// While the application is down, writes must fail instead of going to the old server.
async fn restart_application(lab: &Lab) -> Result<()> {
    lab.stop("db-app").await?;
    wait_output(lab, "inspect dataplanes", "Offline").await?;

    consistently(SETTLING_TIME, "no call reaches the old server", || async {
        for caller in CALLERS {
            let response = lab.upstream(caller, "db")?.get("/").await;
            ensure!(response.is_err(), "{caller} got {response:?}");
        }
        Ok(())
    })
    .await?;

    lab.start("db-app").await?;
    wait_for_routes(lab, &CALLERS.map(|caller| (caller, "db"))).await
}

#[tokio::test]
async fn database_moves_without_a_failed_call() -> Result<()> {
    move_database(Path::Direct).await
}

#[tokio::test]
async fn database_behind_an_egress_moves_without_a_failed_call() -> Result<()> {
    move_database(Path::ThroughEgress).await
}
