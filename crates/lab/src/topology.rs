//! The declarative description of a deployment.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

/// The manifest of mesh `default` with built-in mTLS.
pub const MTLS_MESH: &str = "\
type: Mesh
name: default
mtls:
  enabledBackend: ca-1
  backends:
  - name: ca-1
    type: builtin
";

/// The manifest of TrafficPermission `allow-all`, which allows all traffic in mesh `default`.
pub const ALLOW_ALL: &str = "\
type: TrafficPermission
mesh: default
name: allow-all
sources:
- match: {kuma.io/service: '*'}
destinations:
- match: {kuma.io/service: '*'}
";

/// A lab occupies a /20: one /24 for the global control plane and one per zone.
const MAX_ZONES: u8 = 15;

/// The nodes of a deployment, their settings and the initial resources.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    /// All nodes, in declaration order.
    pub nodes: Vec<Node>,
    pub(crate) manifests: Option<Vec<String>>,
    pub(crate) settings: Vec<(String, Settings)>,
}

/// A host with its own IP address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The unique name.
    pub name: String,
    /// The zone, or `None` for a global node.
    pub zone: Option<String>,
    /// The component that the node runs.
    pub kind: NodeKind,
    /// Whether [`Lab::up`](crate::Lab::up) skips the node.
    pub spare: bool,
    subnet: u8,
    host: u8,
}

/// The component that a node runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeKind {
    /// A global node or a zone replica.
    ControlPlane {
        /// The Raft node ID in the initial member list, unless the node is not in that list.
        member_id: Option<u64>,
        /// If set, the node runs with `--join` and this ID.
        join_id: Option<u64>,
    },
    /// A zone ingress.
    Ingress,
    /// A zone egress.
    Egress,
    /// An application and its proxy.
    Workload(Workload),
}

impl Node {
    /// Returns the node's address in the range that starts at `base`.
    pub fn address(&self, base: Ipv4Addr) -> Ipv4Addr {
        base | Ipv4Addr::new(0, 0, self.subnet, self.host)
    }

    /// Returns the Raft node ID, if the node is a control plane.
    pub fn id(&self) -> Option<u64> {
        let NodeKind::ControlPlane { member_id, join_id } = self.kind else { return None };
        join_id.or(member_id)
    }

    /// Returns the workload, if the node runs one.
    pub fn workload(&self) -> Option<&Workload> {
        if let NodeKind::Workload(workload) = &self.kind { Some(workload) } else { None }
    }
}

impl Topology {
    /// Creates an empty topology.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the topology of `higuma lab up`: three global nodes, zone `east` with `web` and
    /// `backend-v1`, and zone `west` with `backend-v2`, `billing` and the spare `billing-2`.
    pub fn demo(west_replicas: u8) -> Self {
        let backend = |name| Workload::new(name).service("backend");
        let billing = |name| Workload::new(name).service("billing").upstream("backend");
        let mut topology = Self::new()
            .globals(3)
            .zone("east", 1)
            .zone("west", west_replicas)
            .ingress("east")
            .ingress("west")
            .workload("east", Workload::new("web").upstream("backend").upstream("billing"))
            .workload("east", backend("backend-v1"))
            .workload("west", backend("backend-v2").tag("version", "v2"))
            .workload("west", billing("billing"))
            .workload("west", billing("billing-2"))
            .spare();
        // The documented addresses put `backend` at .11 in both zones.
        let west = topology.nodes.iter_mut().filter(|n| n.subnet == 2 && n.workload().is_some());
        west.for_each(|node| node.host += 1);
        topology
    }

    /// Adds global nodes. Without any, each zone is standalone.
    pub fn globals(self, count: u8) -> Self {
        (0..count).fold(self, |topology, _| topology.control_plane(None, false))
    }

    /// Adds spare global nodes that run with `--join` when started.
    pub fn spare_globals(self, count: u8) -> Self {
        (0..count).fold(self, |topology, _| topology.control_plane(None, true).spare())
    }

    /// Adds a zone control plane with the given number of replicas.
    pub fn zone(self, zone: &str, replicas: u8) -> Self {
        (0..replicas).fold(self, |topology, _| topology.control_plane(Some(zone), false))
    }

    /// Adds spare zone replicas that run with `--join` when started.
    pub fn spare_replicas(self, zone: &str, count: u8) -> Self {
        (0..count).fold(self, |topology, _| topology.control_plane(Some(zone), true).spare())
    }

    /// Adds one zone ingress.
    pub fn ingress(self, zone: &str) -> Self {
        let count = self.in_zone(Some(zone)).filter(|n| n.kind == NodeKind::Ingress).count();
        self.node(numbered("ingress", zone, count as u64 + 1), Some(zone), NodeKind::Ingress, 2)
    }

    /// Adds one zone egress.
    pub fn egress(self, zone: &str) -> Self {
        let count = self.in_zone(Some(zone)).filter(|n| n.kind == NodeKind::Egress).count();
        self.node(numbered("egress", zone, count as u64 + 1), Some(zone), NodeKind::Egress, 8)
    }

    /// Adds a workload.
    pub fn workload(self, zone: &str, workload: Workload) -> Self {
        self.node(workload.name.clone(), Some(zone), NodeKind::Workload(workload), 10)
    }

    /// Marks the most recently added node as spare: it runs only when started explicitly.
    pub fn spare(mut self) -> Self {
        if let Some(node) = self.nodes.last_mut() {
            node.spare = true;
        }
        self
    }

    /// Replaces the manifests that are applied before the proxies start. The default is
    /// [`MTLS_MESH`] and [`ALLOW_ALL`] if there is a zone. With an empty list there is no mesh, so
    /// starting a proxy waits only until its agent is live.
    pub fn manifests(mut self, manifests: &[&str]) -> Self {
        self.manifests = Some(manifests.iter().map(ToString::to_string).collect());
        self
    }

    /// Overrides the settings of the selected processes. Later overrides take precedence.
    pub fn configure(mut self, selector: &str, settings: Settings) -> Self {
        self.settings.push((selector.to_owned(), settings));
        self
    }

    pub(crate) fn in_zone(&self, zone: Option<&str>) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(move |node| node.zone.as_deref() == zone)
    }

    pub(crate) fn control_planes(&self, zone: Option<&str>) -> impl Iterator<Item = &Node> {
        self.in_zone(zone).filter(|node| node.id().is_some())
    }

    pub(crate) fn has_global(&self) -> bool {
        self.in_zone(None).next().is_some()
    }

    pub(crate) fn initial_manifests(&self) -> String {
        match &self.manifests {
            Some(manifests) => manifests.join("\n---\n"),
            None if self.nodes.iter().all(|node| node.zone.is_none()) => String::new(),
            None => format!("{MTLS_MESH}---\n{ALLOW_ALL}"),
        }
    }

    pub(crate) fn validate(&self) -> Result<()> {
        let mut names = BTreeSet::from(["global", "remote", "ingress", "egress", "app", "proxy"]);
        names.extend(self.nodes.iter().filter_map(|node| node.zone.as_deref()));
        for Node { name, zone, subnet, host, .. } in &self.nodes {
            let valid = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
            ensure!(valid && !name.is_empty(), "invalid name {name:?}: expected a-z, 0-9 and '-'");
            ensure!(names.insert(name), "{name} is already the name of a node, zone or role");
            ensure!(*subnet <= MAX_ZONES, "too many zones: the limit is {MAX_ZONES}");
            ensure!(*host < u8::MAX, "no address left for {name}: use another zone");
            let declared = self.control_planes(zone.as_deref()).next().is_some();
            ensure!(declared, "the zone of {name} is not declared");
        }
        Ok(())
    }

    fn control_plane(self, zone: Option<&str>, joins: bool) -> Self {
        let id = self.control_planes(zone).count() as u64 + 1;
        let name = zone.map_or_else(|| format!("global-{id}"), |zone| numbered("remote", zone, id));
        let (member_id, join_id) = if joins { (None, Some(id)) } else { (Some(id), None) };
        let min_host = if zone.is_some() && id > 1 { 3 } else { 1 };
        self.node(name, zone, NodeKind::ControlPlane { member_id, join_id }, min_host)
    }

    fn node(mut self, name: String, zone: Option<&str>, kind: NodeKind, min_host: u8) -> Self {
        let subnet = match self.in_zone(zone).next() {
            Some(peer) => peer.subnet,
            None if zone.is_none() => 0,
            None => self.nodes.iter().map(|node| node.subnet).max().unwrap_or(0).saturating_add(1),
        };
        let is_free = |host: &u8| self.in_zone(zone).all(|node| node.host != *host);
        let host = (min_host..u8::MAX).find(is_free).unwrap_or(u8::MAX);
        let zone = zone.map(str::to_owned);
        self.nodes.push(Node { name, zone, kind, spare: false, subnet, host });
        self
    }
}

fn numbered(role: &str, zone: &str, index: u64) -> String {
    if index == 1 { format!("{role}-{zone}") } else { format!("{role}-{zone}-{index}") }
}

/// A `higuma demo-app` instance and its proxy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The name of the node and its Dataplane.
    pub name: String,
    /// The mesh that the workload joins.
    pub mesh: String,
    /// The service that the workload provides.
    pub service: String,
    /// The services that the workload calls, in outbound port order.
    pub upstreams: Vec<String>,
    pub(crate) tags: BTreeMap<String, String>,
    pub(crate) dataplane: Option<String>,
    pub(crate) has_app: bool,
    /// The Dataplane's `transparentProxying`, as JSON.
    #[serde(default)]
    pub(crate) transparent: Option<String>,
}

impl Workload {
    /// Creates an instance of HTTP service `name` in mesh `default`, tagged `version: v1`.
    pub fn new(name: &str) -> Self {
        let tags = [("version", "v1"), ("kuma.io/protocol", "http")];
        Self {
            name: name.into(),
            mesh: "default".into(),
            service: name.into(),
            upstreams: Vec::new(),
            tags: tags.map(|(key, value)| (key.into(), value.into())).into(),
            dataplane: None,
            has_app: true,
            transparent: None,
        }
    }

    /// Sets the service name.
    pub fn service(self, service: &str) -> Self {
        Self { service: service.into(), ..self }
    }

    /// Sets the mesh.
    pub fn mesh(self, mesh: &str) -> Self {
        Self { mesh: mesh.into(), ..self }
    }

    /// Sets an inbound tag.
    pub fn tag(mut self, key: &str, value: &str) -> Self {
        self.tags.insert(key.into(), value.into());
        self
    }

    /// Adds an outbound to `service`; see [`Lab::upstream`](crate::Lab::upstream).
    pub fn upstream(mut self, service: &str) -> Self {
        self.upstreams.push(service.into());
        self
    }

    /// Replaces the generated Dataplane with a document of the same name and mesh. `$ADDRESS` in
    /// it expands to the node's address and `$LOCAL` to its [local](crate::Lab::local) address.
    pub fn dataplane(self, document: impl ToString) -> Self {
        Self { dataplane: Some(document.to_string()), ..self }
    }

    /// Redirects the node's traffic to its proxy. Requires a backend with network namespaces.
    pub fn transparent(self) -> Self {
        self.transparent_with(serde_json::json!({}))
    }

    /// Like [`transparent`](Self::transparent), with further fields of `transparentProxying`.
    pub fn transparent_with(self, mut settings: serde_json::Value) -> Self {
        settings["redirectPortInbound"] = 15_006.into();
        settings["redirectPortOutbound"] = 15_001.into();
        Self { transparent: Some(settings.to_string()), ..self }
    }

    /// Runs only the proxy. It is not ready until the caller provides the application, so starting
    /// it waits only until the agent is live.
    pub fn without_app(self) -> Self {
        Self { has_app: false, ..self }
    }
}

/// Overrides for a process's generated command line.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The arguments that replace each flag, by flag name.
    pub(crate) flags: BTreeMap<String, Vec<String>>,
    pub(crate) env: BTreeMap<String, String>,
    pub(crate) binary: Option<PathBuf>,
    pub(crate) sync_delay: Option<Duration>,
}

impl Settings {
    /// Creates settings that change nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets a flag such as `--drain-time`, replacing the value from the lab or from earlier
    /// settings. Calling this again with the same name repeats the flag.
    pub fn flag(mut self, name: &str, value: impl ToString) -> Self {
        self.flags.entry(name.into()).or_default().extend([name.into(), value.to_string()]);
        self
    }

    /// Sets a flag that takes no value.
    pub fn switch(mut self, name: &str) -> Self {
        self.flags.insert(name.into(), vec![name.into()]);
        self
    }

    /// Removes the flags in a space-separated list.
    pub fn without(mut self, names: &str) -> Self {
        self.flags.extend(names.split_whitespace().map(|name| (name.into(), Vec::new())));
        self
    }

    /// Sets an environment variable.
    pub fn env(mut self, name: &str, value: impl ToString) -> Self {
        self.env.insert(name.into(), value.to_string());
        self
    }

    /// Runs another `higuma` binary, given by its absolute path.
    pub fn binary(self, path: impl Into<PathBuf>) -> Self {
        Self { binary: Some(path.into()), ..self }
    }

    /// Emulates a slow disk under a control plane, by adding `delay` to each of its syncs. Requires
    /// `strace`, and has no effect in Compose.
    pub fn sync_delay(self, delay: Duration) -> Self {
        Self { sync_delay: Some(delay), ..self }
    }

    pub(crate) fn merge(&mut self, overrides: Self) {
        self.flags.extend(overrides.flags);
        self.env.extend(overrides.env);
        self.binary = overrides.binary.or_else(|| self.binary.take());
        self.sync_delay = overrides.sync_delay.or(self.sync_delay);
    }
}
