//! The zone's egresses, and the traffic to other zones that passes through them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};

use higuma_model::spec::ZoneEgress;
use higuma_model::{Key, Resource};
use higuma_policy::services::ServiceKind;
use higuma_policy::{Tags, subset_tags};

use super::address::rank;
use super::refresh::StaleMeshes;
use super::service::{Health, Service};
use super::sni_routes::{Fallback, SniRoute, all_subsets, subsets_by_sni};
use super::subset::{
    Endpoint, Endpoints, LAST_RESORT_EGRESS, Localities, Preference, ingresses_of, remote_sets,
};
use super::tag_index::TagIndex;
use super::update::decode;
use super::{MeshWorld, Presence, World};
use crate::plan::Address;
use crate::proxy::Problem;

/// The name of the locality that stands for all other zones.
const LOCALITY: &str = "egress";

/// A ZoneEgress of this zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Egress {
    pub(crate) key: Key,
    pub(crate) address: Address,
    pub(crate) presence: Presence,
}

impl World {
    pub(crate) fn egresses(&self) -> &Arc<[Egress]> {
        &self.egresses
    }

    /// Returns the known addresses of this zone's ingresses.
    pub(crate) fn ingress_addresses(&self) -> Vec<Address> {
        let mut addresses = Vec::new();
        for ingress in self.ingresses.values().filter(|ingress| ingress.zone == self.zone) {
            let networking = &ingress.spec.networking;
            let advertised_port = networking.advertised_port.unwrap_or(networking.port);
            for ip in self.resolve_address(&networking.address).unwrap_or_default() {
                addresses.push((ip, networking.port));
            }
            for ip in self.resolve_address(&networking.advertised_address).unwrap_or_default() {
                addresses.push((ip, advertised_port));
            }
        }
        addresses
    }

    /// Returns whether a mesh's traffic leaves this zone only through its egresses.
    pub(super) fn uses_egress(&self, mesh: &MeshWorld) -> bool {
        mesh.uses_egress() && !self.bypasses_egresses
    }

    /// Returns the egresses that sidecars get.
    pub(super) fn published_egresses(&self) -> Arc<[Egress]> {
        let has_any = |presence| self.egresses.iter().any(|egress| egress.presence == presence);
        if !has_any(Presence::Starting) || !has_any(Presence::Serving) {
            return self.egresses.clone();
        }

        let started = self.egresses.iter().filter(|egress| egress.presence != Presence::Starting);
        started.cloned().collect()
    }

    /// Replaces or removes a ZoneEgress.
    pub(super) fn set_egress(
        &mut self,
        key: &Key,
        resource: Option<&Arc<Resource>>,
        stale: &mut StaleMeshes,
    ) -> Result<(), Problem> {
        self.untrack_hosts(key);
        let parse = |resource: &Arc<Resource>| {
            let networking = decode::<ZoneEgress>(resource)?.networking;
            self.track_host(key, &networking.address);
            let ips = self.resolve_address(&networking.address);
            let ips =
                ips.map_err(|reason| Problem::new(key, format!("networking.address {reason}")))?;
            Ok(Egress {
                key: key.clone(),
                address: (ips[0], networking.port),
                presence: Presence::of(resource),
            })
        };
        let new = resource.map(parse).transpose();
        let mut all: Vec<_> = self.egresses.iter().filter(|it| it.key != *key).cloned().collect();
        all.extend(new.clone().ok().flatten());
        all.sort_by(|a, b| a.key.cmp(&b.key));
        self.egresses = all.into();
        for (name, mesh) in self.meshes.iter().filter(|(_, mesh)| mesh.uses_egress()) {
            let leaving = mesh.services().filter(|service| service.leaves_zone());
            stale.mesh(name).services.extend(leaving.map(|service| service.name.clone()));
        }
        new.map(drop)
    }
}

impl MeshWorld {
    /// An egress routes by the SNI of mTLS.
    pub(crate) fn uses_egress(&self) -> bool {
        self.mtls.sends_tls && self.spec.as_ref().is_some_and(|mesh| mesh.uses_egress())
    }
}

impl Service {
    pub(crate) fn leaves_zone(&self) -> bool {
        self.facts.is_remote || !self.facts.externals.is_empty()
    }

    /// Returns the zone of a port of another zone's MeshService.
    pub(crate) fn remote_zone(&self) -> Option<&Arc<str>> {
        let port =
            self.facts.port.as_ref().filter(|port| port.meta.kind == ServiceKind::MeshService)?;
        port.meta.zone.as_ref().filter(|zone| **zone != self.settings.zone)
    }

    /// Returns the routes through which an egress passes TLS to the ingresses of other zones.
    pub(crate) fn egress_routes(
        &self,
        preference: Option<Preference>,
        budget: &mut RouteBudget,
    ) -> Arc<[Arc<SniRoute>]> {
        let remote_sets = Vec::from_iter(remote_sets(self));
        let full = Vec::from_iter(remote_sets.iter().map(|set| set.tags));
        let detail = budget.detail(self, &full);
        let request = RouteRequest {
            preference: preference.clone(),
            detail,
            max_ingresses: budget.max_ingresses(self, &full, detail),
        };

        let mut cached = self.egress_routes.lock().unwrap_or_else(PoisonError::into_inner);
        cached.take_if(|(known, _)| *known != request);
        let build = || {
            let subsets = match request.detail {
                Detail::AllSubsets => all_subsets(self, &full),
                Detail::ZoneSpecific { limit } => self.zone_specific_subsets(&full, limit),
            };
            let index = TagIndex::new(&full);
            let routes = subsets_by_sni(self, subsets, &index).into_iter().map(|(sni, sets)| {
                let (sni, tags) = (Arc::<str>::from(sni), &sets[0]);
                // Subsets that differ only in case share the route.
                let positions =
                    BTreeSet::from_iter(sets.iter().flat_map(|set| index.matching(set)));
                let matching = Vec::from_iter(positions.into_iter().map(|at| remote_sets[at]));
                let mut localities = ingresses_of(self, tags, &matching, preference.as_ref());
                for ingresses in localities.values_mut() {
                    keep_sample(ingresses, request.max_ingresses, &sni);
                }

                let endpoints = Endpoints {
                    failover_threshold: preference.as_ref().map(|it| it.locality.threshold),
                    ..Endpoints::new(sni.clone(), localities)
                };
                let is_full = matching.iter().any(|set| set.tags.len() == tags.len() + 1);
                let fallback = match request.detail {
                    Detail::AllSubsets if is_full => Fallback::new(self, tags, Health::Ready),
                    Detail::ZoneSpecific { .. } if tags.is_empty() && self.is_tag() => {
                        Some(Fallback::any_subset(self))
                    }
                    _ => None,
                };
                Arc::new(SniRoute::new(self, tags, endpoints, fallback))
            });
            (request.clone(), routes.collect())
        };

        let (_, routes) = cached.get_or_insert_with(build);
        budget.record(routes);
        routes.clone()
    }

    /// Returns the whole service, and up to `limit` subsets that only some of its other zones have. Those that
    /// routes select come first.
    fn zone_specific_subsets(&self, full: &[&Tags], limit: usize) -> BTreeSet<Tags> {
        let zones_with = |tags: &Tags| {
            let matching = self
                .remotes()
                .filter(|remote| remote.sets.iter().any(|(set, _)| super::includes(set, tags)));
            BTreeSet::from_iter(matching.map(|remote| &remote.zone)).len()
        };

        let mut subsets = BTreeSet::from([Tags::new()]);
        let zones = zones_with(&Tags::new());
        if zones <= 1 || !self.is_tag() {
            return subsets;
        }

        let mut by_tag = BTreeMap::<_, BTreeSet<_>>::new();
        for remote in self.remotes() {
            for tag in remote.sets.iter().flat_map(|(tags, _)| tags.iter()) {
                by_tag.entry(tag).or_default().insert(&remote.zone);
            }
        }
        let single = by_tag.iter().filter(|(_, with_tag)| with_tag.len() < zones);
        let single = single.map(|(&(key, value), _)| Tags::from([(key.clone(), value.clone())]));

        // Any client can select further subsets, which must not displace those that have instances.
        let selected = self.subset_tags().filter(|tags| tags.len() > 1);
        let selected = selected.filter(|tags| tags.iter().all(|tag| by_tag.contains_key(&tag)));
        let combined = selected.cloned().chain(full.iter().map(|tags| subset_tags(tags)));
        let combined = combined.take(RouteBudget::COMPARISONS_PER_SERVICE / full.len());
        let combined = combined.filter(|tags| (1..zones).contains(&zones_with(tags)));

        let first = single.clone().filter(|tags| self.shares_subset(tags));
        subsets.extend(first.chain(combined).chain(single).take(limit));
        subsets
    }
}

/// What an egress's routes for a service depend on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RouteRequest {
    preference: Option<Preference>,
    detail: Detail,
    /// For each zone and priority.
    max_ingresses: usize,
}

/// Keeps up to `limit` of a zone's ingresses, which then have the weight of all. Each route prefers other ones.
fn keep_sample(ingresses: &mut Vec<Endpoint>, limit: usize, sni: &str) {
    if ingresses.len() <= limit {
        return;
    }

    let total: u64 = ingresses.iter().map(|ingress| ingress.weight).sum();
    ingresses.sort_by_cached_key(|ingress| rank(sni, (ingress.address, ingress.port)));
    ingresses.truncate(limit);
    ingresses.shrink_to_fit();
    for ingress in ingresses {
        ingress.weight = total / limit as u64;
    }
}

/// The subsets of a service that have their own route at an egress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Detail {
    AllSubsets,
    /// Calls to the others go to any zone with the service, whose ingress selects the instances.
    ZoneSpecific {
        limit: usize,
    },
}

/// What the routes of one mesh have taken at an egress. Other zones decide how many tags and ingresses there are.
pub(crate) struct RouteBudget {
    max_subsets: usize,
    subsets: usize,
    /// The subsets that policies select, as far as they did not fit in `max_subsets`.
    reserved_subsets: usize,
    /// Comparisons of a subset with a tag set.
    comparisons: usize,
    endpoints: usize,
}

impl RouteBudget {
    const COMPARISONS_PER_MESH: usize = 8 << 20;
    const COMPARISONS_PER_SERVICE: usize = 256 << 10;

    /// A mesh can have this many of any subsets. Further ones must be zone-specific.
    const ANY_SUBSETS: usize = 8192;
    /// The zone-specific subsets of one service while the mesh has room, and afterwards.
    const SUBSETS_PER_SERVICE: usize = 4096;
    const GUARANTEED_SUBSETS: usize = 4;
    /// The reserve for the subsets that policies select, which unused ones must not displace.
    const RESERVED_SUBSETS: usize = 8192;

    /// Beyond this many endpoints of a mesh, each further route gets only a few ingresses of each zone.
    const ENDPOINTS_PER_MESH: usize = 32_768;
    const GUARANTEED_INGRESSES: usize = 3;

    /// Creates the budget of a mesh whose quota has room for the routes of `max_subsets`.
    pub(crate) fn new(max_subsets: usize) -> Self {
        Self { max_subsets, subsets: 0, reserved_subsets: 0, comparisons: 0, endpoints: 0 }
    }

    fn detail(&mut self, service: &Service, full: &[&Tags]) -> Detail {
        let subsets = Self::count_subsets(service, full);
        let comparisons = subsets * full.len();
        // Leave room for zone-specific subsets, without which calls can fail.
        let any_subsets = Self::ANY_SUBSETS.min(self.max_subsets / 4 * 3);
        if comparisons <= Self::COMPARISONS_PER_SERVICE
            && self.comparisons + comparisons <= Self::COMPARISONS_PER_MESH
            && self.subsets + subsets <= any_subsets
        {
            self.comparisons += comparisons;
            return Detail::AllSubsets;
        }

        let zones = BTreeSet::from_iter(service.remotes().map(|remote| &remote.zone));
        if zones.len() <= 1 {
            return Detail::ZoneSpecific { limit: 0 };
        }

        let room = self.max_subsets.saturating_sub(self.subsets);
        let share = room.clamp(Self::GUARANTEED_SUBSETS, Self::SUBSETS_PER_SERVICE);

        let selected = service.subset_tags().filter(|tags| !tags.is_empty()).count();
        let from_reserve =
            selected.saturating_sub(share).min(Self::RESERVED_SUBSETS - self.reserved_subsets);
        self.reserved_subsets += from_reserve;

        let limit = share + from_reserve;
        // The cached routes of a small service then do not depend on what the others have taken.
        Detail::ZoneSpecific { limit: limit.min(subsets + full.len()) }
    }

    /// Returns an upper bound on the subsets of a service with these `full` tag sets.
    fn count_subsets(service: &Service, full: &[&Tags]) -> usize {
        service.subset_tags().count() + full.iter().map(|tags| tags.len()).sum::<usize>()
    }

    /// Returns how many ingresses of each zone the routes of a service can have.
    fn max_ingresses(&self, service: &Service, full: &[&Tags], detail: Detail) -> usize {
        let routes = match detail {
            Detail::AllSubsets => Self::count_subsets(service, full),
            Detail::ZoneSpecific { limit } => 1 + limit,
        };
        let addresses: usize = service.remotes().map(|remote| remote.addresses.len()).sum();
        if self.endpoints + routes * addresses <= Self::ENDPOINTS_PER_MESH {
            return usize::MAX;
        }
        Self::GUARANTEED_INGRESSES
    }

    fn record(&mut self, routes: &[Arc<SniRoute>]) {
        self.subsets += routes.len().saturating_sub(1);
        for route in routes {
            self.endpoints += route.endpoints.localities.values().map(Vec::len).sum::<usize>();
        }
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.subsets > 0 && self.subsets >= self.max_subsets
    }
}

/// Replaces the ingresses of other zones with the egresses, which choose among them. The egresses take
/// the priority and the total weight of the best ones. One that is silent or starting comes last.
pub(super) fn through(
    remote: &Localities,
    egresses: &[Egress],
    is_used: impl Fn(Address) -> bool,
) -> Localities {
    let Some((best, _)) = remote.keys().next() else { return Localities::new() };
    let ingresses =
        remote.iter().filter(|((priority, _), _)| priority == best).flat_map(|(_, all)| all);
    let total: u64 = ingresses.clone().map(|ingress| ingress.weight).sum();
    let are_degraded = ingresses.clone().all(|ingress| ingress.degraded);
    let serving = egresses.iter().filter(|egress| !egress.presence.is_last_resort()).count();
    let weight = (total / serving.max(1) as u64).max(1);

    let mut localities = Localities::new();
    for egress in egresses.iter().filter(|egress| !is_used(egress.address)) {
        let (address, port) = egress.address;
        let degraded = are_degraded || egress.presence.is_last_resort();
        let priority = if egress.presence.is_last_resort() { LAST_RESORT_EGRESS } else { *best };
        let endpoints = localities.entry((priority, LOCALITY.into())).or_default();
        endpoints.push(Endpoint { address, port, weight, degraded });
    }
    localities
}
