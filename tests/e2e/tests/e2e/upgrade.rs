//! A rolling upgrade of every process, during which no request fails and no write is lost.
//!
//! `HIGUMA_OLD` is the absolute path of the old binary; `make rolling-upgrade` builds it. Set
//! `REPLICAS=3` to replicate zone `west`, if the old binary supports that.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use higuma_e2e::*;

const GLOBALS: [&str; 3] = ["global-1", "global-2", "global-3"];
const ZONES: [&str; 2] = ["east", "west"];
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// A write may have to wait for an election, but no longer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Upgrading a zone from an earlier cluster version is documented to close long-lived connections.
const STABLE_CONNECTIONS_VERSION: u64 = 9;

mod long {
    use super::*;

    #[tokio::test]
    async fn globals_first() -> Result<()> {
        run(async |upgrade| {
            upgrade.with_streams(upgrade.globals()).await?;
            upgrade.zones().await
        })
        .await
    }

    #[tokio::test]
    async fn zones_first() -> Result<()> {
        run(async |upgrade| {
            upgrade.zones().await?;
            upgrade.with_streams(upgrade.globals()).await
        })
        .await
    }
}

async fn run(steps: impl AsyncFnOnce(&mut Upgrade<'_>) -> Result<()>) -> Result<()> {
    require!(Binary("openssl"));
    let old = std::env::var_os("HIGUMA_OLD").filter(|path| !path.is_empty()).map(PathBuf::from);
    let old = old.context("HIGUMA_OLD is not set: run `make rolling-upgrade`")?;
    let lab = start_old_lab(&old).await?;
    let old_version = cluster_version(&lab).await?;
    let loads = vec![start_load(&lab, "web").await?, start_load(&lab, "billing").await?];
    let mut upgrade = Upgrade { lab: &lab, old, old_version, loads, changes: Cell::new(0) };

    let done = Cell::new(false);
    let writers = try_join_all((0..GLOBALS.len()).map(|index| write_counter(&lab, index, &done)));
    tokio::try_join!(writers, async {
        steps(&mut upgrade).await?;
        upgrade.with_streams(upgrade.require_tokens()).await?;
        assert_ne!(zone_ca(&lab, "backend-v1").await?, zone_ca(&lab, "backend-v2").await?);
        done.set(true);
        Ok(())
    })?;
    try_join_all(upgrade.loads.into_iter().map(|(_, load)| load.finish())).await?;
    lab.finish()
}

/// Starts the old binary without proxy tokens, which it may predate. Each zone has two ingresses.
async fn start_old_lab(old: &Path) -> Result<Lab> {
    let replicas = std::env::var("REPLICAS").map_or(Ok(1), |value| value.parse())?;
    let no_tokens = Settings::new().without("--token-key --dataplane-token-file --zone-token-file");
    let topology = Topology::demo(replicas)
        .ingress("east")
        .ingress("west")
        .configure("*", no_tokens.binary(old).env("HIGUMA_DATAPLANE_AUTH", "optional"));
    let lab = Lab::temporary(topology, Loopback::unique()?).await?;

    // The new binary must accept certificates that the old one issued.
    let generate = "generate cluster-tls --cluster-name lab --out old-pki";
    let mut generate = lab.exec("global", old).args(generate.split(' '));
    for node in lab.nodes("global,remote")? {
        let address = lab.address(&node.name)?;
        generate = generate.args([match &node.zone {
            Some(zone) => format!("--zones={zone}={address}"),
            None => format!("--nodes={}={address}", node.id().context("no node ID")?),
        }]);
    }
    generate.ok().await?;
    lab.exec("global", "sh").args(["-c", "mv old-pki/* pki"]).ok().await?;

    lab.up().await?;
    lab.start("billing-2").await?;
    // Adds the echo proxies now, so that they are upgraded with the others.
    drop(Streams::start(&lab, "west", &ZONES).await?);
    for ingress in lab.nodes("ingress")? {
        wait_for_ingress_traffic(&lab, &ingress.name).await?;
    }
    Ok(lab)
}

async fn start_load(lab: &Lab, client: &str) -> Result<(String, Load)> {
    let routes: Vec<_> = DEMO_ROUTES.into_iter().filter(|route| route.0 == client).collect();
    wait_for_routes(lab, &routes).await?;
    Ok((client.into(), Load::start(lab, &routes.repeat(2))?))
}

struct Upgrade<'a> {
    lab: &'a Lab,
    old: PathBuf,
    old_version: u64,
    /// Each client workload and its load.
    loads: Vec<(String, Load)>,
    changes: Cell<u32>,
}

impl Upgrade<'_> {
    /// Keeps long-lived connections open during a step that restarts no proxy.
    async fn with_streams(&self, step: impl Future<Output = Result<()>>) -> Result<()> {
        let streams = Streams::start(self.lab, "west", &ZONES).await?;
        step.await?;
        streams.finish().await
    }

    /// Upgrades the global nodes, and rolls the first one back once along the way.
    async fn globals(&self) -> Result<()> {
        let (lab, old, new) = (self.lab, &self.old, &binary()?);
        for (id, binary) in [(1, new), (1, old), (1, new), (2, new), (3, new)] {
            ensure!(cluster_version(lab).await? == self.old_version);
            self.replace_global(id, binary).await?;
        }
        let members = members(lab).await?;
        let newest = members.iter().map(|member| member["supports"]["newest"].as_u64()).min();
        let newest = newest.flatten().context("a member reports no supported version")?;
        eventually("the cluster version is the newest", || async {
            ensure!(cluster_version(lab).await? == newest);
            Ok(())
        })
        .await?;
        if newest > self.old_version {
            let rollback = replace(lab, "global-1", Settings::new().binary(old)).await;
            ensure!(rollback.is_err(), "the old binary must refuse to start");
            ensure!(lab.wait_exit("global-1").await? == Some(1));
            self.replace_global(1, new).await?;
        }
        Ok(())
    }

    async fn replace_global(&self, id: u64, binary: &Path) -> Result<()> {
        replace(self.lab, &format!("global-{id}"), Settings::new().binary(binary)).await?;
        eventually(&format!("global-{id} catches up"), || async {
            let members = members(self.lab).await?;
            ensure!(members.iter().any(|m| m["id"] == id && m["lag"] == 0), "{members:?}");
            Ok(())
        })
        .await?;
        self.propagate_change().await
    }

    /// Upgrades the control plane of `east` before its proxies, and that of `west` after them.
    async fn zones(&mut self) -> Result<()> {
        self.zone_control_plane("east").await?;
        wait_for_token_warning(self.lab, "east", true).await?;
        self.lab.configure("ingress,proxy", Settings::new().binary(binary()?))?;
        for zone in ZONES {
            for Process { name, node, role, .. } in self.lab.processes(zone)? {
                let token = format!("proxies/{}.token", node.name);
                let with_token = |flag| Settings::new().flag(flag, &token);
                if role == Role::Ingress {
                    replace(self.lab, &name, with_token("--zone-token-file")).await?;
                    wait_for_ingress_traffic(self.lab, &name).await?;
                } else if role == Role::Proxy {
                    self.replace_proxy(&node.name, with_token("--dataplane-token-file")).await?;
                }
            }
        }
        self.zone_control_plane("west").await
    }

    async fn zone_control_plane(&self, zone: &str) -> Result<()> {
        let new = Settings::new().binary(binary()?).flag("--token-key", "lab=pki/public-key.pem");
        let step = self.replace_replicas(zone, new);
        if self.old_version < STABLE_CONNECTIONS_VERSION {
            return step.await;
        }
        self.with_streams(step).await
    }

    async fn replace_replicas(&self, selector: &str, settings: Settings) -> Result<()> {
        for replica in self.lab.nodes(selector)?.iter().filter(|node| node.id().is_some()) {
            replace(self.lab, &replica.name, settings.clone()).await?;
            self.propagate_change().await?;
        }
        Ok(())
    }

    /// Restarts a workload's proxy. Its own requests pause, because nothing else can carry them.
    async fn replace_proxy(&mut self, workload: &str, settings: Settings) -> Result<()> {
        let own_load = self.loads.iter().position(|(client, _)| client == workload);
        if let Some(index) = own_load {
            self.loads.remove(index).1.finish().await?;
        }
        replace(self.lab, &format!("{workload}-dp"), settings).await?;
        if let Some(index) = own_load {
            self.loads.insert(index, start_load(self.lab, workload).await?);
        }
        if DEMO_ROUTES.iter().any(|(_, service)| workload.starts_with(service)) {
            let (client, load) = &self.loads[0];
            load.wait_for(client, workload, 20).await?;
        }
        Ok(())
    }

    async fn require_tokens(&self) -> Result<()> {
        wait_for_token_warning(self.lab, "global", false).await?;
        let required = Settings::new().env("HIGUMA_DATAPLANE_AUTH", "required");
        self.replace_replicas("remote", required).await
    }

    /// Checks that a policy change reaches every Envoy. The old binary may predate `apply --wait`.
    async fn propagate_change(&self) -> Result<()> {
        let change = self.changes.replace(self.changes.get() + 1);
        let policy = format!("{ALLOW_ALL}labels: {{change: '{change}'}}\n");
        let stdout = self.lab.cli("apply -f -").stdin(&policy).ok().await?.stdout;
        let (_, suffix) = stdout.rsplit_once("version ").with_context(|| stdout.clone())?;
        let digits: String = suffix.chars().take_while(char::is_ascii_digit).collect();
        let version: u64 = digits.parse().with_context(|| stdout.clone())?;
        eventually(&format!("every Envoy runs version {version}"), || async {
            let mut views = Vec::new();
            for node in GLOBALS {
                views.push(self.lab.rest(node)?.get("/_progress").await?.json()?);
            }
            for zone in ZONES {
                let reports = views.iter().filter_map(|view| view["zones"].get(zone));
                let latest = reports.min_by_key(|report| report["ageMs"].as_u64());
                let current = latest.and_then(|report| report["version"].as_u64());
                ensure!(current >= Some(version), "{zone}: {latest:?}");
            }
            Ok(())
        })
        .await
    }
}

async fn replace(lab: &Lab, process: &str, settings: Settings) -> Result<()> {
    lab.configure(process, settings)?;
    lab.restart(process).await
}

async fn cluster_version(lab: &Lab) -> Result<u64> {
    let status = lab.cli("inspect cluster").json().await?;
    status["clusterVersion"].as_u64().with_context(|| format!("no version in {status}"))
}

async fn members(lab: &Lab) -> Result<Vec<Value>> {
    Ok(serde_json::from_value(lab.cli("inspect cluster").json().await?["members"].take())?)
}

async fn wait_for_token_warning(lab: &Lab, cluster: &str, expected: bool) -> Result<()> {
    eventually(&format!("{cluster} reports proxies without a token: {expected}"), || async {
        let table = lab.cli_at(cluster, "inspect dataplanes").ok().await?.stdout;
        ensure!(table.contains("no token") == expected, "{table}");
        Ok(())
    })
    .await
}

async fn wait_for_ingress_traffic(lab: &Lab, ingress: &str) -> Result<()> {
    eventually(&format!("{ingress} carries traffic"), || async {
        wait_for_routes(lab, &DEMO_ROUTES).await?;
        let stats = lab.envoy_stats(ingress, "listener.*downstream_cx_total").await?;
        ensure!(stats.iter().any(|(name, count)| !name.contains("admin") && *count > 0));
        Ok(())
    })
    .await
}

/// Waits until a zone CA has issued the workload's certificate, and returns that CA's ID.
async fn zone_ca(lab: &Lab, workload: &str) -> Result<String> {
    let inbound = format!("{}:{}", lab.address(workload)?, port::INBOUND);
    eventually(&format!("{workload} has a certificate from a zone CA"), || async {
        let client = lab.exec(workload, "openssl").args(["s_client", "-connect", &inbound]);
        let stdout = client.run().await?.stdout;
        let issuer = stdout.lines().find(|line| line.starts_with("issuer=")).unwrap_or_default();
        // The name of the mesh's root CA has no ID.
        let (_, id) = issuer.rsplit_once("default ca-1 ").unwrap_or_default();
        ensure!(id.len() == 16 && u64::from_str_radix(id, 16).is_ok(), "{issuer}");
        Ok(id.to_owned())
    })
    .await
}

/// Increments a label until `done`, failing over between nodes, then reads it from every node.
async fn write_counter(lab: &Lab, mut node: usize, done: &Cell<bool>) -> Result<()> {
    let (name, mut ticks, mut count) = (format!("writer-{node}"), ticker(WRITE_INTERVAL), 0);
    let (path, mut last_success) = (format!("/meshes/{name}"), Instant::now());
    let labels = loop {
        ticks.tick().await;
        let labels = json!({"count": count.to_string()});
        let request = hyper::Request::put(&path)
            .header("content-type", "application/json")
            .header("idempotency-key", format!("{name}-{count}"))
            .body(json!({"type": "Mesh", "name": name, "labels": labels}).to_string())?;
        let result = async { lab.rest(GLOBALS[node])?.http().await?.send(request).await }.await;
        ensure!(last_success.elapsed() < WRITE_TIMEOUT, "{name} timed out: {result:?}");
        match result.as_ref().map(|response| response.status) {
            Ok(200 | 201) if done.get() => break labels,
            Ok(200 | 201) => (count, last_success) = (count + 1, Instant::now()),
            Ok(503) | Err(_) => node = (node + 1) % GLOBALS.len(),
            Ok(_) => bail!("{name} failed: {result:?}"),
        }
    };
    for node in GLOBALS {
        let mesh = lab.rest(node)?.get(&path).await?.json()?;
        ensure!(mesh["labels"] == labels, "{node} lost write {count}: {mesh}");
    }
    Ok(())
}
