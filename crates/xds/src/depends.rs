//! What the configuration of a proxy depends on, and what it needs when only endpoints changed.

use std::collections::BTreeSet;
use std::sync::Arc;

use higuma_model::Kind;

use crate::config::Encoded;
use crate::envoy;
use crate::plan::ProxyPlan;
use crate::proxy::{Problem, Proxy, ProxyKind};
use crate::world::{Door, ServiceKey, World};

/// What a configuration depends on, beside the proxy and its policies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Depends {
    /// The services that it leads to.
    pub services: BTreeSet<ServiceKey>,
    pub endpoints: Endpoints,
}

/// How a configuration follows a change of nothing but endpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Endpoints {
    /// Its clusters of instances with certain tags, each with the service.
    narrowed: BTreeSet<(Arc<str>, Arc<str>)>,
    /// It has problems that may be over with the next change of who stands behind a service.
    unsettled: bool,
}

impl Depends {
    pub(crate) fn of(proxy: &Proxy, plan: &ProxyPlan, problems: &[Problem]) -> Self {
        let of_others = |problem: &Problem| {
            let kind = problem.key.kind();
            matches!(kind, Kind::Dataplane | Kind::ZoneIngress) && problem.key != proxy.key
        };
        let mut depends = Self::default();
        // The endpoints of the service that lost an SNI must not replace those of its holder.
        let has_conflict = matches!(plan, ProxyPlan::Ingress(plan) if plan.has_conflict);
        depends.endpoints.unsettled = has_conflict || problems.iter().any(of_others);
        let ProxyPlan::Sidecar(plan) = plan else { return depends };
        for subset in plan.outbounds.iter().flat_map(|plan| plan.shares.iter().map(|one| &one.to)) {
            depends.services.insert((subset.terms.mesh.clone(), subset.service.clone()));
            if subset.is_narrowed() {
                let narrowed = (subset.service.clone(), subset.name.clone());
                depends.endpoints.narrowed.insert(narrowed);
            }
        }
        depends
    }
}

impl World {
    /// The endpoints of a service that changed, by cluster; none where that is not all there is to say, and the
    /// configuration is to be made anew.
    pub fn endpoints(
        &self,
        proxy: &Proxy,
        of: &Endpoints,
        (mesh, service): &ServiceKey,
    ) -> Option<Vec<(Arc<str>, Arc<Encoded>)>> {
        let service = self.mesh(mesh)?.service(service).filter(|_| !of.unsettled)?;
        if proxy.kind == ProxyKind::Ingress {
            let known =
                |door: &Arc<Door>| door.problems.is_empty().then(|| envoy::endpoints_of_door(door));
            return service.doors().iter().map(known).collect();
        }
        let subsets: Vec<_> = service.shared_subsets().collect();
        // Those for tags that only this proxy names are made for it alone.
        let narrowed = of.narrowed.iter().filter(|(of, _)| *of == service.name);
        let are_all =
            narrowed.map(|(_, name)| name).all(|name| subsets.iter().any(|one| one.name == *name));
        let is_settled = subsets.iter().all(|subset| subset.problems.is_empty());
        (are_all && is_settled).then(|| subsets.iter().map(|one| envoy::endpoints(one)).collect())
    }

    /// Whether these services are what they were in another world.
    pub fn has_same(&self, services: &BTreeSet<ServiceKey>, other: &Self) -> bool {
        let of = |world: &Self, (mesh, service): &ServiceKey| {
            world.mesh(mesh).and_then(|mesh| mesh.service(service).cloned())
        };
        services.iter().all(|service| match (of(self, service), of(other, service)) {
            (Some(here), Some(there)) => Arc::ptr_eq(&here, &there),
            (None, None) => true,
            _ => false,
        })
    }
}
