//! The routes through which an egress reaches the services of other zones.

use std::net::Ipv4Addr;

use envoy_types::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
use higuma_model::spec::{SERVICE_TAG, Vip};
use higuma_model::{Key, Kind, Loopback, Owner, Quotas, Resource, canonical_spec, testing};
use higuma_xds::{Hosts, Impact, Proxy, ProxyConfig, ResourceType, World};
use prost::Message as _;
use serde_json::{Value, json};

use crate::cases;

const MESH_AND_EGRESS: &str = "
type: Mesh
name: default
mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
---
type: ZoneEgress
name: edge
networking: {address: 10.1.0.2, port: 80}
";

/// One tag set that an ingress offers.
struct Offer {
    service: String,
    version: Option<String>,
}

impl Offer {
    fn new(service: &str, version: &str) -> Self {
        Self { service: service.to_owned(), version: Some(version.to_owned()) }
    }
}

/// What a zone knows besides its mesh and its egress.
#[derive(Default)]
struct State {
    resources: Vec<Resource>,
    hosts: Hosts,
}

impl State {
    /// Adds an ingress under a DNS name with 16 addresses.
    fn add_ingress(&mut self, zone: &str, offers: &[Offer]) {
        let number = u8::try_from(self.hosts.len()).expect("fewer than 256 ingresses");
        let host = format!("{zone}-{number}");
        let mut ingress = testing::zone_ingress(&host).zone(zone).advertised(&host, 80);
        for offer in offers {
            let mut tags = vec![(SERVICE_TAG, offer.service.as_str())];
            tags.extend(offer.version.as_deref().map(|version| ("version", version)));
            ingress = ingress.available("default", &tags, 1);
        }
        self.resources.push(ingress.resource(Owner::zone(zone), 1));

        let addresses = (1..=16).map(|last| [10, 100, number, last].into());
        self.hosts.insert(host.into(), addresses.collect());
    }

    /// Adds ingresses that each offer the same services, named after their zone.
    fn add_zone(&mut self, zone: &str, ingresses: usize, services: usize) {
        let offer = |number| Offer { service: format!("{zone}-{number}"), version: None };
        let offers = Vec::from_iter((0..services).map(offer));
        for _ in 0..ingresses {
            self.add_ingress(zone, &offers);
        }
    }

    /// Configures the egress with this `proxy-memory` quota.
    fn configure(mut self, quota: &str) -> ProxyConfig {
        self.resources.extend(cases::resources(MESH_AND_EGRESS));
        let snapshot = cases::snapshot(&self.resources);

        let setting = format!("mesh.proxy-memory={quota}").parse().expect("a valid quota");
        let quotas = Quotas::new(u64::MAX, vec![setting]);
        let world = World::new(cases::ZONE, Loopback::Denied, &snapshot);
        let mut world = world.with_quotas(quotas.into());
        world.resolve(self.hosts.into(), &snapshot);

        let proxy = Proxy::new(Key::new(Kind::ZoneEgress, "", "edge"), cases::ZONE.into());
        higuma_xds::configure(&world, &proxy, cases::identity())
    }
}

fn assignment(configured: &ProxyConfig, cluster: &str) -> ClusterLoadAssignment {
    let resource = &configured.config.resources(ResourceType::Endpoints)[cluster];
    ClusterLoadAssignment::decode(&*resource.any().value).expect("valid endpoints")
}

fn zones_of(configured: &ProxyConfig, cluster: &str) -> Vec<String> {
    let localities = assignment(configured, cluster).endpoints.into_iter();
    localities.filter_map(|endpoints| Some(endpoints.locality?.zone)).collect()
}

fn clusters(configured: &ProxyConfig) -> impl Iterator<Item = &str> {
    configured.config.resources(ResourceType::Endpoints).keys().map(|name| &**name)
}

#[test]
fn ingresses_cannot_be_multiplied_by_services() {
    let endpoints_by_cluster = |ingresses, services| {
        let mut state = State::default();
        state.add_zone("west", ingresses, services);
        let configured = state.configure("512MiB");

        let count = |cluster| assignment(&configured, cluster).endpoints[0].lb_endpoints.len();
        Vec::from_iter(clusters(&configured).map(count))
    };
    // Each service also has the subset of its zone.
    assert_eq!(endpoints_by_cluster(3, 100), [48; 200]);

    let counts = endpoints_by_cluster(12, 2000);
    assert!(counts.len() >= 2000);
    assert_eq!(counts.iter().min(), Some(&3));
    assert_eq!(counts.iter().max(), Some(&(12 * 8)));
    assert!(counts.iter().sum::<usize>() <= 32_768 + 3 * counts.len());
}

#[test]
fn zone_with_many_services_loses_only_its_own() {
    let mut state = State::default();
    state.add_zone("north", 1, 500);
    state.add_zone("west", 1, 20);
    let configured = state.configure("4800KiB");

    let count = |zone: &str| clusters(&configured).filter(|name| name.starts_with(zone)).count();
    assert_eq!(count("north"), 80);
    assert_eq!(count("west"), 20);
    assert!(configured.problems.iter().any(|problem| problem.impact == Impact::Skipped));
}

#[test]
fn unused_subsets_do_not_displace_those_that_routes_select() {
    let versions = Vec::from_iter((1..=8).map(|number| format!("v{number}")));
    let backend = |version| {
        let tags = json!({SERVICE_TAG: "web", "version": version});
        json!({"weight": 1, "destination": tags})
    };
    let route = json!({
        "type": "TrafficRoute",
        "mesh": "default",
        "name": "canary",
        "sources": [{"match": {SERVICE_TAG: "*"}}],
        "destinations": [{"match": {SERVICE_TAG: "web"}}],
        "conf": {"split": Value::from_iter(versions.iter().map(backend))},
    });

    let mut state = State { resources: cases::resources(&route.to_string()), ..State::default() };
    let mut offers = Vec::from_iter(versions.iter().map(|version| Offer::new("web", version)));
    offers.extend((0..200).map(|number| Offer::new("api", &number.to_string())));
    state.add_ingress("west", &offers);
    state.add_ingress("north", &[Offer::new("api", "v0"), Offer::new("web", "v0")]);

    let configured = state.configure("4800KiB");
    for version in versions {
        let cluster = format!("web{{mesh=default,version={version}}}");
        assert_eq!(zones_of(&configured, &cluster), ["west"]);
    }
}

#[test]
fn new_service_cannot_take_the_sni_of_another() {
    let mut state = State::default();
    let address = Ipv4Addr::new(240, 0, 0, 1);
    let owners = [("default".to_owned(), "api".to_owned())];
    let spec = canonical_spec(&Vip { address, services: owners.into() }).unwrap();
    state.resources.push(Resource { spec, ..testing::vip("api.mesh", address, cases::ZONE, 1) });

    state.add_ingress("west", &[Offer::new("api", "v1")]);
    state.add_ingress("north", &[Offer::new("API", "v2")]);

    let configured = state.configure("512MiB");
    for cluster in clusters(&configured) {
        assert_eq!(zones_of(&configured, cluster), ["west"]);
    }
    assert!(configured.problems.iter().any(|problem| problem.message.contains("only in case")));
}

#[test]
fn subsets_that_differ_only_in_case_share_a_route() {
    let mut state = State::default();
    state.add_ingress("west", &[Offer::new("api", "v1")]);
    state.add_ingress("north", &[Offer::new("api", "V1")]);

    let configured = state.configure("512MiB");
    assert_eq!(zones_of(&configured, "api{mesh=default,version=v1}"), ["north", "west"]);
}

/// The servers of `db` in this zone and in `west`, whose ingress offers the service with `ports`.
fn zonal_servers(ports: &[u16]) -> State {
    let mut documents = Vec::new();
    for zone in [cases::ZONE, "west"] {
        documents.push(json!({
            "type": "ExternalService", "mesh": "default", "name": zone,
            "tags": {"kuma.io/service": "db", "kuma.io/zone": zone},
            "networking": {"address": "192.0.2.1:5432"},
        }));
    }

    let tags = json!({"kuma.io/service": "db", "kuma.io/zone": "west"});
    documents.push(json!({
        "type": "ZoneIngress", "name": "west-1", "zone": "west",
        "networking": {
            "address": "10.9.0.1", "port": 80, "advertisedAddress": "10.9.0.1", "advertisedPort": 80,
        },
        "availableServices": [{"mesh": "default", "instances": 1, "tags": tags, "ports": ports}],
    }));

    let yaml = Vec::from_iter(documents.iter().map(Value::to_string)).join("\n---\n");
    State { resources: cases::resources(&yaml), hosts: Hosts::default() }
}

#[test]
fn only_dataplanes_of_another_zone_replace_an_external_server() {
    let is_replaced = |ports: &[u16]| {
        let problems = zonal_servers(ports).configure("512MiB").problems;
        problems.iter().any(|problem| problem.message.contains("has moved into the mesh"))
    };
    assert!(!is_replaced(&[]));
    assert!(is_replaced(&[5432]));
}
