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

use super::service::{Health, Service, includes};
use super::subset::{Endpoints, compact_priorities, instances, local_endpoints};
use crate::names;
use crate::proxy::Problem;

/// An SNI and the endpoints that it selects.
#[derive(Debug)]
pub(crate) struct SniRoute {
    /// Lowercase, as Envoy compares it. Also the cluster name.
    pub(crate) sni: Arc<str>,
    /// The name used in stats and messages.
    pub(crate) name: Arc<str>,
    pub(crate) endpoints: Arc<Endpoints>,
    pub(crate) fallback: Option<Fallback>,
    pub(crate) problems: Vec<Problem>,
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

/// Builds a service's routes, sorted by SNI. Tag sets whose SNIs differ only in case share a route,
/// because Envoy cannot distinguish them.
pub(super) fn sni_routes<'a>(
    service: &Service,
    route_subsets: impl Iterator<Item = &'a Tags>,
) -> Arc<[Arc<SniRoute>]> {
    let mut sets: BTreeSet<Tags> = route_subsets.cloned().collect();
    // The SNI of a port has no tags.
    for full in service.tag_sets().into_iter().filter(|_| service.is_tag()) {
        sets.extend(full.iter().map(|(key, value)| Tags::from([(key.clone(), value.clone())])));
        sets.insert(full);
    }
    let has_instances = |tags: &Tags| service.members.sets.keys().any(|set| includes(set, tags));
    let mut by_sni = BTreeMap::<String, Vec<Tags>>::new();
    for tags in sets.into_iter().filter(has_instances) {
        let sni = names::sni(&service.settings.mesh, &service.name, &tags).to_ascii_lowercase();
        by_sni.entry(sni).or_default().push(tags);
    }
    by_sni.into_iter().map(|(sni, sets)| Arc::new(sni_route(service, sni, &sets))).collect()
}

fn sni_route(service: &Service, sni: String, sets: &[Tags]) -> SniRoute {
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
    let selectors: Vec<&Tags> = sets.iter().collect();
    let addresses = instances(service, &selectors, &mut problems);
    let mut endpoints = compact_priorities(local_endpoints(service, &addresses, 0));
    endpoints.entry((0, service.settings.zone.clone())).or_default();
    let mut tags = sets[0].clone();
    tags.insert(SERVICE_TAG.to_owned(), service.name.to_string());
    // With up to two tags, every subset has its own route.
    let full = service.members.sets.get(&tags).filter(|_| sets[0].len() > 2);
    let fallback = full.map(|count| Fallback {
        pattern: names::subset_snis(mesh, &service.name, &sets[0]),
        rank: (count.health(), Reverse(sets[0].len())),
    });
    let sni = Arc::<str>::from(sni);
    SniRoute {
        name: format!("{mesh}:{}", names::cluster(&service.name, &sets[0])).into(),
        endpoints: Arc::new(Endpoints::new(sni.clone(), endpoints)),
        sni,
        fallback,
        problems,
    }
}
