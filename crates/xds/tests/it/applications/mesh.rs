//! A test mesh that runs each service both in the client's zone and in another zone.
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
use crate::process::Envoy;

const MESH: &str = "type: Mesh\nname: default\n\
    mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}\n";
const ALLOW: &str = "type: TrafficPermission\nname: all\nmesh: default\n\
    sources: [{match: {kuma.io/service: client}}]\n\
    destinations: [{match: {kuma.io/service: '*'}}]\n";

/// The application's location relative to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Location {
    OneZone,
    TwoZones,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Service {
    /// The `kuma.io/protocol` tag.
    pub(super) protocol: &'static str,
    pub(super) instances: usize,
    pub(super) ipv6: bool,
}

/// The addresses on the path to one service in one zone.
#[derive(Debug, Clone)]
pub(super) struct Route {
    pub(super) outbound: SocketAddr,
    pub(super) applications: Vec<SocketAddr>,
    inbounds: Vec<SocketAddr>,
}

pub(super) struct Mesh {
    pub(super) envoys: [Envoy; 4],
    near: Vec<Route>,
    far: Vec<Route>,
    east: ControlPlane,
    west: ControlPlane,
    /// Each zone's resources, without the permission.
    documents: [Vec<String>; 2],
    version: u64,
}

impl Mesh {
    /// Starts the mesh. All calls are denied until [`Self::permit`].
    pub(super) async fn start(services: &[Service]) -> Self {
        let [client, near_host, far_host, ingress_host] = std::array::from_fn(|_| loopback());
        let routes = |host: IpAddr| -> Vec<Route> {
            services.iter().map(|service| route(service, client, host)).collect()
        };
        let (near, far) = (routes(near_host), routes(far_host));
        let ingress_doc = ingress(ingress_host, services);
        let documents = [
            vec![
                client_dataplane(client, &near, &far),
                server_dataplane("near", near_host, &near, services),
                ingress_doc.clone(),
            ],
            vec![server_dataplane("far", far_host, &far, services), ingress_doc],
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
            start("", "west-1", ingress_host, &west),
        ];
        let started = Self { envoys, near, far, east, west, documents, version: 1 };
        started.wait_converged().await;
        started
    }

    /// Grants or revokes the client's access.
    pub(super) async fn permit(&mut self, allowed: bool) {
        self.version += 1;
        let [east, west] = &self.documents;
        self.east.set(state(self.version, "east", &mesh(east, allowed)));
        self.west.set(state(self.version, "west", &mesh(west, allowed)));
        self.wait_converged().await;
    }

    async fn wait_converged(&self) {
        self.east.wait_converged(&["default.client-1", "default.near-1"]).await;
        self.west.wait_converged(&["default.far-1", ".west-1"]).await;
    }

    pub(super) fn route(&self, service: usize, location: Location) -> Route {
        match location {
            Location::OneZone => self.near[service].clone(),
            Location::TwoZones => self.far[service].clone(),
        }
    }
}

fn mesh(documents: &[String], permitted: bool) -> Vec<&str> {
    let permission = permitted.then_some(ALLOW);
    [MESH].into_iter().chain(permission).chain(documents.iter().map(String::as_str)).collect()
}

/// Returns a free port. Ports are bound later, so none is returned twice.
fn unique_port(ip: IpAddr) -> SocketAddr {
    static USED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    loop {
        let addr = free_port(ip);
        if USED.lock().unwrap().insert(addr.port()) {
            return addr;
        }
    }
}

fn route(service: &Service, client: IpAddr, host: IpAddr) -> Route {
    let local = IpAddr::V6(Ipv6Addr::LOCALHOST);
    let [client, host] = if service.ipv6 { [local; 2] } else { [client, host] };
    let ports = || (0..service.instances).map(|_| unique_port(host)).collect();
    Route { outbound: unique_port(client), applications: ports(), inbounds: ports() }
}

fn client_dataplane(host: IpAddr, near: &[Route], far: &[Route]) -> String {
    let outbound = |(location, i, route): (&str, usize, &Route)| {
        let (ip, port) = (route.outbound.ip(), route.outbound.port());
        format!(
            "  - {{port: {port}, address: '{ip}', tags: {{kuma.io/service: {location}-{i}}}}}\n"
        )
    };
    let near = near.iter().enumerate().map(|(i, route)| ("near", i, route));
    let far = far.iter().enumerate().map(|(i, route)| ("far", i, route));
    let outbounds: String = near.chain(far).map(outbound).collect();
    format!(
        "type: Dataplane\nname: client-1\nmesh: default\nnetworking:\n  address: {host}\n  \
         inbound: [{{port: 8000, servicePort: 8001, tags: {{kuma.io/service: client}}}}]\n  \
         outbound:\n{outbounds}"
    )
}

fn server_dataplane(
    location: &str,
    host: IpAddr,
    routes: &[Route],
    services: &[Service],
) -> String {
    let mut inbounds = String::new();
    for (i, (route, service)) in routes.iter().zip(services).enumerate() {
        let tags = tags(location, i, service);
        for (inbound, application) in route.inbounds.iter().zip(&route.applications) {
            let (ip, port, service_port) = (inbound.ip(), inbound.port(), application.port());
            inbounds += &format!(
                "  - {{port: {port}, address: '{ip}', servicePort: {service_port}, \
                 serviceAddress: '{ip}', tags: {{{tags}}}}}\n"
            );
        }
    }
    format!(
        "type: Dataplane\nname: {location}-1\nmesh: default\n\
         networking:\n  address: {host}\n  inbound:\n{inbounds}"
    )
}

fn tags(location: &str, i: usize, service: &Service) -> String {
    format!("kuma.io/service: {location}-{i}, kuma.io/protocol: {}", service.protocol)
}

fn ingress(host: IpAddr, services: &[Service]) -> String {
    let entry = |(i, service): (usize, &Service)| {
        let (tags, instances) = (tags("far", i, service), service.instances);
        format!(
            "- {{mesh: default, instances: {instances}, tags: {{{tags}, kuma.io/zone: west}}}}\n"
        )
    };
    let entries: String = services.iter().enumerate().map(entry).collect();
    format!(
        "type: ZoneIngress\nname: west-1\nzone: west\nnetworking: {{address: {host}, port: 10001, \
         advertisedAddress: {host}, advertisedPort: 10001}}\navailableServices:\n{entries}"
    )
}
