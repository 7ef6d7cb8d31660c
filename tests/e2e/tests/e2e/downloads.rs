//! Responses that a client reads more slowly than the proxies forward them.

use std::time::Duration;

use higuma_e2e::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::support::{mesh, wait_eq};

const BODY_BYTES: usize = 16 << 20;

/// Makes the server's proxy drain a connection sooner than its age would.
const SHORT_IDLE_TIMEOUT: &str = "
type: MeshTimeout
name: idle
spec: {rules: [{default: {idleTimeout: 1s}}]}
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

async fn sum(lab: &Lab, node: &str, filter: &str) -> Result<u64> {
    Ok(lab.envoy_stats(node, filter).await?.values().sum())
}

/// A mesh in which `api` serves one download to `web`.
struct Download {
    lab: Lab,
    _application: JoinSet<Result<()>>,
}

impl Download {
    async fn start(manifests: &[&str]) -> Result<Self> {
        let topology = Topology::new()
            .zone("east", 1)
            .manifests(manifests)
            .workload("east", Workload::new("web").upstream("api"))
            .workload("east", Workload::new("api").without_app());
        let lab = Lab::loopback(topology).await?;

        let mut application = JoinSet::new();
        application.spawn(serve_download(lab.local("api", port::APP)?.listen()?));
        wait_eq("the endpoints", 1, || sum(&lab, "web", "^cluster.api.membership_healthy$"))
            .await?;
        Ok(Self { lab, _application: application })
    }

    /// Reads only until the proxy of `node` has sent everything, and returns how many bytes remain.
    async fn read_until_sent(&self, client: &mut TcpStream, node: &str) -> Result<usize> {
        const WORK: &str =
            "^(http.(api|localhost_.*).downstream_rq_active|http2.pending_send_bytes)$";

        skip_headers(client).await?;
        let mut chunk = vec![0; 64 << 10];
        let mut remaining = BODY_BYTES;
        while sum(&self.lab, node, WORK).await? > 0 {
            remaining -= client.read_exact(&mut chunk).await?;
        }
        Ok(remaining)
    }
}

#[tokio::test]
async fn paused_download_outlasts_the_drain_of_its_connection() -> Result<()> {
    /// Longer than the idle timeout, plus either the interval and timeout of pings or Envoy's default drain timeout.
    const PAUSE: Duration = Duration::from_secs(13);

    let download = Download::start(&[MTLS_MESH, ALLOW_ALL, SHORT_IDLE_TIMEOUT]).await?;
    let lab = &download.lab;
    let mut client = lab.upstream("web", "api")?.connect().await?;
    client.write_all(b"GET / HTTP/1.1\r\nhost: api\r\n\r\n").await?;
    let remaining = download.read_until_sent(&mut client, "api").await?;

    consistently(PAUSE, "the caller's proxy holds the end of the response", || async {
        ensure!(sum(lab, "web", "^cluster.api.upstream_rq_active$").await? == 1);
        Ok(())
    })
    .await?;
    client.read_exact(&mut vec![0; remaining]).await?;
    download.lab.finish()
}

#[tokio::test]
async fn paused_download_is_complete_before_its_connection_closes() -> Result<()> {
    /// Longer than Envoy's delayed close.
    const PAUSE: Duration = Duration::from_secs(3);

    // The second client has no proxy.
    for node in ["web", "api"] {
        let download = Download::start(&[&mesh("default")]).await?;
        let lab = &download.lab;
        let proxy = match node {
            "web" => lab.upstream("web", "api")?,
            _ => lab.local("api", port::INBOUND)?,
        };
        let mut client = proxy.connect().await?;
        client.write_all(b"GET / HTTP/1.1\r\nhost: api\r\nconnection: close\r\n\r\n").await?;
        let remaining = download.read_until_sent(&mut client, node).await?;

        consistently(PAUSE, "the proxy does not give up", || async {
            ensure!(sum(lab, node, "downstream_cx_delayed_close_timeout$").await? == 0);
            Ok(())
        })
        .await?;
        assert_eq!(client.read_to_end(&mut Vec::new()).await?, remaining);
        download.lab.finish()?;
    }
    Ok(())
}
