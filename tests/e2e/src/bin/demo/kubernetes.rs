//! A mesh of Kubernetes and a VM, in which a service moves to pods under load. See
//! `docs/guides/kubernetes.md`.

use higuma_e2e::kubernetes::{Cluster, GLOBAL, ZONE, service};
use higuma_e2e::*;
use tokio::signal::unix::{SignalKind, signal};

use crate::report::{Steps, measure, note, print, transcript};

const APPLICATIONS: &str = "higuma-demo";

const PERMISSION: &str = "\
apiVersion: kuma.io/v1alpha1
kind: MeshTrafficPermission
metadata: {name: billing, namespace: higuma-system}
spec:
  targetRef: {kind: MeshService, name: billing}
  from:
  - {targetRef: {kind: MeshService, name: web}, default: {action: Allow}}
  - {targetRef: {kind: MeshSubset, tags: {app: shop}}, default: {action: Allow}}
";

/// Returns a route that sends `percent` of billing's requests to pods.
fn route(percent: u8) -> String {
    let backend = |version, weight| json!({"kind": "MeshServiceSubset", "name": "billing", "tags": {"version": version}, "weight": weight});
    let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "default": {"backendRefs": [backend("vm", 100 - percent), backend("pod", percent)]}});
    let spec =
        json!({"to": [{"targetRef": {"kind": "MeshService", "name": "billing"}, "rules": [rule]}]});
    let metadata = json!({"name": "billing", "namespace": GLOBAL});
    json!({"apiVersion": "kuma.io/v1alpha1", "kind": "MeshHTTPRoute", "metadata": metadata, "spec": spec})
        .to_string()
}

/// Runs the demo in a new cluster, or in that of a context with this machine's address.
pub(crate) async fn main(existing: Option<(&str, &str)>) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let demo = async {
        let mut cluster = match existing {
            Some((context, address)) => Cluster::existing(context, address.parse()?).await?,
            None => {
                print("Starting a Kubernetes cluster...");
                Cluster::start().await?
            }
        };
        let namespaces = format!("{GLOBAL} {ZONE} {APPLICATIONS}");
        let found = cluster
            .run(&format!("kubectl get namespace {namespaces} --ignore-not-found -o name"))
            .await?;
        let meshes =
            cluster.run("kubectl get crd meshes.kuma.io --ignore-not-found -o name").await?;
        ensure!(found.is_empty() && meshes.is_empty(), "the cluster already has:\n{found}{meshes}");
        cluster.trace = transcript;
        let result = cluster.explain(run(&cluster).await).await;
        if existing.is_some() {
            note(format!(
                "To remove the demo from the cluster, run:\n    helm uninstall higuma -n {ZONE}; helm \
                 uninstall higuma -n {GLOBAL}\n    kubectl delete -f deploy/chart/crds; kubectl \
                 delete namespace {namespaces}"
            ));
        }
        result
    };
    tokio::select! {
        result = demo => result,
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
    }
}

async fn run(cluster: &Cluster) -> Result<()> {
    let mut steps = Steps::new(6);
    steps.run("Install a global control plane of three nodes", cluster.install_global("")).await?;
    steps.run("Join the cluster as zone east", cluster.join_cluster_zone("", "")).await?;
    steps.run("Join a VM as zone west", cluster.join_vm_zone()).await?;
    steps
        .run("Call billing, which runs on the VM, from the VM and from a pod", call(cluster))
        .await?;
    let load = Load::start_at("web", &cluster.network()?.endpoint(([127, 0, 0, 1], 19_000)));
    steps.run("Move billing to Kubernetes under load", migrate(cluster, &load)).await?;
    steps.run("Kill the global control plane", outage(cluster, load)).await
}

async fn call(cluster: &Cluster) -> Result<()> {
    cluster.apply("permission.yaml", PERMISSION).await?;
    cluster.apply("route.yaml", &route(0)).await?;
    cluster.start_on_vm("billing", Some(18_080), "").await?;
    cluster.start_on_vm("web", None, "--upstream billing:19000").await?;
    cluster.namespace(APPLICATIONS).await?;
    cluster.deploy(APPLICATIONS, &cluster.pod("shop"), &[]).await?;
    cluster.wait_for("curl -s 127.0.0.1:19000", "billing-vm").await?;
    call_from_pod(cluster, "billing-vm").await
}

async fn call_from_pod(cluster: &Cluster, instance: &str) -> Result<()> {
    // The image of another cluster has no HTTP client but Bash.
    let request = "wget -qO- http://billing.mesh/ 2>/dev/null || { exec 3<>/dev/tcp/billing.mesh/80; \
                   printf \"GET / HTTP/1.0\\r\\n\\r\\n\" >&3; tail -n 1 <&3; }";
    let shell = "$(command -v bash || echo sh) -c \"$0\"";
    let exec = format!("kubectl -n {APPLICATIONS} exec deployment/shop -c app --");
    let output = eventually("the pod calls billing", || async {
        let output = cluster.sh(&format!("{exec} sh -c '{shell}' '{request}'")).ok().await?;
        ensure!(output.stdout.contains(instance), "{output}");
        Ok(output.stdout)
    });
    transcript(&format!("{exec} wget -qO- http://billing.mesh/"), &output.await?);
    Ok(())
}

async fn migrate(cluster: &Cluster, load: &Load) -> Result<()> {
    note("An administrator lets the namespace use the name billing, which its Service then takes.");
    cluster
        .run(&format!(
            "kubectl annotate namespace {APPLICATIONS} higuma.io/allowed-services=billing"
        ))
        .await?;
    let mut billing = service("billing");
    billing["metadata"]["annotations"] = json!({"higuma.io/service": "billing"});
    cluster.deploy(APPLICATIONS, &cluster.pod("billing"), &[billing]).await?;
    let advertised = "higuma get zoneingresses -o json | grep -o '\"version\": \"pod\"' | uniq";
    cluster.wait_for(advertised, "pod").await?;
    for percent in [10, 50, 100] {
        note(format!("Send {percent}% of the requests to pods."));
        cluster.apply("route.yaml", &route(percent)).await?;
        let counts =
            || ["billing-vm", "billing-pod"].map(|instance| load.responses("web", instance));
        let before = counts();
        load.wait_for("web", "billing-pod", percent.into()).await?;
        let [vm, pod] = [0, 1].map(|index| counts()[index] - before[index]);
        measure("served by the VM and by pods", format!("{vm} and {pod}"));
        // Two requests may have been in flight.
        ensure!(percent < 100 || vm <= 2, "the VM still serves requests");
    }
    Ok(())
}

async fn outage(cluster: &Cluster, load: Load) -> Result<()> {
    cluster
        .run(&format!("kubectl -n {GLOBAL} scale statefulset higuma-control-plane --replicas 0"))
        .await?;
    let pods = "pods -l app.kubernetes.io/component=control-plane";
    cluster.run(&format!("kubectl -n {GLOBAL} delete {pods} --now --ignore-not-found")).await?;
    note("The zones keep working, and so does a rolling update.");
    cluster
        .run(&format!("kubectl -n {APPLICATIONS} set env deployment/billing INSTANCE=billing-new"))
        .await?;
    cluster
        .run(&format!("kubectl -n {APPLICATIONS} rollout status deployment billing | tail -n 1"))
        .await?;
    load.wait_for("web", "billing-new", 200).await?;
    call_from_pod(cluster, "billing-new").await?;
    let report = load.finish().await?;
    measure("requests", report.responses.values().sum::<u64>());
    measure("failed requests", report.failures.len());
    Ok(())
}
