//! The control plane of one zone, a process of its own.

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
const START_LIMIT: Duration = Duration::from_secs(60);

pub(crate) struct Zone {
    command: Command,
    process: Child,
    rest: reqwest::Client,
    pki: PathBuf,
}

impl Zone {
    /// With an empty folder, and a mesh with mTLS in which everybody may call everybody.
    pub(crate) async fn start(higuma: &Path, folder: &Path) -> anyhow::Result<Self> {
        let pki = folder.join("pki");
        let made = Command::new(higuma)
            .args(["generate", "cluster-tls", "--cluster-name", "bench", "--out"])
            .arg(&pki)
            .args(["--zones", &format!("east={ADDRESS}")])
            .output()
            .with_context(|| format!("cannot run {}", higuma.display()))?;
        anyhow::ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        let log = File::create(folder.join("zone.log"))?;
        let mut command = Command::new(higuma);
        command
            .args(["remote", "run", "--zone", "east", "--bind", &ADDRESS.to_string()])
            .args(["--dataplane-auth", "required", "--state-quota", "4GiB", "--data-dir"])
            .arg(folder.join("data"))
            .arg("--tls-ca")
            .arg(pki.join("ca.pem"))
            .arg("--tls-cert")
            .arg(pki.join("zone-east.pem"))
            .arg("--tls-key")
            .arg(pki.join("zone-east-key.pem"))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let process = command.spawn().context("cannot start the control plane")?;
        let mut zone = Self { command, process, rest: reqwest::Client::new(), pki };
        zone.ready().await?;
        let everybody = json!([{"match": {"kuma.io/service": "*"}}]);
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
            "sources": everybody, "destinations": everybody}),
        )
        .await?;
        Ok(zone)
    }

    async fn ready(&mut self) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let answer = self.rest.get(format!("http://{ADDRESS}:5680/ready")).send().await;
            if answer.is_ok_and(|answer| answer.status().is_success()) {
                return Ok(());
            }
            if let Some(status) = self.process.try_wait()? {
                bail!("the control plane ended ({status}); its log is zone.log");
            }
            anyhow::ensure!(began.elapsed() < START_LIMIT, "the control plane is not ready");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// SIGKILL, and a start from what is on the disk. Returns when the new process was started.
    pub(crate) fn restart(&mut self) -> anyhow::Result<Instant> {
        self.process.kill()?;
        self.process.wait()?;
        let began = Instant::now();
        self.process = self.command.spawn().context("cannot start the control plane again")?;
        Ok(began)
    }

    pub(crate) fn proxies(&self) -> SocketAddr {
        (ADDRESS, 5678).into()
    }

    /// One dataplane token, for all proxies of the mesh.
    pub(crate) async fn token(&self) -> anyhow::Result<AsciiMetadataValue> {
        let url = format!("http://{ADDRESS}:5681/tokens/dataplane");
        let answer = self.rest.post(url).json(&json!({"mesh": MESH})).send().await?;
        let token = answer.error_for_status()?.text().await?;
        Ok(format!("Bearer {token}").parse()?)
    }

    pub(crate) fn tls(&self) -> anyhow::Result<ClientTlsConfig> {
        let ca = std::fs::read(self.pki.join("ca.pem"))?;
        Ok(ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca)))
    }

    /// Writes a resource of the mesh, or the mesh.
    pub(crate) async fn put(&self, path: &str, document: &Value) -> anyhow::Result<()> {
        let url = url(path, document);
        let answer = self.rest.put(url).json(document).send().await?;
        let status = answer.status();
        anyhow::ensure!(status.is_success(), "{status}: {}", answer.text().await?);
        Ok(())
    }

    pub(crate) async fn delete(&self, path: &str, document: &Value) -> anyhow::Result<()> {
        let answer = self.rest.delete(url(path, document)).send().await?;
        let status = answer.status();
        anyhow::ensure!(status.is_success(), "{status}: {}", answer.text().await?);
        Ok(())
    }

    /// The time that the process had a processor since its start.
    pub(crate) fn processor_time(&self) -> anyhow::Result<Duration> {
        process::processor_time(self.process.id())
    }

    /// What it has in memory, in bytes.
    pub(crate) fn memory(&self) -> anyhow::Result<u64> {
        process::memory(self.process.id())
    }
}

impl Drop for Zone {
    fn drop(&mut self) {
        // Nothing is kept of what it wrote.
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
