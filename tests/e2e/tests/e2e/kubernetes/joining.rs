//! Services that join the mesh, leave it, or stay partly outside it.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::pin;

use higuma_e2e::kubernetes::{Cluster, MESH, service};
use higuma_e2e::*;
use tokio::sync::Mutex;

use super::HIGUMA;

const GUIDE: &str = include_str!("../../../../../docs/guides/kubernetes.md");
const HTTP_PORT: u16 = 80;
const TCP_PORT: u16 = 81;

/// Installs a zone, and follows the guide in a mesh with mTLS.
pub(super) async fn check(cluster: &Cluster) -> Result<()> {
    install(cluster).await?;
    check_without_mtls(cluster).await?;
    cluster.apply("mesh.yaml", MESH).await?;

    let clients = Clients::deploy(cluster).await?;
    follow_guide(&Namespace::create(cluster, "store").await?, &clients).await?;
    check_forbidden_sidecars(&Namespace::create(cluster, "baseline").await?).await?;
    check_scoped_quota(&Namespace::create(cluster, "scoped").await?).await?;
    check_remaining_sidecar(&Namespace::create(cluster, "remaining").await?).await?;
    check_mixed_service(&Namespace::create(cluster, "mixed").await?, &clients).await?;
    check_edited_service(&Namespace::create(cluster, "edited").await?, &clients).await
}

async fn install(cluster: &Cluster) -> Result<()> {
    cluster
        .run("helm install higuma deploy/chart -n kuma-system --create-namespace --wait")
        .await?;
    cluster.wait_for("kubectl get mesh default", "True").await?;
    Ok(())
}

/// Checks that policies are not reported as enforced in the chart's Mesh, which has no mTLS.
async fn check_without_mtls(cluster: &Cluster) -> Result<()> {
    let namespace = Namespace::create(cluster, "unenforced").await?;
    let deny = json!({"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}});
    let policies = [
        ("MeshTrafficPermission", json!({"from": [deny]})),
        ("MeshTLS", json!({"rules": [{"default": {"mode": "Strict"}}]})),
    ];
    for (kind, spec) in policies {
        let metadata = json!({"name": "test", "namespace": namespace.name});
        let policy = json!({"apiVersion": "kuma.io/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec});
        let output = cluster.sh("kubectl apply -f -").stdin(&policy.to_string()).ok().await?;
        output.assert_stderr(&format!(
            "this {kind} is not enforced, because mesh default has no mTLS"
        ));
    }

    let reason = r#"{.status.conditions[?(@.type=="Converged")].reason}"#;
    let get_reason = format!("kubectl -n unenforced get meshtls test -o jsonpath='{reason}'");
    cluster.wait_for(&get_reason, "Skipped").await?;
    let report =
        cluster.wait_for(&format!("{HIGUMA} check"), "its proxies accept plaintext").await?;
    ensure!(
        report.contains("enforces no permission, such as MeshTrafficPermission test"),
        "{report}"
    );

    namespace.kubectl("delete meshtls,meshtrafficpermission --all").await?;
    namespace.delete().await
}

/// Installs a zone, and does the same without mTLS and with MeshServices.
pub(super) async fn check_all_modes(cluster: &Cluster) -> Result<()> {
    install(cluster).await?;
    let clients = Clients::deploy(cluster).await?;
    follow_guide(&Namespace::create(cluster, "plaintext").await?, &clients).await?;

    for mode in ["Disabled", "Everywhere", "Exclusive"] {
        cluster.apply("mesh.yaml", &format!("{MESH}  meshServices: {{mode: {mode}}}\n")).await?;

        let name = mode.to_lowercase();
        let mixed = Namespace::create(cluster, &format!("mixed-{name}")).await?;
        check_mixed_service(&mixed, &clients).await.context(mode)?;
        let edited = Namespace::create(cluster, &format!("edited-{name}")).await?;
        check_edited_service(&edited, &clients).await.context(mode)?;
        follow_guide(&Namespace::create(cluster, &name).await?, &clients).await.context(mode)?;
    }
    Ok(())
}

/// The networks of the calling pods, which are in the namespace `clients`.
struct Clients {
    meshed: Network,
    gateway: Network,
    unmeshed: Network,
}

impl Clients {
    async fn deploy(cluster: &Cluster) -> Result<Self> {
        cluster.namespace("clients").await?;

        let mut gateway = demo_pod(cluster, "edge");
        gateway["metadata"]["annotations"]["kuma.io/gateway"] = "enabled".into();
        let deploy = async |name: &str, pod: Value| {
            cluster.deploy("clients", &pod, &[]).await?;
            let pid = cluster.pid(&format!("demo-app.*--instance {name}-pod")).await?;
            anyhow::Ok(Network::from_pid(pid)?)
        };
        let (meshed, gateway, unmeshed) = tokio::try_join!(
            deploy("caller", demo_pod(cluster, "caller")),
            deploy("edge", gateway),
            deploy("outsider", without_sidecar(demo_pod(cluster, "outsider"))),
        )?;
        Ok(Self { meshed, gateway, unmeshed })
    }
}

struct Namespace<'a> {
    cluster: &'a Cluster,
    name: String,
}

impl<'a> Namespace<'a> {
    async fn create(cluster: &'a Cluster, name: &str) -> Result<Self> {
        cluster.run(&format!("kubectl create namespace {name}")).await?;
        Ok(Self { cluster, name: name.to_owned() })
    }

    async fn kubectl(&self, arguments: &str) -> Result<String> {
        self.cluster.run(&format!("kubectl -n {} {arguments}", self.name)).await
    }

    /// Applies an object that has no condition to wait for.
    async fn apply(&self, object: &Value) -> Result<()> {
        let command = format!("kubectl -n {} apply -f -", self.name);
        self.cluster.sh(&command).stdin(&object.to_string()).ok().await?;
        Ok(())
    }

    async fn cluster_ip(&self, service: &str) -> Result<IpAddr> {
        let get = format!("get service {service} -o jsonpath={{.spec.clusterIP}}");
        Ok(self.kubectl(&get).await?.parse()?)
    }

    /// Runs the shell block under a heading of the guide, and waits until the replaced pods are gone.
    async fn run_guide(&self, heading: &str) -> Result<()> {
        let (_, section) =
            GUIDE.split_once(&format!("# {heading}\n")).context("no such heading")?;
        let (_, block) = section.split_once("```sh\n").context("no shell block")?;
        let (script, _) = block.split_once("```").context("the block does not end")?;
        self.cluster.run(&script.replace("shop", &self.name)).await?;

        let deleted = "get pods -o jsonpath={..deletionTimestamp}";
        eventually("the old pods are gone", || async {
            ensure!(self.kubectl(deleted).await?.is_empty());
            Ok(())
        })
        .await
    }

    async fn count_sidecars(&self) -> Result<usize> {
        Ok(self.kubectl("get pods -l higuma.io/proxy -o name").await?.lines().count())
    }

    async fn delete(&self) -> Result<()> {
        self.kubectl(&format!("delete namespace {} --wait=false", self.name)).await?;
        Ok(())
    }
}

/// Returns a pod of the demo application, which stops listening as soon as it is deleted.
fn demo_pod(cluster: &Cluster, name: &str) -> Value {
    let mut pod = cluster.pod(name);
    pod["metadata"]["annotations"] = json!({"kuma.io/sidecar-drain-time": "2s"});
    pod
}

fn without_sidecar(mut pod: Value) -> Value {
    pod["metadata"]["labels"]["kuma.io/sidecar-injection"] = "disabled".into();
    pod
}

/// Returns a pod that speaks only HTTP/1, on ports 8080 and 8081. It is slow to start, and has the `preStop` hook
/// that a rollout needs even without a mesh.
fn httpd_pod(cluster: &Cluster) -> Value {
    let script = r#"echo '{"instance": "httpd"}' >/tmp/index.html; sleep 3
        httpd -p 8081 -h /tmp; exec httpd -f -p 8080 -h /tmp"#;

    let mut pod = demo_pod(cluster, "httpd");
    let container = &mut pod["spec"]["containers"][0];
    container["command"] = json!(["catatonit", "--", "sh", "-c"]);
    container["args"] = json!([script]);
    container["lifecycle"] = json!({"preStop": {"sleep": {"seconds": 6}}});
    pod
}

async fn follow_guide(namespace: &Namespace<'_>, clients: &Clients) -> Result<()> {
    let cluster = namespace.cluster;
    let mut httpd_service = service("httpd");
    let ports = httpd_service["spec"]["ports"].as_array_mut().context("no ports")?;
    ports.push(json!({"name": "tcp", "port": TCP_PORT, "targetPort": 8081}));

    let deploy =
        async |pod: Value, service: Value| cluster.deploy(&namespace.name, &pod, &[service]).await;
    tokio::try_join!(
        deploy(httpd_pod(cluster), httpd_service),
        deploy(demo_pod(cluster, "abrupt"), service("abrupt")),
        deploy(without_sidecar(demo_pod(cluster, "exempt")), service("exempt")),
    )?;

    let httpd = namespace.cluster_ip("httpd").await?;
    let abrupt = namespace.cluster_ip("abrupt").await?;
    let meshed = [
        clients.meshed.endpoint((httpd, HTTP_PORT)),
        clients.meshed.endpoint((httpd, TCP_PORT)),
        clients.meshed.endpoint((abrupt, HTTP_PORT)),
    ];
    let unmeshed = [HTTP_PORT, TCP_PORT].map(|port| clients.unmeshed.endpoint((httpd, port)));

    let inside = Calls::start("meshed", &meshed).await?;
    let outside = Calls::start("unmeshed", &unmeshed).await?;
    // The guide's policy must win over this one, in both of its modes.
    let strict = json!({"rules": [{"default": {"mode": "Strict"}}]});
    let metadata = json!({"name": "default", "labels": {"kuma.io/mesh": "default"}});
    let strict = json!({"apiVersion": "kuma.io/v1alpha1", "kind": "MeshTLS", "metadata": metadata, "spec": strict});
    namespace.apply(&strict).await?;
    // The dry run of a CronJob's pod must not stop step 2.
    namespace.kubectl("create cronjob report --image=absent --schedule=@yearly").await?;

    namespace.run_guide("1. Allow its callers").await?;
    namespace.run_guide("2. Restart its pods").await?;
    let generation = "get deployment exempt -o jsonpath={.metadata.generation}";
    assert_eq!(namespace.kubectl(generation).await?.trim(), "1", "it has opted out");
    assert_eq!(namespace.count_sidecars().await?, 2);
    inside.check().await.context("while joining")?;
    outside.finish().await.context("while joining")?;

    let permissive = json!({"spec": {"rules": [{"default": {"mode": "Permissive"}}]}});
    namespace.kubectl(&format!("patch meshtls default --type merge -p '{permissive}'")).await?;
    let backend = cluster.run("kubectl get mesh default -o jsonpath={.spec.mtls.enabledBackend}");
    if backend.await?.is_empty() {
        let error =
            namespace.run_guide("3. Require mTLS").await.err().context("the step passes")?;
        ensure!(format!("{error:#}").contains("mesh default has no mTLS"), "{error:#}");
    } else {
        namespace.run_guide("3. Require mTLS").await?;
        ensure!(unmeshed[0].get("/").await.is_err(), "a call in plaintext has got an answer");
    }
    inside.check().await.context("inside the mesh")?;

    let keep_alive = Load::start_at("meshed", &clients.meshed.endpoint((abrupt, HTTP_PORT)));
    namespace.run_guide("1. Allow its callers").await?;
    let outside = Calls::start("unmeshed", &unmeshed).await?;
    let outside_keep_alive = Load::start_at("unmeshed", &unmeshed[0]);
    namespace.run_guide("Remove an application").await?;
    assert_eq!(namespace.count_sidecars().await?, 0);
    inside.check().await.context("while leaving")?;

    namespace.kubectl("delete meshtls,meshtrafficpermission --all").await?;
    cluster.run(&format!("{HIGUMA} wait --timeout 100s")).await?;
    inside.finish().await.context("after leaving")?;
    outside.finish().await.context("while leaving")?;
    keep_alive.finish().await?;
    outside_keep_alive.finish().await?;
    namespace.delete().await
}

/// A client's calls to several endpoints, each on a new connection.
struct Calls {
    client: &'static str,
    routes: Vec<Route>,
}

struct Route {
    load: Load,
    instance: String,
}

impl Calls {
    async fn start(client: &'static str, endpoints: &[Endpoint]) -> Result<Self> {
        let mut routes = Vec::new();
        for endpoint in endpoints {
            let call = || async { endpoint.get("/").await?.instance() };
            let instance = eventually("the Service responds", call).await?;
            routes.push(Route { load: Load::start_connections_at(client, endpoint), instance });
        }
        Ok(Self { client, routes })
    }

    /// Checks that calls still succeed, and that none has failed.
    async fn check(&self) -> Result<()> {
        for route in &self.routes {
            route.load.check()?;
            route.load.wait_for(self.client, &route.instance, 10).await?;
        }
        Ok(())
    }

    async fn finish(self) -> Result<()> {
        self.check().await?;
        for route in self.routes {
            route.load.finish().await?;
        }
        Ok(())
    }
}

/// Makes 20 calls, and returns each responding pod and how it was called.
async fn responders(endpoint: &Endpoint) -> Result<Vec<String>> {
    let mut responders = BTreeSet::new();
    for _ in 0..20 {
        let response = endpoint.get("/?headers").await?;
        let transport = if response.body.contains("spiffe://") { "mTLS" } else { "plaintext" };
        responders.insert(format!("{} in {transport}", response.instance()?));
    }
    Ok(Vec::from_iter(responders))
}

async fn wait_for_responders(endpoint: &Endpoint, expected: &[&str]) -> Result<()> {
    eventually(&format!("the calls reach {expected:?}"), || async {
        let actual = responders(endpoint).await?;
        ensure!(actual == expected, "they reach {actual:?}");
        Ok(())
    })
    .await
}

/// The guide must restart nothing in a namespace that would reject the pods with sidecars.
async fn check_forbidden_sidecars(namespace: &Namespace<'_>) -> Result<()> {
    let enforce = "pod-security.kubernetes.io/enforce=baseline";
    namespace.kubectl(&format!("label namespace {} {enforce} --overwrite", namespace.name)).await?;
    namespace.kubectl("create deployment idle --image=absent").await?;

    let error =
        namespace.run_guide("2. Restart its pods").await.err().context("the step passes")?;
    ensure!(format!("{error:#}").contains("NET_ADMIN"), "{error:#}");
    let generation = "get deployment idle -o jsonpath={.metadata.generation}";
    assert_eq!(namespace.kubectl(generation).await?.trim(), "1");
    namespace.delete().await
}

/// The guide must not restart a StatefulSet whose own pod would be rejected, although the namespace admits others.
async fn check_scoped_quota(namespace: &Namespace<'_>) -> Result<()> {
    let template = json!({
        "metadata": {"labels": {"app": "db"}},
        "spec": {"containers": [{"name": "db", "image": "absent"}]},
    });
    let spec = json!({"selector": {"matchLabels": {"app": "db"}}, "template": template});
    let metadata = json!({"name": "db"});
    let database =
        json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata, "spec": spec});
    namespace.apply(&database).await?;
    namespace.kubectl("wait --for=create pod/db-0").await?;
    // It does not apply to a pod without requests, and requires them of all containers of any other.
    namespace.kubectl("create quota cpu --hard=requests.cpu=4 --scopes=NotBestEffort").await?;

    let error =
        namespace.run_guide("2. Restart its pods").await.err().context("the step passes")?;
    ensure!(format!("{error:#}").contains("must specify requests.cpu for: db"), "{error:#}");
    let generation = "get statefulset db -o jsonpath={.metadata.generation}";
    assert_eq!(namespace.kubectl(generation).await?.trim(), "1");

    // A CronJob would fail only at its next run.
    namespace.kubectl("create cronjob report --image=absent --schedule=@yearly").await?;
    let error =
        namespace.run_guide("2. Restart its pods").await.err().context("the step passes")?;
    ensure!(format!("{error:#}").contains("must specify requests.cpu for: report"), "{error:#}");
    namespace.delete().await
}

/// The steps to leave must fail while a pod that no rollout replaces has a sidecar.
async fn check_remaining_sidecar(namespace: &Namespace<'_>) -> Result<()> {
    let name = &namespace.name;
    namespace.kubectl(&format!("label namespace {name} kuma.io/sidecar-injection=enabled")).await?;
    namespace.kubectl("wait --for=create serviceaccount/default").await?;
    namespace.kubectl("run bare --image=absent").await?;

    let error =
        namespace.run_guide("Remove an application").await.err().context("the step passes")?;
    ensure!(format!("{error:#}").contains("still have sidecars: pod/bare"), "{error:#}");
    namespace.delete().await
}

const MESHED: &str = "new-pod in mTLS";
const UNMESHED: &str = "old-pod in plaintext";

/// Calls a Service that has one pod with a sidecar and one without, in a mesh with strict mTLS.
async fn check_mixed_service(namespace: &Namespace<'_>, clients: &Clients) -> Result<()> {
    let cluster = namespace.cluster;
    let name = &namespace.name;
    namespace.kubectl(&format!("label namespace {name} kuma.io/sidecar-injection=enabled")).await?;

    let mut both = service("both");
    both["spec"]["selector"] = json!({"version": "pod"});
    cluster.deploy(name, &without_sidecar(demo_pod(cluster, "old")), &[both]).await?;
    let allow = json!({"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}});
    apply(cluster, name, "MeshTrafficPermission", json!({"from": [allow]})).await?;

    let endpoint = clients.meshed.endpoint((namespace.cluster_ip("both").await?, HTTP_PORT));
    wait_for_responders(&endpoint, &[UNMESHED]).await?;
    cluster.deploy(name, &demo_pod(cluster, "new"), &[]).await?;
    wait_for_responders(&endpoint, &[MESHED, UNMESHED]).await?;

    let pod_ip = namespace.kubectl("get pods -l app=new -o jsonpath={..status.podIP}").await?;
    let pod = clients.gateway.endpoint((pod_ip.parse::<IpAddr>()?, 8080));
    wait_for_responders(&pod, &[MESHED]).await?;
    check_pod_address(namespace, clients, pod.address).await?;

    check_passthrough(namespace, &endpoint).await?;
    check_service_fields(namespace, &endpoint).await?;

    // The listener outlives the last meshed pod, and so do its connections.
    let mut connection = endpoint.http().await?;
    namespace.kubectl("delete deployment new --cascade=foreground").await?;
    wait_for_responders(&endpoint, &[UNMESHED]).await?;
    let response = connection.get("/").await?.ok()?;
    ensure!(!response.headers.contains_key("connection"), "draining: {response:?}");
    namespace.delete().await
}

/// Calls a pod that would accept plaintext, in the cases in which its callers have no listener for its address.
async fn check_pod_address(
    namespace: &Namespace<'_>,
    clients: &Clients,
    address: SocketAddr,
) -> Result<()> {
    let cluster = namespace.cluster;
    let name = &namespace.name;
    let permissive = json!({"rules": [{"default": {"mode": "Permissive"}}]});
    apply(cluster, name, "MeshTLS", permissive).await?;

    let mut without_ports = service("new");
    without_ports["spec"] = json!({"clusterIP": "None", "selector": {"app": "new"}});
    namespace.apply(&without_ports).await?;
    wait_for_responders(&clients.meshed.endpoint(address), &[MESHED]).await?;

    // A port without meshed endpoints must not open the others of its cluster IP.
    let mut partly_served = service("partly-served");
    partly_served["spec"] = json!({"selector": {"app": "new"}, "ports": [
        {"name": "http", "port": HTTP_PORT, "targetPort": 8080, "appProtocol": "http"},
        {"name": "metrics", "port": 9090, "targetPort": "absent"},
    ]});
    namespace.apply(&partly_served).await?;
    let cluster_address = SocketAddr::new(namespace.cluster_ip("partly-served").await?, HTTP_PORT);
    wait_for_responders(&clients.meshed.endpoint(cluster_address), &[MESHED]).await?;

    let set_permission = async |action: &str| {
        let rule = json!({"targetRef": {"kind": "Mesh"}, "default": {"action": action}});
        apply(cluster, name, "MeshTrafficPermission", json!({"from": [rule]})).await
    };
    set_permission("Deny").await?;
    wait_for_responders(&clients.unmeshed.endpoint(address), &["new-pod in plaintext"]).await?;
    for client in [&clients.meshed, &clients.gateway] {
        for address in [address, cluster_address] {
            let response = client.endpoint(address).get("/").await.and_then(Response::ok);
            ensure!(response.is_err(), "a denied client of {address} got {response:?}");
        }
    }

    namespace.kubectl("delete service/new service/partly-served meshtls/test").await?;
    set_permission("Allow").await?;
    Ok(())
}

/// Switches a TCP Service to other meshed pods, and then to another of their ports.
async fn check_edited_service(namespace: &Namespace<'_>, clients: &Clients) -> Result<()> {
    let cluster = namespace.cluster;
    let name = &namespace.name;
    namespace.kubectl(&format!("label namespace {name} kuma.io/sidecar-injection=enabled")).await?;
    let allow = json!({"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}});
    apply(cluster, name, "MeshTrafficPermission", json!({"from": [allow]})).await?;

    let mut green = demo_pod(cluster, "green");
    let script = "exec higuma demo-app --bind 0.0.0.0:9090 --service a --version a --zone a --instance other-port";
    let mut second = green["spec"]["containers"][0].clone();
    second["name"] = "second".into();
    second["command"] = json!(["sh", "-c"]);
    second["args"] = json!([script]);
    second["ports"] = json!([{"name": "other", "containerPort": 9090}]);
    second["readinessProbe"]["httpGet"]["port"] = "other".into();
    green["spec"]["containers"].as_array_mut().context("no containers")?.push(second);

    let mut active = service("active");
    active["spec"] =
        json!({"selector": {"app": "blue"}, "ports": [{"port": TCP_PORT, "targetPort": 8080}]});
    let blue = demo_pod(cluster, "blue");
    let services = [active];
    tokio::try_join!(cluster.deploy(name, &blue, &services), cluster.deploy(name, &green, &[]))?;

    let endpoint = clients.meshed.endpoint((namespace.cluster_ip("active").await?, TCP_PORT));
    eventually("the Service responds", || async { endpoint.get("/").await?.ok() }).await?;
    let open = Load::start_at("open", &endpoint);
    open.wait_for("open", "blue-pod", 10).await?;

    let to_green = json!({"selector": {"app": "green"}});
    let to_other_port = json!({"ports": [{"port": TCP_PORT, "targetPort": 9090}]});
    for (spec, instance) in [(to_green, "green-pod"), (to_other_port, "other-port")] {
        let patch = json!({"spec": spec});
        namespace.kubectl(&format!("patch service active --type merge -p '{patch}'")).await?;
        open.wait_for("open", instance, 100).await?;
    }

    // Only the connection from before the switch still reaches this pod.
    open.wait_for("open", "blue-pod", 10).await?;
    open.finish().await?;

    check_own_endpoints(namespace, clients).await?;

    let permissive = json!({"rules": [{"default": {"mode": "Permissive"}}]});
    apply(cluster, name, "MeshTLS", permissive).await?;
    check_ignored_service(namespace, clients).await?;
    check_requests_in_progress(namespace, clients).await?;
    namespace.delete().await
}

/// Removes `kuma.io/ignore` from a Service whose pod has a sidecar.
async fn check_ignored_service(namespace: &Namespace<'_>, clients: &Clients) -> Result<()> {
    let mut ignored = service("ignored");
    ignored["metadata"]["annotations"] = json!({"kuma.io/ignore": "true"});
    // It has its own pod, because the TCP Services of the others would keep its port from serving HTTP.
    let cluster = namespace.cluster;
    cluster.deploy(&namespace.name, &demo_pod(cluster, "ignored"), &[ignored]).await?;

    let endpoint = clients.meshed.endpoint((namespace.cluster_ip("ignored").await?, HTTP_PORT));
    wait_for_responders(&endpoint, &["ignored-pod in plaintext"]).await?;
    let calls = Calls::start("meshed", std::slice::from_ref(&endpoint)).await?;
    namespace.kubectl("annotate service ignored kuma.io/ignore-").await?;
    wait_for_responders(&endpoint, &["ignored-pod in mTLS"]).await?;
    calls.finish().await
}

/// Checks that a deleted pod asks a client without a sidecar to reconnect, even if its request began earlier.
async fn check_requests_in_progress(namespace: &Namespace<'_>, clients: &Clients) -> Result<()> {
    let cluster = namespace.cluster;
    let upstream = SocketAddr::from((Ipv4Addr::LOCALHOST, 7777));
    let mut pod = demo_pod(cluster, "slow");
    let container = &mut pod["spec"]["containers"][0];
    container["lifecycle"] = json!({"preStop": {"sleep": {"seconds": 12}}});
    let arguments = container["args"].as_array_mut().context("no arguments")?;
    arguments.push(format!("--upstream=test=http://{upstream}").into());
    cluster.deploy(&namespace.name, &pod, &[service("slow")]).await?;

    let endpoint = clients.unmeshed.endpoint((namespace.cluster_ip("slow").await?, HTTP_PORT));
    wait_for_ok(&endpoint, "/").await?;
    let network = Network::from_pid(cluster.pid("demo-app.*--instance slow-pod").await?)?;
    let listener = network.endpoint(upstream).listen()?;

    let pod = namespace.kubectl("get pods -l app=slow -o name").await?;
    let pod = pod.trim();

    let mut connection = endpoint.http().await?;
    let mut call = pin!(connection.get("/call/test"));
    let (upstream_call, _) = tokio::select! {
        accepted = listener.accept() => accepted?,
        response = &mut call => bail!("the call ended before it reached the upstream: {response:?}"),
    };

    // The application responds once its own call has failed.
    let delete_during_call = async {
        let _upstream_call = upstream_call;
        namespace.kubectl("delete deployment slow --wait=false").await?;
        let has_run = format!("exec {pod} -c kuma-sidecar -- sh -c 'test -e /tmp/terminating'");
        eventually("the sidecar's hook has run", || namespace.kubectl(&has_run)).await
    };

    let (response, _) = tokio::try_join!(call, delete_during_call)?;
    ensure!(response.headers.contains_key("connection"), "it stays open: {response:?}");
    Ok(())
}

/// Switches a Service without a selector between the pods `blue` and `green`, as a database's operator does.
async fn check_own_endpoints(namespace: &Namespace<'_>, clients: &Clients) -> Result<()> {
    let switch_to = async |app: &str| {
        let get = format!("get pods -l app={app} -o jsonpath={{..podIP}}");
        let address = namespace.kubectl(&get).await?;
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"name": "leader", "labels": {"kubernetes.io/service-name": "leader"}},
            "addressType": "IPv4",
            "ports": [{"name": "", "port": 8080}],
            "endpoints": [{"addresses": [address.trim()]}],
        });
        namespace.apply(&slice).await
    };

    let mut leader = service("leader");
    leader["spec"] = json!({"ports": [{"port": TCP_PORT}]});
    namespace.apply(&leader).await?;
    switch_to("blue").await?;

    let endpoint = clients.meshed.endpoint((namespace.cluster_ip("leader").await?, TCP_PORT));
    eventually("the Service responds", || async { endpoint.get("/").await?.ok() }).await?;
    let load = Load::start_connections_at("new", &endpoint);
    for app in ["green", "blue", "green"] {
        switch_to(app).await?;
        load.wait_for("new", &format!("{app}-pod"), 20).await?;
    }
    load.finish().await.map(drop)
}

async fn apply(cluster: &Cluster, namespace: &str, kind: &str, spec: Value) -> Result<()> {
    let metadata = json!({"name": "test", "namespace": namespace});
    let policy =
        json!({"apiVersion": "kuma.io/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec});
    cluster.apply("policy.json", &policy.to_string()).await
}

async fn check_passthrough(namespace: &Namespace<'_>, endpoint: &Endpoint) -> Result<()> {
    let cluster = namespace.cluster;
    let set_passthrough = async |settings: Value| {
        apply(cluster, "kuma-system", "MeshPassthrough", json!({"default": settings})).await
    };

    let connection = Mutex::new(endpoint.http().await?);
    set_passthrough(json!({"passthroughMode": "None"})).await?;
    wait_for_responders(endpoint, &[MESHED]).await?;
    eventually("the earlier connection closes", || async {
        ensure!(connection.lock().await.get("/").await.is_err());
        Ok(())
    })
    .await?;

    let api_server = endpoint.network.endpoint(([10, 202, 0, 1], 443));
    let response = eventually("the API server responds", || api_server.get("/")).await?;
    ensure!(response.body.contains("HTTPS server"), "{response:?}");

    let entry =
        json!({"type": "IP", "value": endpoint.address.ip(), "port": HTTP_PORT, "protocol": "tcp"});
    set_passthrough(json!({"passthroughMode": "Matched", "appendMatch": [entry]})).await?;
    wait_for_responders(endpoint, &[MESHED, UNMESHED]).await?;

    cluster.run("kubectl -n kuma-system delete meshpassthrough test").await?;
    Ok(())
}

async fn check_service_fields(namespace: &Namespace<'_>, endpoint: &Endpoint) -> Result<()> {
    let spec = json!({
        "type": "NodePort",
        "sessionAffinity": "ClientIP",
        "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 60}},
        "internalTrafficPolicy": "Local",
        "trafficDistribution": "PreferClose",
    });
    namespace.kubectl(&format!("patch service both -p '{}'", json!({"spec": spec}))).await?;

    let inspect = format!("{HIGUMA} inspect dataplanes -o json");
    let problems = namespace.cluster.wait_for(&inspect, "refuses calls to the node ports").await?;
    for field in ["sessionAffinityConfig", "internalTrafficPolicy", "trafficDistribution"] {
        ensure!(problems.contains(&format!("ignore {field} of Service both")), "{problems}");
    }

    eventually("one pod gets all calls of a client", || async {
        let actual = responders(endpoint).await?;
        ensure!(actual == [MESHED] || actual == [UNMESHED], "they reach {actual:?}");
        Ok(())
    })
    .await
}
