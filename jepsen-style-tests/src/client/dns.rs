//! DNS client for A records, over UDP and TCP.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RData, RecordType};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::cluster::Cluster;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

/// A DNS response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Resolved {
    /// The response code; 0 is no error.
    pub(crate) code: u8,
    pub(crate) addresses: Vec<Ipv4Addr>,
}

impl Resolved {
    /// Returns whether the name resolved to exactly one address, as a mesh name must.
    pub(crate) fn is_one_address(&self) -> bool {
        self.code == 0 && self.addresses.len() == 1
    }
}

/// Resolves `name` from the network of `node`. Like a stub resolver, retries once if the server
/// does not respond.
pub(crate) async fn resolve(
    cluster: &Arc<dyn Cluster>,
    node: &str,
    server: SocketAddr,
    transport: Transport,
    (name, id): (&str, u16),
) -> anyhow::Result<Resolved> {
    let mut query = Message::new(id, MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(Name::from_ascii(name)?, RecordType::A));
    let query = query.to_vec()?;
    let attempt = || async {
        let response = exchange(&**cluster, node, server, transport, &query);
        timeout(ATTEMPT_TIMEOUT, response).await.context("no response")?
    };
    let response = Message::from_vec(&match attempt().await {
        Ok(bytes) => bytes,
        Err(_) => attempt().await?,
    })?;
    let header = &response.metadata;
    ensure!(header.id == id && header.message_type == MessageType::Response, "unexpected message");
    let addresses = response.answers.iter().filter_map(|record| match &record.data {
        RData::A(address) => Some(address.0),
        _ => None,
    });
    let mut addresses: Vec<_> = addresses.collect();
    addresses.sort_unstable();
    Ok(Resolved { code: header.response_code.low(), addresses })
}

async fn exchange(
    cluster: &dyn Cluster,
    node: &str,
    server: SocketAddr,
    transport: Transport,
    query: &[u8],
) -> anyhow::Result<Vec<u8>> {
    let mut response = Vec::with_capacity(u16::MAX.into());
    if transport == Transport::Udp {
        let socket = cluster.udp(node, server).await?;
        socket.send(query).await?;
        socket.recv_buf(&mut response).await?;
    } else {
        let mut stream = cluster.connect(node, server).await?;
        stream.write_all(&[&u16::try_from(query.len())?.to_be_bytes(), query].concat()).await?;
        response.resize(stream.read_u16().await?.into(), 0);
        stream.read_exact(&mut response).await?;
    }
    Ok(response)
}
