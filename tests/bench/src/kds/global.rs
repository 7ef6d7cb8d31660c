//! A global of one node and the control plane of one zone, each a process of its own.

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
/// The zone that has a control plane of its own.
const REAL: &str = "real";
/// The zone that has three.
pub(crate) const TRIO: &str = "trio";
const START_LIMIT: Duration = Duration::from_secs(60);
/// Policies of one mesh.
const OF_A_MESH: usize = 99;
/// Writes that are under way at a time.
const WRITERS: usize = 32;

/// What a write was answered with, and when.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Written {
    pub(crate) version: u64,
    pub(crate) at: Instant,
}

/// A process that ends with this value.
pub(crate) struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // Nothing is kept of what it wrote.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) struct Global {
    pub(crate) higuma: PathBuf,
    pub(crate) folder: PathBuf,
    process: Process,
    pub(crate) rest: reqwest::Client,
}

impl Global {
    /// With certificates for so many zones beside the real one.
    pub(crate) async fn start(higuma: &Path, folder: &Path, zones: u16) -> anyhow::Result<Self> {
        let pki = folder.join("pki");
        let mut named: Vec<String> = (0..zones).map(|n| format!("{}=127.0.0.1", name(n))).collect();
        named.push(format!("{REAL}={REMOTE}"));
        named.extend(replicas::ADDRESSES.map(|address| format!("{TRIO}={address}")));
        let made = Command::new(higuma)
            .args(["generate", "cluster-tls", "--cluster-name", "bench", "--out"])
            .arg(&pki)
            .args(["--nodes", &format!("1={GLOBAL}"), "--zones", &named.join(",")])
            .output()
            .with_context(|| format!("cannot run {}", higuma.display()))?;
        anyhow::ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        let (address, members) = (GLOBAL.to_string(), format!("1={GLOBAL}:5684"));
        let own = ["--node-id=1", "--cluster-name=bench", "--state-quota=4GiB"];
        let flags = ["global", "run", "--bind", &address, "--members", &members];
        let flags = [&flags[..], &own].concat();
        let process = spawn(higuma, folder, ["node-1", "node-1"], &flags)?;
        let (higuma, folder) = (higuma.to_owned(), folder.to_owned());
        let mut global = Self { higuma, folder, process, rest: reqwest::Client::new() };
        ready(&global.rest, GLOBAL, &mut global.process).await?;
        Ok(global)
    }

    pub(crate) fn kds(&self) -> SocketAddr {
        (GLOBAL, 5685).into()
    }

    /// As which a simulated zone comes.
    pub(crate) fn tls(&self, zone: u16) -> anyhow::Result<ClientTlsConfig> {
        let read = |file: String| std::fs::read(self.folder.join("pki").join(file));
        let certificate = read(format!("zone-{}.pem", name(zone)))?;
        let identity =
            Identity::from_pem(certificate, read(format!("zone-{}-key.pem", name(zone)))?);
        let ca = Certificate::from_pem(read("ca.pem".to_owned())?);
        Ok(ClientTlsConfig::new().ca_certificate(ca).identity(identity))
    }

    /// Writes resources from one number up to another: meshes, each with its policies.
    pub(crate) async fn fill(&self, from: usize, to: usize) -> anyhow::Result<u64> {
        let each = OF_A_MESH + 1;
        let (meshes, policies) = (from..to).partition::<Vec<usize>, _>(|n| n % each == 0);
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

    /// Changes a policy: `value` is new.
    pub(crate) async fn change(&self, policy: usize, value: u64) -> anyhow::Result<Written> {
        let number = policy / OF_A_MESH * (OF_A_MESH + 1) + 1 + policy % OF_A_MESH;
        write(&self.rest, number, value).await
    }

    /// The time that the process had a processor since its start.
    pub(crate) fn processor_time(&self) -> anyhow::Result<Duration> {
        process::processor_time(self.process.0.id())
    }

    /// What it has in memory, in bytes.
    pub(crate) fn memory(&self) -> anyhow::Result<u64> {
        process::memory(self.process.0.id())
    }

    /// The control plane of a zone that follows this global.
    pub(crate) async fn remote(&self) -> anyhow::Result<Remote> {
        let (higuma, folder) = (self.higuma.clone(), self.folder.clone());
        let (global, rest) = (self.kds().to_string(), self.rest.clone());
        let mut remote = Remote { higuma, folder, global, process: None, rest };
        remote.start()?;
        if let Some(process) = &mut remote.process {
            ready(&remote.rest, REMOTE, process).await?;
        }
        Ok(remote)
    }
}

/// The name of a simulated zone.
pub(crate) fn name(zone: u16) -> String {
    format!("z{zone:03}")
}

pub(crate) struct Remote {
    higuma: PathBuf,
    folder: PathBuf,
    global: String,
    process: Option<Process>,
    rest: reqwest::Client,
}

impl Remote {
    /// Ends it if it runs (SIGKILL), and starts it from what is on its disk.
    pub(crate) fn start(&mut self) -> anyhow::Result<Instant> {
        drop(self.process.take());
        let address = REMOTE.to_string();
        let flags = ["remote", "run", "--zone", REAL, "--bind", &address, "--global", &self.global];
        let own = ["--state-quota=4GiB", "--dataplane-auth=none", "--allow-loopback-addresses"];
        let began = Instant::now();
        let names = ["zone-real", "zone-real"];
        self.process =
            Some(spawn(&self.higuma, &self.folder, names, &[&flags[..], &own].concat())?);
        Ok(began)
    }

    pub(crate) fn proxies(&self) -> SocketAddr {
        (REMOTE, 5678).into()
    }

    /// Where the zone has the first policy, under the name that it has there.
    pub(crate) async fn first(&self) -> anyhow::Result<String> {
        let list = format!("http://{REMOTE}:5681/meshes/m-0/traffic-permissions");
        let end = Instant::now() + START_LIMIT;
        while Instant::now() < end {
            let answer: Value = self.rest.get(&list).send().await?.json().await?;
            let mut names = answer["items"].as_array().into_iter().flatten();
            let mut names = names.by_ref().filter_map(|item| item["name"].as_str());
            if let Some(name) = names.find(|name| name.starts_with("p-1-")) {
                return Ok(format!("{list}/{name}?consistency=stale"));
            }
        }
        bail!("the zone does not get the first policy")
    }

    /// Waits until the zone has written a value of a policy.
    pub(crate) async fn has(&self, policy: &str, value: u64) -> anyhow::Result<Instant> {
        let wanted = Value::String(value.to_string());
        let end = Instant::now() + START_LIMIT;
        while Instant::now() < end {
            let answer: Value = self.rest.get(policy).send().await?.json().await?;
            if answer["labels"]["value"] == wanted {
                return Ok(Instant::now());
            }
        }
        bail!("the zone does not get what changes")
    }
}

async fn write(rest: &reqwest::Client, number: usize, value: u64) -> anyhow::Result<Written> {
    let (mesh, policy) = (format!("m-{}", number / (OF_A_MESH + 1)), number % (OF_A_MESH + 1));
    let (url, document) = match policy {
        0 => (format!("http://{GLOBAL}:5681/meshes/{mesh}"), json!({"type": "Mesh", "name": mesh})),
        policy => {
            let everybody = json!([{"match": {"kuma.io/service": "*"}}]);
            let name = format!("p-{policy}");
            let url = format!("http://{GLOBAL}:5681/meshes/{mesh}/traffic-permissions/{name}");
            let document = json!({"type": "TrafficPermission", "mesh": mesh, "name": name,
                "labels": {"value": value.to_string()}, "sources": everybody, "destinations": everybody});
            (url, document)
        }
    };
    let answer = rest.put(url).json(&document).send().await?;
    let at = Instant::now();
    let version =
        answer.headers().get("x-higuma-version").and_then(|v| v.to_str().ok()?.parse().ok());
    let status = answer.status();
    anyhow::ensure!(status.is_success(), "{status}: {}", answer.text().await?);
    Ok(Written { version: version.context("the answer names no version")?, at })
}

/// Starts a control plane under a name of its own, with the certificate of a holder.
pub(crate) fn spawn(
    higuma: &Path,
    folder: &Path,
    [name, holder]: [&str; 2],
    flags: &[&str],
) -> anyhow::Result<Process> {
    let pki = folder.join("pki");
    let log = File::create(folder.join(format!("{name}.log")))?;
    let process = Command::new(higuma)
        .args(flags)
        .arg("--data-dir")
        .arg(folder.join(name))
        .arg("--tls-ca")
        .arg(pki.join("ca.pem"))
        .arg("--tls-cert")
        .arg(pki.join(format!("{holder}.pem")))
        .arg("--tls-key")
        .arg(pki.join(format!("{holder}-key.pem")))
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn();
    Ok(Process(process.with_context(|| format!("cannot start {name}"))?))
}

pub(crate) async fn ready(
    rest: &reqwest::Client,
    at: Ipv4Addr,
    process: &mut Process,
) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let is_ready = rest.get(format!("http://{at}:5680/ready")).send().await;
        let serves = rest.get(format!("http://{at}:5681/")).send().await;
        if serves.is_ok() && is_ready.is_ok_and(|answer| answer.status().is_success()) {
            return Ok(());
        }
        if let Some(status) = process.0.try_wait()? {
            bail!("the control plane at {at} ended ({status})");
        }
        anyhow::ensure!(began.elapsed() < START_LIMIT, "the control plane at {at} is not ready");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
