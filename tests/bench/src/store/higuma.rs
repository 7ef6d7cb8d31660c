//! Three global nodes, used through the REST API.

use anyhow::{Context as _, Result};
use higuma_lab::{Connection, Lab, Settings, Signal, eventually, port};
use http::Request;

use super::client::{self, Client};
use super::cluster::{Cluster, Environment, SPARE};
use super::load::Op;

const MESH: &str = "bench";

/// A global control plane with default flags and mTLS between its nodes.
pub(crate) struct Higuma {
    lab: Lab,
}

impl Higuma {
    /// Starts the nodes, and returns once they have committed a write.
    pub(crate) async fn start(environment: Environment) -> Result<Self> {
        let lab = environment.create_lab().await?;
        if let Some(delay) = environment.sync_delay {
            lab.configure("global", Settings::new().sync_delay(delay))?;
        }
        lab.up().await?;
        Ok(Self { lab })
    }

    /// Replaces a node with the spare one, and waits until that is ready.
    pub(crate) async fn replace(&self, node: &str) -> Result<()> {
        self.lab.start(SPARE).await?;
        let raft = self.lab.endpoint(SPARE, SPARE, port::RAFT)?;
        eventually("the spare listens", || async { Ok(raft.connect().await?) }).await?;

        let id = self.lab.node(node)?.id().context("not a control plane node")?;
        let replace = format!("cluster replace {id} --with 4 --address {}", raft.address);
        self.lab.cli(&replace).ok().await?;

        let diagnostics = self.lab.local(SPARE, port::DIAGNOSTICS)?;
        eventually("the spare is ready", || async { diagnostics.get("/ready").await?.ok() })
            .await?;
        Ok(())
    }

    pub(crate) fn finish(self) -> Result<()> {
        self.lab.finish()
    }
}

impl Cluster for Higuma {
    type Client = Rest;

    async fn leader(&self) -> Result<String> {
        self.lab.leader("global").await
    }

    async fn clients(&self, node: &str, count: usize) -> Result<Vec<Rest>> {
        let mut clients = Vec::new();
        for _ in 0..count {
            clients.push(Rest(self.lab.rest(node)?.http().await?));
        }
        Ok(clients)
    }

    fn pid(&self, node: &str) -> Result<u32> {
        self.lab.pid(node)
    }

    fn kill(&mut self, node: &str) -> Result<()> {
        self.lab.signal(node, Signal::KILL)
    }

    async fn wait_exit(&mut self, node: &str) -> Result<()> {
        self.lab.wait_exit(node).await?;
        Ok(())
    }

    async fn spawn(&mut self, node: &str) -> Result<()> {
        self.lab.spawn(node).await
    }
}

/// A REST client with its own connection to one node.
pub(crate) struct Rest(Connection);

impl Client for Rest {
    async fn call(&mut self, op: Op, key: u32) -> Result<()> {
        let name = client::name(key);
        let path = format!("/meshes/{MESH}/traffic-permissions/{name}");

        match op {
            Op::Write => {
                let spec = client::unique_value();
                let fields = spec.trim_start_matches('{');
                let body = format!(
                    r#"{{"type":"TrafficPermission","mesh":"{MESH}","name":"{name}",{fields}"#
                );
                let request = Request::put(path).header("content-type", "application/json");
                self.0.send(request.body(body)?).await?.ok()?;
            }
            Op::Read => {
                self.0.get(&path).await?.ok()?.json()?;
            }
        }
        Ok(())
    }
}
