//! The latency and the cost of the Kubernetes integration, with a real API server and real pods.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use higuma_e2e::kubernetes::{Cluster, IMAGE, MESH, service};
use higuma_lab::{Endpoint, Network};
use serde_json::{Value, json};

use crate::process::memory;
use crate::report::{Report, Row, percentile, progress};
use crate::support::poll;

const ALLOW_ALL: &str = "
apiVersion: kuma.io/v1alpha1
kind: MeshTrafficPermission
metadata: {name: all, namespace: kuma-system}
spec: {from: [{targetRef: {kind: Mesh}, default: {action: Allow}}]}
";
const TIMEOUTS: &str = "/apis/kuma.io/v1alpha1/namespaces/kuma-system/meshtimeouts";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/shop/endpointslices";
const PODS: &str = "/api/v1/namespaces/many/pods";
const OWN_GROUP: &str = "group=\"kuma.io\"";
const IDLE_TIME: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of changes per measurement
    #[arg(long, default_value = "100")]
    changes: u16,
    /// Number of pod objects; there is a Service for every five
    #[arg(long, default_value = "5000")]
    pods: usize,
}

struct Bench<'a> {
    cluster: &'a Cluster,
    /// `kubectl proxy`
    api: Endpoint,
    /// The zone's REST API, and its process.
    zone: Endpoint,
    pid: u32,
}

pub(crate) async fn run(args: &Args, report: &mut Report) -> Result<()> {
    progress("starting a cluster");
    let cluster = Cluster::start().await?;
    let rows = async {
        let bench = Bench::start(&cluster).await?;
        let mut rows = vec![bench.policies(args.changes).await?, bench.slices(args.changes).await?];
        rows.extend(bench.start_up().await?);
        rows.extend(bench.scale(args.pods).await?);
        Ok(rows)
    };
    report.measurements("Kubernetes", &cluster.explain(rows.await).await?);
    Ok(())
}

impl<'a> Bench<'a> {
    async fn start(cluster: &'a Cluster) -> Result<Self> {
        let install = "helm install higuma deploy/chart -n kuma-system --create-namespace --wait \
            --set-string controlPlane.envVars.HIGUMA_LOCALHOST_IS_ADMIN=true";
        cluster.run(install).await?;
        cluster.wait_for("kubectl get mesh default", "True").await?;
        cluster.apply("mesh.yaml", &format!("{MESH}---{ALLOW_ALL}")).await?;
        cluster.namespace("shop").await?;
        let mut api = service("api");
        api["spec"]["selector"].take();
        cluster.deploy("shop", &cluster.pod("api"), &[api]).await?;
        for name in ["web", "cart", "search"] {
            cluster.deploy("shop", &cluster.pod(name), &[service(name)]).await?;
        }
        cluster.spawn("proxy", "kubectl proxy --port 8001")?;
        cluster.wait_for("curl -s 127.0.0.1:8001/readyz", "ok").await?;
        let pid = cluster.pid("^higuma remote run").await?;
        let api = cluster.network()?.endpoint(([127, 0, 0, 1], 8001));
        Ok(Self {
            cluster,
            api,
            zone: Network::from_pid(pid)?.endpoint(([127, 0, 0, 1], 5681)),
            pid,
        })
    }

    /// Creates or updates an object in a collection.
    async fn put(&self, collection: &str, object: &Value) -> Result<()> {
        let name = object["metadata"]["name"].as_str().context("the object has no name")?;
        let path = format!("{collection}/{name}?fieldManager=bench&force=true");
        let request =
            http::Request::patch(path).header("content-type", "application/apply-patch+yaml");
        self.api.http().await?.send(request.body(object.to_string())?).await?.ok().map(drop)
    }

    /// Returns the time from the API server's response until all proxies have acknowledged the
    /// zone's resource at `path` with a value at `pointer` that `is_expected`.
    async fn until_acknowledged(
        &self,
        path: &str,
        pointer: &str,
        is_expected: impl Fn(&Value) -> bool,
    ) -> Result<Duration> {
        let started = Instant::now();
        poll(1, "the zone has the change", async || {
            let stored = self.zone.get(path).await?.ok()?.json()?;
            ensure!(is_expected(stored.pointer(pointer).unwrap_or(&Value::Null)), "{stored}");
            Ok(())
        })
        .await?;
        poll(1, "the proxies have the change", async || {
            let progress = self.zone.get("/_progress").await?.ok()?.json()?;
            ensure!(progress["zones"]["default"]["upToDate"] == true, "{progress}");
            Ok(())
        })
        .await?;
        Ok(started.elapsed())
    }

    async fn policies(&self, changes: u16) -> Result<Row> {
        progress("changing a policy");
        let mut times = Vec::new();
        for timeout in (1..=changes).map(|number| json!(format!("{}ms", 100 + number % 800))) {
            let to =
                json!({"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": timeout}});
            let policy = json!({"apiVersion": "kuma.io/v1alpha1", "kind": "MeshTimeout",
                "metadata": {"name": "bench"}, "spec": {"to": [to]}});
            self.put(TIMEOUTS, &policy).await?;
            let (path, pointer) =
                ("/meshes/default/meshtimeouts/bench", "/spec/to/0/default/connectionTimeout");
            times.push(self.until_acknowledged(path, pointer, |value| *value == timeout).await?);
        }
        Ok(("policy stored to last ACK, p99, ms", percentile(&times, 99), Some(250.0)))
    }

    /// The Service has no selector, so Kubernetes leaves its EndpointSlice alone.
    async fn slices(&self, changes: u16) -> Result<Row> {
        progress("changing an EndpointSlice");
        let pods =
            self.api.get("/api/v1/namespaces/shop/pods?labelSelector=app=api").await?.json()?;
        let (metadata, address) =
            (&pods["items"][0]["metadata"], &pods["items"][0]["status"]["podIP"]);
        let path = format!(
            "/meshes/default/dataplanes/{}.shop",
            metadata["name"].as_str().context("no pod")?
        );
        let mut times = Vec::new();
        for is_ready in (0..changes).map(|number| number % 2 == 0) {
            let endpoint = json!({"addresses": [address], "conditions": {"ready": is_ready},
                "targetRef": {"kind": "Pod", "name": metadata["name"], "uid": metadata["uid"]}});
            let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
                "metadata": {"name": "api", "labels": {"kubernetes.io/service-name": "api"}},
                "addressType": "IPv4", "endpoints": [endpoint], "ports": [{"name": "http", "port": 8080}]});
            self.put(SLICES, &slice).await?;
            // In JSON, `ready: false` is omitted.
            let is_expected =
                |health: &Value| (health.is_null() || health["ready"] == true) == is_ready;
            times.push(
                self.until_acknowledged(&path, "/networking/inbound/0/health", is_expected).await?,
            );
        }
        Ok(("EndpointSlice stored to last ACK, p99, ms", percentile(&times, 99), Some(250.0)))
    }

    async fn start_up(&self) -> Result<[Row; 3]> {
        progress("starting pods");
        let empty = |name: &str| json!({"name": name, "image": IMAGE, "command": ["true"]});

        let mut plain = Vec::new();
        let mut with_init = Vec::new();
        let mut injected = Vec::new();
        for round in 0..5 {
            let name = |kind: &str| format!("{kind}-{round}");
            plain.push(self.start_pod(&name("plain"), "disabled", json!([])).await?);
            with_init.push(
                self.start_pod(&name("init"), "disabled", json!([empty("a"), empty("b")])).await?,
            );
            injected.push(self.start_pod(&name("injected"), "enabled", json!([])).await?);
        }

        let [plain, with_init, injected] =
            [plain, with_init, injected].map(|times| percentile(&times, 50) / 1e3);
        Ok([
            ("pod start-up without injection, median, s", plain, None),
            ("delay added by two empty init containers, s", with_init - plain, None),
            ("delay added by injection, s", injected - plain, Some(2.0)),
        ])
    }

    /// Returns the time until a pod's container is ready, and deletes the pod.
    async fn start_pod(
        &self,
        name: &str,
        injection: &str,
        init_containers: Value,
    ) -> Result<Duration> {
        const COLLECTION: &str = "/api/v1/namespaces/shop/pods";
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "labels": {"kuma.io/sidecar-injection": injection}},
            "spec": {
                "terminationGracePeriodSeconds": 1,
                "initContainers": init_containers,
                "containers": [{"name": "app", "image": IMAGE}],
            },
        });

        let started = Instant::now();
        self.put(COLLECTION, &pod).await?;
        poll(20, "the pod is ready", async || {
            let pod = self.api.get(&format!("{COLLECTION}/{name}")).await?.json()?;
            ensure!(pod["status"]["containerStatuses"][0]["ready"] == true, "{pod}");
            Ok(())
        })
        .await?;
        let elapsed = started.elapsed();

        self.cluster.run(&format!("kubectl -n shop delete pod {name}")).await?;
        Ok(elapsed)
    }

    /// Returns the number of writes to Kuma's API group. RBAC allows the control plane no others.
    async fn writes(&self) -> Result<f64> {
        let metrics = self.cluster.run("kubectl get --raw /metrics").await?;
        let is_read = |line: &str| {
            ["GET", "LIST", "WATCH"].iter().any(|verb| line.contains(&format!("verb=\"{verb}\"")))
        };
        let lines = metrics.lines().filter(|line| line.starts_with("apiserver_request_total{"));
        let counts = lines.filter(|line| line.contains(OWN_GROUP) && !is_read(line));
        counts.map(|line| Ok(line.rsplit(' ').next().unwrap_or_default().parse::<f64>()?)).sum()
    }

    /// The pods name a scheduler that does not exist, so they never run.
    async fn create_pods(&self, numbers: std::ops::Range<usize>) -> Result<()> {
        let create = async |number: usize| {
            let mut pod = self.cluster.pod(&format!("app-{}", number / 5));
            (pod["apiVersion"], pod["kind"]) = ("v1".into(), "Pod".into());
            pod["metadata"]["name"] = format!("pod-{number}").into();
            pod["spec"]["schedulerName"] = "none".into();
            self.put(PODS, &pod).await
        };
        stream::iter(numbers).map(create).buffer_unordered(4).try_collect().await
    }

    /// Waits until the zone has seen everything so far.
    async fn create_service(&self, name: &str) -> Result<()> {
        self.put("/api/v1/namespaces/many/services", &service(name)).await?;
        let path = format!("/cluster-services/{name}.many");
        poll(20, "the zone has the Service", async || self.zone.get(&path).await?.ok().map(drop))
            .await
    }

    async fn scale(&self, pods: usize) -> Result<[Row; 3]> {
        progress(format!("creating {pods} pods and {} Services", pods / 5));
        self.cluster.namespace("many").await?;
        self.cluster.wait_for("kubectl -n many get serviceaccount default", "").await?;
        let before = memory(self.pid, "VmRSS")?;
        for number in 0..pods / 5 {
            self.put("/api/v1/namespaces/many/services", &service(&format!("app-{number}")))
                .await?;
        }
        self.create_pods(0..pods).await?;
        self.create_service("created").await?;
        let writes = self.writes().await?;
        tokio::time::sleep(IDLE_TIME).await;
        let extra = memory(self.pid, "VmRSS")? - before;
        let idle = self.writes().await? - writes;
        self.create_pods(pods..pods + pods / 50).await?;
        self.cluster
            .run("kubectl -n many delete pods -l 'app in (app-0,app-1,app-2,app-3)'")
            .await?;
        self.cluster.run("kubectl -n shop rollout restart deployment web; kubectl -n shop rollout status deployment web").await?;
        Ok([
            ("extra memory for the pods and Services, MB", extra / 1e6, Some(100.0)),
            ("API writes when idle", idle, Some(0.0)),
            ("API writes on pod churn", self.writes().await? - writes - idle, Some(0.0)),
        ])
    }
}
