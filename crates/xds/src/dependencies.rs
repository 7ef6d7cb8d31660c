//! Dependency tracking for proxy configurations, and the fast paths for changes that affect only
//! the permissions, or the endpoints or routes of some services.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_policy::{ANY_SERVICE, Destination};

use crate::ProxyConfig;
use crate::cache::Shared;
use crate::config::{ResourceType, ResourceUpdate};
use crate::envoy;
use crate::moves::PermittedServers;
use crate::patch::{self, Patched};
use crate::plan::{
    self, Address, BoundOutbound, ClusterPlan, Discarded, HostnamePlan, InboundLayout,
    ListenerPlan, ProxyPlan, WholeProxy,
};
use crate::proxy::{Problem, Proxy, ProxyKind};
use crate::world::{Endpoints, ServiceKey, SniRoute, Versions, World, lookup_key};

/// The inputs of a configuration, other than the proxy and the policies that select it.
#[derive(Debug, Clone, Default)]
pub struct Dependencies {
    /// The services that the proxy sends traffic to, also under the short names that policies use.
    pub services: BTreeSet<ServiceKey>,
    pub state: PlanState,
}

/// What a stream keeps of its plan, to apply a partial change. It also keeps the plans that other
/// proxies share alive.
#[derive(Debug, Clone, Default)]
pub struct PlanState {
    pub(crate) outbounds: Box<[BoundOutbound]>,
    _ingress_clusters: Box<[Shared<ClusterPlan>]>,
    _discarded: Box<[Arc<Discarded>]>,
    /// The redirect listeners that list pods.
    pod_listeners: Box<[Shared<ListenerPlan>]>,
    _hostnames: Box<[Shared<HostnamePlan>]>,
    pub(crate) whole: Option<Arc<WholeProxy>>,
    pub(crate) inbounds: Box<[InboundLayout]>,
    /// See [`ProxyPlan::loop_addresses`].
    loop_addresses: Box<[Address]>,
    pub(crate) patched: Box<[Patched]>,
    /// See [`ProxyPlan::rejected`].
    pub(crate) rejected: BTreeSet<Arc<str>>,
    pub(crate) external_services: Box<[PermittedServers]>,
    /// See [`ProxyPlan::completed_versions`].
    pub(crate) completed_versions: Option<Versions>,
    /// Whether an egress skips external services until Envoy has dropped deleted ones.
    pub awaits_removals: bool,
    /// Whether the configuration has problems that an endpoint change may resolve, or endpoints that are charged.
    needs_replan: bool,
    has_direct_access: bool,
    exceeds_quota: bool,
}

impl PlanState {
    /// Returns whether the policies for the whole proxy, such as MeshPassthrough, have the same effect in `other`.
    pub fn has_same_proxy_settings(&self, other: &Self) -> bool {
        match (&self.whole, &other.whole) {
            (Some(own), Some(other)) => Arc::ptr_eq(own, other) || own.settings == other.settings,
            (own, other) => own.is_none() && other.is_none(),
        }
    }

    pub fn outbound_count(&self) -> usize {
        self.outbounds.len()
    }

    /// Returns whether `next` has an outbound at a new address.
    pub fn lacks_outbounds_of(&self, next: &Self) -> bool {
        let addresses = BTreeSet::from_iter(self.outbounds.iter().map(|it| it.listener.address));
        next.outbounds.iter().any(|bound| !addresses.contains(&bound.listener.address))
    }

    /// Returns how much the producer policies and pods of the listeners that `next` lacks take while those drain, as a
    /// number of plain listeners.
    pub fn drained_policy_weight(&self, next: &Self) -> usize {
        const PLAIN_LISTENER_BYTES: u64 = 56 << 10;

        let mut drained = BTreeMap::new();
        for bound in self.outbounds.iter().filter(|bound| bound.outbound.costs.producer_bytes() > 0)
        {
            drained.insert(bound.listener.address, bound);
        }
        for bound in &next.outbounds {
            if drained
                .get(&bound.listener.address)
                .is_some_and(|old| old.listener == bound.listener)
            {
                drained.remove(&bound.listener.address);
            }
        }

        let mut bytes: u64 =
            drained.values().map(|bound| bound.outbound.costs.producer_bytes()).sum();
        for listener in self.pod_listeners.iter().filter(|old| !next.pod_listeners.contains(old)) {
            bytes += listener.pod_bytes();
        }
        usize::try_from(bytes / PLAIN_LISTENER_BYTES).unwrap_or(usize::MAX)
    }
}

impl Dependencies {
    pub(crate) fn new(proxy: &Proxy, plan: &ProxyPlan) -> Self {
        let is_peer_problem =
            |problem: &Problem| problem.key.kind().is_proxy() && problem.key != proxy.key;
        let is_ingress = proxy.kind != ProxyKind::Sidecar;
        let state = PlanState {
            outbounds: plan.outbounds.as_slice().into(),
            _ingress_clusters: plan.clusters.iter().filter(|_| is_ingress).cloned().collect(),
            _discarded: plan.discarded.as_slice().into(),
            pod_listeners: plan.listeners.iter().filter(|it| it.pod_bytes() > 0).cloned().collect(),
            _hostnames: plan.hostnames.as_slice().into(),
            whole: plan.whole.clone(),
            inbounds: plan.inbounds.as_slice().into(),
            loop_addresses: plan.loop_addresses.as_slice().into(),
            patched: Box::default(),
            rejected: plan.rejected.clone(),
            external_services: plan.external_services.as_slice().into(),
            completed_versions: plan.completed_versions,
            awaits_removals: plan.awaits_removals,
            exceeds_quota: plan.exceeds_quota,
            has_direct_access: !plan.direct_access.is_empty(),
            // The endpoints of the service that lost an SNI must not replace those of its holder.
            needs_replan: plan.omits_routes
                || !plan.private_endpoints.is_empty()
                || plan.problems.iter().any(is_peer_problem)
                || plan.subsets.iter().any(|subset| !subset.problems.is_empty()),
        };
        let mesh = Arc::<str>::from(proxy.key.mesh());
        let names = plan.outbounds.iter().flat_map(|bound| bound.outbound.services());
        let names = names.chain(&plan.direct_access).chain(&plan.lookups).flat_map(|name| {
            let others = Destination::names(name).skip(1).map(Arc::from);
            others.chain([name.clone()])
        });
        Self { services: names.map(|name| (mesh.clone(), name)).collect(), state }
    }
}

impl World {
    /// Returns the endpoints of a changed service, or `None` if the whole configuration must be
    /// regenerated.
    pub fn endpoints(
        &self,
        proxy: &Proxy,
        state: &PlanState,
        (mesh, service): &ServiceKey,
    ) -> Option<Vec<ResourceUpdate>> {
        let service = self
            .mesh(mesh)?
            .service(service)
            .filter(|_| !state.needs_replan && !state.has_direct_access)?;
        let update = |endpoints: &Endpoints| (ResourceType::Endpoints, envoy::endpoints(endpoints));
        if proxy.kind == ProxyKind::Egress {
            return (!service.leaves_zone()).then(Vec::new);
        }
        if proxy.kind == ProxyKind::Ingress {
            if !self.mesh(mesh)?.mtls.takes_tls {
                return Some(Vec::new());
            }
            let encode = |route: &Arc<SniRoute>| {
                route
                    .problems
                    .is_empty()
                    .then(|| update(&route.endpoints.without(&state.loop_addresses)))
            };
            return service.sni_routes().iter().map(encode).collect();
        }
        let clusters = state.outbounds.iter().flat_map(|bound| &bound.outbound.clusters);
        let dataplane = self.mesh(mesh)?.dataplanes.get(&proxy.key)?;
        let encode = |(to, cluster): &(Destination, Shared<ClusterPlan>)| {
            let subset = service.subset(&to.tags);
            let endpoints = cluster.endpoints(service, &subset, dataplane);
            subset.problems.is_empty().then(|| update(&endpoints))
        };
        clusters
            .filter(|(to, it)| to.service == service.name && it.uses_eds())
            .map(encode)
            .collect()
    }

    /// Plans the outbounds that involve `services` again, after their policies changed. Returns their
    /// routes and filters, or `None` if anything else changed and the whole configuration must be
    /// regenerated.
    pub fn routes(
        &self,
        proxy: &Proxy,
        state: &mut PlanState,
        services: &BTreeSet<ServiceKey>,
    ) -> Option<Vec<ResourceUpdate>> {
        if state.has_direct_access
            || state.exceeds_quota
            || state.whole.as_ref().is_some_and(|it| !it.settings.patches.is_empty())
        {
            return None;
        }
        let is_changed = |name: &Arc<str>| {
            let mut changed = services.iter().map(|(_, changed)| &**changed);
            changed.any(|to| to == ANY_SERVICE || Destination::names(name).any(|own| own == to))
        };
        let outbounds = state.outbounds.iter_mut();
        let stale: Vec<_> =
            outbounds.filter(|bound| bound.outbound.services().any(is_changed)).collect();
        let plan = plan::replan(self, proxy, stale.iter().map(|bound| &**bound))?;
        for (old, new) in stale.into_iter().zip(&plan.outbounds) {
            let (before, after) = (&old.outbound, &new.outbound);
            let is_same = before.clusters == after.clusters
                && before.notes == after.notes
                && before.costs == after.costs
                && before.plan.logs == after.plan.logs
                && before.services().eq(after.services())
                && (old.listener == new.listener
                    || envoy::is_same_listener(&old.listener, &new.listener));
            if !is_same {
                return None;
            }
            *old = new.clone();
        }
        Some(envoy::routes_and_filters(&plan).collect())
    }

    /// Returns the current endpoints for the configuration with this `state`, which may be outdated.
    pub fn all_endpoints(&self, proxy: &Proxy, state: &PlanState) -> Vec<ResourceUpdate> {
        let Some(mesh) = self.mesh(proxy.key.mesh()) else { return Vec::new() };
        let Some(dataplane) = mesh.dataplanes.get(&proxy.key) else { return Vec::new() };

        let mut updates = Vec::new();
        for BoundOutbound { outbound, .. } in &state.outbounds {
            for (to, cluster) in outbound.clusters.iter().filter(|(_, cluster)| cluster.uses_eds())
            {
                higuma_meter::checkpoint();
                let Some(service) = mesh.service(&to.service) else { continue };

                let may_be_charged = state.needs_replan && !service.shares_subset(&to.tags);
                if !may_be_charged && outbound.can_reach(mesh, service) {
                    let endpoints =
                        cluster.endpoints(service, &service.subset(&to.tags), dataplane);
                    updates.push((ResourceType::Endpoints, envoy::endpoints(&endpoints)));
                }
            }
        }
        updates
    }

    /// Returns the resources that enforce the current permissions in the configuration with this `state`: its
    /// inbounds, and the clusters of denied external services. It evaluates no outbound policy.
    pub fn permissions(&self, proxy: &Proxy, state: &PlanState) -> Vec<ResourceUpdate> {
        let Some(mut plan) = plan::plan_permissions(self, proxy, state) else { return Vec::new() };
        let mut config = envoy::config(&plan, &[]);
        patch::apply(self, proxy, &mut plan, &mut config);

        let mut updates = Vec::new();
        for kind in ResourceType::ALL {
            for resource in std::mem::take(config.resources_mut(kind)) {
                updates.push((kind, resource));
            }
        }
        updates
    }

    /// Returns the names of the outbound listeners in `next`, by the namespace of their service or else by the service.
    /// It is empty if they do not fit into the configuration with this `state`.
    pub fn listeners_by_owner(
        &self,
        proxy: &Proxy,
        state: &PlanState,
        next: &ProxyConfig,
    ) -> BTreeMap<Arc<str>, Vec<Arc<str>>> {
        let mut by_owner = BTreeMap::<_, Vec<_>>::new();
        let Some(mesh) = self.mesh(proxy.key.mesh()) else { return by_owner };
        let whole = |state: &PlanState| state.whole.as_ref().map(Arc::as_ptr);
        if whole(state) != whole(&next.dependencies.state) {
            return by_owner;
        }

        for listener in
            next.listeners.iter().filter(|listener| listener.direction == plan::Direction::Outbound)
        {
            let Some(service) = &listener.service else { continue };
            let home = mesh.facts(service).and_then(|facts| facts.namespaces.iter().next());
            let owner = match home {
                Some((namespace, _)) if !namespace.is_empty() => {
                    format!("namespace {namespace}").into()
                }
                _ => service.clone(),
            };
            by_owner.entry(owner).or_default().push(listener.name().into());
        }
        by_owner
    }

    /// Returns whether `services`, and the policies of their meshes, are identical in `other`.
    pub fn services_unchanged(&self, services: &BTreeSet<ServiceKey>, other: &Self) -> bool {
        services.iter().all(|(mesh, service)| match (self.mesh(mesh), other.mesh(mesh)) {
            (Some(a), Some(b)) => {
                a.service(service).map(Arc::as_ptr) == b.service(service).map(Arc::as_ptr)
                    && a.policies.is_same(&b.policies)
                    && (!service.starts_with(&*lookup_key(None)) || a.catalog.is_same(&b.catalog))
            }
            (a, b) => a.is_none() && b.is_none(),
        })
    }
}
