//! What the roles and quotas of Kubernetes let a user do.

use higuma_e2e::kubernetes::{Cluster, IMAGE};
use higuma_e2e::*;

use crate::support::*;

/// Runs `higuma` outside the cluster.
pub(super) const CLI: &str = "higuma --server kubernetes://kuma-system";

const POLICY: &str = "
apiVersion: kuma.io/v1alpha1
kind: MeshTimeout
metadata: {name: access}
spec: {to: [{targetRef: {kind: Mesh}, default: {idleTimeout: 1h}}]}
";

/// Writes the kubeconfig `users`, with a context for each user.
const CREATE_USERS: &str = r#"
kubectl config view --minify --flatten >users
cluster=$(kubectl config view --minify -o jsonpath={.clusters[0].name})
for user in developer viewer operator; do
    kubectl -n team create serviceaccount $user
    kubectl --kubeconfig users config set-credentials $user --token "$(kubectl -n team create token $user)"
    kubectl --kubeconfig users config set-context $user --cluster $cluster --user $user --namespace team
done
kubectl -n team create rolebinding developer --clusterrole edit --serviceaccount team:developer
kubectl -n team create rolebinding viewer --clusterrole view --serviceaccount team:viewer
kubectl -n kuma-system create rolebinding developer --clusterrole view --serviceaccount team:developer
kubectl -n kuma-system create rolebinding viewer --role higuma-viewer --serviceaccount team:viewer
kubectl -n kuma-system create rolebinding operator --role higuma-admin --serviceaccount team:operator
"#;

pub(super) async fn check(cluster: &Cluster) -> Result<()> {
    cluster.namespace("team").await?;
    cluster.run(CREATE_USERS).await?;

    check_aggregated_roles(cluster).await?;
    check_cli(cluster).await?;
    check_rejected_tokens(cluster).await?;
    check_browser_access(cluster).await?;
    check_mesh_label(cluster).await?;
    check_quota_on_limits(cluster).await
}

async fn check_aggregated_roles(cluster: &Cluster) -> Result<()> {
    let kubectl = |user: &str, args: &str| {
        cluster.sh(&format!("kubectl --kubeconfig users --context {user} {args}"))
    };

    eventually("edit covers policies", || kubectl("developer", "apply -f -").stdin(POLICY).ok())
        .await?;
    kubectl("viewer", "get kuma-policies").prints("access").await?;

    for (user, args) in [
        ("viewer", "delete meshtimeout access"),
        ("developer", "patch meshtimeout access --subresource status --type merge -p {}"),
        ("developer", "-n kuma-system get meshidentities"),
    ] {
        kubectl(user, args).fails(1, "Forbidden").await?;
    }
    kubectl("developer", "delete meshtimeout access").ok().await.map(drop)
}

async fn check_cli(cluster: &Cluster) -> Result<()> {
    let cli = |user: &str, args: &str| cluster.sh(&format!("KUBECONFIG=users {CLI}/{user} {args}"));

    cluster.run("higuma config set-context cluster --server kubernetes://kuma-system").await?;
    let bypassed_proxy = format!("HTTPS_PROXY=http://127.0.0.1:1 NO_PROXY={}", cluster.node);
    cluster.sh(&format!("{bypassed_proxy} higuma get meshes")).prints("default").await?;
    cluster.run("higuma config delete-context cluster").await?;

    cli("operator", "apply -f -").stdin(POLICY).ok().await?;
    cli("viewer", "history").prints("system:serviceaccount:kuma-system:higuma-admin").await?;
    for args in ["delete meshtimeout access", "get secrets", "backup stolen"] {
        cli("viewer", args).fails(1, "may not").await?;
    }
    cli("operator", "delete meshtimeout access").ok().await?;

    cli("developer", "get meshes").fails(1, "Role higuma-viewer").await?;
    cli("unknown", "get meshes").fails(2, "kubeconfig").await?;
    cluster
        .sh("higuma get meshes --server kubernetes://team")
        .fails(3, "no control plane runs")
        .await
        .map(drop)
}

async fn check_rejected_tokens(cluster: &Cluster) -> Result<()> {
    cluster.run("kubectl -n team create serviceaccount higuma-admin").await?;

    for (request, error) in [
        ("higuma-admin -n team --audience higuma-api", "the service account must be"),
        ("default -n kuma-system --audience higuma-api", "the service account must be"),
        ("higuma-admin -n kuma-system", "audience"),
        ("higuma-admin -n kuma-system --audience higuma-api --duration 2h", "at most 1h"),
        (r"higuma-admin -n kuma-system --audience higuma-api | sed 's/[^.]*$/AAAA/'", "signature"),
    ] {
        let script = format!("HIGUMA_TOKEN=$(kubectl create token {request}) {CLI} get meshes");
        cluster.sh(&script).fails(1, error).await?;
    }
    Ok(())
}

/// A forwarded port is of no use without a token.
async fn check_browser_access(cluster: &Cluster) -> Result<()> {
    const CURL: &str = "curl -s --noproxy '*' -w 'status %{http_code}'";

    cluster.spawn("gui", &format!("{CLI} gui --print"))?;
    let link = cluster.wait_for("grep ^http gui.log", "#token=").await?;
    let (server, token) = link.trim().split_once("/gui/#token=").context("invalid link")?;
    cluster.sh(&format!("{CURL} {server}/meshes")).prints("status 401").await?;
    cluster
        .sh(&format!("{CURL} {server}/meshes --oauth2-bearer {token}"))
        .prints("status 200")
        .await?;

    cluster.spawn(
        "forward",
        "kubectl -n kuma-system port-forward svc/higuma-control-plane 15681:5681",
    )?;
    cluster.wait_for(&format!("{CURL} 127.0.0.1:15681/meshes"), "status 401").await.map(drop)
}

/// Returns a pod with limits, which is never scheduled.
fn pod() -> String {
    let container = json!({"name": "app", "image": IMAGE, "resources": {"limits": {"cpu": "100m", "memory": "64Mi"}}});
    let spec = json!({"schedulerName": "none", "containers": [container]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "app"}, "spec": spec})
        .to_string()
}

async fn check_mesh_label(cluster: &Cluster) -> Result<()> {
    cluster.sh("kubectl -n team create -f -").stdin(&pod()).ok().await?;

    let label = "kubectl -n team label pod app --overwrite";
    cluster
        .sh(&format!("{label} kuma.io/mesh=other"))
        .fails(1, "cannot leave mesh default")
        .await?;
    cluster
        .sh("kubectl -n team annotate pod app traffic.kuma.io/exclude-inbound-ports=80")
        .fails(1, "cannot change the annotation")
        .await?;
    cluster.run(&format!("{label} version=2; kubectl -n team delete pod app")).await?;

    cluster.run("kubectl label namespace team kuma.io/mesh=other").await?;
    let policy = "{apiVersion: kuma.io/v1alpha1, kind: MeshTLS, metadata: {name: mode}, \
                  spec: {rules: [{default: {mode: Strict}}]}}";
    let apply = cluster.sh("kubectl -n team apply --dry-run=server -f -");
    let applied = apply.stdin(&format!("---\n{policy}")).ok().await?;
    applied.assert_stderr("add the label kuma.io/mesh: other");
    cluster.run("kubectl label namespace team kuma.io/mesh-").await?;
    Ok(())
}

async fn check_quota_on_limits(cluster: &Cluster) -> Result<()> {
    let sidecar_limits = async || {
        let create = cluster.sh("kubectl -n team create --dry-run=server -o json -f -");
        let mut admitted = create.stdin(&pod()).json().await?;
        anyhow::Ok(admitted["spec"]["initContainers"][0]["resources"]["limits"].take())
    };
    assert_eq!(sidecar_limits().await?, Value::Null);

    cluster
        .run("kubectl -n team create quota limits --hard=limits.cpu=4,limits.memory=4Gi")
        .await?;
    cluster.wait_for("kubectl -n team get quota limits -o yaml", "used").await?;
    assert_eq!(sidecar_limits().await?, json!({"cpu": "1", "memory": "512Mi"}));

    let max = json!({"cpu": "200m", "memory": "256Mi"});
    let limits = json!({"type": "Container", "min": {"cpu": "30m"}, "max": max, "default": {"cpu": "100m", "memory": "128Mi"}});
    let spec = json!({"limits": [limits]});
    let range = json!({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "small"}, "spec": spec});
    cluster.sh("kubectl -n team create -f -").stdin(&range.to_string()).ok().await?;
    let expected = json!({"cpu": "100m", "memory": "128Mi"});
    wait_eq("the sidecar's limits under a quota", expected, sidecar_limits).await?;

    cluster.run("kubectl -n team delete quota limits").await?;
    let expected = json!({"cpu": "200m", "memory": "256Mi"});
    wait_eq("the sidecar's limits", expected, sidecar_limits).await?;

    // The application alone fills the pod's requests.
    let mut whole: Value = serde_json::from_str(&pod())?;
    let resources = json!({"limits": {"memory": "200Mi"}, "requests": {"memory": "200Mi"}});
    whole["spec"]["resources"] = resources.clone();
    whole["spec"]["containers"][0]["resources"] = resources;
    let create = cluster.sh("kubectl -n team create --dry-run=server -f -");
    let output = create.stdin(&whole.to_string()).ok().await?;
    output.assert_stderr("limits the sidecar to cpu=200m and memory=200Mi");
    Ok(())
}
