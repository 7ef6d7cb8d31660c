//! The addresses under which Kubernetes exposes services, and their endpoints without a proxy (ADR 0118).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use higuma_model::spec::{ClusterService, ClusterServicePort, Protocol, Tags, ZONE_TAG};
use higuma_model::{Key, Kind};
use higuma_policy::services::ServiceId;
use imbl::OrdMap;

use super::affected::Affected;
use super::refresh::StaleMeshes;
use super::service::{Instance, Service, includes};
use super::{MeshWorld, World};

/// The ClusterService of the Kubernetes API server.
const API_SERVER: &str = "kubernetes.default";

/// The ClusterServices of the zone.
#[derive(Debug, Clone, Default)]
pub(super) struct ClusterServices {
    by_name: OrdMap<Arc<str>, Arc<ClusterService>>,
    /// Each port is listed under its service tag and under its MeshService.
    ports: OrdMap<PortKey, Arc<ClusterService>>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PortKey {
    service: Arc<str>,
    /// The name of the ClusterService, and the position among its ports.
    name: Arc<str>,
    index: usize,
}

/// A port of a Kubernetes Service.
#[derive(Clone, Copy)]
pub(crate) struct ClusterPort<'a> {
    /// `NAME.NAMESPACE`
    pub(crate) name: &'a Arc<str>,
    pub(crate) spec: &'a ClusterService,
    pub(crate) port: &'a ClusterServicePort,
}

impl ClusterPort<'_> {
    /// Returns whether the proxies of a mesh take the calls to its cluster IPs, instead of passing them through.
    pub(crate) fn is_intercepted(self, mesh: &str, service: Option<&Service>) -> bool {
        self.port.unmeshed.is_none()
            || self.port.unmeshed_in(mesh).is_some()
            || service.is_some_and(Service::requires_interception)
    }
}

/// What a client calls to reach a Service's port without the mesh, and what its passthrough settings must allow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClusterAddress {
    /// `NAME.NAMESPACE`
    pub(crate) name: Arc<str>,
    pub(crate) ips: Vec<IpAddr>,
    pub(crate) port: u16,
    pub(crate) protocol: Protocol,
    /// Whether proxies connect to the cluster IP itself, so that Kubernetes chooses an endpoint for each connection.
    pub(crate) is_endpoint: bool,
}

/// With strict mTLS, the cluster IPs that a proxy must not pass through, because they can lead to a sidecar.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ClosedIps {
    /// Those of the Services without unmeshed endpoints, in order.
    meshed: Arc<[IpAddr]>,
    /// The others. Closing them for a proxy that is about to get their listeners would fail calls in between.
    mixed: Arc<[MixedService]>,
    /// Of the Services with any other port, the ports without unmeshed endpoints.
    meshed_ports: Arc<IpsByPorts>,
}

/// Cluster IPs, by a set of their ports.
pub(crate) type IpsByPorts = BTreeMap<BTreeSet<u16>, Vec<IpAddr>>;

/// A Service that has both meshed and unmeshed endpoints.
#[derive(Debug, PartialEq, Eq)]
struct MixedService {
    ips: Vec<IpAddr>,
    /// The names of its ports in the mesh.
    services: Vec<Arc<str>>,
}

impl MeshWorld {
    /// Returns the cluster IPs that a proxy refuses unless it has a listener for them.
    pub(crate) fn closed_ips_for(&self, proxy: &Key) -> Arc<[IpAddr]> {
        let mut unlisted = Vec::new();
        for mixed in self.closed_ips.mixed.iter() {
            if mixed.services.iter().all(|service| self.is_unlisted(proxy, service)) {
                unlisted.extend_from_slice(&mixed.ips);
            }
        }

        if unlisted.is_empty() {
            return self.closed_ips.meshed.clone();
        }
        self.closed_ips.meshed.iter().copied().chain(unlisted).collect()
    }

    /// Returns the ports that every proxy refuses unless it has a listener for them, at cluster IPs that stay open.
    pub(crate) fn closed_ports(&self) -> Arc<IpsByPorts> {
        self.closed_ips.meshed_ports.clone()
    }
}

impl Service {
    /// Returns whether passing its cluster IP through would bypass a sidecar's mTLS, or an ExternalService.
    pub(super) fn requires_interception(&self) -> bool {
        self.members.sets.values().any(|count| count.ready > 0) || !self.facts.externals.is_empty()
    }

    /// Returns the unmeshed endpoints of a subset. Those with unknown tags serve every subset once the service has
    /// left the mesh.
    pub(crate) fn unmeshed_subset(&self, tags: &Tags) -> Vec<&Arc<Instance>> {
        let has_left = self.members.is_empty();
        let is_selected = |endpoint: &&Arc<Instance>| {
            includes(&endpoint.tags, tags) || (has_left && endpoint.tags.is_empty())
        };
        self.unmeshed.iter().filter(is_selected).collect()
    }

    /// Adds what the Kubernetes Services of this service say about it.
    pub(super) fn add_cluster_ports(&mut self, ports: &[ClusterPort<'_>]) {
        for port in ports {
            if port.spec.has_session_affinity {
                Arc::make_mut(&mut self.facts).has_session_affinity = true;
            }
            self.add_unmeshed(*port);
        }
    }

    fn add_unmeshed(&mut self, ClusterPort { name, spec, port }: ClusterPort<'_>) {
        let Some(unmeshed) = port.unmeshed_in(&self.settings.mesh) else { return };

        // The ClusterService can be older than the Dataplanes, and must not cause plaintext calls to them.
        let instances = self.members.instances.values();
        let mut meshed = BTreeSet::from_iter(instances.map(|instance| instance.address));
        if self.requires_interception() {
            meshed.extend(&spec.addresses);
        }

        let key = Key::new(Kind::ClusterService, "", name);
        for group in &unmeshed.groups {
            let mut tags = group.tags.clone();
            if !tags.is_empty() {
                tags.insert(ZONE_TAG.to_owned(), self.settings.zone.to_string());
            }

            let tags = Arc::new(tags);
            let ready = |address: &SocketAddr| Instance {
                dataplane: key.clone(),
                address: address.ip(),
                port: address.port(),
                service_port: address.port(),
                tags: tags.clone(),
                ready: true,
                silent: false,
                terminating: false,
                starting: false,
            };
            let last_resort =
                |address: &SocketAddr| Instance { terminating: true, ..ready(address) };

            let terminating = group.terminating.iter().map(last_resort);
            for endpoint in group.ready.iter().map(ready).chain(terminating) {
                if !meshed.contains(&endpoint.address) {
                    self.unmeshed.push(Arc::new(endpoint));
                }
            }
        }

        let is_endpoint = self.unmeshed.iter().any(|it| spec.addresses.contains(&it.address));
        let mut protocol = Protocol::from_tag(&unmeshed.protocol);
        // A MeshService limits the protocol of its instances too, so its callers keep their listeners when it leaves.
        if let Some(declared) = &self.facts.port {
            protocol = protocol.min(declared.spec.protocol());
        }
        let facts = Arc::make_mut(&mut self.facts);
        facts.protocol.get_or_insert(protocol);
        facts.size_class = facts.size_class.max(self.unmeshed.len().next_power_of_two());
        facts.unmeshed.push(ClusterAddress {
            name: name.clone(),
            ips: spec.addresses.clone(),
            port: port.port,
            protocol,
            is_endpoint,
        });
    }
}

impl World {
    /// Replaces or removes a ClusterService.
    pub(super) fn set_cluster_service(
        &mut self,
        key: &Key,
        spec: Option<ClusterService>,
        stale: &mut StaleMeshes,
    ) {
        let name = Arc::<str>::from(key.name());
        let old = self.cluster_services.by_name.remove(&name);
        let new = spec.map(Arc::new);

        if let Some(old) = &old {
            for port in self.port_keys(&name, old) {
                self.cluster_services.ports.remove(&port);
            }
        }
        if let Some(new) = &new {
            self.cluster_services.by_name.insert(name.clone(), new.clone());
            for port in self.port_keys(&name, new) {
                self.cluster_services.ports.insert(port, new.clone());
            }
        }

        let changes_listeners = !differ_only_in_endpoints(old.as_deref(), new.as_deref());
        for spec in old.iter().chain(&new) {
            for PortKey { service, index, .. } in self.port_keys(&name, spec) {
                for mesh in self.meshes_using(&service, &spec.ports[index]) {
                    let stale = stale.mesh(&mesh);
                    stale.services.insert(service.clone());
                    if changes_listeners {
                        stale.names.insert(service.clone());
                    }
                }
            }
        }
    }

    fn port_keys(&self, name: &Arc<str>, spec: &ClusterService) -> Vec<PortKey> {
        let mut keys = Vec::new();
        for (index, port) in spec.ports.iter().enumerate() {
            let tag = Arc::<str>::from(port.service.as_str());
            let id = ServiceId::of_port(name, &self.zone, port.port);
            for service in [tag, id.into()] {
                keys.push(PortKey { service, name: name.clone(), index });
            }
        }
        keys
    }

    /// Returns the meshes that have a service, or that get it from the unmeshed endpoints of `port`.
    fn meshes_using(&self, service: &str, port: &ClusterServicePort) -> Vec<Arc<str>> {
        let mut names = Vec::new();
        for (name, mesh) in &self.meshes {
            if mesh.callers.contains_key(service) {
                names.push(name.clone());
            }
        }
        if let Some(unmeshed) = &port.unmeshed {
            names.extend(unmeshed.meshes.iter().map(|name| Arc::from(name.as_str())));
        }
        names
    }

    /// Returns the ports of the Kubernetes Services that lead to a service.
    pub(crate) fn cluster_ports(&self, service: &Arc<str>) -> Vec<ClusterPort<'_>> {
        let first = PortKey { service: service.clone(), name: Arc::default(), index: 0 };
        self.cluster_services
            .ports
            .range(first..)
            .take_while(|(key, _)| key.service == *service)
            .map(|(key, spec)| ClusterPort { name: &key.name, spec, port: &spec.ports[key.index] })
            .collect()
    }

    /// Returns the service tags whose unmeshed endpoints the proxies of a mesh use.
    pub(super) fn unmeshed_services(&self, mesh: &str) -> Vec<Arc<str>> {
        let ports = self.cluster_services.by_name.values().flat_map(|spec| &spec.ports);
        let used = ports.filter(|port| port.unmeshed_in(mesh).is_some());
        used.map(|port| port.service.as_str().into()).collect()
    }

    /// Returns the Service of the Kubernetes API server.
    pub(crate) fn api_server(&self) -> Option<&ClusterService> {
        self.cluster_services.by_name.get(API_SERVER).map(Arc::as_ref)
    }

    /// Adds the proxies that a changed ClusterService affects, other than the clients of its services.
    pub(super) fn add_cluster_service_users(
        &self,
        name: &str,
        before: &Self,
        affected: &mut Affected,
    ) {
        let old = before.cluster_services.by_name.get(name).map(Arc::as_ref);
        let new = self.cluster_services.by_name.get(name).map(Arc::as_ref);
        if differ_only_in_endpoints(old, new) {
            return;
        }

        for mesh in self.meshes.values() {
            if name == API_SERVER {
                affected.proxies.extend(mesh.scopes.keys().cloned());
            }

            // Its own pods report these.
            let specs = old.into_iter().chain(new);
            let with_warnings =
                specs.filter(|spec| spec.is_exposed || !spec.ignored_fields.is_empty());
            for port in with_warnings.flat_map(|spec| &spec.ports) {
                affected.proxies.extend(mesh.dataplanes_for(&port.service).cloned());
            }
        }
    }

    /// Recomputes the [`ClosedIps`] of a mesh, after services or their addresses have changed.
    pub(super) fn refresh_closed_ips(&mut self, name: &str, affected: &mut Affected) {
        let Some(mesh) = self.meshes.get(name) else { return };
        let closed = if mesh.is_strict() { self.closed_ips(mesh) } else { ClosedIps::default() };

        if let Some(mesh) = self.meshes.get_mut(name)
            && mesh.closed_ips != closed
        {
            mesh.closed_ips = closed;
            affected.proxies.extend(mesh.scopes.keys().cloned());
        }
    }

    fn closed_ips(&self, mesh: &MeshWorld) -> ClosedIps {
        let is_meshed = |port: &ClusterServicePort| {
            port.unmeshed.is_none() && mesh.callers.contains_key(port.service.as_str())
        };
        let has_instances = |port: &ClusterServicePort| {
            mesh.service(&port.service).is_some_and(|service| service.requires_interception())
        };

        let mut meshed = BTreeSet::<IpAddr>::new();
        let mut mixed = Vec::new();
        let mut meshed_ports = IpsByPorts::new();
        for (name, spec) in &self.cluster_services.by_name {
            if spec.ports.iter().all(is_meshed) {
                meshed.extend(&spec.addresses);
                continue;
            }

            let ports = spec.ports.iter().filter(|port| is_meshed(port));
            let ports = BTreeSet::from_iter(ports.map(|port| port.port));
            if !ports.is_empty() && !spec.addresses.is_empty() {
                meshed_ports.entry(ports).or_default().extend(&spec.addresses);
            }

            if spec.ports.iter().all(has_instances) {
                let services = self.port_keys(name, spec).into_iter().map(|key| key.service);
                let services = services.filter(|service| mesh.callers.contains_key(service));
                mixed.push(MixedService {
                    ips: spec.addresses.clone(),
                    services: services.collect(),
                });
            }
        }
        ClosedIps {
            meshed: meshed.into_iter().collect(),
            mixed: mixed.into(),
            meshed_ports: meshed_ports.into(),
        }
    }
}

fn differ_only_in_endpoints(old: Option<&ClusterService>, new: Option<&ClusterService>) -> bool {
    let without_endpoints = |spec: &ClusterService| {
        let mut spec = spec.clone();
        for unmeshed in spec.ports.iter_mut().filter_map(|port| port.unmeshed.as_mut()) {
            unmeshed.groups.clear();
        }
        spec
    };
    old.map(without_endpoints) == new.map(without_endpoints)
}
