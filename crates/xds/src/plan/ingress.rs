//! Traffic from other zones into this zone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_model::{Key, Metric, QuotaScope, fair_order, quota_remedy};

use super::costs::ENDPOINT_BYTES;
use super::egress::MAX_LISTENER_BYTES;
use super::{Address, ClusterPlan, Direction, Handler, ListenerPlan, ProxyPlan};
use crate::cache::Shared;
use crate::names;
use crate::proxy::{Problem, Proxy};
use crate::world::{Demand, Ingress, SniRoute, World};

/// Estimates of Envoy's memory for the cluster of a route, and for each byte of the listener.
pub(super) const ROUTE_BYTES: u64 = 48 << 10;
const LISTENER_WEIGHT: u64 = 32;
/// An upper bound on a matcher or a filter chain, without its names and patterns.
const MATCHER_BYTES: usize = 256;

/// A route of the ingress, with the service that it leads to.
struct Entry<'a> {
    mesh: &'a Arc<str>,
    service: &'a str,
    route: &'a SniRoute,
}

impl Entry<'_> {
    /// Returns an upper bound on what the route adds to the listener.
    fn listener_bytes(&self) -> u64 {
        let SniRoute { sni, fallback, .. } = self.route;
        let mut bytes = MATCHER_BYTES + sni.len();
        if let Some(fallback) = fallback {
            // Its own matcher and chain, which repeat the name.
            bytes += 3 * (MATCHER_BYTES + sni.len()) + fallback.pattern.len();
        }
        bytes as u64
    }

    fn memory_bytes(&self) -> u64 {
        let endpoints: usize = self.route.endpoints.localities.values().map(Vec::len).sum();
        ROUTE_BYTES + endpoints as u64 * ENDPOINT_BYTES + self.listener_bytes() * LISTENER_WEIGHT
    }
}

/// Plans a zone ingress, which passes TLS from other zones through to instances by SNI.
pub(super) fn plan(world: &World, proxy: &Proxy) -> ProxyPlan {
    let problems = world.problems_for(&proxy.key).to_vec();
    let mut plan =
        ProxyPlan { problems, loop_addresses: world.ingress_addresses(), ..ProxyPlan::default() };
    let ingress = world.ingress(&proxy.key).ok_or_else(|| {
        let message =
            format!("ZoneIngress not found in zone {}: nothing to configure", world.zone());
        Problem::new(&proxy.key, message)
    });
    let address = match ingress.and_then(|ingress| resolve_bind_address(world, ingress)) {
        Ok(address) => address,
        Err(problem) => {
            plan.problems.push(problem);
            return plan;
        }
    };

    let mut routes = collect_sni_routes(world, &mut plan);
    fit_listener(&mut routes, &mut plan);
    routes.sort_by_key(|entry| &entry.route.sni);

    for Entry { mesh, route, .. } in &routes {
        let cluster = ClusterPlan {
            mesh: Some(Arc::clone(mesh)),
            ..ClusterPlan::passthrough(&route.sni, &route.name).with_share_of(proxy)
        };
        plan.clusters.push(world.cache().clusters.intern(&cluster));
        plan.endpoints.push(route.endpoints.without(&plan.loop_addresses));
    }
    let clusters =
        routes.iter().map(|Entry { route, .. }| (route.sni.clone(), route.fallback.clone()));
    let handler = Handler::Sni(clusters.collect(), Vec::new());
    plan.listeners.push(Shared::new(ListenerPlan::new(
        proxy,
        Direction::Inbound,
        address,
        handler,
    )));
    plan
}

/// Returns the SNI routes that fit in the quotas of their meshes. If service names differ only in case,
/// the owner of the host name wins, so a new service cannot take over existing traffic.
fn collect_sni_routes<'a>(world: &'a World, plan: &mut ProxyPlan) -> Vec<Entry<'a>> {
    let mut reported = BTreeSet::new();
    let mut holders = BTreeMap::<&str, &SniRoute>::new();
    let mut all = Vec::new();
    // Without mTLS, whatever follows a client's SNI would reach the application.
    for (mesh, mesh_world) in world.meshes().filter(|(_, mesh)| mesh.mtls.takes_tls) {
        let mut services: Vec<_> = mesh_world.services().collect();
        services.sort_by_key(|service| world.has_lost_host_name(mesh, &service.name));

        let mut routes = Vec::new();
        for service in services {
            for route in service.sni_routes().iter() {
                for problem in &route.problems {
                    if reported.insert(problem) {
                        plan.problems.push(problem.clone());
                    }
                }
                if route.sni.len() > names::MAX_SNI_BYTES {
                    continue;
                }
                if let Some(other) = holders.get(&*route.sni) {
                    let message = format!(
                        "{} is not exposed to other zones: {} has the same SNI, \
                         if case is ignored",
                        route.name, other.name
                    );
                    plan.problems.push(Problem::new(&Key::mesh_resource(mesh), message));
                    plan.omits_routes = true;
                    continue;
                }
                holders.insert(&route.sni, route);
                routes.push(Entry { mesh, service: &service.name, route });
            }
        }

        fit_quota(world, mesh, &mut routes, plan);
        all.append(&mut routes);
    }
    all
}

/// Omits the routes that exceed the `proxy-memory` quota of their mesh. Whole services come first, and
/// then the owners take turns.
fn fit_quota(world: &World, mesh: &str, routes: &mut Vec<Entry<'_>>, plan: &mut ProxyPlan) {
    let limit =
        world.quotas().limit(QuotaScope::Mesh, mesh, Metric::ProxyMemory).unwrap_or(u64::MAX);
    if routes.iter().map(Entry::memory_bytes).sum::<u64>() <= limit {
        return;
    }

    routes.sort_by_cached_key(|entry| (entry.route.demand, entry.memory_bytes()));
    *routes = fair_order(routes.drain(..), 1, |entry| {
        (world.owner_of(mesh, entry.service), entry.memory_bytes() as usize)
    });
    routes.sort_by_key(|entry| entry.route.demand != Demand::WholeService);

    let reason = format!(
        "the mesh would take more than {limit} bytes there: use fewer and shorter tags, or else {}",
        quota_remedy(QuotaScope::Mesh, mesh, Metric::ProxyMemory)
    );
    let omitted = split_off_beyond(routes, limit, Entry::memory_bytes);
    report_omitted(&omitted, &reason, plan);
}

/// Omits routes of the largest meshes until the listener fits.
fn fit_listener(routes: &mut Vec<Entry<'_>>, plan: &mut ProxyPlan) {
    if routes.iter().map(Entry::listener_bytes).sum::<u64>() <= MAX_LISTENER_BYTES {
        return;
    }

    routes.sort_by_key(|entry| entry.route.demand);
    *routes =
        fair_order(routes.drain(..), 1, |entry| (entry.mesh, entry.listener_bytes() as usize));

    let reason = format!(
        "its listener would exceed {MAX_LISTENER_BYTES} bytes, and no mesh takes more of it: use fewer and shorter tags"
    );
    let omitted = split_off_beyond(routes, MAX_LISTENER_BYTES, Entry::listener_bytes);
    report_omitted(&omitted, &reason, plan);
}

/// Keeps the leading routes whose sizes add up to at most `limit`, and returns the rest.
fn split_off_beyond<'a>(
    routes: &mut Vec<Entry<'a>>,
    limit: u64,
    size: fn(&Entry<'a>) -> u64,
) -> Vec<Entry<'a>> {
    let mut total = 0;
    let first_excess = routes.iter().position(|entry| {
        total += size(entry);
        total > limit
    });
    routes.split_off(first_excess.unwrap_or(routes.len()))
}

/// Reports the first omitted route of each mesh.
fn report_omitted(omitted: &[Entry<'_>], reason: &str, plan: &mut ProxyPlan) {
    let mut meshes = BTreeSet::new();
    for Entry { mesh, service, .. } in omitted {
        if meshes.insert(mesh) {
            let message = format!(
                "the ingress omits subsets of {service} and possibly other services, because {reason}"
            );
            plan.report(Problem::skipped(&Key::mesh_resource(mesh), message));
            plan.omits_routes = true;
        }
    }
}

fn resolve_bind_address(world: &World, ingress: &Ingress) -> Result<Address, Problem> {
    let (networking, zone) = (&ingress.spec.networking, world.zone());
    if *ingress.zone != *zone {
        let message = format!("ingress belongs to zone {}, but this is zone {zone}", ingress.zone);
        return Err(Problem::new(&ingress.key, message));
    }
    let text = &networking.address;
    let ip = text.parse().or_else(|_| match world.resolve_address(text) {
        Ok(ips) => Ok(ips[0]),
        Err(reason) => {
            let message = format!("no address to listen on: networking.address {reason}");
            Err(Problem::new(&ingress.key, message))
        }
    });
    Ok((ip?, networking.port))
}
