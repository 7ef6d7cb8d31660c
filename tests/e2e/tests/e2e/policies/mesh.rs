//! The mesh that all rows use. The callers are `web` and `batch`, both in zone east.

use std::collections::BTreeMap;

use higuma_e2e::*;
use serde::Deserialize;
use tokio::task::JoinSet;

use super::application::Applications;

/// The zone, name, service, protocol and other tags of each instance. One proxy per zone serves them.
const INSTANCES: [(&str, &str, &str, &str, &str); 12] = [
    ("east", "api-v1", "api", "http", "version=v1 track=stable"),
    ("west", "api-v2", "api", "http", "version=v2 track=stable"),
    ("west", "api-canary", "api", "http", "version=v2 track=canary"),
    ("east", "audit-v1", "audit", "http", "version=v1"),
    ("east", "audit-v2", "audit", "http", "version=v2"),
    ("east", "admin", "admin", "http", ""),
    ("west", "h2", "h2", "http2", ""),
    ("west", "rpc", "rpc", "grpc", ""),
    ("east", "db-v1", "db", "tcp", "version=v1"),
    ("west", "db-v2", "db", "tcp", "version=v2"),
    ("east", "upload", "upload", "http", "version=v1"),
    ("east", REFUSING, "upload", "http", "version=v2"),
];
/// An instance that counts as ready, but whose application does not listen.
const REFUSING: &str = "refusing";
/// A TCP service whose only instance never completes a TLS handshake.
const SILENT: &str = "silent";
const SERVICES: [&str; 8] = ["api", "audit", "admin", "h2", "rpc", "db", "upload", SILENT];

/// A scripted application.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Instance {
    pub(super) name: String,
    pub(super) service: String,
    pub(super) protocol: String,
    #[serde(default)]
    pub(super) tags: BTreeMap<String, String>,
}

pub(super) struct Mesh {
    pub(super) lab: Lab,
    pub(super) applications: Applications,
    pub(super) instances: Vec<Instance>,
    pub(super) servers: JoinSet<()>,
}

impl Mesh {
    pub(super) async fn start() -> Result<Self> {
        let caller = |name| SERVICES.into_iter().fold(Workload::new(name), Workload::upstream);
        let topology = Topology::new()
            .globals(1)
            .zone("east", 1)
            .zone("west", 1)
            .ingress("west")
            .workload("east", caller("web").tag("team", "shop"))
            .workload("east", caller("batch"))
            .workload("east", servers("east"))
            .workload("west", servers("west"))
            .configure("servers-east", Settings::new().switch("--no-health-checks"))
            .manifests(&[MTLS_MESH, ALLOW_ALL]);
        let lab = Lab::temporary(topology, Loopback::unique()?).await?;
        let (applications, mut servers) = (Applications::default(), JoinSet::new());
        for (offset, (zone, name, _, protocol, _)) in (0..).zip(INSTANCES) {
            if name != REFUSING {
                let listener = lab.local(&format!("servers-{zone}"), port::APP + offset)?;
                servers.spawn(applications.clone().serve(name, protocol, listener.listen()?));
            }
        }
        lab.up().await?;

        let silent = lab.local("remote-east", port::INBOUND)?;
        let labels = json!({"higuma.io/starting": "false"});
        let dataplane = json!({"type": "Dataplane", "mesh": "default", "name": SILENT, "labels": labels, "networking": {
            "address": silent.address.ip(),
            "inbound": [
                {"port": port::INBOUND, "tags": {"kuma.io/service": SILENT}},
                // An instance whose proxy does not listen.
                {"port": port::APP, "tags": {"kuma.io/service": "upload", "kuma.io/protocol": "http"}},
            ],
        }});
        lab.cli_at("east", "apply -f -").stdin(&dataplane.to_string()).ok().await?;
        let silent = silent.listen()?;
        servers.spawn(async move {
            let _never_accepts = silent;
            std::future::pending().await
        });

        let mesh = Self { lab, applications, instances: instances(), servers };
        mesh.wait_until_reachable().await?;
        Ok(mesh)
    }

    /// Returns the protocol of a service.
    pub(super) fn protocol(&self, service: &str) -> &str {
        let instance = self.instances.iter().find(|instance| instance.service == service);
        instance.map_or("tcp", |instance| &instance.protocol)
    }

    /// Prepares `NODE SCRIPT`, which Bash runs in the node's network and the lab's directory. The script can use
    /// `$HIGUMA`, and the lab's `functions.sh` if it has one.
    pub(super) fn shell(&self, command: &str) -> Result<Exec> {
        let (node, script) = command.split_once([' ', '\n']).context("expected `NODE SCRIPT`")?;
        let bash = self.lab.exec(node, "bash").args(["-ec", script]);
        Ok(bash.env("HIGUMA", binary()?).env("BASH_ENV", "./functions.sh"))
    }

    async fn wait_until_reachable(&self) -> Result<()> {
        for caller in ["web", "batch"] {
            for probe in [
                "api, times: 20, shares: {instance=api-v1: 50, version=v2: 50}",
                "audit, times: 20, shares: {version=v1: 50, version=v2: 50}",
                "db, times: 20, shares: {version=v1: 50, version=v2: 50}",
                "admin, expect: status=200",
                "h2, expect: status=200",
                "rpc, expect: grpc=0",
            ] {
                let probe = format!("{{call: {caller} {probe}}}");
                let parsed: super::probe::Probe = serde_saphyr::from_str(&probe)?;
                eventually(&probe, || parsed.verify(self)).await?;
            }
        }
        Ok(())
    }
}

fn instances() -> Vec<Instance> {
    let instances = INSTANCES.map(|(_, name, service, protocol, tags)| Instance {
        name: name.to_owned(),
        service: service.to_owned(),
        protocol: protocol.to_owned(),
        tags: parse_tags(tags),
    });
    instances.into()
}

fn parse_tags(text: &str) -> BTreeMap<String, String> {
    let pairs = text.split(' ').filter_map(|tag| tag.split_once('='));
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

fn servers(zone: &str) -> Workload {
    let instances = (0..).zip(INSTANCES).filter(|(_, instance)| instance.0 == zone);
    let inbounds = instances.map(|(offset, (_, name, service, protocol, tags))| {
        let mut tags = json!(parse_tags(tags));
        tags["kuma.io/service"] = json!(service);
        tags["kuma.io/protocol"] = json!(protocol);
        json!({
            "name": name, "port": port::INBOUND + offset, "tags": tags,
            "serviceAddress": "$LOCAL", "servicePort": port::APP + offset,
        })
    });
    let name = format!("servers-{zone}");
    let networking = json!({"address": "$ADDRESS", "inbound": inbounds.collect::<Value>()});
    let document =
        json!({"type": "Dataplane", "mesh": "default", "name": name, "networking": networking});
    Workload::new(&name).dataplane(document).without_app()
}
