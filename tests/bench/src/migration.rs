//! Mirroring between a standalone zone and a fake Kuma.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use higuma_e2e::FakeKuma;
use higuma_lab::{Lab, Topology};
use serde_json::{Value, json};

use crate::process::{idle_cpu, memory};
use crate::report::{Report, percentile};
use crate::support::{Api, apply, poll};

/// Advances each change through the interval at which the zone polls.
const PHASE_STEP: Duration = Duration::from_millis(137);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of Dataplanes on each side
    #[arg(long, default_value = "2000")]
    dataplanes: u32,
    /// Number of changes in each direction
    #[arg(long, default_value = "15")]
    changes: u32,
}

fn dataplane(side: u8, index: u32, version: u32) -> Value {
    let tags = json!({"kuma.io/service": format!("service-{}", index % 200), "kuma.io/protocol": "http", "version": format!("v{version}")});
    let networking = json!({"address": format!("10.{side}.{}.{}", index / 250, index % 250 + 1), "inbound": [{"port": 8000, "tags": tags}]});
    let labels = json!({"higuma.io/starting": "false"});
    json!({"type": "Dataplane", "mesh": "shop", "name": format!("dp-{side}-{index}"), "labels": labels, "networking": networking})
}

pub(crate) async fn run(args: &Args, report: &mut Report) -> Result<()> {
    let lab = Lab::loopback(Topology::new().zone("east", 1).manifests(&[])).await?;
    let (kuma, api) = (FakeKuma::start(&lab, &["east"]).await?, Api::new(&lab, "east")?);
    let url = format!("http://{}", kuma.api("east")?.address);
    let path = |name: &str| format!("/meshes/shop/dataplanes/{name}");
    lab.cli(&format!("import {url} --yes")).ok().await?;
    for index in 0..args.dataplanes {
        kuma.send("east", "PUT", &path(&format!("dp-1-{index}")), &dataplane(1, index, 0)).await?;
    }
    apply(&lab, "east", &Vec::from_iter((0..args.dataplanes).map(|index| dataplane(2, index, 0))))
        .await?;
    let started = Instant::now();
    lab.cli(&format!("migrate start {url} --timeout 100s")).ok().await?;
    let initial = started.elapsed().as_secs_f64();

    let mut samples = [Vec::new(), Vec::new()];
    for version in 1..=args.changes {
        for (side, samples) in [1, 2].into_iter().zip(&mut samples) {
            tokio::time::sleep(PHASE_STEP * (version % 8)).await;
            let (started, changed) = (Instant::now(), dataplane(side, 0, version));
            let (other, mirror) = if side == 1 {
                kuma.send("east", "PUT", &path("dp-1-0"), &changed).await?;
                (lab.rest("east")?, path("mirror-of-kuma.dp-1-0"))
            } else {
                api.put(&changed).await?;
                (kuma.api("east")?.clone(), path("higuma-dp-2-0"))
            };
            let has_changed = async || {
                ensure!(other.get(&mirror).await?.body.contains(&format!("\"v{version}\"")), "old");
                Ok(())
            };
            poll(20, "the mirror changes", has_changed).await?;
            samples.push(started.elapsed());
        }
    }

    let writes = async || {
        anyhow::Ok([
            kuma.count("writes").await?,
            api.get("/_cluster").await?["version"].as_u64().unwrap_or(0),
        ])
    };
    let (before, pid) = (writes().await?, lab.pid("east")?);
    let (idle, after) = (idle_cpu(pid).await?, writes().await?);
    let rows = [
        ("`migrate start` until all are mirrored, s", initial, None),
        ("change in Kuma to its mirror, slowest, ms", percentile(&samples[0], 100), Some(2_000.0)),
        (
            "change in Higuma to its mirror, slowest, ms",
            percentile(&samples[1], 100),
            Some(2_000.0),
        ),
        ("idle for 20 s: writes to Kuma", (after[0] - before[0]) as f64, Some(0.0)),
        ("idle for 20 s: writes to the zone's store", (after[1] - before[1]) as f64, Some(0.0)),
        ("idle CPU, % of a core", idle, None),
        ("peak memory, MB", memory(pid, "VmHWM")? / 1e6, None),
    ];
    report.measurements(&format!("{} Dataplanes on each side", args.dataplanes), &rows);
    lab.finish()
}
