//! Behavior that needs more steps than a row has.

use higuma_e2e::*;
use tokio::io::{AsyncBufReadExt as _, BufReader};

use super::mesh::Mesh;
use super::probe::Probe;
use super::row::{manifests, remove};

/// Changes routes under load. Returns streams that were open throughout and must stay open.
pub(super) async fn change_routes(mesh: &Mesh) -> Result<Streams> {
    let lab = &mesh.lab;
    let streams = Streams::start(lab, "west", &["east"]).await?;
    let load = Load::start(lab, &[("web", "api"); 4])?;
    let mut connection = lab.upstream("web", "api")?.http().await?;
    let mut policies = Vec::new();
    for (instance, tags, echo_tags) in [
        ("api-canary", json!({"track": "canary"}), json!({"version": "v1"})),
        ("api-v1", json!({"version": "v1"}), json!({"kuma.io/zone": "west"})),
        ("api-v2", json!({"version": "v2", "track": "stable"}), json!({"version": "v1"})),
    ] {
        policies = vec![
            route("MeshHTTPRoute", "api", &tags),
            route("MeshHTTPRoute", "echo-grpc", &echo_tags),
            route("MeshHTTPRoute", "echo-websocket", &echo_tags),
            route("MeshTCPRoute", "echo-tcp", &echo_tags),
        ];
        lab.apply(&manifests(&policies)).await?;
        load.wait_for("web", instance, 50).await?;
        let response = connection.get("/").await?;
        ensure!(!response.headers.contains_key("connection"), "draining: {response:?}");
        ensure!(response.instance()? == instance, "an open connection kept its old route");
    }
    remove(lab, &policies).await?;
    load.wait_for("web", "api-v1", 20).await?;
    connection.get("/").await?.ok()?;
    load.finish().await?;
    Ok(streams)
}

/// Routes to a subset in zone west, whose control plane has not received the route.
pub(super) async fn route_ahead_of_ingress(mesh: &Mesh) -> Result<()> {
    let lab = &mesh.lab;
    let policy = [route("MeshHTTPRoute", "api", &json!({"version": "v2", "track": "canary"}))];
    let load = Load::start(lab, &[("web", "api"); 4])?;
    lab.pause("remote-west")?;
    let routed = async {
        lab.cli("apply --yes -f -").stdin(&manifests(&policy)).ok().await?;
        let probe = json!({"call": "web api", "times": 20, "expect": "instance=api-canary"});
        let probe = serde_json::from_value::<Probe>(probe)?;
        eventually("the route is in effect", || probe.verify(mesh)).await
    };
    let routed = routed.await;
    lab.resume("remote-west")?;
    remove(lab, &policy).await?;
    routed.and(load.finish().await.map(drop))
}

fn route(kind: &str, service: &str, tags: &Value) -> Value {
    let backend = json!({"kind": "MeshServiceSubset", "name": service, "tags": tags});
    let mut rule = json!({"default": {"backendRefs": [backend]}});
    if kind == "MeshHTTPRoute" {
        rule["matches"] = json!([{"path": {"type": "PathPrefix", "value": "/"}}]);
    }
    let to = json!({"targetRef": {"kind": "MeshService", "name": service}, "rules": [rule]});
    json!({"type": kind, "name": service, "spec": {"to": [to]}})
}

/// Sends 2 MB bodies to a service whose instances refuse connections, except for one.
pub(super) async fn send_large_bodies(mesh: &Mesh) -> Result<()> {
    let probe = json!({
        "call": "web upload POST /", "bytes": 2_000_000, "times": 6,
        "expect": "status=200 bytes=2000000 attempts=1",
    });
    serde_json::from_value::<Probe>(probe)?.verify(mesh).await?;
    let retries = mesh.lab.envoy_stats("web", "upload.*upstream_rq_retry$").await?;
    ensure!(retries.values().any(|count| *count > 0), "no request met a refusing instance");
    Ok(())
}

/// Logs to a TCP collector that stops reading until lines are dropped, and then resumes.
pub(super) async fn hang_collector(mesh: &Mesh) -> Result<()> {
    let (lab, listener) = (&mesh.lab, mesh.lab.local("web", 0)?.listen()?);
    let format = json!({"type": "Plain", "plain": "%REQ(:PATH)% %REQ(x-padding)%"});
    let tcp = json!({"address": listener.local_addr()?, "format": format});
    let policy = [json!({"type": "MeshAccessLog", "spec": {"to": [{
        "targetRef": {"kind": "MeshService", "name": "admin"},
        "default": {"backends": [{"type": "Tcp", "tcp": tcp}]},
    }]}})];
    lab.apply(&manifests(&policy)).await?;
    let probe = |path: &str, padding: usize| {
        serde_json::from_value::<Probe>(json!({
            "call": format!("web admin {path}"), "headers": {"x-padding": "x".repeat(padding)},
            "times": 20, "expect": "status=200",
        }))
    };

    let (flood, start) = (probe("/flood", 15_000)?, std::time::Instant::now());
    while dropped_lines(lab).await? == 0.0 {
        flood.verify(mesh).await?;
        ensure!(start.elapsed() < HANG_TIMEOUT, "no dropped line was counted");
    }
    flood.verify(mesh).await?;

    let read = async {
        loop {
            let mut lines = BufReader::new(listener.accept().await?.0).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                if line == "/resumed x" {
                    return anyhow::Ok(());
                }
            }
        }
    };
    let send = async {
        let (probe, mut ticks) =
            (probe("/resumed", 1)?, ticker(std::time::Duration::from_millis(200)));
        loop {
            ticks.tick().await;
            probe.verify(mesh).await?;
        }
    };
    let resumed = async {
        tokio::select! { result = read => result, result = send => result }
    };
    tokio::time::timeout(HANG_TIMEOUT, resumed).await.context("the logs did not resume")??;
    remove(lab, &policy).await
}

/// Health checks pass although they far exceed the rate limit of their service.
pub(super) async fn check_beyond_limit(mesh: &Mesh) -> Result<()> {
    const CHECKS: u64 = 5;

    let lab = &mesh.lab;
    let target = |name: &str| json!({"kind": "MeshService", "name": name});
    let limit = json!({"local": {"http": {"requestRate": {"num": 1, "interval": "1h"}}}});
    let mut policies =
        vec![json!({"type": "MeshRateLimit", "spec": {"rules": [{"default": limit}]}})];
    let probes =
        [("admin", "http", json!({"path": "/"})), ("rpc", "grpc", json!({"serviceName": "rpc"}))];
    for (service, protocol, probe) in &probes {
        let check = json!({"interval": "1s", "noTrafficInterval": "1s", *protocol: probe});
        let to = json!([{"targetRef": target(service), "default": check}]);
        let spec = json!({"targetRef": target("web"), "to": to});
        policies.push(json!({"type": "MeshHealthCheck", "name": service, "spec": spec}));
    }
    lab.apply(&manifests(&policies)).await?;

    let admin = lab.envoy_admin("web")?;
    let successes = async |service: &str| {
        let path = format!("/stats?filter=^cluster.{service}.health_check.success$");
        let body = admin.get(&path).await?.body;
        anyhow::Ok(body.rsplit(' ').next().unwrap_or_default().trim().parse::<u64>()?)
    };
    let checked = probes.iter().map(async |(service, ..)| {
        let before = successes(service).await?;
        eventually(&format!("the checks of {service} keep passing"), || async {
            ensure!(successes(service).await? >= before + CHECKS, "too few have passed");
            Ok(())
        })
        .await
    });
    let result = futures::future::try_join_all(checked).await;
    result.and(remove(lab, &policies).await)
}

async fn dropped_lines(lab: &Lab) -> Result<f64> {
    let samples = lab.metrics("web").await?.into_iter();
    let dropped =
        samples.filter(|(name, _)| name.contains("access_log") && name.contains("dropped"));
    Ok(dropped.map(|(_, count)| count).sum())
}
