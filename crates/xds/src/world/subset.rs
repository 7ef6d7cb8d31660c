//! The instances of a service that have certain tags: what one cluster leads to.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use higuma_model::Key;
use higuma_model::spec::{Tags, ZoneStatus};

use super::service::{Instance, Offer, Service, Terms, includes};
use crate::config::Encoded;
use crate::names;
use crate::proxy::Problem;

/// A bound that keeps the sum of weights, which Envoy wants in 32 bits, far from overflow.
const MAX_SCALE: u64 = 1_000;

/// Instances here, and the ingresses of zones that have some.
#[derive(Debug)]
pub(crate) struct Subset {
    /// Names the cluster: the service, and a hash of the tags where there are any.
    pub(crate) name: Arc<str>,
    pub(crate) service: Arc<str>,
    /// The tags that select the instances, without the service tag.
    pub(crate) tags: Tags,
    pub(crate) terms: Terms,
    /// What ingresses route by. None: it is too long, and other zones are not reached.
    pub(crate) sni: Option<String>,
    pub(crate) endpoints: Localities,
    pub(crate) problems: Vec<Problem>,
    /// Its endpoints.
    pub(crate) encoded: OnceLock<Arc<Encoded>>,
}

/// Endpoints by priority and zone, in that order.
pub(crate) type Localities = BTreeMap<(u32, Arc<str>), Vec<Endpoint>>;

/// Where connections go, with a share of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(crate) address: IpAddr,
    pub(crate) port: u16,
    /// 0: the same share for all.
    pub(crate) weight: u64,
    /// For when the others do not suffice.
    pub(crate) degraded: bool,
}

impl Subset {
    /// Those of a service with the given tags (without the service's own).
    pub(super) fn new(service: &Service, tags: &Tags) -> Self {
        let terms = &service.terms;
        let mut problems = Vec::new();
        let sni = names::sni(&terms.mesh, &service.name, tags);
        let sni = (sni.len() <= names::MAX_SNI_BYTES).then_some(sni);
        if sni.is_none() && service.offers().next().is_some() {
            problems.push(Problem::new(
                &Key::mesh_resource(&terms.mesh),
                format!(
                    "service {:?} is not reached in other zones: its SNI with {} tags would be over {} \
                     bytes; use shorter or fewer tags in routes",
                    service.name,
                    tags.len(),
                    names::MAX_SNI_BYTES
                ),
            ));
        }
        Self {
            name: if tags.is_empty() {
                service.name.clone()
            } else {
                names::cluster(&service.name, tags).into()
            },
            service: service.name.clone(),
            tags: tags.clone(),
            terms: terms.clone(),
            endpoints: endpoints(service, tags, sni.is_some(), &mut problems),
            sni,
            problems,
            encoded: OnceLock::new(),
        }
    }

    /// Whether tags make it less than its whole service.
    pub(crate) fn is_narrowed(&self) -> bool {
        self.name != self.service
    }
}

/// Local instances by address and port.
type Instances = BTreeMap<(IpAddr, u16), Arc<Instance>>;

/// The addresses of local instances with the tags, in order; a second instance of an address is a
/// problem, since Envoy would drop one of them. A silent instance yields its address.
pub(super) fn instances(
    service: &Service,
    wanted: &[&Tags],
    problems: &mut Vec<Problem>,
) -> Instances {
    let mut found = Instances::new();
    for instance in service.members.instances.values() {
        if !instance.ready || !wanted.iter().any(|tags| includes(&instance.tags, tags)) {
            continue;
        }
        let at = (instance.address, instance.port);
        match found.get(&at).filter(|other| !other.silent).map(|other| &other.dataplane) {
            Some(_) if instance.silent => {}
            Some(other) if *other != instance.dataplane => problems.push(Problem::new(
                &instance.dataplane,
                format!(
                    "its address {}:{} for service {:?} is that of {other} too; one of them gets no traffic",
                    at.0, at.1, service.name
                ),
            )),
            _ => {
                found.insert(at, instance.clone());
            }
        }
    }
    found
}

/// Local instances by priority: silent ones are degraded and come last.
pub(super) fn local_endpoints(service: &Service, local: &Instances, weight: u64) -> Localities {
    let mut localities = Localities::new();
    for (&(address, port), instance) in local {
        let degraded = instance.silent;
        let locality = (if degraded { LAST } else { HERE }, service.terms.zone.clone());
        localities.entry(locality).or_default().push(Endpoint { address, port, weight, degraded });
    }
    localities
}

/// What another zone has: its ingresses, each with the instances that it stands for.
struct Elsewhere {
    status: ZoneStatus,
    /// A count of 0 means that the ingress, or every instance behind it, is silent.
    ingresses: BTreeMap<(IpAddr, u16), u64>,
}

impl Elsewhere {
    /// The number of ingresses that are known to lead to an instance.
    fn confirmed(&self) -> u64 {
        self.ingresses.values().filter(|instances| **instances > 0).count() as u64
    }
}

/// Where other zones have instances with the tags. A place that is somebody else's already is a problem.
fn elsewhere(
    service: &Service,
    tags: &Tags,
    local: &Instances,
    problems: &mut Vec<Problem>,
) -> BTreeMap<Arc<str>, Elsewhere> {
    let mut zones = BTreeMap::<Arc<str>, Elsewhere>::new();
    let mut taken: BTreeMap<(IpAddr, u16), Arc<str>> =
        local.keys().map(|at| (*at, service.terms.zone.clone())).collect();
    for offer in service.offers() {
        let Some(instances) = offered(offer, tags) else { continue };
        for at in offer.addresses.iter().map(|address| (*address, offer.port)) {
            let holder = taken.entry(at).or_insert_with(|| offer.zone.clone());
            if *holder != offer.zone {
                let message = format!("its address {}:{} is one of zone {holder} too", at.0, at.1);
                problems.push(Problem::new(&offer.ingress, message));
                continue;
            }
            let new = || Elsewhere { status: offer.status, ingresses: BTreeMap::new() };
            let zone = zones.entry(offer.zone.clone()).or_insert_with(new);
            let weight = zone.ingresses.entry(at).or_default();
            *weight = instances.max(*weight);
        }
    }
    zones
}

/// Local instances, and the ingresses of other zones that have instances with the tags. An
/// ingress weighs as many instances as it stands for; ingresses of one zone share them.
///
/// A zone that drains is left out while this one or a usual one has an instance that is not silent. Offline
/// zones and silent proxies come after all others: they may or may not respond.
fn endpoints(
    service: &Service,
    tags: &Tags,
    cross_zones: bool,
    problems: &mut Vec<Problem>,
) -> Localities {
    let local = instances(service, &[tags], problems);
    let mut zones = match cross_zones {
        true => elsewhere(service, tags, &local, problems),
        false => BTreeMap::new(),
    };
    if local.values().any(|instance| !instance.silent)
        || zones.values().any(|zone| zone.status.is_usual() && zone.confirmed() > 0)
    {
        zones.retain(|_, zone| !zone.status.draining);
    }
    let shared_by = zones.values().map(|zone| zone.confirmed().max(1));
    let scale = shared_by.fold(1, least_common_multiple);
    let scale = if scale > MAX_SCALE { 1 } else { scale };
    let mut localities = local_endpoints(service, &local, scale);
    for (name, zone) in zones {
        let shared_by = zone.confirmed().max(1);
        for ((address, port), instances) in zone.ingresses {
            let degraded = zone.status.offline || instances == 0;
            let priority = match (degraded, service.terms.local_first) {
                (true, _) => LAST,
                (false, true) => THERE,
                (false, false) => HERE,
            };
            let weight = (instances.saturating_mul(scale) / shared_by).max(1);
            let endpoint = Endpoint { address, port, weight, degraded };
            localities.entry((priority, name.clone())).or_default().push(endpoint);
        }
    }
    without_gap(localities)
}

/// Envoy's priorities: the next one is used where the one before has not enough that is healthy.
const HERE: u32 = 0;
const THERE: u32 = 1;
const LAST: u32 = 2;

/// Envoy wants priorities from 0 on, and none between them that is empty.
pub(super) fn without_gap(localities: Localities) -> Localities {
    let used: BTreeSet<u32> = localities.keys().map(|(priority, _)| *priority).collect();
    let ranks: BTreeMap<u32, u32> = used.into_iter().zip(0..).collect();
    let ranked = localities.into_iter();
    ranked.map(|((priority, zone), endpoints)| ((ranks[&priority], zone), endpoints)).collect()
}

/// The confirmed instances with the tags behind an ingress, or `None` if it offers no such tag set.
fn offered(offer: &Offer, tags: &Tags) -> Option<u64> {
    let sets = offer.sets.iter().filter(|(set, _)| includes(set, tags));
    let instances = sets.map(|(_, instances)| u64::from(*instances)).reduce(u64::saturating_add)?;
    Some(if offer.silent { 0 } else { instances })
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
