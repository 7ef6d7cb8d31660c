//! The mesh that all rows use. The callers are `web` and `batch`, both in zone east.

use higuma_e2e::*;
use tokio::net::TcpListener;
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

pub(super) struct Mesh {
    pub(super) lab: Lab,
    pub(super) applications: Applications,
    _servers: JoinSet<()>,
    _silent: TcpListener,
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
        let dataplane = json!({"type": "Dataplane", "mesh": "default", "name": SILENT, "networking": {
            "address": silent.address.ip(),
            "inbound": [
                {"port": port::INBOUND, "tags": {"kuma.io/service": SILENT}},
                // An instance whose proxy does not listen.
                {"port": port::APP, "tags": {"kuma.io/service": "upload", "kuma.io/protocol": "http"}},
            ],
        }});
        lab.cli_at("east", "apply -f -").stdin(&dataplane.to_string()).ok().await?;
        let mesh = Self { lab, applications, _servers: servers, _silent: silent.listen()? };
        mesh.wait_until_reachable().await?;
        Ok(mesh)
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

/// Returns the protocol of a service.
pub(super) fn protocol(service: &str) -> &'static str {
    INSTANCES.iter().find(|instance| instance.2 == service).map_or("tcp", |instance| instance.3)
}

/// Returns the service of an instance, followed by its other tags.
pub(super) fn tags(name: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    INSTANCES.iter().filter(move |instance| instance.1 == name).flat_map(
        |(_, _, service, _, tags)| {
            let tags = tags.split(' ').filter_map(|tag| tag.split_once('='));
            [("service", *service)].into_iter().chain(tags)
        },
    )
}

fn servers(zone: &str) -> Workload {
    let instances = (0..).zip(INSTANCES).filter(|(_, instance)| instance.0 == zone);
    let inbounds = instances.map(|(offset, (_, name, service, protocol, _))| {
        let mut tags: Value = tags(name).skip(1).collect();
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
