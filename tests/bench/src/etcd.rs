//! A three-member etcd cluster with default timers and no TLS.

use std::path::Path;
use std::process::Command;

use tonic::transport::{Channel, Endpoint};

use crate::client::{self, CHANNELS, Client};
use crate::cluster::{Cluster, NODES, retry};
use crate::load::Op;

#[expect(unreachable_pub, unused_qualifications, reason = "generated")]
mod proto {
    tonic::include_proto!("etcdserverpb");
}

use proto::kv_client::KvClient;

fn client_port(node: u16) -> u16 {
    23790 + node
}

fn peer_url(node: u16) -> String {
    format!("http://127.0.0.1:{}", 23800 + node)
}

pub(crate) fn start(binary: &Path, dir: &Path) -> anyhow::Result<Cluster> {
    let peers: Vec<String> =
        (1..=NODES).map(|node| format!("n{node}={}", peer_url(node))).collect();
    let command = |node| {
        let client = format!("http://127.0.0.1:{}", client_port(node));
        let mut command = Command::new(binary);
        command
            .args(["--name", &format!("n{node}"), "--data-dir"])
            .arg(dir.join(format!("etcd-{node}")))
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer_url(node)])
            .args(["--initial-advertise-peer-urls", &peer_url(node)])
            .args(["--initial-cluster", &peers.join(","), "--initial-cluster-state", "new"]);
        command
    };
    Cluster::start("etcd", dir, (1..=NODES).map(command).collect())
}

/// An etcd KV client.
#[derive(Clone)]
pub(crate) struct Etcd {
    kv: KvClient<Channel>,
    unique: u64,
}

/// Creates `count` clients for one member, sharing [`CHANNELS`] connections.
pub(crate) async fn clients(node: u16, count: usize) -> anyhow::Result<Vec<Etcd>> {
    let url = format!("http://127.0.0.1:{}", client_port(node));
    let mut channels = Vec::new();
    for _ in 0..CHANNELS.min(count) {
        channels.push(retry("a connection to etcd", || connect(&url)).await?);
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
