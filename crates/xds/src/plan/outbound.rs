//! Traffic from the application to services.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use higuma_model::spec::BackendRef;
use higuma_model::{Account, vip};
use higuma_policy::kinds::{MESH_HTTP_ROUTE, MESH_TIMEOUT};
use higuma_policy::plan::{HeaderUpdate, OutboundPlan, TAGS_HEADER, TlsParams, UNDELIVERED_HEADER};
use higuma_policy::services::{ServicePort, ServiceRef};
use higuma_policy::{
    Context, Destination, MeshContext, Note, Policy, PolicyRole, Protocol, Report, SERVICE_TAG,
    Selection, Services, Tags,
};

use super::cluster::MirrorLimits;
use super::costs::{self, OutboundCosts, OutboundSize, Site};
use super::external::ExternalUse;
use super::{
    Address, ClusterPlan, Direction, FilterKind, FilterPlan, Handler, HttpPlan, InboundFallback,
    ListenerPlan, PRIVATE_HEADERS, RouteTable, Sidecar, SkipReason, health_check_keys, policy_key,
};
use crate::cache::Shared;
use crate::names;
use crate::proxy::{ListenerRevision, Problem};
use crate::world::{MeshWorld, Service, ServiceFacts, VipClaim, lookup_key};

/// The IPv6 documentation prefix (RFC 3849), for placeholder addresses.
const PLACEHOLDERS: u128 = 0x2001_0db8 << 96;

/// The plan for a destination. It is independent of endpoints and of the proxy, so all proxies with
/// the same inputs share it.
#[derive(Debug)]
pub(crate) struct Outbound {
    /// Without its routes, which are in `route`.
    pub(crate) plan: OutboundPlan,
    pub(crate) notes: Vec<Note>,
    pub(crate) route: Shared<RouteTable>,
    pub(crate) clusters: Vec<(Destination, Shared<ClusterPlan>)>,
    pub(crate) costs: OutboundCosts,
    /// See [`ListenerPlan::has_producer_timeouts`].
    has_producer_timeouts: bool,
    tags_header: Option<Arc<str>>,
    inputs: Arc<Inputs>,
}

/// What remains of an outbound that exceeded a quota, so that its other clients need not compute it.
#[derive(Debug)]
pub(crate) struct Discarded {
    destination: Destination,
    costs: OutboundCosts,
    inputs: Arc<Inputs>,
}

/// Everything that an [`Outbound`] was computed from, besides its destination and its header.
#[derive(Debug)]
struct Inputs {
    revision: ListenerRevision,
    mesh: Arc<str>,
    context: Arc<MeshContext>,
    /// Whether it sends mTLS, and whether it uses an egress.
    mode: (bool, bool),
    tls: Option<Arc<TlsParams>>,
    selection: Selection,
    /// The other services that get traffic, with the policies that configure their clusters.
    backends: Vec<(Arc<str>, Selection)>,
    /// `None` for a service without instances.
    services: Vec<(Arc<str>, Option<Arc<ServiceFacts>>)>,
    /// The references to resources, with the services that they resolved to.
    lookups: BTreeMap<ServiceRef, Option<Arc<str>>>,
    external: ExternalUse,
}

impl Outbound {
    /// Returns whether the sidecar connects to an external server itself.
    pub(super) fn is_direct(&self) -> bool {
        self.inputs.external.is_direct()
    }

    /// Returns whether this plan's clusters can reach the current endpoints of `service`.
    pub(crate) fn can_reach(&self, mesh: &MeshWorld, service: &Service) -> bool {
        let planned = self.inputs.services.iter().find(|(name, _)| *name == service.name);
        let Some((_, planned)) = planned else { return false };

        // A client keeps the listener of a service without instances, and has no endpoint to lose.
        let with_instances = planned.as_ref().filter(|facts| facts.protocol.is_some());
        let is_compatible = with_instances.is_none_or(|planned| {
            planned.protocol == service.facts.protocol
                && planned.identities.is_superset(&service.facts.identities)
        });
        is_compatible && self.inputs.mode == (mesh.mtls.sends_tls, mesh.uses_egress())
    }

    /// Returns the services that the plan depends on.
    pub(crate) fn services(&self) -> impl Iterator<Item = &Arc<str>> {
        self.inputs.services.iter().map(|(service, _)| service)
    }
}

/// An outbound of one proxy.
#[derive(Debug, Clone)]
pub(crate) struct BoundOutbound {
    pub(crate) outbound: Arc<Outbound>,
    pub(crate) listener: Shared<ListenerPlan>,
}

/// Records the services that an evaluation asks about.
struct Recorder<'a> {
    mesh: &'a MeshWorld,
    services: RefCell<BTreeSet<Arc<str>>>,
    lookups: RefCell<BTreeMap<ServiceRef, Option<Arc<str>>>>,
}

impl Recorder<'_> {
    fn record(&self, service: &str) -> &MeshWorld {
        self.services.borrow_mut().insert(service.into());
        self.mesh
    }
}

impl Services for Recorder<'_> {
    fn protocol(&self, service: &str) -> Option<Protocol> {
        self.record(service).protocol(service)
    }

    fn exists(&self, service: &str) -> bool {
        self.record(service).exists(service)
    }

    fn runs_in(&self, service: &str, namespace: &str, zone: Option<&str>) -> bool {
        self.record(service).runs_in(service, namespace, zone)
    }

    fn namespaces(&self, service: &str) -> BTreeSet<String> {
        self.record(service).namespaces(service)
    }

    fn runs_locally_outside(&self, service: &str, namespace: &str) -> bool {
        self.record(service).runs_locally_outside(service, namespace)
    }

    fn other_zones(&self, service: &str, zone: &str) -> Vec<Arc<str>> {
        self.record(service).other_zones(service, zone)
    }

    fn port(&self, service: &str) -> Option<Arc<ServicePort>> {
        self.record(service).port(service)
    }

    fn resolve(&self, reference: &ServiceRef) -> Option<Arc<str>> {
        let found = self.record(&lookup_key(reference.required_name())).resolve(reference);
        self.lookups.borrow_mut().insert(reference.clone(), found.clone());
        found
    }
}

impl Sidecar<'_> {
    pub(super) fn add_declared_outbounds(&mut self) {
        for outbound in self.mesh.outbounds(&self.proxy.key) {
            let text = outbound.bind_address();
            let destination = match &outbound.backend_ref {
                Some(backend) => self.resolve(backend),
                None if outbound.service().is_empty() => Err(SkipReason::NoService),
                None => Ok(Destination::from_tags(&outbound.tags)),
            };
            let ip =
                text.parse::<IpAddr>().map_err(|_| SkipReason::InvalidBindAddress(text.into()));
            let bound = ip.and_then(|ip| Ok(((ip, outbound.port), destination?)));
            match bound.and_then(|bound| self.bind(bound.0).map(|()| bound)) {
                Ok((address, destination)) => self.add_outbound(address, &destination),
                Err(reason) => self.report(format!("outbound on port {}: {reason}", outbound.port)),
            }
        }
    }

    fn resolve(&mut self, backend: &BackendRef) -> Result<Destination, SkipReason> {
        let proxy = self.mesh.proxy(self.world.zone(), &self.proxy.key, self.dataplane);
        let reference = backend.to_service_ref(&proxy);
        let reference = reference.ok_or_else(|| SkipReason::NoBackend(backend.kind.clone()))?;
        self.plan.lookups.push(lookup_key(reference.required_name()));
        let service = self.mesh.resolve(&reference);
        let service = service.ok_or_else(|| SkipReason::NoBackend(reference.to_string()))?;
        Ok(Destination { service, tags: Tags::new() })
    }

    /// Adds an outbound for each generated host name and port of a service. Returns the names.
    pub(super) fn add_generated_hosts(&mut self, service: &str) -> Vec<(Arc<str>, Ipv4Addr)> {
        let Some(service) = self.mesh.service(service) else { return Vec::new() };
        let mut names = Vec::new();
        for host in &service.hosts {
            match self.world.port_claim(&self.mesh_name, service, host) {
                Some(VipClaim::Owned(ip)) if self.bind((ip.into(), host.port)).is_ok() => {
                    let to = Destination { service: service.name.clone(), tags: host.tags.clone() };
                    self.add_outbound((ip.into(), host.port), &to);
                    names.push((host.name.clone(), ip));
                }
                Some(VipClaim::TakenBy(owner)) => {
                    self.report_taken(&host.name, &owner, &service.name)
                }
                _ => {}
            }
        }
        names
    }

    /// Adds an outbound on each service VIP, for calls to `http://<service>.mesh/`. An explicit
    /// Dataplane outbound on the same address takes precedence.
    pub(super) fn add_vip_outbounds(&mut self) {
        if self.proxy.redirects_vips {
            self.add_vip_redirect_listener();
        }

        let mesh = self.proxy.key.mesh();
        // A service without endpoints holds its name for a while, and may still have open connections.
        let owners = self.world.vips().filter_map(|(_, vip)| vip.services.get(mesh));
        let present = self.mesh.services().map(|service| &*service.name);
        let services: BTreeSet<&str> = present.chain(owners.map(String::as_str)).collect();
        for service in services {
            self.add_generated_hosts(service);
            for (name, claim) in self.world.vip_claims(mesh, service) {
                match claim {
                    VipClaim::Owned(ip) if self.bind((ip.into(), vip::PORT)).is_ok() => {
                        let destination =
                            Destination { service: service.into(), tags: Tags::new() };
                        self.add_outbound((ip.into(), vip::PORT), &destination);
                    }
                    VipClaim::Owned(_) => {}
                    VipClaim::TakenBy(owner) => self.report_taken(&name, &owner, service),
                }
            }
        }
    }

    pub(super) fn report_taken(&mut self, name: &str, owner: &str, service: &str) {
        if self.mesh.exists(service) {
            self.report(format!(
                "{name} resolves to service {owner:?}, not to {service:?}: rename one of them"
            ));
        }
    }

    /// Adds an outbound to each service, on a placeholder address that depends only on its name.
    pub(super) fn add_assumed_outbounds<'s>(
        &mut self,
        services: impl Iterator<Item = &'s Arc<str>>,
    ) {
        for service in services {
            let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(service);
            let address = (Ipv6Addr::from(PLACEHOLDERS + u128::from(hash)).into(), vip::PORT);
            self.add_outbound(
                address,
                &Destination { service: service.clone(), tags: Tags::new() },
            );
        }
    }

    pub(super) fn add_outbound(&mut self, address: Address, destination: &Destination) {
        self.add_outbound_with_fallback(address, destination, None);
    }

    pub(super) fn add_outbound_with_fallback(
        &mut self,
        address: Address,
        destination: &Destination,
        fallback: Option<InboundFallback>,
    ) {
        let outbound = self.outbound_within_quotas(destination);
        self.report_skipped_traffic_log(&outbound.plan.logs, &outbound.inputs.selection);
        self.plan.add_notes(&self.mesh_name, &outbound.notes);
        outbound.inputs.external.problems.iter().for_each(|it| self.plan.report(it.clone()));
        for (destination, cluster) in &outbound.clusters {
            let cluster = self.limit_health_check(&destination.service, cluster);
            self.plan.clusters.push(cluster);
        }
        for (destination, cluster) in outbound.clusters.iter().filter(|(_, it)| it.uses_eds()) {
            let name = &destination.service;
            // An unknown service has no endpoints, so requests fail fast.
            let empty = || Arc::new(self.world.empty_service(&self.mesh_name, name));
            let service = self.mesh.service(name).cloned().unwrap_or_else(empty);
            let subset = service.subset(&destination.tags);
            subset.problems.iter().for_each(|problem| self.plan.report(problem.clone()));
            self.plan.endpoints.push(cluster.endpoints(&service, &subset, self.dataplane));
            if !service.members.is_empty() && !service.shares_subset(&destination.tags) {
                self.plan.private_endpoints.push(subset.endpoints.clone());
            }
            self.plan.subsets.push(subset);
        }
        self.tag_listener(address, || {
            let mut tags = destination.tags.clone();
            tags.insert(SERVICE_TAG.to_owned(), destination.service.to_string());
            tags
        });
        self.add_listener(address, outbound, fallback);
    }

    /// Returns a cluster of `service`, without its health check if the service's owners have too many endpoints.
    fn limit_health_check(
        &mut self,
        service: &str,
        cluster: &Shared<ClusterPlan>,
    ) -> Shared<ClusterPlan> {
        let Some(check) = &cluster.health_check else { return cluster.clone() };
        let Some(checked) = self.mesh.service(service) else { return cluster.clone() };
        let site = Site { zone: self.world.zone(), mesh: &self.mesh_name };
        let Err(error) = self.memory_usage.charge_health_checks(site, checked, check) else {
            return cluster.clone();
        };

        self.plan.exceeds_quota = true;
        let message = format!("not applied to traffic to {service:?}, because {error}");
        for policy in
            health_check_keys(&self.mesh_name, &self.policies.outbound(service, self.mesh))
        {
            self.plan.report(Problem::skipped(&policy, &message));
        }
        self.world
            .cache()
            .clusters
            .intern(&ClusterPlan { health_check: None, ..ClusterPlan::clone(cluster) })
    }

    /// Returns the plan for a destination, without the charged policies of those accounts that have
    /// used up their share of this proxy's memory.
    fn outbound_within_quotas(&mut self, destination: &Destination) -> Arc<Outbound> {
        let mut excluded = self.memory_usage.exhausted();
        excluded.extend(self.reduced_accounts(&destination.service));
        let outbound = loop {
            match self.try_outbound(destination, &excluded) {
                Ok(outbound) => break outbound,
                Err(account) => excluded.insert(account),
            };
            excluded.extend(self.memory_usage.exhausted());
        };

        if !excluded.is_empty() {
            self.plan.exceeds_quota = true;
            let backends = outbound.inputs.backends.iter().map(|(service, _)| service);
            for service in BTreeSet::from_iter(backends.chain([&destination.service])) {
                self.report_excluded(service, &excluded);
            }
        }
        outbound
    }

    /// Plans and charges an outbound, or returns an account whose policies do not fit.
    fn try_outbound(
        &mut self,
        destination: &Destination,
        excluded: &BTreeSet<Account>,
    ) -> Result<Arc<Outbound>, Account> {
        let selection = self.select(&destination.service, self.mesh, excluded);
        let cache = &self.world.cache().discarded;
        let key = (destination, &selection);

        if selection.policies().any(Policy::is_charged) {
            let minimum = OutboundCosts::minimum(self.site(), &selection);
            self.memory_usage.check(destination, &minimum)?;

            let is_same = |known: &Discarded| {
                known.destination == *destination
                    && self.has_inputs(&known.inputs, &selection, excluded)
            };
            if let Some(known) = cache.get(key, is_same) {
                self.plan.discarded.push(known.clone());
                self.memory_usage.check(destination, &known.costs)?;
            }
        }

        let outbound = self.shared_outbound(destination, &selection, excluded);
        if let Err(account) = self.memory_usage.charge(destination, &outbound.costs) {
            let discarded = || Discarded {
                destination: destination.clone(),
                costs: outbound.costs.clone(),
                inputs: outbound.inputs.clone(),
            };
            let is_same = |known: &Discarded| Arc::ptr_eq(&known.inputs, &outbound.inputs);
            self.plan.discarded.push(cache.get_or_insert_with(key, is_same, discarded));
            return Err(account);
        }
        Ok(outbound)
    }

    /// Returns the accounts whose policies for `service` a reduced plan does not even evaluate.
    fn reduced_accounts(&self, service: &str) -> BTreeSet<Account> {
        let mut accounts = BTreeSet::new();
        if self.proxy.reduction.is_some() {
            let selection = self.policies.outbound_except(service, self.mesh, |producer| {
                accounts.extend(costs::accounts(producer, self.site()));
                true
            });
            for items in selection.charged_items(service, self.context()) {
                accounts.extend(costs::accounts(items.policy, self.site()));
            }
            accounts.retain(|account| self.memory_usage.reduction_of(account).is_some());
        }
        accounts
    }

    fn site(&self) -> Site<'_> {
        Site { zone: self.world.zone(), mesh: &self.mesh_name }
    }

    /// Reports the charged policies for `service` that belong to the `excluded` accounts.
    fn report_excluded(&mut self, service: &str, excluded: &BTreeSet<Account>) {
        let site = Site { zone: self.world.zone(), mesh: &self.mesh_name };
        let is_reported = |producer: &Policy| {
            self.memory_usage.is_fully_reported(&costs::accounts(producer, site))
        };
        let selection = self.policies.outbound_except(service, self.mesh, is_reported);

        let mut problems = BTreeSet::new();
        for policy in selection.policies() {
            let accounts = costs::accounts(policy, site);
            let Some(account) = accounts.iter().find(|account| excluded.contains(account)) else {
                continue;
            };

            self.memory_usage.count_report(&accounts);
            let reason = self.memory_usage.over_quota(account);
            let message = format!("not applied to traffic to {service:?}, because {reason}");
            problems.insert(Problem::skipped(&policy_key(&self.mesh_name, policy.name()), message));
        }

        for problem in problems {
            self.plan.report(problem);
        }
    }

    /// Returns the shared plan for a destination, regardless of quotas. If it exceeds one, its clusters may lack settings.
    pub(super) fn outbound(&self, destination: &Destination) -> Arc<Outbound> {
        let selection = self.policies.outbound(&destination.service, self.mesh);
        self.shared_outbound(destination, &selection, &BTreeSet::new())
    }

    /// Returns the proxy's tags if a destination may read them. Clients with other tags cannot share its routes.
    fn tags_header_for(
        &self,
        destination: &Destination,
        selection: &Selection,
    ) -> Option<&Arc<str>> {
        self.tags_header.as_ref().filter(|_| {
            self.mesh.may_read_tags(&destination.service)
                || selection.policies().any(|policy| policy.redirections().next().is_some())
        })
    }

    fn shared_outbound(
        &self,
        destination: &Destination,
        selection: &Selection,
        excluded: &BTreeSet<Account>,
    ) -> Arc<Outbound> {
        let tags_header = self.tags_header_for(destination, selection);
        self.world.cache().outbounds.get_or_insert_with(
            (&self.mesh_name, destination, selection, tags_header),
            |known| {
                known.plan.destination == *destination
                    && known.tags_header.as_ref() == tags_header
                    && self.has_inputs(&known.inputs, selection, excluded)
            },
            || self.plan_outbound(destination, selection, excluded),
        )
    }

    /// Selects the policies for traffic to `service`, except the charged ones of `excluded` accounts.
    fn select(
        &self,
        service: &str,
        services: &dyn Services,
        excluded: &BTreeSet<Account>,
    ) -> Selection {
        if excluded.is_empty() {
            return self.policies.outbound(service, services);
        }

        let is_excluded = |policy: &Policy| {
            costs::accounts(policy, self.site()).iter().any(|account| excluded.contains(account))
        };
        self.policies.outbound_except(service, services, is_excluded).without(is_excluded)
    }

    /// Adds the listener of an outbound, with its route table or filter.
    pub(super) fn add_listener(
        &mut self,
        address: Address,
        outbound: Arc<Outbound>,
        inbound_fallback: Option<InboundFallback>,
    ) {
        let handler = self.add_handler(&outbound);
        let service = Some(outbound.plan.destination.service.clone());
        let listener = ListenerPlan {
            service,
            has_producer_timeouts: outbound.has_producer_timeouts,
            is_virtual: self.is_virtual(address),
            external_servers: outbound.inputs.external.servers.iter().copied().collect(),
            replaced_servers: outbound.inputs.external.replaced_servers(),
            unmeshed: outbound.inputs.external.unmeshed_access(),
            inbound_fallback,
            ..ListenerPlan::new(self.proxy, Direction::Outbound, address, handler)
        };
        let listener = self.world.cache().listeners.intern(&listener);
        self.plan.listeners.push(listener.clone());
        self.plan.outbounds.push(BoundOutbound { outbound, listener });
    }

    /// Adds the route table or filter of an outbound, and returns the handler that refers to it.
    fn add_handler(&mut self, Outbound { plan, route, inputs, .. }: &Outbound) -> Handler {
        let (service, connection) = (&names::short(&plan.destination.service), plan.connection);
        let logs = self.outbound_logs(&plan.logs, service, &inputs.selection);
        let (name, stat_prefix) = (route.name.clone(), service.clone());
        if plan.is_http() {
            self.plan.routes.push(route.clone());
            let default_host = service.clone();
            return Handler::Http(HttpPlan {
                route: name,
                stat_prefix,
                default_host,
                connection,
                logs,
                tracing: self.tracing(Some(service)),
            });
        }
        let clusters = plan.backends.iter();
        let clusters =
            clusters.map(|to| (names::backend(to.destination.as_ref()).into(), to.weight));
        let ecds = self.uses_ecds();
        let kind = FilterKind::TcpProxy {
            // Changing a filter that is part of its listener would close connections.
            backoff: inputs.external.backoff().filter(|_| ecds),
            awaits_handshake: false,
            clusters: clusters.collect(),
            connection,
            logs_failures: true,
            logs,
        };
        let proxy = self.world.cache().filters.intern(&FilterPlan { name, stat_prefix, kind });
        if plan.protocol.is_none() {
            return Handler::Closed { route: route.clone(), filter: ecds.then_some(proxy) };
        }
        self.plan.filters.extend(ecds.then(|| proxy.clone()));
        Handler::Tcp { rbac: Vec::new(), proxy, ecds }
    }

    fn has_inputs(
        &self,
        inputs: &Inputs,
        selection: &Selection,
        excluded: &BTreeSet<Account>,
    ) -> bool {
        let Inputs { mesh, context, mode, backends, services, lookups, .. } = inputs;
        (mesh, context, *mode)
            == (
                &self.mesh_name,
                &self.mesh.context,
                (self.mesh.mtls.sends_tls, self.mesh.uses_egress()),
            )
            && inputs.revision == self.proxy.revision
            && inputs.tls == self.whole.settings.tls
            && inputs.selection == *selection
            && self.has_same_use(&inputs.external)
            && services.iter().all(|(service, facts)| self.mesh.facts(service) == facts.as_ref())
            && lookups.iter().all(|(reference, found)| self.mesh.resolve(reference) == *found)
            && backends.iter().all(|(to, known)| self.select(to, self.mesh, excluded) == *known)
    }

    fn may_speak_grpc(&self, service: &str) -> bool {
        let protocol = self.mesh.facts(service).and_then(|facts| facts.protocol);
        matches!(protocol, Some(Protocol::Grpc | Protocol::Http2))
    }

    fn plan_outbound(
        &self,
        destination: &Destination,
        selection: &Selection,
        excluded: &BTreeSet<Account>,
    ) -> Outbound {
        let (services, lookups) = Default::default();
        let recorder = Recorder { mesh: self.mesh, services, lookups };
        let (cx, mut report) =
            (Context { services: &recorder, ..self.context() }, Report::default());
        let mut plan = selection.outbound(destination, cx, &mut report);
        let (mut backends, mut clusters) = (BTreeMap::new(), Vec::new());
        let mut external = ExternalUse::default();
        let mut costs = OutboundCosts::default();
        let site = self.site();
        let destinations = Vec::from_iter(BTreeSet::from_iter(plan.destinations()));
        let mirrors = BTreeSet::from_iter(plan.routes.iter().flat_map(|route| route.mirrors()));
        let has_producer_route =
            selection.policies().any(|policy| is_producer(policy, MESH_HTTP_ROUTE.name));
        let mirror_limits =
            if has_producer_route { MirrorLimits::PRODUCER } else { MirrorLimits::DEFAULT };
        let mut repeated_endpoint_bytes = 0;
        for subsets in destinations.chunk_by(|first, second| first.service == second.service) {
            let service = &subsets[0].service;
            let policies = self.select(service, recorder.record(service), excluded);
            // Evaluating further backends of an outbound that will be discarded is work that nobody pays for.
            let evaluated = if self.memory_usage.never_fits(&costs) {
                Selection::default()
            } else {
                policies.without_routes()
            };
            let settings = evaluated.cluster(service, cx);
            let charged = evaluated.charged_items(service, cx);

            for &to in subsets {
                let mut cluster = self.cluster(to, &settings, &mut external);
                cluster.balancer = settings.balancer.unwrap_or(plan.balancer);
                if self.may_speak_grpc(service) {
                    cluster.ignore_grpc_statuses(&policies);
                }

                costs.add_cluster(site, &charged, &cluster);
                clusters.push((to.clone(), self.world.cache().clusters.intern(&cluster)));
                if mirrors.contains(to) {
                    clusters.push((
                        to.clone(),
                        self.world.cache().clusters.intern(&cluster.for_mirror(mirror_limits)),
                    ));
                }
            }

            if let Some(facts) = self.mesh.facts(service) {
                repeated_endpoint_bytes +=
                    repeated_endpoints(subsets, facts) as u64 * costs::endpoint_bytes(&settings);
            }
            backends.insert(service.clone(), policies);
        }

        let has_producer_timeouts = has_producer_timeouts(&plan, selection, cx);
        let size = OutboundSize {
            has_producer_timeouts,
            repeated_endpoint_bytes,
            routes: &plan.routes,
            clusters: clusters.iter().map(|(_, cluster)| -> &ClusterPlan { cluster }).collect(),
        };
        let charged = selection.charged_items(&destination.service, cx);
        costs.add_outbound(site, &charged, &size);

        let tags_header = self.tags_header_for(destination, selection);
        let route = self.world.cache().routes.intern(&RouteTable {
            name: format!("outbound:{}", names::backend(Some(destination))).into(),
            host: names::short(&destination.service),
            routes: std::mem::take(&mut plan.routes),
            add_to_requests: tags_header
                .filter(|_| !external.is_direct())
                .map(|tags| HeaderUpdate::new(TAGS_HEADER, tags, false)),
            rewrites_host: external.is_direct(),
            forwards_to_proxies: !external.is_direct(),
            remove_from_requests: if external.is_direct() {
                PRIVATE_HEADERS
            } else {
                &[names::HEALTH_CHECK_HEADER]
            },
            remove_from_responses: &[UNDELIVERED_HEADER],
            ..RouteTable::default()
        });
        backends.remove(&destination.service);
        recorder.record(&destination.service);
        let services = recorder.services.take().into_iter();
        let inputs = Inputs {
            revision: self.proxy.revision,
            mesh: self.mesh_name.clone(),
            context: self.mesh.context.clone(),
            mode: (self.mesh.mtls.sends_tls, self.mesh.uses_egress()),
            tls: self.whole.settings.tls.clone(),
            selection: selection.clone(),
            backends: backends.into_iter().collect(),
            services: services
                .map(|name| (name.clone(), self.mesh.facts(&name).cloned()))
                .collect(),
            lookups: recorder.lookups.take(),
            external,
        };
        Outbound {
            plan,
            notes: report.notes,
            route,
            clusters,
            costs,
            has_producer_timeouts,
            tags_header: tags_header.cloned(),
            inputs: Arc::new(inputs),
        }
    }
}

fn is_producer(policy: &Policy, kind: &str) -> bool {
    policy.role() == PolicyRole::Producer && policy.name().kind == kind
}

/// Returns whether a producer policy changes the timeouts that are part of an HTTP listener.
fn has_producer_timeouts(plan: &OutboundPlan, selection: &Selection, cx: Context<'_>) -> bool {
    let is_timeout = |policy: &Policy| is_producer(policy, MESH_TIMEOUT.name);
    if !plan.is_http() || !selection.policies().any(is_timeout) {
        return false;
    }

    let without =
        selection.without(is_timeout).outbound(&plan.destination, cx, &mut Report::default());
    without.connection != plan.connection
}

/// Estimates how many endpoints the clusters of a service's `subsets` have, beyond one copy of each.
fn repeated_endpoints(subsets: &[&Destination], facts: &ServiceFacts) -> usize {
    // Subsets with the same keys have no instance in common, but they share the ingresses of other zones.
    let partitions =
        BTreeSet::from_iter(subsets.iter().map(|to| Vec::from_iter(to.tags.keys()))).len();
    (partitions - 1) * facts.size_class + (subsets.len() - partitions) * facts.ingress_class
}
