//! The environments that a lab can run in.

mod compose;
mod loopback;
mod namespaces;

use std::net::Ipv4Addr;
use std::process::Command;

use anyhow::Result;
pub use compose::Compose;
pub use loopback::Loopback;
pub use namespaces::Namespaces;

use crate::{Network, Node, Process, Supervisor};

/// A provider of hosts for nodes. Dropping it releases them. Methods may block briefly.
///
/// Sockets, commands and network faults are built on [`Backend::network`], and signals on process
/// IDs, so they work the same way on every backend.
pub trait Backend: Send + Sync + 'static {
    /// Returns the address at which other nodes reach `node`.
    fn address(&self, node: &Node) -> Ipv4Addr;

    /// Returns all source addresses of `node`, which may be on several networks.
    fn addresses(&self, node: &Node) -> Vec<Ipv4Addr> {
        vec![self.address(node)]
    }

    /// Returns the port of the zones' DNS servers.
    fn dns_port(&self) -> u16 {
        crate::port::DNS
    }

    /// Returns whether the backend supplies its own credentials and proxy documents.
    fn provides_inputs(&self) -> bool {
        false
    }

    /// Returns the address of the listeners that are private to `node`.
    fn local_address(&self, _node: &Node) -> Ipv4Addr {
        Ipv4Addr::LOCALHOST
    }

    /// Returns the node's network, creating it on first use.
    fn network(&self, node: &Node) -> Result<Network>;

    /// Starts a process. A container backend starts the container instead of `command` and passes
    /// its process ID to [`Supervisor::track`].
    fn spawn(&self, supervisor: &Supervisor, process: &Process, command: Command) -> Result<()> {
        supervisor.spawn(&process.name, command)
    }

    /// Returns everything that a process has logged.
    fn log(&self, supervisor: &Supervisor, process: &Process) -> String {
        supervisor.log(&process.name)
    }
}
