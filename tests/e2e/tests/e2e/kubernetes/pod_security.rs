//! The chart's admission policies, which confine the pods of a namespace.

use higuma_e2e::kubernetes::{Cluster, IMAGE, without_net_raw};
use higuma_e2e::*;

const CREATE: &str = "kubectl -n shop create -f -";
const DRY_RUN: &str = "kubectl -n shop create --dry-run=server -f -";
const AS_TENANT: &str = "kubectl --as tenant -n shop";

/// Installs the chart on the cluster's only node, which is then dedicated until [`check`] has run.
pub(super) async fn install(cluster: &Cluster) -> Result<()> {
    let install = "helm install higuma deploy/chart -n kuma-system --create-namespace --wait \
                   --set podSecurity.enabled=true";
    cluster.sh(install).exits(1).await?.assert_stderr("needs nodes that tenants cannot fill");

    cluster.run("kubectl label nodes --all higuma.io/dedicated=true").await?;
    cluster.sh(install).exits(1).await?.assert_stderr("kubectl taint node");

    cluster.run("kubectl taint nodes --all higuma.io/dedicated:NoSchedule").await?;
    cluster.run(install).await.map(drop)
}

/// Confines `shop`. The injected pods of the later checks must still be admitted.
pub(super) async fn check(cluster: &Cluster) -> Result<()> {
    cluster.run("kubectl label namespace shop higuma.io/pod-security=baseline").await?;
    check_quota(cluster).await?;
    check_baseline(cluster).await?;
    check_new_init_container(cluster).await?;
    check_existing_init_container(cluster).await?;
    check_external_ips(cluster).await?;

    cluster
        .run("kubectl -n shop create rolebinding confined --clusterrole admin --user tenant")
        .await?;
    check_dedicated_node(cluster).await?;
    check_deletion(cluster).await?;
    cluster.run("kubectl -n shop delete rolebinding confined").await.map(drop)
}

/// Leaves the pod `escape` scheduled, and the node open to all pods.
async fn check_dedicated_node(cluster: &Cluster) -> Result<()> {
    let tolerating = |toleration: Value| json!({"tolerations": [toleration]});
    let pod_fields = [
        (tolerating(json!({"operator": "Exists"})), "cannot tolerate"),
        (tolerating(json!({"key": "higuma.io/dedicated"})), "cannot tolerate"),
        (json!({"nodeName": "any"}), "nodeName"),
    ];
    for (fields, error) in pod_fields {
        assert_is_rejected(cluster, "/spec", fields, error).await?;
    }

    let mut pod = pod();
    pod["spec"]["schedulerName"] = "default-scheduler".into();
    cluster.sh(CREATE).stdin(&pod.to_string()).ok().await?;
    cluster.wait_for("kubectl -n shop get pod escape -o yaml", "untolerated taint").await?;

    let patch =
        json!([{"op": "add", "path": "/spec/tolerations/-", "value": {"operator": "Exists"}}]);
    let patch = format!("{AS_TENANT} patch pod escape --type json -p '{patch}'");
    cluster.sh(&patch).exits(1).await?.assert_stderr("cannot tolerate");

    cluster.run("kubectl taint nodes --all higuma.io/dedicated-").await?;
    cluster.wait_for("kubectl -n shop get pod escape -o yaml", "nodeName").await.map(drop)
}

/// A pod whose object is deleted by force could keep running outside of the quota.
async fn check_deletion(cluster: &Cluster) -> Result<()> {
    let no_grace = json!({"terminationGracePeriodSeconds": 0});
    assert_is_rejected(cluster, "/spec", no_grace, "at least 1").await?;

    for flags in ["--force", "--now", "--grace-period=900"] {
        let delete = format!("{AS_TENANT} delete pod escape {flags}");
        cluster.sh(&delete).exits(1).await?.assert_stderr("override the grace period");
    }

    let eviction = json!({
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"name": "escape"},
        "deleteOptions": {"gracePeriodSeconds": 0},
    });
    let evict =
        format!("{AS_TENANT} create --raw /api/v1/namespaces/shop/pods/escape/eviction -f -");
    let output = cluster.sh(&evict).stdin(&eviction.to_string()).exits(1).await?;
    output.assert_stderr("override the grace period");

    cluster.run("kubectl -n shop delete pod escape --force --dry-run=server").await?;
    cluster.run(&format!("{AS_TENANT} delete pod escape")).await.map(drop)
}

async fn check_quota(cluster: &Cluster) -> Result<()> {
    let limits = json!([{"type": "Container", "defaultRequest": {"cpu": "1m", "memory": "1Mi"}}]);
    let range = json!({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "tenant"}, "spec": {"limits": limits}});
    cluster.sh(CREATE).stdin(&range.to_string()).ok().await?;
    wait_for_rejection(cluster, &pod(), "require-resourcequota-named-tenant").await?;

    cluster
        .run("kubectl -n shop create quota tenant --hard=count/pods=100,requests.memory=100Gi")
        .await?;
    wait_for_rejection(cluster, &pod(), "must limit count/pods, requests.cpu").await?;

    let patch = json!({"spec": {"hard": {"requests.cpu": "100"}}});
    cluster.run(&format!("kubectl -n shop patch quota tenant -p '{patch}'")).await?;
    eventually("a pod within the quota is admitted", || async {
        cluster.sh(DRY_RUN).stdin(&pod().to_string()).ok().await.map(drop)
    })
    .await
}

fn in_context(context: Value) -> Value {
    json!({"securityContext": context})
}

async fn check_baseline(cluster: &Cluster) -> Result<()> {
    let anti_affinity = |field: &str, namespaces: Value| {
        let term =
            json!({"topologyKey": "kubernetes.io/os", "labelSelector": {}, field: namespaces});
        let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": [term]});
        json!({"affinity": {"podAntiAffinity": required}})
    };
    let pod_fields = [
        (anti_affinity("namespaces", json!(["kuma-system"])), "podAntiAffinity"),
        (anti_affinity("namespaceSelector", json!({})), "podAntiAffinity"),
        (json!({"volumes": [{"name": "node", "hostPath": {"path": "/"}}]}), "hostPath"),
        (json!({"priorityClassName": "system-node-critical"}), "priority class"),
        (json!({"hostPID": true}), "namespace of their node"),
        (in_context(json!({"seccompProfile": {"type": "Unconfined"}})), "Unconfined"),
        (in_context(json!({"seLinuxOptions": {"type": "spc_t"}})), "SELinux"),
        (in_context(json!({"sysctls": [{"name": "kernel.msgmax", "value": "1"}]})), "sysctls"),
    ];
    for (fields, error) in pod_fields {
        assert_is_rejected(cluster, "/spec", fields, error).await?;
    }

    let container_fields = [
        (in_context(json!({"privileged": true})), "privileged"),
        (in_context(json!({"capabilities": {"add": ["NET_ADMIN"]}})), "default capabilities"),
        (in_context(json!({})), "NET_RAW"),
        (json!({"ports": [{"containerPort": 80, "hostPort": 80}]}), "hostPort"),
        (json!({"livenessProbe": {"tcpSocket": {"host": "192.0.2.1", "port": 80}}}), "name a host"),
        (json!({"lifecycle": {"postStart": {"exec": {"command": ["sh"]}}}}), "postStart"),
        (
            json!({"livenessProbe": {"tcpSocket": {"port": 80}, "terminationGracePeriodSeconds": 900}}),
            "postStart",
        ),
    ];
    for (fields, error) in container_fields {
        assert_is_rejected(cluster, "/spec/containers/0", fields, error).await?;
    }
    Ok(())
}

/// A tenant can write its own `kuma-init`, but cannot make it run other code.
async fn check_new_init_container(cluster: &Cluster) -> Result<()> {
    let shell = json!({"exec": {"command": ["sh"]}});
    let init_fields = [
        (json!({"image": "app"}), "image and the command"),
        (json!({"image": "higuma-proxy:5000/app"}), "image and the command"),
        (json!({"command": ["sh"]}), "image and the command"),
        (json!({"args": ["dp", "run"]}), "image and the command"),
        (json!({"restartPolicy": "Always", "startupProbe": shell}), "probes"),
        (json!({"env": [{"name": "LD_PRELOAD", "value": "/a.so"}]}), "variables"),
        (json!({"envFrom": [{"configMapRef": {"name": "a"}}]}), "variables"),
        (json!({"volumeMounts": [{"name": "own", "mountPath": "/usr/sbin"}]}), "mounts"),
        (
            json!({"volumeMounts": [{"name": "own", "mountPath": "/var/run/secrets/azure/tokens/link"}]}),
            "mounts",
        ),
    ];
    for (fields, error) in init_fields {
        assert_is_rejected(cluster, "/spec/initContainers/0", fields, error).await?;
    }

    let contexts = [
        json!({"runAsUser": 1000}),
        json!({"readOnlyRootFilesystem": false}),
        json!({"allowPrivilegeEscalation": true}),
    ];
    for fields in contexts {
        assert_is_rejected(
            cluster,
            "/spec/initContainers/0/securityContext",
            fields,
            "must run as",
        )
        .await?;
    }

    let as_application =
        json!({"containers": pod()["spec"]["initContainers"], "initContainers": []});
    assert_is_rejected(cluster, "/spec", as_application, "only an init container").await
}

async fn check_existing_init_container(cluster: &Cluster) -> Result<()> {
    cluster.sh(CREATE).stdin(&pod().to_string()).ok().await?;
    cluster.run("kubectl -n shop label pod escape updated=true").await?;

    let set_image = cluster.sh("kubectl -n shop set image pod/escape kuma-init=app");
    set_image.exits(1).await?.assert_stderr("image and the command");
    let exec = cluster.sh("kubectl -n shop exec escape -c kuma-init -- true");
    exec.exits(1).await?.assert_stderr("commands cannot run in kuma-init");

    cluster.run("kubectl -n shop delete pod escape").await.map(drop)
}

async fn check_external_ips(cluster: &Cluster) -> Result<()> {
    let spec = json!({"ports": [{"port": 80}], "externalIPs": ["192.0.2.1"]});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "escape"}, "spec": spec});
    let output = cluster.sh(DRY_RUN).stdin(&service.to_string()).exits(1).await?;
    output.assert_stderr("cannot add externalIPs");
    Ok(())
}

/// Returns a pod that the policies admit. It is never scheduled.
fn pod() -> Value {
    let init = json!({
        "name": "kuma-init",
        "image": IMAGE,
        "command": ["higuma"],
        "args": ["install", "transparent-proxy", "--no-persist", "--redirect-ssh"],
        "securityContext": {
            "runAsUser": 0,
            "readOnlyRootFilesystem": true,
            "allowPrivilegeEscalation": false,
            "capabilities": {"drop": ["ALL"], "add": ["NET_ADMIN"]},
        },
    });
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "escape", "labels": {"kuma.io/sidecar-injection": "disabled"}},
        "spec": {
            "schedulerName": "absent",
            "volumes": [{"name": "own", "emptyDir": {}}],
            "initContainers": [init],
            "containers": [{"name": "app", "image": "app", "securityContext": without_net_raw()}],
        },
    })
}

/// Waits until the API server rejects a [`pod`] that has `fields` at `pointer`.
async fn assert_is_rejected(
    cluster: &Cluster,
    pointer: &str,
    fields: Value,
    error: &str,
) -> Result<()> {
    let mut pod = pod();
    let target = pod.pointer_mut(pointer).context("the pod lacks the field")?;
    for (name, value) in fields.as_object().into_iter().flatten() {
        target[name] = value.clone();
    }
    wait_for_rejection(cluster, &pod, error).await
}

async fn wait_for_rejection(cluster: &Cluster, pod: &Value, error: &str) -> Result<()> {
    eventually(&format!("{pod} is rejected"), || async {
        let output = cluster.sh(DRY_RUN).stdin(&pod.to_string()).exits(1).await?;
        ensure!(output.stderr.contains("higuma-confine-"), "{output}");
        ensure!(output.stderr.contains(error), "{output}");
        Ok(())
    })
    .await
}
