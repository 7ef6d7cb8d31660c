//! The clusters of servers outside the mesh.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::spec::EGRESS_IDENTITY;
use higuma_model::{Key, fnv1a};
use higuma_policy::plan::{
    Access, CERTIFICATE_HEADER, ClusterSettings, Limit, RETRY_POLICY_HEADER, TAGS_HEADER,
};
use higuma_policy::services::{ExternalEndpoint, Origination, Pem};
use higuma_policy::{Destination, Protocol};

use super::cluster::MirrorLimits;
use super::{ClusterPlan, Discovery, HttpPool, HttpVersion, Sidecar, UnmeshedAccess, UpstreamTls};
use crate::names;
use crate::proxy::{HostPolicy, ListenerRevision, Problem, Proxy};
use crate::world::{External, Service, ServiceFacts, Takeover};

/// Request headers that describe the mesh, and must not leave it.
pub(crate) const PRIVATE_HEADERS: &[&str] =
    &[TAGS_HEADER, RETRY_POLICY_HEADER, names::HEALTH_CHECK_HEADER, CERTIFICATE_HEADER];

/// A server outside the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Server {
    /// A DNS name or an IP address.
    pub(crate) host: String,
    pub(crate) port: u16,
    /// Those of a cluster are contiguous from 0.
    pub(crate) priority: u32,
    pub(crate) tls: Option<Arc<Origination<Pem>>>,
    /// The file with the host's CAs, if `tls` needs them.
    pub(crate) roots: Option<Arc<str>>,
    /// The name that Envoy resolves instead, if `host` must not resolve to a local address.
    pub(crate) filtered_name: Option<String>,
}

impl Server {
    /// Returns an error that completes "because", if the proxy cannot verify the server.
    pub(super) fn new(
        host: &str,
        port: u16,
        tls: Option<Arc<Origination<Pem>>>,
        proxy: &Proxy,
    ) -> Result<Self, &'static str> {
        let needs_roots = tls.as_ref().is_some_and(|tls| tls.verifies_chain && tls.ca.is_none());
        let missing = "the proxy's host has no CA certificates: install them or set SSL_CERT_FILE";
        let roots = needs_roots.then(|| proxy.system_roots.clone().ok_or(missing)).transpose()?;
        let filtered_name = proxy.host.filtered_name(host, proxy.key.mesh());
        Ok(Self { host: host.to_owned(), port, priority: 0, tls, roots, filtered_name })
    }

    /// Returns the server for an endpoint of an external service.
    fn external(
        external: &External,
        endpoint: &ExternalEndpoint,
        proxy: &Proxy,
    ) -> Result<Self, Problem> {
        let skipped = |reason: &str| {
            Problem::skipped(&external.key, format!("gets no traffic, because {reason}"))
        };

        let ExternalEndpoint { address, port, .. } = endpoint;
        if !proxy.host.allows_external_server(address) {
            return Err(skipped(&format!(
                "{address} is a local address: the operator of the proxy's host can add \
                 local-addresses to its --capabilities"
            )));
        }

        let server = Self::new(address, *port, external.tls.clone()?, proxy).map_err(skipped)?;
        // An egress belongs to no mesh.
        Ok(Self { filtered_name: proxy.host.filtered_name(address, external.key.mesh()), ..server })
    }
}

impl ClusterPlan {
    /// Returns the cluster of external servers, without those that `report` is called for.
    pub(super) fn external(
        name: &Arc<str>,
        externals: &[&Arc<External>],
        settings: &ClusterSettings,
        service: &Service,
        proxy: &Proxy,
        mut report: impl FnMut(Problem),
    ) -> Self {
        let mesh = &service.settings;
        let mut servers = Vec::new();
        for external in externals {
            for problem in &external.unusable_secrets {
                report(problem.clone());
            }

            let failover = u32::from(mesh.locality_aware && external.is_elsewhere(&mesh.zone));
            for endpoint in &external.endpoints {
                match Server::external(external, endpoint, proxy) {
                    Ok(server) => {
                        servers
                            .push(Server { priority: endpoint.priority.max(failover), ..server });
                    }
                    Err(problem) => report(problem),
                }
            }
        }
        let priorities: BTreeSet<_> = servers.iter().map(|server| server.priority).collect();
        for server in &mut servers {
            // An earlier version has stored any number of priorities.
            let rank: u32 = priorities.range(..server.priority).map(|_| 1).sum();
            server.priority = rank.min(ExternalEndpoint::MAX_PRIORITIES - 1);
        }
        let protocol =
            externals.iter().map(|external| external.protocol).min().unwrap_or(Protocol::Tcp);
        let mut http = HttpVersion::of(protocol).map(|version| HttpPool::new(version, settings));
        // The default exists to renew mTLS handshakes.
        let is_default =
            |pool: &&mut HttpPool| pool.max_duration == ClusterSettings::OUTBOUND.max_duration;
        http.iter_mut().filter(is_default).for_each(|pool| pool.max_duration = Limit::Never);

        let port = service.facts.port.as_ref();
        let called_as = port.map(|port| format!("{}.extsvc.mesh.local", port.meta.display_name()));
        Self {
            http,
            called_as,
            locality: None,
            ..Self::new(name, Discovery::Servers(servers), settings)
        }
    }

    pub(super) fn protocol(&self) -> Protocol {
        self.http.map_or(Protocol::Tcp, |pool| {
            if pool.accepts_http2() { Protocol::Http2 } else { Protocol::Http }
        })
    }
}

/// What the clusters of an outbound depend on, and report, because of servers outside the mesh.
#[derive(Debug, Default)]
pub(super) struct ExternalUse {
    /// The permissions that the sidecar enforces itself, and whether each allows it.
    permissions: Vec<(Arc<Access>, bool)>,
    /// The services with unmeshed endpoints, and whether the sidecar may call those.
    unmeshed: Vec<(Arc<ServiceFacts>, UnmeshedAccess)>,
    system_roots: Option<Arc<str>>,
    /// Set if the sidecar connects to an external server itself.
    host: Option<HostPolicy>,
    /// The hashes of the external services that the sidecar may call.
    pub(super) servers: BTreeSet<u64>,
    /// The same for those that instances have replaced.
    replaced_servers: BTreeSet<u64>,
    /// Whether instances have replaced any external server, even one that only an egress calls.
    has_takeover: bool,
    pub(super) problems: Vec<Problem>,
}

impl ExternalUse {
    /// Returns whether the sidecar connects to an external server itself.
    pub(super) fn is_direct(&self) -> bool {
        self.host.is_some()
    }

    pub(super) fn replaced_servers(&self) -> Vec<u64> {
        self.replaced_servers.difference(&self.servers).copied().collect()
    }

    /// Returns the backoff between the attempts of a TCP connection. When the last instance leaves, its ingress knows
    /// that before the callers in other zones do. Their attempts must last until they have the external servers again.
    pub(super) fn backoff(&self) -> Option<Duration> {
        self.has_takeover.then_some(Duration::from_millis(250))
    }

    pub(super) fn unmeshed_access(&self) -> Option<UnmeshedAccess> {
        self.unmeshed.iter().map(|(_, access)| *access).min()
    }
}

fn server_hash(server: &External) -> u64 {
    fnv1a(server.key.to_string().bytes())
}

impl Sidecar<'_> {
    fn is_permitted(&self, access: &Access) -> bool {
        let caller = self.mesh.caller(self.world.zone(), &self.proxy.key, self.dataplane);
        access.authorizer(&self.mesh_name)(&caller)
    }

    /// Returns whether the sidecar may call the `servers` of a subset, which have the same permissions.
    fn check_permission(&self, servers: &[&Arc<External>], used: &mut ExternalUse) -> bool {
        let Some(first) = servers.first() else { return false };

        let access = first.access.get(self.mesh);
        let is_permitted = self.is_permitted(access);
        used.permissions.push((access.clone(), is_permitted));
        is_permitted
    }

    pub(super) fn has_same_use(&self, known: &ExternalUse) -> bool {
        known.permissions.iter().all(|(access, allowed)| self.is_permitted(access) == *allowed)
            && known.unmeshed.iter().all(|(facts, access)| self.unmeshed_access(facts) == *access)
            && (!known.is_direct() || known.system_roots == self.proxy.system_roots)
            && known.host.is_none_or(|host| host == self.proxy.host)
    }

    /// Returns the cluster of a destination: its instances and other zones, or else its external servers.
    /// A caller without permission gets neither their addresses nor their keys.
    pub(super) fn cluster(
        &self,
        to: &Destination,
        settings: &ClusterSettings,
        used: &mut ExternalUse,
    ) -> ClusterPlan {
        let (name, service) = (names::backend(Some(to)).into(), self.mesh.service(&to.service));
        let facts = service.map(|service| &service.facts);
        let (mut servers, problems) =
            facts.map(|facts| facts.servers(&to.tags)).unwrap_or_default();
        let locality = settings.locality.as_deref();
        let takeover = service.map_or(Takeover::None, |it| it.takeover(&to.tags, locality));
        used.problems.extend(servers.iter().filter_map(|server| takeover.problem(server)));

        let mut direct = service.filter(|it| !it.settings.uses_egress && !servers.is_empty());
        if takeover == Takeover::Complete {
            used.has_takeover = true;
            if direct.take().is_some() && self.check_permission(&servers, used) {
                used.replaced_servers.extend(servers.iter().map(|server| server_hash(server)));
            }
        }

        let mut cluster = if let Some(service) = direct {
            if !self.check_permission(&servers, used) {
                servers.clear();
            }
            used.system_roots.clone_from(&self.proxy.system_roots);
            used.host = Some(self.proxy.host);
            used.problems.extend(problems);
            used.servers.extend(servers.iter().map(|server| server_hash(server)));
            let report = |problem| used.problems.push(problem);
            ClusterPlan::external(&name, &servers, settings, service, self.proxy, report)
        } else {
            let mut services =
                Vec::from_iter(facts.into_iter().flat_map(|it| it.identities.iter().cloned()));
            services.extend(services.is_empty().then(|| to.service.clone()));
            let is_egress = service.is_some_and(|it| it.settings.uses_egress && it.is_tag());
            services.extend((is_egress && !servers.is_empty()).then(|| EGRESS_IDENTITY.into()));
            let sni = Some(names::sni(&self.mesh_name, &to.service, &to.tags));
            let tls = self.mesh.mtls.sends_tls.then(|| UpstreamTls {
                mesh: self.mesh_name.clone(),
                services,
                zone: service
                    .filter(|it| it.settings.uses_egress)
                    .and_then(|it| it.remote_zone())
                    .cloned(),
                params: self.whole.settings.tls.clone(),
                sni: sni.filter(|sni| sni.len() <= names::MAX_SNI_BYTES),
            });
            ClusterPlan {
                tls,
                ..ClusterPlan::service(&name, settings, facts.is_some_and(|it| it.is_remote))
            }
        };
        if let Some(facts) = facts.filter(|facts| !facts.unmeshed.is_empty() && cluster.uses_eds())
        {
            let access = self.unmeshed_access(facts);
            used.unmeshed.push((facts.clone(), access));
            if access == UnmeshedAccess::Allowed {
                cluster.include_unmeshed(facts);
            }
        }
        match facts.and_then(|facts| facts.protocol) {
            Some(protocol) if protocol.is_http() => cluster.allow_replaced_connections(),
            Some(_) if cluster.uses_eds() => cluster.keep_http_version(),
            _ => {}
        }
        cluster.hides_timeouts = self.proxy.revision >= ListenerRevision::V2;
        if let Some(port) = facts.and_then(|facts| facts.port.as_ref()) {
            cluster.stat_name = names::port_stat(&self.mesh_name, port);
        }
        cluster
    }

    /// Adds clusters without servers, if `destination` is an external service that the proxy may not call.
    pub(super) fn add_denied_cluster(&mut self, destination: &Destination) {
        let mut used = ExternalUse::default();
        let cluster = self.cluster(destination, &ClusterSettings::OUTBOUND, &mut used);
        if used.is_direct() && used.servers.is_empty() {
            self.plan.clusters.push(self.world.cache().clusters.intern(&cluster));
            self.plan.clusters.push(
                self.world.cache().clusters.intern(&cluster.for_mirror(MirrorLimits::DENIED)),
            );
        }
    }

    /// Reports that the mesh needs an egress, if the zone has none.
    pub(super) fn check_egress(&mut self) {
        if self.mesh.uses_egress() && self.world.egresses().is_empty() {
            let message = "routing.zoneEgress is set, but this zone has no egress, so other zones and external \
                services are unreachable: run `higuma egress run`";
            self.plan.report(Problem::new(&Key::mesh_resource(&self.mesh_name), message));
        }
    }
}
