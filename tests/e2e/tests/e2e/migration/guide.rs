//! Runs the commands of `docs/guides/migrate-from-kuma.md` under load.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use higuma_e2e::*;
use tokio::process::Child;

use super::{TOKEN_IDS, kuma_token};
use crate::support::assert_contains;

const GUIDE: &str = include_str!("../../../../../docs/guides/migrate-from-kuma.md");
const ZONES: [&str; 2] = ["east", "west"];
/// `web` may call `api` over HTTP, and `db` over TCP in another zone. `guest` may call neither.
const SERVICES: [&str; 4] = ["api", "db", "web", "guest"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Kuma,
    Higuma,
}

/// A running proxy, and the calls of its application.
struct Instance {
    name: String,
    proxy: Child,
    load: Option<Load>,
}

struct Migration {
    lab: Lab,
    kuma: FakeKuma,
    /// The `sh` blocks that have not run yet.
    unused: RefCell<BTreeSet<&'static str>>,
}

fn blocks(language: &str) -> impl Iterator<Item = &'static str> {
    GUIDE.split("```").skip(1).step_by(2).filter_map(move |block| block.strip_prefix(language))
}

fn zone_of(service: &str) -> &'static str {
    if service == "db" { "west" } else { "east" }
}

fn topology() -> Topology {
    let mut topology = Topology::new().globals(1).zone("east", 3).zone("west", 1).ingress("west");
    for (service, side) in SERVICES.into_iter().flat_map(|it| [(it, "kuma"), (it, "higuma")]) {
        let workload = Workload::new(&format!("{service}-{side}")).service(service).mesh("shop");
        let workload = match service {
            "api" => workload,
            "db" => workload.tag("kuma.io/protocol", "tcp"),
            "web" => workload.tag("team", "shop").upstream("api").upstream("db"),
            _ => workload.upstream("api").upstream("db"),
        };
        topology = topology.workload(zone_of(service), workload).spare();
    }
    topology.manifests(&[])
}

impl Migration {
    async fn new() -> Result<Self> {
        let lab = Lab::loopback(topology()).await?;
        // Kuma's users get the token of an ingress from the global.
        let issue = || lab.cli("generate zone-token --zone west --valid-for 1h").ok();
        lab.write(
            "proxies/ingress-west.token",
            &eventually("west is connected", issue).await?.stdout,
        )?;
        lab.restart("ingress-west").await?;
        lab.start("app").await?;
        let kuma = FakeKuma::start(&lab, &ZONES).await?;
        for cluster in ["global", "east", "west"] {
            let nodes = lab.nodes(cluster)?.into_iter().filter(|node| node.id().is_some());
            let servers = nodes.map(|node| Ok(lab.rest(&node.name)?.address.to_string()));
            let servers = servers.collect::<Result<Vec<_>>>()?.join(",");
            lab.cli_on("*", &format!("config set-context {cluster} --server {servers}"))
                .ok()
                .await?;
        }
        let token = kuma_token(&lab, TOKEN_IDS[0]).await?;
        for service in SERVICES {
            lab.write(&format!("proxies/{service}-higuma.token"), &token)?;
        }
        std::fs::create_dir(lab.dir().join("bin"))?;
        std::os::unix::fs::symlink(binary()?, lab.dir().join("bin/higuma"))?;
        for name in ["kuma-dp", "kumactl"] {
            lab.write(
                &format!("bin/{name}"),
                &format!("#!/bin/sh\nexec python3 \"$KUMA_DIR/fake.py\" {name} \"$@\""),
            )?;
        }
        lab.exec("*", "chmod").args(["+x", "bin/kuma-dp", "bin/kumactl"]).ok().await?;
        Ok(Self { lab, kuma, unused: RefCell::new(blocks("sh\n").collect()) })
    }

    /// Prepares the first block that contains `text`, with the variables of `zone`.
    fn block(&self, text: &str, zone: &str) -> Result<Exec> {
        let block = blocks("sh\n").find(|block| block.contains(text)).context(text.to_owned())?;
        self.unused.borrow_mut().remove(block);
        let (dir, path) = (self.lab.dir(), std::env::var("PATH")?);
        // A block of one command replaces the shell, so that it receives signals.
        let exec =
            if block.lines().count() == 1 && !block.starts_with("kill") { "exec " } else { "" };
        let script = format!("cd proxies; {exec}{block}");
        Ok(self
            .lab
            .exec("*", "bash")
            .args(["-eo", "pipefail", "-c", &script])
            .env("PATH", format!("{}/bin:{path}", dir.display()))
            .env("HOME", dir)
            .env("XDG_CONFIG_HOME", dir)
            .env("KUMA_DIR", dir.join("kuma"))
            .env("HIGUMA_KUMA_TOKEN_FILE", dir.join("kuma/admin.token"))
            .env("HIGUMA_KUMA_CA_FILE", dir.join("kuma/https.pem"))
            .env("KUMA_GLOBAL", self.kuma.url("global")?)
            .env("KUMA_ZONE", self.kuma.url(zone)?)
            .env("ZONE", zone)
            .env("MESH", "shop"))
    }

    async fn in_each_zone(&self, text: &str) -> Result<()> {
        for zone in ZONES {
            self.block(text, zone)?.ok().await?;
        }
        Ok(())
    }

    /// Starts the proxy of a service on one side, and then the calls of a client.
    async fn start(&self, service: &str, side: Side) -> Result<Instance> {
        let (lab, zone) = (&self.lab, zone_of(service));
        let name = format!("{service}-{}", if side == Side::Kuma { "kuma" } else { "higuma" });
        let replicas = lab.nodes(zone)?.into_iter().filter(|node| node.id().is_some());
        let replicas =
            replicas.map(|node| Ok(format!("{}:{}", lab.address(&node.name)?, port::ADS)));
        let diagnostics = lab.local(&name, port::DIAGNOSTICS)?;
        let command = self
            .block(if side == Side::Kuma { "kuma-dp run" } else { "higuma dp run" }, zone)?
            .env("NAME", &name)
            .env("CP", replicas.collect::<Result<Vec<_>>>()?.join(","))
            .env("CA", "../pki/ca.pem")
            .env("HIGUMA_DIAGNOSTICS", diagnostics.address.to_string())
            .env("HIGUMA_CONCURRENCY", "1")
            .env("HIGUMA_DRAIN_TIME", "1s");
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(lab.dir().join(format!("logs/{name}-dp.log")))?;
        let proxy = command.into_command()?.stderr(log).spawn()?;
        match side {
            Side::Kuma => {
                wait_for_ok(self.kuma.api(zone)?, &format!("/meshes/shop/dataplanes/{name}"))
                    .await?
            }
            Side::Higuma => wait_for_ok(&diagnostics, "/ready").await?,
        };
        let mut load = None;
        if matches!(service, "web" | "guest") {
            let load = load.insert(Load::start(lab, &[(&name, "api")])?);
            load.add_connections(lab, &name, "db")?;
        }
        Ok(Instance { name, proxy, load })
    }

    /// Ends the calls of an instance, and checks their results.
    async fn check(instance: &mut Instance) -> Result<()> {
        let Some(load) = instance.load.take() else { return Ok(()) };
        if instance.name.starts_with("web") {
            return load.finish().await.map(drop);
        }
        let LoadReport { responses, failures } = load.stop().await;
        ensure!(responses.is_empty(), "forbidden calls succeeded: {responses:?}");
        let mut http = failures.iter().filter(|failure| failure.contains(" to api ")).peekable();
        ensure!(http.peek().is_some(), "no forbidden call was made");
        http.try_for_each(|failure| {
            ensure!(failure.contains("HTTP 403"), "{failure}");
            Ok(())
        })
    }

    /// Moves services to a side, and returns the status while they run on both.
    async fn move_to(
        &self,
        side: Side,
        services: &[&'static str],
        running: &mut Running,
    ) -> Result<Output> {
        let (old, status) = self.start_on(side, services, running).await?;
        self.stop(old, running)
            .await
            .with_context(|| format!("moving {services:?} to {side:?}"))?;
        Ok(status)
    }

    /// Starts new instances, and returns those that they replace and the status.
    async fn start_on(
        &self,
        side: Side,
        services: &[&'static str],
        running: &mut Running,
    ) -> Result<(Vec<Instance>, Output)> {
        let mut old = Vec::new();
        for service in services {
            old.extend(running.insert(service, self.start(service, side).await?));
        }
        let (text, mut status) =
            (if side == Side::Kuma { "$MESH/mirror" } else { "$MESH/$NAME" }, None);
        for service in services {
            let command = self.block(text, zone_of(service))?.env("NAME", &running[service].name);
            status = Some(command.ok().await?);
        }
        Ok((old, status.context("no service was moved")?))
    }

    /// Stops instances, and checks that `web` then reaches both of its upstreams.
    async fn stop(&self, mut old: Vec<Instance>, running: &Running) -> Result<()> {
        for instance in &mut old {
            Self::check(instance).await?;
            let pid = instance.proxy.id().context("the proxy has exited")?;
            self.block("kill -TERM", "east")?.env("PID", pid.to_string()).ok().await?;
        }
        for mut instance in old {
            let exit = tokio::time::timeout(HANG_TIMEOUT, instance.proxy.wait()).await??;
            ensure!(exit.success(), "{} exited with {exit}", instance.name);
        }
        reaches_upstreams(running).await
    }
}

type Running = BTreeMap<&'static str, Instance>;

async fn reaches_upstreams(running: &Running) -> Result<()> {
    let load = running["web"].load.as_ref().context("web makes no calls")?;
    for server in ["api", "db"] {
        load.wait_for(&running["web"].name, &running[server].name, 20).await?;
    }
    load.check()
}

/// Runs the steps before the first move, with an abort in between.
async fn prepare(migration: &Migration) -> Result<Running> {
    let mut running = Running::new();
    for service in SERVICES {
        if service == "web" {
            // Kuma takes a moment to publish the servers' endpoints.
            for (file, server) in [("east-api", "api-kuma"), ("ingress-west-db", "db-kuma")] {
                let address = migration.lab.address(server)?.to_string();
                let published = || async {
                    let text =
                        crate::support::read(&migration.lab, format!("kuma/eds-{file}.json"))?;
                    ensure!(text.contains(&address), "{text}");
                    Ok(())
                };
                eventually("Kuma publishes an endpoint", published).await?;
            }
        }
        running.insert(service, migration.start(service, Side::Kuma).await?);
    }
    let check = migration.block("migrate check", "east")?.ok().await?;
    assert_contains(&check.stdout, "MeshTrafficPermission to-db in mesh shop");
    migration.block("migrate start", "east")?.exits(1).await?.assert_stderr("exists only in Kuma");
    migration.block("kumactl export", "east")?.ok().await?;
    migration.block("--keep-tokens", "east")?.ok().await?;
    migration.in_each_zone("--zone \"$ZONE\"").await?;

    let dataplanes = async || {
        Ok::<_, anyhow::Error>(migration.kuma.api("global")?.get("/dataplanes").await?.body)
    };
    let before = dataplanes().await?;
    migration.in_each_zone("migrate start").await?;
    migration.in_each_zone("migrate abort").await?;
    assert_eq!(dataplanes().await?, before);
    migration.in_each_zone("migrate start").await?;
    Ok(running)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guide_moves_a_mesh_without_a_failed_request() -> Result<()> {
    require!(Binary("bash"), Binary("openssl"), Binary("python3"));
    let migration = Migration::new().await?;
    let (lab, running) = (&migration.lab, &mut prepare(&migration).await?);
    migration
        .block("migrate finish", "west")?
        .exits(1)
        .await?
        .assert_stderr("Kuma still has 4 proxies");

    // This order makes every client call every server on both sides.
    let status = migration.move_to(Side::Higuma, &["api"], running).await?;
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    for line in blocks("text\n").flat_map(str::lines) {
        assert_contains(&words(&status.stdout), &words(line.trim_end_matches("...")));
    }
    migration.move_to(Side::Higuma, &["web", "guest"], running).await?;
    migration.move_to(Side::Higuma, &["db"], running).await?;

    // The old instance leaves while the zone has no leader.
    let (old, _) = migration.start_on(Side::Kuma, &["api"], running).await?;
    let leader = lab.leader("east").await?;
    lab.kill(&leader).await?;
    migration.stop(old, running).await?;
    lab.start(&leader).await?;
    migration.move_to(Side::Kuma, &["web", "guest"], running).await?;
    migration.move_to(Side::Kuma, &["db"], running).await?;
    migration.move_to(Side::Higuma, &SERVICES, running).await?;

    migration.in_each_zone("migrate finish").await?;
    assert_eq!(migration.kuma.api("global")?.get("/dataplanes").await?.json()?["total"], 0);
    migration.block("set_ca", "east")?.ok().await?;
    migration.block("delete secret", "east")?.ok().await?;
    for instance in running.values() {
        migration
            .block("generate dataplane-token", "east")?
            .env("NAME", &instance.name)
            .ok()
            .await?;
    }
    migration.block("delete-key", "east")?.ok().await?;
    lab.cli("wait --timeout 100s").ok().await?;
    let backends = &lab.cli("get mesh shop").json().await?["mtls"]["backends"];
    assert_eq!(*backends, json!([{"name": "higuma-1", "type": "builtin"}]));

    reaches_upstreams(running).await?;
    for instance in running.values_mut() {
        Migration::check(instance).await?;
    }
    assert_eq!(*migration.unused.borrow(), BTreeSet::new(), "blocks that did not run");
    migration.lab.finish()
}
