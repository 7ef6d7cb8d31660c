//! The pure translation of a topology into command lines and input files.

use std::net::Ipv4Addr;

use serde_json::json;

use crate::{Backend, Node, NodeKind, Settings, Topology, Workload};

/// Port numbers, which are the same on every node.
pub mod port {
    /// A zone's DNS server.
    pub const DNS: u16 = 5653;
    /// A zone's bootstrap and ADS server.
    pub const ADS: u16 = 5678;
    /// `/healthy`, `/ready` and `/metrics` (local).
    pub const DIAGNOSTICS: u16 = 5680;
    /// Plaintext REST (local).
    pub const REST: u16 = 5681;
    /// REST over TLS.
    pub const HTTPS: u16 = 5682;
    /// Raft.
    pub const RAFT: u16 = 5684;
    /// The global control plane's KDS server.
    pub const KDS: u16 = 5685;
    /// A workload's inbound listener.
    pub const INBOUND: u16 = 8000;
    /// A workload's application (local).
    pub const APP: u16 = 8080;
    /// Envoy's admin interface (local).
    pub const ADMIN: u16 = 9901;
    /// A zone ingress's listener.
    pub const INGRESS: u16 = 10001;
    /// A zone egress's listener.
    pub const EGRESS: u16 = 10002;
    /// The first of a workload's consecutive outbound listeners (local).
    pub const OUTBOUND: u16 = 10001;
}

/// The function of a process. Roles are ordered by startup sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// A global node.
    Global,
    /// A zone replica.
    Remote,
    /// A demo application.
    App,
    /// A zone ingress agent and its Envoy.
    Ingress,
    /// A zone egress agent and its Envoy.
    Egress,
    /// A workload's agent and its Envoy.
    Proxy,
}

impl Role {
    /// Returns the name used in selectors.
    pub fn name(self) -> &'static str {
        match self {
            Self::Global => "global",
            Self::Remote => "remote",
            Self::App => "app",
            Self::Ingress => "ingress",
            Self::Egress => "egress",
            Self::Proxy => "proxy",
        }
    }
}

/// The specification of one process.
#[derive(Debug, Clone)]
pub struct Process {
    /// The unique name.
    pub name: String,
    /// The node that runs the process.
    pub node: Node,
    /// The function of the process.
    pub role: Role,
    pub(crate) settings: Settings,
    /// Required files by relative path, in creation order.
    pub(crate) inputs: Vec<(String, Source)>,
    /// The local port and path that return 200 once the process has started.
    pub(crate) probe: (u16, &'static str),
}

/// The origin of an input file.
#[derive(Debug, Clone)]
pub(crate) enum Source {
    Text(String),
    /// Arguments of a `higuma generate` command that writes the file.
    Generated(String),
    /// Arguments of a `higuma generate` command that prints a token.
    Token(String),
}

impl Process {
    /// Returns the arguments of the `higuma` binary. Paths are relative to the lab directory.
    pub fn args(&self) -> Vec<String> {
        let command = match self.role {
            Role::App => vec!["demo-app"],
            Role::Proxy => vec!["dp", "run"],
            role => vec![role.name(), "run"],
        };
        let flags = self.settings.flags.values().flatten().cloned();
        command.into_iter().map(str::to_owned).chain(flags).collect()
    }

    pub(crate) fn matches(&self, selector: &str) -> bool {
        let names = ["*", &self.name, &self.node.name, self.role.name()];
        selector.split(',').any(|s| names.contains(&s) || self.node.zone.as_deref() == Some(s))
    }
}

/// Returns all processes in startup order. Only the backend's addresses are used.
pub(crate) fn plan(topology: &Topology, backend: &dyn Backend) -> Vec<Process> {
    let mut processes = Vec::new();
    for node in &topology.nodes {
        let (address, local) = (backend.address(node), backend.local_address(node));
        let planner = Planner { topology, backend, node, address, local };
        match &node.kind {
            NodeKind::ControlPlane { join_id, .. } => {
                processes.push(planner.control_plane(join_id.is_some()));
            }
            NodeKind::Ingress => processes.push(planner.ingress()),
            NodeKind::Egress => processes.push(planner.egress()),
            NodeKind::Workload(workload) => {
                processes.extend(workload.has_app.then(|| planner.app(workload)));
                processes.push(planner.proxy(workload));
            }
        }
    }
    for (selector, settings) in &topology.settings {
        for process in processes.iter_mut().filter(|process| process.matches(selector)) {
            process.settings.merge(settings.clone());
        }
    }
    processes.sort_by_key(|process| process.role);
    processes
}

struct Planner<'a> {
    topology: &'a Topology,
    backend: &'a dyn Backend,
    node: &'a Node,
    address: Ipv4Addr,
    local: Ipv4Addr,
}

impl Planner<'_> {
    fn control_plane(&self, joins: bool) -> Process {
        let (zone, id) = (self.node.zone.as_deref(), self.node.id().unwrap_or(1));
        let identity = zone.map_or_else(|| format!("node-{id}"), |zone| format!("zone-{zone}"));
        let mut settings = Settings::new()
            .flag("--bind", self.address)
            .flag("--data-dir", format!("data/{}", self.node.name))
            .flag("--localhost-is-admin", true)
            .flag("--tls-ca", "pki/ca.pem")
            .flag("--tls-cert", format!("pki/{identity}.pem"))
            .flag("--tls-key", format!("pki/{identity}-key.pem"))
            .flag("--secrets-key-file", "pki/secrets.keys");
        let members = self.members();
        if joins {
            settings = settings.flag("--node-id", id).switch("--join");
        } else if zone.is_none() || members.len() > 1 {
            settings = settings.flag("--node-id", id).flag("--members", members.join(","));
        }
        let generated =
            |file: &str, args: &str| (format!("pki/{file}"), Source::Generated(args.into()));
        let mut inputs = vec![generated("secrets.keys", "secrets-key --out pki/secrets.keys")];
        let (role, subject) = if let Some(zone) = zone {
            settings = settings.flag("--zone", zone).flag("--token-key", "lab=pki/public-key.pem");
            if self.topology.has_global() {
                settings =
                    settings.flag("--global", self.list(None, |ip| format!("{ip}:{}", port::KDS)));
            }
            if self.address.is_loopback() {
                settings = settings.switch("--allow-loopback-addresses");
            }
            inputs.push(generated("public-key.pem", "signing-key --out pki"));
            (
                Role::Remote,
                format!("--zones {}", self.list(Some(zone), |ip| format!("{zone}={ip}"))),
            )
        } else {
            settings = settings.flag("--cluster-name", "lab");
            (Role::Global, format!("--nodes {id}={}", self.address))
        };
        let args = format!("cluster-tls --cluster-name lab --out pki {subject}");
        inputs.push(generated(&format!("{identity}.pem"), &args));
        let probe = (port::DIAGNOSTICS, if joins { "/healthy" } else { "/ready" });
        Process {
            name: self.node.name.clone(),
            node: self.node.clone(),
            role,
            settings,
            inputs,
            probe,
        }
    }

    fn app(&self, workload: &Workload) -> Process {
        let host =
            if workload.transparent.is_some() { "[::]".into() } else { self.local.to_string() };
        let mut settings = Settings::new()
            .flag("--bind", format!("{host}:{}", port::APP))
            .flag("--service", &workload.service)
            .flag("--version", workload.tags.get("version").map_or("v1", String::as_str))
            .flag("--zone", self.zone())
            .flag("--instance", &workload.name);
        for (service, port) in workload.upstreams.iter().zip(port::OUTBOUND..) {
            settings =
                settings.flag("--upstream", format!("{service}=http://{}:{port}", self.local));
        }
        let (name, node) = (format!("{}-app", workload.name), self.node.clone());
        Process { name, node, role: Role::App, settings, inputs: vec![], probe: (port::APP, "/") }
    }

    fn ingress(&self) -> Process {
        let document = json!({"type": "ZoneIngress", "name": self.node.name, "networking": {
            "address": self.address, "port": port::INGRESS,
            "advertisedAddress": self.address, "advertisedPort": port::INGRESS,
        }});
        let token = format!("zone-token --zone {}", self.zone());
        self.agent(Role::Ingress, format!("{document:#}"), token)
    }

    fn egress(&self) -> Process {
        let networking = json!({"address": self.address, "port": port::EGRESS});
        let document =
            json!({"type": "ZoneEgress", "name": self.node.name, "networking": networking});
        let token = format!("zone-token --scope egress --zone {}", self.zone());
        self.agent(Role::Egress, format!("{document:#}"), token)
    }

    fn proxy(&self, workload: &Workload) -> Process {
        let Workload { name, mesh, service, .. } = workload;
        let token = format!("dataplane-token --mesh {mesh} --name {name}");
        if let Some(template) = &workload.dataplane {
            let document = template.replace("$ADDRESS", &self.address.to_string());
            return self.agent(
                Role::Proxy,
                document.replace("$LOCAL", &self.local.to_string()),
                token,
            );
        }
        let mut tags = json!(workload.tags);
        tags["kuma.io/service"] = json!(service);
        let outbounds = workload.upstreams.iter().zip(port::OUTBOUND..).map(|(service, port)| {
            json!({"address": self.local, "port": port, "tags": {"kuma.io/service": service}})
        });
        let mut document = json!({"type": "Dataplane", "mesh": mesh, "name": name, "networking": {
            "address": self.address,
            "inbound": [{
                "port": port::INBOUND, "tags": tags,
                "serviceAddress": self.local, "servicePort": port::APP,
            }],
            "outbound": outbounds.collect::<Vec<_>>(),
        }});
        if let Some(settings) = &workload.transparent {
            let networking = &mut document["networking"];
            networking["inbound"] = json!([{"port": port::APP, "tags": tags}]);
            networking["transparentProxying"] = settings.parse().unwrap_or_default();
        }
        let mut token = format!("{token} --tag kuma.io/service={service}");
        // A proxy is in a namespace only if its credential binds this tag.
        if let Some((tag, namespace)) = workload.tags.get_key_value("k8s.kuma.io/namespace") {
            token = format!("{token} --tag {tag}={namespace}");
        }
        self.agent(Role::Proxy, format!("{document:#}"), token)
    }

    fn agent(&self, role: Role, document: String, token: String) -> Process {
        let node = self.node.clone();
        let (name, document_flag, token_flag) = match role {
            Role::Ingress => (node.name.clone(), "--ingress-file", "--zone-token-file"),
            Role::Egress => (node.name.clone(), "--egress-file", "--zone-token-file"),
            _ => (format!("{}-dp", node.name), "--dataplane-file", "--dataplane-token-file"),
        };
        let path = |extension| format!("proxies/{}.{extension}", node.name);
        let settings = Settings::new()
            .flag(document_flag, path("yaml"))
            .flag(token_flag, path("token"))
            .flag("--cp", self.list(Some(self.zone()), |ip| format!("{ip}:{}", port::ADS)))
            .flag("--tls-ca", "pki/ca.pem")
            .flag("--work-dir", "proxies")
            .flag("--admin", format!("{}:{}", self.local, port::ADMIN))
            .flag("--diagnostics", format!("{}:{}", self.local, port::DIAGNOSTICS))
            .flag("--concurrency", 1)
            .flag("--drain-time", "2s");
        let inputs =
            vec![(path("yaml"), Source::Text(document)), (path("token"), Source::Token(token))];
        let can_serve = !self.topology.initial_manifests().is_empty()
            && node.workload().is_none_or(|workload| workload.has_app);
        let probe = (port::DIAGNOSTICS, if can_serve { "/ready" } else { "/healthy" });
        Process { name, node, role, settings, inputs, probe }
    }

    fn zone(&self) -> &str {
        self.node.zone.as_deref().unwrap_or_default()
    }

    fn members(&self) -> Vec<String> {
        let member = |node: &Node| {
            let NodeKind::ControlPlane { member_id, .. } = node.kind else { return None };
            Some(format!("{}={}:{}", member_id?, self.backend.address(node), port::RAFT))
        };
        self.topology.in_zone(self.node.zone.as_deref()).filter_map(member).collect()
    }

    /// Formats the addresses of a control plane, including spares, as a comma-separated list.
    fn list(&self, zone: Option<&str>, format: impl Fn(Ipv4Addr) -> String) -> String {
        let addresses = self.topology.control_planes(zone).map(|node| self.backend.address(node));
        addresses.map(format).collect::<Vec<_>>().join(",")
    }
}
