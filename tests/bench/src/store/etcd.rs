//! Three etcd members, used through the gRPC API.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use higuma_lab::{Lab, eventually, strace_sync_delay};
use hyper_util::rt::TokioIo;
use tokio::process::Child;
use tonic::transport::{Channel, Endpoint};

use super::client::{self, Client};
use super::cluster::{Cluster, Environment};
use super::load::Op;
use crate::support::GLOBALS;

#[expect(unreachable_pub, unused_qualifications, reason = "generated")]
mod proto {
    tonic::include_proto!("etcdserverpb");
}

use proto::kv_client::KvClient;

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
/// Number of connections that the clients of one member share, as etcd's own clients do.
const CHANNELS: usize = 4;

/// An etcd cluster with default timers and mTLS between its members. It uses the hosts and
/// certificates of a lab whose own processes never start.
pub(crate) struct Etcd {
    members: BTreeMap<String, Child>,
    lab: Lab,
    binary: PathBuf,
    environment: Environment,
}

impl Etcd {
    /// Starts the members, and returns once they have committed a write.
    pub(crate) async fn start(binary: &Path, environment: Environment) -> Result<Self> {
        let lab = environment.create_lab().await?;
        let mut etcd = Self { members: BTreeMap::new(), lab, binary: binary.into(), environment };
        for node in GLOBALS {
            etcd.spawn(node).await?;
        }
        etcd.wait_until_writable().await?;
        Ok(etcd)
    }

    pub(crate) fn finish(self) -> Result<()> {
        self.lab.finish()
    }

    fn peer_url(&self, node: &str) -> Result<String> {
        Ok(format!("https://{}:{PEER_PORT}", self.lab.address(node)?))
    }

    fn member(&mut self, node: &str) -> Result<&mut Child> {
        self.members.get_mut(node).with_context(|| format!("{node} is not a member"))
    }

    async fn connect(&self, node: &str) -> Result<Channel> {
        let endpoint = self.lab.local(node, CLIENT_PORT)?;
        let url = format!("http://{}", endpoint.address);
        let connector = tower::service_fn(move |_| {
            let endpoint = endpoint.clone();
            async move { endpoint.connect().await.map(TokioIo::new) }
        });
        Ok(Endpoint::from_shared(url)?.connect_with_connector(connector).await?)
    }
}

impl Cluster for Etcd {
    type Client = Kv;

    async fn leader(&self) -> Result<String> {
        eventually("etcd has a leader", || async {
            for node in GLOBALS {
                let metrics = self.lab.local(node, CLIENT_PORT)?.get("/metrics").await?;
                if metrics.body.lines().any(|line| line == "etcd_server_is_leader 1") {
                    return Ok(node.to_owned());
                }
            }
            bail!("no member is the leader")
        })
        .await
    }

    async fn clients(&self, node: &str, count: usize) -> Result<Vec<Kv>> {
        let mut channels = Vec::new();
        for _ in 0..CHANNELS.min(count) {
            channels.push(self.connect(node).await?);
        }
        let shared = channels.into_iter().cycle().take(count);
        Ok(shared.map(|channel| Kv(KvClient::new(channel))).collect())
    }

    fn pid(&self, node: &str) -> Result<u32> {
        self.members.get(node).and_then(Child::id).with_context(|| format!("{node} is not running"))
    }

    fn kill(&mut self, node: &str) -> Result<()> {
        Ok(self.member(node)?.start_kill()?)
    }

    async fn wait_exit(&mut self, node: &str) -> Result<()> {
        self.member(node)?.wait().await?;
        Ok(())
    }

    async fn spawn(&mut self, node: &str) -> Result<()> {
        let mut peers = Vec::new();
        for peer in GLOBALS {
            peers.push(format!("{peer}={}", self.peer_url(peer)?));
        }
        let id = self.lab.node(node)?.id().context("not a control plane node")?;
        let client_url = format!("http://127.0.0.1:{CLIENT_PORT}");
        let peer_url = self.peer_url(node)?;

        let program = match self.environment.sync_delay {
            Some(delay) => {
                self.lab.exec(node, "strace").args(strace_sync_delay(delay)).args([&self.binary])
            }
            None => self.lab.exec(node, &self.binary),
        };
        let mut command = program
            .args(["--name", node, "--data-dir", &format!("data/{node}")])
            .args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url])
            .args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url])
            .args(["--initial-cluster", &peers.join(",")])
            .args(["--peer-client-cert-auth", "--peer-trusted-ca-file", "pki/ca.pem"])
            .args(["--peer-cert-file", &format!("pki/node-{id}.pem")])
            .args(["--peer-key-file", &format!("pki/node-{id}-key.pem")])
            .into_command()?;

        let log_path = self.lab.dir().join(format!("logs/{node}.log"));
        let log = File::options().create(true).append(true).open(log_path)?;
        let member = command.stdout(log.try_clone()?).stderr(log).spawn()?;
        self.members.insert(node.to_owned(), member);
        Ok(())
    }
}

/// A client of etcd's key-value service.
pub(crate) struct Kv(KvClient<Channel>);

impl Client for Kv {
    async fn call(&mut self, op: Op, key: u32) -> Result<()> {
        let key = client::name(key).into();
        match op {
            Op::Write => {
                let value = client::unique_value().into();
                self.0.put(proto::PutRequest { key, value }).await?;
            }
            Op::Read => {
                let response = self.0.range(proto::RangeRequest { key }).await?.into_inner();
                ensure!(response.count == 1, "written key not found");
            }
        }
        Ok(())
    }
}
