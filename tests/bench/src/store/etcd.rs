//! A three-member etcd cluster with default timers and no TLS.

use std::path::Path;

use higuma_lab::{Lab, eventually};
use tokio::process::Child;
use tonic::transport::{Channel, Endpoint};

use super::client::{self, CHANNELS, Client};
use super::load::Op;
use crate::support::GLOBALS;

#[expect(unreachable_pub, unused_qualifications, reason = "generated")]
mod proto {
    tonic::include_proto!("etcdserverpb");
}

use proto::kv_client::KvClient;

const CLIENT_PORT: u16 = 23790;
const PEER_PORT: u16 = 23800;

fn url(lab: &Lab, node: &str, port: u16) -> anyhow::Result<String> {
    Ok(format!("http://{}:{port}", lab.address(node)?))
}

/// Starts a member on each global node. The members are killed on drop.
pub(crate) fn start(lab: &Lab, binary: &Path) -> anyhow::Result<Vec<Child>> {
    let peers = GLOBALS.iter().map(|node| Ok(format!("{node}={}", url(lab, node, PEER_PORT)?)));
    let peers = peers.collect::<anyhow::Result<Vec<_>>>()?.join(",");
    let spawn = |node| {
        let (client, peer) = (url(lab, node, CLIENT_PORT)?, url(lab, node, PEER_PORT)?);
        let log = std::fs::File::create(lab.dir().join(format!("logs/etcd-{node}.log")))?;
        let member = lab
            .exec(node, binary)
            .args(["--name", node, "--data-dir", &format!("data/etcd-{node}")])
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &peers, "--initial-cluster-state", "new"]);
        Ok(member.into_command()?.stdout(log.try_clone()?).stderr(log).spawn()?)
    };
    GLOBALS.into_iter().map(spawn).collect()
}

/// An etcd KV client.
#[derive(Clone)]
pub(crate) struct Etcd {
    kv: KvClient<Channel>,
    unique: u64,
}

/// Creates `count` clients for one member, sharing [`CHANNELS`] connections.
pub(crate) async fn clients(lab: &Lab, count: usize) -> anyhow::Result<Vec<Etcd>> {
    let url = url(lab, GLOBALS[0], CLIENT_PORT)?;
    let mut channels = Vec::new();
    for _ in 0..CHANNELS.min(count) {
        channels.push(eventually("etcd accepts connections", || connect(&url)).await?);
    }
    let clients = (0..count).map(|index| Etcd {
        kv: KvClient::new(channels[index % channels.len()].clone()),
        unique: u64::try_from(index).unwrap_or_default() << 32,
    });
    Ok(clients.collect())
}

async fn connect(url: &str) -> anyhow::Result<Channel> {
    Ok(Endpoint::from_shared(url.to_owned())?.connect().await?)
}

impl Client for Etcd {
    async fn call(&mut self, op: Op, key: u32) -> anyhow::Result<()> {
        let key = client::name(key).into_bytes().into();
        match op {
            Op::Write => {
                self.unique += 1;
                let value = client::value(self.unique).into();
                self.kv.put(proto::PutRequest { key, value }).await?;
            }
            Op::Read => {
                let response = self.kv.range(proto::RangeRequest { key }).await?.into_inner();
                anyhow::ensure!(response.count == 1, "written key not found");
            }
        }
        Ok(())
    }
}
