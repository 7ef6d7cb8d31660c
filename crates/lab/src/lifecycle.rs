//! Operations that start, stop, reconfigure and partition nodes.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::supervisor::Handle;
use crate::{
    Lab, Node, NodeKind, Process, Role, Settings, Signal, Status, Workload, binary, eventually,
    eventually_within, lock, strace_sync_delay,
};

/// Installs the redirect rules, then runs a proxy as their exempt user. It keeps root's access to the
/// lab's files.
const TRANSPARENT_PROXY: &str = r#""$0" install transparent-proxy --proxy-user 5678 --no-persist &&
exec setpriv --reuid 5678 --inh-caps +dac_override --ambient-caps +dac_override "$0" "$@""#;

impl Lab {
    /// Starts all nodes except spares, applies the initial manifests once, and waits for readiness.
    /// With the default manifests, also waits until each workload reaches every upstream instance.
    pub async fn up(&self) -> Result<()> {
        let topology = self.topology();
        let processes = self.processes("*")?.into_iter().filter(|process| !process.node.spare);
        let (servers, workloads): (Vec<_>, Vec<_>) = processes.partition(|p| p.node.id().is_some());
        self.start_all(&servers).await?;
        let manifests = topology.initial_manifests();
        let initialize = !lock(&self.state).initialized && !manifests.is_empty();
        if initialize {
            for Process { node, .. } in &servers {
                if node.id() == Some(1) && (node.zone.is_none() || !topology.has_global()) {
                    let cluster = node.zone.as_deref().unwrap_or("global");
                    let apply = self.cli_at(cluster, "apply --yes -f -");
                    apply.stdin(&manifests).ok().await?;
                }
            }
            self.update(|state| state.initialized = true)?;
        }
        self.start_all(&workloads).await?;
        if initialize && topology.manifests.is_none() {
            self.wait_for_traffic().await?;
        } else if initialize {
            self.wait_for_endpoints().await?;
        }
        Ok(())
    }

    /// Starts the selected processes that are not running and waits until all are ready.
    /// Select enough control plane nodes for a quorum, or use [`Lab::spawn`].
    pub async fn start(&self, selector: &str) -> Result<()> {
        self.start_all(&self.processes(selector)?).await
    }

    /// Starts the selected processes that are not running, without waiting for readiness.
    pub async fn spawn(&self, selector: &str) -> Result<()> {
        let processes = self.processes(selector)?;
        self.provision(&processes).await?;
        processes.iter().try_for_each(|process| self.spawn_process(process))
    }

    /// Sends SIGTERM, in reverse startup order, and waits for the processes to exit. To check the
    /// exit code, use [`Lab::signal`] and [`Lab::wait_exit`].
    pub async fn stop(&self, selector: &str) -> Result<()> {
        let processes = self.processes(selector)?;
        for stage in stages(&processes).into_iter().rev() {
            for process in stage {
                self.signal(&process.name, Signal::TERM)?;
                self.resume(&process.name)?;
            }
            for process in stage {
                self.wait_exit(&process.name).await?;
            }
        }
        Ok(())
    }

    /// Sends SIGKILL to the processes and their Envoys, and waits for them to exit.
    pub async fn kill(&self, selector: &str) -> Result<()> {
        let handles = self.signal_trees(selector, Signal::KILL)?;
        eventually(&format!("{selector} exits"), || async {
            ensure!(!handles.iter().any(|handle| handle.status().is_alive()), "still running");
            Ok(())
        })
        .await?;
        for process in self.processes(selector)? {
            self.supervisor.reap(&process.name);
        }
        Ok(())
    }

    /// Stops the processes gracefully and starts them with their current settings.
    pub async fn restart(&self, selector: &str) -> Result<()> {
        self.stop(selector).await?;
        self.start(selector).await
    }

    /// Suspends the processes and their Envoys with SIGSTOP.
    pub fn pause(&self, selector: &str) -> Result<()> {
        self.signal_trees(selector, Signal::STOP).map(drop)
    }

    /// Resumes paused processes.
    pub fn resume(&self, selector: &str) -> Result<()> {
        self.signal_trees(selector, Signal::CONT).map(drop)
    }

    /// Sends a signal to the selected processes that are alive, but not to their Envoys.
    pub fn signal(&self, selector: &str, signal: Signal) -> Result<()> {
        let processes = self.processes(selector)?;
        let mut handles = processes.iter().filter_map(|p| self.supervisor.handle(&p.name));
        handles.try_for_each(|handle| handle.signal(signal))
    }

    /// Waits for a process to exit and returns its exit code. Returns `None` if a signal killed it,
    /// another handle started it, or its exit was already observed.
    pub async fn wait_exit(&self, process: &str) -> Result<Option<i32>> {
        let name = self.process(process)?.name;
        eventually(&format!("{name} exits"), || async {
            ensure!(!self.supervisor.status(&name).is_alive(), "still running");
            Ok(self.supervisor.reap(&name).and_then(|status| status.code()))
        })
        .await
    }

    /// Overrides flags, environment or binary for all later starts of the selected processes.
    pub fn configure(&self, selector: &str, settings: Settings) -> Result<()> {
        self.processes(selector)?;
        self.update(|state| state.topology.settings.push((selector.into(), settings)))
    }

    /// Makes a control plane node start with `--join`, node ID `id` and a matching certificate from
    /// now on. The caller clears its data directory and adds it to the cluster.
    pub fn rejoin_as(&self, node: &str, id: u64) -> Result<()> {
        let target = self.node(node)?;
        ensure!(target.id().is_some(), "{node} is not a control plane node");
        if target.zone.is_none() {
            // An existing certificate for this ID may name another node's address.
            for file in [format!("pki/node-{id}.pem"), format!("pki/node-{id}-key.pem")] {
                if self.dir().join(&file).exists() {
                    std::fs::remove_file(self.dir().join(file))?;
                }
            }
        }
        self.update(|state| {
            let node = state.topology.nodes.iter_mut().find(|node| node.name == target.name);
            if let Some(Node { kind: NodeKind::ControlPlane { join_id, .. }, .. }) = node {
                *join_id = Some(id);
            }
        })
    }

    /// Declares another workload. Use [`Lab::start`] to run it.
    pub fn add(&self, zone: &str, workload: Workload) -> Result<()> {
        self.update(|state| state.topology = state.topology.clone().workload(zone, workload))
    }

    /// Silently drops all packets between two sets of nodes until [`Lab::heal`]. A node in both
    /// sets counts as `left`, so `partition("global-1", "*")` isolates it. Fails on loopback.
    pub fn partition(&self, left: &str, right: &str) -> Result<()> {
        let (left, mut right) = (self.nodes(left)?, self.nodes(right)?);
        right.retain(|node| !left.contains(node));
        ensure!(!right.is_empty(), "invalid partition: all selected nodes are on one side");
        let rule = |address| format!("-A PREROUTING -s {address} -j DROP\n");
        let rules = |node| self.backend.addresses(node).into_iter().map(rule);
        self.filter(&left, &right.iter().flat_map(rules).collect::<String>())?;
        self.filter(&right, &left.iter().flat_map(rules).collect::<String>())
    }

    /// Removes all partitions.
    pub fn heal(&self) -> Result<()> {
        self.filter(&self.nodes("*")?, "-F PREROUTING\n")
    }

    /// Edits `mangle PREROUTING`, which leaves the `INPUT` chains free for other faults.
    fn filter(&self, nodes: &[Node], rules: &str) -> Result<()> {
        let input = format!("*mangle\n{rules}COMMIT\n");
        nodes.iter().try_for_each(|node| {
            self.backend.network(node)?.configure("iptables-restore --noflush --wait 60", &input)
        })
    }

    fn signal_trees(&self, selector: &str, signal: Signal) -> Result<Vec<Handle>> {
        let processes = self.processes(selector)?;
        let handles: Vec<_> =
            processes.iter().flat_map(|p| self.supervisor.tree(Some(&p.name))).collect();
        handles.iter().try_for_each(|handle| handle.signal(signal))?;
        Ok(handles)
    }

    async fn start_all(&self, processes: &[Process]) -> Result<()> {
        self.provision(processes).await?;
        for stage in stages(processes) {
            stage.iter().try_for_each(|process| self.spawn_process(process))?;
            let probes: Vec<_> = stage.iter().map(|process| self.wait_ready(process)).collect();
            futures::future::try_join_all(probes).await?;
        }
        Ok(())
    }

    fn spawn_process(&self, process: &Process) -> Result<()> {
        let Process { name, node, settings, probe: (port, _), .. } = process;
        if self.supervisor.status(name).is_alive() {
            return Ok(());
        }
        let address = self.backend.address(node);
        // Another lab's listener would pass this process's readiness probe.
        let in_use =
            address.is_loopback() && std::net::TcpStream::connect((address, *port)).is_ok();
        ensure!(
            !in_use,
            "failed to start {name}: {address}:{port} is in use; is another lab running?"
        );
        let binary = settings.binary.clone().map_or_else(binary, Ok)?;
        let is_transparent = node.workload().is_some_and(|workload| workload.transparent.is_some());
        let mut command = if is_transparent && process.role == Role::Proxy {
            ensure!(!address.is_loopback(), "{name} needs a backend with network namespaces");
            let mut command = self.command(name, "sh")?;
            command.args(["-c", TRANSPARENT_PROXY]).arg(binary);
            command
        } else if let Some(delay) = settings.sync_delay {
            let mut command = self.command(name, "strace")?;
            command.args(strace_sync_delay(delay)).arg(binary);
            command
        } else {
            self.command(name, binary)?
        };
        command.args(process.args()).envs(&settings.env);
        let result = self.backend.spawn(&self.supervisor, process, command);
        result.with_context(|| format!("failed to start {name}"))
    }

    async fn wait_ready(&self, process: &Process) -> Result<()> {
        let Process { name, probe: (port, path), .. } = process;
        let endpoint = self.local(name, *port)?;
        let has_exited = || self.supervisor.status(name) == Status::Exited;
        let result = eventually(&format!("{name} is ready"), || async {
            if has_exited() { Ok(()) } else { endpoint.get(path).await?.ok().map(drop) }
        })
        .await;
        ensure!(!has_exited(), "{name} exited during startup\n{}", self.log_tail(process));
        result.with_context(|| format!("failed to start {name}\n{}", self.log_tail(process)))
    }

    async fn wait_for_traffic(&self) -> Result<()> {
        for (client, service, instances) in self.expected_routes()? {
            let (endpoint, pending) = (self.upstream(&client, &service)?, Mutex::new(instances));
            eventually(&format!("{client} reaches {service}"), || async {
                let instance = endpoint.get("/").await?.instance()?;
                let mut pending = lock(&pending);
                pending.remove(&instance);
                ensure!(pending.is_empty(), "no response from {pending:?}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Waits until clients have the endpoints of their upstreams, which are published only after their proxies are
    /// ready. It makes no calls, which a test's policies may deny or count. Those can also hide endpoints, so a
    /// timeout is not an error.
    async fn wait_for_endpoints(&self) -> Result<()> {
        const TIMEOUT: Duration = Duration::from_secs(3);

        let routes = self.expected_routes()?;
        let have_endpoints = || async {
            for (client, service, instances) in &routes {
                let clusters = self.envoy_admin(client)?.get("/clusters").await?.body;
                let prefix = format!("{service}::");
                let lines = clusters.lines().filter(|line| line.starts_with(&prefix));
                let endpoints = lines.filter(|line| line.contains("::health_flags::")).count();
                ensure!(endpoints >= instances.len(), "{client} lacks endpoints of {service}");
            }
            Ok(())
        };
        drop(eventually_within(TIMEOUT, "clients have endpoints", have_endpoints).await);
        Ok(())
    }

    /// Returns each client and upstream service, with the demo applications that should respond.
    fn expected_routes(&self) -> Result<Vec<(String, String, BTreeSet<String>)>> {
        let mut all = self.processes("*")?;
        all.retain(|process| !process.node.spare);
        let nodes = |role| all.iter().filter(move |p| p.role == role).map(|p| &p.node);
        let apps = nodes(Role::App).filter_map(|node| Some((&node.zone, node.workload()?)));
        let apps: Vec<_> = apps.filter(|(_, workload)| workload.dataplane.is_none()).collect();
        let is_exported = |zone: &Option<String>| {
            nodes(Role::Global).next().is_some() && nodes(Role::Ingress).any(|n| n.zone == *zone)
        };
        let mut routes = Vec::new();
        for (client_zone, client) in &apps {
            for service in &client.upstreams {
                let reachable = apps.iter().filter(|(zone, server)| {
                    server.service == *service && (zone == client_zone || is_exported(zone))
                });
                let names: BTreeSet<_> = reachable.map(|(_, server)| server.name.clone()).collect();
                if !names.is_empty() {
                    routes.push((client.name.clone(), service.clone(), names));
                }
            }
        }
        Ok(routes)
    }
}

/// Groups processes that start or stop concurrently.
fn stages(processes: &[Process]) -> Vec<&[Process]> {
    processes.chunk_by(|a, b| a.role == b.role).collect()
}
