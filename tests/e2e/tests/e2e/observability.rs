//! Traces and metrics, read back from the receivers that `scripts/setup-receivers` installs.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;

use higuma_e2e::*;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Child;

use crate::support::{assert_contains, assert_omits};

const RECEIVERS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../.tools/receivers/bin/");
const DASHBOARD: &str = include_str!("../../../../deploy/grafana/dashboards/services.json");
const PROMETHEUS_PORT: u16 = 5670;

/// A lab in which `web` calls `api` in another zone, with receivers in the global node's network.
struct Observed {
    lab: Lab,
    host: Ipv4Addr,
    receivers: Vec<Child>,
}

impl Observed {
    fn spawn(&mut self, program: &str, args: &str) -> Result<()> {
        let program = self.lab.exec("global-1", format!("{RECEIVERS}{program}"));
        let mut command = program.args(args.split_whitespace()).into_command()?;
        command.current_dir(self.lab.dir()).stdout(Stdio::null()).stderr(Stdio::null());
        self.receivers.push(command.spawn()?);
        Ok(())
    }

    async fn get(&self, port: u16, path: &str) -> Result<Value> {
        self.lab.endpoint("global-1", "global-1", port)?.get(path).await?.ok()?.json()
    }

    /// Waits until `list` returns two spans with the same `id`, one from each zone.
    async fn wait_for_trace(&self, (port, path): (u16, &str), id: &str) -> Result<()> {
        eventually(&format!("{path} has a trace from both zones"), || async {
            let (all, mut spans) = (self.get(port, path).await?, Vec::new());
            find(&all, id, &mut spans);
            let in_zone = |zone| spans.iter().filter(move |span| span.to_string().contains(zone));
            let is_joined =
                in_zone("\"east\"").any(|a| in_zone("\"west\"").any(|b| a[id] == b[id]));
            ensure!(is_joined, "{:.600}", all.to_string());
            Ok(())
        })
        .await
    }
}

/// Collects the innermost objects that have the field `name`.
fn find<'a>(value: &'a Value, name: &str, found: &mut Vec<&'a Value>) {
    let children = value
        .as_array()
        .into_iter()
        .flatten()
        .chain(value.as_object().into_iter().flat_map(|it| it.values()));
    if value.get(name).is_some() && value.get("spans").is_none() {
        found.push(value);
    } else {
        children.for_each(|child| find(child, name, found));
    }
}

fn trace(backend: &Value) -> String {
    json!({"type": "MeshTrace", "name": "all", "spec": {"default": {"backends": [backend]}}})
        .to_string()
}

#[tokio::test]
async fn receivers_get_traces_and_metrics() -> Result<()> {
    require!(
        Namespaces,
        Binary(concat!(env!("CARGO_MANIFEST_DIR"), "/../../.tools/receivers/bin/prometheus"))
    );
    let topology = Topology::new().globals(1).zone("east", 1).zone("west", 1).ingress("west");
    let topology = topology.workload("east", Workload::new("web").upstream("api"));
    let lab = Lab::namespaces(topology.workload("west", Workload::new("api"))).await?;
    let mut observed = Observed { host: lab.address("global-1")?, lab, receivers: Vec::new() };
    observed.spawn("ddapm-test-agent", "--host 0.0.0.0 --port 8126")?;
    observed.spawn("jaeger-all-in-one", "--collector.zipkin.host-port :9411")?;
    let load = Load::start(&observed.lab, &[("web", "api")])?;
    check_traces(&observed).await?;
    check_metrics(&mut observed).await?;
    check_agent_takes_no_targets(&observed.lab).await?;
    load.finish().await?;
    observed.lab.finish()
}

async fn check_traces(observed: &Observed) -> Result<()> {
    let Observed { lab, host, .. } = observed;
    let otel = |port: u16| json!({"type": "OpenTelemetry", "openTelemetry": {"endpoint": format!("{host}:{port}")}});
    lab.apply(&trace(&otel(1))).await?;
    lab.apply(&trace(&otel(4317))).await?;
    observed.wait_for_trace((4318, "/test/session/traces"), "trace_id").await?;
    lab.apply(&trace(
        &json!({"type": "Datadog", "datadog": {"url": format!("http://{host}:8126")}}),
    ))
    .await?;
    observed.wait_for_trace((8126, "/test/traces"), "trace_id").await?;

    lab.cli("delete meshtrace all --yes").ok().await?;
    let backend = format!(
        "{{name: z, type: zipkin, sampling: 100, conf: {{url: 'http://{host}:9411/api/v2/spans'}}}}"
    );
    let legacy = "{type: TrafficTrace, name: all, selectors: [{match: {kuma.io/service: '*'}}]}";
    lab.apply(&format!(
        "{MTLS_MESH}tracing: {{defaultBackend: z, backends: [{backend}]}}\n---\n{legacy}"
    ))
    .await?;
    observed.wait_for_trace((16_686, "/api/traces?service=web&limit=2000"), "traceID").await
}

async fn check_metrics(observed: &mut Observed) -> Result<()> {
    let Observed { lab, host, .. } = &*observed;
    let malformed = lab.local("api", 9000)?;
    let listener = malformed.listen()?;
    let serve = async {
        while let Ok((mut stream, _)) = listener.accept().await {
            drop(stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nbroken{ 1").await);
        }
    };
    let backend = json!({"type": "MeshOpenTelemetryBackend", "name": "main", "spec": {"endpoint": {"address": host}}});
    let reference =
        json!({"kind": "MeshOpenTelemetryBackend", "labels": {"kuma.io/display-name": "main"}});
    let policy = json!({"type": "MeshMetric", "name": "all", "spec": {"default": {
        "applications": [{"name": "app", "address": malformed.address.ip(), "port": 9000}],
        "backends": [
            {"type": "Prometheus", "prometheus": {"port": PROMETHEUS_PORT}},
            {"type": "OpenTelemetry", "openTelemetry": {"backendRef": reference, "refreshInterval": "1s"}},
        ],
    }}});
    lab.apply(&format!("{backend}\n---\n{policy}")).await?;
    let scraped = tokio::select! {
        scraped = async { wait_for_ok(&lab.endpoint("global-1", "api", PROMETHEUS_PORT)?, "/metrics").await } => scraped?.body,
        () = serve => bail!("the application stopped"),
    };
    assert_contains(&scraped, "envoy_server_live{");
    assert_contains(&scraped, "higuma_application_up{");
    assert_omits(&scraped, "broken");
    drop(listener);
    eventually("the collector has metrics", || async {
        let metrics = observed.get(4318, "/test/session/metrics").await?.to_string();
        ensure!(
            metrics.contains("envoy_http_downstream_rq_time") && metrics.contains("\"west\""),
            "{metrics:.300}"
        );
        Ok(())
    })
    .await?;

    let targets =
        [lab.address("web")?, lab.address("api")?].map(|ip| format!("{ip}:{PROMETHEUS_PORT}"));
    let job = json!({"job_name": "mesh", "scrape_interval": "1s", "static_configs": [{"targets": targets}]});
    lab.write("prometheus.yml", &json!({"scrape_configs": [job]}).to_string())?;
    observed.spawn("prometheus", "")?;
    let (dashboard, mut queries) = (serde_json::from_str(DASHBOARD)?, Vec::new());
    find(&dashboard, "expr", &mut queries);
    ensure!(queries.len() >= 3);
    for query in queries.iter().filter_map(|target| target["expr"].as_str()) {
        let query = query
            .replace("$__rate_interval", "1m")
            .replace("$mesh", "default")
            .replace("$service", "api|web");
        let url = reqwest::Url::parse_with_params("http://a/api/v1/query", [("query", &query)])?;
        eventually(&query, || async {
            let result =
                observed.get(9090, &url.as_str()["http://a".len()..]).await?["data"]["result"]
                    .take();
            ensure!(
                result.to_string().contains("\"api\"") && !result.to_string().contains("NaN"),
                "{result}"
            );
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// The agent's connections bypass the mesh, so a local user must not choose their destination.
async fn check_agent_takes_no_targets(lab: &Lab) -> Result<()> {
    let dump = lab.local("api", port::ADMIN)?.get("/config_dump").await?.json()?;
    let metadata = &dump["configs"][0]["bootstrap"]["node"]["metadata"];
    let agent = metadata["higuma.metrics"].as_str().context("no metrics address")?;

    let target = json!({"name": "x", "address": lab.address("global-1")?, "port": 1, "path": "/"});
    let config = json!({"applications": [target]}).to_string();
    let encoded: Vec<_> = config.bytes().map(|byte| format!("{byte:02x}")).collect();
    let request = hyper::Request::get("/metrics").header("x-higuma-metrics", encoded.concat());

    let mut connection = lab.local("api", agent.parse::<SocketAddr>()?.port())?.http().await?;
    let response = connection.send(request.body(String::new())?).await?;
    assert_eq!(response.status, 403, "{:.200}", response.body);
    Ok(())
}
