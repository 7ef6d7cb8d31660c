//! What a zone's ingress opens for a service: TLS from other zones goes, by its SNI and as it is, to an instance.
//!
//! A service has a door for itself, for each single tag and each full tag set of its instances, and for
//! the tag sets that routes name: whatever a route of any zone may ask for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use higuma_model::Key;
use higuma_model::spec::Tags;

use super::service::{Service, includes};
use super::subset::{Localities, instances, local_endpoints, without_gap};
use crate::envoy::DoorMessages;
use crate::names;
use crate::proxy::Problem;

/// One SNI and where it leads.
#[derive(Debug)]
pub(crate) struct Door {
    /// In lower case: Envoy compares it so. Also the name of the cluster.
    pub(crate) sni: Arc<str>,
    /// Its name in statistics and messages.
    pub(crate) name: Arc<str>,
    pub(crate) endpoints: Localities,
    pub(crate) problems: Vec<Problem>,
    pub(crate) messages: OnceLock<DoorMessages>,
}

/// The doors of a service, by SNI. Tag sets whose SNIs differ only in case share one, since Envoy
/// cannot tell them apart.
pub(super) fn doors<'a>(
    service: &Service,
    named: impl Iterator<Item = &'a Tags>,
) -> Arc<[Arc<Door>]> {
    let mut sets: BTreeSet<Tags> = named.cloned().collect();
    for full in service.tag_sets() {
        sets.extend(full.iter().map(|(key, value)| Tags::from([(key.clone(), value.clone())])));
        sets.insert(full);
    }
    let there = |tags: &Tags| service.members.sets.keys().any(|set| includes(set, tags));
    let mut by_sni = BTreeMap::<String, Vec<Tags>>::new();
    for tags in sets.into_iter().filter(there) {
        let sni = names::sni(&service.terms.mesh, &service.name, &tags).to_ascii_lowercase();
        by_sni.entry(sni).or_default().push(tags);
    }
    by_sni.into_iter().map(|(sni, sets)| Arc::new(door(service, sni, &sets))).collect()
}

fn door(service: &Service, sni: String, sets: &[Tags]) -> Door {
    let mut problems = Vec::new();
    let mesh = &service.terms.mesh;
    if sni.len() > names::MAX_SNI_BYTES {
        let message = format!(
            "service {:?} is not offered to other zones with {} of its tags: the SNI would be over {} \
             bytes; use shorter or fewer tags",
            service.name,
            sets[0].len(),
            names::MAX_SNI_BYTES
        );
        problems.push(Problem::new(&Key::mesh_resource(mesh), message));
    }
    if sets.len() > 1 {
        let message = format!(
            "tags of service {:?} that differ only in case lead to the same instances from other zones ({sni})",
            service.name
        );
        problems.push(Problem::new(&Key::mesh_resource(mesh), message));
    }
    let wanted: Vec<&Tags> = sets.iter().collect();
    let addresses = instances(service, &wanted, &mut problems);
    let mut endpoints = without_gap(local_endpoints(service, &addresses, 0));
    endpoints.entry((0, service.terms.zone.clone())).or_default();
    Door {
        name: format!("{mesh}:{}", names::cluster(&service.name, &sets[0])).into(),
        endpoints,
        sni: sni.into(),
        problems,
        messages: OnceLock::new(),
    }
}
