//! Traffic from other proxies to the application.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use higuma_model::spec::{Inbound, METRICS_SERVICE, Networking, TransparentProxying};
use higuma_policy::plan::{
    Access, Action, Backend, ClusterSettings, Forward, HeaderMatch, InboundPlan,
    RETRY_POLICY_HEADER, RequestMatch, RoutePlan, TAGS_HEADER, UNDELIVERED_HEADER,
};
use higuma_policy::{Destination, Protocol, Report, Selection, Tags};

use super::{
    Address, Authorization, Availability, ClusterPlan, Direction, FilterKind, FilterPlan, Handler,
    HttpPlan, ListenerPlan, RouteAccess, RouteTable, Sidecar, SkipReason, policy_key,
};
use crate::cache::Shared;
use crate::names;
use crate::proxy::Problem;

const PROXY_REQUEST_HEADERS: &[&str] =
    &[TAGS_HEADER, RETRY_POLICY_HEADER, names::HEALTH_CHECK_HEADER];

/// A local server that a listener forwards to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Application {
    pub(super) address: Address,
    pub(super) protocol: Protocol,
}

impl Application {
    /// Returns a route for all requests, without retries.
    pub(super) fn route(self) -> RoutePlan {
        route_to(names::application(self.address.0, self.address.1, self.protocol).into())
    }
}

/// Returns a route for all requests to a cluster, without retries.
pub(super) fn route_to(cluster: Arc<str>) -> RoutePlan {
    let destination = Some(Destination { service: cluster, tags: Tags::new() });
    let forward = Forward::new(vec![Backend { destination, weight: 1 }]);
    let mut route = RoutePlan::new(RequestMatch::default(), Action::Forward(forward));
    route.retries = Arc::new([]);
    route
}

/// What decides which resources an inbound has, and whose calls they carry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct InboundLayout {
    address: Address,
    service: Arc<str>,
    application: Application,
    accepts_mtls: bool,
    uses_ecds: bool,
}

impl InboundLayout {
    pub(crate) fn listener_name(&self) -> Arc<str> {
        names::listener(true, self.address).into()
    }
}

/// An inbound whose addresses are known.
pub(super) struct BoundInbound<'a> {
    /// The position among the inbounds that policies select. Without one, all of the mesh may call it.
    pub(super) index: Option<usize>,
    pub(super) service: &'a str,
    pub(super) address: Address,
    pub(super) application: Application,
    /// Whether the inbound follows the mesh's mTLS mode, instead of accepting only plaintext.
    pub(super) uses_mtls: bool,
    /// The template for its HTTP routes.
    pub(super) route: RoutePlan,
}

impl Sidecar<'_> {
    /// Adds those of the Dataplane's inbounds that are included, and returns their applications.
    pub(super) fn add_inbounds(
        &mut self,
        is_included: impl Fn(&InboundLayout) -> bool,
    ) -> Vec<Application> {
        let (networking, mut applications) = (&self.dataplane.networking, Vec::new());
        for (index, inbound) in networking.inbound.iter().enumerate() {
            if networking.inbound[..index].iter().any(|other| inbound.is_alias_of(other)) {
                continue;
            }
            let bound = addresses(networking, inbound)
                .and_then(|addresses| self.bind(addresses.0).map(|()| addresses));
            let (address, application) = match bound {
                Ok((bind, address)) => {
                    (bind, Application { address, protocol: inbound.protocol() })
                }
                Err(reason) => {
                    self.report(format!("inbound on port {}: {reason}", inbound.port));
                    continue;
                }
            };

            let layout = InboundLayout {
                address,
                service: inbound.service().into(),
                application,
                accepts_mtls: self.mesh.mtls.takes_tls,
                uses_ecds: self.uses_ecds(),
            };
            if !is_included(&layout) {
                continue;
            }
            self.plan.inbounds.push(layout);

            self.tag_listener(address, || inbound.tags.clone());
            let (index, service, route) = (Some(index), inbound.service(), application.route());
            let inbound =
                BoundInbound { index, service, address, application, uses_mtls: true, route };
            let listener = ListenerPlan {
                service: Some(service.into()),
                is_virtual: self.is_virtual(address),
                ..self.add_inbound(&inbound)
            };
            self.plan.listeners.push(Shared::new(listener));
            applications.push(application);
        }
        applications
    }

    /// Returns the availability of the inbounds that share an address.
    fn availability(&self, (_, port): Address) -> Availability {
        let inbounds = self.dataplane.networking.inbound.iter();
        let on_port = Vec::from_iter(inbounds.filter(|inbound| inbound.port == port));
        if on_port.is_empty() || on_port.iter().any(|inbound| inbound.is_ready()) {
            return Availability::Ready;
        }

        if on_port.iter().all(|inbound| inbound.is_unused()) {
            Availability::Draining
        } else if self.mesh.is_running_pod(&self.proxy.key) {
            Availability::Unready
        } else if self.mesh.serves_while_terminating(&self.proxy.key) {
            Availability::Draining
        } else {
            Availability::OutOfService
        }
    }

    /// Returns whether the Dataplane or one of its inbounds has this address.
    pub(super) fn declares_address(&self, ip: IpAddr) -> bool {
        let own = &self.dataplane.networking;
        let mut addresses =
            own.inbound.iter().map(|inbound| &inbound.address).chain([&own.address]);
        addresses.any(|text| text.parse() == Ok(ip))
    }

    pub(super) fn application_cluster(
        &self,
        Application { address, protocol }: Application,
        settings: &ClusterSettings,
    ) -> ClusterPlan {
        let mut cluster = ClusterPlan::application(address, protocol, settings);
        if !self.is_virtual(address) {
            return cluster;
        }

        // The application must not see its callers as its own host. A loopback source also lets the kernel reuse ports
        // at once. Otherwise the rules take over, in case the host gets that address later.
        let (ip, _) = address;
        if self.declares_address(ip) || self.proxy.local_service_addresses.contains(&ip) {
            cluster.source = Some(TransparentProxying::source_for(ip));
        } else {
            cluster.socket_priority = Some(TransparentProxying::APPLICATION_PRIORITY);
        }
        cluster
    }

    /// Removes and reports the policies that an inbound of a reduced plan does without.
    fn reduce(&mut self, selection: Selection) -> Selection {
        let Some(reduction) = &self.proxy.reduction else { return selection };

        let skipped = reduction.skipped_at_inbound(&selection);
        for name in &skipped {
            let message = format!("not applied to all inbounds, because {}", reduction.reason);
            self.plan.report(Problem::skipped(&policy_key(&self.mesh_name, name), message));
        }
        selection.without(|policy| skipped.contains(policy.name()))
    }

    /// Adds everything that an inbound's listener refers to, and returns the listener.
    pub(super) fn add_inbound(&mut self, inbound: &BoundInbound<'_>) -> ListenerPlan {
        let (protocol, mut report) = (inbound.application.protocol, Report::default());
        let selection = inbound.index.map(|index| self.policies.inbound(index)).unwrap_or_default();
        let permission_bytes = selection.permission_bytes();
        let selection = self.reduce(selection);
        let mut plan = selection.inbound(inbound.service, protocol, self.context(), &mut report);
        self.plan.add_notes(&self.mesh_name, &report.notes);
        if selection.permission_bytes() < permission_bytes {
            // A skipped permission fails closed.
            plan.access = Access::default();
        }

        let cluster = self.application_cluster(inbound.application, &plan.cluster);
        let mtls = (inbound.uses_mtls && self.mesh.mtls.takes_tls).then(|| {
            let access =
                inbound.index.map_or_else(Access::allow_all, |_| std::mem::take(&mut plan.access));
            Authorization::new(&self.mesh_name, self.mesh, self.proxy, Arc::new(access))
        });
        let name = Arc::<str>::from(names::listener(true, inbound.address));
        let (logs, connection) =
            (self.resolve_logs(&plan.logs, inbound.service, Direction::Inbound), plan.connection);
        let handler = if protocol.is_http() {
            self.plan.routes.push(Shared::new(RouteTable {
                name: name.clone(),
                host: inbound.service.into(),
                routes: routes(&inbound.route, &plan, mtls.is_some()),
                limits: std::mem::take(&mut plan.request_limits),
                rewrites_host: false,
                availability: self.availability(inbound.address),
                serves_grpc: protocol != Protocol::Http,
                forwards_to_proxies: false,
                add_to_requests: None,
                access: mtls.clone().map_or(RouteAccess::Open, RouteAccess::Restricted),
                remove_from_requests: PROXY_REQUEST_HEADERS,
                remove_from_responses: &[UNDELIVERED_HEADER],
            }));
            let stat_prefix = cluster.stat_name.as_str().into();
            // The Services of a pod's port come and go, which must not replace its listener.
            let default_host = if self.mesh.is_pod(&self.proxy.key) {
                SocketAddr::from(inbound.address).to_string().into()
            } else {
                inbound.service.into()
            };
            let tracing = self.tracing(None).filter(|_| inbound.service != METRICS_SERVICE);
            Handler::Http(HttpPlan {
                route: name,
                stat_prefix,
                default_host,
                connection,
                logs,
                tracing,
            })
        } else {
            let rbac =
                mtls.as_ref().map(|rules| rules.tcp_filters(&name, &name)).unwrap_or_default();
            let proxy = Shared::new(FilterPlan {
                name: format!("{name}|{}", names::TCP_PROXY_FILTER).into(),
                stat_prefix: cluster.name.clone(),
                kind: FilterKind::TcpProxy {
                    backoff: None,
                    clusters: vec![(cluster.name.clone(), 1)],
                    connection,
                    logs_failures: false,
                    logs,
                    awaits_handshake: mtls.is_some() && self.proxy.enforcement.checks_handshake(),
                },
            });
            let ecds = self.uses_ecds();
            self.plan.filters.extend(rbac.iter().chain([&proxy]).filter(|_| ecds).cloned());
            Handler::Tcp { rbac, proxy, ecds }
        };
        self.plan.clusters.push(Shared::new(cluster));

        // A permissive mesh keeps an application's earlier clients working, and must not let new ones in.
        if self.proxy.automatic_port == Some(inbound.address.1) {
            plan.is_permissive.get_or_insert(false);
        }
        let is_permissive =
            plan.is_permissive.filter(|&open| open || self.mesh.has_completed_mtls());
        let accepts_plaintext =
            mtls.is_none() || is_permissive.unwrap_or(self.mesh.mtls.takes_plain);
        ListenerPlan {
            tls: self.whole.settings.tls.clone().filter(|_| mtls.is_some()),
            connection_limit: plan.connection_limit,
            mtls,
            accepts_plaintext,
            ..ListenerPlan::new(self.proxy, Direction::Inbound, inbound.address, handler)
        }
    }
}

/// Returns a copy of `template` for each group of clients that has its own timeouts or faults.
pub(super) fn routes(template: &RoutePlan, plan: &InboundPlan, mtls: bool) -> Vec<RoutePlan> {
    let (retries, mut routes) = (Arc::<[_]>::from(plan.retries.as_slice()), Vec::new());
    let common =
        plan.faults.iter().map(|(client, fault)| (HeaderMatch::all_for(client, mtls), *fault));
    let groups = plan
        .faults_by_client
        .iter()
        .map(|(client, all)| (HeaderMatch::all_for(client, mtls), &all[..]));
    for (conditions, faults) in groups.chain([(Vec::new(), &[][..])]) {
        for (client, timeouts) in &plan.timeouts {
            higuma_meter::checkpoint();
            let mut route = template.clone();
            route
                .matches
                .headers
                .extend(conditions.iter().cloned().chain(HeaderMatch::client(client)));
            (route.timeouts, route.retries) = (*timeouts, retries.clone());
            route.faults =
                common.clone().chain(faults.iter().map(|fault| (Vec::new(), *fault))).collect();
            routes.push(route);
        }
        if conditions.is_empty() {
            break;
        }
    }
    routes
}

/// Returns the proxy's bind address and the application's address.
pub(super) fn addresses(
    networking: &Networking,
    inbound: &Inbound,
) -> Result<(Address, Address), SkipReason> {
    let parse = |text: &str| {
        text.parse::<IpAddr>().map_err(|_| SkipReason::InvalidAddress(text.to_owned()))
    };
    let (proxy, is_transparent) = (&networking.address, networking.transparent().is_some());
    let host = match parse(if inbound.address.is_empty() { proxy } else { &inbound.address })? {
        // A wildcard listener would also get the application's calls to that port on other hosts.
        host if host.is_unspecified() && is_transparent => parse(proxy)?,
        host => host,
    };
    let bind_address = (host, inbound.port);
    let port = inbound.application_port();
    let service_address = &inbound.service_address;
    let loopback = match host {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::LOCALHOST),
    };
    let loopback = (loopback, port);
    let application = match &**service_address {
        "" if host.is_unspecified() => loopback,
        "" => (host, port),
        service_address => (parse(service_address)?, port),
    };
    let conflicts = application == bind_address && (!is_transparent || host.is_loopback());
    match (conflicts, service_address.is_empty() && loopback != bind_address) {
        (false, _) => Ok((bind_address, application)),
        // Both use the same port, so the application must be on loopback.
        (true, true) => Ok((bind_address, loopback)),
        (true, false) => Err(SkipReason::SelfLoop),
    }
}
