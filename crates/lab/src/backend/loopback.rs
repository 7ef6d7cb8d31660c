//! The loopback backend.

use std::net::Ipv4Addr;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result};

use crate::{Backend, Network, Node};

/// The number of /20 ranges from 127.192.0.0 to 127.239.255.255.
const RANGES: u32 = 768;

/// A backend that gives each node a loopback address. It needs no privileges.
#[derive(Debug)]
pub struct Loopback {
    base: Ipv4Addr,
    _reservation: Option<UnixListener>,
}

impl Loopback {
    /// Uses the addresses `127.octet.x.y`.
    pub fn fixed(octet: u8) -> Self {
        Self::from_address(Ipv4Addr::new(127, octet, 0, 0))
    }

    /// Reserves a range that no other lab on this machine has reserved. The reservation is an
    /// abstract Unix socket, which the kernel releases however the process exits.
    pub fn unique() -> Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let reserve = |_| {
            let index = (std::process::id() + NEXT.fetch_add(1, Ordering::Relaxed)) % RANGES;
            let base = Ipv4Addr::from_bits(Ipv4Addr::new(127, 192, 0, 0).to_bits() + (index << 12));
            let name = SocketAddr::from_abstract_name(format!("higuma-lab-{base}")).ok()?;
            Some(Self { base, _reservation: Some(UnixListener::bind_addr(&name).ok()?) })
        };
        (0..RANGES).find_map(reserve).context("failed to reserve a loopback address range")
    }

    pub(crate) fn from_address(address: Ipv4Addr) -> Self {
        Self { base: address & Ipv4Addr::new(255, 255, 240, 0), _reservation: None }
    }
}

impl Backend for Loopback {
    fn address(&self, node: &Node) -> Ipv4Addr {
        node.address(self.base)
    }

    fn local_address(&self, node: &Node) -> Ipv4Addr {
        self.address(node)
    }

    fn network(&self, _node: &Node) -> Result<Network> {
        Ok(Network::HOST)
    }
}
