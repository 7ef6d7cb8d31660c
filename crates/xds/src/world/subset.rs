//! Service subsets: the instances that match a set of tags and back one cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use higuma_model::Key;
use higuma_model::spec::{Tags, ZoneStatus};

use super::service::{Instance, RemoteEndpoints, Service, includes};
use crate::config::Encoded;
use crate::names;
use crate::proxy::Problem;

/// Keeps the sum of weights well within Envoy's 32-bit limit.
const MAX_SCALE: u64 = 1_000;

/// The matching local instances, and the ingresses of other zones with matching instances.
#[derive(Debug)]
pub(crate) struct Subset {
    pub(crate) service: Arc<str>,
    /// The tags that select the instances, without the service tag.
    pub(crate) tags: Tags,
    pub(crate) mesh: Arc<str>,
    pub(crate) endpoints: Arc<Endpoints>,
    pub(crate) problems: Vec<Problem>,
}

/// The endpoints of a cluster.
#[derive(Debug)]
pub(crate) struct Endpoints {
    /// The cluster's name.
    pub(crate) name: Arc<str>,
    pub(crate) localities: Localities,
    /// The labels by which retries avoid an endpoint.
    pub(crate) labels: BTreeMap<(IpAddr, u16), Vec<String>>,
    /// The lazily encoded EDS resource.
    pub(crate) encoded: OnceLock<Arc<Encoded>>,
}

impl Endpoints {
    pub(super) fn new(name: Arc<str>, localities: Localities) -> Self {
        Self { name, localities, labels: BTreeMap::new(), encoded: OnceLock::new() }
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
        let has_sni = names::sni(&settings.mesh, &service.name, tags).len() <= names::MAX_SNI_BYTES;
        if !has_sni && service.remotes().next().is_some() {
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
        let name = match tags.is_empty() {
            true => service.name.clone(),
            false => names::cluster(&service.name, tags).into(),
        };
        let localities = endpoints(service, tags, has_sni, &mut problems);
        let endpoints =
            Endpoints { labels: labels(service, tags), ..Endpoints::new(name, localities) };
        let (service, tags, mesh) = (service.name.clone(), tags.clone(), settings.mesh.clone());
        Self { service, tags, mesh, endpoints: Arc::new(endpoints), problems }
    }
}

/// Labels each endpoint of a subset with the omitted tag sets that all instances behind it have.
fn labels(service: &Service, subset: &Tags) -> BTreeMap<(IpAddr, u16), Vec<String>> {
    let mut labels = BTreeMap::<_, Vec<String>>::new();
    for omitted in service.omitted_hosts.keys() {
        let local = service.members.instances.values().filter(|at| includes(&at.tags, omitted));
        let remote = service.remotes().filter(|remote| {
            remote.sets.iter().all(|(tags, _)| !includes(tags, subset) || includes(tags, omitted))
        });
        let remote = remote.flat_map(|remote| remote.addresses.iter().map(|ip| (*ip, remote.port)));
        for address in local.map(|at| (at.address, at.port)).chain(remote) {
            labels.entry(address).or_default().push(names::host_label(omitted));
        }
    }
    labels
}

/// Local instances by address and port.
type Instances = BTreeMap<(IpAddr, u16), Arc<Instance>>;

/// Returns the matching local instances by address. Reports duplicate addresses, because Envoy
/// would drop one of them. A silent instance yields its address.
pub(super) fn instances(
    service: &Service,
    selectors: &[&Tags],
    problems: &mut Vec<Problem>,
) -> Instances {
    let mut by_address = Instances::new();
    for instance in service.members.instances.values() {
        if !instance.ready || !selectors.iter().any(|tags| includes(&instance.tags, tags)) {
            continue;
        }
        let addr = (instance.address, instance.port);
        match by_address.get(&addr).filter(|other| !other.silent).map(|other| &other.dataplane) {
            Some(_) if instance.silent => {}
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

/// Groups local instances by priority. Silent ones are degraded and come last.
pub(super) fn local_endpoints(service: &Service, local: &Instances, weight: u64) -> Localities {
    let mut localities = Localities::new();
    for (&(address, port), instance) in local {
        let degraded = instance.silent;
        let locality =
            (if degraded { LAST_RESORT } else { PRIMARY }, service.settings.zone.clone());
        localities.entry(locality).or_default().push(Endpoint { address, port, weight, degraded });
    }
    localities
}

/// Another zone's ingresses, each with the number of instances behind it.
struct RemoteZone {
    status: ZoneStatus,
    /// A count of 0 means that the ingress, or every instance behind it, is silent.
    ingresses: BTreeMap<(IpAddr, u16), u64>,
}

impl RemoteZone {
    /// Returns the number of ingresses that are known to reach an instance.
    fn confirmed(&self) -> u64 {
        self.ingresses.values().filter(|instances| **instances > 0).count() as u64
    }
}

/// Returns the other zones with matching instances. Reports addresses used by more than one zone.
fn remote_zones(
    service: &Service,
    tags: &Tags,
    local: &Instances,
    problems: &mut Vec<Problem>,
) -> BTreeMap<Arc<str>, RemoteZone> {
    let mut zones = BTreeMap::<Arc<str>, RemoteZone>::new();
    let mut owners: BTreeMap<(IpAddr, u16), Arc<str>> =
        local.keys().map(|addr| (*addr, service.settings.zone.clone())).collect();
    for remote in service.remotes() {
        let Some(instances) = remote_instance_count(remote, tags) else { continue };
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
    cross_zones: bool,
    problems: &mut Vec<Problem>,
) -> Localities {
    let local = instances(service, &[tags], problems);
    let mut zones = match cross_zones {
        true => remote_zones(service, tags, &local, problems),
        false => BTreeMap::new(),
    };
    if local.values().any(|instance| !instance.silent)
        || zones.values().any(|zone| zone.status.is_normal() && zone.confirmed() > 0)
    {
        zones.retain(|_, zone| !zone.status.draining);
    }
    let ingress_count = zones.values().map(|zone| zone.confirmed().max(1));
    let scale = ingress_count.fold(1, least_common_multiple);
    let scale = if scale > MAX_SCALE { 1 } else { scale };
    let mut localities = local_endpoints(service, &local, scale);
    for (name, zone) in zones {
        let ingress_count = zone.confirmed().max(1);
        for ((address, port), instances) in zone.ingresses {
            let degraded = zone.status.offline || instances == 0;
            let priority = match (degraded, service.settings.locality_aware) {
                (true, _) => LAST_RESORT,
                (false, true) => FAILOVER,
                (false, false) => PRIMARY,
            };
            let weight = (instances.saturating_mul(scale) / ingress_count).max(1);
            let endpoint = Endpoint { address, port, weight, degraded };
            localities.entry((priority, name.clone())).or_default().push(endpoint);
        }
    }
    compact_priorities(localities)
}

/// Envoy priorities. Traffic spills to the next level if one has too few healthy endpoints.
const PRIMARY: u32 = 0;
const FAILOVER: u32 = 1;
const LAST_RESORT: u32 = 2;

/// Renumbers priorities, which Envoy requires to be contiguous from 0.
pub(super) fn compact_priorities(localities: Localities) -> Localities {
    let used: BTreeSet<u32> = localities.keys().map(|(priority, _)| *priority).collect();
    let ranks: BTreeMap<u32, u32> = used.into_iter().zip(0..).collect();
    let ranked = localities.into_iter();
    ranked.map(|((priority, zone), endpoints)| ((ranks[&priority], zone), endpoints)).collect()
}

/// Counts the confirmed matching instances behind an ingress. Returns `None` if no tag set matches.
fn remote_instance_count(remote: &RemoteEndpoints, tags: &Tags) -> Option<u64> {
    let sets = remote.sets.iter().filter(|(set, _)| includes(set, tags));
    let instances = sets.map(|(_, instances)| u64::from(*instances)).reduce(u64::saturating_add)?;
    Some(if remote.silent { 0 } else { instances })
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
