//! What was measured, beside what is to be reached.

use std::time::Duration;

use crate::fleet::Plan;
use crate::goals::{self, Row, millis, row};
use crate::output;

/// One case.
#[derive(Debug)]
pub(crate) struct Figures {
    plan: Plan,
    /// From the first connection until everybody has everything.
    pub(crate) joined: Duration,
    /// Bytes that were sent until then.
    pub(crate) sent: u64,
    /// Bytes of memory for each proxy.
    pub(crate) memory: u64,
    /// Processor time of a write that concerns nobody, beyond that of the same write without proxies.
    pub(crate) unconcerned: Duration,
    pub(crate) unconcerned_responses: u64,
    /// From the answer to a write, by which an instance joins a service, to the last acknowledgement.
    pub(crate) endpoint: Vec<Duration>,
    /// Processor time of all those writes, of the control plane and of the clients.
    pub(crate) endpoint_cpu: Duration,
    pub(crate) clients_cpu: Duration,
    /// The longest time to the last acknowledgement of a policy for all.
    pub(crate) timeout: Option<Duration>,
    /// Processors that are busy while nothing changes.
    pub(crate) idle: f64,
    pub(crate) restarted: Duration,
}

impl Figures {
    pub(crate) fn new(plan: Plan) -> Self {
        Self {
            plan,
            joined: Duration::ZERO,
            sent: 0,
            memory: 0,
            unconcerned: Duration::ZERO,
            unconcerned_responses: 0,
            endpoint: Vec::new(),
            endpoint_cpu: Duration::ZERO,
            clients_cpu: Duration::ZERO,
            timeout: None,
            idle: 0.0,
            restarted: Duration::ZERO,
        }
    }

    fn mean(&self, of: Duration) -> f64 {
        millis(of) / self.endpoint.len().max(1) as f64
    }

    /// The 99th of a hundred, of fewer the longest.
    fn p99(&self) -> f64 {
        let mut sorted = self.endpoint.clone();
        sorted.sort();
        let at = (sorted.len() * 99).div_ceil(100).saturating_sub(1);
        sorted.get(at).copied().map_or(0.0, millis)
    }

    fn rows(&self, smaller: Option<&Self>) -> Vec<Row> {
        let Plan { proxies, sees, .. } = self.plan;
        let few = sees < 10;
        let (latency, cpu) = match (proxies, few) {
            (1_000, false) => (Some(250.0), Some(100.0)),
            (1_000, true) => (Some(50.0), Some(5.0)),
            (10_000, true) => (Some(100.0), smaller.map(|of| 1.5 * of.mean(of.endpoint_cpu))),
            _ => (None, None),
        };
        let large = (proxies == 10_000 && few).then_some(());
        let memory = if few { 80.0 } else { 120.0 };
        vec![
            row("one endpoint joins: answer to last ACK, p99", "ms", self.p99(), latency),
            row("one endpoint joins: CPU", "ms", self.mean(self.endpoint_cpu), cpu),
            row("… of the clients", "ms", self.mean(self.clients_cpu), None),
            row(
                "a write that concerns nobody: more CPU",
                "ms",
                millis(self.unconcerned),
                Some(1.0),
            ),
            row("… responses sent", "", self.unconcerned_responses as f64, Some(0.0)),
            row(
                "a MeshTimeout for all: to last ACK",
                "ms",
                self.timeout.map_or(f64::NAN, millis),
                (proxies == 1_000 && !few).then_some(2_000.0),
            ),
            row("all join at once", "s", self.joined.as_secs_f64(), large.map(|()| 60.0)),
            row("… sent", "MB", self.sent as f64 / 1e6, None),
            row(
                "all come back after a restart",
                "s",
                self.restarted.as_secs_f64(),
                large.map(|()| 20.0),
            ),
            row(
                "memory for each proxy",
                "kB",
                self.memory as f64 / 1e3,
                (proxies == 10_000).then_some(memory),
            ),
            row("idle, with pings: of a core", "%", self.idle * 100.0, large.map(|()| 5.0)),
        ]
    }
}

/// Each case in a table, then how cost grows with the proxies.
pub(crate) fn print(all: &[Figures]) {
    for figures in all {
        let Plan { proxies, services, sees } = figures.plan;
        let smaller = all.iter().find(|of| of.plan.proxies == 1_000 && of.plan.sees == sees);
        let title = format!("{proxies} proxies, {services} services, each calls {sees}");
        goals::print(&title, figures.rows(smaller));
    }
    growth(all);
}

/// The exponent of cost by proxies where each calls a few services: 0 is no growth, 1 is in proportion.
fn growth(all: &[Figures]) {
    let few: Vec<&Figures> = all.iter().filter(|of| of.plan.sees < 10).collect();
    let rows = few.windows(2).map(|pair| {
        let exponent = |of: fn(&Figures) -> f64| {
            let grows = (of(pair[1]) / of(pair[0])).ln();
            format!(
                "{:.2}",
                grows / (pair[1].plan.proxies as f64 / pair[0].plan.proxies as f64).ln()
            )
        };
        vec![
            format!("{} to {}", pair[0].plan.proxies, pair[1].plan.proxies),
            exponent(|of| of.mean(of.endpoint_cpu)),
            exponent(|of| of.p99()),
            exponent(|of| of.joined.as_secs_f64()),
        ]
    });
    let rows: Vec<_> = rows.collect();
    if !rows.is_empty() {
        let title = "growth with proxies: 0 none, 1 in proportion";
        output::table(&[title, "CPU of a join", "time of a join", "all join"], &rows);
    }
}
