//! Higuma on a real Kubernetes cluster.

mod access;
mod copies;
mod joining;
mod long;
mod pod_security;
mod resources;
mod webhooks;
mod workloads;

use std::sync::LazyLock;
use std::time::Instant;

use higuma_e2e::kubernetes::{Cluster, MESH};
use higuma_e2e::*;
use tokio::sync::Mutex;

/// A cluster keeps two cores busy, and is named after the process.
static ONE_CLUSTER: Mutex<()> = Mutex::const_new(());

/// When this process began to start its first cluster.
static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Runs `higuma` in the control plane's pod.
const HIGUMA: &str = "kubectl -n kuma-system exec -i higuma-control-plane-0 -- higuma";

const OPTIONAL_VALUES: &str = include_str!("../../../testdata/chart-values.yaml");

async fn with_cluster(test: impl AsyncFnOnce(&Cluster) -> Result<()>) -> Result<()> {
    let _guard = ONE_CLUSTER.lock().await;
    LazyLock::force(&START);
    let mut cluster = Cluster::start().await?;
    cluster.trace = print_progress;
    cluster.explain(test(&cluster).await).await
}

/// Prints each finished command, so that a test that the runner terminates shows how far it got.
fn print_progress(script: &str, _output: &str) {
    let first_line = script.lines().next().unwrap_or_default();
    println!("{:>4} s  {first_line:.100}", START.elapsed().as_secs());
}

#[tokio::test]
async fn standalone_zone_runs_workloads() -> Result<()> {
    require!(Kubernetes, Binary("curl"));
    with_cluster(async |cluster| {
        pod_security::install(cluster).await?;
        cluster.wait_for("kubectl get mesh default", "True").await?;
        cluster.apply("mesh.yaml", MESH).await?;
        cluster.namespace("shop").await?;
        pod_security::check(cluster).await?;
        resources::check_rendering(cluster).await?;
        access::check(cluster).await?;
        resources::check_validation(cluster).await?;
        resources::check_denial_without_injectors(cluster).await?;
        resources::check_sources(cluster).await?;
        resources::check_tenants(cluster).await?;
        resources::create_unlistable_objects(cluster).await?;
        workloads::check(cluster).await?;
        resources::check_pending_mesh_deletion(cluster).await
    })
    .await
}

#[tokio::test]
async fn services_join_and_leave_the_mesh() -> Result<()> {
    require!(Kubernetes, Binary("curl"));
    with_cluster(joining::check).await
}

#[tokio::test]
async fn demo_moves_a_service_from_a_vm_to_pods() -> Result<()> {
    require!(Kubernetes, Binary("curl"));
    let _guard = ONE_CLUSTER.lock().await;
    let output =
        command(env!("CARGO_BIN_EXE_demo")).args(["--kubernetes"]).into_command()?.output().await?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.success() && text.contains("[6/6]"), "{text}");
    Ok(())
}
