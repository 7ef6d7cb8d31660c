//! A mesh with each service twice: in the client's zone, and in another one.
//!
//! ```text
//! client ──► its sidecar ──mTLS──► near sidecar ──► applications
//!                        ╰──mTLS──► ingress ──► far sidecar ──► applications
//! ```

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};

use higuma_testkit::{free_port, loopback};

use crate::ads::{Authority, ControlPlane};
use crate::cases::state;
use crate::running::Envoy;

const MESH: &str = "type: Mesh\nname: default\n\
    mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}\n";
const ALLOW: &str = "type: TrafficPermission\nname: all\nmesh: default\n\
    sources: [{match: {kuma.io/service: client}}]\ndestinations: [{match: {kuma.io/service: '*'}}]\n";

/// Where the application is, seen from the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    Direct,
    OneZone,
    TwoZones,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Service {
    /// Its `kuma.io/protocol`.
    pub(super) protocol: &'static str,
    pub(super) instances: usize,
    pub(super) ipv6: bool,
}

/// How one service of one zone is called.
#[derive(Debug, Clone)]
pub(super) struct Way {
    pub(super) outbound: SocketAddr,
    pub(super) applications: Vec<SocketAddr>,
    inbounds: Vec<SocketAddr>,
}

pub(super) struct Mesh {
    pub(super) envoys: [Envoy; 4],
    near: Vec<Way>,
    far: Vec<Way>,
    east: ControlPlane,
    west: ControlPlane,
    /// Of each zone, less the permission.
    documents: [Vec<String>; 2],
    version: u64,
}

impl Mesh {
    /// Nobody may call anybody until [`Self::permit`].
    pub(super) async fn start(services: &[Service]) -> Self {
        let [client, near_host, far_host, door] = std::array::from_fn(|_| loopback());
        let ways = |host: IpAddr| -> Vec<Way> {
            services.iter().map(|service| way(service, client, host)).collect()
        };
        let (near, far) = (ways(near_host), ways(far_host));
        let door_1 = ingress(door, services);
        let documents = [
            vec![
                caller(client, &near, &far),
                called("near", near_host, &near, services),
                door_1.clone(),
            ],
            vec![called("far", far_host, &far, services), door_1],
        ];
        let authority = Arc::new(Authority::new());
        let [east, west] = [("east", &documents[0]), ("west", &documents[1])];
        let east =
            ControlPlane::start("east", state(1, "east", &mesh(east.1, false)), &authority).await;
        let west =
            ControlPlane::start("west", state(1, "west", &mesh(west.1, false)), &authority).await;
        let start = |mesh, name, host: IpAddr, control_plane| {
            Envoy::start(mesh, name, &host.to_string(), control_plane, &authority.pem)
        };
        let envoys = [
            start("default", "client-1", client, &east),
            start("default", "near-1", near_host, &east),
            start("default", "far-1", far_host, &west),
            start("", "west-1", door, &west),
        ];
        let started = Self { envoys, near, far, east, west, documents, version: 1 };
        started.converged().await;
        started
    }

    /// Whether the client may call, from now on.
    pub(super) async fn permit(&mut self, may: bool) {
        self.version += 1;
        let [east, west] = &self.documents;
        self.east.set(state(self.version, "east", &mesh(east, may)));
        self.west.set(state(self.version, "west", &mesh(west, may)));
        self.converged().await;
    }

    async fn converged(&self) {
        self.east.converged(&["default.client-1", "default.near-1"]).await;
        self.west.converged(&["default.far-1", ".west-1"]).await;
    }

    pub(super) fn way(&self, service: usize, place: Place) -> Way {
        match place {
            Place::Direct => {
                let here = unique_port(self.near[service].inbounds[0].ip());
                Way { outbound: here, applications: vec![here], inbounds: Vec::new() }
            }
            Place::OneZone => self.near[service].clone(),
            Place::TwoZones => self.far[service].clone(),
        }
    }
}

fn mesh(documents: &[String], permitted: bool) -> Vec<&str> {
    let permission = permitted.then_some(ALLOW);
    [MESH].into_iter().chain(permission).chain(documents.iter().map(String::as_str)).collect()
}

/// A port that nobody has, and that was not drawn before: it is bound later.
fn unique_port(ip: IpAddr) -> SocketAddr {
    static DRAWN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    loop {
        let drawn = free_port(ip);
        if DRAWN.lock().unwrap().insert(drawn.port()) {
            return drawn;
        }
    }
}

fn way(service: &Service, client: IpAddr, host: IpAddr) -> Way {
    let local = IpAddr::V6(Ipv6Addr::LOCALHOST);
    let [client, host] = if service.ipv6 { [local; 2] } else { [client, host] };
    let ports = || (0..service.instances).map(|_| unique_port(host)).collect();
    Way { outbound: unique_port(client), applications: ports(), inbounds: ports() }
}

fn caller(host: IpAddr, near: &[Way], far: &[Way]) -> String {
    let outbound = |(place, at, way): (&str, usize, &Way)| {
        let (ip, port) = (way.outbound.ip(), way.outbound.port());
        format!("  - {{port: {port}, address: '{ip}', tags: {{kuma.io/service: {place}-{at}}}}}\n")
    };
    let near = near.iter().enumerate().map(|(at, way)| ("near", at, way));
    let far = far.iter().enumerate().map(|(at, way)| ("far", at, way));
    let outbounds: String = near.chain(far).map(outbound).collect();
    format!(
        "type: Dataplane\nname: client-1\nmesh: default\nnetworking:\n  address: {host}\n  \
         inbound: [{{port: 80, servicePort: 81, tags: {{kuma.io/service: client}}}}]\n  \
         outbound:\n{outbounds}"
    )
}

fn called(place: &str, host: IpAddr, ways: &[Way], services: &[Service]) -> String {
    let mut inbounds = String::new();
    for (at, (way, service)) in ways.iter().zip(services).enumerate() {
        let tags = tags(place, at, service);
        for (inbound, application) in way.inbounds.iter().zip(&way.applications) {
            let (ip, port, own) = (inbound.ip(), inbound.port(), application.port());
            inbounds += &format!(
                "  - {{port: {port}, address: '{ip}', servicePort: {own}, serviceAddress: '{ip}', \
                 tags: {{{tags}}}}}\n"
            );
        }
    }
    format!(
        "type: Dataplane\nname: {place}-1\nmesh: default\nnetworking:\n  address: {host}\n  \
         inbound:\n{inbounds}"
    )
}

fn tags(place: &str, at: usize, service: &Service) -> String {
    format!("kuma.io/service: {place}-{at}, kuma.io/protocol: {}", service.protocol)
}

fn ingress(host: IpAddr, services: &[Service]) -> String {
    let offer = |(at, service): (usize, &Service)| {
        let (tags, instances) = (tags("far", at, service), service.instances);
        format!(
            "- {{mesh: default, instances: {instances}, tags: {{{tags}, kuma.io/zone: west}}}}\n"
        )
    };
    let offers: String = services.iter().enumerate().map(offer).collect();
    format!(
        "type: ZoneIngress\nname: west-1\nzone: west\nnetworking: {{address: {host}, port: 10001, \
         advertisedAddress: {host}, advertisedPort: 10001}}\navailableServices:\n{offers}"
    )
}
