//! Traffic that the host redirects to the proxy.
//!
//! Envoy hands a redirected connection to the listener with its original destination. If there is
//! none, the listener that accepted it passes it through or closes it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use higuma_model::spec::{Redirect, TransparentProxying};
use higuma_model::{Account, Owner, QuotaScope, vip};
use higuma_policy::plan::{ConnectionSettings, Limit, Passthrough};
use higuma_policy::{ANY_SERVICE, Destination, NAMESPACE_LABEL, Tags};

use super::costs::{GATEWAY_LISTENER_BYTES, LISTENER_BYTES};
use super::{
    Address, ClusterPlan, Direction, FilterKind, FilterPlan, Handler, HostnamePlan,
    InboundFallback, ListenerPlan, Refusal, Sidecar, Unmatched, UpstreamTls,
};
use crate::cache::Shared;
use crate::config::digest;
use crate::names;
use crate::proxy::{ListenerRevision, Problem};
use crate::world::{PodsByPorts, Service, ServiceOwner, VipClaim};

const API_SERVER_CLUSTER: &str = "outbound:passthrough:kubernetes";
const API_SERVER_PORT: u16 = 443;

/// The services whose instances are called at their own addresses, by name.
type DirectServices<'a> = BTreeMap<&'a str, &'a Service>;

/// The resources that forward a connection to its original destination.
struct DirectRoute {
    cluster: Shared<ClusterPlan>,
    filter: Shared<FilterPlan>,
}

/// Names the cluster for the addresses that all of `services` have.
fn direct_cluster_name(services: &[&Service]) -> String {
    if let [only] = services {
        return format!("direct_access:{}", only.name);
    }

    let all = Vec::from_iter(services.iter().map(|service| &*service.name)).join(" ");
    format!("direct_access:shared|{}", digest(all.as_bytes()))
}

impl<'a> Sidecar<'a> {
    /// Returns whether connections to `address` arrive by redirection, so that Envoy must not bind it.
    pub(super) fn is_virtual(&self, (ip, _): Address) -> bool {
        if self.dataplane.networking.transparent().is_some() {
            return !ip.is_loopback();
        }
        self.proxy.redirects_vips && vip::is_in_range(ip)
    }

    /// Adds the listener to which the agent of a proxy with `--bind-outbounds` redirects calls.
    pub(super) fn add_vip_redirect_listener(&mut self) {
        let address = (IpAddr::V4(*vip::REDIRECT.ip()), vip::REDIRECT.port());
        if let Err(reason) = self.bind(address) {
            self.report(format!("redirect address {}: {reason}", vip::REDIRECT));
            return;
        }

        let handler = Handler::Redirected(Unmatched::new(Err(Refusal::NotReachable)));
        let listener = ListenerPlan::new(self.proxy, Direction::Outbound, address, handler);
        self.plan.listeners.push(self.world.cache().listeners.intern(&listener));
    }

    /// Adds the listeners to which the host of a transparent proxy redirects connections.
    pub(super) fn add_redirect_listeners(&mut self) {
        let Some(settings) = self.dataplane.networking.transparent() else { return };
        for (redirect, ip, port) in settings.listeners() {
            match self.bind((ip, port)) {
                Ok(()) => self.add_redirect_listener(redirect, (ip, port)),
                Err(reason) => self.report(format!("redirect port {port}: {reason}")),
            }
        }
    }

    pub(super) fn add_transparent(&mut self) {
        let Some(settings) = self.dataplane.networking.transparent() else { return };
        self.add_redirect_listeners();
        self.add_api_server();

        let mut direct_services = DirectServices::new();
        for service in self.mesh.reachable(&self.proxy.key) {
            self.add_named_outbounds(service);
            self.add_cluster_outbounds(service, &mut direct_services);
            self.add_server_outbounds(service);
        }
        // Forwarding a query for an unreachable service could send its calls out of the mesh.
        for (name, address) in self.world.public_names(self.proxy.key.mesh()) {
            self.add_hostname(&HostnamePlan { name: name.clone(), address });
        }
        let direct = &settings.direct_access_services;
        let is_direct = |name: &str| direct.iter().any(|own| own == name || own == ANY_SERVICE);
        if !direct.is_empty() {
            let services =
                self.mesh.services().filter(|service| service.is_tag() && is_direct(&service.name));
            for service in services {
                direct_services.insert(&service.name, service);
            }
            self.plan.direct_access.extend(direct.iter().map(|name| name.as_str().into()));
        }
        self.add_direct_access(&direct_services);
    }

    /// The application behind a strict inbound may also listen on other addresses and ports, which would bypass mTLS.
    /// The inbounds must be planned.
    fn closes_undeclared_ports(&self) -> bool {
        let listeners = self.plan.listeners.iter();
        let mut inbounds = listeners.filter(|listener| listener.direction == Direction::Inbound);
        let is_strict = match self.whole.settings.is_permissive {
            Some(true) => false,
            Some(false) if self.mesh.has_completed_mtls() => true,
            _ => self.mesh.is_strict(),
        };
        is_strict || inbounds.any(|listener| !listener.accepts_plaintext)
    }

    fn add_redirect_listener(&mut self, redirect: Redirect, address: Address) {
        let whole = self.whole.clone();
        let (allows_passthrough, matches) = match &whole.settings.passthrough {
            None => {
                (self.mesh.spec.as_ref().is_some_and(|mesh| mesh.allows_passthrough()), &[][..])
            }
            Some(Passthrough::All) => (true, &[][..]),
            Some(Passthrough::Only(matches)) => (false, &matches[..]),
        };
        let (direction, passthrough) = match redirect {
            Redirect::Inbound if self.closes_undeclared_ports() => {
                (Direction::Inbound, Err(Refusal::UndeclaredPort))
            }
            Redirect::Inbound => {
                (Direction::Inbound, Ok(Some(TransparentProxying::source_for(address.0))))
            }
            Redirect::Outbound if allows_passthrough => (Direction::Outbound, Ok(None)),
            Redirect::Outbound if whole.settings.passthrough.is_some() => {
                (Direction::Outbound, Err(Refusal::NoPassthroughMatch))
            }
            Redirect::Outbound => (Direction::Outbound, Err(Refusal::PassthroughDisabled)),
        };
        let passthrough = passthrough.map(|source: Option<IpAddr>| {
            let side = if direction == Direction::Inbound { "inbound" } else { "outbound" };
            let family = if address.0.is_ipv4() { "ipv4" } else { "ipv6" };
            let name = format!("{side}:passthrough:{family}").into();
            let cluster = ClusterPlan { source, ..ClusterPlan::original_destination(&name) };
            self.plan.clusters.push(self.world.cache().clusters.intern(&cluster));
            name
        });
        let mut allowed = Vec::new();
        for entry in matches.iter().filter(|_| direction == Direction::Outbound) {
            let cluster =
                self.world.cache().clusters.intern(&ClusterPlan::outside(entry, self.proxy));
            allowed.push((entry.clone(), cluster.name.clone()));
            self.plan.clusters.push(cluster);
        }
        let is_open =
            direction == Direction::Outbound && (passthrough.is_ok() || !allowed.is_empty());
        let mut unmatched = Unmatched { allowed, ..Unmatched::new(passthrough) };
        if is_open {
            unmatched.closed = self.mesh.closed_ips_for(&self.proxy.key);
            unmatched.closed_ports = self.mesh.closed_ports();
        }
        if is_open || (direction == Direction::Outbound && !self.lists_destinations()) {
            unmatched.pods = self.add_pods(address.0);
        }
        if is_open && address.0.is_ipv4() {
            self.add_vip_rules(&mut unmatched);
        }
        let handler = Handler::Redirected(self.defer_inspection(address, unmatched));
        let listener = ListenerPlan::new(self.proxy, direction, address, handler);
        self.plan.listeners.push(self.world.cache().listeners.intern(&listener));
    }

    /// Returns whether the Dataplane limits the services that its application calls.
    fn lists_destinations(&self) -> bool {
        let settings = self.dataplane.networking.transparent();
        settings
            .is_some_and(|it| !it.reachable_services.is_empty() || it.reachable_backends.is_some())
    }

    /// Returns the pods in the address family of `listener` that get mTLS if they have no listener, and adds their
    /// cluster. Their sidecars then decide about the call, which a passthrough would send in plaintext.
    fn add_pods(&mut self, listener: IpAddr) -> PodsByPorts {
        if !self.mesh.mtls.sends_tls {
            return PodsByPorts::new();
        }

        let mut pods = self.world.pods_called_by(&self.mesh_name, self.dataplane);
        for addresses in pods.values_mut() {
            addresses.retain(|address| address.is_ipv4() == listener.is_ipv4());
        }
        pods.retain(|_, addresses| !addresses.is_empty());

        let is_planned = self.plan.clusters.iter().any(|it| *it.name == *names::PODS_CLUSTER);
        if !pods.is_empty() && !is_planned {
            let cluster = ClusterPlan {
                tls: self.direct_tls(Vec::new()),
                ..ClusterPlan::original_destination(&names::PODS_CLUSTER.into())
            };
            self.plan.clusters.push(self.world.cache().clusters.intern(&cluster));
        }
        pods
    }

    /// Adds the host names of a service, with outbounds on port 80 and on the service's own ports.
    fn add_named_outbounds(&mut self, service: &Arc<str>) {
        for (name, address) in self.add_generated_hosts(service) {
            self.add_hostname(&HostnamePlan { name, address });
        }
        let destination = Destination { service: service.clone(), tags: Tags::new() };
        let ports = self.mesh.service(service).into_iter().flat_map(|service| &service.ports);
        for (name, claim) in self.world.vip_claims(&self.mesh_name.clone(), service) {
            match claim {
                VipClaim::Owned(ip) => {
                    for port in ports.clone().copied().chain([vip::PORT]) {
                        if self.bind((ip.into(), port)).is_ok() {
                            self.add_outbound((ip.into(), port), &destination);
                        }
                    }
                    self.add_hostname(&HostnamePlan { name: name.into(), address: ip });
                }
                VipClaim::TakenBy(owner) => self.report_taken(&name, &owner, service),
            }
        }
    }

    /// Adds outbounds on the addresses that Kubernetes' DNS returns for a service.
    /// Adds the service to `direct` if the application calls its pods' addresses.
    fn add_cluster_outbounds(&mut self, name: &Arc<str>, direct: &mut DirectServices<'a>) {
        let service = self.mesh.service(name).map(Arc::as_ref);
        // By default, ingress controllers choose among a Service's endpoints themselves.
        let is_gateway = self.dataplane.networking.gateway.is_some();

        let mut addresses = Vec::new();
        let mut calls_pods = false;
        for port in self.world.cluster_ports(name) {
            calls_pods |= is_gateway || port.spec.addresses.is_empty();
            if port.is_intercepted(&self.mesh_name, service) {
                addresses.extend(port.spec.addresses.iter().map(|ip| (*ip, port.port.port)));
            }
        }

        if calls_pods {
            if let Some(service) = service
                && self.charge_headless(service)
            {
                direct.insert(&service.name, service);
            }
            self.plan.direct_access.push(name.clone());
        }

        let destination = Destination { service: name.clone(), tags: Tags::new() };
        for address in addresses {
            if self.bind(address).is_ok() {
                self.add_outbound(address, &destination);
            }
        }
    }

    /// Adds outbounds on the IP addresses of a service's external servers.
    fn add_server_outbounds(&mut self, name: &Arc<str>) {
        let Some(service) = self.mesh.service(name) else { return };
        for (external, server) in service.intercepted() {
            // Calls within the host are never redirected.
            if let Ok(ip) = server.address.parse::<IpAddr>()
                && !ip.is_loopback()
                && !self.declares_address(ip)
                && self.bind((ip, server.port)).is_ok()
            {
                let destination = Destination { service: name.clone(), tags: external.subset() };
                let fallback = self.inbound_fallback(ip);
                self.add_outbound_with_fallback((ip, server.port), &destination, fallback);
            }
        }
    }

    /// Returns what happens to the connections that other hosts make to `ip`, in case this host has that address too.
    fn inbound_fallback(&self, ip: IpAddr) -> Option<InboundFallback> {
        // An earlier Envoy may lack the listener filter for this.
        if !self.proxy.has_envoy_1_40() {
            return None;
        }

        for listener in &self.plan.listeners {
            let (listener_ip, redirect_port) = listener.address;
            if let Handler::Redirected(unmatched) = &listener.handler
                && listener.direction == Direction::Inbound
                && listener_ip.is_ipv4() == ip.is_ipv4()
            {
                return Some(InboundFallback { redirect_port, cluster: unmatched.others.clone() });
            }
        }
        None
    }

    /// Keeps the Kubernetes API server reachable without passthrough.
    fn add_api_server(&mut self) {
        let Some(service) = self.world.api_server() else { return };
        if self.passes_everything_through() {
            return;
        }

        let cluster = ClusterPlan::original_destination(&API_SERVER_CLUSTER.into());
        let route = self.route_to_original_destination(&cluster);
        self.plan.clusters.push(route.cluster);
        for ip in &service.addresses {
            let address = (*ip, API_SERVER_PORT);
            if self.bind(address).is_ok() {
                let handler = Handler::Direct { proxy: route.filter.clone(), ecds: false };
                let listener = ListenerPlan {
                    is_virtual: true,
                    ..ListenerPlan::new(self.proxy, Direction::Outbound, address, handler)
                };
                self.plan.listeners.push(self.world.cache().listeners.intern(&listener));
            }
        }
    }

    fn add_hostname(&mut self, hostname: &HostnamePlan) {
        self.plan.hostnames.push(self.world.cache().hostnames.intern(hostname));
    }

    /// Charges the pods of another namespace's headless Service to that namespace. Returns whether they fit.
    fn charge_headless(&mut self, service: &Service) -> bool {
        let instances = &service.members.instances;
        let Some((pod, _)) = instances.keys().next() else { return true };
        let client = self.mesh.proxy(self.world.zone(), &self.proxy.key, self.dataplane);
        let own_namespace = client.labels.get(NAMESPACE_LABEL);

        if let ServiceOwner::Namespace(namespace) =
            self.world.owner_of(&self.mesh_name, &service.name)
            && own_namespace.is_none_or(|own| own != namespace)
        {
            let account = Account {
                owner: Owner::zone(self.world.zone()),
                scope: QuotaScope::Namespace,
                name: namespace.into(),
            };
            let addresses = instances.values().map(|instance| (instance.address, instance.port));
            let is_gateway = self.dataplane.networking.gateway.is_some();
            let bytes_each = if is_gateway { GATEWAY_LISTENER_BYTES } else { LISTENER_BYTES };
            if !self.memory_usage.charge_listeners(&account, addresses.collect(), bytes_each) {
                let message = format!(
                    "other namespaces accept any identity at the addresses of the pods of {:?}, because {}",
                    service.name,
                    self.memory_usage.over_quota(&account)
                );
                self.plan.report(Problem::skipped(pod, message));
                return false;
            }
        }
        true
    }

    /// Returns the connect timeout for `service`. Only an outbound evaluates producer policies, within their quotas.
    fn connect_timeout(&self, service: &str) -> Duration {
        let name = names::cluster(service, &Tags::new());
        if let Some(planned) = self.plan.clusters.iter().rfind(|cluster| *cluster.name == name) {
            return planned.connect_timeout;
        }

        let selection = self.policies.outbound_except(service, self.mesh, |_| true);
        selection.cluster(service, self.context()).connect
    }

    /// Adds a listener for each instance of the services in this zone, which connects only to it.
    ///
    /// Several services can claim one address, even through different proxies if a pod's status is stale. Each is
    /// accepted there, because the instance may be about to lose any of the others.
    fn add_direct_access(&mut self, services: &DirectServices<'_>) {
        let own_address = self.dataplane.networking.address.parse();
        let mut claims = BTreeMap::<Address, DirectServices<'_>>::new();
        for service in services.values() {
            for instance in service.members.instances.values() {
                let address = (instance.address, instance.port);
                if own_address != Ok(instance.address) && self.is_virtual(address) {
                    claims.entry(address).or_default().insert(&service.name, service);
                }
            }
        }

        let mut routes = BTreeMap::new();
        for (address, claimants) in claims {
            if self.bind(address).is_err() {
                continue;
            }

            let claimants = Vec::from_iter(claimants.into_values());
            let service = &claimants[0].name;
            let name = direct_cluster_name(&claimants);
            let route =
                routes.entry(name).or_insert_with_key(|name| self.direct_route(name, &claimants));
            let handler = self.add_direct_handler(address, route);
            let listener = ListenerPlan {
                service: Some(service.clone()),
                is_virtual: true,
                ..ListenerPlan::new(self.proxy, Direction::Outbound, address, handler)
            };
            self.plan.listeners.push(self.world.cache().listeners.intern(&listener));
        }
        self.plan.clusters.extend(routes.into_values().map(|route| route.cluster));
    }

    /// Names the filter after its address if possible. The listener then keeps its connections when another service
    /// starts or stops selecting that instance.
    fn add_direct_handler(&mut self, address: Address, route: &DirectRoute) -> Handler {
        if !self.uses_ecds() || self.proxy.revision < ListenerRevision::V2 {
            return Handler::Direct { proxy: route.filter.clone(), ecds: false };
        }

        let name = format!("direct_access:{}", SocketAddr::from(address)).into();
        let filter = FilterPlan { name, ..FilterPlan::clone(&route.filter) };
        let proxy = self.world.cache().filters.intern(&filter);
        self.plan.filters.push(proxy.clone());
        Handler::Direct { proxy, ecds: true }
    }

    /// Returns a route that accepts the identities of all `services`.
    fn direct_route(&self, name: &str, services: &[&Service]) -> DirectRoute {
        let mut identities = BTreeSet::new();
        let mut connect_timeout = Duration::ZERO;
        for service in services {
            identities.extend(service.facts.identities.iter().cloned());
            if service.facts.identities.is_empty() {
                identities.insert(service.name.clone());
            }
            connect_timeout = connect_timeout.max(self.connect_timeout(&service.name));
        }

        let name = Arc::<str>::from(name);
        let tls = self.direct_tls(Vec::from_iter(identities));
        let cluster =
            ClusterPlan { tls, connect_timeout, ..ClusterPlan::original_destination(&name) };
        self.route_to_original_destination(&cluster)
    }

    /// Returns the mTLS settings for calling an instance of one of `services` at its own address.
    fn direct_tls(&self, services: Vec<Arc<str>>) -> Option<UpstreamTls> {
        self.mesh.mtls.sends_tls.then(|| UpstreamTls {
            mesh: self.mesh_name.clone(),
            services,
            sni: None,
            zone: None,
            params: self.whole.settings.tls.clone(),
        })
    }

    fn route_to_original_destination(&self, cluster: &ClusterPlan) -> DirectRoute {
        let name = cluster.name.clone();
        let kind = FilterKind::TcpProxy {
            backoff: None,
            awaits_handshake: false,
            clusters: vec![(name.clone(), 1)],
            connection: ConnectionSettings {
                idle: Limit::Never,
                request_headers: Limit::Never,
                connect_attempts: 1,
            },
            logs_failures: true,
            logs: Vec::new(),
        };
        let filter = FilterPlan { name: name.clone(), stat_prefix: name, kind };
        let cache = self.world.cache();
        DirectRoute {
            cluster: cache.clusters.intern(cluster),
            filter: cache.filters.intern(&filter),
        }
    }
}
