//! A guided tour of a two-zone mesh. Each step prints its commands and measurements, and checks
//! the result. See `docs/guides/labs.md`.

mod failures;
mod kubernetes;
mod policies;
mod report;
mod state;

use std::path::Path;
use std::time::Instant;

use higuma_e2e::*;
use tokio::signal::unix::{SignalKind, signal};

use crate::report::{Steps, measure, print};

const USAGE: &str = "usage: demo [--keep | --compose | --kubernetes [CONTEXT ADDRESS]]
  --keep        leave the lab running in .lab
  --compose     run in Docker Compose instead of on loopback addresses (requires root)
  --kubernetes  run the Kubernetes demo in a new cluster (requires root), or in the cluster of a
                kubectl context whose pods reach this machine at ADDRESS";

const GUI: &str = "http://127.77.0.1:5681/gui/";

#[tokio::main]
async fn main() -> Result<()> {
    let mode = std::env::args().skip(1).collect::<Vec<_>>().join(" ");
    match Vec::from_iter(mode.split(' '))[..] {
        ["--kubernetes"] => return kubernetes::main(None).await,
        ["--kubernetes", context, address] => {
            return kubernetes::main(Some((context, address))).await;
        }
        _ => {}
    }
    let topology = Topology::demo(3).manifests(&[]);
    let lab = match mode.as_str() {
        "" => Lab::temporary(topology, Loopback::unique()?).await?,
        "--keep" => {
            let dir = Path::new(".lab");
            ensure!(!dir.exists(), ".lab already exists: remove it with `higuma lab down`");
            Lab::create(topology, Loopback::fixed(77), dir).await?
        }
        "--compose" => {
            print("Building the images and creating the containers...");
            let topology = topology.ingress("west");
            Lab::temporary(topology.clone(), Compose::new(&topology)?).await?
        }
        _ => bail!(USAGE),
    };
    let mut terminate = signal(SignalKind::terminate())?;
    let completed = tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => false,
        _ = terminate.recv() => false,
        result = run(&lab, mode == "--compose") => result.map(|()| true)?,
    };
    if !completed {
        lab.destroy()?;
        std::process::exit(130);
    }
    if mode == "--keep" {
        return keep(lab);
    }
    print(format!("To explore the mesh yourself, run `KEEP=1 make demo` and open {GUI}."));
    lab.finish()
}

async fn run(lab: &Lab, in_compose: bool) -> Result<()> {
    print(
        "This demo runs a service mesh with real Envoy proxies, then injects failures under load.

    global      3 control plane nodes
    zone east   1 control plane node, zone ingress, web, backend v1
    zone west   3 control plane nodes, zone ingress, billing, backend v2",
    );
    if !in_compose {
        let address = lab.local("global-1", port::REST)?.address;
        print(format!("\nFollow it in the GUI, once step 1 is done: http://{address}/gui/"));
    }
    let (start, mut steps) = (Instant::now(), Steps::new(11));
    steps.run("Start the control planes", policies::start(lab)).await?;
    steps.run("Create a mesh", policies::create_mesh(lab)).await?;
    let call = async {
        policies::call_across_zones(lab).await?;
        if in_compose {
            return Ok(None);
        }
        report::note("Open TCP, WebSocket and gRPC connections from both zones, for step 10.");
        Streams::start(lab, "west", &state::ZONES).await.map(Some)
    };
    let streams = steps.run("Call a service in another zone", call).await?;
    steps.run("Split traffic", policies::split_traffic(lab)).await?;
    steps.run("Route to a canary by header", policies::route_by_header(lab)).await?;
    steps.run("Lose the global leader", failures::lose_global_leader(lab)).await?;
    steps.run("Lose a zone's leader", failures::lose_zone_leader(lab)).await?;
    steps.run("Lose the entire global control plane", failures::lose_global(lab)).await?;
    steps.run("Restart the global control plane", failures::restart_global(lab)).await?;
    match streams {
        Some(streams) => steps.run("Check long-lived connections", close(lab, streams)).await?,
        None => steps.run("Partition a zone", failures::partition_zone(lab)).await?,
    }
    steps.run("Revoke a permission", policies::revoke_permission(lab)).await?;
    print(format!("\nAll steps passed in {:.0?}.", start.elapsed()));
    Ok(())
}

async fn close(lab: &Lab, streams: Streams) -> Result<()> {
    report::note("Wait out Envoy's drain time. The connections from step 3 must stay open.");
    streams.finish().await?;
    measure("TCP, WebSocket and gRPC connections", "all still open");
    lab.stop("echo-east,echo-west").await
}

fn keep(lab: Lab) -> Result<()> {
    let binary = binary()?;
    print(format!(
        "\nThe lab is still running. Open {GUI}, or try:

    export PATH={}:$PATH HIGUMA_SERVER=127.77.0.1,127.77.0.2,127.77.0.3
    higuma inspect dataplanes
    higuma diagnose web billing
    curl http://{}/call/billing
    higuma lab status
    higuma lab down",
        binary.parent().unwrap_or(&binary).display(),
        lab.local("web", port::APP)?.address,
    ));
    lab.detach();
    Ok(())
}
