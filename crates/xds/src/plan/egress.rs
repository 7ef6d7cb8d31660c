//! Traffic that leaves this zone.
//!
//! ```text
//! sidecar ──mTLS──► egress ──the same TLS, routed by SNI──► ingress of another zone
//!                     └──permissions, then plaintext or new TLS──► external server
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use higuma_meter::Steps;
use higuma_model::hostname::MAX_FILTERED_ADDRESSES;
use higuma_model::spec::Tags;
use higuma_model::{Key, Kind, Metric, QuotaScope, fair_order, quota_remedy};
use higuma_policy::kinds::MESH_LOAD_BALANCING_STRATEGY;
use higuma_policy::plan::{
    Access, ClusterSettings, HealthCheck, RoutePlan, TlsParams, UNDELIVERED_HEADER,
};
use higuma_policy::services::{Origination, Pem};
use higuma_policy::{
    Context, Labels, Policy, PolicyRole, Protocol, Report, Selection, Selector, Severity,
    subset_tags,
};

use super::costs::CLUSTER_BYTES;
use super::inbound::{route_to, routes};
use super::ingress::ROUTE_BYTES;
use super::{
    Address, Authorization, Availability, ClusterPlan, Direction, Discovery, EgressChain,
    FilterKind, FilterPlan, Handler, HttpPlan, ListenerPlan, PRIVATE_HEADERS, ProxyPlan,
    RouteAccess, RouteTable, SniPattern, WholeProxy, health_check_keys, policy_key,
};
use crate::cache::Shared;
use crate::moves::PermittedServers;
use crate::names::ZonalSni;
use crate::proxy::{Identity, Problem, Proxy};
use crate::world::{
    Endpoints, Fallback, MeshWorld, Preference, RouteBudget, Service, SniRoute, Takeover, World,
};
use crate::{envoy, names};

/// Estimates of Envoy's memory for a server, for its TLS context with a host's CAs, and for a matcher
/// of a permission.
const SERVER_BYTES: u64 = 6 << 10;
const TLS_CONTEXT_BYTES: u64 = 280 << 10;
const MATCHER_BYTES: u64 = 1 << 10;
/// The matchers that a regular expression counts as, with the states that RE2 caches for it.
const REGEX_MATCHERS: usize = 16;

/// What one health check per second is charged as. Envoy runs those of all meshes on one thread.
const HEALTH_CHECK_BYTES: u64 = 256 << 10;
const OUTLIER_SWEEP_BYTES: u64 = 1 << 10;
/// What the connection of a health check is charged as, including its buffer.
const CHECK_CONNECTION_BYTES: u64 = 128 << 10;
/// The same with TLS. Envoy parses a server's certificates before it verifies them, which can take 1.7 MB.
const TLS_CHECK_CONNECTION_BYTES: u64 = 2 << 20;
/// Each address of a DNS name, of which a proxy uses up to [`MAX_FILTERED_ADDRESSES`].
const ADDRESS_BYTES: u64 = 2 << 10;

/// What each byte of a cluster with a health check is charged as. By default, a mesh's fit in one response,
/// so the other meshes wait for only one round of checks.
const CHECKED_CLUSTER_WEIGHT: u64 = 512;

/// What each merged value of a `to` item is charged as, and each byte of other policies and of certificates.
const STEP_BYTES: u64 = 1 << 10;
const EXPANSION: u64 = 8;

/// What each byte that a mesh adds to the listener is charged as. Envoy reads all of it at each change.
const LISTENER_WEIGHT: u64 = 64;
/// The filter chains of all meshes: half of the agent's largest message.
pub(super) const MAX_LISTENER_BYTES: u64 = 32 << 20;

/// The matchers of one mesh that are checked at handshakes. Envoy takes up to two seconds to compile that many.
const MAX_HANDSHAKE_MATCHERS: usize = 8192;

/// About half a second, for which all other meshes wait.
const SELECTION_STEPS: Steps = Steps(16 << 20);
/// Matching an item of 64 bytes with a service takes about 16 steps.
const BYTES_PER_STEP: usize = 4;

/// The outbound policies that configure an egress.
const CLUSTER_POLICIES: [Kind; 7] = [
    Kind::MeshLoadBalancingStrategy,
    Kind::MeshHealthCheck,
    Kind::MeshCircuitBreaker,
    Kind::MeshTimeout,
    Kind::HealthCheck,
    Kind::CircuitBreaker,
    Kind::Timeout,
];

/// The remaining work for selecting the outbound policies of one mesh. Producers cannot use up all of it.
struct SelectionSteps {
    with_producers: Steps,
    without_producers: Steps,
}

impl SelectionSteps {
    /// Selects the outbound policies of a service, as far as the steps allow.
    fn select(
        &mut self,
        mesh: &MeshWorld,
        service: &Service,
        policies: &Selector<'_>,
    ) -> Selection {
        // This also charges for evaluating the result.
        let is_external = !service.facts.externals.is_empty();
        let charged = |selection: Selection| {
            let selection = selection.without(|policy| {
                !is_external && policy.name().kind != MESH_LOAD_BALANCING_STRATEGY.name
            });
            let producers =
                selection.policies().filter(|policy| policy.role() == PolicyRole::Producer);
            higuma_meter::charge(producers.count().pow(2) + selection.bytes() / BYTES_PER_STEP);
            selection
        };
        if let Some(selection) =
            self.with_producers.run(|| charged(policies.outbound(&service.name, mesh)))
        {
            return selection;
        }

        let select = || charged(policies.outbound_except(&service.name, mesh, |_| true));
        self.without_producers.run(select).unwrap_or_default()
    }

    /// Returns whether `policy` was omitted from any selection that it might belong to.
    fn may_have_skipped(&self, policy: &Policy) -> bool {
        let steps = match policy.role() {
            PolicyRole::Producer => &self.with_producers,
            PolicyRole::System => &self.without_producers,
            _ => return false,
        };
        *steps == Steps(0) && CLUSTER_POLICIES.iter().any(|kind| kind.name() == policy.name().kind)
    }
}

/// What the outbound policies say about an external service.
struct OutboundSettings {
    cluster: ClusterSettings,
    /// What each of its clusters is charged for them.
    bytes: u64,
    health_checks: Vec<Key>,
}

/// The resources of one subset of an external service. Envoy confirms a configuration only if it has all or none.
struct External {
    key: Key,
    cluster: Shared<ClusterPlan>,
    chain: EgressChain,
    chain_bytes: u64,
}

/// What one mesh can have of routes to other zones. They must not displace its external services, so they have the same
/// quota again.
struct RemoteShare<'a> {
    budget: RouteBudget,
    omitted: BTreeSet<&'a str>,
}

/// What one mesh adds to the listener.
#[derive(Default)]
struct ListenerShare {
    bytes: u64,
    /// With the CAs of each chain, but without the previous permissions of moving services, which must not displace a service.
    charged_bytes: u64,
    handshake_matchers: usize,
    /// The most important first.
    chains: Vec<ChainSize>,
}

struct ChainSize {
    sni: Arc<str>,
    bytes: u64,
}

/// The estimated memory of the external clusters in Envoy, including deleted ones that are still draining.
#[derive(Default)]
struct LoadedBytes {
    by_cluster: BTreeMap<Arc<str>, u64>,
    /// With what the plan has added so far.
    by_mesh: BTreeMap<Arc<str>, u64>,
}

impl LoadedBytes {
    fn of(proxy: &Proxy) -> Self {
        let mut loaded = Self::default();
        for PermittedServers { cluster, access, .. } in proxy.moves.loaded() {
            let Some(mesh) = &cluster.mesh else { continue };
            let bytes = external_bytes(cluster, access);
            loaded.by_cluster.insert(cluster.name.clone(), bytes);
            *loaded.by_mesh.entry(mesh.clone()).or_default() += bytes;
        }
        loaded
    }

    /// Sets the size of a cluster, and returns whether its mesh has room for that. One that Envoy already has can use
    /// twice the `limit`, so that it is not displaced by clusters that other owners' routes add and remove.
    fn try_resize(&mut self, mesh: &Arc<str>, cluster: &str, bytes: u64, limit: u64) -> bool {
        let previous = self.by_cluster.get(cluster).copied();
        let growth = bytes.saturating_sub(previous.unwrap_or(0));
        let limit = if previous.is_some() { limit.saturating_mul(2) } else { limit };

        let used = self.by_mesh.entry(mesh.clone()).or_default();
        if growth > 0 && *used + growth > limit {
            return false;
        }
        *used += growth;
        true
    }
}

/// The state of an egress's plan while the meshes are added.
struct Egress<'a> {
    world: &'a World,
    proxy: &'a Proxy,
    plan: ProxyPlan,
    /// Both by SNI.
    passthrough: BTreeMap<Arc<str>, Option<Fallback>>,
    externals: BTreeMap<Arc<str>, External>,
    /// The original spelling of each chain's SNI. Envoy ignores case.
    spellings: BTreeMap<Arc<str>, Spelling>,
    /// The memory that the external services of each mesh take so far.
    bytes_by_mesh: BTreeMap<Arc<str>, u64>,
    /// The same for their health checks, which must not displace a service.
    check_bytes_by_mesh: BTreeMap<Arc<str>, u64>,
    loaded: LoadedBytes,
    listener_shares: BTreeMap<Arc<str>, ListenerShare>,
}

/// Plans a zone egress. It serves every mesh with mTLS, so that a mesh can start or stop using it at once.
pub(super) fn plan(world: &World, proxy: &Proxy) -> ProxyPlan {
    let problems = world.problems_for(&proxy.key).to_vec();
    let mut loop_addresses = world.ingress_addresses();
    loop_addresses.extend(world.egresses().iter().map(|egress| egress.address));
    let plan = ProxyPlan { problems, loop_addresses, ..ProxyPlan::default() };
    let Some(own) = world.egresses().iter().find(|egress| egress.key == proxy.key) else {
        return plan;
    };
    let mut egress = Egress {
        world,
        proxy,
        plan,
        passthrough: BTreeMap::new(),
        externals: BTreeMap::new(),
        spellings: BTreeMap::new(),
        bytes_by_mesh: BTreeMap::new(),
        check_bytes_by_mesh: BTreeMap::new(),
        loaded: LoadedBytes::of(proxy),
        listener_shares: BTreeMap::new(),
    };
    for (name, mesh) in world.meshes().filter(|(_, mesh)| mesh.mtls.takes_tls) {
        // Only policies for the whole mesh select a proxy without a name, labels or inbounds.
        let (labels, zone) = (Labels::new(), world.zone());
        let target = higuma_policy::Proxy {
            name: "",
            zone,
            labels: &labels,
            is_gateway: false,
            inbounds: Vec::new(),
        };
        let (policies, whole) =
            (mesh.policies.outbound_selector(&target), WholeProxy::shared(world, mesh, &target));

        let shared_snis = shared_snis(mesh);
        let mut externals = Vec::new();
        let RemoteShare { mut budget, omitted } = egress.share_remote_routes(name, mesh);
        let mut steps =
            SelectionSteps { with_producers: SELECTION_STEPS, without_producers: SELECTION_STEPS };
        let mut services = Vec::from_iter(mesh.services().filter(|service| service.leaves_zone()));
        services.sort_by_cached_key(|service| world.has_lost_host_name(name, &service.name));
        for service in services {
            let selection = steps.select(mesh, service, &policies);
            if !omitted.contains(&*service.name) {
                egress.add_remote(mesh, service, &selection, &shared_snis, &mut budget);
            }
            if service.facts.externals.is_empty() {
                continue;
            }

            let cx = Context { mesh: &mesh.context, services: mesh };
            let outbound = OutboundSettings {
                cluster: selection.cluster(&service.name, cx),
                bytes: selection.outbound_steps(&service.name, cx) as u64 * STEP_BYTES,
                health_checks: health_check_keys(name, &selection),
            };
            externals.push((service, outbound));
        }

        // Any owner's route can select a subset, so those get only what the services leave of the mesh's quota.
        let tls = whole.settings.tls.as_ref();
        for (service, outbound) in &externals {
            for tags in own_subsets(service) {
                egress.add_external(mesh, (service, &tags), outbound, tls);
            }
        }
        for (service, outbound) in &externals {
            let own = own_subsets(service);
            for tags in service.subset_tags().filter(|tags| !own.contains(tags)) {
                egress.add_external(mesh, (service, tags), outbound, tls);
            }
        }

        egress.report_skipped(name, mesh, &steps);
        if budget.is_exhausted() {
            let message = format!(
                "other zones have too many subsets, so the egress may send a call to a zone that \
                 lacks its subset: use fewer tags, or else {}",
                quota_remedy(QuotaScope::Mesh, name, Metric::ProxyMemory)
            );
            egress.plan.report(Problem::new(&Key::mesh_resource(name), message));
        }
    }
    egress.trim_listener();
    egress.into_plan(own.address)
}

/// An SNI in its original case, and the external service that has it.
struct Spelling {
    text: String,
    server: Key,
}

impl External {
    /// Allows only the callers that have the `previous` access as well.
    fn restrict_to(&mut self, previous: Vec<Arc<Access>>) {
        self.chain.mtls.previous_access = previous;
        let authorization = self.chain.mtls.clone();
        let routes = RouteTable::clone(&self.chain.routes);
        self.chain.routes = Shared::new(RouteTable {
            access: RouteAccess::Restricted(authorization.clone()),
            ..routes
        });
        if let Handler::Tcp { rbac, proxy, .. } = &mut self.chain.handler {
            *rbac = authorization.tcp_filters(&proxy.name, &proxy.stat_prefix);
        }
        self.chain_bytes = envoy::egress_chain_size(&self.chain) as u64;
    }
}

impl Egress<'_> {
    fn into_plan(self, address: Address) -> ProxyPlan {
        let Self { world, proxy, mut plan, passthrough, externals, .. } = self;
        let mut chains = Vec::new();
        for External { cluster, chain, .. } in externals.into_values() {
            let is_restricted = !chain.mtls.previous_access.is_empty();
            if is_restricted {
                plan.completed_versions = Some(proxy.moves.acked_versions());
            }
            let access = chain.mtls.access.clone();
            plan.external_services.push(PermittedServers {
                cluster: cluster.clone(),
                access,
                is_restricted,
            });
            plan.clusters.push(cluster);
            if matches!(chain.handler, Handler::Http(_)) {
                plan.routes.push(chain.routes.clone());
            }
            plan.identities.insert(chain.mtls.mesh.clone());
            chains.push(chain);
        }

        let handler = Handler::Sni(passthrough.into_iter().collect(), chains);
        plan.listeners.push(Shared::new(ListenerPlan::new(
            proxy,
            Direction::Inbound,
            address,
            handler,
        )));
        plan.skip_unwritable_health_logs(world, proxy);
        plan
    }

    /// Charges a chain to its mesh, and returns its size in bytes. Reports `resource` if it does not fit.
    fn charge_chain(
        &mut self,
        mesh: &MeshWorld,
        resource: &Key,
        chain: &EgressChain,
    ) -> Option<u64> {
        // Envoy loads the CAs again for each chain.
        let ca_bytes = mesh.additional_ca_bytes().min(Identity::MAX_EGRESS_PEM_BYTES) as u64;
        let mesh = &chain.mtls.mesh;
        let limit = self.limit(mesh) / LISTENER_WEIGHT;
        let bytes = envoy::egress_chain_size(chain) as u64;
        let share = self.listener_shares.entry(mesh.clone()).or_default();
        if share.charged_bytes + bytes + ca_bytes <= limit {
            share.charged_bytes += bytes + ca_bytes;
            return Some(bytes);
        }

        let message = format!(
            "is skipped at the egress, where mesh {mesh} would take more than {limit} bytes of the listener: use \
             smaller permissions for TCP services and fewer MeshTrusts, or else {}",
            quota_remedy(QuotaScope::Mesh, mesh, Metric::ProxyMemory)
        );
        self.plan.report(Problem::skipped(resource, message));
        None
    }

    /// Removes chains of the largest meshes until the listener fits.
    fn trim_listener(&mut self) {
        let mut total: u64 = self.listener_shares.values().map(|share| share.bytes).sum();
        while total > MAX_LISTENER_BYTES
            && let Some(largest) = self.listener_shares.values_mut().max_by_key(|share| share.bytes)
            && let Some(chain) = largest.chains.pop()
        {
            largest.bytes -= chain.bytes;
            total -= chain.bytes;
            let Some(external) = self.externals.remove(&chain.sni) else { continue };
            let message = format!(
                "is skipped at the egress, whose listener would exceed {MAX_LISTENER_BYTES} bytes, because no mesh \
                 takes more of it: use smaller permissions for TCP services and fewer MeshTrusts"
            );
            self.plan.report(Problem::skipped(&external.key, message));
        }
    }

    fn report_skipped(&mut self, name: &str, mesh: &MeshWorld, steps: &SelectionSteps) {
        let message =
            "may not apply at the egress, because its mesh has too many outbound policies";
        for policy in mesh.policies.values().filter(|policy| steps.may_have_skipped(policy)) {
            self.plan.report(Problem::skipped(&policy_key(name, policy.name()), message));
        }
    }

    /// Divides a mesh's quota among the routes to other zones. Whole services come first, and their owners take turns.
    fn share_remote_routes<'m>(&mut self, name: &str, mesh: &'m MeshWorld) -> RemoteShare<'m> {
        let limit = self.limit(name);
        let max_routes = usize::try_from(limit / ROUTE_BYTES).unwrap_or(usize::MAX);
        let remote = mesh.services().filter(|service| service.facts.is_remote);
        let services = Vec::from_iter(remote.map(|service| &*service.name));
        let budget = RouteBudget::new(max_routes.saturating_sub(services.len()));
        if services.len() <= max_routes {
            return RemoteShare { budget, omitted: BTreeSet::new() };
        }

        let world = self.world;
        let services = fair_order(services, 1, |service| (world.owner_of(name, service), 1));
        let omitted = &services[max_routes..];
        let message = format!(
            "the egress omits {} services of other zones, such as {}, because they would take more than {limit} \
             bytes there: give those zones fewer services, or else {}",
            omitted.len(),
            omitted[0],
            quota_remedy(QuotaScope::Mesh, name, Metric::ProxyMemory)
        );
        self.plan.report(Problem::skipped(&Key::mesh_resource(name), message));
        RemoteShare { budget, omitted: omitted.iter().copied().collect() }
    }

    /// Returns whether an earlier service has the same SNI. Envoy ignores case.
    fn has_taken_sni(&self, service: &Service) -> bool {
        let sni = names::sni(&service.settings.mesh, &service.name, &Tags::new());
        let is_remote_tag = service.is_tag() && service.facts.is_remote;
        is_remote_tag && self.passthrough.contains_key(&*sni.to_ascii_lowercase())
    }

    fn add_remote(
        &mut self,
        mesh: &MeshWorld,
        service: &Service,
        selection: &Selection,
        shared_snis: &BTreeSet<String>,
        budget: &mut RouteBudget,
    ) {
        if self.has_taken_sni(service) {
            let message = format!(
                "service {:?} of other zones gets no traffic through the egress: its name differs from another only in case",
                service.name
            );
            self.plan.report(Problem::new(&Key::mesh_resource(&service.settings.mesh), message));
            return;
        }

        let cx = Context { mesh: &mesh.context, services: mesh };
        let strategies =
            selection.without(|policy| policy.name().kind != MESH_LOAD_BALANCING_STRATEGY.name);
        let locality = strategies.cluster(&service.name, cx).locality;
        let preference = locality.map(|locality| Preference { locality, values: Vec::new() });
        for route in service.egress_routes(preference, budget).iter() {
            let mut endpoints = route.endpoints.without(&self.plan.loop_addresses);
            if let Some(zone) = service.remote_zone()
                && shared_snis.contains(&*route.sni)
            {
                let name = ZonalSni { sni: &route.sni, zone }.cluster();
                endpoints = Arc::new(endpoints.copy(name.into()));
            }

            let name = &endpoints.name;
            if route.sni.len() > names::MAX_SNI_BYTES || self.passthrough.contains_key(name) {
                continue;
            }
            self.passthrough.insert(name.clone(), route.fallback.clone());
            self.add_passthrough_cluster(service, route, endpoints);
        }
    }

    fn add_passthrough_cluster(
        &mut self,
        service: &Service,
        route: &SniRoute,
        endpoints: Arc<Endpoints>,
    ) {
        let cluster = ClusterPlan {
            mesh: Some(service.settings.mesh.clone()),
            ..ClusterPlan::passthrough(&endpoints.name, &route.name).with_share_of(self.proxy)
        };
        self.plan.clusters.push(self.world.cache().clusters.intern(&cluster));
        self.plan.endpoints.push(endpoints);
    }

    /// Returns the SNI of a new chain. Two that differ only in case get none, because their traffic
    /// cannot be told apart.
    fn claim(&mut self, spelling: String, server: &Key) -> Option<Arc<str>> {
        let sni = Arc::<str>::from(spelling.to_ascii_lowercase());
        let Some(other) = self.spellings.get(&sni) else {
            self.spellings.insert(sni.clone(), Spelling { text: spelling, server: server.clone() });
            return Some(sni);
        };
        if other.text != spelling {
            let message =
                format!("gets no traffic: {spelling} and {} differ only in case", other.text);
            self.plan.report(Problem::skipped(server, &message));
            self.plan.report(Problem::skipped(&other.server, message));
            self.externals.remove(&sni);
        }
        None
    }

    fn limit(&self, mesh: &str) -> u64 {
        self.world.quotas().limit(QuotaScope::Mesh, mesh, Metric::ProxyMemory).unwrap_or(u64::MAX)
    }

    /// Returns the cluster, without its health check if that does not fit. The check comes from `policies`.
    fn charge_health_check(
        &mut self,
        mesh: &Arc<str>,
        cluster: ClusterPlan,
        policies: &[Key],
    ) -> Shared<ClusterPlan> {
        let checked = self.world.cache().clusters.intern(&cluster);
        let Some(check) = &cluster.health_check else { return checked };

        let rate_bytes = per_second(HEALTH_CHECK_BYTES, check.interval.min(check.idle_interval));
        let mut address_bytes = check.probe.weight() * rate_bytes.max(CHECK_CONNECTION_BYTES);
        if has_tls_server(&cluster) {
            address_bytes = address_bytes.max(TLS_CHECK_CONNECTION_BYTES);
        }
        let bytes = address_count(&cluster) * address_bytes
            + envoy::cluster(&checked).size() as u64 * CHECKED_CLUSTER_WEIGHT;
        let limit = self.limit(mesh);
        let used = self.check_bytes_by_mesh.entry(mesh.clone()).or_default();
        if *used + bytes <= limit {
            *used += bytes;
            return checked;
        }

        let message = format!(
            "is skipped for some external services at the egress, where the health checks of mesh {mesh} \
             would take more than {limit} bytes: check fewer endpoints, or else {}",
            quota_remedy(QuotaScope::Mesh, mesh, Metric::ProxyMemory)
        );
        for policy in policies {
            self.plan.report(Problem::skipped(policy, &message));
        }
        self.world.cache().clusters.intern(&ClusterPlan { health_check: None, ..cluster })
    }

    /// Adds `bytes` to the memory of a mesh. Returns false, and reports `resource`, if they do not fit.
    fn charge(&mut self, mesh: &Arc<str>, resource: &Key, bytes: u64) -> bool {
        let limit = self.limit(mesh);
        let used = self.bytes_by_mesh.entry(mesh.clone()).or_default();
        if *used + bytes <= limit {
            *used += bytes;
            return true;
        }

        let message = format!(
            "is skipped at the egress, where mesh {mesh} would take more than {limit} bytes: use \
             fewer endpoints, or smaller policies and hash tables, or else {}",
            quota_remedy(QuotaScope::Mesh, mesh, Metric::ProxyMemory)
        );
        self.plan.report(Problem::skipped(resource, message));
        false
    }

    /// Returns false, and reports `resource`, if a cluster of `bytes` must wait until Envoy has dropped others.
    fn load(&mut self, mesh: &Arc<str>, resource: &Key, cluster: &str, bytes: u64) -> bool {
        let limit = self.limit(mesh);
        if self.loaded.try_resize(mesh, cluster, bytes, limit) {
            return true;
        }

        let message = format!(
            "is skipped at the egress until the deleted external services of mesh {mesh} have drained, because \
             together they would take more than {limit} bytes: wait, or else {}",
            quota_remedy(QuotaScope::Mesh, mesh, Metric::ProxyMemory)
        );
        self.plan.report(Problem::skipped(resource, message));
        self.plan.awaits_removals = true;
        false
    }

    /// Leaves a TCP service to the RBAC filter alone, if its mesh has too many checks at handshakes.
    fn limit_handshake_check(&mut self, mtls: &mut Authorization, service: &Key) {
        let share = self.listener_shares.entry(mtls.mesh.clone()).or_default();
        let total = share.handshake_matchers + permission_matchers(&mtls.access);
        if total <= MAX_HANDSHAKE_MATCHERS {
            share.handshake_matchers = total;
            return;
        }

        mtls.exceeds_handshake_limit = true;
        let message = format!(
            "denied callers are connected to it until their first byte, because the permissions of the mesh's TCP \
             services name more than {MAX_HANDSHAKE_MATCHERS} tags at the egress"
        );
        self.plan.report(Problem::new(service, message));
    }

    /// Makes a health check safe for the other meshes, which wait for its first result.
    fn limit_health_check(&mut self, settings: &mut ClusterSettings, service: &Key) {
        let Some(check) = &mut settings.health_check else { return };
        // A server that answers without reading would make the requests pile up.
        Arc::make_mut(check).reuses_connection = false;

        let timeout = check.timeout.min(HealthCheck::MAX_SHARED_TIMEOUT);
        let initial_jitter = check.initial_jitter.min(Some(HealthCheck::MAX_SHARED_INITIAL_JITTER));
        if timeout == check.timeout && initial_jitter == check.initial_jitter {
            return;
        }

        *check = Arc::new(HealthCheck { timeout, initial_jitter, ..HealthCheck::clone(check) });
        let message = format!(
            "an egress limits its health check to a timeout of {:?} and an initialJitter of {:?}",
            HealthCheck::MAX_SHARED_TIMEOUT,
            HealthCheck::MAX_SHARED_INITIAL_JITTER
        );
        self.plan.report(Problem::new(service, message));
    }

    /// Passes a subset that has left its external servers to its instances in this zone, unless it has a route to
    /// other zones. That serves the sidecars that have yet to get or to check those instances.
    fn add_local_route(&mut self, service: &Service, tags: &Tags) {
        let sni = names::sni(&service.settings.mesh, &service.name, tags).to_ascii_lowercase();
        let routes = service.sni_routes();
        let Ok(position) = routes.binary_search_by(|route| (*route.sni).cmp(&sni)) else { return };

        let route = &routes[position];
        if sni.len() <= names::MAX_SNI_BYTES && !self.passthrough.contains_key(&route.sni) {
            self.passthrough.insert(route.sni.clone(), None);
            self.add_passthrough_cluster(
                service,
                route,
                route.endpoints.without(&self.plan.loop_addresses),
            );
        }
    }

    /// Adds the filter chain for a subset's servers. The egress acts as their sidecar.
    fn add_external(
        &mut self,
        mesh: &MeshWorld,
        (service, tags): (&Service, &Tags),
        outbound: &OutboundSettings,
        tls: Option<&Arc<TlsParams>>,
    ) {
        let (mut servers, problems) = service.facts.servers(tags);
        servers.retain(|server| !server.is_elsewhere(self.world.zone()));
        let mesh_name = &service.settings.mesh;
        let Some(first) = servers.first() else { return };

        let locality = outbound.cluster.locality.as_deref();
        let takeover = service.takeover(tags, locality);
        for problem in servers.iter().filter_map(|server| takeover.problem(server)) {
            self.plan.report(problem);
        }
        let is_replaced = takeover == Takeover::Complete;
        if is_replaced {
            self.add_local_route(service, tags);
        }

        let Some(sni) = self.claim(names::sni(mesh_name, &service.name, tags), &first.key) else {
            return;
        };

        // The inbound policies are charged before they are evaluated, because all meshes wait for this plan.
        let cx = Context { mesh: &mesh.context, services: mesh };
        let policy_bytes = outbound.bytes + first.selection.bytes() as u64 * EXPANSION;
        if !self.charge(mesh_name, &first.key, policy_bytes) {
            return;
        }
        let mut settings = outbound.cluster.clone();
        self.limit_health_check(&mut settings, &first.key);

        let name = Arc::<str>::from(names::at_egress(&sni));
        let mut report = |problem: Problem| self.plan.report(problem);
        problems.into_iter().for_each(&mut report);
        let cluster = ClusterPlan {
            stat_name: names::stat(&format!("{mesh_name}_{}", names::short(&service.name))),
            mesh: Some(mesh_name.clone()),
            balancer: settings.balancer.unwrap_or_default(),
            ..ClusterPlan::external(&name, &servers, &settings, service, self.proxy, report)
        };
        let cluster_bytes = external_bytes(&cluster, first.access.get(mesh));
        if !self.charge(mesh_name, &first.key, cluster_bytes)
            || !self.load(mesh_name, &first.key, &name, cluster_bytes)
        {
            return;
        }

        let protocol = cluster.protocol();
        let mut report = Report::default();
        let mut inbound = first.selection.inbound(&service.name, protocol, cx, &mut report);
        report.notes.retain(|note| note.severity == Severity::Skipped);
        self.plan.add_notes(mesh_name, &report.notes);

        let mut mtls =
            Authorization::new(mesh_name, mesh, self.proxy, first.access.get(mesh).clone());
        let matchers =
            (inbound.route_matchers() + inbound.limit_matchers() + mtls.trust_domains.len()) as u64;
        if !self.charge(mesh_name, &first.key, matchers * MATCHER_BYTES) {
            return;
        }

        let routes = routes(&route_to(name.clone()), &inbound, true);
        let patterns = inbound.limit_matchers() + routes.iter().map(client_patterns).sum::<usize>();
        if !self.charge(mesh_name, &first.key, (patterns * REGEX_MATCHERS) as u64 * MATCHER_BYTES) {
            return;
        }

        let (stat_prefix, connection) = (Arc::<str>::from(&*cluster.stat_name), inbound.connection);
        let route_table = self.world.cache().routes.intern(&RouteTable {
            name: name.clone(),
            host: stat_prefix.clone(),
            routes,
            limits: std::mem::take(&mut inbound.request_limits),
            access: RouteAccess::Restricted(mtls.clone()),
            rewrites_host: true,
            availability: if is_replaced { Availability::Draining } else { Availability::Ready },
            serves_grpc: protocol != Protocol::Http,
            forwards_to_proxies: false,
            add_to_requests: None,
            remove_from_requests: PRIVATE_HEADERS,
            remove_from_responses: &[UNDELIVERED_HEADER],
        });
        let handler = if protocol.is_http() {
            let default_host = names::short(&service.name);
            Handler::Http(HttpPlan {
                route: name.clone(),
                stat_prefix,
                default_host,
                connection,
                logs: Vec::new(),
                tracing: None,
            })
        } else {
            self.limit_handshake_check(&mut mtls, &first.key);
            let rbac = mtls.tcp_filters(&name, &stat_prefix);
            let kind = FilterKind::TcpProxy {
                backoff: None,
                clusters: vec![(name.clone(), 1)],
                connection,
                logs_failures: true,
                logs: Vec::new(),
                awaits_handshake: mtls.enforcement.checks_handshake(),
            };
            let proxy = Shared::new(FilterPlan { name: name.clone(), stat_prefix, kind });
            Handler::Tcp { rbac, proxy, ecds: false }
        };

        let cluster = cluster.with_share_of(self.proxy);
        if let Some(share) = cluster.limits.connections
            && settings.limits.connections.is_some_and(|wanted| wanted > share)
        {
            let message = format!(
                "an egress limits its maxConnections to {share}: raise the egress's limits of open files and memory"
            );
            self.plan.report(Problem::new(&first.key, message));
        }

        let is_full = service.is_tag() && first.tags.len() == tags.len() + 1;
        let pattern = is_full.then(|| SniPattern {
            included: names::subset_snis(mesh_name, &service.name, tags),
            excluded: service.snis_taken_over(tags, locality),
        });
        let chain = EgressChain {
            sni,
            pattern,
            is_replaced,
            mtls,
            tls: tls.cloned(),
            connection_limit: inbound.connection_limit,
            handler,
            routes: route_table,
        };
        let Some(chain_bytes) = self.charge_chain(mesh, &first.key, &chain) else { return };

        let cluster = self.charge_health_check(mesh_name, cluster, &outbound.health_checks);
        self.insert(
            External { key: first.key.clone(), cluster, chain, chain_bytes },
            &first.secrets,
        );
    }

    /// Adds an external service, as far as Envoy's earlier responses allow.
    fn insert(&mut self, mut external: External, secrets: &[String]) {
        let access = &external.chain.mtls.access;
        let previous = self.proxy.moves.previous_access(&external.cluster, access);
        if !previous.is_empty() {
            external.restrict_to(previous);
        }

        let name = &external.cluster.name;
        let encode = || [envoy::cluster(&external.cluster), envoy::routes(&external.chain.routes)];
        if let Some(error) = self.proxy.rejected.error(external.key.mesh(), name, encode) {
            let message = format!("gets no traffic, because the egress rejects it: {error}");
            self.plan.report(Problem::skipped(&external.key, message));
            for secret in secrets {
                let key = Key::new(Kind::Secret, external.key.mesh(), secret);
                let message = "the egress rejects an external service that uses it";
                self.plan.report(Problem::skipped(&key, message));
            }
            self.plan.rejected.insert(name.clone());
            return;
        }

        let sni = external.chain.sni.clone();
        let share = self.listener_shares.entry(external.chain.mtls.mesh.clone()).or_default();
        share.bytes += external.chain_bytes;
        share.chains.push(ChainSize { sni: sni.clone(), bytes: external.chain_bytes });
        self.externals.insert(sni, external);
    }
}

/// Returns the SNIs that the MeshServices of several other zones have.
fn shared_snis(mesh: &MeshWorld) -> BTreeSet<String> {
    let mut seen = BTreeSet::new();
    let mut shared = BTreeSet::new();
    for service in mesh.services().filter(|service| service.remote_zone().is_some()) {
        let sni = names::sni(&service.settings.mesh, &service.name, &Tags::new());
        shared.extend(seen.replace(sni.to_ascii_lowercase()));
    }
    shared
}

/// Returns the subsets that an external service has without any route: the whole, and the tags of each resource.
fn own_subsets(service: &Service) -> BTreeSet<Tags> {
    let mut subsets = BTreeSet::from([Tags::new()]);
    if service.is_tag() {
        subsets.extend(service.facts.externals.iter().map(|external| subset_tags(&external.tags)));
    }
    subsets
}

/// Estimates the memory of a cluster of external servers, with its filter chain.
fn external_bytes(cluster: &ClusterPlan, access: &Access) -> u64 {
    let servers = match &cluster.discovery {
        Discovery::Servers(servers) => &servers[..],
        _ => &[],
    };
    let tls: u64 = servers.iter().filter_map(|server| server.tls.as_deref()).map(tls_bytes).sum();
    let priorities = BTreeSet::from_iter(servers.iter().map(|server| server.priority)).len() as u64;

    let mut address_bytes = ADDRESS_BYTES;
    if let Some(outliers) = &cluster.outliers {
        address_bytes += per_second(OUTLIER_SWEEP_BYTES, outliers.interval);
    }

    CLUSTER_BYTES
        + servers.len() as u64 * SERVER_BYTES
        + address_count(cluster) * address_bytes
        + tls
        + priorities * cluster.balancer.min_table_bytes()
        + permission_matchers(access) as u64 * MATCHER_BYTES
}

/// Counts the regular expressions with which an inbound route recognizes its clients.
fn client_patterns(route: &RoutePlan) -> usize {
    let of_faults: usize = route.faults.iter().map(|(conditions, _)| conditions.len()).sum();
    route.matches.headers.len() + of_faults
}

fn permission_matchers(access: &Access) -> usize {
    access.matchers() + access.wildcards() * REGEX_MATCHERS
}

/// Returns how many addresses the servers of a cluster can resolve to.
fn address_count(cluster: &ClusterPlan) -> u64 {
    let Discovery::Servers(servers) = &cluster.discovery else { return 0 };
    let names = servers.iter().filter(|server| server.host.parse::<IpAddr>().is_err()).count();
    (servers.len() - names + names * MAX_FILTERED_ADDRESSES) as u64
}

fn has_tls_server(cluster: &ClusterPlan) -> bool {
    let Discovery::Servers(servers) = &cluster.discovery else { return false };
    servers.iter().any(|server| server.tls.is_some())
}

fn tls_bytes(tls: &Origination<Pem>) -> u64 {
    let files = tls.ca.iter().chain(tls.client.iter().flatten()).map(|Pem(pem)| pem.len());
    let names = tls.names.iter().flatten().map(|(name, _)| name.len());
    TLS_CONTEXT_BYTES + files.chain(names).sum::<usize>() as u64 * EXPANSION
}

/// Returns the cost per second of something that happens at each `interval`.
fn per_second(cost: u64, interval: Duration) -> u64 {
    let millis = u64::try_from(interval.as_millis()).unwrap_or(u64::MAX);
    cost * 1000 / millis.max(1)
}
