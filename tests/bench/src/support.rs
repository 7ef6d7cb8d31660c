//! Helpers shared by the benchmarks.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use higuma_lab::{HANG_TIMEOUT, Lab, Settings, Signal};
use reqwest::{Method, RequestBuilder, Response};
use serde_json::{Value, json};
use tonic::transport::{Certificate, ClientTlsConfig};

pub(crate) const GLOBALS: [&str; 3] = ["global-1", "global-2", "global-3"];
pub(crate) const BENCH_MESH: &str = "type: Mesh\nname: bench";

/// Returns settings that disable TLS between global nodes.
pub(crate) fn plaintext() -> Settings {
    Settings::new().without("--tls-ca --tls-cert --tls-key --cluster-name")
}

/// Returns a client configuration that trusts the lab's CA.
pub(crate) fn client_tls(lab: &Lab) -> Result<ClientTlsConfig> {
    let ca = std::fs::read(lab.dir().join("pki/ca.pem"))?;
    Ok(ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca)))
}

/// Retries `check` until it succeeds. The lab's own polling is too coarse for timing.
pub(crate) async fn poll<T>(
    interval_ms: u64,
    condition: &str,
    mut check: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let deadline = tokio::time::Instant::now() + HANG_TIMEOUT;
    let context = || format!("timed out waiting until {condition}");
    let mut last = anyhow::anyhow!("no response");
    loop {
        match tokio::time::timeout_at(deadline, check()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => last = error,
            Err(_) => {}
        }
        if !deadline.elapsed().is_zero() {
            return Err(last.context(context()));
        }
        if interval_ms > 0 {
            tokio::time::sleep(Duration::from_millis(interval_ms)).await;
        }
    }
}

/// Returns the item with the median key.
pub(crate) fn median<T>(mut items: Vec<T>, key: impl Fn(&T) -> f64) -> Option<T> {
    items.sort_by(|a, b| key(a).total_cmp(&key(b)));
    let middle = items.len() / 2;
    items.into_iter().nth(middle)
}

/// Applies resources to a control plane, without waiting for proxies.
pub(crate) async fn apply(lab: &Lab, cluster: &str, resources: &[Value]) -> Result<()> {
    for chunk in resources.chunks(128) {
        let documents: String = chunk.iter().map(|resource| format!("---\n{resource}\n")).collect();
        lab.cli_at(cluster, "apply --yes -f - --api-timeout 60s").stdin(&documents).ok().await?;
    }
    Ok(())
}

pub(crate) async fn metric(lab: &Lab, node: &str, name: &str) -> Result<f64> {
    lab.metrics(node).await?.remove(name).with_context(|| format!("metric {name} not found"))
}

/// Waits until all members of `cluster` (`global` or a zone) are healthy.
pub(crate) async fn wait_healthy(lab: &Lab, cluster: &str) -> Result<()> {
    lab.cli_at(cluster, "cluster status --wait 100s").ok().await.map(drop)
}

/// Kills the leader of `cluster` repeatedly and returns the times until `recover` completes.
/// `recover` receives the round number and the surviving nodes.
pub(crate) async fn failovers(
    lab: &Lab,
    cluster: &str,
    kills: u16,
    recover: impl AsyncFn(u16, &[String]) -> Result<()>,
) -> Result<Vec<Duration>> {
    let mut times = Vec::new();
    for round in 1..=kills {
        crate::report::progress(format!("leader kill {round} of {kills}"));
        wait_healthy(lab, cluster).await?;
        let leader = lab.leader(cluster).await?;
        let names = lab.nodes(cluster)?.into_iter().map(|node| node.name);
        let survivors: Vec<_> = names.filter(|name| *name != leader).collect();
        let started = Instant::now();
        lab.signal(&leader, Signal::KILL)?;
        recover(round, &survivors).await?;
        times.push(started.elapsed());
        lab.wait_exit(&leader).await?;
        lab.start(&leader).await?;
        let applied = async |node| metric(lab, node, "higuma_store_raft_applied_index").await;
        let successor = lab.leader(cluster).await?;
        let target = applied(&successor).await?;
        poll(20, "the killed node catches up", async || {
            ensure!(applied(&leader).await? >= target, "{leader} is behind");
            Ok(())
        })
        .await?;
    }
    Ok(times)
}

/// Returns a TrafficPermission from one service to another.
pub(crate) fn permission(mesh: &str, name: &str, source: &str, destination: &str) -> Value {
    json!({
        "type": "TrafficPermission", "mesh": mesh, "name": name,
        "sources": [{"match": {"kuma.io/service": source}}],
        "destinations": [{"match": {"kuma.io/service": destination}}],
    })
}

/// A pooled client for one node's REST API.
pub(crate) struct Api {
    client: reqwest::Client,
    base: String,
}

impl Api {
    pub(crate) fn new(lab: &Lab, node: &str) -> Result<Self> {
        // The API is plaintext, so skip loading the system's root certificates.
        let client = reqwest::Client::builder().tls_certs_only([]).no_proxy().timeout(HANG_TIMEOUT);
        Ok(Self { client: client.build()?, base: format!("http://{}", lab.rest(node)?.address) })
    }

    /// Returns a client for each of the three global nodes.
    pub(crate) fn globals(lab: &Lab) -> Result<Vec<Self>> {
        GLOBALS.iter().map(|node| Self::new(lab, node)).collect()
    }

    /// Prepares a request to the URL of `resource`.
    pub(crate) fn request(&self, method: Method, resource: &Value) -> RequestBuilder {
        let [kind, mesh, name] =
            ["type", "mesh", "name"].map(|key| resource[key].as_str().unwrap_or_default());
        let path = match kind {
            "Mesh" => name.to_owned(),
            "TrafficPermission" => format!("{mesh}/traffic-permissions/{name}"),
            "MeshRetry" | "MeshLoadBalancingStrategy" => {
                format!("{mesh}/{}ies/{name}", kind.to_lowercase().trim_end_matches('y'))
            }
            "MeshTLS" | "MeshProxyPatch" => format!("{mesh}/{}es/{name}", kind.to_lowercase()),
            _ => format!("{mesh}/{}s/{name}", kind.to_lowercase()),
        };
        self.client.request(method, format!("{}/meshes/{path}", self.base))
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Value> {
        Ok(send(self.client.get(format!("{}{path}", self.base))).await?.json().await?)
    }

    pub(crate) fn post(&self, path: &str) -> RequestBuilder {
        self.client.post(format!("{}{path}", self.base))
    }

    /// Writes a resource and returns the committed version.
    pub(crate) async fn put(&self, resource: &Value) -> Result<u64> {
        let response = send(self.request(Method::PUT, resource).json(resource)).await?;
        let version = response.headers().get("x-higuma-version").context("no version header")?;
        Ok(version.to_str()?.parse()?)
    }
}

/// Sends a request. An error status yields a [`reqwest::Error`] with the body as context.
pub(crate) async fn send(request: RequestBuilder) -> Result<Response> {
    let response = request.send().await?;
    match response.error_for_status_ref() {
        Ok(_) => Ok(response),
        Err(error) => Err(error).context(response.text().await?),
    }
}
