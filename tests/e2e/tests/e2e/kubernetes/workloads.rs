//! Injection, discovery and identity, under strict mTLS.

use higuma_e2e::kubernetes::{Cluster, IMAGE, MESH, service, without_net_raw};
use higuma_e2e::*;

use super::HIGUMA;

const PERMISSION: &str = "
apiVersion: kuma.io/v1alpha1
kind: MeshTrafficPermission
metadata: {name: api, namespace: shop, labels: {kuma.io/mesh: default}}
spec:
  targetRef: {kind: Dataplane, labels: {app: api}}
  from: [{targetRef: {kind: MeshSubset, tags: {role: client}}, default: {action: Allow}}]
---
apiVersion: kuma.io/v1alpha1
kind: MeshHTTPRoute
metadata: {name: api, namespace: shop}
spec:
  to:
  - targetRef: {kind: MeshService, name: api}
    rules:
    - matches: [{path: {type: PathPrefix, value: /old}}]
      default: {filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: /new}}}]}
";

const PATCH: &str = r#"
apiVersion: kuma.io/v1alpha1
kind: ContainerPatch
metadata: {name: limit, namespace: kuma-system}
spec:
  sidecarPatch: [{op: add, path: /resources/limits, value: '{"memory": "321Mi"}'}]
"#;

fn call(client: &str, url: &str) -> String {
    format!("kubectl -n shop exec deployment/{client} -c app -- timeout 10 wget -qO- {url}")
}

fn client(cluster: &Cluster, name: &str) -> Value {
    let mut pod = cluster.pod(name);
    pod["metadata"]["labels"]["role"] = "client".into();
    pod
}

pub(super) async fn check(cluster: &Cluster) -> Result<()> {
    cluster.apply("policies.yaml", PERMISSION).await?;
    cluster.sh("kubectl apply -f -").stdin(PATCH).ok().await?;
    let (mut web, mut gateway) = (client(cluster, "web"), client(cluster, "gateway"));
    web["metadata"]["annotations"] = json!({"kuma.io/container-patches": "limit"});
    // Its copy must not run as root. Many images have this user, so the rules must not exempt it.
    web["spec"]["securityContext"] = json!({"runAsUser": 5678});
    gateway["metadata"]["annotations"] = json!({"kuma.io/gateway": "enabled"});
    let mut public = service("gateway");
    (public["spec"]["type"], public["spec"]["ports"][0]["nodePort"]) =
        ("NodePort".into(), 30_080.into());
    let public = [public];
    // The kubelet gives every container a variable for it, with the name of a sidecar's setting.
    let namesake = [service("higuma-dns")];
    tokio::try_join!(
        deploy_api(cluster),
        cluster.deploy("shop", &web, &namesake),
        cluster.deploy("shop", &gateway, &public)
    )?;
    check_discovery(cluster).await?;
    check_injection(cluster).await?;
    super::copies::check_debug_copy(cluster).await?;
    super::webhooks::check_other_webhook(cluster).await?;
    check_identity(cluster).await?;
    check_quota(cluster).await?;
    check_egress(cluster).await?;
    check_label_change(cluster).await?;
    check_pod_that_leaves_and_returns(cluster).await?;
    check_constraints(cluster).await?;
    check_withdrawn_name(cluster).await?;
    check_self_granted_name(cluster).await
}

/// A label can put a policy into effect, so it must outdate the conditions at once.
async fn check_label_change(cluster: &Cluster) -> Result<()> {
    let patch = json!({"metadata": {"labels": {"team": "a"}}});
    let label =
        format!("kubectl -n shop patch meshhttproute api --type merge -o json -p '{patch}'");
    let labeled: Value = cluster.run(&label).await?.parse()?;
    assert_ne!(
        labeled["metadata"]["generation"],
        labeled["status"]["conditions"][1]["observedGeneration"]
    );
    cluster.run("kubectl -n shop wait --for=condition=Accepted meshhttproute/api").await.map(drop)
}

/// A pod that is no longer a proxy would learn of no denial, so it must stop accepting calls until it is one again.
async fn check_pod_that_leaves_and_returns(cluster: &Cluster) -> Result<()> {
    let label = "kubectl -n shop label pods -l app=api higuma.io/proxy";
    let address = "kubectl -n shop get pods -l app=api -o jsonpath='{.items[0].status.podIP}'";
    let address = cluster.run(address).await?;
    let connect = format!("bash -c 'exec 3<>/dev/tcp/{}/8080'", address.trim());
    cluster.on_node(&connect).await?;

    cluster.sh(&format!("{label}-")).exits(1).await?.assert_stderr("must keep the label");

    // The webhook is not called for the status, which can change labels too.
    let unlabel = r#"kubectl -n shop patch $(kubectl -n shop get pods -l app=api -o name) \
        --subresource status --type merge -p '{"metadata": {"labels": {"higuma.io/proxy": null}}}'"#;
    cluster.run(unlabel).await?;
    let is_refused = format!("{connect} 2>&1 | grep refused");
    eventually("the pod refuses connections", || cluster.on_node(&is_refused)).await?;

    cluster.run(&format!("{label}=sidecar")).await?;
    cluster.wait_for(&call("web", "api/?headers"), "kuma://role/client").await.map(drop)
}

/// A running pod cannot take a tag that a new one would be denied.
async fn check_constraints(cluster: &Cluster) -> Result<()> {
    let set_constraints = async |constraints: Value| {
        let patch = json!({"spec": {"constraints": constraints}});
        cluster.run(&format!("kubectl patch mesh default --type merge -p '{patch}'")).await
    };
    set_constraints(json!({"dataplaneProxy": {"restrictions": [{"tags": {"team": "admin"}}]}}))
        .await?;
    cluster.wait_for(&format!("{HIGUMA} get mesh default -o yaml"), "restrictions").await?;

    cluster.run("kubectl -n shop label pods -l app=web team=admin").await?;
    cluster.wait_for(&format!("! {HIGUMA} check"), "new Services or labels are rejected").await?;
    // The gateway shares the name `billing`, and so gets some of these calls.
    let headers = cluster.wait_for(&call("web", "api/?headers"), "api-pod").await?;
    ensure!(
        headers.contains("kuma://role/client") && !headers.contains("kuma://team/admin"),
        "{headers}"
    );

    // A denial of the new label misses the pod until the zone has stored that label.
    let from = json!({"kind": "MeshSubset", "tags": {"team": "admin"}});
    let denial = json!({
        "apiVersion": "kuma.io/v1alpha1", "kind": "MeshTrafficPermission", "metadata": {"name": "no-admin"},
        "spec": {"from": [{"targetRef": from, "default": {"action": "Deny"}}]},
    });
    cluster.sh("kubectl -n shop apply -f -").stdin(&denial.to_string()).ok().await?;
    let wait = "kubectl -n shop wait meshtrafficpermission/no-admin";
    cluster.run(&format!("{wait} --for=condition=Accepted --timeout 100s")).await?;
    cluster.run(&format!("! {wait} --for=condition=Converged --timeout 5s")).await?;

    set_constraints(Value::Null).await?;
    cluster.run(&format!("{wait} --for=condition=Converged --timeout 100s")).await?;
    cluster.run("kubectl -n shop delete meshtrafficpermission no-admin").await?;
    cluster.wait_for(&call("web", "api/?headers"), "kuma://team/admin").await.map(drop)
}

async fn check_self_granted_name(cluster: &Cluster) -> Result<()> {
    cluster
        .run("kubectl -n shop create rolebinding owner --clusterrole cluster-admin --user owner")
        .await?;
    let annotate = "kubectl --as owner annotate --overwrite namespace shop";
    cluster.wait_for(&format!("{annotate} team=a"), "annotated").await?;

    let error =
        cluster.run(&format!("! {annotate} higuma.io/allowed-services=billing 2>&1")).await?;
    assert!(error.contains("ask a cluster administrator"), "{error}");
    Ok(())
}

/// Makes a pod's proxy invalid, so that the zone cannot update it, and then withdraws its service name.
async fn check_withdrawn_name(cluster: &Cluster) -> Result<()> {
    let labels = Value::from_iter((0..2000).map(|number| (format!("l{number}"), "x")));
    let patch = json!({"metadata": {"labels": labels}}).to_string();
    let pod = "$(kubectl -n shop get pods -l app=gateway -o name)";
    cluster
        .sh(&format!("kubectl -n shop patch {pod} --type merge --patch-file /dev/stdin"))
        .stdin(&patch)
        .ok()
        .await?;
    cluster
        .wait_for(
            "kubectl -n kuma-system logs higuma-control-plane-0",
            "made a pod's proxy invalid",
        )
        .await?;

    let list = format!("{HIGUMA} get dataplanes -o yaml");
    let stored = cluster.run(&list).await?;
    assert_eq!(stored.matches("kuma.io/service: billing").count(), 2, "{stored}");

    cluster.run("kubectl annotate namespace shop higuma.io/allowed-services-").await?;
    let is_withdrawn = || async {
        let stored = cluster.run(&list).await?;
        anyhow::ensure!(!stored.contains("billing"), "{stored}");
        Ok(())
    };
    eventually("no proxy has the withdrawn name", is_withdrawn).await
}

/// Selects running pods with more Service ports than their namespace may have.
async fn check_quota(cluster: &Cluster) -> Result<()> {
    let ports = (1000..1101).map(|port| json!({"name": format!("p{port}"), "port": port}));
    let mut wide = service("api");
    wide["metadata"]["name"] = "wide".into();
    wide["spec"]["ports"] = ports.collect();
    cluster.sh("kubectl -n shop apply -f -").stdin(&wide.to_string()).ok().await?;

    let failed_check = format!("! {HIGUMA} check");
    cluster.wait_for(&failed_check, "--quota namespace/shop.services=LIMIT").await?;
    cluster.run(&call("web", "api")).await?;

    // The pods can still reconnect.
    cluster.run("kubectl -n kuma-system delete pod higuma-control-plane-0 --wait=false").await?;
    cluster.wait_for_termination("kuma-system", "higuma-control-plane-0").await?;
    cluster.wait_for(&failed_check, "--quota namespace/shop.services=LIMIT").await?;

    cluster.run("kubectl -n shop delete service wide").await?;
    cluster.wait_for(&format!("{HIGUMA} check"), "quorum").await.map(drop)
}

/// Calls a server on the VM through the chart's egress, with the ID of a service account.
async fn check_egress(cluster: &Cluster) -> Result<()> {
    cluster.run("helm upgrade higuma deploy/chart -n kuma-system --wait --set egress.enabled=true,egress.replicas=1").await?;
    cluster.run(&format!("ip route add default via {}", cluster.node)).await?;
    cluster.spawn(
        "outside",
        "higuma demo-app --bind 0.0.0.0:7000 --service a --version a --zone a --instance outside",
    )?;
    let resource = |kind: &str, spec: Value| {
        let metadata = json!({"name": "outside", "namespace": "kuma-system"});
        format!(
            "---\n{}\n",
            json!({"apiVersion": "kuma.io/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec})
        )
    };
    let id =
        json!({"type": "Exact", "value": "spiffe://default.default.mesh.local/ns/shop/sa/default"});
    let target = json!({"kind": "MeshExternalService", "name": "outside"});
    let manifests = [
        format!("{MESH}  routing: {{zoneEgress: true}}\n"),
        resource(
            "MeshIdentity",
            json!({"selector": {"dataplane": {"matchLabels": {"app": "web"}}}}),
        ),
        resource(
            "MeshExternalService",
            json!({"match": {"port": 80, "protocol": "http"}, "endpoints": [{"address": cluster.vm, "port": 7000}]}),
        ),
        resource(
            "MeshTrafficPermission",
            json!({"targetRef": target, "rules": [{"default": {"allow": [{"spiffeID": id}]}}]}),
        ),
    ];
    cluster.apply("egress.yaml", &manifests.concat()).await?;
    cluster.wait_for(&call("web", "outside.extsvc.mesh.local"), "outside").await?;
    cluster.sh(&call("gateway", "outside.extsvc.mesh.local")).exits(1).await.map(drop)
}

/// Deploys a pod with all kinds of probes, behind a multi-port and a headless Service.
async fn deploy_api(cluster: &Cluster) -> Result<()> {
    cluster.load_image("etcd:1", r#""$(command -v etcd)""#).await?;
    let (mut pod, url) = (cluster.pod("api"), "http://0.0.0.0:2379");
    let probe =
        |action: &str| json!({action: {"port": 2379}, "periodSeconds": 1, "failureThreshold": 100});
    let etcd = json!({"name": "etcd", "image": "etcd:1", "workingDir": "/tmp",
        "securityContext": without_net_raw(),
        "command": ["etcd", "--listen-client-urls", url, "--advertise-client-urls", url],
        "startupProbe": probe("tcpSocket"), "readinessProbe": probe("grpc")});
    pod["spec"]["containers"].as_array_mut().context("no containers")?.push(etcd);
    let (mut api, mut headless) = (service("api"), service("api"));
    api["spec"]["ports"]
        .as_array_mut()
        .context("no ports")?
        .push(json!({"name": "etcd", "port": 2379}));
    (headless["metadata"]["name"], headless["spec"]["clusterIP"]) = ("peers".into(), "None".into());
    cluster.deploy("shop", &pod, &[api, headless]).await
}

async fn check_discovery(cluster: &Cluster) -> Result<()> {
    for (client, url, text) in [
        ("web", "api/?headers", "spiffe://default/web_shop_svc"),
        ("web", "api.shop.svc.cluster.local:2379/version", "etcdserver"),
        ("web", "peers.shop:8080", "api-pod"),
        ("web", "api_shop_svc_80.mesh", "api-pod"),
        ("web", "api.shop.svc.80.mesh/old", "/new"),
        ("gateway", "api/?headers", "spiffe://default/gateway_shop_svc_80"),
    ] {
        cluster.wait_for(&call(client, url), text).await?;
    }
    cluster.wait_for(&format!("{HIGUMA} inspect dataplanes | grep web-"), "Online").await?;
    cluster.wait_for(&format!("curl -s {}:30080", cluster.node), "gateway-pod").await?;

    // A label is part of the identity, which changes without a restart.
    cluster.run("kubectl -n shop label pods -l app=web role-").await?;
    eventually("web loses its permission", || cluster.sh(&call("web", "api")).exits(1)).await?;
    let log = format!(
        "{} || true; kubectl -n shop logs deployment/web -c kuma-sidecar",
        call("web", "api")
    );
    cluster.wait_for(&log, ":80 was refused: no reachable service").await?;
    cluster.run("kubectl -n shop label pods -l app=web role=client").await?;
    cluster.wait_for(&call("web", "api"), "api-pod").await?;

    cluster.apply("mesh.yaml", &format!("{MESH}  meshServices: {{mode: Exclusive}}\n")).await?;
    cluster
        .wait_for(&format!("{HIGUMA} get meshservice api.shop -o yaml"), "state: Available")
        .await?;
    for (url, text) in
        [("api/old", "/new"), ("api:2379/version", "etcdserver"), ("peers:8080", "api-pod")]
    {
        cluster.wait_for(&call("web", url), text).await?;
    }

    let spec = json!({"selector": {"dataplaneTags": {"app": "api"}}, "ports": [{"port": 8080}]});
    let own = json!({"apiVersion": "kuma.io/v1alpha1", "kind": "MeshService",
        "metadata": {"name": "api", "namespace": "shop"}, "spec": spec});
    let stored = format!("{HIGUMA} get meshservice api.shop -o yaml");
    cluster.apply("service.json", &own.to_string()).await?;
    ensure!(!cluster.run(&stored).await?.contains("k8s-controller"), "the Service took it back");
    cluster.run("kubectl delete -f service.json").await?;
    cluster.wait_for(&stored, "k8s-controller").await.map(drop)
}

async fn check_injection(cluster: &Cluster) -> Result<()> {
    cluster.sh("kubectl -n shop get pods -l app=web -o yaml").ok().await?.assert_stdout("321Mi");
    let api = "api.shop.svc.cluster.local";
    let container = json!({"name": "app", "image": IMAGE, "command": ["wget", "-qO-", api],
        "securityContext": without_net_raw()});
    let metadata = json!({"labels": {"role": "client"},
        "annotations": {"kuma.io/virtual-probes": "enabled", "kuma.io/sidecar-drain-time": "0s"}});
    // Without search domains, the control plane's name does not resolve.
    let spec = json!({"restartPolicy": "Never", "containers": [container],
        "dnsPolicy": "None", "dnsConfig": {"nameservers": ["10.202.0.10"]}});
    let template = json!({"metadata": metadata, "spec": spec});
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "once"},
        "spec": {"backoffLimit": 0, "template": template}});
    let applied = cluster.sh("kubectl -n shop apply -f -").stdin(&job.to_string()).ok().await?;
    applied.assert_stderr("Warning: annotation kuma.io/virtual-probes is not supported");
    cluster.run("kubectl -n shop wait --for=condition=Complete --timeout=100s job/once").await?;
    eventually("the Job's proxy is removed", || async {
        ensure!(!cluster.run(&format!("{HIGUMA} get dataplanes")).await?.contains("once"));
        Ok(())
    })
    .await?;

    // The probe fails when the application does, although Envoy accepts all connections.
    let pod_ip =
        cluster.run("kubectl -n shop get pods -l app=api -o jsonpath={..status.podIP}").await?;
    let paths =
        cluster.run("kubectl -n shop get pods -l app=api -o jsonpath={..httpGet.path}").await?;
    let paths =
        Vec::from_iter(paths.split_whitespace().filter(|path| path.starts_with("/probes/")));
    ensure!(paths.len() == 3, "{paths:?}");
    let probes = format!(
        "for path in {}; do wget -qO- {pod_ip}:15020$path || exit; done; ! wget -qO- {pod_ip}:15020/probes/0",
        paths.join(" ")
    );
    cluster.on_node(&format!("alias wget='busybox wget'\n{probes}")).await?;
    let absent = json!({"spec": {"containers": [{"name": "a", "image": IMAGE,
        "securityContext": without_net_raw(),
        "readinessProbe": {"tcpSocket": {"port": 81}, "periodSeconds": 1}}]}});
    cluster
        .run(&format!("kubectl -n shop run absent --image {IMAGE} --overrides '{absent}'"))
        .await?;
    cluster
        .wait_for(
            "kubectl -n shop get events",
            "Readiness probe failed: HTTP probe failed with statuscode: 503",
        )
        .await?;
    Ok(())
}

async fn check_identity(cluster: &Cluster) -> Result<()> {
    let in_web = "kubectl -n shop exec -i deployment/web -c kuma-sidecar -- env -u HIGUMA_STATE_DIR -u HIGUMA_PROBE_PORT \
                  -u HIGUMA_PROBES higuma dp run --dataplane-file -";
    let victim =
        cluster.run("kubectl -n shop get pods -l app=api -o jsonpath={..metadata.name}").await?;
    let inbound = json!({"port": 1, "servicePort": 2, "tags": {"kuma.io/service": "billing"}});
    for name in [&format!("{victim}.shop"), "billing"] {
        let forged = json!({"type": "Dataplane", "name": name, "networking": {"address": "192.0.2.1", "inbound": [inbound]}});
        cluster
            .sh(in_web)
            .stdin(&forged.to_string())
            .exits(1)
            .await?
            .assert_stderr("not that of the pod");
    }

    cluster.run("kubectl -n shop annotate service gateway higuma.io/service=billing").await?;
    cluster.run("kubectl -n shop annotate service api 80.higuma.io/service=billing").await?;
    cluster.wait_for(&format!("{HIGUMA} inspect dataplanes"), "an administrator must list").await?;
    cluster
        .sh(&call("gateway", "api/?headers"))
        .ok()
        .await?
        .assert_stdout("default/gateway_shop_svc_80");
    cluster.run("kubectl annotate namespace shop higuma.io/allowed-services=billing").await?;
    cluster
        .wait_for(&call("gateway", "billing.mesh/?headers"), "URI=spiffe://default/billing")
        .await
        .map(drop)
}
