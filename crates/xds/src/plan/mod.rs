//! Proxy plans: a protobuf-free description of a proxy's resources, which `envoy` encodes.
//!
//! ```text
//! other proxies ──mTLS, RBAC──► inbound:IP:PORT ──► application|IP:PORT|PROTOCOL
//! application ──► outbound:IP:PORT ──routes, weights──► service clusters ──mTLS──► instances, ingresses
//! ```
//!
//! The policy engine plans each inbound and outbound. This module binds those plans to addresses
//! and endpoints. Proxies for which the same policies select a destination share its plan.

mod cluster;
mod costs;
mod egress;
mod external;
mod inbound;
mod ingress;
mod inspect;
mod kubernetes;
mod logs;
mod metrics;
mod outbound;
mod passthrough;
mod resources;
mod trace;
mod transparent;
mod whole;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use higuma_model::spec::Dataplane;
use higuma_model::{Capability, Key, Kind};
use higuma_policy::plan::Tracing;
use higuma_policy::{Context, Note, PolicyName, Selection, Selector, Severity, Tags};

pub(crate) use cluster::{ClusterPlan, Discovery, HttpPool, HttpVersion, UpstreamTls};
pub(crate) use external::{PRIVATE_HEADERS, Server};
pub(crate) use inbound::InboundLayout;
pub(crate) use inspect::effective_bytes;
pub use inspect::{InboundInspection, Inspection, OutboundInspection};
pub(crate) use logs::log_size;
pub(crate) use outbound::{BoundOutbound, Discarded, Outbound};
pub(crate) use resources::{
    Address, AddressFilter, Authorization, Availability, Direction, EgressChain, FilterKind,
    FilterPlan, Handler, HostnamePlan, HttpPlan, InboundFallback, ListenerPlan, Refusal,
    RouteAccess, RouteTable, SniPattern, Unmatched, UnmeshedAccess, VipAction, VipMatch, VipRule,
    VipStage,
};
pub(crate) use whole::WholeProxy;

use crate::cache::{Shared, Slot, WeakSet};
use crate::dependencies::PlanState;
use crate::footprint::AccountTotal;
use crate::moves::PermittedServers;
use crate::proxy::{Impact, Problem, Proxy, ProxyKind};
use crate::world::{Endpoints, MeshWorld, Subset, Versions, World};
use costs::MemoryUsage;

/// Maximum number of a mesh's invalid policies that each of its proxies repeats as its own problems.
const MAX_POLICY_PROBLEMS: usize = 32;
/// Beyond this many problems, a plan keeps only the first of each resource.
const MAX_DETAILED_PROBLEMS: usize = 256;

/// With more subsets of its own, a sidecar is charged for their endpoints, and replanned when any change.
const UNCHARGED_SUBSETS: usize = 16;

/// The resources of a proxy of any type. It is empty if the proxy is unknown or has no address.
#[derive(Debug, Default)]
pub(crate) struct ProxyPlan {
    pub(crate) listeners: Vec<Shared<ListenerPlan>>,
    pub(crate) routes: Vec<Shared<RouteTable>>,
    pub(crate) filters: Vec<Shared<FilterPlan>>,
    /// Of several with one name, the last applies.
    pub(crate) clusters: Vec<Shared<ClusterPlan>>,
    pub(crate) endpoints: Vec<Arc<Endpoints>>,
    /// Those of the subsets that no route selects, of which each proxy has its own copy. Empty if they are
    /// too few to charge.
    pub(crate) private_endpoints: Vec<Arc<Endpoints>>,
    /// The host names that the agent resolves.
    pub(crate) hostnames: Vec<Shared<HostnamePlan>>,
    /// The meshes whose certificates the proxy needs. Envoy never requests an unused secret, so
    /// a configuration with one would never be acknowledged.
    pub(crate) identities: BTreeSet<Arc<str>>,
    /// The parts that were skipped, with the reasons.
    pub(crate) problems: Vec<Problem>,
    /// The policies that others replace here.
    pub(crate) overridden: Vec<Problem>,
    /// The inputs of the resources above, for tracking dependencies.
    pub(crate) outbounds: Vec<BoundOutbound>,
    pub(crate) discarded: Vec<Arc<Discarded>>,
    pub(crate) subsets: Vec<Arc<Subset>>,
    /// The services, or `*`, whose instances have their own listeners.
    pub(crate) direct_access: Vec<Arc<str>>,
    /// The lookups of the Dataplane's own references to resources.
    pub(crate) lookups: Vec<Arc<str>>,
    /// The settings of a whole sidecar.
    pub(crate) whole: Option<Arc<WholeProxy>>,
    pub(crate) inbounds: Vec<InboundLayout>,
    /// For patches, the tags of each inbound and outbound listener.
    pub(crate) listener_tags: Vec<(Address, Tags)>,
    /// The resources that have a problem with this impact.
    reported: BTreeSet<(Key, Impact)>,
    /// The addresses that an ingress or an egress does not forward to, because the traffic would come back.
    pub(crate) loop_addresses: Vec<Address>,
    /// Whether an ingress omits a route, because it does not fit or another service has its SNI.
    pub(crate) omits_routes: bool,
    /// Whether producer policies were skipped because of a quota.
    pub(crate) exceeds_quota: bool,
    /// The clusters of the external services that are omitted because Envoy has rejected them.
    pub(crate) rejected: BTreeSet<Arc<str>>,
    /// The external services of an egress.
    pub(crate) external_services: Vec<PermittedServers>,
    /// While one of those [moves](crate::moves), the earlier versions that this plan puts fully into effect.
    pub(crate) completed_versions: Option<Versions>,
    /// Whether an egress skips external services until Envoy has dropped deleted ones.
    pub(crate) awaits_removals: bool,
}

/// The plans that a zone's proxies share.
#[derive(Debug, Default)]
pub(crate) struct PlanCache {
    outbounds: WeakSet<Outbound>,
    discarded: WeakSet<Discarded>,
    whole: WeakSet<WholeProxy>,
    listeners: WeakSet<Slot<ListenerPlan>>,
    routes: WeakSet<Slot<RouteTable>>,
    filters: WeakSet<Slot<FilterPlan>>,
    clusters: WeakSet<Slot<ClusterPlan>>,
    hostnames: WeakSet<Slot<HostnamePlan>>,
    pub(crate) footprints: WeakSet<AccountTotal>,
}

impl ProxyPlan {
    pub(crate) fn report(&mut self, problem: Problem) {
        let is_first = self.reported.insert((problem.key.clone(), problem.impact));
        let has_room = self.problems.len() < MAX_DETAILED_PROBLEMS;
        if is_first || has_room && !self.problems.contains(&problem) {
            self.problems.push(problem);
        }
    }

    fn add_notes(&mut self, mesh: &str, notes: &[Note]) {
        for Note { policy, severity, message } in notes {
            let key = policy_key(mesh, policy);
            match severity {
                Severity::Skipped => self.report(Problem::skipped(&key, message)),
                Severity::Incomplete => self.report(Problem::new(&key, message)),
                Severity::Overridden => self.overridden.push(Problem::new(&key, message)),
            }
        }
    }
}

/// Returns the key under which this zone stores a policy of `mesh`.
pub(crate) fn policy_key(mesh: &str, policy: &PolicyName) -> Key {
    higuma_meter::checkpoint();
    let kind: Kind = policy.kind.parse().expect("invariant: every policy has a Kind");
    Key::new(kind, mesh, &policy.stored_name)
}

fn health_check_keys(mesh: &str, selection: &Selection) -> Vec<Key> {
    let keys = selection.policies().map(|policy| policy_key(mesh, policy.name()));
    keys.filter(|key| matches!(key.kind(), Kind::MeshHealthCheck | Kind::HealthCheck)).collect()
}

/// Returns a proxy's plan. Never fails: invalid policies are skipped.
pub(crate) fn plan(world: &World, proxy: &Proxy) -> ProxyPlan {
    match proxy.kind {
        ProxyKind::Sidecar => sidecar(world, proxy, |sidecar| {
            sidecar.add_transparent();
            if proxy.bind_outbounds {
                sidecar.add_vip_outbounds();
            }
        }),
        ProxyKind::Ingress => ingress::plan(world, proxy),
        ProxyKind::Egress => egress::plan(world, proxy),
    }
}

/// Like [`plan`], but assumes that the sidecar calls every service by its host name. Only a zone
/// knows whether it does, and at which addresses, so these outbounds get placeholder addresses.
pub(crate) fn plan_all_services(world: &World, proxy: &Proxy) -> ProxyPlan {
    sidecar(world, proxy, |sidecar| {
        sidecar.add_redirect_listeners();
        sidecar.add_assumed_outbounds(sidecar.mesh.services().map(|it| &it.name));
    })
}

/// Like [`plan`], but with placeholder addresses for the services that the sidecar calls by name.
pub(crate) fn plan_without_vips(world: &World, proxy: &Proxy) -> ProxyPlan {
    sidecar(world, proxy, |sidecar| {
        let all = sidecar.mesh.services().filter(|_| proxy.bind_outbounds).map(|it| &it.name);
        sidecar.add_transparent();
        sidecar.add_assumed_outbounds(all.chain(sidecar.mesh.reachable(&proxy.key)));
    })
}

/// Plans some of a sidecar's outbounds again, without their clusters and endpoints. Returns `None`
/// if it no longer exists.
pub(crate) fn replan<'a>(
    world: &World,
    proxy: &Proxy,
    outbounds: impl Iterator<Item = &'a BoundOutbound>,
) -> Option<ProxyPlan> {
    let (mesh, dataplane) = find(world, proxy).ok()?;
    let target = mesh.proxy(world.zone(), &proxy.key, dataplane);
    let policies = mesh.policies.outbound_selector(&target);
    let mut sidecar = Sidecar::new(world, proxy, (mesh, dataplane), (&target, policies));
    for bound in outbounds {
        let outbound = sidecar.outbound(&bound.outbound.plan.destination);
        let fallback = bound.listener.inbound_fallback.clone();
        sidecar.add_listener(bound.listener.address, outbound, fallback);
    }
    Some(sidecar.plan)
}

/// Plans only what enforces a sidecar's permissions, to fit into the configuration with this `state`. Returns
/// `None` if the sidecar no longer exists.
pub(crate) fn plan_permissions(
    world: &World,
    proxy: &Proxy,
    state: &PlanState,
) -> Option<ProxyPlan> {
    let (mesh, dataplane) = find(world, proxy).ok()?;
    let target = mesh.proxy(world.zone(), &proxy.key, dataplane);
    let policies = mesh.policies.inbound_selector(&target);

    let mut sidecar = Sidecar::new(world, proxy, (mesh, dataplane), (&target, policies));
    let Some(whole) = &state.whole else {
        // The configuration is from an earlier stream, so the session selects what the proxy has.
        let applications = sidecar.add_inbounds(|_| true);
        for destination in mesh.external_destinations() {
            sidecar.add_denied_cluster(&destination);
        }
        return Some(sidecar.finish(!applications.is_empty()));
    };
    sidecar.whole = whole.clone();
    sidecar.tracing = sidecar.bind_tracing(&target);

    let applications = sidecar.add_inbounds(|layout| state.inbounds.contains(layout));
    for bound in state.outbounds.iter().filter(|bound| !bound.listener.external_servers.is_empty())
    {
        for (destination, cluster) in &bound.outbound.clusters {
            if !cluster.uses_eds() {
                sidecar.add_denied_cluster(destination);
            }
        }
    }
    Some(sidecar.finish(!applications.is_empty()))
}

/// Context for planning a sidecar's inbounds and outbounds.
struct Sidecar<'a> {
    proxy: &'a Proxy,
    world: &'a World,
    mesh: &'a MeshWorld,
    mesh_name: Arc<str>,
    dataplane: &'a Dataplane,
    policies: Selector<'a>,
    whole: Arc<WholeProxy>,
    /// The proxy's tags for its requests, if a policy of the mesh depends on them.
    tags_header: Option<Arc<str>>,
    tracing: Option<Arc<Tracing>>,
    /// Addresses that have a listener.
    bound_addresses: HashSet<Address>,
    memory_usage: MemoryUsage<'a>,
    /// The size of the access logs of all listeners so far.
    log_bytes: usize,
    plan: ProxyPlan,
}

/// Looks up a sidecar's mesh and Dataplane.
fn find<'a>(world: &'a World, proxy: &Proxy) -> Result<(&'a MeshWorld, &'a Dataplane), Problem> {
    let name = proxy.key.mesh();
    let found = world.mesh(name).and_then(|mesh| Some((mesh, &**mesh.dataplanes.get(&proxy.key)?)));
    let message = match found {
        Some(found) if found.0.spec.is_some() => return Ok(found),
        Some(_) => format!("mesh {name:?} not found: nothing to configure"),
        None => format!("Dataplane not found in zone {}: nothing to configure", world.zone()),
    };
    Err(Problem::new(&proxy.key, message))
}

fn sidecar(world: &World, proxy: &Proxy, add_implicit: impl FnOnce(&mut Sidecar<'_>)) -> ProxyPlan {
    let mut problems = world.problems_for(&proxy.key).to_vec();
    let (mesh, dataplane) = match find(world, proxy) {
        Ok(found) => found,
        Err(problem) => {
            problems.extend(world.problems_for(&Key::mesh_resource(proxy.key.mesh())).to_vec());
            problems.push(problem);
            return ProxyPlan { problems, ..ProxyPlan::default() };
        }
    };
    problems.extend(world.policy_problems(proxy.key.mesh()).take(MAX_POLICY_PROBLEMS).cloned());
    let target = mesh.proxy(world.zone(), &proxy.key, dataplane);
    let mut sidecar =
        Sidecar::new(world, proxy, (mesh, dataplane), (&target, mesh.policies.selector(&target)));
    sidecar.plan.problems.splice(..0, problems);
    let identity = mesh.spiffe_id(proxy.key.mesh(), &target);
    identity.and_then(Result::err).into_iter().for_each(|message| sidecar.report(message));
    sidecar.check_egress();
    sidecar.check_constraints();
    sidecar.report_refused_policies(&target);
    sidecar.report_unwritable_logs(&target);
    let applications = sidecar.add_inbounds(|_| true);
    sidecar.check_kubernetes_services();
    sidecar.add_declared_outbounds();
    add_implicit(&mut sidecar);
    sidecar.add_metrics(target.inbounds.len().saturating_sub(1));
    sidecar.add_probes(&applications);
    sidecar.finish(!applications.is_empty())
}

/// The reason an inbound or outbound gets no listener.
#[derive(Debug, thiserror::Error)]
enum SkipReason {
    #[error("invalid address {0:?}: expected an IP address; skipped")]
    InvalidAddress(String),
    #[error("invalid bind address {0:?}: expected an IP address; skipped")]
    InvalidBindAddress(String),
    #[error("missing tag {}; skipped", higuma_policy::SERVICE_TAG)]
    NoService,
    #[error("{0} does not exist; skipped")]
    NoBackend(String),
    #[error("a newer `higuma dp` is required; skipped")]
    MetricsUnsupported,
    #[error("address already in use by another listener; skipped")]
    AddressInUse,
    #[error("the application and the listener have the same address; skipped")]
    SelfLoop,
}

impl<'a> Sidecar<'a> {
    fn new(
        world: &'a World,
        proxy: &'a Proxy,
        (mesh, dataplane): (&'a MeshWorld, &'a Dataplane),
        (target, policies): (&higuma_policy::Proxy<'_>, Selector<'a>),
    ) -> Self {
        let (mesh_name, bound_addresses, plan) =
            (proxy.key.mesh().into(), HashSet::new(), ProxyPlan::default());
        let whole = WholeProxy::shared(world, mesh, target);
        let tags_header = mesh.policies.needs_tags_header().then(|| whole::tags_header(target));
        let mut sidecar = Self {
            proxy,
            world,
            mesh,
            mesh_name,
            dataplane,
            policies,
            whole,
            tags_header,
            tracing: None,
            bound_addresses,
            memory_usage: MemoryUsage::new(world.quotas(), proxy.reduction.as_ref()),
            log_bytes: 0,
            plan,
        };
        sidecar.plan.add_notes(proxy.key.mesh(), &sidecar.whole.notes);
        sidecar.tracing = sidecar.bind_tracing(target);
        sidecar
    }

    fn context(&self) -> Context<'a> {
        Context { mesh: &self.mesh.context, services: self.mesh }
    }

    fn report(&mut self, message: String) {
        self.plan.problems.push(Problem::new(&self.proxy.key, message));
    }

    /// Reports a proxy that joined before its mesh excluded it. As in Kuma, it is not evicted.
    fn check_constraints(&mut self) {
        let constraints = self.mesh.spec.as_ref().and_then(|mesh| mesh.constraints.as_ref());
        if constraints.is_some_and(|constraints| constraints.violation(self.dataplane).is_some()) {
            let message = format!(
                "its constraints exclude proxy {}, which joined earlier and still runs: stop it",
                self.proxy.key.name()
            );
            self.plan.report(Problem::skipped(&Key::mesh_resource(&self.mesh_name), message));
        }
    }

    /// Reports the policies that need a capability which the proxy's host refuses.
    fn report_refused_policies(&mut self, target: &higuma_policy::Proxy<'_>) {
        for capability in [Capability::Files, Capability::Code] {
            if self.proxy.host.allows(capability) {
                continue;
            }

            let message = format!(
                "skipped where it {}, which the host refuses: its operator can add {capability} \
                 to the proxy's --capabilities",
                capability.effect()
            );
            for policy in self.mesh.policies.values() {
                if policy.capabilities().contains(capability) && policy.selects(target) {
                    let key = policy_key(&self.mesh_name, policy.name());
                    self.plan.report(Problem::skipped(&key, &message));
                }
            }
        }
    }

    /// Reserves an address for a listener.
    fn bind(&mut self, address: Address) -> Result<(), SkipReason> {
        self.bound_addresses.insert(address).then_some(()).ok_or(SkipReason::AddressInUse)
    }

    fn finish(mut self, has_inbounds: bool) -> ProxyPlan {
        self.plan.skip_unwritable_health_logs(self.world, self.proxy);
        let (mtls, plan) = (&self.mesh.mtls, &mut self.plan);
        let needs_identity = mtls.sends_tls && has_inbounds
            || plan.clusters.iter().any(|cluster| cluster.tls.is_some())
            || mtls.sends_tls && plan.outbounds.iter().any(|it| !it.outbound.is_direct())
            || plan.listeners.iter().any(|listener| listener.mtls.is_some());
        if plan.private_endpoints.len() <= UNCHARGED_SUBSETS {
            plan.private_endpoints.clear();
        }
        plan.whole = Some(self.whole);
        plan.identities.extend(needs_identity.then_some(self.mesh_name));
        // Outbounds share the cluster of a destination, so one that chose an algorithm decides.
        plan.clusters.sort_by_key(|cluster| cluster.balancer != Default::default());
        self.plan
    }
}

#[cfg(test)]
mod tests;
