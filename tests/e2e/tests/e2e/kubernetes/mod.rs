//! Higuma on a real Kubernetes cluster.

mod access;
mod copies;
mod joining;
mod long;
mod pod_security;
mod resources;
mod webhooks;
mod workloads;

use higuma_e2e::kubernetes::{Cluster, MESH};
use higuma_e2e::*;
use tokio::sync::Mutex;

/// A cluster keeps two cores busy, and is named after the process.
static ONE_CLUSTER: Mutex<()> = Mutex::const_new(());

/// Runs `higuma` in the control plane's pod.
const HIGUMA: &str = "kubectl -n kuma-system exec -i higuma-control-plane-0 -- higuma";

const OPTIONAL_VALUES: &str = include_str!("../../../testdata/chart-values.yaml");

async fn with_cluster(test: impl AsyncFnOnce(&Cluster) -> Result<()>) -> Result<()> {
    let _guard = ONE_CLUSTER.lock().await;
    let cluster = Cluster::start().await?;
    cluster.explain(test(&cluster).await).await
}

#[tokio::test]
async fn standalone_zone_runs_workloads() -> Result<()> {
    require!(Kubernetes, Binary("curl"));
    with_cluster(async |cluster| {
        pod_security::install(cluster).await?;
        cluster.wait_for("kubectl get mesh default", "True").await?;
        joining::check_without_mtls(cluster).await?;
        cluster.apply("mesh.yaml", MESH).await?;
        cluster.namespace("shop").await?;
        pod_security::check(cluster).await?;
        joining::check(cluster).await?;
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
async fn demo_moves_a_service_from_a_vm_to_pods() -> Result<()> {
    require!(Kubernetes, Binary("curl"));
    let _guard = ONE_CLUSTER.lock().await;
    let output =
        command(env!("CARGO_BIN_EXE_demo")).args(["--kubernetes"]).into_command()?.output().await?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.success() && text.contains("[6/6]"), "{text}");
    Ok(())
}
