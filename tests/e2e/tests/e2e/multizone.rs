//! Traffic between zones.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use higuma_e2e::*;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::support::wait_eq;

#[tokio::test]
async fn route_change_preserves_cross_zone_traffic() -> Result<()> {
    let lab = Lab::loopback(Topology::demo(1)).await?;
    let load = Load::start(&lab, &[("web", "backend"), ("web", "billing")])?;
    let streams = Streams::start(&lab, "west", &["east", "west"]).await?;

    lab.apply(&manifest::route("backend", "version", &[("v2", 100)])).await?;
    load.wait_for("web", "backend-v2", 20).await?;
    for _ in 0..20 {
        assert_eq!(lab.upstream("web", "backend")?.get("/").await?.instance()?, "backend-v2");
    }

    streams.finish().await?;
    load.finish().await?;
    lab.finish()
}

#[tokio::test]
async fn traffic_survives_global_partition() -> Result<()> {
    require!(Namespaces);
    let lab = Lab::namespaces(Topology::demo(1)).await?;
    let load = Load::start(&lab, &[("web", "billing")])?;

    lab.partition("global", "*")?;
    // Exit codes 5 and 6 mean that the write was committed but did not reach every zone.
    let apply = lab.cli("apply -f - --wait=zones --timeout 3s");
    let output = apply.stdin(&manifest::permission("billing")).run().await?;
    assert!(matches!(output.code, Some(5 | 6)), "{output}");
    load.wait_for("web", "billing", 100).await?;
    lab.upstream("web", "backend")?.get("/").await?.ok()?;

    lab.heal()?;
    lab.cli("wait --timeout 100s").ok().await?;
    load.finish().await?;
    lab.finish()
}

/// The status with which [`serve_status`] does not respond.
const HANG: u16 = 0;

/// Answers every request as the instance `flaky`, with the current `status`.
async fn serve_status(listener: TcpListener, status: Arc<AtomicU16>) -> Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await?;
        let status = status.clone();
        connections.spawn(async move {
            let (reader, mut writer) = stream.into_split();
            let mut lines = BufReader::new(reader).lines();
            while let Some(line) = lines.next_line().await? {
                if line.is_empty() {
                    let status = status.load(Ordering::Relaxed);
                    if status == HANG {
                        continue;
                    }
                    let body = r#"{"instance": "flaky"}"#;
                    let length = body.len();
                    let response =
                        format!("HTTP/1.1 {status} -\r\ncontent-length: {length}\r\n\r\n{body}");
                    writer.write_all(response.as_bytes()).await?;
                }
            }
            anyhow::Ok(())
        });
    }
}

/// Returns a zone with the client `web`, and one whose service `api` has an instance `flaky` without an application.
fn with_flaky_instance(mut probe: Value) -> Topology {
    probe["timeout"] = json!("10s");
    let inbound = json!({
        "port": port::INBOUND, "serviceAddress": "$LOCAL", "servicePort": port::APP,
        "tags": {"kuma.io/service": "api", "kuma.io/protocol": "http"},
        "serviceProbe": probe,
    });
    let networking = json!({"address": "$ADDRESS", "inbound": [inbound]});
    let dataplane =
        json!({"type": "Dataplane", "mesh": "default", "name": "flaky", "networking": networking});
    Topology::new()
        .globals(1)
        .zone("east", 1)
        .zone("west", 1)
        .ingress("west")
        .workload("east", Workload::new("web").upstream("api"))
        .workload("west", Workload::new("api"))
        .workload("west", Workload::new("flaky").dataplane(dataplane).without_app())
}

#[tokio::test]
async fn instance_that_fails_its_http_probe_leaves_the_ingress() -> Result<()> {
    let lab = Lab::loopback(with_flaky_instance(json!({"http": {"path": "/health"}}))).await?;
    let status = Arc::new(AtomicU16::new(200));
    let mut server = JoinSet::new();
    server.spawn(serve_status(lab.local("flaky", port::APP)?.listen()?, status.clone()));
    let load = Load::start(&lab, &[("web", "api")])?;
    load.wait_for("web", "flaky", 1).await?;
    load.finish().await?;

    // The ingress balances connections, each of which carries 100 requests.
    status.store(503, Ordering::Relaxed);
    let api = lab.upstream("web", "api")?;
    eventually("only the healthy instance gets calls", || async {
        for _ in 0..400 {
            api.get("/").await?.ok()?;
        }
        Ok(())
    })
    .await?;

    status.store(200, Ordering::Relaxed);
    let load = Load::start(&lab, &[("web", "api")])?;
    load.wait_for("web", "flaky", 1).await?;
    load.finish().await?;
    lab.finish()
}

/// Answers gRPC health checks with the current `status`, in which 1 is `SERVING`.
async fn serve_grpc_health(listener: TcpListener, status: Arc<AtomicU16>) -> Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await?;
        let status = status.clone();
        // The request and the response are encoded like wrappers of a string and of a number.
        let check = tower::service_fn(move |request: tonic::Request<String>| {
            assert_eq!(request.get_ref(), "shop.Api");
            let status = u32::from(status.load(Ordering::Relaxed));
            std::future::ready(Ok(tonic::Response::new(status)))
        });
        let service = hyper::service::service_fn(move |request| {
            let check = check.clone();
            let mut grpc = tonic::server::Grpc::new(tonic_prost::ProstCodec::default());
            async move { anyhow::Ok(grpc.unary(check, request).await) }
        });
        let server = http2::Builder::new(TokioExecutor::new());
        connections.spawn(server.serve_connection(TokioIo::new(stream), service));
    }
}

#[tokio::test]
async fn instance_that_fails_its_grpc_probe_leaves_the_ingress() -> Result<()> {
    const SERVING: u16 = 1;
    const NOT_SERVING: u16 = 2;

    let lab = Lab::loopback(with_flaky_instance(json!({"grpc": {"service": "shop.Api"}}))).await?;
    let status = Arc::new(AtomicU16::new(SERVING));
    let mut server = JoinSet::new();
    server.spawn(serve_grpc_health(lab.local("flaky", port::APP)?.listen()?, status.clone()));

    check_leaves_and_returns(&lab, &status, NOT_SERVING).await?;
    lab.finish()
}

#[tokio::test]
async fn instance_that_fails_its_tcp_probe_leaves_the_ingress() -> Result<()> {
    let probe = json!({"tcp": {"send": "GET / HTTP/1.1\r\n\r\n", "receive": " 200 "}});
    let lab = Lab::loopback(with_flaky_instance(probe)).await?;
    let status = Arc::new(AtomicU16::new(200));
    let mut server = JoinSet::new();
    server.spawn(serve_status(lab.local("flaky", port::APP)?.listen()?, status.clone()));

    check_leaves_and_returns(&lab, &status, HANG).await?;
    lab.finish()
}

/// Checks that the ingress omits `flaky` only while its `status` is `failing`.
async fn check_leaves_and_returns(lab: &Lab, status: &AtomicU16, failing: u16) -> Result<()> {
    let ingress = lab.envoy_admin("ingress-west")?;
    let flaky = format!("{}:{}", lab.address("flaky")?, port::INBOUND);
    let is_endpoint = async || Ok(ingress.get("/clusters").await?.body.contains(&flaky));
    wait_eq("flaky is an endpoint", true, &is_endpoint).await?;

    let healthy = status.swap(failing, Ordering::Relaxed);
    wait_eq("flaky is an endpoint", false, &is_endpoint).await?;
    assert_eq!(lab.upstream("web", "api")?.get("/").await?.instance()?, "api");

    status.store(healthy, Ordering::Relaxed);
    wait_eq("flaky is an endpoint", true, &is_endpoint).await
}

#[tokio::test]
async fn caller_behind_an_ingress_leaves_an_instance_that_hangs() -> Result<()> {
    let lab = Lab::loopback(with_flaky_instance(json!({"http": {"path": "/health"}}))).await?;
    let status = Arc::new(AtomicU16::new(200));
    let mut server = JoinSet::new();
    server.spawn(serve_status(lab.local("flaky", port::APP)?.listen()?, status.clone()));

    // Otherwise the connection through the ingress would be replaced while the probe fails.
    let default = json!({"http": {"maxConnectionDuration": "1h"}, "idleTimeout": "1h"});
    let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": default}]});
    lab.apply(&json!({"type": "MeshTimeout", "name": "long", "spec": spec}).to_string()).await?;

    let api = lab.upstream("web", "api")?;
    eventually("the caller is connected to flaky", || async {
        for _ in 0..100 {
            if api.get("/").await?.instance()? == "flaky" {
                return Ok(());
            }
        }
        bail!("all calls went to the other instance")
    })
    .await?;

    status.store(HANG, Ordering::Relaxed);
    let admin = lab.envoy_admin("flaky")?;
    eventually("the proxy knows that its application hangs", || async {
        let routes = admin.get("/config_dump?resource=dynamic_route_configs").await?.body;
        ensure!(routes.contains("drainConnectionUponCompletion"), "it is still ready");
        Ok(())
    })
    .await?;
    assert_eq!(api.get("/").await?.instance()?, "api");
    lab.finish()
}

#[tokio::test]
async fn instance_whose_envoy_hangs_leaves_the_ingress() -> Result<()> {
    let topology = Topology::new()
        .globals(1)
        .zone("east", 1)
        .zone("west", 1)
        .ingress("west")
        .workload("east", Workload::new("web").upstream("api"))
        .workload("west", Workload::new("api"))
        .workload("west", Workload::new("api-2").service("api"));
    let lab = Lab::loopback(topology).await?;

    // Only the agent resumes.
    lab.pause("api-2-dp")?;
    lab.signal("api-2-dp", Signal::CONT)?;

    let inbound = (lab.address("api-2")?, port::INBOUND);
    let mut waiting = Vec::new();
    for _ in 0..16 {
        waiting.push(TcpStream::connect(inbound).await?);
    }
    lab.wait_for_log("api-2-dp", "Envoy accepts no connections").await?;

    let is_silent = async || {
        let dataplane = lab.cli_at("west", "get dataplane api-2 -o yaml").ok().await?;
        Ok(dataplane.stdout.contains("higuma.io/silent"))
    };
    wait_eq("api-2 is silent", true, &is_silent).await?;
    let api = lab.upstream("web", "api")?;
    let call = || async { api.get("/").await?.instance() };
    assert_eq!(eventually("the other instance responds", call).await?, "api");

    lab.resume("api-2-dp")?;
    wait_eq("api-2 is silent", false, &is_silent).await?;
    lab.finish()
}
