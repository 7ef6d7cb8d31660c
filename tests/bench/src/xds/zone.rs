//! A zone control plane, run as a child process.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use serde_json::{Value, json};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Certificate, ClientTlsConfig};

use crate::process;

pub(crate) const MESH: &str = "default";

const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 91, 0, 1);
const START_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Zone {
    command: Command,
    process: Child,
    rest: reqwest::Client,
    pki: PathBuf,
}

impl Zone {
    /// Starts an empty zone and creates an mTLS mesh that allows all traffic.
    pub(crate) async fn start(higuma: &Path, dir: &Path) -> anyhow::Result<Self> {
        let pki = dir.join("pki");
        let output = Command::new(higuma)
            .args(["generate", "cluster-tls", "--cluster-name", "bench", "--out"])
            .arg(&pki)
            .args(["--zones", &format!("east={ADDRESS}")])
            .output()
            .with_context(|| format!("failed to run {}", higuma.display()))?;
        anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let log = File::create(dir.join("zone.log"))?;
        let mut command = Command::new(higuma);
        command
            .args(["remote", "run", "--zone", "east", "--bind", &ADDRESS.to_string()])
            .args(["--dataplane-auth", "required", "--state-quota", "4GiB", "--data-dir"])
            .arg(dir.join("data"))
            .arg("--tls-ca")
            .arg(pki.join("ca.pem"))
            .arg("--tls-cert")
            .arg(pki.join("zone-east.pem"))
            .arg("--tls-key")
            .arg(pki.join("zone-east-key.pem"))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let process = command.spawn().context("failed to start the control plane")?;
        let mut zone = Self { command, process, rest: reqwest::Client::new(), pki };
        zone.ready().await?;
        let any_service = json!([{"match": {"kuma.io/service": "*"}}]);
        let backends = json!([{"name": "ca", "type": "builtin"}]);
        zone.put(
            "",
            &json!({"type": "Mesh", "name": MESH,
            "mtls": {"enabledBackend": "ca", "backends": backends}}),
        )
        .await?;
        zone.put(
            "traffic-permissions",
            &json!({"type": "TrafficPermission", "name": "all",
            "sources": any_service, "destinations": any_service}),
        )
        .await?;
        Ok(zone)
    }

    async fn ready(&mut self) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            let response = self.rest.get(format!("http://{ADDRESS}:5680/ready")).send().await;
            if response.is_ok_and(|response| response.status().is_success()) {
                return Ok(());
            }
            if let Some(status) = self.process.try_wait()? {
                bail!("the control plane exited ({status}); see zone.log");
            }
            anyhow::ensure!(started.elapsed() < START_TIMEOUT, "the control plane is not ready");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Kills the process and restarts it from its data directory. Returns the start time.
    pub(crate) fn restart(&mut self) -> anyhow::Result<Instant> {
        self.process.kill()?;
        self.process.wait()?;
        let started = Instant::now();
        self.process = self.command.spawn().context("failed to restart the control plane")?;
        Ok(started)
    }

    pub(crate) fn xds_address(&self) -> SocketAddr {
        (ADDRESS, 5678).into()
    }

    /// Issues one Dataplane token for all proxies in the mesh.
    pub(crate) async fn token(&self) -> anyhow::Result<AsciiMetadataValue> {
        let url = format!("http://{ADDRESS}:5681/tokens/dataplane");
        let response = self.rest.post(url).json(&json!({"mesh": MESH})).send().await?;
        let token = response.error_for_status()?.text().await?;
        Ok(format!("Bearer {token}").parse()?)
    }

    pub(crate) fn tls(&self) -> anyhow::Result<ClientTlsConfig> {
        let ca = std::fs::read(self.pki.join("ca.pem"))?;
        Ok(ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca)))
    }

    /// Writes a mesh-scoped resource, or the Mesh itself if `path` is empty.
    pub(crate) async fn put(&self, path: &str, document: &Value) -> anyhow::Result<()> {
        let url = url(path, document);
        let response = self.rest.put(url).json(document).send().await?;
        let status = response.status();
        anyhow::ensure!(status.is_success(), "{status}: {}", response.text().await?);
        Ok(())
    }

    pub(crate) async fn delete(&self, path: &str, document: &Value) -> anyhow::Result<()> {
        let response = self.rest.delete(url(path, document)).send().await?;
        let status = response.status();
        anyhow::ensure!(status.is_success(), "{status}: {}", response.text().await?);
        Ok(())
    }

    /// Returns the CPU time used so far.
    pub(crate) fn cpu_time(&self) -> anyhow::Result<Duration> {
        process::cpu_time(self.process.id())
    }

    /// Returns the resident memory in bytes.
    pub(crate) fn memory(&self) -> anyhow::Result<u64> {
        process::memory(self.process.id())
    }
}

impl Drop for Zone {
    fn drop(&mut self) {
        // The data is discarded, so no graceful shutdown is needed.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn url(path: &str, document: &Value) -> String {
    let name = document["name"].as_str().unwrap_or_default();
    match path {
        "" => format!("http://{ADDRESS}:5681/meshes/{name}"),
        path => format!("http://{ADDRESS}:5681/meshes/{MESH}/{path}/{name}"),
    }
}
