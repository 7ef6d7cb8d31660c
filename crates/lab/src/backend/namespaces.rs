//! The network namespace backend.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::Mutex;

use anyhow::{Context as _, Result};

use crate::{Backend, Network, Node, lock};

/// A backend that gives each node a network namespace on a bridged 10.77.0.0/16. It needs root.
///
/// The namespaces are anonymous, so labs cannot collide and the kernel removes each namespace with
/// its last user. To inspect one, run `nsenter --net --target PID`.
#[derive(Debug)]
pub struct Namespaces {
    /// The bridge's own namespace, which keeps traffic away from the host's firewall.
    switch: Network,
    nodes: Mutex<HashMap<String, Network>>,
}

impl Namespaces {
    /// Creates the bridge. Fails without root, util-linux or iproute2.
    pub fn new() -> Result<Self> {
        let switch = Network::create()?;
        switch.configure("ip -batch -", "link add br0 type bridge\nlink set br0 up\n")?;
        Ok(Self { switch, nodes: Mutex::default() })
    }
}

impl Backend for Namespaces {
    fn address(&self, node: &Node) -> Ipv4Addr {
        node.address(Ipv4Addr::new(10, 77, 0, 0))
    }

    fn network(&self, node: &Node) -> Result<Network> {
        let mut nodes = lock(&self.nodes);
        if let Some(network) = nodes.get(&node.name) {
            return Ok(network.clone());
        }
        let network = Network::create()?;
        let path = network.path().context("the new namespace has no path")?;
        let (port, address) = (nodes.len(), self.address(node));
        let link = format!(
            "link add p{port} type veth peer name eth0 netns {path}\n\
             link set p{port} master br0 up\n"
        );
        self.switch.configure("ip -batch -", &link)?;
        let setup = format!("link set lo up\naddr add {address}/16 dev eth0\nlink set eth0 up\n");
        network.configure("ip -batch -", &setup)?;
        nodes.insert(node.name.clone(), network.clone());
        Ok(network)
    }
}
