//! SNI routes, through which the zone ingress passes TLS from other zones to local instances.
//!
//! A service has one route for all instances, one per tag, one per full tag set, and one per tag
//! set used by a route. Another zone may know a route that this zone does not have yet, or no longer
//! has, so the route of a full tag set is also the [`Fallback`] for its subsets.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_model::Key;
use higuma_model::spec::{SERVICE_TAG, Tags};
use higuma_policy::subset_tags;

use super::service::{Health, Instance, Service};
use super::subset::{Endpoints, compact_priorities, instances, local_endpoints};
use super::tag_index::TagIndex;
use crate::names;
use crate::proxy::Problem;

/// Each route has its own copy of its endpoints, and any client's policy can add routes that combine tags.
/// Those share this many endpoints for each instance, but each can have `MIN_ENDPOINTS`.
const COMBINATIONS_PER_INSTANCE: usize = 24;
const MIN_ENDPOINTS: usize = 64;

/// An SNI and the endpoints that it selects.
#[derive(Debug)]
pub(crate) struct SniRoute {
    /// Lowercase, as Envoy compares it. Also the cluster name.
    pub(crate) sni: Arc<str>,
    /// The name used in stats and messages.
    pub(crate) name: Arc<str>,
    pub(crate) endpoints: Arc<Endpoints>,
    pub(crate) fallback: Option<Fallback>,
    pub(crate) demand: Demand,
    pub(crate) problems: Vec<Problem>,
}

/// How likely other zones are to use a route, from most to least.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Demand {
    WholeService,
    SelectedByPolicy,
    /// Only a Dataplane's outbound, or a policy that this zone does not have, can select it.
    Unknown,
}

/// The SNIs that a route accepts unless they have their own route.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Fallback {
    /// A regular expression.
    pub(crate) pattern: String,
    /// The lowest matching one is used. A superset comes first: a route also leads to the instances of
    /// its supersets, and their connections would close when its last own instance leaves.
    pub(crate) rank: (Health, Reverse<usize>),
}

impl Fallback {
    pub(super) fn any_subset(service: &Service) -> Self {
        Self {
            pattern: names::any_subset_sni(&service.settings.mesh, &service.name),
            rank: (Health::Ready, Reverse(0)),
        }
    }

    /// Returns the fallback of a full tag set. With up to two tags, every subset has its own route.
    pub(super) fn new(service: &Service, tags: &Tags, health: Health) -> Option<Self> {
        let pattern = || names::subset_snis(&service.settings.mesh, &service.name, tags);
        (tags.len() > 2).then(|| Self { pattern: pattern(), rank: (health, Reverse(tags.len())) })
    }
}

impl SniRoute {
    pub(super) fn new(
        service: &Service,
        tags: &Tags,
        endpoints: Endpoints,
        fallback: Option<Fallback>,
    ) -> Self {
        let name =
            format!("{}:{}", service.settings.mesh, names::cluster(&service.name, tags)).into();
        let demand = if tags.is_empty() {
            Demand::WholeService
        } else if service.shares_subset(tags) {
            Demand::SelectedByPolicy
        } else {
            Demand::Unknown
        };
        Self {
            demand,
            sni: endpoints.name.clone(),
            name,
            endpoints: Arc::new(endpoints),
            fallback,
            problems: Vec::new(),
        }
    }
}

/// Builds a service's routes, sorted by SNI.
pub(super) fn sni_routes(service: &Service) -> Arc<[Arc<SniRoute>]> {
    let full: Vec<_> = service.members.sets.keys().map(|tags| &**tags).collect();

    // Another zone's ingress has the same routes, and could forward a connection back here without end.
    let mut other_ingresses = BTreeSet::new();
    for remote in service.remotes() {
        other_ingresses.extend(remote.addresses.iter().map(|ip| (ip.to_canonical(), remote.port)));
    }

    // Instances share their tags, so each subset is compared only once with each set.
    let mut by_set = BTreeMap::<*const Tags, Vec<_>>::new();
    for (id, instance) in &service.members.instances {
        let address = (instance.address.to_canonical(), instance.port);
        if instance.ready && !other_ingresses.contains(&address) {
            by_set.entry(Arc::as_ptr(&instance.tags)).or_default().push((id, instance));
        }
    }
    let groups = Vec::from_iter(full.iter().map(|tags| by_set.get(&std::ptr::from_ref(*tags))));

    let index = TagIndex::new(&full);
    let by_sni = subsets_by_sni(service, all_subsets(service, &full), &index);
    let is_combination = |sets: &[Tags]| sets[0].len() > 1 && service.shares_subset(&sets[0]);
    let combinations = by_sni.values().filter(|sets| is_combination(sets)).count();
    let share = COMBINATIONS_PER_INSTANCE * service.members.instances.len() / combinations.max(1);

    let mut routes = Vec::new();
    for (sni, sets) in by_sni {
        let limit = if is_combination(&sets) { share.max(MIN_ENDPOINTS) } else { usize::MAX };
        let mut positions = BTreeSet::new();
        for tags in &sets {
            let ready = index.matching(tags).filter(|position| groups[*position].is_some());
            positions.extend(ready.take(limit));
        }

        let matching = positions.into_iter().filter_map(|position| groups[position]);
        let mut selected = Vec::from_iter(matching.flatten().take(limit));
        if !service.offers_external_servers(&sets[0]) {
            selected.retain(|(_, instance)| !instance.is_egress());
        }
        selected.sort_by_key(|(id, _)| id);

        let selected = selected.into_iter().map(|(_, instance)| *instance);
        routes.push(Arc::new(sni_route(service, sni, &sets, selected)));
    }
    routes.into()
}

/// Returns the subsets that callers may ask for, given the `full` tag sets of the instances.
pub(super) fn all_subsets(service: &Service, full: &[&Tags]) -> BTreeSet<Tags> {
    let mut sets: BTreeSet<Tags> = service.subset_tags().cloned().collect();
    // The SNI of a port has no tags.
    for full in full.iter().filter(|_| service.is_tag()).map(|tags| subset_tags(tags)) {
        sets.extend(full.iter().map(|(key, value)| Tags::from([(key.clone(), value.clone())])));
        sets.insert(full);
    }
    sets
}

/// Returns those of the `sets` that have instances. Those whose SNIs differ only in case share a route,
/// because Envoy cannot distinguish them.
pub(super) fn subsets_by_sni(
    service: &Service,
    sets: BTreeSet<Tags>,
    full: &TagIndex<'_>,
) -> BTreeMap<String, Vec<Tags>> {
    let mut by_sni = BTreeMap::<String, Vec<Tags>>::new();
    for tags in sets.into_iter().filter(|tags| full.matching(tags).next().is_some()) {
        let sni = names::sni(&service.settings.mesh, &service.name, &tags).to_ascii_lowercase();
        by_sni.entry(sni).or_default().push(tags);
    }
    by_sni
}

fn sni_route<'a>(
    service: &Service,
    sni: String,
    sets: &[Tags],
    selected: impl Iterator<Item = &'a Arc<Instance>>,
) -> SniRoute {
    let mut problems = Vec::new();
    let mesh = &service.settings.mesh;
    if sni.len() > names::MAX_SNI_BYTES {
        let message = format!(
            "service {:?} is not exposed to other zones with {} of its tags: the SNI would \
             exceed {} bytes; use shorter or fewer tags",
            service.name,
            sets[0].len(),
            names::MAX_SNI_BYTES
        );
        problems.push(Problem::new(&Key::mesh_resource(mesh), message));
    }
    if sets.len() > 1 {
        let message = format!(
            "service {:?} has tags that differ only in case, which other zones cannot \
             distinguish ({sni})",
            service.name
        );
        problems.push(Problem::new(&Key::mesh_resource(mesh), message));
    }
    let addresses = instances(service, selected, &mut problems);
    let mut endpoints = compact_priorities(local_endpoints(service, &addresses, 0));
    endpoints.entry((0, service.settings.zone.clone())).or_default();
    let mut tags = sets[0].clone();
    tags.insert(SERVICE_TAG.to_owned(), service.name.to_string());
    let full = service.members.sets.get(&tags);
    let fallback = full.and_then(|count| Fallback::new(service, &sets[0], count.health()));
    SniRoute {
        problems,
        ..SniRoute::new(service, &sets[0], Endpoints::new(sni.into(), endpoints), fallback)
    }
}
