//! Steady background HTTP traffic.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use higuma_lab::{Connection, Endpoint, Lab, eventually};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::checks::ticker;

const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

/// Background requests that must all succeed. To interrupt some routes, give them their own `Load`.
#[derive(Debug)]
#[must_use = "call `finish` to check that no request failed"]
pub struct Load {
    report: watch::Sender<LoadReport>,
    stop: CancellationToken,
    clients: JoinSet<()>,
}

/// The results of a [`Load`].
#[derive(Debug, Clone, Default)]
pub struct LoadReport {
    /// The number of successful requests by calling workload and responding workload.
    pub responses: BTreeMap<(String, String), u64>,
    /// A description of each failed request.
    pub failures: Vec<String>,
}

impl LoadReport {
    fn check(&self) -> Result<()> {
        let count = self.failures.len();
        ensure!(count == 0, "{count} requests failed: {:#?}", &self.failures[..count.min(10)]);
        Ok(())
    }
}

impl Load {
    /// Starts two clients for each `(workload, upstream service)` route: one reuses its connection,
    /// and the other connects for every request. Repeat a route for more clients.
    pub fn start(lab: &Lab, routes: &[(&str, &str)]) -> Result<Self> {
        let (report, stop, clients) = Default::default();
        let mut load = Self { report, stop, clients };
        for (workload, service) in routes {
            for keep_alive in [true, false] {
                load.spawn(workload, service, lab.upstream(workload, service)?, keep_alive);
            }
        }
        Ok(load)
    }

    /// Starts the same two clients for an endpoint in the network of `workload`.
    pub fn start_at(workload: &str, endpoint: &Endpoint) -> Self {
        let (report, stop, clients) = Default::default();
        let mut load = Self { report, stop, clients };
        for keep_alive in [true, false] {
            load.spawn(workload, &endpoint.address.to_string(), endpoint.clone(), keep_alive);
        }
        load
    }

    /// Starts only the client that connects for every request, for an endpoint in the network of `workload`.
    pub fn start_connections_at(workload: &str, endpoint: &Endpoint) -> Self {
        let mut load = Self {
            report: watch::Sender::default(),
            stop: CancellationToken::new(),
            clients: JoinSet::new(),
        };
        load.spawn(workload, &endpoint.address.to_string(), endpoint.clone(), false);
        load
    }

    /// Adds a client that connects for every request. For a TCP service, only such a client
    /// outlives the server instance that it started with.
    pub fn add_connections(&mut self, lab: &Lab, workload: &str, service: &str) -> Result<()> {
        self.spawn(workload, service, lab.upstream(workload, service)?, false);
        Ok(())
    }

    /// Adds such a client for an endpoint in the network of `workload`.
    pub fn add_connections_at(&mut self, workload: &str, endpoint: &Endpoint) {
        self.spawn(workload, &endpoint.address.to_string(), endpoint.clone(), false);
    }

    /// Returns how many requests from `workload` the workload `instance` has served.
    pub fn responses(&self, workload: &str, instance: &str) -> u64 {
        *self.report.borrow().responses.get(&(workload.into(), instance.into())).unwrap_or(&0)
    }

    /// Waits until `instance` serves `count` more requests from `workload`.
    pub async fn wait_for(&self, workload: &str, instance: &str, count: u64) -> Result<()> {
        let target = self.responses(workload, instance) + count;
        eventually(&format!("{instance} serves {count} requests from {workload}"), || async {
            let served = self.responses(workload, instance);
            let LoadReport { responses, failures } = &*self.report.borrow();
            ensure!(served >= target, "{responses:?}, last failure: {:?}", failures.last());
            Ok(())
        })
        .await
    }

    /// Completes the requests in flight and returns the results, including failures.
    pub async fn stop(self) -> LoadReport {
        self.stop.cancel();
        self.clients.join_all().await;
        self.report.borrow().clone()
    }

    /// Stops the load and fails if any request failed.
    pub async fn finish(self) -> Result<LoadReport> {
        let report = self.stop().await;
        report.check().map(|()| report)
    }

    /// Fails if any request has failed so far.
    pub fn check(&self) -> Result<()> {
        self.report.borrow().check()
    }

    fn spawn(&mut self, workload: &str, service: &str, endpoint: Endpoint, keep_alive: bool) {
        let name = format!("{workload} to {service} (keep-alive: {keep_alive})");
        let (workload, report, stop) =
            (workload.to_owned(), self.report.clone(), self.stop.clone());
        self.clients.spawn(async move {
            let (start, mut ticks, mut idle) = (Instant::now(), ticker(REQUEST_INTERVAL), None);
            loop {
                ticks.tick().await;
                let (sent, is_last) = (start.elapsed(), stop.is_cancelled());
                let result = request(&endpoint, &mut idle, keep_alive).await;
                report.send_modify(|LoadReport { responses, failures }| match result {
                    Ok(instance) => {
                        *responses.entry((workload.clone(), instance)).or_default() += 1
                    }
                    Err(error) => failures.push(format!("{name} at {sent:.2?}: {error:#}")),
                });
                if is_last {
                    break;
                }
            }
        });
    }
}

async fn request(
    endpoint: &Endpoint,
    idle: &mut Option<Connection>,
    keep_alive: bool,
) -> Result<String> {
    let mut connection = match idle.take() {
        Some(connection) => connection,
        None => endpoint.http().await?,
    };
    let response = connection.get("/").await?;
    // A draining Envoy announces that it will close the connection. Any other close is a failure.
    if keep_alive && response.headers.get("connection").is_none_or(|value| value != "close") {
        *idle = Some(connection);
    }
    response.instance()
}
