//! The chart's optional values: scheduling, metrics discovery, backups and restores.

use higuma_e2e::kubernetes::{Cluster, MESH, service};
use higuma_e2e::*;

use crate::kubernetes::access::CLI;
use crate::kubernetes::{OPTIONAL_VALUES, with_cluster};
use crate::support::*;

const PROMETHEUS: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../.tools/receivers/bin/prometheus");
const GUIDE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/guides/kubernetes.md");
const KUBECTL: &str = "kubectl -n kuma-system";

const CLAIM: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: backups}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

/// They are applied through the REST API, so only a backup can bring them back.
const POLICIES: &str = "
type: MeshTrafficPermission
name: all
spec: {from: [{targetRef: {kind: Mesh}, default: {action: Allow}}]}
---
type: MeshMetric
name: all
spec: {default: {backends: [{type: Prometheus, prometheus: {port: 5670}}]}}
";

/// Discovery by annotations, and by the port names that the PodMonitors use.
const SCRAPE_CONFIG: &str = "
global: {scrape_interval: 3s}
scrape_configs:
- job_name: annotations
  kubernetes_sd_configs: [{role: pod}]
  relabel_configs:
  - {source_labels: [__meta_kubernetes_pod_annotation_prometheus_io_scrape], regex: 'true', action: keep}
  - source_labels: [__meta_kubernetes_pod_ip, __meta_kubernetes_pod_annotation_prometheus_io_port]
    separator: ':'
    target_label: __address__
- job_name: ports
  kubernetes_sd_configs: [{role: pod}]
  relabel_configs:
  - {source_labels: [__meta_kubernetes_pod_label_higuma_io_proxy], regex: .+, action: keep}
  - {source_labels: [__meta_kubernetes_pod_container_port_name], regex: '(mesh-)?metrics', action: keep}
";

#[tokio::test]
async fn single_replica_is_monitored_and_restored() -> Result<()> {
    require!(Kubernetes, Binary(PROMETHEUS));
    with_cluster(async |cluster| {
        install(cluster, 1).await?;
        check_metrics_discovery(cluster).await?;
        run_backup_jobs(cluster).await?;
        check_restore(cluster, "new", 1).await?;
        check_restore(cluster, "newer", 3).await
    })
    .await
}

#[tokio::test]
async fn three_replicas_are_restored() -> Result<()> {
    require!(Kubernetes);
    with_cluster(async |cluster| {
        install(cluster, 3).await?;

        // The backup must exceed the buffers of a forwarded port.
        let secrets = r#"for n in $(seq 20); do
            echo ---; echo "{type: Secret, name: s$n, data: $(head -c 150000 /dev/urandom | base64 -w0)}"
        done"#;
        cluster.run(&format!("{secrets} | {CLI} apply --each -f -")).await?;

        cluster.run(&format!("{CLI} backup higuma.backup")).await?;
        check_restore(cluster, "new", 3).await?;
        check_restore(cluster, "newer", 1).await
    })
    .await
}

/// Installs a standalone zone with the pods `web` and `api`.
async fn install(cluster: &Cluster, replicas: u8) -> Result<()> {
    cluster.run("kubectl create namespace kuma-system").await?;
    cluster.sh(&format!("{KUBECTL} create -f -")).stdin(CLAIM).ok().await?;
    cluster.write("values.yaml", OPTIONAL_VALUES)?;
    let install = "helm install higuma deploy/chart -n kuma-system -f values.yaml";
    cluster.run(&format!("{install} --set controlPlane.replicas={replicas}")).await?;
    cluster.run(&format!("{KUBECTL} rollout status statefulset")).await?;

    for component in ["ingress", "egress"] {
        let pods =
            format!("{KUBECTL} get pods -l team=platform,higuma.io/proxy={component} -o yaml");
        cluster.wait_for(&pods, "Unschedulable").await?;
    }
    cluster
        .run(&format!("kubectl label nodes --all role=edge; {KUBECTL} rollout status deployment"))
        .await?;
    cluster.wait_for(&format!("{CLI} get zoneingresses -o yaml"), "advertisedPort: 443").await?;

    let service =
        cluster.sh(&format!("{KUBECTL} get service higuma-ingress -o json")).json().await?;
    assert_eq!(service["spec"]["externalTrafficPolicy"], "Local");
    assert_eq!(service["spec"]["loadBalancerSourceRanges"], json!(["10.200.0.0/24"]));

    deploy_application(cluster).await
}

async fn deploy_application(cluster: &Cluster) -> Result<()> {
    cluster.wait_for("kubectl get mesh default", "True").await?;
    cluster.apply("mesh.yaml", MESH).await?;
    cluster.sh(&format!("{CLI} apply -f -")).stdin(POLICIES).ok().await?;

    cluster.namespace("shop").await?;
    cluster.deploy("shop", &cluster.pod("api"), &[service("api")]).await?;
    cluster.deploy("shop", &cluster.pod("web"), &[]).await
}

async fn check_metrics_discovery(cluster: &Cluster) -> Result<()> {
    cluster.load_image("prometheus:test", PROMETHEUS).await?;
    cluster.write("prometheus.yml", SCRAPE_CONFIG)?;
    let start = r#"
        kubectl create clusterrolebinding prometheus --clusterrole view --serviceaccount default:default
        kubectl run prometheus --image prometheus:test --env "CONFIG=$(cat prometheus.yml)" --command -- \
            sh -c 'echo "$CONFIG" >prometheus.yml; exec prometheus'"#;
    cluster.run(start).await?;

    // The control plane, the ingress, the egress and two sidecars.
    for job in ["annotations", "ports"] {
        let url = format!(r#"127.0.0.1:9090/api/v1/query?query=sum(up{{job="{job}"}})"#);
        cluster
            .wait_for(&format!("kubectl exec prometheus -- wget -qO- '{url}'"), r#""5"]"#)
            .await?;
    }
    Ok(())
}

/// Runs the CronJob twice, and copies the one file that it keeps to `higuma.backup`.
async fn run_backup_jobs(cluster: &Cluster) -> Result<()> {
    for job in ["first", "second"] {
        cluster.run(&format!("{KUBECTL} create job {job} --from cronjob/higuma-backup")).await?;
        cluster.wait_for(&format!("{KUBECTL} get job {job} --no-headers"), "Complete").await?;
    }

    let exec = format!("{KUBECTL} exec higuma-control-plane-0 --");
    let files = cluster.run(&format!("{exec} ls /backups")).await?;
    let file = files.trim();
    cluster.sh(&format!("{KUBECTL} logs job/second")).prints(file).await?;
    cluster.run(&format!("{exec} cat /backups/{file} >higuma.backup")).await.map(drop)
}

/// Follows the guide under load, into a zone with this many `replicas`. Then starts the pod `client`.
async fn check_restore(cluster: &Cluster, client: &str, replicas: u8) -> Result<()> {
    let address =
        cluster.run("kubectl -n shop get service api -o jsonpath={.spec.clusterIP}").await?;
    let web = Network::from_pid(cluster.pid("demo-app.*web-pod").await?)?;
    let api = web.endpoint((address.trim().parse::<std::net::IpAddr>()?, 80));
    eventually("the call succeeds", || async { api.get("/").await?.instance() }).await?;
    let load = Load::start_at("web", &api);

    let get_ca = format!("{CLI} get secret default.ca-builtin-cert-ca-1 -o json");
    let ca = cluster.run(&get_ca).await?;
    cluster.sh(&format!("{CLI} apply -f -")).stdin(&mesh("later")).ok().await?;

    let guide = std::fs::read_to_string(GUIDE)?;
    let mut blocks = guide.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    let steps = blocks
        .find(|block| block.contains("maintenance=true"))
        .context("the guide has no restore")?;
    let resize = format!("maintenance=true --set controlPlane.replicas={replicas}");
    for step in steps.replace("maintenance=true", &resize).lines() {
        cluster.run(step).await?;
    }
    let ready = format!("{KUBECTL} get statefulset -o jsonpath={{..readyReplicas}}");
    assert_eq!(cluster.run(&ready).await?.trim(), replicas.to_string());

    let meshes = cluster.wait_for(&format!("{CLI} get meshes"), "default").await?;
    assert_omits(&meshes, "later");
    assert_eq!(cluster.run(&get_ca).await?, ca);

    cluster.deploy("shop", &cluster.pod(client), &[]).await?;
    let call = format!("kubectl -n shop exec deployment/{client} -c app -- wget -qO- api");
    cluster.wait_for(&call, "api-pod").await?;
    cluster.wait_for(&format!("{CLI} check"), "").await?;

    load.wait_for("web", "api-pod", 50).await?;
    load.finish().await.map(drop)
}
