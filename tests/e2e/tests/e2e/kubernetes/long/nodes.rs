//! Two nodes with the CNI plugin, and pods that meet the Pod Security level `restricted`.
//! The caller and the control plane stay on the first node.

use std::net::IpAddr;

use higuma_e2e::kubernetes::{Cluster, GLOBAL, MESH, ZONE, service};
use higuma_e2e::*;

use super::ALLOW_ALL;
use crate::kubernetes::{copies, with_cluster};
use crate::support::wait_eq;

const UPGRADE: &str = "helm upgrade higuma deploy/chart -n kuma-system --reuse-values";
const AGENTS: &str = "kubectl -n kuma-system get pods -l app.kubernetes.io/component=cni";
const AGENT_LOGS: &str = "kubectl -n kuma-system logs -l app.kubernetes.io/component=cni";
const CONFLIST: &str = "/etc/cni/net.d/10-bridge.conflist";
const TCP_PORT: u16 = 81;
const ADMIN_PORT: u16 = 9901;

#[tokio::test]
async fn restricted_pods_survive_node_operations() -> Result<()> {
    require!(Kubernetes);
    with_cluster(async |cluster| {
        let nodes = Nodes::start(cluster).await?;
        nodes.check_repair().await.context("a node without the plugin")?;
        nodes.check_annotations().await.context("annotations")?;
        nodes.check_request_from_outside().await.context("a request from outside the mesh")?;
        copies::check_debug_copy(cluster).await.context("a copied pod")?;
        copies::check_restored_pod(cluster).await.context("a restored pod")?;
        nodes.check_broken_upgrade().await.context("a broken upgrade")?;
        nodes.check_upgrade().await.context("an upgrade")?;
        nodes.check_power_loss().await.context("a power loss")?;
        nodes.check_drain().await.context("a drain")?;
        nodes.check_control_plane_eviction().await.context("the control plane's eviction")?;
        nodes.check_uninstallation().await.context("the uninstallation")
    })
    .await
}

struct Nodes<'a> {
    cluster: &'a Cluster,
    second: String,
    /// The ports of the Service `api`, as seen from the pod of `web`.
    http: Endpoint,
    tcp: Endpoint,
    /// The admin interface of that pod's Envoy.
    admin: Endpoint,
}

/// Returns a pod template that reports its node's name as its instance.
fn restricted_pod(cluster: &Cluster, name: &str) -> Value {
    let mut pod = cluster.pod(name);
    pod["spec"]["securityContext"] = json!({"runAsNonRoot": true, "runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"}});

    let container = &mut pod["spec"]["containers"][0];
    container["securityContext"] =
        json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}});
    container["resources"] = json!({"requests": {"cpu": "1m", "memory": "1Mi"}});
    container["env"] =
        json!([{"name": "INSTANCE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}]);
    pod
}

/// Deploys a server with an HTTP and a TCP port, whose replicas spread over the available nodes.
async fn deploy_api(cluster: &Cluster) -> Result<()> {
    let mut pod = restricted_pod(cluster, "api");
    let http = pod["spec"]["containers"][0].clone();
    let mut tcp: Value =
        http.to_string().replace("8080", "8081").replace("\"http\"", "\"tcp\"").parse()?;
    tcp["name"] = "tcp".into();
    pod["spec"]["containers"] = json!([http, tcp]);
    pod["spec"]["topologySpreadConstraints"] = json!([{
        "maxSkew": 1,
        "topologyKey": "kubernetes.io/hostname",
        "whenUnsatisfiable": "DoNotSchedule",
        "nodeTaintsPolicy": "Honor",
        "labelSelector": {"matchLabels": {"app": "api"}},
    }]);

    let mut api = service("api");
    let tcp_port = json!({"name": "tcp", "port": TCP_PORT, "targetPort": "tcp"});
    api["spec"]["ports"] = json!([api["spec"]["ports"][0], tcp_port]);
    cluster.deploy("shop", &pod, &[api]).await
}

impl<'a> Nodes<'a> {
    /// The agent runs only on nodes with the label `agent`, which the second one does not have yet.
    async fn start(cluster: &'a Cluster) -> Result<Self> {
        let install = "kubectl label nodes --all agent=present
            helm install higuma deploy/chart -n kuma-system --create-namespace --wait \
                --set cni.enabled=true,cni.nodeSelector.agent=present \
                --set podSecurity.enabled=true,podSecurity.sharedNodes=true";
        cluster.run(install).await?;
        cluster.apply("mesh.yaml", MESH).await?;
        cluster.apply("allow.yaml", &ALLOW_ALL.replace(GLOBAL, ZONE)).await?;

        cluster.namespace("shop").await?;
        let confine = "kubectl -n shop create quota tenant --hard=count/pods=50,cpu=4,memory=8Gi
            kubectl label namespace shop higuma.io/pod-security=baseline \
                pod-security.kubernetes.io/enforce=restricted";
        cluster.run(confine).await?;
        deploy_api(cluster).await?;
        let mut web = restricted_pod(cluster, "web");
        web["metadata"]["annotations"]["kuma.io/envoy-admin-port"] = ADMIN_PORT.to_string().into();
        cluster.deploy("shop", &web, &[]).await?;

        let web = Network::from_pid(cluster.pid("demo-app.*--service web").await?)?;
        let api =
            cluster.run("kubectl -n shop get service api -o jsonpath={.spec.clusterIP}").await?;
        let api: IpAddr = api.parse()?;
        Ok(Self {
            cluster,
            second: cluster.start_second_node().await?,
            http: web.endpoint((api, 80)),
            tcp: web.endpoint((api, TCP_PORT)),
            admin: web.endpoint(([127, 0, 0, 1], ADMIN_PORT)),
        })
    }

    fn first(&self) -> &str {
        self.second.trim_end_matches(".2")
    }

    fn start_load(&self) -> Load {
        let mut load = Load::start_at("http", &self.http);
        load.add_connections_at("tcp", &self.tcp);
        load
    }

    /// Creates a pod on the second node. The API server may first try a connection to a dead injector.
    async fn create(&self, name: &str, metadata: Value) -> Result<()> {
        eventually("the pod is admitted", || self.try_create(name, metadata.clone())).await
    }

    async fn try_create(&self, name: &str, mut metadata: Value) -> Result<()> {
        metadata["name"] = name.into();
        let mut spec = restricted_pod(self.cluster, name)["spec"].take();
        spec["nodeSelector"] = json!({"kubernetes.io/hostname": self.second});

        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
        self.cluster.sh("kubectl -n shop create -f -").stdin(&pod.to_string()).ok().await.map(drop)
    }

    async fn delete(&self, name: &str) -> Result<()> {
        self.cluster.run(&format!("kubectl -n shop delete pod {name} --now")).await.map(drop)
    }

    /// Waits until a pod is ready, and returns whether it answers a caller without a certificate.
    async fn accepts_plaintext(&self, name: &str) -> Result<bool> {
        let wait = format!("kubectl -n shop wait --for=condition=Ready --timeout=100s pod/{name}");
        let address = self.cluster.run(&format!("{wait} -o jsonpath={{.status.podIP}}")).await?;
        let call = format!("timeout 20 busybox wget -Y off -qO- {address}:8080");
        Ok(self.cluster.on_node(&call).await.is_ok())
    }

    async fn check_is_redirected(&self, name: &str) -> Result<()> {
        ensure!(!self.accepts_plaintext(name).await?, "{name} accepts plaintext");

        let url = "api_shop_svc_80.mesh/?headers";
        let call = format!("kubectl -n shop exec {name} -c app -- timeout 10 wget -qO- {url}");
        self.cluster.wait_for(&call, "URI=kuma://k8s.kuma.io/namespace/shop").await.map(drop)
    }

    /// The runtime must have called the plugin, so that the pod needs no repair.
    async fn check_new_meshed_pod(&self) -> Result<()> {
        self.create("meshed", json!({})).await?;
        self.check_is_redirected("meshed").await?;

        let log = self.cluster.run("kubectl -n shop logs meshed -c kuma-validation").await?;
        ensure!(!log.contains("not redirected"), "{log}");
        self.delete("meshed").await
    }

    async fn check_new_plain_pod(&self) -> Result<()> {
        self.create("plain", json!({"labels": {"kuma.io/sidecar-injection": "disabled"}})).await?;
        ensure!(self.accepts_plaintext("plain").await?, "a pod outside the mesh is unreachable");
        self.delete("plain").await
    }

    async fn check_repair(&self) -> Result<()> {
        let cluster = self.cluster;
        self.create("early", json!({})).await?;
        cluster.wait_for("kubectl -n shop logs early -c kuma-validation", "not redirected").await?;
        self.check_new_plain_pod().await?;
        let status = cluster.run("kubectl -n shop get pod early").await?;
        ensure!(status.contains("Init:1/2"), "{status}");

        cluster.run(&format!("kubectl label node {} agent=present", self.second)).await?;
        self.check_is_redirected("early").await?;
        self.delete("early").await?;

        cluster.run("kubectl -n shop scale deployment api --replicas 2").await?;
        cluster.run("kubectl -n shop rollout status deployment api").await.map(drop)
    }

    async fn check_annotations(&self) -> Result<()> {
        let excluded = json!({"traffic.kuma.io/exclude-inbound-ports": "8080"});
        let forged = json!({"higuma.io/redirect": r#"{"no-inbound": true}"#});
        self.create("excluded", json!({"annotations": excluded})).await?;
        self.create("forged", json!({"annotations": forged})).await?;

        ensure!(self.accepts_plaintext("excluded").await?, "the excluded port is redirected");
        self.check_is_redirected("forged").await?;
        self.delete("excluded forged").await
    }

    /// An application must not be able to divert the traffic of its pod.
    async fn check_request_from_outside(&self) -> Result<()> {
        self.create("plain", json!({"labels": {"kuma.io/sidecar-injection": "disabled"}})).await?;
        ensure!(self.accepts_plaintext("plain").await?, "a pod outside the mesh is unreachable");

        self.cluster
            .spawn("request", "kubectl -n shop exec plain -- higuma cni wait --settings {}")?;
        self.cluster.wait_for(AGENT_LOGS, "the request is from user 1000").await?;
        ensure!(self.accepts_plaintext("plain").await?, "the agent granted the request");
        self.delete("plain").await
    }

    async fn check_broken_upgrade(&self) -> Result<()> {
        let cluster = self.cluster;
        cluster.load_image("higuma-proxy:broken", "bin/higuma").await?;
        let patch = json!({"spec": {
            "updateStrategy": {"rollingUpdate": {"maxSurge": "100%"}},
            "template": {"spec": {"containers": [{"name": "agent", "image": "higuma-proxy:broken"}]}},
        }});
        cluster
            .run(&format!("kubectl -n kuma-system patch daemonset higuma-cni -p '{patch}'"))
            .await?;
        cluster.wait_for(&format!("{AGENT_LOGS} | grep -c 'nft not found'"), "2").await?;

        self.check_new_plain_pod().await?;
        self.check_new_meshed_pod().await
    }

    async fn check_upgrade(&self) -> Result<()> {
        let cluster = self.cluster;
        let programs = r#"bin/higuma "$HIGUMA_ENVOY" "$(command -v nft)""#;
        cluster.load_image("higuma-proxy:next", programs).await?;

        let read_plugin = "cat /opt/cni/bin/higuma-cni";
        let read_change_time = format!("stat --format %z {CONFLIST}");
        let plugin = cluster.on_second_node(read_plugin).await?;
        let change_time = cluster.on_second_node(&read_change_time).await?;
        let load = self.start_load();
        wait_for_calls(&load, &self.second).await?;

        cluster.run(&format!("{UPGRADE} --force-conflicts --set image.tag=next")).await?;
        self.check_new_meshed_pod().await?;
        cluster.run("kubectl -n kuma-system rollout status daemonset higuma-cni").await?;
        super::wait_for_release(cluster, ZONE).await?;
        self.check_new_meshed_pod().await?;

        ensure!(cluster.on_second_node(read_plugin).await? != plugin, "the plugin is the old one");
        ensure!(
            cluster.on_second_node(&read_change_time).await? == change_time,
            "the network configuration has changed"
        );
        wait_for_calls(&load, &self.second).await?;
        load.finish().await?;
        self.check_injectors_stay_spread().await
    }

    async fn check_injectors_stay_spread(&self) -> Result<()> {
        let list_nodes = "kubectl -n kuma-system get pods -l app.kubernetes.io/component=injector \
                          -o jsonpath={..spec.nodeName}";
        for rollout in 0..3 {
            let upgrade = format!("{UPGRADE} --wait --set injector.podLabels.rollout=r{rollout}");
            self.cluster.run(&upgrade).await?;
            super::wait_for_release(self.cluster, ZONE).await?;

            let nodes = self.cluster.run(list_nodes).await?;
            let nodes = Vec::from_iter(nodes.split_whitespace());
            ensure!(nodes.len() == 2 && nodes[0] != nodes[1], "the injectors are on {nodes:?}");
        }
        Ok(())
    }

    /// Calls that are in flight can fail. The node returns with the plugin, but without its agent.
    async fn check_power_loss(&self) -> Result<()> {
        let Self { cluster, second, .. } = self;
        let interrupted = self.start_load();
        wait_for_calls(&interrupted, second).await?;
        cluster.kill_second_node().await?;
        cluster.run(&format!("kubectl label node {second} agent-")).await?;

        cluster.wait_for(&format!("kubectl get node {second}"), "NotReady").await?;
        eventually("calls avoid the dead node", || async {
            let load = self.start_load();
            wait_for_calls(&load, self.first()).await?;
            load.finish().await
        })
        .await?;
        drop(interrupted);

        let load = self.start_load();
        cluster.start_second_node().await?;
        wait_for_calls(&load, second).await?;
        self.check_new_plain_pod().await?;
        self.check_new_meshed_pod().await?;
        cluster.on_second_node("! pgrep -f '^higuma cni run'").await?;

        cluster.run(&format!("kubectl label node {second} agent=present")).await?;
        cluster
            .wait_for(&format!("{AGENTS} --field-selector spec.nodeName={second}"), "1/1")
            .await?;
        load.finish().await.map(drop)
    }

    /// Evicts the only control plane, and then a server. The first node has the volume, so it cannot return meanwhile.
    async fn check_control_plane_eviction(&self) -> Result<()> {
        let cluster = self.cluster;
        let first = self.first();
        let load = self.start_load();
        cluster.run("kubectl -n shop scale deployment api --replicas 3").await?;
        wait_for_calls(&load, &self.second).await?;

        let server = format!("pods -n shop -l app=api --field-selector spec.nodeName={first}");
        let get = format!("kubectl get {server} -o jsonpath={{.items[0].status.podIP}}");
        let address = cluster.run(&get).await?;
        let endpoint = format!("::{}:8080::priority::0", address.trim());
        let is_preferred = async || Ok(self.admin.get("/clusters").await?.body.contains(&endpoint));
        wait_eq("the server gets calls", true, &is_preferred).await?;

        let evict = format!(
            "kubectl cordon {first}
            kubectl -n kuma-system delete pod higuma-control-plane-0 --wait=false
            kubectl delete {server} --wait=false"
        );
        cluster.run(&evict).await?;
        wait_eq("the server gets calls", false, &is_preferred).await?;

        cluster.run(&format!("kubectl uncordon {first}")).await?;
        super::wait_for_release(cluster, ZONE).await?;
        load.finish().await.map(drop)
    }

    async fn check_drain(&self) -> Result<()> {
        let Self { cluster, second, .. } = self;
        let load = self.start_load();
        wait_for_calls(&load, second).await?;

        cluster
            .run(&format!("kubectl drain {second} --ignore-daemonsets --delete-emptydir-data"))
            .await?;
        cluster.run("kubectl -n shop rollout status deployment api").await?;
        wait_for_calls(&load, self.first()).await?;
        load.finish().await?;

        cluster.run(&format!("kubectl uncordon {second}")).await.map(drop)
    }

    async fn check_uninstallation(&self) -> Result<()> {
        let cluster = self.cluster;
        let load = self.start_load();
        cluster.run(&format!("{UPGRADE} --wait --set cni.draining=true")).await?;
        super::wait_for_release(cluster, ZONE).await?;
        let error =
            self.try_create("meshed", json!({})).await.err().context("the pod was admitted")?;
        ensure!(format!("{error:#}").contains("violates PodSecurity"), "{error:#}");
        cluster.on_node(&format!("grep higuma {CONFLIST}")).await?;

        cluster
            .run(&format!("{UPGRADE} --wait --set cni.enabled=false,cni.draining=false"))
            .await?;
        cluster.wait_for(&format!("{AGENTS} 2>&1"), "No resources").await?;

        let clean_up = format!(
            "! grep higuma {CONFLIST} && rm -r /opt/cni/bin/higuma-cni /opt/cni/bin/.higuma-*"
        );
        cluster.on_node(&clean_up).await?;
        cluster.on_second_node(&clean_up).await?;
        self.check_new_plain_pod().await?;
        load.finish().await.map(drop)
    }
}

async fn wait_for_calls(load: &Load, node: &str) -> Result<()> {
    load.wait_for("http", node, 50).await?;
    load.wait_for("tcp", node, 50).await
}
