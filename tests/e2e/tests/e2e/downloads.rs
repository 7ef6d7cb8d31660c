//! The ends of responses and their connections, also for clients that read more slowly than the proxies forward.

use std::time::Duration;

use higuma_e2e::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::support::wait_eq;

const BODY_BYTES: usize = 16 << 20;

/// Makes the server's proxy drain a connection after its last response.
const SHORT_IDLE_TIMEOUT: &str = "
type: MeshTimeout
name: idle
spec: {rules: [{default: {idleTimeout: 1s}}]}
";

/// Otherwise the caller's proxy gives up on a drained connection soon after the server's would.
const LONG_PING_TIMEOUT: &str = "
type: MeshProxyPatch
name: pings
spec:
  default:
    appendModifications:
    - cluster:
        operation: Patch
        match: {name: api}
        jsonPatches:
        - op: replace
          path: /typedExtensionProtocolOptions/envoy.extensions.upstreams.http.v3.HttpProtocolOptions\
                /explicitHttpConfig/http2ProtocolOptions/connectionKeepalive/timeout
          value: 600s
";

/// Reads up to the end of a message's headers.
async fn skip_headers(stream: &mut TcpStream) -> Result<()> {
    let mut headers = Vec::new();
    while !headers.ends_with(b"\r\n\r\n") {
        headers.push(stream.read_u8().await?);
    }
    Ok(())
}

async fn serve_download(listener: TcpListener) -> Result<()> {
    let (mut stream, _) = listener.accept().await?;
    skip_headers(&mut stream).await?;

    let headers = format!("HTTP/1.1 200 OK\r\ncontent-length: {BODY_BYTES}\r\n\r\n");
    stream.write_all(headers.as_bytes()).await?;
    stream.write_all(&vec![0; BODY_BYTES]).await?;
    Ok(())
}

async fn active_requests(lab: &Lab, node: &str, cluster: &str) -> Result<u64> {
    let stats = lab.envoy_stats(node, &format!("^cluster.{cluster}.upstream_rq_active$")).await?;
    Ok(stats.values().sum())
}

/// Starts a download, and reads its end only after `pause`, while the caller's proxy holds it.
async fn pause_before_the_end(policies: &[&str], pause: Duration) -> Result<()> {
    let topology = Topology::new()
        .zone("east", 1)
        .manifests(&[&[MTLS_MESH, ALLOW_ALL], policies].concat())
        .workload("east", Workload::new("web").upstream("api"))
        .workload("east", Workload::new("api").without_app());
    let lab = Lab::loopback(topology).await?;
    let mut application = JoinSet::new();
    application.spawn(serve_download(lab.local("api", port::APP)?.listen()?));
    wait_eq("the endpoints", 1, async || {
        Ok(lab.envoy_stats("web", "^cluster.api.membership_healthy$").await?.values().sum::<u64>())
    })
    .await?;

    let mut client = lab.upstream("web", "api")?.connect().await?;
    client.write_all(b"GET / HTTP/1.1\r\nhost: api\r\n\r\n").await?;
    skip_headers(&mut client).await?;

    // Reads only until the server's proxy has sent everything.
    let mut chunk = vec![0; 64 << 10];
    let mut remaining = BODY_BYTES;
    let is_sending = async || {
        let stats = lab.envoy_stats("api", "^http.localhost_.*downstream_rq_active$").await?;
        let pending = lab.envoy_stats("api", "^http2.pending_send_bytes$").await?;
        anyhow::Ok(stats.values().chain(pending.values()).any(|value| *value > 0))
    };
    while is_sending().await? {
        remaining -= client.read_exact(&mut chunk).await?;
    }

    consistently(pause, "the caller's proxy holds the end of the response", || async {
        ensure!(active_requests(&lab, "web", "api").await? == 1);
        Ok(())
    })
    .await?;
    client.read_exact(&mut vec![0; remaining]).await?;
    lab.finish()
}

#[tokio::test]
async fn paused_download_outlasts_the_drain_of_its_connection() -> Result<()> {
    /// Longer than the idle timeout, Envoy's default drain timeout and its delayed close, and than the default pings allow.
    const PAUSE: Duration = Duration::from_secs(13);

    pause_before_the_end(&[SHORT_IDLE_TIMEOUT, LONG_PING_TIMEOUT], PAUSE).await
}

#[tokio::test]
async fn paused_download_outlasts_the_age_limit_of_its_connection() -> Result<()> {
    /// Longer than that limit and the timeout of a ping together.
    const PAUSE: Duration = Duration::from_secs(45);

    pause_before_the_end(&[], PAUSE).await
}

/// Answers `/close` with `Connection: close`, and other paths without it.
async fn serve_connection_headers(listener: TcpListener) -> Result<()> {
    loop {
        let (mut stream, _) = listener.accept().await?;
        let mut method_and_path = [0; "GET /close".len()];
        // The agent's probes send nothing.
        if stream.read_exact(&mut method_and_path).await.is_err() {
            continue;
        }
        skip_headers(&mut stream).await?;

        let header = if method_and_path.ends_with(b"close") { "connection: close\r\n" } else { "" };
        let response = format!("HTTP/1.1 200 OK\r\n{header}content-length: 0\r\n\r\n");
        stream.write_all(response.as_bytes()).await?;
    }
}

#[tokio::test]
async fn application_can_ask_a_client_without_a_proxy_to_reconnect() -> Result<()> {
    let mesh = format!("{MTLS_MESH}    mode: PERMISSIVE");
    let topology = Topology::new().zone("east", 1).manifests(&[&mesh, ALLOW_ALL]);
    let lab = Lab::loopback(topology.workload("east", Workload::new("api").without_app())).await?;
    let mut application = JoinSet::new();
    application.spawn(serve_connection_headers(lab.local("api", port::APP)?.listen()?));

    let inbound = lab.endpoint("api", "api", port::INBOUND)?;
    for (path, closes) in [("/other", false), ("/close", true)] {
        wait_eq(&format!("whether {path} closes the connection"), closes, async || {
            Ok(inbound.get(path).await?.ok()?.headers.contains_key("connection"))
        })
        .await?;
    }
    lab.finish()
}
