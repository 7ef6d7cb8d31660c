//! The [`Cluster`] implementation, which keeps blocking work off the clients' threads.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::{fs, io};

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use higuma_lab::{Lab, NodeKind, Signal, eventually, port};
use tempfile::TempDir;
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::task::spawn_blocking;

use super::injector::Injector;
use super::{Alive, Cluster, Node, Plan, Role, Shape};
use crate::nemesis::{FailStop, Fault};

/// A running lab. Dropping it removes its processes, disks and files.
pub(crate) struct LabCluster {
    pub(super) lab: Arc<Lab>,
    nodes: Vec<Node>,
    injector: Arc<Mutex<Injector>>,
    logs: PathBuf,
    // Declared last so that it is deleted after the disks are unmounted.
    _dir: TempDir,
}

impl LabCluster {
    /// Starts the cluster, and waits until the control planes are ready and the proxies are live.
    pub(crate) async fn up(plan: &Plan) -> Result<Self> {
        let dir = TempDir::with_prefix_in("lab-", &plan.dir)?;
        let lab = Arc::new(plan.create_lab(dir.path()).await?);
        plan.environment.apply(&lab, plan.seed)?;
        if plan.clocks {
            super::clock::enable(&lab).await?;
        }
        let mut nodes = Vec::new();
        for higuma_lab::Node { name, zone, kind, .. } in lab.topology().nodes {
            let stores_policies = zone.is_none() || plan.shape == Shape::StandaloneZone;
            let role = match kind {
                NodeKind::ControlPlane { .. } if stores_policies => Role::Global,
                NodeKind::ControlPlane { .. } => Role::Remote,
                NodeKind::Ingress | NodeKind::Egress => Role::Ingress,
                NodeKind::Workload(_) => Role::Workload,
            };
            nodes.push(Node { address: lab.address(&name)?.into(), name, role, zone });
        }
        let injector = Arc::new(Mutex::new(Injector::new(&lab, plan)?));
        let logs = plan.dir.join("logs");
        let cluster = Self { lab, nodes, injector, logs, _dir: dir };
        if let Err(error) = cluster.lab.up().await {
            // Save the logs if possible, but report the startup error.
            let _ = cluster.down().await;
            return Err(error);
        }
        Ok(cluster)
    }

    /// Runs `work` on a blocking thread, where it completes even if the caller is canceled.
    async fn inject<A: ToOwned<Owned: Send + 'static> + ?Sized, T: Send + 'static>(
        &self,
        argument: &A,
        work: impl FnOnce(&mut Injector, &A::Owned) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (injector, argument) = (self.injector.clone(), argument.to_owned());
        let task = spawn_blocking(move || {
            work(&mut injector.lock().unwrap_or_else(PoisonError::into_inner), &argument)
        });
        task.await.context("fault injection panicked")?
    }
}

#[async_trait]
impl Cluster for LabCluster {
    fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    fn dns_server(&self, replica: &str) -> Result<SocketAddr> {
        Ok(self.lab.dns(replica, replica)?.address)
    }

    async fn connect(&self, node: &str, to: SocketAddr) -> io::Result<TcpStream> {
        let network = self.lab.network(node).map_err(io::Error::other)?;
        spawn_blocking(move || network.enter(TcpSocket::new_v4)).await??.connect(to).await
    }

    async fn udp(&self, node: &str, to: SocketAddr) -> io::Result<UdpSocket> {
        let endpoint = self.lab.network(node).map_err(io::Error::other)?.endpoint(to);
        spawn_blocking(move || endpoint.udp()).await?
    }

    async fn install(&self, fault: &Fault) -> Result<Option<FailStop>> {
        self.inject(fault, Injector::install).await
    }

    async fn heal(&self, fault: &Fault) -> Result<()> {
        self.inject(fault, Injector::heal).await
    }

    async fn keep_copy(&self, fault: &Fault) -> Result<()> {
        self.inject(fault, Injector::keep_copy).await
    }

    async fn enlist(&self, global: &str, id: u64) -> Result<()> {
        self.inject(global, move |injector, node| injector.host(node)?.reset(id)).await?;
        self.join(global).await
    }

    async fn join(&self, node: &str) -> Result<()> {
        for process in self.lab.processes(node)? {
            let (port, path) = match process.role {
                higuma_lab::Role::App => (port::APP, "/"),
                _ => (port::DIAGNOSTICS, "/healthy"),
            };
            // A fault may hit the node between attempts.
            eventually(&format!("{} is live", process.name), || async {
                let start = self.inject(&process, |injector, process| {
                    injector.host(&process.node.name)?.join(&process.name)
                });
                if start.await? {
                    self.lab.local(node, port)?.get(path).await?.ok()?;
                }
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    async fn leave(&self, node: &str) -> Result<()> {
        self.inject(node, |injector, node| injector.host(node).map(|host| host.retire())).await?;
        // `Lab::stop` would resume a paused node and thereby end its fault early.
        for process in self.lab.processes(node)?.iter().rev() {
            self.lab.signal(&process.name, Signal::TERM)?;
            self.lab.wait_exit(&process.name).await?;
        }
        Ok(())
    }

    async fn alive(&self) -> Result<Vec<Alive>> {
        self.inject(&(), |injector, ()| injector.alive()).await
    }

    async fn down(&self) -> Result<()> {
        // Save the logs first, so that they do not end with errors caused by the teardown.
        fs::create_dir_all(&self.logs)?;
        for process in self.lab.processes("*")? {
            let path = self.logs.join(format!("{}.log", process.name));
            let written = fs::write(&path, self.lab.log(&process.name)?);
            written.with_context(|| format!("failed to write {}", path.display()))?;
        }
        self.lab.kill("*").await
    }
}
