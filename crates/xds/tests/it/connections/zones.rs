//! Two zones: `web` calls a service of each protocol at `near` and, through an ingress, at `far`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::Snapshot;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::TIMEOUT;
use super::streams::{Stream, echo};
use crate::ads::{Authority, ControlPlane};
use crate::cases::state;
use crate::process::{Envoy, admin};
use crate::traffic::{MESH, host};

/// A service's index is the last digit of its ports.
pub(super) const SERVICES: [&str; 6] =
    ["near-tcp", "near-http", "near-grpc", "far-tcp", "far-http", "far-grpc"];
const NODES: [&str; 4] = ["default.web", "default.near", "default.far", ".ingress"];
const SHORT_DRAIN: [&str; 4] = ["--drain-time-s", "1", "--drain-strategy", "immediate"];

type Documents = BTreeMap<&'static str, String>;

pub(super) struct Zones {
    pub(super) tasks: JoinSet<()>,
    pub(super) documents: Documents,
    /// In the order of `NODES`.
    pub(super) hosts: [String; 4],
    planes: [ControlPlane; 2],
    version: u64,
    _envoys: Vec<Envoy>,
}

pub(super) fn allow(sources: &[&str]) -> String {
    let sources = sources.iter().map(|name| format!("{{match: {{kuma.io/service: '{name}'}}}}"));
    format!(
        "type: TrafficPermission\nname: callers\nmesh: default\nsources: [{}]\n\
         destinations: [{{match: {{kuma.io/service: '*'}}}}]\n",
        sources.collect::<Vec<_>>().join(", ")
    )
}

fn protocol(service: usize) -> &'static str {
    SERVICES[service].split_once('-').unwrap().1
}

fn documents([web, near, far, ingress]: &[String; 4]) -> Documents {
    let tags = |i: usize| {
        let (service, protocol) = (SERVICES[i], protocol(i));
        format!("tags: {{kuma.io/service: {service}, kuma.io/protocol: {protocol}, v: A, w: b}}")
    };
    let inbound = |i| format!("{{port: 800{i}, servicePort: 700{i}, {}}}", tags(i));
    let outbound = |i: usize| {
        format!("{{port: 900{i}, address: {web}, tags: {{kuma.io/service: {}}}}}", SERVICES[i])
    };
    let dataplane = |name: &str, host: &str, inbounds: &str, outbounds: &str| {
        format!(
            "type: Dataplane\nname: {name}\nmesh: default\n\
             networking: {{address: {host}, inbound: [{inbounds}], outbound: [{outbounds}]}}\n"
        )
    };
    let available = [3, 4, 5].map(|i| format!("{{mesh: default, instances: 1, {}}}", tags(i)));
    let ingress = format!(
        "type: ZoneIngress\nname: ingress\nzone: west\nnetworking: {{address: {ingress}, port: \
         10001, advertisedAddress: {ingress}, advertisedPort: 10001}}\navailableServices: [{}]\n",
        available.join(", ")
    );
    let web_inbound = "{port: 8080, servicePort: 8081, tags: {kuma.io/service: web}}";
    Documents::from([
        ("mesh", MESH.to_owned()),
        ("permission", allow(&["web"])),
        ("web", dataplane("web", web, web_inbound, &[0, 1, 2, 3, 4, 5].map(outbound).join(", "))),
        ("near", dataplane("near", near, &[0, 1, 2].map(inbound).join(", "), "")),
        ("far", dataplane("far", far, &[3, 4, 5].map(inbound).join(", "), "")),
        ("ingress", ingress),
    ])
}

fn states(version: u64, documents: &Documents) -> [Snapshot; 2] {
    [("east", &["far"][..]), ("west", &["web", "near"])].map(|(zone, excluded)| {
        let local =
            documents.iter().filter(|(key, text)| !excluded.contains(key) && !text.is_empty());
        state(version, zone, &local.map(|(_, text)| text.as_str()).collect::<Vec<_>>())
    })
}

impl Zones {
    pub(super) async fn start() -> Self {
        let (hosts, mut tasks) = (NODES.map(|_| host()), JoinSet::new());
        for i in 0..SERVICES.len() {
            let listener = TcpListener::bind(format!("{}:700{i}", hosts[1 + i / 3])).await;
            tasks.spawn(echo(listener.unwrap(), protocol(i)));
        }
        let (documents, authority) = (documents(&hosts), Arc::new(Authority::new()));
        let [east, west] = states(1, &documents);
        let planes = [
            ControlPlane::start("east", east, &authority).await,
            ControlPlane::start("west", west, &authority).await,
        ];
        let envoy = |i: usize| {
            let node = NODES[i].split_once('.').unwrap();
            Envoy::start_with(node, &hosts[i], &planes[i / 2], &authority.pem, &SHORT_DRAIN)
        };
        let _envoys = (0..NODES.len()).map(envoy).collect();
        let zones = Self { tasks, documents, hosts, planes, version: 1, _envoys };
        zones.settle().await;
        zones
    }

    /// Replaces a document (empty: deletes it) and waits out the drain time. Returns the warnings.
    pub(super) async fn apply(&mut self, key: &'static str, document: &str) -> String {
        self.change(key, document, ControlPlane::set).await
    }

    /// Like `apply`, but restarts the control planes so that they have no record of the proxies.
    pub(super) async fn fail_over(&mut self, key: &'static str, document: &str) -> String {
        self.change(key, document, ControlPlane::restart).await
    }

    async fn change(
        &mut self,
        key: &'static str,
        document: &str,
        deliver: fn(&ControlPlane, Snapshot),
    ) -> String {
        let before = states(self.version, &self.documents);
        self.documents.insert(key, document.to_owned());
        self.version += 1;
        let mut warnings = Vec::new();
        for (i, after) in states(self.version, &self.documents).into_iter().enumerate() {
            warnings.extend(higuma_xds::disruptions(&before[i], &after));
            deliver(&self.planes[i], after);
        }
        self.settle().await;
        warnings.join("\n")
    }

    async fn settle(&self) {
        self.planes[0].wait_converged(&NODES[..2]).await;
        self.planes[1].wait_converged(&NODES[2..]).await;
        let mut ticks = tokio::time::interval(Duration::from_millis(50));
        let is_settled = |stats: String| {
            let zero = ["listeners_warming: 0", "listeners_draining: 0", "chains_draining: 0"];
            stats.contains("workers_started: 1") && zero.iter().all(|line| stats.contains(line))
        };
        let drained = async {
            for host in &self.hosts {
                while !is_settled(admin(host, "/stats?filter=listener_manager").await) {
                    ticks.tick().await;
                }
            }
        };
        tokio::time::timeout(TIMEOUT, drained).await.expect("listeners finish draining");
    }

    pub(super) async fn connect(&self, service: usize) -> TcpStream {
        let socket = TcpStream::connect(format!("{}:900{service}", self.hosts[0])).await.unwrap();
        socket.set_nodelay(true).unwrap();
        socket
    }

    pub(super) async fn open(&mut self, service: usize) -> Stream {
        let socket = self.connect(service).await;
        let mut stream = Stream::open(socket, protocol(service), &mut self.tasks).await;
        assert!(stream.echoes().await, "a new connection to {} fails", SERVICES[service]);
        stream
    }

    /// Opens one stream to each service.
    pub(super) async fn open_all(&mut self) -> Vec<Stream> {
        let mut streams = Vec::new();
        for service in 0..SERVICES.len() {
            streams.push(self.open(service).await);
        }
        streams
    }
}
