//! Failures, upgrades and renewals, each under load that must not fail.

mod chart;
mod nodes;

use std::net::IpAddr;
use std::time::Duration;

use higuma_e2e::kubernetes::{Cluster, GLOBAL, MESH, ZONE, service};
use higuma_e2e::*;

use super::{HIGUMA, joining, with_cluster};
use crate::differential::{Platform, Rows, Run, Security};

const CONTROL_PLANE: &str = "-l app.kubernetes.io/component=control-plane";

const ALLOW_ALL: &str = "
apiVersion: kuma.io/v1alpha1
kind: MeshTrafficPermission
metadata: {name: all, namespace: higuma-system}
spec: {from: [{targetRef: {kind: Mesh}, default: {action: Allow}}]}
";

/// Calls from a pod to a pod and to the VM, and from the VM to a pod.
struct Traffic(Vec<(Load, String)>);

impl Traffic {
    async fn start(cluster: &Cluster) -> Result<Self> {
        cluster.join_vm_zone().await?;
        cluster.apply("allow.yaml", ALLOW_ALL).await?;
        cluster.start_on_vm("db", Some(18_080), "").await?;
        cluster.start_on_vm("client", None, "--upstream api_shop_svc_80:19000").await?;
        cluster.namespace("shop").await?;
        cluster.deploy("shop", &cluster.pod("api"), &[service("api")]).await?;
        cluster.deploy("shop", &cluster.pod("web"), &[]).await?;
        let pod = Network::from_pid(cluster.pid("demo-app.*web-pod").await?)?;
        let resolve = async |name: &str| -> Result<IpAddr> {
            let response = dns_query(&pod.endpoint(([10, 202, 0, 10], 53)), name, "A").await?;
            response.addresses.first().copied().context("no address")
        };
        let api = eventually("api resolves", || resolve("api.shop.svc.cluster.local")).await?;
        let db = eventually("db resolves", || resolve("db.mesh")).await?;
        let mut loads = Vec::new();
        for endpoint in [
            pod.endpoint((api, 80)),
            pod.endpoint((db, 80)),
            cluster.network()?.endpoint(([127, 0, 0, 1], 19_000)),
        ] {
            let instance =
                eventually("the call succeeds", || async { endpoint.get("/").await?.instance() })
                    .await?;
            loads.push((Load::start_at("client", &endpoint), instance));
        }
        Ok(Self(loads))
    }

    /// Checks that all routes still work, and that no request has failed so far.
    async fn check(&self, after: &str) -> Result<()> {
        for (load, instance) in &self.0 {
            load.wait_for("client", instance, 50)
                .await
                .and_then(|_| load.check())
                .context(after.to_owned())?;
        }
        Ok(())
    }
}

#[tokio::test]
async fn differential_workloads_are_unchanged() -> Result<()> {
    require!(Kubernetes, Binary("curl"));
    let run = Run { platform: Platform::Kubernetes, rows: Rows::All, security: Security::Mtls };
    with_cluster(async |cluster| {
        let shell = |_host: &str, script: &str| {
            let exec = cluster.sh(script).env("NODE_IP", cluster.node.to_string());
            exec.env("OUTSIDE", cluster.vm.to_string())
        };
        run.execute(shell).await
    })
    .await
}

/// Waits until all of a release's pods are current and ready, and old ones are gone.
async fn wait_for_release(cluster: &Cluster, namespace: &str) -> Result<()> {
    let ready = format!(
        "kubectl -n {namespace} rollout status --timeout 5s statefulset,deployment && \
         ! kubectl -n {namespace} get pods --no-headers | grep -v '1/1 *Running'"
    );
    eventually_within(Duration::from_secs(400), "the release is ready", || cluster.sh(&ready).ok())
        .await
        .map(drop)
}

/// While a pod has callers, its `preStop` hook waits for them, but not beyond its timeout.
async fn check_drain_hook(cluster: &Cluster) -> Result<()> {
    let pod = cluster.run("kubectl -n shop get pods -l app=api -o jsonpath={..podIP}").await?;
    for (timeout, expected) in [(15, 10..17), (2, 2..5)] {
        let url = format!("{}:15020/drained?timeout={timeout}", pod.trim());
        let curl = format!("curl -sSf --noproxy '*' '{url}'");
        let started = tokio::time::Instant::now();
        cluster.on_node(&curl).await?;
        let seconds = started.elapsed().as_secs();
        ensure!(expected.contains(&seconds), "{url} took {seconds} s");
    }
    Ok(())
}

async fn roll_application(cluster: &Cluster) -> Result<()> {
    cluster.run("kubectl -n shop rollout restart deployment api; kubectl -n shop rollout status deployment api").await?;
    cluster
        .wait_for("kubectl -n shop get pods -l app=api --no-headers | wc -l", "1")
        .await
        .map(drop)
}

/// Deletes a pod together with its volume, and waits until its node has been replaced.
async fn lose_volume(cluster: &Cluster, namespace: &str) -> Result<()> {
    let pod = "higuma-control-plane-0";
    cluster.run(&format!("kubectl -n {namespace} delete pvc data-{pod} --wait=false")).await?;
    cluster.run(&format!("kubectl -n {namespace} delete pod {pod} --wait=false")).await?;
    cluster.wait_for_termination(namespace, pod).await?;

    let status_command = format!("kubectl -n {namespace} exec {pod} -- higuma cluster status");
    eventually("the node is replaced", || async {
        let status = cluster.sh(&status_command).run().await?;
        let members =
            cluster.sh(&format!("{status_command} -o json")).json().await?["members"].take();
        let voters = members
            .as_array()
            .into_iter()
            .flatten()
            .filter(|it| it["votes"] == true && it["id"] != 1);
        ensure!(voters.count() == 3 && members[3].is_null() && status.code == Some(0), "{status}");
        Ok(())
    })
    .await
}

async fn change_policy(cluster: &Cluster, seconds: u8) -> Result<()> {
    let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": format!("{seconds}s")}}]});
    let policy = json!({"apiVersion": "kuma.io/v1alpha1", "kind": "MeshTimeout",
        "metadata": {"name": "connect", "namespace": GLOBAL}, "spec": spec});
    cluster.apply("timeout.json", &policy.to_string()).await
}

#[tokio::test]
async fn joining_and_leaving_fail_no_call_in_any_mode() -> Result<()> {
    require!(Kubernetes);
    with_cluster(joining::check_all_modes).await
}

#[tokio::test]
async fn failures_cost_no_request() -> Result<()> {
    require!(Kubernetes);
    with_cluster(async |cluster| {
        cluster.install_global("").await?;
        cluster.join_cluster_zone("", "").await?;
        let traffic = Traffic::start(cluster).await?;

        check_drain_hook(cluster).await?;
        for _ in 0..4 {
            roll_application(cluster).await?;
        }
        let failed = "kubectl -n shop get events --field-selector reason=FailedPreStopHook -o name";
        assert_eq!(cluster.run(failed).await?.trim(), "");
        traffic.check("a rolling update").await?;

        let delete = format!("kubectl -n {GLOBAL} delete pods {CONTROL_PLANE} --now --wait=false");
        cluster.run(&delete).await?;
        cluster.wait_for_termination(GLOBAL, CONTROL_PLANE).await?;
        change_policy(cluster, 11).await?;
        traffic.check("the deletion of all global pods").await?;

        lose_volume(cluster, GLOBAL).await?;
        change_policy(cluster, 12).await?;
        traffic.check("the loss of a volume").await?;

        cluster.run(&format!("kubectl -n {ZONE} delete pods -l app.kubernetes.io/component=injector --now")).await?;
        wait_for_release(cluster, ZONE).await?;
        traffic.check("the deletion of all injectors").await?;

        restart_zone_without_api_server(cluster).await?;
        traffic.check("a restart without the API server").await?;

        cluster.load_image("higuma-proxy:next", r#"bin/higuma "$HIGUMA_ENVOY" "$(command -v nft)""#).await?;
        for namespace in [GLOBAL, ZONE] {
            cluster.run(&format!("helm upgrade higuma deploy/chart -n {namespace} --reuse-values --set image.tag=next")).await?;
            wait_for_release(cluster, namespace).await?;
        }
        roll_application(cluster).await?;
        change_policy(cluster, 13).await?;
        traffic.check("helm upgrade").await
    })
    .await
}

async fn restart_zone_without_api_server(cluster: &Cluster) -> Result<()> {
    let old = cluster.pid("^higuma remote run").await?;
    let zone = Network::from_pid(old)?.endpoint(([127, 0, 0, 1], 5681));
    cluster.on_node("touch /run/hold-kube-apiserver; pkill -KILL -x kube-apiserver").await?;
    command("kill").args(["-KILL", &old.to_string()]).ok().await?;
    eventually("the pods reconnect", || async {
        let new = cluster.pid("^higuma remote run").await?;
        ensure!(new != old);

        // `kubectl exec` needs the API server, so read the credential through the process.
        let file = format!("/proc/{new}/root/var/lib/higuma/data/local-admin.json");
        let credential: Value = serde_json::from_slice(&std::fs::read(file)?)?;
        let bearer = format!("Bearer {}", credential["token"].as_str().unwrap_or_default());
        let request = hyper::Request::get("/_progress").header("authorization", bearer);
        let response = zone.http().await?.send(request.body(String::new())?).await?;

        let progress = response.ok()?.json()?;
        ensure!(progress["zones"]["east"]["proxies"] == 3, "{progress}");
        Ok(())
    })
    .await?;
    cluster.on_node("rm /run/hold-kube-apiserver").await?;
    cluster.wait_for("kubectl get --raw /readyz", "ok").await?;
    change_policy(cluster, 14).await
}

#[tokio::test]
async fn replicated_zone_renews_its_credentials() -> Result<()> {
    require!(Kubernetes);
    with_cluster(async |cluster| {
        cluster.install_global("--set controlPlane.tls.lifetime=6m").await?;
        let flags = "--set controlPlane.replicas=3,controlPlane.tls.lifetime=6m,sidecar.tokenExpirationSeconds=600";
        cluster.join_cluster_zone("--valid-for 6m", flags).await?;
        let traffic = Traffic::start(cluster).await?;
        let started = tokio::time::Instant::now();
        lose_volume(cluster, ZONE).await?;
        traffic.check("the loss of a volume").await?;

        // By then, every certificate and token from before has expired.
        while started.elapsed() < Duration::from_secs(600) {
            traffic.check("a renewal").await?;
        }
        cluster.run(&format!("kubectl -n {ZONE} rollout restart statefulset higuma-control-plane")).await?;
        wait_for_release(cluster, ZONE).await?;
        // In most of these, the old and the new pod are connected to different replicas.
        for _ in 0..8 {
            roll_application(cluster).await?;
        }
        change_policy(cluster, 11).await?;
        let restarts = "kubectl -n shop get pods -o jsonpath={..restartCount}";
        ensure!(cluster.run(restarts).await?.split(' ').all(|count| count == "0"));
        traffic.check("reconnecting with renewed credentials").await
    })
    .await
}

#[tokio::test]
async fn uninstalling_and_losing_the_cluster_delete_nothing() -> Result<()> {
    require!(Kubernetes);
    with_cluster(async |cluster| {
        let install = "helm install higuma deploy/chart -n kuma-system --create-namespace --wait";
        let ca = format!("{HIGUMA} get mesh default -o yaml; kubectl -n kuma-system get secret higuma-ca -o yaml");
        cluster.run(install).await?;
        cluster.apply("mesh.yaml", MESH).await?;
        let before = cluster.run(&ca).await?;
        cluster.run("helm uninstall higuma -n kuma-system --wait").await?;
        cluster.run("kubectl get mesh default; kubectl -n kuma-system get pvc data-higuma-control-plane-0").await?;
        cluster.run("higuma install control-plane | kubectl apply -f -").await?;
        wait_for_release(cluster, ZONE).await?;
        ensure!(cluster.run(&ca).await? == before, "the mesh or the CA has changed");

        // The pods end with their cluster, so this control plane runs on the VM.
        cluster.run("kubectl -n kuma-system scale statefulset --all --replicas 0").await?;
        cluster.run("higuma generate cluster-tls --cluster-name a --out pki --zones a=127.0.0.1").await?;
        let tls = "--tls-ca pki/ca.pem --tls-cert pki/zone-a.pem --tls-key pki/zone-a-key.pem";
        cluster.spawn("zone", &format!("higuma remote run --zone a --data-dir a --kubernetes-namespace {ZONE} {tls}"))?;
        cluster.sh("kubectl apply -f -").stdin(&ALLOW_ALL.replace(GLOBAL, ZONE)).ok().await?;
        cluster.wait_for("higuma get meshtrafficpermissions", "all").await?;
        cluster.on_node("touch /run/hold-etcd; pkill -KILL -x etcd; rm -rf /var/lib/etcd /run/hold-etcd; pkill -KILL -x kube-apiserver").await?;
        cluster.wait_for("higuma install crds | kubectl apply -f -", "").await?;
        let marker = json!({"apiVersion": "kuma.io/v1alpha1", "kind": "MeshTrafficPermission",
            "metadata": {"name": "later"}, "spec": {"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}]}});
        cluster.apply("later.json", &marker.to_string()).await?;
        cluster.run("higuma get meshtrafficpermission all; higuma get mesh default -o yaml | grep ca-1").await.map(drop)
    })
    .await
}
