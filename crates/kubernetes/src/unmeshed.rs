//! The ClusterServices of a namespace, with the endpoints that have no proxy (ADR 0118). Performs no I/O.
//!
//! Sidecars call those endpoints in plaintext. So a pod counts as unmeshed only if its object says so, and never
//! because it is unknown or has no Dataplane.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;

use higuma_model::spec::{
    ClusterService, ClusterServicePort, Dataplane, EndpointGroup, Protocol, Tags,
    UnmeshedEndpoints, Vip,
};
use higuma_model::{Key, Kind, Snapshot, vip};

use crate::cluster::Cluster;
use crate::objects::{EndpointState, Pod, Service, ServicePort, Slice};
use crate::rollout::published_services;

/// The unmeshed endpoints that the ports of one namespace share equally. Each takes about 2 KiB in every client.
const MAX_ENDPOINTS: usize = 2048;
/// The tags of one port's groups. Further endpoints get none.
const MAX_TAG_BYTES: usize = 4 << 10;

/// Returns the stored ClusterService of a Service, or an empty one.
pub(crate) fn stored_service(snapshot: &Snapshot, namespace: &str, name: &str) -> ClusterService {
    let stored = snapshot.get(&service_key(namespace, name));
    stored.and_then(|stored| stored.decode().ok()).unwrap_or_default()
}

fn service_key(namespace: &str, name: &str) -> Key {
    Key::new(Kind::ClusterService, "", &format!("{name}.{namespace}"))
}

/// An endpoint of which some ports pass through no proxy.
struct Endpoint<'a> {
    address: IpAddr,
    state: EndpointState,
    pod: Option<&'a Pod>,
    slice: &'a Slice,
    unmeshed_ports: Vec<RangeInclusive<u16>>,
}

impl<'a> Endpoint<'a> {
    fn new(slice: &'a Slice, address: IpAddr, state: EndpointState, pod: Option<&'a Pod>) -> Self {
        let unmeshed_ports = match pod {
            Some(pod) if pod.has_proxy && !pod.is_gateway() => pod.excluded_ports(),
            _ => vec![RangeInclusive::new(1, u16::MAX)],
        };

        // The pod's event arrives before its EndpointSlice does.
        let is_terminating = pod.is_some_and(|pod| pod.is_terminating);
        let state = if is_terminating { state.max(EndpointState::Terminating) } else { state };
        Self { address, state, pod, slice, unmeshed_ports }
    }

    /// Returns where calls to a Service's port arrive, unless a proxy gets them.
    fn target(&self, port: &ServicePort) -> Option<SocketAddr> {
        let number = *self.slice.ports.get(&port.name)?;
        let is_unmeshed = self.unmeshed_ports.iter().any(|range| range.contains(&number));
        is_unmeshed.then_some(SocketAddr::new(self.address, number))
    }
}

/// The inbounds that have one service tag.
#[derive(Default)]
struct Inbounds {
    /// The meshes that have admitted their pods.
    meshes: BTreeSet<String>,
    /// The least specific of their protocols.
    protocol: Option<Protocol>,
}

/// Returns the protocol of a port's unmeshed endpoints. That of its proxies outlasts them, until the port declares
/// another, because a change would replace the callers' listeners.
fn unmeshed_protocol(
    port: &ServicePort,
    inbounds: Option<&Inbounds>,
    stored: Option<&UnmeshedEndpoints>,
) -> String {
    if let Some(protocol) = inbounds.and_then(|inbounds| inbounds.protocol) {
        return protocol.tag().to_owned();
    }

    match stored {
        // A port that gains the protocol `tcp` had that one before, by default.
        _ if port.is_declared && port.protocol == "tcp" => port.protocol.to_owned(),
        Some(stored)
            if !stored.meshes.is_empty()
                && stored.declared_protocol.as_deref() == Some(port.protocol) =>
        {
            stored.protocol.clone()
        }
        _ => port.protocol.to_owned(),
    }
}

/// Returns the stored endpoints of a Service's port.
fn stored_endpoints<'a>(stored: &'a ClusterService, tag: &str) -> Option<&'a UnmeshedEndpoints> {
    stored.ports.iter().find(|port| port.service == tag)?.unmeshed.as_ref()
}

/// A Service and its ClusterService.
pub(crate) struct DerivedService<'a> {
    pub(crate) name: &'a Arc<str>,
    pub(crate) service: &'a Service,
    pub(crate) spec: ClusterService,
    endpoints: Vec<Endpoint<'a>>,
}

/// The objects and stored resources of one namespace.
pub(crate) struct NamespaceView<'a> {
    cluster: &'a Cluster,
    snapshot: &'a Snapshot,
    namespace: &'a str,
    pods_by_address: BTreeMap<IpAddr, &'a Pod>,
    has_proxies: bool,
}

impl<'a> NamespaceView<'a> {
    pub(crate) fn new(cluster: &'a Cluster, snapshot: &'a Snapshot, namespace: &'a str) -> Self {
        let mut pods_by_address = BTreeMap::new();
        let mut has_proxies = cluster.pods.first_omitted(namespace).is_some();
        for (_, pod) in cluster.pods.find(namespace, String::new()) {
            has_proxies |= pod.has_proxy;
            if !pod.uses_host_network {
                pods_by_address.extend(pod.addresses.iter().map(|address| (*address, pod)));
            }
        }
        Self { cluster, snapshot, namespace, pods_by_address, has_proxies }
    }

    /// Returns the Services that have TCP ports or are ignored.
    pub(crate) fn services(&self) -> Vec<DerivedService<'a>> {
        let inbounds_by_tag = LazyCell::new(|| self.inbounds_by_tag());
        let mut services = Vec::new();
        let mut mixed_ports = 0;

        for (name, service) in self.cluster.services.find(self.namespace, String::new()) {
            let endpoints = self.endpoints(name, service);
            let stored = LazyCell::new(|| stored_service(self.snapshot, self.namespace, name));

            let mut ports = Vec::new();
            for port in &service.ports {
                let (tag, _) = self.cluster.service_tag((self.namespace, name), service, port.port);
                let meshes = if endpoints.iter().any(|endpoint| endpoint.target(port).is_some()) {
                    let mut meshes = self.recent_meshes(name, &stored, &tag);
                    if let Some(inbounds) = inbounds_by_tag.get(&tag) {
                        meshes.extend(inbounds.meshes.iter().cloned());
                    }
                    mixed_ports += usize::from(!meshes.is_empty());
                    Some(meshes)
                } else if self.has_no_endpoints(name) && !inbounds_by_tag.contains_key(&tag) {
                    // Scaling to zero must not make the Service leave the mesh early.
                    let meshes = self.recent_meshes(name, &stored, &tag);
                    (!meshes.is_empty()).then_some(meshes)
                } else {
                    self.meshes_after_move(name, &tag)
                };

                let unmeshed = meshes.map(|meshes| {
                    let inbounds = inbounds_by_tag.get(&tag);
                    let protocol =
                        unmeshed_protocol(port, inbounds, stored_endpoints(&stored, &tag));
                    let declared_protocol =
                        (protocol != port.protocol).then(|| port.protocol.to_owned());
                    UnmeshedEndpoints { meshes, protocol, declared_protocol, groups: Vec::new() }
                });
                ports.push(ClusterServicePort { port: port.port, service: tag, unmeshed });
            }

            let spec = ClusterService {
                addresses: service.addresses.clone(),
                ports,
                has_session_affinity: service.has_session_affinity,
                is_exposed: service.is_exposed,
                ignored_fields: service.ignored_fields.clone(),
            };
            if !spec.ports.is_empty() || service.is_ignored {
                services.push(DerivedService { name, service, spec, endpoints });
            }
        }

        let limit = MAX_ENDPOINTS.div_ceil(mixed_ports.max(1));
        for service in &mut services {
            self.add_groups(service, limit, |tag| inbounds_by_tag.contains_key(tag));
            if service.endpoints.is_empty() && self.awaits_inbounds(service.name, service.service) {
                self.keep_stored_endpoints(service);
                if self.was_ignored(service.name) {
                    self.keep_cluster_ip(service);
                }
            }
        }
        services
    }

    /// Returns whether a service tag has its host name in a mesh. It keeps that for an hour after its last instance.
    pub(crate) fn holds_host_name(&self, mesh: &str, tag: &str) -> bool {
        self.meshes_with_host_name(tag).contains(mesh)
    }

    fn meshes_with_host_name(&self, tag: &str) -> BTreeSet<String> {
        let key = vip::names(tag).next().map(|hostname| Key::new(Kind::Vip, "", &hostname));
        let stored = key.and_then(|key| self.snapshot.get(&key));
        let Some(Ok(vip)) = stored.map(|stored| stored.decode::<Vip>()) else {
            return BTreeSet::new();
        };

        let holders = vip.services.iter().filter(|(_, holder)| *holder == tag);
        holders.map(|(mesh, _)| mesh.clone()).collect()
    }

    fn has_no_endpoints(&self, service: &str) -> bool {
        let slices = self.cluster.slices_of(self.namespace, service);
        slices.iter().all(|slice| slice.pods.is_empty() && slice.addresses.is_empty())
    }

    /// Returns the pods with a proxy that are ready endpoints of a Service, with their names.
    fn ready_proxies(&self, service: &str) -> Vec<(&'a str, &'a Pod)> {
        let mut pods = Vec::new();
        for slice in self.cluster.slices_of(self.namespace, service) {
            for (name, listed) in &slice.pods {
                if let Some(pod) = self.cluster.proxy_pod(self.namespace, name)
                    && listed.state == EndpointState::Ready
                {
                    pods.push((&**name, pod));
                }
            }
        }
        pods
    }

    /// Returns the meshes of a Service's pods, if another mesh still has its name. To that one, they are unmeshed.
    fn meshes_after_move(&self, name: &str, tag: &str) -> Option<BTreeSet<String>> {
        let pods = self.ready_proxies(name);
        let meshes = BTreeSet::from_iter(pods.iter().map(|(_, pod)| pod.mesh().to_owned()));
        let has_moved = !meshes.is_empty() && !self.meshes_with_host_name(tag).is_subset(&meshes);
        has_moved.then_some(meshes)
    }

    /// Returns whether a Service has only just selected running proxies, so that none of their Dataplanes serves it.
    fn awaits_inbounds(&self, service_name: &str, service: &Service) -> bool {
        let mut pods = self.ready_proxies(service_name);
        // When a Service gets a selector, Kubernetes may remove its old EndpointSlices before it adds new ones.
        if self.has_no_endpoints(service_name) && self.had_unmeshed_endpoints(service_name) {
            let all = self.cluster.pods.find(self.namespace, String::new());
            let selected =
                all.filter(|(_, pod)| pod.has_proxy && pod.is_ready && service.selects(pod));
            pods.extend(selected.map(|(name, pod)| (&**name, pod)));
        }

        let mut has_running_proxy = false;
        for (name, pod) in pods {
            let key = Key::new(Kind::Dataplane, pod.mesh(), &format!("{name}.{}", self.namespace));
            let Some(stored) = self.snapshot.get(&key) else { continue };
            if published_services(stored).contains(service_name) {
                return false;
            }
            has_running_proxy |= !stored.is_silent() && !stored.is_starting();
        }
        has_running_proxy
    }

    fn had_unmeshed_endpoints(&self, service: &str) -> bool {
        let stored = stored_service(self.snapshot, self.namespace, service);
        stored.ports.iter().any(|port| port.unmeshed.is_some())
    }

    /// Keeps those of the stored endpoints that are still ready pods without a proxy, or were never pods of the namespace.
    fn keep_stored_endpoints(&self, derived: &mut DerivedService<'_>) {
        for stored in stored_service(self.snapshot, self.namespace, derived.name).ports {
            let Some(mut unmeshed) = stored.unmeshed else { continue };
            for group in &mut unmeshed.groups {
                let is_outside = group.tags.is_empty();
                let is_current = |address: &SocketAddr| {
                    let pod = self.pods_by_address.get(&address.ip());
                    pod.map_or(is_outside, |pod| pod.is_ready && !pod.has_proxy)
                };
                group.ready.retain(is_current);
                group.terminating.retain(is_current);
            }

            let mut ports = derived.spec.ports.iter_mut();
            if let Some(port) = ports.find(|port| port.service == stored.service) {
                port.unmeshed = Some(unmeshed);
            }
        }
    }

    fn was_ignored(&self, service: &str) -> bool {
        let is_stored = self.snapshot.get(&service_key(self.namespace, service)).is_some();
        is_stored && stored_service(self.snapshot, self.namespace, service).ports.is_empty()
    }

    /// Lets the clients of a Service that was ignored go on calling its cluster IP in plaintext.
    fn keep_cluster_ip(&self, derived: &mut DerivedService<'_>) {
        let Some(cluster_ip) = derived.service.addresses.first() else { return };
        let pods = self.ready_proxies(derived.name);
        let meshes = BTreeSet::from_iter(pods.iter().map(|(_, pod)| pod.mesh().to_owned()));

        for (port, spec) in derived.service.ports.iter().zip(&mut derived.spec.ports) {
            let ready = vec![SocketAddr::new(*cluster_ip, port.port)];
            spec.unmeshed = Some(UnmeshedEndpoints {
                meshes: meshes.clone(),
                protocol: port.protocol.to_owned(),
                declared_protocol: None,
                groups: vec![EndpointGroup { ready, ..EndpointGroup::default() }],
            });
        }
    }

    /// Returns whether the store has the MeshService of the Service `name`.
    pub(crate) fn has_mesh_service(&self, mesh: &str, name: &str) -> bool {
        let key = Key::new(Kind::MeshService, mesh, &format!("{name}.{}", self.namespace));
        self.snapshot.get(&key).is_some()
    }

    /// Returns the stored inbounds of the namespace's pods, by their service tags.
    fn inbounds_by_tag(&self) -> BTreeMap<String, Inbounds> {
        let mut by_tag = BTreeMap::<String, Inbounds>::new();
        for (name, pod) in self.cluster.pods.find(self.namespace, String::new()) {
            let key = Key::new(Kind::Dataplane, pod.mesh(), &format!("{name}.{}", self.namespace));
            let Some(stored) = self.snapshot.get(&key) else { continue };
            let Ok(dataplane) = stored.decode::<Dataplane>() else { continue };

            for inbound in &dataplane.networking.inbound {
                let of_tag = by_tag.entry(inbound.service().to_owned()).or_default();
                of_tag.meshes.insert(pod.mesh().to_owned());
                let protocol = of_tag.protocol.get_or_insert(Protocol::Grpc);
                *protocol = inbound.protocol().min(*protocol);
            }
        }
        by_tag
    }

    /// Returns the meshes that already use a port's unmeshed endpoints, and in which it still has a name. Removing
    /// their listeners would close the connections to those endpoints.
    fn recent_meshes(&self, name: &str, stored: &ClusterService, tag: &str) -> BTreeSet<String> {
        let Some(unmeshed) = stored_endpoints(stored, tag) else {
            return BTreeSet::new();
        };

        let mut meshes = unmeshed.meshes.clone();
        meshes.retain(|mesh| self.holds_host_name(mesh, tag) || self.has_mesh_service(mesh, name));
        meshes
    }

    /// Returns the endpoints of a Service that have unmeshed ports, with the ready ones first.
    fn endpoints(&self, name: &str, service: &Service) -> Vec<Endpoint<'a>> {
        // The clients of a headless Service call the endpoints' own addresses.
        let Some(cluster_ip) = service.addresses.first() else { return Vec::new() };

        let mut endpoints = Vec::new();
        for slice in self.cluster.slices_of(self.namespace, name) {
            for (pod_name, listed) in &slice.pods {
                let pod = self.cluster.pods.get(self.namespace, pod_name);
                if pod.is_some_and(|pod| pod.uid == listed.uid) {
                    endpoints.push(Endpoint::new(slice, listed.address, listed.state, pod));
                }
            }
            for (address, state) in &slice.addresses {
                let pod = self.pods_by_address.get(address).copied();
                endpoints.push(Endpoint::new(slice, *address, *state, pod));
            }
        }

        endpoints.retain(|endpoint| !endpoint.unmeshed_ports.is_empty());
        endpoints.retain(|endpoint| endpoint.address.is_ipv4() == cluster_ip.is_ipv4());
        endpoints.retain(|endpoint| is_routable(endpoint.address));
        endpoints.sort_by_key(|endpoint| (endpoint.state, endpoint.address));
        endpoints.truncate(MAX_ENDPOINTS);
        endpoints
    }

    /// Lists up to `limit` endpoints for each port that a mesh uses. `has_inbounds` tells whether a proxy serves a tag.
    fn add_groups(
        &self,
        derived: &mut DerivedService<'_>,
        limit: usize,
        has_inbounds: impl Fn(&str) -> bool,
    ) {
        for (port, spec) in derived.service.ports.iter().zip(&mut derived.spec.ports) {
            let Some(unmeshed) = &mut spec.unmeshed else { continue };
            if unmeshed.meshes.is_empty() {
                continue;
            }

            // Excluding a port is how a Service keeps the fields that only Kubernetes honors.
            let needs_kubernetes =
                !derived.spec.ignored_fields.is_empty() && !has_inbounds(&spec.service);
            if self.has_proxies && !needs_kubernetes {
                unmeshed.groups = self.groups(&derived.endpoints, port, limit);
            } else {
                // Kubernetes cannot select a meshed pod, so the choice is its own again.
                let ready = vec![SocketAddr::new(derived.service.addresses[0], port.port)];
                unmeshed.groups = vec![EndpointGroup { ready, ..EndpointGroup::default() }];
            }
        }
    }

    fn groups(
        &self,
        endpoints: &[Endpoint<'_>],
        port: &ServicePort,
        limit: usize,
    ) -> Vec<EndpointGroup> {
        let serving = endpoints.iter().filter(|endpoint| endpoint.state != EndpointState::NotReady);
        let targets = serving.filter_map(|endpoint| Some((endpoint, endpoint.target(port)?)));

        let mut groups = BTreeMap::<Tags, EndpointGroup>::new();
        let mut tag_bytes = 0;
        for (endpoint, target) in targets.take(limit) {
            let mut tags = endpoint.pod.map(|pod| pod.tags(self.namespace)).unwrap_or_default();
            if !groups.contains_key(&tags) {
                tag_bytes += tags.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
                if tag_bytes > MAX_TAG_BYTES {
                    tags = Tags::new();
                }
            }

            let group = groups.entry(tags).or_default();
            if endpoint.state == EndpointState::Ready {
                group.ready.push(target);
            } else {
                group.terminating.push(target);
            }
        }
        groups.into_iter().map(|(tags, group)| EndpointGroup { tags, ..group }).collect()
    }
}

/// Returns false for an address that would lead a client to its own host or link.
fn is_routable(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !is_link_local && !address.is_loopback() && !address.is_unspecified()
}
