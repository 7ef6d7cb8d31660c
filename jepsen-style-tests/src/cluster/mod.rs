//! The system under test: a [`higuma_lab::Lab`] with fault injection.
//!
//! The lab owns the processes, networks and credentials. This module tracks the active faults and
//! reconciles each node with them, so faults can overlap and heal in any order.

mod clock;
mod corruption;
mod disk;
mod environment;
mod fsync;
mod host;
mod injector;
mod lab;
mod links;
mod plan;

use std::net::{IpAddr, SocketAddr};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use async_trait::async_trait;
pub(crate) use environment::Environment;
pub(crate) use lab::LabCluster;
pub(crate) use plan::{Plan, REQUIREMENTS, Shape};
use tokio::net::{TcpStream, UdpSocket};

use crate::nemesis::{FailStop, Fault};

/// The function of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Role {
    /// A node that stores meshes and policies, which includes the replicas of a standalone zone.
    Global,
    Remote,
    Ingress,
    /// An application and its proxy.
    Workload,
}

/// A host in the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Node {
    /// The name in the lab, such as `global-1`, `remote-east` or `web`.
    pub(crate) name: String,
    pub(crate) role: Role,
    /// `None` for a global node.
    pub(crate) zone: Option<String>,
    /// The address at which other nodes reach this one.
    pub(crate) address: IpAddr,
}

/// The liveness of a node's processes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Alive {
    pub(crate) node: String,
    /// The name and log tail of each process that exited unexpectedly.
    pub(crate) dead: Vec<(String, String)>,
}

/// The operations that workloads and the nemesis perform on the system under test.
#[async_trait]
pub(crate) trait Cluster: Send + Sync {
    fn nodes(&self) -> &[Node];

    /// Returns the address of a zone replica's DNS server.
    fn dns_server(&self, replica: &str) -> Result<SocketAddr>;

    /// Connects from the node's network, in which `127.0.0.1:5681` is the node's REST API.
    async fn connect(&self, node: &str, to: SocketAddr) -> std::io::Result<TcpStream>;

    /// Returns a connected UDP socket in the node's network.
    async fn udp(&self, node: &str, to: SocketAddr) -> std::io::Result<UdpSocket>;

    /// Puts a fault into effect. If it should make a node exit, returns the node's reaction.
    async fn install(&self, fault: &Fault) -> Result<Option<FailStop>>;

    /// Removes a fault if it is active, without waiting for the system to recover.
    async fn heal(&self, fault: &Fault) -> Result<()>;

    /// Saves the state to which a [`Fault::Rollback`] or [`Fault::Restore`] later reverts.
    async fn keep_copy(&self, fault: &Fault) -> Result<()>;

    /// Replaces a global node with an empty one that has ID `id`, and [starts](Self::join) it.
    async fn enlist(&self, global: &str, id: u64) -> Result<()>;

    /// Starts a node and waits until it is live, though not necessarily ready. If a fault keeps the
    /// node down, returns immediately; the node starts when the fault heals.
    async fn join(&self, node: &str) -> Result<()>;

    /// Stops a node with SIGTERM, proxy first, and waits for it to exit.
    async fn leave(&self, node: &str) -> Result<()>;

    /// Reports the unexpected exits on each node.
    async fn alive(&self) -> Result<Vec<Alive>>;

    /// Kills all processes and saves their logs in the run directory.
    async fn down(&self) -> Result<()>;
}

/// Runs a host tool and returns its trimmed output.
fn run(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("failed to run {command:?}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} failed ({}): {}", output.status, stderr.trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Waits for a lab operation on the blocking thread that injects faults.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Handle::current().block_on(future)
}

/// Blocks until `check` succeeds.
fn retry<T>(condition: &str, mut check: impl FnMut() -> Result<T>) -> Result<T> {
    block_on(higuma_lab::eventually(condition, || std::future::ready(check())))
}

#[cfg(test)]
mod tests;
