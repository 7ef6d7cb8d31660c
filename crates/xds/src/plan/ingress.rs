//! Traffic from other zones into this zone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_model::Key;

use super::{Address, ClusterPlan, Direction, Handler, ListenerPlan, ProxyPlan};
use crate::cache::Shared;
use crate::names;
use crate::proxy::{Problem, Proxy};
use crate::world::{Ingress, SniRoute, VipClaim, World};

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
    let (routes, has_conflict) = collect_sni_routes(world, &mut plan.problems);
    for route in &routes {
        let cluster = ClusterPlan::passthrough(&route.sni, &route.name).with_share_of(proxy);
        plan.clusters.push(world.cache().clusters.intern(&cluster));
        plan.endpoints.push(route.endpoints.without(&plan.loop_addresses));
    }
    let clusters = routes.iter().map(|route| (route.sni.clone(), route.fallback.clone()));
    let handler = Handler::Sni(clusters.collect(), Vec::new());
    plan.listeners.push(Shared::new(ListenerPlan::new(Direction::Inbound, address, handler)));
    ProxyPlan { has_conflict, ..plan }
}

/// Returns the zone's SNI routes and whether any conflict. If service names differ only in case,
/// the owner of the host name wins, so a new service cannot take over existing traffic.
fn collect_sni_routes(world: &World, problems: &mut Vec<Problem>) -> (Vec<Arc<SniRoute>>, bool) {
    let mut has_conflict = false;
    let mut reported = BTreeSet::new();
    let mut routes = BTreeMap::<&str, &Arc<SniRoute>>::new();
    for (mesh, mesh_world) in world.meshes() {
        let mut services: Vec<_> = mesh_world.services().collect();
        services.sort_by_key(|service| {
            world
                .vip_claims(mesh, &service.name)
                .any(|(_, claim)| matches!(claim, VipClaim::TakenBy(_)))
        });
        for route in services.into_iter().flat_map(|service| service.sni_routes().iter()) {
            for problem in &route.problems {
                if reported.insert(problem) {
                    problems.push(problem.clone());
                }
            }
            if route.sni.len() > names::MAX_SNI_BYTES {
                continue;
            }
            if let Some(other) = routes.get(&*route.sni) {
                let message = format!(
                    "{} is not exposed to other zones: its SNI differs only in case from \
                     the SNI of {}",
                    route.name, other.name
                );
                problems.push(Problem::new(&Key::mesh_resource(mesh), message));
                has_conflict = true;
                continue;
            }
            routes.insert(&route.sni, route);
        }
    }
    (routes.into_values().cloned().collect(), has_conflict)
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
