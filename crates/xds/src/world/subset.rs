//! Service subsets: the instances that match a set of tags and back one cluster.

use std::borrow::Cow;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use higuma_model::Key;
use higuma_model::spec::{Tags, ZoneStatus};
use higuma_policy::plan::Locality;

use super::address::rank;
use super::service::{Instance, RemoteEndpoints, Service, includes};
use super::{Presence, Takeover, egress};
use crate::config::Encoded;
use crate::names;
use crate::proxy::Problem;

/// Keeps the sum of weights well within Envoy's 32-bit limit.
const MAX_SCALE: u64 = 1_000;
/// The weight of the most preferred instances.
const AFFINITY_SCALE: f64 = 10_000.0;
/// Bounds the cached variants of a subset, whose clients may have any tags.
const MAX_PREFERENCES: usize = 256;
/// With session affinity, how many endpoints have a priority of their own.
const PINNED_ENDPOINTS: u32 = 2;

/// The matching local instances, and the ingresses of other zones with matching instances.
#[derive(Debug)]
pub(crate) struct Subset {
    pub(crate) service: Arc<str>,
    /// The tags that select the instances, without the service tag.
    pub(crate) tags: Tags,
    pub(crate) mesh: Arc<str>,
    pub(crate) endpoints: Arc<Endpoints>,
    pub(crate) problems: Vec<Problem>,
    /// The endpoints for the clients that do not make the default choice.
    by_choice: Mutex<HashMap<EndpointChoice, Arc<Endpoints>>>,
}

/// What decides which endpoints of a subset a client gets, and in which order.
#[derive(Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct EndpointChoice {
    pub(crate) preference: Option<Preference>,
    pub(crate) unmeshed: UnmeshedUse,
    /// Whether the client fails its calls while no endpoint is healthy, instead of trying them all.
    pub(crate) needs_healthy_endpoint: bool,
}

/// How a client uses the endpoints that have no proxy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) enum UnmeshedUse {
    #[default]
    Omit,
    Call,
    /// Calls them, but exempts them from its health check.
    CallUnchecked,
}

/// A client's locality policy, with its own value of each affinity tag.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Preference {
    pub(crate) locality: Arc<Locality>,
    pub(crate) values: Vec<Option<String>>,
}

/// The endpoints of a cluster.
#[derive(Debug)]
pub(crate) struct Endpoints {
    /// The cluster's name.
    pub(crate) name: Arc<str>,
    pub(crate) localities: Localities,
    /// The labels by which retries avoid an endpoint.
    pub(crate) labels: BTreeMap<(IpAddr, u16), Vec<String>>,
    /// The endpoints that have no proxy, and are called in plaintext.
    pub(crate) unmeshed: BTreeSet<(IpAddr, u16)>,
    pub(crate) unmeshed_use: UnmeshedUse,
    /// The share of healthy endpoints below which traffic spills over, in parts per million.
    pub(crate) failover_threshold: Option<u32>,
    /// The lazily encoded EDS resource.
    pub(crate) encoded: OnceLock<Arc<Encoded>>,
    /// The same endpoints for the cluster of mirrored requests.
    pub(super) mirror: OnceLock<Arc<Self>>,
}

impl Endpoints {
    pub(super) fn new(name: Arc<str>, localities: Localities) -> Self {
        Self {
            name,
            localities,
            labels: BTreeMap::new(),
            unmeshed: BTreeSet::new(),
            unmeshed_use: UnmeshedUse::Omit,
            failover_threshold: None,
            encoded: OnceLock::new(),
            mirror: OnceLock::new(),
        }
    }

    pub(crate) fn copy(&self, name: Arc<str>) -> Self {
        Self {
            labels: self.labels.clone(),
            unmeshed: self.unmeshed.clone(),
            unmeshed_use: self.unmeshed_use,
            failover_threshold: self.failover_threshold,
            ..Self::new(name, self.localities.clone())
        }
    }

    /// Returns the same endpoints for the cluster of mirrored requests.
    pub(crate) fn for_mirror(&self) -> Arc<Self> {
        self.mirror.get_or_init(|| Arc::new(self.copy(names::mirror(&self.name).into()))).clone()
    }

    /// Returns the same endpoints with one of the preferred ones first, chosen by rendezvous hashing of the client's
    /// address. Unlike a hashing load balancer, that needs no change of routes or TCP proxies.
    pub(crate) fn pinned_for(&self, client: &str) -> Arc<Self> {
        let mut ranked = Vec::new();
        for ((priority, zone), endpoints) in &self.localities {
            ranked.extend(endpoints.iter().map(|endpoint| (*priority, zone, *endpoint)));
        }
        ranked.sort_by_cached_key(|(priority, _, endpoint)| {
            (*priority, rank(client, endpoint.address))
        });

        let mut localities = Localities::new();
        for (position, (priority, zone, endpoint)) in (0_u32..).zip(ranked) {
            let priority = priority + position.min(PINNED_ENDPOINTS);
            localities.entry((priority, zone.clone())).or_default().push(endpoint);
        }
        Arc::new(Self {
            localities: compact_priorities(localities),
            ..self.copy(self.name.clone())
        })
    }

    /// Returns the endpoints other than those at `excluded`.
    pub(crate) fn without(self: &Arc<Self>, excluded: &[(IpAddr, u16)]) -> Arc<Self> {
        let is_kept = |endpoint: &Endpoint| {
            !excluded.contains(&(endpoint.address.to_canonical(), endpoint.port))
        };
        if self.localities.values().flatten().all(is_kept) {
            return self.clone();
        }

        let mut kept = self.copy(self.name.clone());
        for endpoints in kept.localities.values_mut() {
            endpoints.retain(is_kept);
        }
        Arc::new(kept)
    }
}

/// Endpoints by priority and zone, in that order.
pub(crate) type Localities = BTreeMap<(u32, Arc<str>), Vec<Endpoint>>;

/// A weighted upstream address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(crate) address: IpAddr,
    pub(crate) port: u16,
    /// 0 leaves the weight unset, so all endpoints are equal.
    pub(crate) weight: u64,
    /// Used only if there are too few healthy endpoints.
    pub(crate) degraded: bool,
}

impl Subset {
    /// Selects the instances that match `tags`, which exclude the service tag.
    pub(super) fn new(service: &Service, tags: &Tags) -> Self {
        let settings = &service.settings;
        let mut problems = Vec::new();
        if !has_sni(service, tags) && service.remotes().next().is_some() {
            problems.push(Problem::new(
                &Key::mesh_resource(&settings.mesh),
                format!(
                    "service {:?} is unreachable in other zones: its SNI with {} tags would \
                     exceed {} bytes; use shorter or fewer tags in routes",
                    service.name,
                    tags.len(),
                    names::MAX_SNI_BYTES
                ),
            ));
        }
        let name = names::cluster(&service.name, tags).into();
        let localities = endpoints(service, tags, &EndpointChoice::default(), &[], &mut problems);
        let endpoints =
            Endpoints { labels: labels(service, tags), ..Endpoints::new(name, localities) };
        let (service, tags, mesh) = (service.name.clone(), tags.clone(), settings.mesh.clone());
        Self {
            service,
            tags,
            mesh,
            endpoints: Arc::new(endpoints),
            problems,
            by_choice: Mutex::default(),
        }
    }

    /// Returns the endpoints in the order that a client prefers. `service` must be the subset's.
    pub(crate) fn endpoints_for(
        &self,
        service: &Service,
        choice: EndpointChoice,
    ) -> Arc<Endpoints> {
        if choice == EndpointChoice::default() {
            return self.endpoints.clone();
        }

        let mut cache = self.by_choice.lock().unwrap_or_else(PoisonError::into_inner);
        if cache.len() >= MAX_PREFERENCES {
            cache.clear();
        }
        cache.entry(choice).or_insert_with_key(|choice| self.choose(service, choice)).clone()
    }

    fn choose(&self, service: &Service, choice: &EndpointChoice) -> Arc<Endpoints> {
        let preference = choice.preference.as_ref();
        let unmeshed = match choice.unmeshed {
            UnmeshedUse::Omit => Vec::new(),
            UnmeshedUse::Call | UnmeshedUse::CallUnchecked => service.unmeshed_subset(&self.tags),
        };

        let localities = endpoints(service, &self.tags, choice, &unmeshed, &mut Vec::new());
        Arc::new(Endpoints {
            labels: self.endpoints.labels.clone(),
            unmeshed: unmeshed.iter().map(|endpoint| (endpoint.address, endpoint.port)).collect(),
            unmeshed_use: choice.unmeshed,
            failover_threshold: preference.map(|preference| preference.locality.threshold),
            ..Endpoints::new(self.endpoints.name.clone(), localities)
        })
    }
}

fn has_sni(service: &Service, tags: &Tags) -> bool {
    names::sni(&service.settings.mesh, &service.name, tags).len() <= names::MAX_SNI_BYTES
}

impl Preference {
    /// Sets the weights of local endpoints, so that each affinity group gets its share of traffic.
    fn weigh(&self, local: &Instances, endpoints: &mut [Endpoint]) {
        let tags = || self.locality.affinity.iter().zip(&self.values);
        let group = |at: &Endpoint| {
            let own = &local[&(at.address, at.port)].tags;
            tags().position(|((key, _), value)| value.is_some() && own.get(key) == value.as_ref())
        };
        let groups: Vec<_> = endpoints.iter().map(group).collect();
        let mut sizes = BTreeMap::<_, u32>::new();
        groups.iter().for_each(|group| *sizes.entry(*group).or_default() += 1);
        let share = |group: &Option<usize>| {
            f64::from(group.map_or(1, |index| self.locality.affinity[index].1))
                / f64::from(sizes[group])
        };
        let largest = sizes.keys().map(share).fold(0.0, f64::max);
        for (endpoint, group) in endpoints.iter_mut().zip(&groups).filter(|_| sizes.len() > 1) {
            endpoint.weight = (share(group) / largest * AFFINITY_SCALE).max(1.0) as u64;
        }
    }
}

/// An ingress with more tag sets in a subset gets no labels, so retries do not avoid it.
const MAX_LABELED_SETS: usize = 32;

/// Labels each endpoint of a subset with the omitted tag sets that all instances behind it have.
fn labels(service: &Service, subset: &Tags) -> BTreeMap<(IpAddr, u16), Vec<String>> {
    let mut labels = BTreeMap::<_, Vec<String>>::new();
    if service.omitted_hosts.is_empty() {
        return labels;
    }

    let instances = service.members.instances.values();
    let instances = Vec::from_iter(instances.filter(|at| includes(&at.tags, subset)));

    let mut remotes = Vec::new();
    for remote in service.remotes() {
        let sets = remote.sets.iter().map(|(tags, _)| tags).filter(|tags| includes(tags, subset));
        let sets = Vec::from_iter(sets.take(MAX_LABELED_SETS + 1));
        if (1..=MAX_LABELED_SETS).contains(&sets.len()) {
            remotes.push((remote, sets));
        }
    }

    for omitted in service.omitted_hosts.keys() {
        let label = LazyCell::new(|| names::host_label(omitted));
        let local = instances.iter().filter(|at| includes(&at.tags, omitted));
        let remote =
            remotes.iter().filter(|(_, sets)| sets.iter().all(|tags| includes(tags, omitted)));
        let remote =
            remote.flat_map(|(remote, _)| remote.addresses.iter().map(|ip| (*ip, remote.port)));
        for address in local.map(|at| (at.address, at.port)).chain(remote) {
            labels.entry(address).or_default().push(String::clone(&label));
        }
    }
    labels
}

/// Maximum number of duplicate addresses that are reported for one subset.
const MAX_PROBLEMS: usize = 8;

/// Local instances by address and port.
type Instances = BTreeMap<(IpAddr, u16), Arc<Instance>>;

/// Returns the `selected` local instances by address. Reports duplicate addresses, because Envoy
/// would drop one of them. A silent instance yields its address.
pub(super) fn instances<'a>(
    service: &Service,
    selected: impl Iterator<Item = &'a Arc<Instance>>,
    problems: &mut Vec<Problem>,
) -> Instances {
    let mut by_address = Instances::new();
    for instance in selected {
        let addr = (instance.address, instance.port);
        match by_address
            .get(&addr)
            .filter(|other| !other.is_last_resort())
            .map(|other| &other.dataplane)
        {
            Some(_) if instance.is_last_resort() => {}
            Some(other) if *other != instance.dataplane && problems.len() >= MAX_PROBLEMS => {}
            Some(other) if *other != instance.dataplane => problems.push(Problem::new(
                &instance.dataplane,
                format!(
                    "address {}:{} of service {:?} is also used by {other}; one of them \
                     receives no traffic",
                    addr.0, addr.1, service.name
                ),
            )),
            _ => {
                by_address.insert(addr, instance.clone());
            }
        }
    }
    by_address
}

/// Groups local instances by priority. Silent and terminating ones are degraded and come last.
pub(super) fn local_endpoints(service: &Service, local: &Instances, weight: u64) -> Localities {
    let mut localities = Localities::new();
    for (&(address, port), instance) in local {
        let degraded = instance.is_last_resort();
        let locality =
            (if degraded { LAST_RESORT } else { PRIMARY }, service.settings.zone.clone());
        localities.entry(locality).or_default().push(Endpoint { address, port, weight, degraded });
    }
    localities
}

/// Another zone's ingresses, each with the number of instances behind it.
struct RemoteZone {
    status: ZoneStatus,
    /// A count of 0 means that the ingress is a last resort, or that every instance behind it is silent.
    ingresses: BTreeMap<(IpAddr, u16), u64>,
}

impl RemoteZone {
    /// Returns the number of ingresses that are known to reach an instance.
    fn confirmed(&self) -> u64 {
        self.ingresses.values().filter(|instances| **instances > 0).count() as u64
    }
}

/// A tag set behind an ingress of another zone.
#[derive(Clone, Copy)]
pub(super) struct RemoteSet<'a> {
    remote: &'a RemoteEndpoints,
    pub(super) tags: &'a Tags,
    instances: u32,
}

/// Returns the tag sets of a service in other zones, grouped by ingress.
pub(super) fn remote_sets(service: &Service) -> impl Iterator<Item = RemoteSet<'_>> {
    service.remotes().flat_map(|remote| {
        remote.sets.iter().map(|(tags, instances)| RemoteSet {
            remote,
            tags,
            instances: *instances,
        })
    })
}

/// Returns the other zones with matching instances. Reports addresses used by more than one zone.
fn remote_zones(
    service: &Service,
    matching: &[RemoteSet<'_>],
    local: &Instances,
    problems: &mut Vec<Problem>,
) -> BTreeMap<Arc<str>, RemoteZone> {
    let mut zones = BTreeMap::<Arc<str>, RemoteZone>::new();
    let mut owners: BTreeMap<(IpAddr, u16), Arc<str>> =
        local.keys().map(|addr| (*addr, service.settings.zone.clone())).collect();

    let by_ingress = matching.chunk_by(|a, b| std::ptr::eq(a.remote, b.remote));
    let ingresses = by_ingress.clone().map(|sets| sets[0].remote);
    let serving = ingresses.filter(|remote| remote.presence == Presence::Serving);
    let served_zones = BTreeSet::from_iter(serving.map(|remote| &remote.zone));

    for sets in by_ingress {
        let remote = sets[0].remote;
        let instances: u64 = match remote.presence {
            Presence::Serving => sets.iter().map(|set| u64::from(set.instances)).sum(),
            Presence::Starting if served_zones.contains(&remote.zone) => continue,
            Presence::Starting | Presence::Silent => 0,
        };
        for addr in remote.addresses.iter().map(|address| (*address, remote.port)) {
            let owner = owners.entry(addr).or_insert_with(|| remote.zone.clone());
            if *owner != remote.zone {
                let message = format!("address {}:{} is also used by zone {owner}", addr.0, addr.1);
                problems.push(Problem::new(&remote.ingress, message));
                continue;
            }
            let new = || RemoteZone { status: remote.status, ingresses: BTreeMap::new() };
            let zone = zones.entry(remote.zone.clone()).or_insert_with(new);
            let weight = zone.ingresses.entry(addr).or_default();
            *weight = instances.max(*weight);
        }
    }
    zones
}

/// Returns the matching local instances and remote ingresses. A zone's weight is its instance
/// count, divided among its ingresses.
///
/// A draining zone is omitted while this zone or an active one has an instance that is not silent.
/// Offline zones and silent proxies come last, because they may not respond.
fn endpoints(
    service: &Service,
    tags: &Tags,
    choice: &EndpointChoice,
    unmeshed: &[&Arc<Instance>],
    problems: &mut Vec<Problem>,
) -> Localities {
    let preference = choice.preference.as_ref();
    let all = service.members.instances.values();
    let serving = all.filter(|instance| instance.ready || instance.terminating);
    let mut meshed = Vec::from_iter(serving.filter(|instance| includes(&instance.tags, tags)));

    let has_takeover = service.has_local_takeover(tags);
    let egresses = Vec::from_iter(meshed.extract_if(.., |it| has_takeover && it.is_egress()));

    let meshed = meshed.into_iter();
    let mut local = instances(service, meshed.chain(unmeshed.iter().copied()), problems);

    // As in Kubernetes, a ready instance replaces the terminating ones. They would otherwise get all
    // calls while it is ejected, although their applications may have exited. A client that needs a
    // healthy endpoint keeps them, because a new instance has yet to pass its health check.
    let has_ready_instance = local.values().any(|instance| !instance.is_last_resort());
    if has_ready_instance && !choice.needs_healthy_endpoint {
        local.retain(|_, instance| !instance.terminating);
    }

    let matching = matching_sets(service, tags);
    let (remote, scale) = remote_localities(service, tags, &matching, preference, &local, problems);
    let mut localities = local_endpoints(service, &local, scale);
    if let Some((preference, endpoints)) =
        preference.zip(localities.get_mut(&(PRIMARY, service.settings.zone.clone())))
    {
        preference.weigh(&local, endpoints);
    }

    // Unless other zones have the service, an egress now leads to the same instances. Callers keep it because a new
    // endpoint must first pass their health check: it serves until the instances have, and at once when they leave.
    if !service.facts.is_remote {
        for ((address, port), egress) in instances(service, egresses.into_iter(), problems) {
            let locality = (LAST_RESORT_EGRESS, service.settings.zone.clone());
            let endpoint =
                Endpoint { address, port, weight: scale, degraded: egress.is_last_resort() };
            localities.entry(locality).or_default().push(endpoint);
        }
    }

    let through = |all| egress::through(&remote, all, |address| local.contains_key(&address));
    localities.extend(service.egresses.as_deref().map(through).unwrap_or(remote));
    compact_priorities(localities)
}

/// Returns only the ingresses of other zones, for an egress.
pub(crate) fn remote_endpoints(
    service: &Service,
    tags: &Tags,
    preference: Option<&Preference>,
) -> Localities {
    ingresses_of(service, tags, &matching_sets(service, tags), preference)
}

fn matching_sets<'a>(service: &'a Service, tags: &Tags) -> Vec<RemoteSet<'a>> {
    remote_sets(service).filter(|set| includes(set.tags, tags)).collect()
}

/// Like [`remote_endpoints`], given the sets that include `tags`.
pub(super) fn ingresses_of(
    service: &Service,
    tags: &Tags,
    matching: &[RemoteSet<'_>],
    preference: Option<&Preference>,
) -> Localities {
    compact_priorities(
        remote_localities(service, tags, matching, preference, &Instances::new(), &mut Vec::new())
            .0,
    )
}

/// Returns the ingresses of other zones, and the weight of a local instance.
fn remote_localities(
    service: &Service,
    tags: &Tags,
    matching: &[RemoteSet<'_>],
    preference: Option<&Preference>,
    local: &Instances,
    problems: &mut Vec<Problem>,
) -> (Localities, u64) {
    let mut matching = Cow::Borrowed(matching);
    if service.takeover(tags, preference.map(|it| &*it.locality)) == Takeover::Complete {
        let externals = &service.facts.externals;
        matching.to_mut().retain(|set| !set.remote.leads_to_egress(set.tags, externals));
    }

    let mut zones = if has_sni(service, tags) {
        remote_zones(service, &matching, local, problems)
    } else {
        BTreeMap::new()
    };
    let priority = |zone: &str| match preference {
        Some(preference) => preference.locality.priority(&service.settings.zone, zone),
        None => Some(if service.settings.locality_aware { FAILOVER } else { PRIMARY }),
    };
    zones.retain(|name, _| priority(name).is_some());
    if local.values().any(|instance| !instance.is_last_resort())
        || zones.values().any(|zone| zone.status.is_normal() && zone.confirmed() > 0)
    {
        zones.retain(|_, zone| !zone.status.draining);
    }
    let ingress_count = zones.values().map(|zone| zone.confirmed().max(1));
    let scale = ingress_count.fold(1, least_common_multiple);
    let scale = if scale > MAX_SCALE { 1 } else { scale };
    let mut localities = Localities::new();
    for (name, zone) in zones {
        let ingress_count = zone.confirmed().max(1);
        for ((address, port), instances) in zone.ingresses {
            let degraded = zone.status.offline || instances == 0;
            let priority = priority(&name).filter(|_| !degraded).unwrap_or(LAST_RESORT);
            let weight = (instances.saturating_mul(scale) / ingress_count).max(1);
            let endpoint = Endpoint { address, port, weight, degraded };
            localities.entry((priority, name.clone())).or_default().push(endpoint);
        }
    }
    (localities, scale)
}

/// Envoy priorities. Traffic spills to the next level if one has too few healthy endpoints.
const PRIMARY: u32 = 0;
const FAILOVER: u32 = 1;
const LAST_RESORT: u32 = u32::MAX - 1;
/// A working egress is preferred even if the zones behind it are a last resort themselves.
pub(super) const LAST_RESORT_EGRESS: u32 = u32::MAX;

/// Renumbers priorities, which Envoy requires to be contiguous from 0.
pub(super) fn compact_priorities(localities: Localities) -> Localities {
    let used: BTreeSet<u32> = localities.keys().map(|(priority, _)| *priority).collect();
    let ranks: BTreeMap<u32, u32> = used.into_iter().zip(0..).collect();
    let ranked = localities.into_iter();
    ranked.map(|((priority, zone), endpoints)| ((ranks[&priority], zone), endpoints)).collect()
}

fn least_common_multiple(a: u64, b: u64) -> u64 {
    let (mut x, mut y) = (a, b);
    while y != 0 {
        (x, y) = (y, x % y);
    }
    (a / x).saturating_mul(b)
}

#[cfg(test)]
mod tests;
