//! A service as seen from one zone: its local instances and the ingresses of other zones that run
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock};

use higuma_model::spec::{PROTOCOL_TAG, Protocol, SERVICE_TAG, Tags, ZoneStatus};
use higuma_model::{Key, Kind};
use higuma_policy::services::ServicePort;
use higuma_policy::{Destination, NAMESPACE_LABEL};
use imbl::OrdMap;

use super::Presence;
use super::cluster::ClusterAddress;
use super::egress::{Egress, RouteRequest};
use super::external::External;
use super::hostnames::Host;
use super::members;
use super::sni_routes::{SniRoute, sni_routes};
use super::subset::Subset;

/// Maximum number of own ports on which a service can be called by name. Each is a listener.
pub(super) const MAX_PORTS: usize = 8;
/// The same for a port of a Kubernetes Service. It has two target ports while a rollout changes that.
const MAX_TARGET_PORTS: usize = 2;

/// Services with up to this many endpoints have one size class, so that scaling them replans no client.
const SMALL_SERVICE: usize = 16;
const FEW_INGRESSES: usize = 4;

/// Settings common to all services of a mesh.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct MeshSettings {
    pub(crate) mesh: Arc<str>,
    pub(crate) zone: Arc<str>,
    pub(crate) mtls: bool,
    pub(crate) uses_egress: bool,
    /// Whether other zones are used only for failover.
    pub(crate) locality_aware: bool,
}

/// An inbound of a Dataplane of this zone, or an unmeshed endpoint of a ClusterService.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Instance {
    pub(crate) dataplane: Key,
    pub(crate) address: IpAddr,
    pub(crate) port: u16,
    /// The port on which the application listens.
    pub(crate) service_port: u16,
    /// Shared between instances with equal tags.
    pub(crate) tags: Arc<Tags>,
    /// Whether the proxy last reported the application as healthy.
    pub(crate) ready: bool,
    /// Its proxy lost contact with the control plane, and may or may not be running.
    pub(crate) silent: bool,
    /// Whether its pod is terminating, but still serves. The sidecars of this zone try it last,
    /// and normally only while the zone has no ready instance.
    pub(crate) terminating: bool,
    /// Whether its proxy has yet to join the mesh.
    pub(crate) starting: bool,
}

impl Instance {
    pub(super) fn is_last_resort(&self) -> bool {
        self.silent || self.terminating
    }

    /// Returns whether it is an egress, which stands for an external server.
    pub(super) fn is_egress(&self) -> bool {
        self.dataplane.kind() == Kind::ZoneEgress
    }
}

/// A service's tag sets and instance counts behind one ingress of another zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RemoteEndpoints {
    pub(crate) ingress: Key,
    pub(crate) zone: Arc<str>,
    pub(crate) status: ZoneStatus,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) port: u16,
    pub(crate) presence: Presence,
    /// A count of 0 means that all instances of the set are silent.
    pub(crate) sets: Vec<(Arc<Tags>, u32)>,
    /// One set that stands for all: that with the most basic protocol, and the total count.
    pub(crate) summary: (Arc<Tags>, u32),
    /// For a port, a set of each further service tag. Clients verify these even if they use the summary.
    pub(crate) other_identities: Vec<Arc<Tags>>,
    pub(crate) ports: BTreeSet<u16>,
    /// The sets that were published without ports, as those of external servers are.
    pub(super) sets_without_ports: BTreeSet<Arc<Tags>>,
    /// The calling services that the zone has published.
    pub(crate) callers: Arc<BTreeSet<String>>,
}

impl RemoteEndpoints {
    /// Returns whether the set with these `tags` is one of the `externals`, behind its zone's egress.
    pub(super) fn leads_to_egress(&self, tags: &Tags, externals: &[Arc<External>]) -> bool {
        self.sets_without_ports.contains(tags) && externals.iter().any(|it| it.tags == *tags)
    }

    /// Returns other instances behind the same ingress.
    pub(super) fn with_sets(
        &self,
        sets: Vec<(Arc<Tags>, u32)>,
        callers: Arc<BTreeSet<String>>,
    ) -> Self {
        Self {
            ingress: self.ingress.clone(),
            zone: self.zone.clone(),
            addresses: self.addresses.clone(),
            summary: self.summary.clone(),
            other_identities: self.other_identities.clone(),
            ports: self.ports.clone(),
            sets_without_ports: self.sets_without_ports.clone(),
            sets,
            callers,
            ..*self
        }
    }
}

/// An immutable service. Updates replace it, so derived values can be cached.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) name: Arc<str>,
    pub(crate) settings: MeshSettings,
    pub(crate) members: Members,
    /// The Kubernetes endpoints without a proxy. Only the sidecars of this zone call them.
    pub(crate) unmeshed: Vec<Arc<Instance>>,
    pub(crate) facts: Arc<ServiceFacts>,
    /// The ports on which its applications listen, in any zone.
    pub(crate) ports: Vec<u16>,
    /// Its host names other than those under `.mesh` that its tag implies.
    pub(crate) hosts: Vec<Host>,
    /// Whether VirtualOutbounds would yield more `hosts` without their limits.
    pub(super) lacks_hosts: bool,
    /// The tag sets whose instances retries avoid, and that endpoints are therefore labeled with.
    pub(crate) omitted_hosts: OrdMap<Tags, usize>,
    /// Cached subsets: the whole service and those that routes select. Others are built on demand.
    subsets: BTreeMap<Tags, OnceLock<Arc<Subset>>>,
    sni_routes: OnceLock<SniRoutes>,
    /// The egresses, if the traffic to its other zones passes through them.
    pub(super) egresses: Option<Arc<[Egress]>>,
    pub(super) egress_routes: Mutex<Option<(RouteRequest, SniRoutes)>>,
}

type SniRoutes = Arc<[Arc<SniRoute>]>;

/// What policies can know about a service. Plans depend on this, but not on endpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ServiceFacts {
    pub(crate) protocol: Option<Protocol>,
    /// The namespaces that have instances, each with its zone. If there are any, an empty name
    /// stands for the instances without a namespace.
    pub(crate) namespaces: BTreeSet<(String, Arc<str>)>,
    /// The zones of `namespaces`.
    pub(super) zones: BTreeSet<Arc<str>>,
    /// Whether another zone has instances.
    pub(crate) is_remote: bool,
    /// An estimate of the number of endpoints, which is a power of two.
    pub(crate) size_class: usize,
    /// The same for the ingresses among them, which every subset can repeat.
    pub(crate) ingress_class: usize,
    /// Set unless the service is defined by its tag.
    pub(crate) port: Option<Arc<ServicePort>>,
    /// For a port, the service tags of its instances.
    pub(crate) identities: BTreeSet<Arc<str>>,
    pub(crate) externals: Vec<Arc<External>>,
    /// If it has `externals`, the tag sets of the instances that have taken over from them.
    pub(super) tag_sets: BTreeSet<Tags>,
    /// The Kubernetes Services that contribute unmeshed endpoints, even if none is ready.
    pub(crate) unmeshed: Vec<ClusterAddress>,
    /// Whether its Kubernetes Service has `sessionAffinity: ClientIP`.
    pub(crate) has_session_affinity: bool,
}

/// The local instances and remote endpoints of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Members {
    pub(crate) instances: OrdMap<InstanceId, Arc<Instance>>,
    /// Instance counts by distinct tag set.
    pub(crate) sets: OrdMap<Arc<Tags>, Count>,
    /// Instance counts by application port.
    pub(crate) ports: OrdMap<u16, usize>,
    pub(crate) remotes: OrdMap<Key, Arc<RemoteEndpoints>>,
}

/// A Dataplane key and an inbound index.
pub(crate) type InstanceId = (Key, usize);

/// Instances with one tag set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Count {
    pub(crate) total: u32,
    pub(crate) ready: u32,
    /// The ready instances that are silent.
    pub(crate) silent: u32,
}

/// The state of an instance, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Health {
    Ready,
    Silent,
    NotReady,
}

impl Count {
    /// Returns the health of the best instance.
    pub(super) fn health(self) -> Health {
        match self.ready {
            0 => Health::NotReady,
            ready if ready == self.silent => Health::Silent,
            _ => Health::Ready,
        }
    }
}

impl Members {
    /// Returns each tag set of the local instances, with the health of its best instance.
    fn readiness(&self) -> impl Iterator<Item = (&Arc<Tags>, Health)> {
        self.sets.iter().map(|(tags, count)| (tags, count.health()))
    }

    /// Returns an estimate of the endpoints in all SNI routes, which is a power of two. Each tag has a route.
    fn route_size_class(&self) -> usize {
        let endpoints = self.sets.iter().map(|(tags, count)| tags.len() * count.total as usize);
        endpoints.sum::<usize>().next_power_of_two()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.instances.is_empty() && self.remotes.is_empty()
    }

    pub(crate) fn insert(&mut self, id: InstanceId, mut instance: Instance) {
        self.remove(&id);
        if let Some((shared, _)) = self.sets.get_key_value(&instance.tags) {
            instance.tags = shared.clone();
        }
        let count = self.sets.entry(instance.tags.clone()).or_default();
        count.total += 1;
        count.ready += u32::from(instance.ready);
        count.silent += u32::from(instance.ready && instance.silent);
        members::count(&mut self.ports, instance.service_port, true);
        self.instances.insert(id, Arc::new(instance));
    }

    pub(crate) fn remove(&mut self, id: &InstanceId) {
        let Some(instance) = self.instances.remove(id) else { return };
        members::count(&mut self.ports, instance.service_port, false);
        let Some(count) = self.sets.get_mut(&instance.tags) else { return };
        count.total -= 1;
        count.ready -= u32::from(instance.ready);
        count.silent -= u32::from(instance.ready && instance.silent);
        if count.total == 0 {
            self.sets.remove(&instance.tags);
        }
    }
}

/// The difference between two versions of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ServiceDiff {
    /// Whether anything changed.
    pub(crate) any: bool,
    /// Whether client configuration other than endpoints changed.
    pub(crate) for_clients: bool,
    /// Whether the set of SNI routes changed, or their size class.
    pub(crate) sni_routes: bool,
}

impl ServiceDiff {
    pub(crate) const NONE: Self = Self { any: false, for_clients: false, sni_routes: false };

    pub(crate) fn between(before: Option<&Service>, after: Option<&Service>) -> Self {
        let (Some(before), Some(after)) = (before, after) else {
            let any = before.is_some() || after.is_some();
            return Self { any, for_clients: any, sni_routes: any };
        };
        let for_clients = before.settings != after.settings
            || before.facts != after.facts
            || before.hosts != after.hosts;
        let sni_routes = before.settings != after.settings
            || !before.subsets.keys().eq(after.subsets.keys())
            || !before.members.readiness().eq(after.members.readiness())
            || before.members.route_size_class() != after.members.route_size_class();
        Self {
            any: for_clients
                || sni_routes
                || (&before.members, &before.egresses) != (&after.members, &after.egresses)
                || before.unmeshed != after.unmeshed
                || before.lacks_hosts != after.lacks_hosts
                || before.omitted_hosts != after.omitted_hosts,
            for_clients,
            sni_routes,
        }
    }
}

pub(super) fn protocol_of(tags: &Tags) -> Protocol {
    tags.get(PROTOCOL_TAG).map_or(Protocol::Tcp, |tag| Protocol::from_tag(tag))
}

/// Returns whether `tags` contains every tag in `selector`.
pub(crate) fn includes(tags: &Tags, selector: &Tags) -> bool {
    higuma_meter::charge(1 + selector.len());
    selector.iter().all(|(key, value)| tags.get(key) == Some(value))
}

impl Service {
    /// Creates a service. `route_subsets` are the tag sets that routes select for it.
    pub(crate) fn new(
        name: &Arc<str>,
        settings: &MeshSettings,
        members: Members,
        route_subsets: BTreeSet<Tags>,
        omitted_hosts: OrdMap<Tags, usize>,
    ) -> Self {
        let all = route_subsets.into_iter().chain([Tags::new()]);
        let remote = members.remotes.values().flat_map(|remote| &remote.ports);
        let ports = members.ports.keys().chain(remote);
        let mut seen = BTreeSet::new();
        let ports = ports.copied().filter(|port| *port != 0 && seen.insert(*port));
        let is_kubernetes = Destination::namespace_of(name).is_some();
        let max_ports = if is_kubernetes { MAX_TARGET_PORTS } else { MAX_PORTS };
        let mut service = Self {
            ports: ports.take(max_ports).collect(),
            name: name.clone(),
            settings: settings.clone(),
            members,
            unmeshed: Vec::new(),
            facts: Arc::default(),
            hosts: Vec::new(),
            lacks_hosts: false,
            omitted_hosts,
            subsets: all.map(|tags| (tags, OnceLock::new())).collect(),
            sni_routes: OnceLock::new(),
            egresses: None,
            egress_routes: Mutex::default(),
        };
        let namespaces = service.namespaces(&[]);
        let ingresses: usize = service.remotes().map(|remote| remote.addresses.len()).sum();
        let endpoints = service.members.instances.len() + ingresses;
        let is_remote = service.remotes().next().is_some();
        service.facts = Arc::new(ServiceFacts {
            protocol: service.protocol(),
            zones: namespaces.iter().map(|(_, zone)| zone.clone()).collect(),
            namespaces,
            is_remote,
            size_class: size_class(endpoints, SMALL_SERVICE),
            ingress_class: if is_remote { size_class(ingresses, FEW_INGRESSES) } else { 0 },
            ..ServiceFacts::default()
        });
        service
    }

    /// Creates the service for a port of a MeshService or MeshMultiZoneService.
    pub(super) fn for_port(
        port: &Arc<ServicePort>,
        settings: &MeshSettings,
        members: Members,
        omitted_hosts: OrdMap<Tags, usize>,
    ) -> Self {
        let settings = MeshSettings { locality_aware: true, ..settings.clone() };
        let service = Self::new(&port.id, &settings, members, BTreeSet::new(), omitted_hosts);
        let home = port.meta.namespace().map(str::to_owned).zip(port.meta.zone.clone());
        let tags = service.all_tag_sets().filter_map(|tags| tags.get(SERVICE_TAG));
        let facts = ServiceFacts {
            protocol: service.facts.protocol.map(|common| common.min(port.spec.protocol())),
            zones: home.iter().map(|(_, zone)| zone.clone()).collect(),
            namespaces: home.into_iter().collect(),
            is_remote: service.facts.is_remote,
            size_class: service.facts.size_class,
            ingress_class: service.facts.ingress_class,
            port: Some(port.clone()),
            identities: tags.map(|tag| tag.as_str().into()).collect(),
            ..ServiceFacts::default()
        };
        Self { facts: Arc::new(facts), ports: Vec::new(), ..service }
    }

    /// Returns whether the service is defined by its tag, and not a port of a resource.
    pub(crate) fn is_tag(&self) -> bool {
        self.facts.port.is_none()
    }

    /// Returns the tag sets of the instances in all zones.
    pub(super) fn all_tag_sets(&self) -> impl Iterator<Item = &Tags> {
        let remote = self.remotes().flat_map(|remote| remote.sets.iter().map(|(tags, _)| &**tags));
        self.members.sets.keys().map(|tags| &**tags).chain(remote)
    }

    /// Like [`all_tag_sets`](Self::all_tag_sets), but without the instances that are starting or stand for `externals`.
    pub(super) fn started_tag_sets(&self, externals: &[Arc<External>]) -> BTreeSet<Tags> {
        let mut sets = BTreeSet::new();
        for instance in self.members.instances.values() {
            if !instance.starting && !instance.is_egress() {
                sets.insert(&*instance.tags);
            }
        }
        for remote in self.remotes() {
            let all = remote.sets.iter().map(|(tags, _)| &**tags);
            sets.extend(all.filter(|tags| !remote.leads_to_egress(tags, externals)));
        }
        sets.into_iter().cloned().collect()
    }

    /// Returns [`ServiceFacts::namespaces`]. The egresses that stand for `externals` have their tags, but no namespace.
    pub(super) fn namespaces(&self, externals: &[Arc<External>]) -> BTreeSet<(String, Arc<str>)> {
        let local = self.members.sets.keys().map(|tags| (&**tags, &self.settings.zone));
        let remotes = self.members.remotes.values();
        let remote =
            remotes.flat_map(|remote| remote.sets.iter().map(|(tags, _)| (&**tags, &remote.zone)));
        let from_name = Destination::namespace_of(&self.name);
        let external_tags = BTreeSet::from_iter(externals.iter().map(|external| &external.tags));
        let homes = local.chain(remote).map(|(tags, zone)| {
            let from_tag = tags.get(NAMESPACE_LABEL).filter(|_| !external_tags.contains(tags));
            let namespace = from_name.or_else(|| from_tag.map(String::as_str));
            (namespace.unwrap_or_default().to_owned(), zone.clone())
        });
        let homes: BTreeSet<_> = homes.collect();
        if homes.iter().all(|home| home.0.is_empty()) { BTreeSet::new() } else { homes }
    }

    /// Returns the subset that matches `tags`, which exclude the service tag.
    pub(crate) fn subset(&self, tags: &Tags) -> Arc<Subset> {
        let build = || Arc::new(Subset::new(self, tags));
        self.subsets.get(tags).map_or_else(build, |subset| subset.get_or_init(build).clone())
    }

    /// Returns whether the clients of a subset share its endpoints.
    pub(crate) fn shares_subset(&self, tags: &Tags) -> bool {
        self.subsets.contains_key(tags)
    }

    /// Returns the tags of the [`shared_subsets`](Self::shared_subsets).
    pub(crate) fn subset_tags(&self) -> impl Iterator<Item = &Tags> {
        self.subsets.keys()
    }

    /// Returns the cached subsets that all clients share.
    pub(crate) fn shared_subsets(&self) -> impl Iterator<Item = Arc<Subset>> {
        self.subsets.keys().map(|tags| self.subset(tags))
    }

    /// Returns the service's SNI routes for this zone's ingress.
    pub(crate) fn sni_routes(&self) -> &Arc<[Arc<SniRoute>]> {
        self.sni_routes.get_or_init(|| sni_routes(self))
    }

    /// Returns the common protocol of the ready instances, or of all if none is ready. A change
    /// closes connections, so an instance that gets no traffic must not cause one.
    fn protocol(&self) -> Option<Protocol> {
        let sets = &self.members.sets;
        let local =
            sets.iter().filter(|(_, count)| count.ready > 0).map(|(tags, _)| protocol_of(tags));
        let remote =
            self.remotes().flat_map(|remote| remote.sets.iter().map(|(tags, _)| protocol_of(tags)));
        local.chain(remote).min().or_else(|| sets.keys().map(|tags| protocol_of(tags)).min())
    }

    /// Returns the endpoints in other zones, which are reachable only with mTLS.
    pub(crate) fn remotes(&self) -> impl Iterator<Item = &Arc<RemoteEndpoints>> {
        self.members.remotes.values().filter(|_| self.settings.mtls)
    }
}

/// Rounds `count` up to a power of two. All counts up to `small` become their average.
fn size_class(count: usize, small: usize) -> usize {
    if count > small { count.next_power_of_two() } else { small / 2 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unready_instance_does_not_change_protocol() {
        let protocol = |instances: &[(&str, bool)]| {
            let mut members = Members::default();
            for (protocol, ready) in instances {
                let tags: Tags =
                    [(PROTOCOL_TAG.to_owned(), (*protocol).to_owned())].into_iter().collect();
                members.sets.insert(
                    Arc::new(tags),
                    Count { total: 1, ready: u32::from(*ready), silent: 0 },
                );
            }
            let settings = MeshSettings {
                mesh: "m".into(),
                zone: "east".into(),
                mtls: true,
                uses_egress: false,
                locality_aware: false,
            };
            Service::new(&"api".into(), &settings, members, BTreeSet::new(), OrdMap::new())
                .protocol()
        };
        assert_eq!(protocol(&[("http", true), ("tcp", false)]), Some(Protocol::Http));
        assert_eq!(protocol(&[("http", true), ("tcp", true)]), Some(Protocol::Tcp));
        assert_eq!(protocol(&[("http", false)]), Some(Protocol::Http));
    }
}
