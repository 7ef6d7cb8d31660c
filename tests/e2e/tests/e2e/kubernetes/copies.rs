//! Pods that are created from the injected pod of the Deployment `web` in `shop`.

use higuma_e2e::kubernetes::{Cluster, IMAGE};
use higuma_e2e::*;

const ORIGINAL: &str = "$(kubectl -n shop get pods -l app=web -o name)";

/// The copy has neither the labels nor the annotations of its original.
pub(super) async fn check_debug_copy(cluster: &Cluster) -> Result<()> {
    let flags = "--copy-to copy --profile restricted --keep-readiness";
    cluster
        .run(&format!("kubectl -n shop debug {ORIGINAL} {flags} --container app --image {IMAGE}"))
        .await?;
    cluster.run("kubectl -n shop label pod copy role=client").await?;

    check_identity(cluster, "shop").await
}

/// Restores the pod into a namespace without injection.
pub(super) async fn check_restored_pod(cluster: &Cluster) -> Result<()> {
    let mut pod: Value =
        cluster.run(&format!("kubectl -n shop get {ORIGINAL} -o json")).await?.parse()?;
    pod["metadata"] = json!({
        "name": "copy",
        "labels": pod["metadata"]["labels"],
        "annotations": pod["metadata"]["annotations"],
    });

    cluster.run("kubectl create namespace restored").await?;
    cluster.write("copy.json", &pod.to_string())?;
    cluster.wait_for("kubectl -n restored create -f copy.json", "created").await?;

    check_identity(cluster, "restored").await
}

async fn check_identity(cluster: &Cluster, namespace: &str) -> Result<()> {
    let kubectl = format!("kubectl -n {namespace}");
    cluster.run(&format!("{kubectl} wait --for=condition=Ready --timeout=100s pod/copy")).await?;

    let call = format!("{kubectl} exec copy -c app -- timeout 10 wget -qO- api.shop/?headers");
    cluster.wait_for(&call, &format!("URI=kuma://k8s.kuma.io/namespace/{namespace}")).await?;

    cluster.run(&format!("{kubectl} delete pod copy --now")).await.map(drop)
}
