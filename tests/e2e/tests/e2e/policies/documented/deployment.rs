//! The deployment in `testdata/documented/deployment.yaml`: zones east and west in network namespaces.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use higuma_e2e::*;
use serde::Deserialize;
use tokio::process::Child;
use tokio::task::JoinSet;

use super::TESTDATA;
use super::manifest::{self, Manifests};
use super::outside::{Protocol, Server};
use crate::policies::application::Applications;
use crate::policies::mesh::{Instance, Mesh};
use crate::policies::probe::Probe;
use crate::policies::{files, read_yaml};

/// The node that runs the name server and the servers outside the mesh.
const OUTSIDE: &str = "global-1";
/// The distance from the port of an inbound to that of its application.
const APPLICATION_PORT_OFFSET: u16 = 20_000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Layout {
    /// The resources that are applied at the start and after each row.
    baseline: Vec<Value>,
    workloads: Vec<WorkloadLayout>,
    /// The ports of the servers outside the mesh.
    outside: BTreeMap<u16, Protocol>,
    /// [Commands](Mesh::shell) that run before anything starts.
    setup: Vec<String>,
    /// Probes that pass once the baseline is in effect.
    ready: Vec<Probe>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct WorkloadLayout {
    name: String,
    zone: String,
    mesh: Option<String>,
    transparent: bool,
    /// Whether it runs only for a row, which provides its Dataplane.
    spare: bool,
    tags: BTreeMap<String, String>,
    upstreams: Vec<String>,
    /// Scripted applications by inbound port. Without any, the workload runs the demo application.
    instances: BTreeMap<u16, Instance>,
}

impl WorkloadLayout {
    fn to_workload(&self) -> Workload {
        let mut workload =
            Workload::new(&self.name).mesh(self.mesh.as_deref().unwrap_or("default"));
        for (key, value) in &self.tags {
            workload = workload.tag(key, value);
        }
        for service in &self.upstreams {
            workload = workload.upstream(service);
        }
        if self.transparent {
            workload = workload.transparent();
        }

        if self.spare {
            workload.dataplane("")
        } else if self.instances.is_empty() {
            workload
        } else {
            workload.dataplane(self.dataplane()).without_app()
        }
    }

    fn dataplane(&self) -> Value {
        let mut inbounds = Vec::new();
        for (port, instance) in &self.instances {
            let mut tags = json!(instance.tags);
            tags["kuma.io/service"] = json!(instance.service);
            tags["kuma.io/protocol"] = json!(instance.protocol);
            let service_port = port + APPLICATION_PORT_OFFSET;
            inbounds.push(json!({"port": port, "tags": tags, "serviceAddress": "$LOCAL", "servicePort": service_port}));
        }

        let mut outbounds = Vec::new();
        for (service, port) in self.upstreams.iter().zip(port::OUTBOUND..) {
            outbounds.push(json!({"port": port, "tags": {"kuma.io/service": service}}));
        }

        let networking = json!({"address": "$ADDRESS", "inbound": inbounds, "outbound": outbounds});
        json!({"type": "Dataplane", "mesh": "default", "name": self.name, "networking": networking})
    }
}

pub(super) struct Deployment {
    pub(super) mesh: Mesh,
    manifests: Manifests,
    layout: Layout,
    _name_server: Child,
}

impl Deployment {
    pub(super) async fn start() -> Result<Self> {
        let layout: Layout = read_yaml(format!("{TESTDATA}/deployment.yaml"))?;
        let mut mesh = Mesh {
            lab: create_lab(&layout).await?,
            applications: Applications::default(),
            instances: Vec::new(),
            servers: JoinSet::new(),
        };
        for command in &layout.setup {
            mesh.shell(command)?.ok().await?;
        }

        start_servers(&mut mesh, &layout)?;
        let name_server = start_name_server(&mesh.lab)?;
        mesh.lab.up().await?;

        let deployment =
            Self { mesh, manifests: manifest::find_all()?, layout, _name_server: name_server };
        deployment.wait_until_ready().await?;
        Ok(deployment)
    }

    /// Returns the text of a documented manifest.
    pub(super) fn manifest(&self, id: &str) -> Result<&str> {
        Ok(self.manifests.get(id).with_context(|| format!("the manifest {id} does not exist"))?)
    }

    /// Returns resources as a manifest. `$NAME` in a string stands for the contents of the lab's file `variables/NAME`.
    pub(super) fn render(&self, resources: &[Value]) -> Result<String> {
        let mut text = join(resources);
        for path in files(self.mesh.lab.dir().join("variables"))? {
            let name = path.file_name().context("no file name")?.display();
            let value = std::fs::read_to_string(&path)?;
            text = text.replace(&format!("${name}"), &value.trim().replace('\n', "\\n"));
        }
        Ok(text)
    }

    /// Applies the baseline without waiting, because the resources of a row may not work with it.
    pub(super) async fn apply_baseline(&self) -> Result<()> {
        let apply = self.mesh.lab.cli("apply --yes --disable-mtls -f -");
        apply.stdin(&join(&self.layout.baseline)).ok().await?;
        Ok(())
    }

    /// Deletes resources from `cluster`, except for meshes and those of the baseline, and waits for the proxies.
    pub(super) async fn delete(&self, cluster: &str, resources: &[Value]) -> Result<()> {
        let mut resources = resources.to_vec();
        resources.retain(|resource| {
            resource["type"] != "Mesh" && !contains(&self.layout.baseline, resource)
        });
        if resources.is_empty() {
            return Ok(());
        }

        let lab = &self.mesh.lab;
        lab.cli_at(cluster, "delete --yes -f -").stdin(&self.render(&resources)?).ok().await?;
        lab.cli_at(cluster, "wait --timeout 100s").ok().await?;
        Ok(())
    }

    pub(super) async fn wait_until_ready(&self) -> Result<()> {
        self.wait_for(&self.layout.ready).await
    }

    /// Repeats each probe until it passes.
    pub(super) async fn wait_for(&self, probes: &[Probe]) -> Result<()> {
        for probe in probes {
            eventually("a probe passes", || probe.verify(&self.mesh)).await?;
        }
        Ok(())
    }
}

async fn create_lab(layout: &Layout) -> Result<Lab> {
    let mut topology = Topology::new().globals(1).zone("east", 1).zone("west", 1).ingress("west");
    topology = topology.ingress("east").spare().egress("east").spare();
    for workload in &layout.workloads {
        topology = topology.workload(&workload.zone, workload.to_workload());
        if workload.spare {
            topology = topology.spare();
        }
    }

    let lab =
        Lab::temporary(topology.manifests(&[&join(&layout.baseline)]), Namespaces::new()?).await?;
    let roots = lab.dir().join("ca.pem");
    lab.configure("*", Settings::new().env("SSL_CERT_FILE", roots.display()))?;
    lab.write("functions.sh", &std::fs::read_to_string(format!("{TESTDATA}/functions.sh"))?)?;

    // With this route, any node can take an address from the documentation.
    for node in lab.nodes("*")? {
        lab.network(&node.name)?.configure("ip route add default dev eth0", "")?;
    }
    Ok(lab)
}

fn start_servers(mesh: &mut Mesh, layout: &Layout) -> Result<()> {
    let server = Server::new(&mesh.lab)?;
    for (port, protocol) in &layout.outside {
        let listener =
            mesh.lab.network(OUTSIDE)?.endpoint((Ipv4Addr::UNSPECIFIED, *port)).listen()?;
        mesh.servers.spawn(server.clone().serve(*protocol, listener));
    }

    for workload in &layout.workloads {
        for (port, instance) in &workload.instances {
            let listener =
                mesh.lab.local(&workload.name, port + APPLICATION_PORT_OFFSET)?.listen()?;
            if instance.service == "greeter" {
                mesh.servers.spawn(server.clone().serve(Protocol::Greeting, listener));
            } else {
                let Instance { name, protocol, .. } = instance.clone();
                mesh.servers.spawn(mesh.applications.clone().serve(
                    name.leak(),
                    protocol.leak(),
                    listener,
                ));
            }
            mesh.instances.push(instance.clone());
        }
    }
    Ok(())
}

/// Resolves all names in `example.com` and `example.org` to the servers outside the mesh.
fn start_name_server(lab: &Lab) -> Result<Child> {
    let address = lab.address(OUTSIDE)?;
    let flags = format!(
        "--keep-in-foreground --no-resolv --no-hosts --conf-file= --pid-file= --user=root \
         --local=/#/ --address=/example.com/example.org/{address}"
    );
    let server = lab.exec(OUTSIDE, "dnsmasq").args(flags.split(' ')).into_command()?.spawn()?;
    lab.set_resolv_conf("proxy,egress", &format!("nameserver {address}\n"))?;
    Ok(server)
}

/// Returns whether one of `resources` has the type and the name of `wanted`.
pub(super) fn contains(resources: &[Value], wanted: &Value) -> bool {
    resources
        .iter()
        .any(|resource| resource["type"] == wanted["type"] && resource["name"] == wanted["name"])
}

fn join(resources: &[Value]) -> String {
    let documents = resources.iter().map(|resource| format!("{resource}\n"));
    Vec::from_iter(documents).join("---\n")
}
