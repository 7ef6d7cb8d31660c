//! Dependency tracking for proxy configurations, and the fast path for endpoint-only changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use higuma_model::Kind;

use crate::config::Encoded;
use crate::envoy;
use crate::plan::ProxyPlan;
use crate::proxy::{Problem, Proxy, ProxyKind};
use crate::world::{ServiceKey, SniRoute, World};

/// The inputs of a configuration, other than the proxy and its policies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Dependencies {
    /// The services that the proxy sends traffic to.
    pub services: BTreeSet<ServiceKey>,
    pub endpoints: EndpointDeps,
}

/// State needed to apply an endpoint-only change to a configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EndpointDeps {
    /// Service and cluster name of each subset that is selected by tags.
    tagged_subsets: BTreeSet<(Arc<str>, Arc<str>)>,
    /// Whether the configuration has problems that an endpoint change may resolve.
    needs_replan: bool,
}

impl Dependencies {
    pub(crate) fn new(proxy: &Proxy, plan: &ProxyPlan, problems: &[Problem]) -> Self {
        let is_peer_problem = |problem: &Problem| {
            let kind = problem.key.kind();
            matches!(kind, Kind::Dataplane | Kind::ZoneIngress) && problem.key != proxy.key
        };
        let mut deps = Self::default();
        // The endpoints of the service that lost an SNI must not replace those of its holder.
        let has_conflict = matches!(plan, ProxyPlan::Ingress(plan) if plan.has_conflict);
        deps.endpoints.needs_replan = has_conflict || problems.iter().any(is_peer_problem);
        let ProxyPlan::Sidecar(plan) = plan else { return deps };
        for subset in plan
            .outbounds
            .iter()
            .flat_map(|plan| plan.clusters.iter().map(|cluster| &cluster.subset))
        {
            deps.services.insert((subset.settings.mesh.clone(), subset.service.clone()));
            if subset.has_tags() {
                let entry = (subset.service.clone(), subset.name.clone());
                deps.endpoints.tagged_subsets.insert(entry);
            }
        }
        deps
    }
}

impl World {
    /// Returns the endpoints of a changed service by cluster, or `None` if the whole configuration
    /// must be regenerated.
    pub fn endpoints(
        &self,
        proxy: &Proxy,
        dependency: &EndpointDeps,
        (mesh, service): &ServiceKey,
    ) -> Option<Vec<(Arc<str>, Arc<Encoded>)>> {
        let service = self.mesh(mesh)?.service(service).filter(|_| !dependency.needs_replan)?;
        if proxy.kind == ProxyKind::Ingress {
            let encode = |route: &Arc<SniRoute>| {
                route.problems.is_empty().then(|| envoy::sni_route_endpoints(route))
            };
            return service.sni_routes().iter().map(encode).collect();
        }
        let subsets: Vec<_> = service.shared_subsets().collect();
        // Subsets for tags that only this proxy uses are not shared.
        let tagged_subsets =
            dependency.tagged_subsets.iter().filter(|(dependency, _)| *dependency == service.name);
        let all_shared = tagged_subsets
            .map(|(_, name)| name)
            .all(|name| subsets.iter().any(|subset| subset.name == *name));
        let no_problems = subsets.iter().all(|subset| subset.problems.is_empty());
        (all_shared && no_problems)
            .then(|| subsets.iter().map(|subset| envoy::endpoints(subset)).collect())
    }

    /// Returns whether `services` are identical in `other`.
    pub fn services_unchanged(&self, services: &BTreeSet<ServiceKey>, other: &Self) -> bool {
        let lookup = |world: &Self, (mesh, service): &ServiceKey| {
            world.mesh(mesh).and_then(|mesh| mesh.service(service).cloned())
        };
        services.iter().all(|service| match (lookup(self, service), lookup(other, service)) {
            (Some(a), Some(b)) => Arc::ptr_eq(&a, &b),
            (None, None) => true,
            _ => false,
        })
    }
}
