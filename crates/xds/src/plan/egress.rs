//! Traffic that leaves this zone.
//!
//! ```text
//! sidecar ──mTLS──► egress ──the same TLS, routed by SNI──► ingress of another zone
//!                     └──permissions, then plaintext or new TLS──► external server
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_model::Key;
use higuma_model::spec::Tags;
use higuma_policy::plan::{ClusterSettings, TlsParams, UNDELIVERED_HEADER};
use higuma_policy::{Context, Labels, Report, subset_tags};

use super::inbound::{route_to, routes};
use super::{
    Authorization, ClusterPlan, Direction, EgressChain, FilterKind, FilterPlan, Handler, HttpPlan,
    ListenerPlan, PRIVATE_HEADERS, ProxyPlan, RouteTable, WholeProxy,
};
use crate::cache::Shared;
use crate::names;
use crate::proxy::{Problem, Proxy};
use crate::world::{Fallback, MeshWorld, Preference, Service, World};

/// The state of an egress's plan while the meshes are added.
struct Egress<'a> {
    world: &'a World,
    proxy: &'a Proxy,
    plan: ProxyPlan,
    /// Both by SNI.
    passthrough: BTreeMap<Arc<str>, Option<Fallback>>,
    chains: BTreeMap<Arc<str>, EgressChain>,
    /// The original spelling of each chain's SNI. Envoy ignores case.
    spellings: BTreeMap<Arc<str>, String>,
}

/// Plans a zone egress. It serves every mesh with mTLS, so that a mesh can start or stop using it at once.
pub(super) fn plan(world: &World, proxy: &Proxy) -> ProxyPlan {
    let problems = world.problems_for(&proxy.key).to_vec();
    let plan = ProxyPlan { problems, ..ProxyPlan::default() };
    let Some(own) = world.egresses().iter().find(|egress| egress.key == proxy.key) else {
        return plan;
    };
    let (passthrough, chains, spellings) = Default::default();
    let mut egress = Egress { world, proxy, plan, passthrough, chains, spellings };
    for (_, mesh) in world.meshes().filter(|(_, mesh)| mesh.mtls.takes_tls) {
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
        for service in mesh.services().filter(|service| service.leaves_zone()) {
            let cx = Context { mesh: &mesh.context, services: mesh };
            let settings = policies.outbound(&service.name, mesh).cluster(&service.name, cx);
            egress.add_remote(service, &settings);
            let sets = service.facts.externals.iter().filter(|_| service.is_tag());
            let sets: BTreeSet<_> = sets
                .map(|it| subset_tags(&it.tags))
                .chain(service.subset_tags().cloned())
                .collect();
            for tags in sets {
                egress.add_external(mesh, (service, &tags), &settings, whole.settings.tls.as_ref());
            }
        }
    }
    let Egress { mut plan, passthrough, chains, .. } = egress;
    let handler = Handler::Sni(passthrough.into_iter().collect(), chains.into_values().collect());
    plan.listeners.push(Shared::new(ListenerPlan::new(Direction::Inbound, own.address, handler)));
    plan.skip_unwritable_health_logs(world, proxy);
    plan
}

impl Egress<'_> {
    fn add_remote(&mut self, service: &Service, settings: &ClusterSettings) {
        let preference =
            settings.locality.clone().map(|locality| Preference { locality, values: Vec::new() });
        for route in service.egress_routes(preference).iter() {
            if route.sni.len() <= names::MAX_SNI_BYTES && !self.passthrough.contains_key(&route.sni)
            {
                self.passthrough.insert(route.sni.clone(), route.fallback.clone());
                let cluster = ClusterPlan::passthrough(&route.sni, &route.name);
                self.plan.clusters.push(self.world.cache().clusters.intern(&cluster));
                self.plan.endpoints.push(route.endpoints.clone());
            }
        }
    }

    /// Returns the SNI of a new chain. Two that differ only in case get none, because their traffic
    /// cannot be told apart.
    fn claim(&mut self, spelling: String, server: &Key) -> Option<Arc<str>> {
        let sni = Arc::<str>::from(spelling.to_ascii_lowercase());
        let Some(other) = self.spellings.get(&sni) else {
            self.spellings.insert(sni.clone(), spelling);
            return Some(sni);
        };
        if *other != spelling {
            let message = format!("gets no traffic: {spelling} and {other} differ only in case");
            self.plan.report(Problem::new(server, message));
            self.chains.remove(&sni);
        }
        None
    }

    /// Adds the filter chain for a subset's servers. The egress acts as their sidecar.
    fn add_external(
        &mut self,
        mesh: &MeshWorld,
        (service, tags): (&Service, &Tags),
        settings: &ClusterSettings,
        tls: Option<&Arc<TlsParams>>,
    ) {
        let (mut servers, problems) = service.facts.servers(tags);
        servers.retain(|server| !server.is_elsewhere(self.world.zone()));
        let mesh_name = &service.settings.mesh;
        let Some(first) = servers.first() else { return };
        let Some(sni) = self.claim(names::sni(mesh_name, &service.name, tags), &first.key) else {
            return;
        };
        // No SNI of a passthrough route ends like this, so a client cannot select the cluster directly.
        let name = Arc::<str>::from(format!("external|{sni}|"));
        let mut report = |problem: Problem| self.plan.report(problem);
        problems.into_iter().for_each(&mut report);
        let cluster = ClusterPlan {
            stat_name: names::stat(&format!("{mesh_name}_{}", names::short(&service.name))),
            balancer: settings.balancer.unwrap_or_default(),
            ..ClusterPlan::external(
                &name,
                &servers,
                (settings, &service.settings),
                self.proxy,
                report,
            )
        };
        let (protocol, cx) = (cluster.protocol(), Context { mesh: &mesh.context, services: mesh });
        let mut inbound =
            first.selection.inbound(&service.name, protocol, cx, &mut Report::default());
        let mtls = Authorization::new(mesh_name, mesh, first.access.clone());
        let (stat_prefix, connection) = (Arc::<str>::from(&*cluster.stat_name), inbound.connection);
        let handler = if protocol.is_http() {
            self.plan.routes.push(self.world.cache().routes.intern(&RouteTable {
                name: name.clone(),
                host: stat_prefix.clone(),
                routes: routes(&route_to(name.clone()), &inbound, true),
                limits: std::mem::take(&mut inbound.request_limits),
                authorization: Some(mtls.clone()),
                rewrites_host: true,
                add_to_requests: None,
                remove_from_requests: PRIVATE_HEADERS,
                remove_from_responses: &[UNDELIVERED_HEADER],
            }));
            let default_host = names::short(&service.name);
            Handler::Http(HttpPlan {
                route: name,
                stat_prefix,
                default_host,
                connection,
                logs: Vec::new(),
                tracing: None,
            })
        } else {
            let filter = |kind| {
                Shared::new(FilterPlan {
                    name: name.clone(),
                    stat_prefix: stat_prefix.clone(),
                    kind,
                })
            };
            let (clusters, logs) = (vec![(name.clone(), 1)], Vec::new());
            let proxy =
                filter(FilterKind::TcpProxy { clusters, connection, logs_failures: true, logs });
            Handler::Tcp { rbac: Some(filter(FilterKind::Rbac(mtls.clone()))), proxy, ecds: false }
        };
        self.plan.clusters.push(self.world.cache().clusters.intern(&cluster));
        self.plan.identities.insert(mesh_name.clone());
        let is_full = service.is_tag() && first.tags.len() == tags.len() + 1;
        let pattern = is_full.then(|| names::subset_snis(mesh_name, &service.name, tags));
        let (tls, connection_limit) = (tls.cloned(), inbound.connection_limit);
        self.chains.insert(
            sni.clone(),
            EgressChain { sni, pattern, mtls, tls, connection_limit, handler },
        );
    }
}
