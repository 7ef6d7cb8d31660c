//! Traffic that the host redirects to the proxy.
//!
//! Envoy hands a redirected connection to the listener with its original destination. If there is
//! none, the listener that accepted it passes it through or closes it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use higuma_model::spec::{Redirect, TransparentProxying};
use higuma_model::{Account, Owner, QuotaScope};
use higuma_policy::plan::{ConnectionSettings, Limit, Passthrough};
use higuma_policy::{ANY_SERVICE, Destination, NAMESPACE_LABEL, Tags};

use super::outbound::VIP_PORT;
use super::{
    Address, ClusterPlan, Direction, FilterKind, FilterPlan, Handler, HostnamePlan, ListenerPlan,
    Refusal, Sidecar, Unmatched, UpstreamTls,
};
use crate::cache::Shared;
use crate::names;
use crate::proxy::Problem;
use crate::world::{Service, VipClaim};

impl Sidecar<'_> {
    /// Returns whether connections to `address` arrive by redirection, so that Envoy must not bind it.
    pub(super) fn is_virtual(&self, (ip, _): Address) -> bool {
        self.dataplane.networking.transparent().is_some() && !ip.is_loopback()
    }

    pub(super) fn add_transparent(&mut self) {
        let Some(settings) = self.dataplane.networking.transparent() else { return };
        for (redirect, ip, port) in settings.listeners() {
            match self.bind((ip, port)) {
                Ok(()) => self.add_redirect_listener(redirect, (ip, port)),
                Err(reason) => self.report(format!("redirect port {port}: {reason}")),
            }
        }
        for service in self.mesh.reachable(&self.proxy.key) {
            self.add_named_outbounds(service);
            self.add_cluster_outbounds(service);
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
            services.for_each(|service| self.add_direct_access(service));
            self.plan.direct_access.extend(direct.iter().map(|name| name.as_str().into()));
        }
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
            Redirect::Inbound if self.mesh.is_strict() => {
                (Direction::Inbound, Err(Refusal::UndeclaredPort))
            }
            Redirect::Inbound => {
                (Direction::Inbound, Ok(Some(TransparentProxying::source_for(address.0))))
            }
            Redirect::Outbound if allows_passthrough => (Direction::Outbound, Ok(None)),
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
        let closed = if is_open { self.mesh.cluster_ips.clone() } else { Arc::default() };
        let handler = Handler::Redirected(Unmatched { closed, allowed, others: passthrough });
        let listener = ListenerPlan::new(direction, address, handler);
        self.plan.listeners.push(self.world.cache().listeners.intern(&listener));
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
                    for port in ports.clone().copied().chain([VIP_PORT]) {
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

    /// Adds outbounds on the addresses that Kubernetes' DNS returns for a service, and on those of its
    /// external servers.
    fn add_cluster_outbounds(&mut self, service: &Arc<str>) {
        let servers = self.mesh.service(service).into_iter().flat_map(|it| it.intercepted());
        let servers =
            servers.filter_map(|it| Some(SocketAddr::new(it.address.parse().ok()?, it.port)));
        // Calls to loopback are never redirected.
        let servers = servers.filter(|address| !address.ip().is_loopback()).map(Some);
        for address in self.world.cluster_addresses(service).chain(servers) {
            let Some(address) = address.map(|address| (address.ip(), address.port())) else {
                if let Some(service) = self.mesh.service(service) {
                    self.add_headless(service);
                }
                self.plan.direct_access.push(service.clone());
                continue;
            };
            if self.bind(address).is_ok() {
                let destination = Destination { service: service.clone(), tags: Tags::new() };
                self.add_outbound(address, &destination);
            }
        }
    }

    fn add_hostname(&mut self, hostname: &HostnamePlan) {
        self.plan.hostnames.push(self.world.cache().hostnames.intern(hostname));
    }

    /// Adds the pods of a headless Service. In the proxies of other namespaces, its own pays for them.
    fn add_headless(&mut self, service: &Service) {
        let instances = &service.members.instances;
        let Some((pod, _)) = instances.keys().next() else { return };
        let client = self.mesh.proxy(self.world.zone(), &self.proxy.key, self.dataplane);
        let own_namespace = client.labels.get(NAMESPACE_LABEL);

        if let Some(namespace) = Destination::namespace_of(&service.name)
            && own_namespace.is_none_or(|own| own != namespace)
        {
            let account = Account {
                owner: Owner::zone(self.world.zone()),
                scope: QuotaScope::Namespace,
                name: namespace.into(),
            };
            if !self.memory_usage.charge_listeners(&account, instances.len()) {
                let message = format!(
                    "other namespaces cannot call {:?} at its pods' addresses, because {}",
                    service.name,
                    self.memory_usage.over_quota(&account)
                );
                return self.plan.report(Problem::skipped(pod, message));
            }
        }
        self.add_direct_access(service);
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

    /// Adds a listener for each instance of a service in this zone, which connects only to it.
    fn add_direct_access(&mut self, service: &Service) {
        let name = Arc::<str>::from(format!("direct_access:{}", service.name));
        let (mesh, mut to) = (self.mesh_name.clone(), Vec::new());
        to.extend(service.facts.identities.iter().cloned());
        to.extend(to.is_empty().then(|| service.name.clone()));
        let params = self.whole.settings.tls.clone();
        let tls = self.mesh.mtls.sends_tls.then_some(UpstreamTls {
            mesh,
            services: to,
            sni: None,
            params,
        });
        let cluster = ClusterPlan {
            tls,
            connect_timeout: self.connect_timeout(&service.name),
            ..ClusterPlan::original_destination(&name)
        };
        let kind = FilterKind::TcpProxy {
            clusters: vec![(name.clone(), 1)],
            connection: ConnectionSettings {
                idle: Limit::Never,
                request_headers: Limit::Never,
                connect_attempts: 1,
            },
            logs_failures: true,
            logs: Vec::new(),
        };
        let proxy = FilterPlan { name: name.clone(), stat_prefix: name, kind };
        let proxy: Shared<_> = self.world.cache().filters.intern(&proxy);
        for instance in service.members.instances.values() {
            let address = (instance.address, instance.port);
            let is_own = self.dataplane.networking.address.parse() == Ok(instance.address);
            if !is_own && self.is_virtual(address) && self.bind(address).is_ok() {
                let handler = Handler::Direct(proxy.clone());
                let listener = ListenerPlan {
                    service: Some(service.name.clone()),
                    is_virtual: true,
                    ..ListenerPlan::new(Direction::Outbound, address, handler)
                };
                self.plan.listeners.push(self.world.cache().listeners.intern(&listener));
                self.plan.clusters.push(self.world.cache().clusters.intern(&cluster));
            }
        }
    }
}
