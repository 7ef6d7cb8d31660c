//! Clients for the REST API and for the RPC that followers use to forward requests.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, bail};
use bytes::{BufMut as _, Bytes, BytesMut};
use higuma_lab::{Connection, Lab, port};
use http::Request;
use prost::Message as _;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};

use super::client::{self, CHANNELS, Client};
use super::load::Op;
use crate::support::GLOBALS;

#[expect(unreachable_pub, unused_qualifications, reason = "generated")]
pub(crate) mod proto {
    tonic::include_proto!("higuma.store.v1");
}

use proto::raft_client::RaftClient;

const MESH: &str = "bench";

/// A Raft RPC client for one node.
#[derive(Clone)]
pub(crate) struct Rpc {
    pub(crate) raft: RaftClient<Channel>,
    cluster: MetadataValue<tonic::metadata::Ascii>,
    node: u64,
    unique: u64,
}

/// Creates `count` clients for one node, sharing [`CHANNELS`] connections.
pub(crate) async fn rpc_clients(lab: &Lab, node: &str, count: usize) -> anyhow::Result<Vec<Rpc>> {
    let status = lab.rest(node)?.get("/_cluster").await?.ok()?.json()?;
    let cluster = status["clusterId"].as_str().context("missing cluster ID")?.parse()?;
    let endpoint = Endpoint::from_shared(format!("http://{}:{}", lab.address(node)?, port::RAFT))?;
    let node = lab.node(node)?.id().context("not a control plane node")?;
    let mut channels = Vec::new();
    for _ in 0..CHANNELS.min(count) {
        channels.push(endpoint.connect().await?);
    }
    let clients = (0..count).map(|index| Rpc {
        raft: RaftClient::new(channels[index % channels.len()].clone()),
        cluster: MetadataValue::clone(&cluster),
        node,
        unique: u64::try_from(index).unwrap_or_default() << 32,
    });
    Ok(clients.collect())
}

impl Rpc {
    /// Builds a request with the metadata that a cluster member would send.
    pub(crate) fn peer_request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        let metadata = request.metadata_mut();
        metadata.insert("higuma-cluster", self.cluster.clone());
        metadata.insert("higuma-from", MetadataValue::from(self.node % GLOBALS.len() as u64 + 1));
        metadata.insert("higuma-to", MetadataValue::from(self.node));
        request
    }
}

impl Client for Rpc {
    async fn call(&mut self, op: Op, key: u32) -> anyhow::Result<()> {
        match op {
            Op::Write => {
                self.unique += 1;
                let command = command(key, self.unique)?;
                let request = self.peer_request(proto::ProposeRequest { command });
                check_applied(self.raft.propose(request).await?.into_inner().result)?;
            }
            // A follower makes this request before reading its local state.
            Op::Read => {
                let request = self.peer_request(proto::ReadIndexRequest {});
                let reply = self.raft.read_index(request).await?.into_inner();
                let index = matches!(reply.result, Some(proto::read_index_reply::Result::Index(_)));
                anyhow::ensure!(index, "no index: {reply:?}");
            }
        }
        Ok(())
    }
}

/// Fails unless the write was applied.
pub(crate) fn check_applied(reply: Option<proto::propose_reply::Result>) -> anyhow::Result<()> {
    let Some(proto::propose_reply::Result::Applied(applied)) = reply else {
        bail!("write not applied: {reply:?}")
    };
    let outcome = applied.outcome.and_then(|outcome| outcome.kind);
    let done = matches!(outcome, Some(proto::outcome::Kind::Done(_)));
    anyhow::ensure!(done, "write rejected: {outcome:?}");
    Ok(())
}

/// Encodes a transaction that writes one TrafficPermission, with the store's framing.
pub(crate) fn command(key: u32, unique: u64) -> anyhow::Result<Bytes> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
    let at_ms = i64::try_from(now)?;
    let draft = proto::Draft {
        key: Some(proto::Key {
            kind: "TrafficPermission".to_owned(),
            mesh: MESH.to_owned(),
            name: client::name(key),
        }),
        audience: Some(proto::Audience {
            kind: proto::audience::Kind::AllZones.into(),
            except: None,
            zones: Vec::new(),
        }),
        spec: Some(proto::draft::Spec::Json(client::value(unique).into())),
        ..Default::default()
    };
    let mut random = [0; 8];
    getrandom::fill(&mut random)
        .map_err(|error| anyhow::anyhow!("failed to generate random bytes: {error}"))?;
    let transaction = proto::Transaction {
        id: Some(proto::RequestId { at_ms, random: u64::from_le_bytes(random) }),
        at_ms,
        writer: Some(proto::Owner::default()),
        operations: vec![proto::Operation { kind: Some(proto::operation::Kind::Put(draft)) }],
        ..Default::default()
    };
    let kind = Some(proto::command::Kind::Transaction(transaction));
    let body = proto::Command { kind, origin: None }.encode_to_vec();
    let mut framed = BytesMut::with_capacity(5 + body.len());
    framed.put_u8(1);
    framed.put_u32_le(crc32fast::hash(&body));
    framed.put_slice(&body);
    Ok(framed.freeze())
}

/// A REST client with its own connection to one node.
pub(crate) struct Rest {
    connection: Connection,
    unique: u64,
}

/// Creates `count` clients, spread evenly over the nodes.
pub(crate) async fn rest_clients(lab: &Lab, count: usize) -> anyhow::Result<Vec<Rest>> {
    let mut clients = Vec::new();
    for (node, index) in GLOBALS.iter().cycle().zip(0..count as u64) {
        let connection = lab.rest(node)?.http().await?;
        clients.push(Rest { connection, unique: (1 << 62) | (index << 32) });
    }
    Ok(clients)
}

impl Client for Rest {
    async fn call(&mut self, op: Op, key: u32) -> anyhow::Result<()> {
        let name = client::name(key);
        let path = format!("/meshes/{MESH}/traffic-permissions/{name}");
        match op {
            Op::Write => {
                self.unique += 1;
                let head =
                    format!(r#"{{"type":"TrafficPermission","mesh":"{MESH}","name":"{name}","#);
                let body = head + str::from_utf8(&client::value(self.unique)[1..])?;
                let request = Request::put(path).header("content-type", "application/json");
                self.connection.send(request.body(body)?).await?.ok().map(drop)
            }
            Op::Read => self.connection.get(&path).await?.ok()?.json().map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_uses_store_framing() {
        let framed = command(7, 1).unwrap();
        assert_eq!(framed[0], 1);
        let body = framed.slice(5..);
        assert_eq!(framed[1..5], crc32fast::hash(&body).to_le_bytes());
        let command = proto::Command::decode(body).unwrap();
        let Some(proto::command::Kind::Transaction(transaction)) = command.kind else {
            panic!("no transaction: {command:?}");
        };
        assert_eq!(transaction.operations.len(), 1);
    }
}
