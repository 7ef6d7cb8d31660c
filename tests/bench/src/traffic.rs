//! HTTP through two transparent sidecars, compared with two minimal hand-configured Envoys.

use anyhow::{Context as _, Result, ensure};
use higuma_lab::{Lab, Topology, Workload, port};
use serde_json::{Value, json};

use crate::report::{Report, at_least, cell, progress};
use crate::support::{median, poll};

const PEER_PORT: u16 = 9_000;
/// Prints the requests per second, p50 and p99 in milliseconds, and the number of errors.
const WRK_SCRIPT: &str = r#"done = function(all, latency)
  local e = all.errors
  print(string.format("%f %f %f %d", all.requests / all.duration * 1e6, latency:percentile(50) / 1e3,
    latency:percentile(99) / 1e3, e.connect + e.read + e.write + e.status + e.timeout))
end"#;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of concurrent connections
    #[arg(long, default_value = "32")]
    connections: u16,
    /// Number of runs per path, of which the median counts
    #[arg(long, default_value = "5")]
    runs: usize,
    /// Duration of a run in seconds
    #[arg(long, default_value = "8")]
    seconds: u64,
}

pub(crate) async fn run(args: &Args, report: &mut Report) -> Result<()> {
    let topology = Topology::new()
        .zone("east", 1)
        .workload("east", Workload::new("web").transparent())
        .workload("east", Workload::new("api").transparent())
        .workload("east", Workload::new("client"))
        .workload("east", Workload::new("server"));
    let lab = Lab::namespaces(topology).await?;
    lab.stop("client,server-dp").await?;
    lab.write("wrk.lua", WRK_SCRIPT)?;
    let envoy = std::env::var_os("HIGUMA_ENVOY").context("HIGUMA_ENVOY is not set")?;
    let (server, mut peers) = (lab.address("server")?.to_string(), Vec::new());
    for (node, upstream) in
        [("client", (&*server, PEER_PORT)), ("server", ("127.0.0.1", port::APP))]
    {
        let file = format!("{node}.json");
        lab.write(&file, &peer_config(node == "client", upstream).to_string())?;
        let flags = ["--disable-hot-restart", "--concurrency", "1", "-l", "error", "-c", &file];
        peers.push(lab.exec(node, &envoy).args(flags).into_command()?.spawn()?);
    }
    let paths = [
        ("hand-configured", "client", format!("http://127.0.0.1:{PEER_PORT}/")),
        ("Higuma", "web", "http://api.mesh/".to_owned()),
    ];
    for (_, node, url) in &paths {
        poll(100, "requests succeed", async || wrk(&lab, node, url, (1, 1)).await).await?;
    }
    let mut results = [const { Vec::new() }; 4];
    for _ in 0..args.runs {
        let cases = [args.connections, 1]
            .into_iter()
            .flat_map(|count| paths.iter().map(move |it| (count, it)));
        for ((connections, (name, node, url)), results) in cases.zip(&mut results) {
            let result = wrk(&lab, node, url, (connections, args.seconds)).await?;
            progress(format!(
                "{name}, {connections} connections: {:.0} requests per second, p99 {:.3} ms",
                result[0], result[2]
            ));
            results.push(result);
        }
    }
    let [peer, higuma, peer_single, higuma_single] = results;
    let many = [peer, higuma].map(|runs| median(runs, |[rate, ..]| *rate).unwrap_or_default());
    let rows = paths.iter().zip(many).map(|((name, ..), [rate, p50, p99])| {
        let ratio = at_least(rate / many[0][0], (*name == "Higuma").then_some(0.95));
        format!("{name}|{rate:.0}|{p50:.2}|{p99:.2}|{ratio}")
    });
    report.table("proxies|requests per second|p50 ms|p99 ms|relative throughput", rows);
    let single =
        [peer_single, higuma_single].map(|runs| median(runs, |[.., p99]| *p99).unwrap_or_default());
    let rows = paths.iter().zip(single).map(|((name, ..), [_, p50, p99])| {
        let ratio = cell(&("", p99 / single[0][2], (*name == "Higuma").then_some(1.15)));
        format!("{name}|{p50:.3}|{p99:.3}|{ratio}")
    });
    report.table("one connection|p50 ms|p99 ms|relative p99", rows);
    lab.finish()
}

/// Returns the requests per second, and the p50 and p99 latencies in milliseconds.
async fn wrk(
    lab: &Lab,
    node: &str,
    url: &str,
    (connections, seconds): (u16, u64),
) -> Result<[f64; 3]> {
    let args = format!("-t 1 -c {connections} -d {seconds} -s wrk.lua {url}");
    let output = lab.exec(node, "wrk").args(args.split(' ')).ok().await?.stdout;
    let fields = output.lines().last().unwrap_or_default().split(' ');
    let numbers: Vec<f64> = fields.map(str::parse).collect::<Result<_, _>>()?;
    ensure!(numbers.len() == 4 && numbers[0] > 0.0 && numbers[3] == 0.0, "{output}");
    Ok([numbers[0], numbers[1], numbers[2]])
}

/// Returns the configuration of an Envoy with one route. The two use HTTP/2 and mTLS between them.
fn peer_config(is_client: bool, (host, port): (&str, u16)) -> Value {
    let typed = |name: &str, mut config: Value| {
        config["@type"] = format!("type.googleapis.com/envoy.extensions.{name}").into();
        config
    };
    let extension = |name: &str, config| json!({"name": name, "typed_config": typed(name, config)});
    let address =
        |host: &str, port| json!({"socket_address": {"address": host, "port_value": port}});
    let file = |name: &str| json!({"filename": format!("pki/{name}.pem")});
    let mut tls = json!({"common_tls_context": {
        "tls_certificates": [{"certificate_chain": file("zone-east"), "private_key": file("zone-east-key")}],
        "validation_context": {"trusted_ca": file("ca")},
    }});
    let route = json!({"match": {"prefix": "/"}, "route": {"cluster": "upstream"}});
    let manager = json!({
        "stat_prefix": "http",
        "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
        "http_filters": [extension("filters.http.router.v3.Router", json!({}))],
    });
    let manager =
        extension("filters.network.http_connection_manager.v3.HttpConnectionManager", manager);
    let mut chain = json!({"filters": [manager]});
    let endpoints = json!([{"lb_endpoints": [{"endpoint": {"address": address(host, port)}}]}]);
    let mut cluster = json!({"name": "upstream",
        "load_assignment": {"cluster_name": "upstream", "endpoints": endpoints}});
    if is_client {
        let options = "upstreams.http.v3.HttpProtocolOptions";
        let http2 = typed(options, json!({"explicit_http_config": {"http2_protocol_options": {}}}));
        cluster["typed_extension_protocol_options"][format!("envoy.extensions.{options}")] = http2;
        cluster["transport_socket"] = extension("transport_sockets.tls.v3.UpstreamTlsContext", tls);
    } else {
        tls["require_client_certificate"] = true.into();
        chain["transport_socket"] = extension("transport_sockets.tls.v3.DownstreamTlsContext", tls);
    }
    let listener = json!({"address": address("0.0.0.0", PEER_PORT), "filter_chains": [chain]});
    json!({"static_resources": {"listeners": [listener], "clusters": [cluster]}})
}
