//! Access to a lab's processes, endpoints and CLI.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::exec::clean_env;
use crate::{
    Endpoint, Exec, Lab, Network, Node, Output, Process, Status, binary, eventually, port,
};

impl Lab {
    /// Returns the selected process. Fails if the selector matches several.
    pub fn process(&self, selector: &str) -> Result<Process> {
        let mut all = self.processes(selector)?;
        ensure!(all.len() == 1, "{selector} is ambiguous: name a process such as {}", all[0].name);
        Ok(all.remove(0))
    }

    /// Returns the selected nodes in declaration order.
    pub fn nodes(&self, selector: &str) -> Result<Vec<Node>> {
        let (processes, mut nodes) = (self.processes(selector)?, self.topology().nodes);
        nodes.retain(|node| processes.iter().any(|process| process.node.name == node.name));
        Ok(nodes)
    }

    /// Returns the first selected node. For a zone, this is its first replica.
    pub fn node(&self, selector: &str) -> Result<Node> {
        // Clients look up their node for every connection, so avoid planning the whole lab.
        let named =
            crate::lock(&self.state).topology.nodes.iter().find(|n| n.name == selector).cloned();
        named.map_or_else(|| Ok(self.processes(selector)?.swap_remove(0).node), Ok)
    }

    /// Returns the state of a process.
    pub fn status(&self, process: &str) -> Result<Status> {
        Ok(self.supervisor.status(&self.process(process)?.name))
    }

    /// Returns the most recent ID of a process. Fails if it was never started.
    pub fn pid(&self, process: &str) -> Result<u32> {
        let handle = self.supervisor.handle(&self.process(process)?.name);
        Ok(handle.with_context(|| format!("{process} was never started"))?.pid)
    }

    /// Returns the IDs of a process's live descendants, such as an agent's Envoy.
    pub fn child_pids(&self, process: &str) -> Result<Vec<u32>> {
        let parent = self.pid(process)?;
        let tree = self.supervisor.tree(Some(&self.process(process)?.name));
        Ok(tree.iter().map(|handle| handle.pid).filter(|pid| *pid != parent).collect())
    }

    /// Returns the concatenated logs of the selected processes.
    pub fn log(&self, selector: &str) -> Result<String> {
        Ok(self
            .processes(selector)?
            .iter()
            .map(|p| self.backend.log(&self.supervisor, p))
            .collect())
    }

    /// Returns the default data directory of a control plane node.
    pub fn data_dir(&self, node: &str) -> Result<PathBuf> {
        Ok(self.dir().join("data").join(self.node(node)?.name))
    }

    /// Returns the address at which other nodes reach `node`.
    pub fn address(&self, node: &str) -> Result<Ipv4Addr> {
        Ok(self.backend.address(&self.node(node)?))
    }

    /// Returns all source addresses of a node. In Compose, it has one on each of its networks.
    pub fn addresses(&self, node: &str) -> Result<Vec<Ipv4Addr>> {
        Ok(self.backend.addresses(&self.node(node)?))
    }

    /// Returns the DNS server of a zone replica as seen from node `from`.
    pub fn dns(&self, from: &str, replica: &str) -> Result<Endpoint> {
        self.endpoint(from, replica, self.backend.dns_port())
    }

    /// Returns a node's network.
    pub fn network(&self, node: &str) -> Result<Network> {
        self.backend.network(&self.node(node)?)
    }

    /// Returns a port of node `to` as seen from node `from`.
    pub fn endpoint(&self, from: &str, to: &str, port: u16) -> Result<Endpoint> {
        Ok(self.network(from)?.endpoint((self.address(to)?, port)))
    }

    /// Returns a node-local port: on 127.0.0.1 in a namespace, or else on the node's address.
    pub fn local(&self, node: &str, port: u16) -> Result<Endpoint> {
        let node = self.node(node)?;
        Ok(self.backend.network(&node)?.endpoint((self.backend.local_address(&node), port)))
    }

    /// Returns a control plane node's REST API, with administrator access.
    pub fn rest(&self, node: &str) -> Result<Endpoint> {
        self.local(node, port::REST)
    }

    /// Returns the admin interface of a node's Envoy.
    pub fn envoy_admin(&self, node: &str) -> Result<Endpoint> {
        self.local(node, port::ADMIN)
    }

    /// Returns the outbound listener through which `workload` calls `service`.
    pub fn upstream(&self, workload: &str, service: &str) -> Result<Endpoint> {
        let node = self.node(workload)?;
        let index = node.workload().and_then(|w| w.upstreams.iter().position(|s| s == service));
        let index = index.with_context(|| format!("{workload} has no upstream {service}"))?;
        self.local(workload, port::OUTBOUND + u16::try_from(index)?)
    }

    /// Returns a node's Prometheus samples, keyed by `name` or `name{labels}`.
    pub async fn metrics(&self, node: &str) -> Result<BTreeMap<String, f64>> {
        Ok(samples(&self.local(node, port::DIAGNOSTICS)?.get("/metrics").await?.ok()?.body, " "))
    }

    /// Returns the Envoy counters and gauges whose names match the URL-safe regex `filter`.
    pub async fn envoy_stats(&self, node: &str, filter: &str) -> Result<BTreeMap<String, u64>> {
        let response = self.envoy_admin(node)?.get(&format!("/stats?filter={filter}")).await?;
        Ok(samples(&response.ok()?.body, ": "))
    }

    /// Waits until `cluster` (`global` or a zone) has a running leader, and returns its name.
    pub async fn leader(&self, cluster: &str) -> Result<String> {
        let nodes = self.nodes(cluster)?;
        eventually(&format!("{cluster} has a leader"), || async {
            let output = self.cli_at(cluster, "cluster status -o json").run().await?;
            let status: serde_json::Value =
                serde_json::from_str(&output.stdout).unwrap_or_default();
            let id = status["leader"].as_u64().with_context(|| output.to_string())?;
            let leader = nodes.iter().find(|node| node.id() == Some(id) && self.is_running(node));
            Ok(leader.with_context(|| format!("leader {id} is not running"))?.name.clone())
        })
        .await
    }

    /// Applies manifests with [`Lab::cli`] and waits until they are in effect at every proxy.
    pub async fn apply(&self, manifests: &str) -> Result<Output> {
        self.cli("apply --yes -f - --wait --timeout 100s").stdin(manifests).ok().await
    }

    /// Prepares a `higuma` command against the global control plane, or the first zone if there is
    /// none. `args` is split at whitespace.
    pub fn cli(&self, args: &str) -> Exec {
        let zone = self.node("*").ok().and_then(|node| node.zone);
        self.cli_at(zone.as_deref().unwrap_or("global"), args)
    }

    /// Prepares a `higuma` command against the selected control plane nodes, running ones first.
    /// In namespaces it reaches only the first, because plaintext REST is node-local.
    pub fn cli_at(&self, selector: &str, args: &str) -> Exec {
        let prepare = || {
            let mut nodes = self.nodes(selector)?;
            nodes.retain(|node| node.id().is_some());
            nodes.sort_by_cached_key(|node| !self.is_running(node));
            let first =
                nodes.first().with_context(|| format!("{selector} is not a control plane"))?;
            let server = |node| format!("{}:{}", self.backend.local_address(node), port::REST);
            let mut servers: Vec<_> = nodes.iter().map(server).collect();
            servers.dedup();
            Ok(self.cli_on(&first.name, args).env("HIGUMA_SERVER", servers.join(",")))
        };
        prepare().unwrap_or_else(|error| Exec::new(Err(error)))
    }

    /// Prepares a `higuma` command in a node's network, with no server preselected.
    pub fn cli_on(&self, node: &str, args: &str) -> Exec {
        let exec = Exec::new(binary().and_then(|binary| self.command(node, binary)));
        // Hide the user's own contexts and tokens.
        exec.env("HOME", self.dir())
            .env("XDG_CONFIG_HOME", self.dir())
            .args(args.split_whitespace())
    }

    /// Prepares any command in a node's network. It is killed with the lab at the latest.
    pub fn exec(&self, node: &str, program: impl AsRef<OsStr>) -> Exec {
        Exec::new(self.command(node, program))
    }

    /// Sets `/etc/resolv.conf` for commands and processes that start on the selected nodes from now
    /// on. Starting them then requires root.
    pub fn set_resolv_conf(&self, selector: &str, contents: &str) -> Result<()> {
        let write = |node: &Node| std::fs::write(self.resolv_conf(node), contents);
        Ok(self.nodes(selector)?.iter().try_for_each(write)?)
    }

    /// Sets `/etc/hosts` in the same way, on nodes that have their own `/etc/resolv.conf`. Processes that
    /// started after an earlier call see the change too.
    pub fn set_hosts(&self, selector: &str, contents: &str) -> Result<()> {
        for node in self.nodes(selector)? {
            std::fs::write(self.hosts(&node), contents)?;
        }
        Ok(())
    }

    fn hosts(&self, node: &Node) -> PathBuf {
        self.dir().join(format!("etc/{}.hosts", node.name))
    }

    pub(crate) fn command(&self, node: &str, program: impl AsRef<OsStr>) -> Result<Command> {
        let node = self.node(node)?;
        let (network, resolv_conf) = (self.backend.network(&node)?, self.resolv_conf(&node));
        // A namespace has no route to the host's name servers.
        if node.workload().is_some_and(|it| it.transparent.is_some()) && !resolv_conf.exists() {
            self.set_resolv_conf(&node.name, "nameserver 127.0.0.1\n")?;
        }
        let mut command = clean_env(if resolv_conf.exists() {
            let script = r#"mount --bind "$0" /etc/resolv.conf
                [ ! -e "$1" ] || mount --bind "$1" /etc/hosts
                shift
                exec "$@""#;
            let mut command = network.command("unshare");
            command.args(["--mount", "sh", "-ec", script]);
            command.arg(resolv_conf).arg(self.hosts(&node)).arg(program);
            command
        } else {
            network.command(program)
        });
        self.supervisor.mark(command.current_dir(self.dir()), "");
        Ok(command)
    }

    fn resolv_conf(&self, node: &Node) -> PathBuf {
        self.dir().join(format!("etc/{}.resolv.conf", node.name))
    }

    fn is_running(&self, control_plane: &Node) -> bool {
        self.supervisor.status(&control_plane.name) == Status::Running
    }
}

fn samples<T: std::str::FromStr>(text: &str, separator: &str) -> BTreeMap<String, T> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let pairs = lines.filter_map(|line| line.rsplit_once(separator));
    pairs.filter_map(|(name, value)| Some((name.to_owned(), value.parse().ok()?))).collect()
}
