//! The interface through which Higuma and etcd are measured by the same code.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use higuma_lab::{Lab, Link, Namespaces, Topology, eventually};

use super::client::Client;
use super::load::{KEYS, Op};
use crate::support::{BENCH_MESH, GLOBALS};

/// The node that can replace a member.
pub(crate) const SPARE: &str = "global-4";

/// The interval between the writes that detect the end of a failover.
const PROBE_INTERVAL: Duration = Duration::from_millis(25);
/// Allows for several failed elections, and limits the pending writes to 2,400.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// The network and disks of a cluster. The default adds no delay.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Environment {
    /// The round-trip time between any two nodes. Clients run on the node that they call.
    pub(crate) round_trip: Duration,
    /// The time added to each sync.
    pub(crate) sync_delay: Option<Duration>,
}

impl Environment {
    pub(crate) fn with_round_trip_ms(round_trip_ms: u64) -> Self {
        Self { round_trip: Duration::from_millis(round_trip_ms), sync_delay: None }
    }

    /// Creates the hosts, links and certificates of a cluster, but starts nothing.
    pub(crate) async fn create_lab(self) -> Result<Lab> {
        let topology = Topology::new().globals(3).spare_globals(1).manifests(&[BENCH_MESH]);
        let lab = Lab::temporary(topology, Namespaces::new()?).await?;
        if !self.round_trip.is_zero() {
            lab.set_links("*", "*", Link::with_round_trip(self.round_trip))?;
        }
        Ok(lab)
    }
}

/// A running cluster of the nodes in [`GLOBALS`].
pub(crate) trait Cluster {
    type Client: Client;

    /// Waits for a leader and returns its name.
    async fn leader(&self) -> Result<String>;

    /// Connects `count` clients to a node.
    async fn clients(&self, node: &str, count: usize) -> Result<Vec<Self::Client>>;

    fn pid(&self, node: &str) -> Result<u32>;

    /// Sends SIGKILL to a node.
    fn kill(&mut self, node: &str) -> Result<()>;

    async fn wait_exit(&mut self, node: &str) -> Result<()>;

    /// Starts a node without waiting for it.
    async fn spawn(&mut self, node: &str) -> Result<()>;

    async fn client(&self, node: &str) -> Result<Self::Client> {
        self.clients(node, 1).await?.pop().context("no client")
    }

    /// Sends one request on a new connection.
    async fn call(&self, node: &str, op: Op, key: u32) -> Result<()> {
        self.client(node).await?.call(op, key).await
    }

    /// Waits until each node has accepted a write of key 0, and so has caught up.
    async fn wait_until_writable(&self) -> Result<()> {
        for node in GLOBALS {
            eventually(&format!("{node} accepts a write"), || self.call(node, Op::Write, 0))
                .await?;
        }
        Ok(())
    }

    /// Kills the leader and returns the time until another node acknowledges a write.
    async fn fail_over(&mut self, leader: &str) -> Result<Duration> {
        self.kill(leader)?;
        let outage = self.time_to_first_write(&followers(leader)).await?;
        self.wait_exit(leader).await?;
        Ok(outage)
    }

    /// Starts writes at a fixed rate until one succeeds, so that the result does not depend on how
    /// long a server holds a request that is bound to fail.
    async fn time_to_first_write(&self, nodes: &[&str]) -> Result<Duration> {
        let started = Instant::now();
        let mut ticks = tokio::time::interval(PROBE_INTERVAL);
        let mut writes = FuturesUnordered::new();
        let mut key = 0;

        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    ensure!(started.elapsed() < FAILOVER_TIMEOUT, "the cluster did not fail over");
                    key = (key + 1) % KEYS;
                    writes.push(self.call(nodes[key as usize % nodes.len()], Op::Write, key));
                }
                Some(result) = writes.next() => {
                    if result.is_ok() {
                        return Ok(started.elapsed());
                    }
                }
            }
        }
    }
}

/// Returns the two nodes other than `leader`.
pub(crate) fn followers(leader: &str) -> Vec<&'static str> {
    GLOBALS.into_iter().filter(|node| *node != leader).collect()
}
