//! A stub cluster for testing clients.

use std::net::SocketAddr;

use async_trait::async_trait;
use tokio::net::{TcpStream, UdpSocket};

use crate::cluster::{Alive, Cluster, Node, Role};
use crate::nemesis::{FailStop, Fault};

/// A cluster that routes every connection to one address.
pub(crate) struct StubCluster {
    address: SocketAddr,
    nodes: Vec<Node>,
}

impl StubCluster {
    pub(crate) fn new(address: SocketAddr) -> Self {
        let name = "global-1".to_owned();
        let node = Node { name, role: Role::Global, zone: None, address: address.ip() };
        Self { address, nodes: vec![node] }
    }
}

#[async_trait]
impl Cluster for StubCluster {
    fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    fn dns_server(&self, _: &str) -> anyhow::Result<SocketAddr> {
        Ok(self.address)
    }

    async fn connect(&self, _: &str, _: SocketAddr) -> std::io::Result<TcpStream> {
        TcpStream::connect(self.address).await
    }

    async fn udp(&self, _: &str, _: SocketAddr) -> std::io::Result<UdpSocket> {
        Err(std::io::ErrorKind::Unsupported.into())
    }

    async fn install(&self, fault: &Fault) -> anyhow::Result<Option<FailStop>> {
        anyhow::bail!("unsupported fault: {fault}")
    }

    async fn heal(&self, _: &Fault) -> anyhow::Result<()> {
        Ok(())
    }

    async fn keep_copy(&self, _: &Fault) -> anyhow::Result<()> {
        Ok(())
    }

    async fn enlist(&self, _: &str, _: u64) -> anyhow::Result<()> {
        Ok(())
    }

    async fn join(&self, _: &str) -> anyhow::Result<()> {
        Ok(())
    }

    async fn leave(&self, _: &str) -> anyhow::Result<()> {
        Ok(())
    }

    async fn alive(&self) -> anyhow::Result<Vec<Alive>> {
        Ok(Vec::new())
    }

    async fn down(&self) -> anyhow::Result<()> {
        Ok(())
    }
}
