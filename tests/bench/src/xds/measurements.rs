//! Results of the xDS benchmark and their targets.

use std::time::Duration;

use crate::fleet::Topology;
use crate::goals::{self, Row, millis, row};
use crate::output;

/// The results of one case.
#[derive(Debug)]
pub(crate) struct Measurements {
    topology: Topology,
    /// Time from the first connection until all proxies are configured.
    pub(crate) initial_sync: Duration,
    /// Bytes sent during the initial sync.
    pub(crate) sent_bytes: u64,
    /// Memory per proxy in bytes.
    pub(crate) memory: u64,
    /// Extra CPU time of a write that affects no proxy, compared with having no proxies connected.
    pub(crate) unrelated_cpu: Duration,
    pub(crate) unrelated_responses: u64,
    /// Time from the response to a write that adds an endpoint until the last ACK.
    pub(crate) endpoint_latencies: Vec<Duration>,
    /// Total control plane CPU time for those writes. `clients_cpu` is the clients' share.
    pub(crate) endpoint_cpu: Duration,
    pub(crate) clients_cpu: Duration,
    /// Maximum time until the last ACK of a mesh-wide policy change.
    pub(crate) policy_latency: Option<Duration>,
    /// CPU cores used while idle.
    pub(crate) idle: f64,
    pub(crate) restart_time: Duration,
}

impl Measurements {
    pub(crate) fn new(topology: Topology) -> Self {
        Self {
            topology,
            initial_sync: Duration::ZERO,
            sent_bytes: 0,
            memory: 0,
            unrelated_cpu: Duration::ZERO,
            unrelated_responses: 0,
            endpoint_latencies: Vec::new(),
            endpoint_cpu: Duration::ZERO,
            clients_cpu: Duration::ZERO,
            policy_latency: None,
            idle: 0.0,
            restart_time: Duration::ZERO,
        }
    }

    fn mean(&self, total: Duration) -> f64 {
        millis(total) / self.endpoint_latencies.len().max(1) as f64
    }

    /// Returns the p99 endpoint latency, which is the maximum for fewer than 100 samples.
    fn p99(&self) -> f64 {
        let mut sorted = self.endpoint_latencies.clone();
        sorted.sort();
        let index = (sorted.len() * 99).div_ceil(100).saturating_sub(1);
        sorted.get(index).copied().map_or(0.0, millis)
    }

    fn rows(&self, smaller: Option<&Self>) -> Vec<Row> {
        let Topology { proxies, upstreams, .. } = self.topology;
        let sparse = upstreams < 10;
        let (latency, cpu) = match (proxies, sparse) {
            (1_000, false) => (Some(250.0), Some(100.0)),
            (1_000, true) => (Some(50.0), Some(5.0)),
            (10_000, true) => (Some(100.0), smaller.map(|case| 1.5 * case.mean(case.endpoint_cpu))),
            _ => (None, None),
        };
        let large = (proxies == 10_000 && sparse).then_some(());
        let memory = if sparse { 80.0 } else { 120.0 };
        vec![
            row("endpoint added: response to last ACK, p99", "ms", self.p99(), latency),
            row("endpoint added: CPU", "ms", self.mean(self.endpoint_cpu), cpu),
            row("… client CPU", "ms", self.mean(self.clients_cpu), None),
            row("unrelated write: extra CPU", "ms", millis(self.unrelated_cpu), Some(1.0)),
            row("… responses sent", "", self.unrelated_responses as f64, Some(0.0)),
            row(
                "mesh-wide MeshTimeout: time to last ACK",
                "ms",
                self.policy_latency.map_or(f64::NAN, millis),
                (proxies == 1_000 && !sparse).then_some(2_000.0),
            ),
            row(
                "initial sync of all proxies",
                "s",
                self.initial_sync.as_secs_f64(),
                large.map(|()| 60.0),
            ),
            row("… sent", "MB", self.sent_bytes as f64 / 1e6, None),
            row(
                "reconnect after restart",
                "s",
                self.restart_time.as_secs_f64(),
                large.map(|()| 20.0),
            ),
            row(
                "memory per proxy",
                "kB",
                self.memory as f64 / 1e3,
                (proxies == 10_000).then_some(memory),
            ),
            row("idle CPU with pings (one core)", "%", self.idle * 100.0, large.map(|()| 5.0)),
        ]
    }
}

/// Prints a table per case, followed by the scaling table.
pub(crate) fn print(all: &[Measurements]) {
    for measurements in all {
        let Topology { proxies, services, upstreams } = measurements.topology;
        let smaller = all
            .iter()
            .find(|case| case.topology.proxies == 1_000 && case.topology.upstreams == upstreams);
        let title = format!("{proxies} proxies, {services} services, {upstreams} upstreams each");
        goals::print(&title, measurements.rows(smaller));
    }
    growth(all);
}

/// Prints how cost scales with the proxy count in cases with few upstreams, as an exponent.
fn growth(all: &[Measurements]) {
    let sparse: Vec<&Measurements> =
        all.iter().filter(|case| case.topology.upstreams < 10).collect();
    let rows = sparse.windows(2).map(|pair| {
        let exponent = |case: fn(&Measurements) -> f64| {
            let log_ratio = (case(pair[1]) / case(pair[0])).ln();
            format!(
                "{:.2}",
                log_ratio
                    / (pair[1].topology.proxies as f64 / pair[0].topology.proxies as f64).ln()
            )
        };
        vec![
            format!("{} to {}", pair[0].topology.proxies, pair[1].topology.proxies),
            exponent(|case| case.mean(case.endpoint_cpu)),
            exponent(|case| case.p99()),
            exponent(|case| case.initial_sync.as_secs_f64()),
        ]
    });
    let rows: Vec<_> = rows.collect();
    if !rows.is_empty() {
        let title = "scaling exponent (0 constant, 1 linear)";
        output::table(&[title, "endpoint CPU", "endpoint latency", "initial sync"], &rows);
    }
}
