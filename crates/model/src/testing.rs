//! Resource builders for tests, with defaults for every field.
//!
//! ```
//! use higuma_model::{Owner, testing};
//!
//! let web = testing::dataplane("web-1").tag("kuma.io/service", "web").inbound(8080);
//! let document = web.clone().document();
//! let resource = web.resource(Owner::zone("east"), 7);
//! assert_eq!(document.key(), resource.key);
//! ```

use std::net::Ipv4Addr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::resource::{Labels, Owner, Resource, Timestamp};
use crate::spec::{
    Admin, AvailableService, CaBackend, Dataplane, Gateway, Inbound, Mesh, Mtls, Outbound,
    SERVICE_TAG, Selector, Tags, Vip, Zone, ZoneEgress, ZoneIngress, ZoneStatus,
};
use crate::{
    ClusterId, Document, Key, Kind, KindSpec, Role, SecretBytes, Snapshot, Spec, canonical_spec,
};

/// The spec of a TrafficPermission.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficPermission {
    pub sources: Vec<Selector>,
    pub destinations: Vec<Selector>,
}

impl KindSpec for TrafficPermission {
    const KIND: Kind = Kind::TrafficPermission;
}

/// The spec of a TrafficRoute.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TrafficRoute {
    sources: Vec<Selector>,
    destinations: Vec<Selector>,
    conf: Value,
}

impl KindSpec for TrafficRoute {
    const KIND: Kind = Kind::TrafficRoute;
}

/// A builder for a test resource.
#[derive(Debug, Clone)]
pub struct Builder<T> {
    mesh: String,
    name: String,
    labels: Labels,
    spec: T,
    /// Tags for all inbounds, including those added later.
    tags: Tags,
}

/// Builds a Dataplane at 192.168.0.1 in mesh `default`.
pub fn dataplane(name: &str) -> Builder<Dataplane> {
    builder::<Dataplane>(name).address("192.168.0.1")
}

pub fn mesh(name: &str) -> Builder<Mesh> {
    builder(name)
}

/// Builds a TrafficPermission in mesh `default`, initially without sources or destinations.
pub fn traffic_permission(name: &str) -> Builder<TrafficPermission> {
    builder(name)
}

/// Builds a TrafficRoute in mesh `default`.
pub fn traffic_route(name: &str) -> Builder<TrafficRoute> {
    builder(name)
}

/// Builds a ZoneIngress at 192.168.0.1:10001 with no advertised address.
pub fn zone_ingress(name: &str) -> Builder<ZoneIngress> {
    let mut ingress: Builder<ZoneIngress> = builder(name);
    ingress.spec.networking.address = "192.168.0.1".to_owned();
    ingress.spec.networking.port = 10_001;
    ingress
}

/// Builds a ZoneEgress at port 10002 of `address`.
pub fn zone_egress(name: &str, address: &str) -> Builder<ZoneEgress> {
    let mut egress: Builder<ZoneEgress> = builder(name);
    egress.spec.networking.address = address.to_owned();
    egress.spec.networking.port = 10_002;
    egress
}

pub fn zone(name: &str) -> Builder<Zone> {
    builder(name)
}

/// Returns a stored Secret.
pub fn secret(mesh: &str, name: &str, bytes: &[u8], owner: Owner, version: u64) -> Resource {
    let key = Key::new(Kind::Secret, mesh, name);
    resource(key, &Labels::new(), Spec::Secret(SecretBytes::plain(bytes)), owner, version)
}

/// Returns a Vip like those that a zone's registrar writes.
pub fn vip(hostname: &str, address: Ipv4Addr, zone: &str, version: u64) -> Resource {
    let spec = canonical_spec(&Vip { address, services: std::collections::BTreeMap::new() })
        .expect("invariant: an address is canonical");
    resource(crate::vip::key(hostname), &Labels::new(), spec, Owner::zone(zone), version)
}

/// Returns a ZoneStatus owned by the global control plane.
pub fn zone_status(zone: &str, status: ZoneStatus, version: u64) -> Resource {
    let spec = canonical_spec(&status).expect("invariant: two booleans are canonical");
    resource(ZoneStatus::key(zone), &Labels::new(), spec, Owner::Global, version)
}

/// Returns a snapshot with `resources` inserted in order.
pub fn snapshot(resources: impl IntoIterator<Item = Resource>) -> Snapshot {
    let mut snapshot = Snapshot::new(ClusterId(1));
    for resource in resources {
        snapshot.put(Arc::new(resource));
    }
    snapshot
}

/// Converts key-value pairs into tags.
pub fn tags(pairs: &[(&str, &str)]) -> Tags {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn builder<T: KindSpec + Default>(name: &str) -> Builder<T> {
    let mesh = match T::KIND.scope() {
        crate::kind::Scope::Mesh => crate::DEFAULT_MESH,
        crate::kind::Scope::Global => "",
    };
    Builder {
        mesh: mesh.to_owned(),
        name: name.to_owned(),
        labels: Labels::new(),
        spec: T::default(),
        tags: Tags::new(),
    }
}

fn resource(key: Key, labels: &Labels, spec: Spec, owner: Owner, version: u64) -> Resource {
    let role = match &owner {
        Owner::Global => Role::Global,
        Owner::Zone(zone) => Role::Zone(zone.clone()),
    };
    let draft = role.draft_with(key, labels, spec);
    Resource {
        key: draft.key,
        owner,
        version,
        modified_at: version,
        created: Timestamp::default(),
        modified: Timestamp::default(),
        audience: draft.audience,
        labels: draft.labels,
        spec: draft.spec,
        status: draft.status,
    }
}

impl<T: KindSpec + Serialize> Builder<T> {
    pub fn mesh(mut self, mesh: &str) -> Self {
        mesh.clone_into(&mut self.mesh);
        self
    }

    pub fn label(mut self, key: &str, value: &str) -> Self {
        self.labels.insert(key.to_owned(), value.to_owned());
        self
    }

    pub fn document(self) -> Document {
        let Ok(Value::Object(spec)) = serde_json::to_value(&self.spec) else {
            panic!("a typed spec is an object");
        };
        Document { kind: T::KIND, mesh: self.mesh, name: self.name, labels: self.labels, spec }
    }

    /// Returns the stored resource, as if `owner` had written it at `version`.
    pub fn resource(self, owner: Owner, version: u64) -> Resource {
        let key = Key::new(T::KIND, &self.mesh, &self.name);
        let spec = canonical_spec(&self.spec).expect("invariant: builders produce valid specs");
        resource(key, &self.labels, spec, owner, version)
    }
}

impl Builder<Dataplane> {
    pub fn address(mut self, address: &str) -> Self {
        address.clone_into(&mut self.spec.networking.address);
        self
    }

    /// Sets a tag on the gateway and on all inbounds, including those added later.
    pub fn tag(mut self, key: &str, value: &str) -> Self {
        let networking = &mut self.spec.networking;
        let inbound = networking.inbound.iter_mut().map(|inbound| &mut inbound.tags);
        let gateway = networking.gateway.iter_mut().map(|gateway| &mut gateway.tags);
        for tags in inbound.chain(gateway).chain([&mut self.tags]) {
            tags.insert(key.to_owned(), value.to_owned());
        }
        self
    }

    /// Adds an inbound whose application listens on the same port on loopback.
    pub fn inbound(mut self, port: u16) -> Self {
        self.spec.networking.inbound.push(Inbound {
            port,
            service_address: "127.0.0.1".to_owned(),
            tags: self.tags.clone(),
            ..Inbound::default()
        });
        self
    }

    /// Sets the application port of the last inbound.
    pub fn service_port(mut self, port: u16) -> Self {
        if let Some(inbound) = self.spec.networking.inbound.last_mut() {
            inbound.service_port = port;
        }
        self
    }

    /// Adds an outbound to `service` that listens on loopback.
    pub fn outbound(mut self, port: u16, service: &str) -> Self {
        let tags = tags(&[(SERVICE_TAG, service)]);
        self.spec.networking.outbound.push(Outbound { port, tags, ..Outbound::default() });
        self
    }

    /// Adds a delegated gateway with the tags set so far.
    pub fn gateway(mut self) -> Self {
        let gateway = Gateway { tags: self.tags.clone(), ..Gateway::default() };
        self.spec.networking.gateway = Some(gateway);
        self
    }

    pub fn admin(mut self, port: u16) -> Self {
        self.spec.networking.admin = Some(Admin { port });
        self
    }
}

impl Builder<Mesh> {
    /// Enables mTLS with a builtin CA.
    pub fn mtls(mut self, backend: &str) -> Self {
        let backends = vec![CaBackend { name: backend.to_owned(), ..CaBackend::default() }];
        self.spec.mtls = Some(Mtls { enabled_backend: backend.to_owned(), backends });
        self
    }

    /// Disables mTLS but keeps the backends.
    pub fn mtls_off(mut self) -> Self {
        if let Some(mtls) = &mut self.spec.mtls {
            mtls.enabled_backend.clear();
        }
        self
    }

    pub fn locality_aware(mut self) -> Self {
        self.spec.routing.get_or_insert_default().locality_aware_load_balancing = true;
        self
    }

    pub fn zone_egress(mut self) -> Self {
        self.spec.routing.get_or_insert_default().zone_egress = true;
        self
    }
}

fn selector(pairs: &[(&str, &str)]) -> Selector {
    Selector { tags: tags(pairs) }
}

impl Builder<TrafficPermission> {
    pub fn source(mut self, pairs: &[(&str, &str)]) -> Self {
        self.spec.sources.push(selector(pairs));
        self
    }

    pub fn destination(mut self, pairs: &[(&str, &str)]) -> Self {
        self.spec.destinations.push(selector(pairs));
        self
    }
}

impl Builder<TrafficRoute> {
    pub fn source(mut self, pairs: &[(&str, &str)]) -> Self {
        self.spec.sources.push(selector(pairs));
        self
    }

    pub fn destination(mut self, pairs: &[(&str, &str)]) -> Self {
        self.spec.destinations.push(selector(pairs));
        self
    }

    /// Routes all traffic to one destination.
    pub fn to(mut self, pairs: &[(&str, &str)]) -> Self {
        self.spec.conf["destination"] = serde_json::json!(tags(pairs));
        self
    }

    /// Adds a weighted destination.
    pub fn split(mut self, weight: u32, pairs: &[(&str, &str)]) -> Self {
        let mut split = self.spec.conf["split"].as_array().cloned().unwrap_or_default();
        split.push(serde_json::json!({"weight": weight, "destination": tags(pairs)}));
        self.spec.conf["split"] = split.into();
        self
    }
}

impl Builder<ZoneIngress> {
    pub fn zone(mut self, zone: &str) -> Self {
        zone.clone_into(&mut self.spec.zone);
        self
    }

    pub fn address(mut self, address: &str, port: u16) -> Self {
        address.clone_into(&mut self.spec.networking.address);
        self.spec.networking.port = port;
        self
    }

    pub fn advertised(mut self, address: &str, port: u16) -> Self {
        address.clone_into(&mut self.spec.networking.advertised_address);
        self.spec.networking.advertised_port = Some(port);
        self
    }

    /// Adds an available service.
    pub fn available(mut self, mesh: &str, pairs: &[(&str, &str)], instances: u32) -> Self {
        let (tags, mesh) = (tags(pairs), mesh.to_owned());
        self.spec.available_services.push(AvailableService {
            tags,
            instances,
            mesh,
            ..Default::default()
        });
        self
    }
}

impl Builder<Zone> {
    pub fn disabled(mut self) -> Self {
        self.spec.enabled = Some(false);
        self
    }
}
