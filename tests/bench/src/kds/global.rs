//! Child processes for a single-node global and one zone control plane.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

use crate::{process, replicas};

const GLOBAL: Ipv4Addr = Ipv4Addr::new(127, 92, 0, 1);
const REMOTE: Ipv4Addr = Ipv4Addr::new(127, 92, 1, 1);
/// The zone with one real control plane.
const REAL_ZONE: &str = "real";
/// The zone with three replicas.
pub(crate) const REPLICATED_ZONE: &str = "trio";
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLICIES_PER_MESH: usize = 99;
/// Number of concurrent writers.
const WRITERS: usize = 32;

/// The version and completion time of a write.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteAck {
    pub(crate) version: u64,
    pub(crate) at: Instant,
}

/// A child process that is killed on drop.
pub(crate) struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // The data is discarded, so no graceful shutdown is needed.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) struct Global {
    pub(crate) higuma: PathBuf,
    pub(crate) dir: PathBuf,
    process: Process,
    pub(crate) rest: reqwest::Client,
}

impl Global {
    /// Starts the global, with certificates for the real zones and `zones` simulated ones.
    pub(crate) async fn start(higuma: &Path, dir: &Path, zones: u16) -> anyhow::Result<Self> {
        let pki = dir.join("pki");
        let mut zone_args: Vec<String> =
            (0..zones).map(|n| format!("{}=127.0.0.1", name(n))).collect();
        zone_args.push(format!("{REAL_ZONE}={REMOTE}"));
        zone_args.extend(replicas::ADDRESSES.map(|address| format!("{REPLICATED_ZONE}={address}")));
        let output = Command::new(higuma)
            .args(["generate", "cluster-tls", "--cluster-name", "bench", "--out"])
            .arg(&pki)
            .args(["--nodes", &format!("1={GLOBAL}"), "--zones", &zone_args.join(",")])
            .output()
            .with_context(|| format!("failed to run {}", higuma.display()))?;
        anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let (address, members) = (GLOBAL.to_string(), format!("1={GLOBAL}:5684"));
        let extra = ["--node-id=1", "--cluster-name=bench", "--state-quota=4GiB"];
        let flags = ["global", "run", "--bind", &address, "--members", &members];
        let flags = [&flags[..], &extra].concat();
        let process = spawn(higuma, dir, ["node-1", "node-1"], &flags)?;
        let (higuma, dir) = (higuma.to_owned(), dir.to_owned());
        let mut global = Self { higuma, dir, process, rest: reqwest::Client::new() };
        ready(&global.rest, GLOBAL, &mut global.process).await?;
        Ok(global)
    }

    pub(crate) fn kds(&self) -> SocketAddr {
        (GLOBAL, 5685).into()
    }

    /// Returns the TLS configuration of a simulated zone.
    pub(crate) fn tls(&self, zone: u16) -> anyhow::Result<ClientTlsConfig> {
        let read = |file: String| std::fs::read(self.dir.join("pki").join(file));
        let certificate = read(format!("zone-{}.pem", name(zone)))?;
        let identity =
            Identity::from_pem(certificate, read(format!("zone-{}-key.pem", name(zone)))?);
        let ca = Certificate::from_pem(read("ca.pem".to_owned())?);
        Ok(ClientTlsConfig::new().ca_certificate(ca).identity(identity))
    }

    /// Writes the meshes and policies numbered `from..to`, and returns the last version.
    pub(crate) async fn fill(&self, from: usize, to: usize) -> anyhow::Result<u64> {
        let per_mesh = POLICIES_PER_MESH + 1;
        let (meshes, policies) = (from..to).partition::<Vec<usize>, _>(|n| n % per_mesh == 0);
        let mut last = 0;
        for numbers in [meshes, policies] {
            let mut writers = JoinSet::new();
            for slice in numbers.chunks(numbers.len().div_ceil(WRITERS).max(1)) {
                let (rest, slice) = (self.rest.clone(), slice.to_owned());
                writers.spawn(async move {
                    let mut last = 0;
                    for number in slice {
                        last = write(&rest, number, 0).await?.version;
                    }
                    anyhow::Ok(last)
                });
            }
            while let Some(written) = writers.join_next().await {
                last = last.max(written??);
            }
        }
        Ok(last)
    }

    /// Updates a policy. `value` must differ from its previous value.
    pub(crate) async fn change(&self, policy: usize, value: u64) -> anyhow::Result<WriteAck> {
        let number =
            policy / POLICIES_PER_MESH * (POLICIES_PER_MESH + 1) + 1 + policy % POLICIES_PER_MESH;
        write(&self.rest, number, value).await
    }

    /// Returns the CPU time used so far.
    pub(crate) fn cpu_time(&self) -> anyhow::Result<Duration> {
        process::cpu_time(self.process.0.id())
    }

    /// Returns the resident memory in bytes.
    pub(crate) fn memory(&self) -> anyhow::Result<u64> {
        process::memory(self.process.0.id())
    }

    /// Starts a zone control plane that syncs from this global.
    pub(crate) async fn remote(&self) -> anyhow::Result<Remote> {
        let (higuma, dir) = (self.higuma.clone(), self.dir.clone());
        let (global, rest) = (self.kds().to_string(), self.rest.clone());
        let mut remote = Remote { higuma, dir, global, process: None, rest };
        remote.start()?;
        if let Some(process) = &mut remote.process {
            ready(&remote.rest, REMOTE, process).await?;
        }
        Ok(remote)
    }
}

/// Returns the name of a simulated zone.
pub(crate) fn name(zone: u16) -> String {
    format!("z{zone:03}")
}

pub(crate) struct Remote {
    higuma: PathBuf,
    dir: PathBuf,
    global: String,
    process: Option<Process>,
    rest: reqwest::Client,
}

impl Remote {
    /// Kills the process if it is running, and starts it from its data directory.
    pub(crate) fn start(&mut self) -> anyhow::Result<Instant> {
        drop(self.process.take());
        let address = REMOTE.to_string();
        let flags =
            ["remote", "run", "--zone", REAL_ZONE, "--bind", &address, "--global", &self.global];
        let extra = ["--state-quota=4GiB", "--dataplane-auth=none", "--allow-loopback-addresses"];
        let started = Instant::now();
        let names = ["zone-real", "zone-real"];
        self.process = Some(spawn(&self.higuma, &self.dir, names, &[&flags[..], &extra].concat())?);
        Ok(started)
    }

    pub(crate) fn xds_address(&self) -> SocketAddr {
        (REMOTE, 5678).into()
    }

    /// Waits for the first policy to sync and returns its URL in the zone.
    pub(crate) async fn first_policy_url(&self) -> anyhow::Result<String> {
        let list = format!("http://{REMOTE}:5681/meshes/m-0/traffic-permissions");
        let deadline = Instant::now() + START_TIMEOUT;
        while Instant::now() < deadline {
            let response: Value = self.rest.get(&list).send().await?.json().await?;
            let mut names = response["items"].as_array().into_iter().flatten();
            let mut names = names.by_ref().filter_map(|item| item["name"].as_str());
            if let Some(name) = names.find(|name| name.starts_with("p-1-")) {
                return Ok(format!("{list}/{name}?consistency=stale"));
            }
        }
        bail!("timed out waiting for the first policy to sync")
    }

    /// Waits until the zone has stored `value` in the policy.
    pub(crate) async fn wait_for_value(&self, policy: &str, value: u64) -> anyhow::Result<Instant> {
        let expected = Value::String(value.to_string());
        let deadline = Instant::now() + START_TIMEOUT;
        while Instant::now() < deadline {
            let response: Value = self.rest.get(policy).send().await?.json().await?;
            if response["labels"]["value"] == expected {
                return Ok(Instant::now());
            }
        }
        bail!("timed out waiting for the change to sync")
    }
}

async fn write(rest: &reqwest::Client, number: usize, value: u64) -> anyhow::Result<WriteAck> {
    let (mesh, policy) =
        (format!("m-{}", number / (POLICIES_PER_MESH + 1)), number % (POLICIES_PER_MESH + 1));
    let (url, document) = match policy {
        0 => (format!("http://{GLOBAL}:5681/meshes/{mesh}"), json!({"type": "Mesh", "name": mesh})),
        policy => {
            let any_service = json!([{"match": {"kuma.io/service": "*"}}]);
            let name = format!("p-{policy}");
            let url = format!("http://{GLOBAL}:5681/meshes/{mesh}/traffic-permissions/{name}");
            let document = json!({"type": "TrafficPermission", "mesh": mesh, "name": name,
                "labels": {"value": value.to_string()}, "sources": any_service, "destinations": any_service});
            (url, document)
        }
    };
    let response = rest.put(url).json(&document).send().await?;
    let at = Instant::now();
    let version =
        response.headers().get("x-higuma-version").and_then(|v| v.to_str().ok()?.parse().ok());
    let status = response.status();
    anyhow::ensure!(status.is_success(), "{status}: {}", response.text().await?);
    Ok(WriteAck { version: version.context("response has no version header")?, at })
}

/// Starts the control plane `name` with the certificate of `identity`.
pub(crate) fn spawn(
    higuma: &Path,
    dir: &Path,
    [name, identity]: [&str; 2],
    flags: &[&str],
) -> anyhow::Result<Process> {
    let pki = dir.join("pki");
    let log = File::create(dir.join(format!("{name}.log")))?;
    let process = Command::new(higuma)
        .args(flags)
        .arg("--data-dir")
        .arg(dir.join(name))
        .arg("--tls-ca")
        .arg(pki.join("ca.pem"))
        .arg("--tls-cert")
        .arg(pki.join(format!("{identity}.pem")))
        .arg("--tls-key")
        .arg(pki.join(format!("{identity}-key.pem")))
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn();
    Ok(Process(process.with_context(|| format!("failed to start {name}"))?))
}

pub(crate) async fn ready(
    rest: &reqwest::Client,
    address: Ipv4Addr,
    process: &mut Process,
) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let is_ready = rest.get(format!("http://{address}:5680/ready")).send().await;
        let api = rest.get(format!("http://{address}:5681/")).send().await;
        if api.is_ok() && is_ready.is_ok_and(|response| response.status().is_success()) {
            return Ok(());
        }
        if let Some(status) = process.0.try_wait()? {
            bail!("the control plane at {address} exited ({status})");
        }
        anyhow::ensure!(
            started.elapsed() < START_TIMEOUT,
            "the control plane at {address} is not ready"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
