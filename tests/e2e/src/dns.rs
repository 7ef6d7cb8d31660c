//! A DNS client.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use hickory_proto::op::{Message, MessageType, Query};
use higuma_lab::Endpoint;

const TIMEOUT: Duration = Duration::from_secs(10);

/// The outcome of a DNS query.
#[derive(Debug, PartialEq, Eq)]
pub struct DnsResponse {
    /// The response code: 0 for NOERROR, 3 for NXDOMAIN.
    pub code: u16,
    /// The addresses in the answer section.
    pub addresses: Vec<IpAddr>,
}

/// Sends one UDP query for a record type such as `"A"`.
pub async fn dns_query(server: &Endpoint, name: &str, record_type: &str) -> Result<DnsResponse> {
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(name.parse()?, record_type.parse()?));
    let (socket, mut buffer) = (server.udp()?, [0; 4096]);
    socket.send(&query.to_vec()?).await?;
    let received = tokio::time::timeout(TIMEOUT, socket.recv(&mut buffer)).await;
    let length = received.with_context(|| format!("no DNS response for {name}"))??;
    let Message { metadata, answers, .. } = Message::from_vec(&buffer[..length])?;
    let matches =
        metadata.id == query.metadata.id && metadata.message_type == MessageType::Response;
    ensure!(matches, "the DNS response does not match the query");
    let addresses = answers.iter().filter_map(|record| record.data.ip_addr()).collect();
    Ok(DnsResponse { code: metadata.response_code.into(), addresses })
}
