//! The index of one mesh.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use higuma_model::labels::{POD_UID, SERVING, TERMINATING};
use higuma_model::spec::{Dataplane, Mesh, MtlsProgress, Outbound, Prometheus, Tags};
use higuma_model::{Key, Kind, Resource};
use higuma_policy::identity::{Identities, MeshIdentity, MeshTrust};
use higuma_policy::plan::{Caller, Collector};
use higuma_policy::services::{ExternalService, Pem, ServicePort, ServiceRef, VirtualOutbound};
use higuma_policy::{BackendName, Labels, MeshContext, Policies, Protocol, Proxy, Services};
use imbl::{OrdMap, OrdSet};

use super::ServiceUpdate;
use super::catalog::{Catalog, JoinedPorts};
use super::cluster::ClosedIps;
use super::scope::{Callers, RouteReach, Scope};
use super::service::{InstanceId, Members, Service, ServiceFacts};
use crate::plan::policy_key;
use crate::proxy::Problem;

/// A MeshTrust.
#[derive(Debug, Clone)]
pub(super) struct Trust {
    domain: String,
    /// The size of its CAs as proxies get them, or `None` if one is invalid.
    pem_bytes: Option<usize>,
}

impl From<MeshTrust> for Trust {
    fn from(spec: MeshTrust) -> Self {
        Self { pem_bytes: spec.anchors().map(|pem| pem.len()), domain: spec.trust_domain }
    }
}

/// The indexed state of one mesh.
#[derive(Debug, Clone, Default)]
pub(crate) struct MeshWorld {
    pub(crate) spec: Option<Arc<Mesh>>,
    /// The stored progress of the mTLS rollout, if any.
    pub(super) progress: Option<Arc<MtlsProgress>>,
    /// The mTLS state in effect.
    pub(crate) mtls: Arc<MtlsProgress>,
    /// Tags by which permissions select the metrics endpoint, or `None` if metrics are disabled.
    pub(super) metrics_tags: Option<Arc<Tags>>,
    /// The Dataplanes without their outbounds. See [`Self::outbounds`].
    pub(crate) dataplanes: OrdMap<Key, Arc<Dataplane>>,
    /// The Dataplane resources, kept for their labels and outbounds.
    pub(super) labels: OrdMap<Key, Arc<Resource>>,
    /// Index of Dataplanes by service.
    pub(super) by_service: OrdSet<(Arc<str>, Key)>,
    /// Index of Dataplanes by namespace.
    pub(super) by_namespace: OrdSet<(Arc<str>, Key)>,
    pub(crate) context: Arc<MeshContext>,
    /// The MeshOpenTelemetryBackends, with their creation times.
    pub(super) collectors: OrdMap<Key, (i64, (Labels, Collector))>,
    pub(crate) policies: Policies<Key>,
    pub(super) services: OrdMap<Arc<str>, Arc<Service>>,
    pub(super) members: OrdMap<Arc<str>, Members>,
    /// The ports of MeshServices that each local instance belongs to, if there are any.
    pub(super) ports_by_instance: OrdMap<InstanceId, JoinedPorts>,
    /// How many of those exceed what each instance is guaranteed.
    pub(super) extra_ports: usize,
    /// The generated hosts that exceed what each service is guaranteed.
    pub(super) extra_hosts: usize,
    /// The services that got only some of the hosts that VirtualOutbounds yield.
    pub(super) lacking_hosts: OrdSet<Arc<str>>,
    /// Reference counts of the subsets that routes use as destinations.
    pub(super) route_subsets: OrdMap<(Arc<str>, Tags), usize>,
    /// Reference counts of the tag sets whose instances retries avoid.
    pub(super) omitted_hosts: OrdMap<Tags, usize>,
    /// Reference counts of the other services to which routes send a service's traffic.
    pub(super) route_backends: OrdMap<(Arc<str>, RouteReach), OrdMap<BackendName, usize>>,
    /// Reference counts of the namespaces whose policies read their callers' tags. `None` is the whole mesh.
    pub(super) tag_readers: OrdMap<Option<String>, usize>,
    pub(crate) catalog: Catalog,
    pub(super) virtual_outbounds: OrdMap<Key, Arc<VirtualOutbound>>,
    pub(super) externals: OrdMap<Key, Arc<ExternalService>>,
    /// The Secrets that users wrote, by name.
    pub(super) secrets: OrdMap<Arc<str>, Pem>,
    /// The MeshIdentities, each with the name at its owner.
    pub(super) stored_identities: OrdMap<Key, (String, MeshIdentity)>,
    identities: Arc<Identities>,
    pub(super) trusts: OrdMap<Key, Trust>,
    /// This zone's MeshServices that differ from what they should be, by name.
    pub(super) service_updates: OrdMap<Arc<str>, ServiceUpdate>,
    /// The scopes of the transparent proxies.
    pub(super) scopes: OrdMap<Key, Arc<Scope>>,
    /// The callers of each service that has instances or still holds a host name.
    pub(super) callers: OrdMap<Arc<str>, Arc<Callers>>,
    pub(super) closed_ips: ClosedIps,
}

impl MeshWorld {
    /// Recomputes the fields derived from the Mesh and its mTLS progress.
    pub(super) fn recompute(&mut self) {
        self.identities = Arc::new(Identities(self.stored_identities.values().cloned().collect()));
        let goal = || self.mtls_target().map(Arc::new);
        self.mtls = self.progress.clone().or_else(goal).unwrap_or_default();
        let logging = self.spec.as_ref().and_then(|mesh| mesh.logging.clone());
        let tracing = self.spec.as_ref().and_then(|mesh| mesh.tracing.clone());
        let mut collectors: Vec<_> = self.collectors.values().collect();
        collectors.sort_by_key(|(created, _)| created);
        let collectors = collectors.into_iter().map(|(_, collector)| collector.clone()).collect();
        let skips_default_retries =
            self.spec.as_ref().is_some_and(|mesh| mesh.skips_default_retries());
        self.context =
            Arc::new(MeshContext { logging, tracing, collectors, skips_default_retries });
        let metrics = self.spec.as_ref().and_then(|mesh| mesh.metrics.as_ref()?.enabled());
        let tags = |conf: Option<&Prometheus>| conf.cloned().unwrap_or_default().tags();
        self.metrics_tags = metrics.map(|backend| Arc::new(tags(backend.conf.as_ref())));
    }

    pub(super) fn mtls_target(&self) -> Option<MtlsProgress> {
        Some(MtlsProgress::target(self.spec.as_ref()?, &self.identities))
    }

    /// Returns the trust domains of the MeshTrusts that are in effect in the mesh `name`.
    pub(crate) fn foreign_trust_domains(&self, name: &str, zone: &str) -> BTreeSet<String> {
        let domains = self.trusts.values().map(|trust| &trust.domain);
        domains
            .filter(|domain| !self.identities.is_own_trust_domain(name, zone, domain))
            .cloned()
            .collect()
    }

    /// Returns the problems of the MeshTrusts that no proxy gets.
    pub(super) fn skipped_trusts(&self, zone: &str) -> impl Iterator<Item = Problem> {
        self.trusts.iter().filter_map(|(key, trust)| self.trust_problem(zone, key, trust))
    }

    /// Returns the problems of the settings that require mTLS, if the mesh `name` has none.
    pub(super) fn skipped_without_mtls(&self, name: &str, zone: &str) -> Vec<Problem> {
        let mut problems = Vec::new();
        if self.mtls_target().is_none_or(|target| target.takes_tls) {
            return problems;
        }

        let reason =
            format!("because mesh {name} has no mTLS: set mtls.enabledBackend in the Mesh");
        for policy in self.policies.requiring_mtls().filter(|policy| policy.reaches_zone(zone)) {
            let message = format!("its proxies accept plaintext, {reason}");
            problems.push(Problem::skipped(&policy_key(name, policy.name()), message));
        }

        let fields =
            self.spec.as_ref().map(|mesh| mesh.fields_requiring_mtls()).unwrap_or_default();
        if !fields.is_empty() {
            let message = format!("its proxies ignore {}, {reason}", fields.join(" and "));
            problems.push(Problem::skipped(&Key::mesh_resource(name), message));
        }
        problems
    }

    fn trust_problem(&self, zone: &str, key: &Key, trust: &Trust) -> Option<Problem> {
        if self.identities.is_own_trust_domain(key.mesh(), zone, &trust.domain) {
            let message = format!("ignored: {} is a trust domain of the mesh itself", trust.domain);
            return Some(Problem::skipped(key, message));
        }
        let message = "ignored: a CA certificate does not follow RFC 5280 or has more than 32 attributes in a name";
        trust.pem_bytes.is_none().then(|| Problem::skipped(key, message))
    }

    /// Estimates the PEM bytes of the CAs that its proxies trust, except for the two of a rotation.
    pub(crate) fn additional_ca_bytes(&self) -> usize {
        const OWN_CA_BYTES: usize = 2 << 10;

        let foreign: usize = self.trusts.values().filter_map(|trust| trust.pem_bytes).sum();
        foreign + self.mtls.trusts.len().saturating_sub(2) * OWN_CA_BYTES
    }

    /// Returns the resources behind the last `bytes` of the CAs that the proxies of the mesh `name` trust.
    pub(crate) fn sources_of_last_cas(&self, name: &str, zone: &str, mut bytes: usize) -> Vec<Key> {
        let mut sources = Vec::new();
        for (key, trust) in self.trusts.iter().rev() {
            if bytes > 0 && self.trust_problem(zone, key, trust).is_none() {
                sources.push(key.clone());
                bytes = bytes.saturating_sub(trust.pem_bytes.unwrap_or_default());
            }
        }
        if bytes > 0 {
            sources.push(Key::mesh_resource(name));
        }
        sources
    }

    /// Returns the names in a proxy's certificate.
    pub(crate) fn caller(&self, zone: &str, key: &Key, dataplane: &Dataplane) -> Caller {
        let proxy = self.proxy(zone, key, dataplane);
        let id = self.spiffe_id(key.mesh(), &proxy).and_then(Result::ok);
        dataplane.to_caller(proxy.name, id)
    }

    /// Returns the ID that a MeshIdentity gives a proxy, if one selects it.
    pub(crate) fn spiffe_id(
        &self,
        mesh: &str,
        proxy: &Proxy<'_>,
    ) -> Option<Result<String, String>> {
        let (name, identity) =
            self.identities.select(proxy, |it| self.mtls.identities.contains(it))?;
        Some(
            identity
                .spiffe_id(mesh, proxy)
                .map_err(|why| format!("MeshIdentity {name} gives it no ID: spiffeID {why}")),
        )
    }

    /// Returns whether all proxies use mTLS, so that an inbound can require it.
    pub(crate) fn has_completed_mtls(&self) -> bool {
        self.mtls.sends_tls && !self.mtls.is_switching
    }

    /// Returns a proxy's metrics configuration, if metrics are enabled.
    pub(crate) fn metrics(&self, dataplane: &Dataplane) -> Option<Prometheus> {
        let enabled = self.spec.as_ref()?.metrics.as_ref()?.enabled()?;
        let conf = enabled.conf.clone().unwrap_or_default();
        Some(conf.for_proxy(dataplane))
    }

    /// Returns the name of a Dataplane in its zone.
    pub(crate) fn name_of<'a>(&'a self, key: &'a Key) -> &'a str {
        self.labels.get(key).map_or_else(|| key.name(), |resource| resource.name_at_owner())
    }

    pub(crate) fn is_pod(&self, key: &Key) -> bool {
        self.labels.get(key).is_some_and(|resource| resource.labels.contains_key(POD_UID))
    }

    /// Returns whether a proxy belongs to a pod that is not terminating.
    pub(crate) fn is_running_pod(&self, key: &Key) -> bool {
        self.labels.get(key).is_some_and(|resource| {
            resource.labels.contains_key(POD_UID) && !resource.labels.contains_key(TERMINATING)
        })
    }

    /// Returns whether a proxy belongs to a terminating pod that passes its readiness probe.
    pub(crate) fn serves_while_terminating(&self, key: &Key) -> bool {
        let state = self.labels.get(key).and_then(|resource| resource.labels.get(TERMINATING));
        state.is_some_and(|state| state == SERVING)
    }

    /// Returns the name under which a Dataplane's calls are shown: its first service, or its own name.
    pub(crate) fn caller_name<'a>(&'a self, key: &'a Key) -> &'a str {
        let service = self.dataplanes.get(key).and_then(|dataplane| dataplane.services().next());
        service.unwrap_or_else(|| self.name_of(key))
    }

    pub(crate) fn service(&self, name: &str) -> Option<&Arc<Service>> {
        self.services.get(name)
    }

    /// Returns what policies can know about a service, or `None` if it has no instances.
    pub(crate) fn facts(&self, name: &str) -> Option<&Arc<ServiceFacts>> {
        self.service(name).map(|service| &service.facts)
    }

    pub(crate) fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.services.values()
    }

    /// Returns the view of a proxy used for policy matching. The metrics endpoint, if any, is the
    /// last inbound.
    pub(crate) fn proxy<'a>(
        &'a self,
        zone: &'a str,
        key: &'a Key,
        dataplane: &'a Dataplane,
    ) -> Proxy<'a> {
        static NO_LABELS: Labels = Labels::new();
        higuma_meter::charge(higuma_meter::STEPS_PER_VALUE + dataplane.networking.inbound.len());
        let labels = self.labels.get(key).map_or(&NO_LABELS, |resource| &resource.labels);
        dataplane.to_proxy(self.name_of(key), zone, labels, self.metrics_tags.as_deref())
    }

    /// Decodes a Dataplane's outbounds. Decoded, they take four times the memory of the stored JSON,
    /// and only that proxy's plan needs them.
    pub(crate) fn outbounds(&self, key: &Key) -> Vec<Outbound> {
        let dataplane = self.labels.get(key).and_then(|stored| stored.decode::<Dataplane>().ok());
        dataplane.map(|dataplane| dataplane.networking.outbound).unwrap_or_default()
    }

    /// Returns the Dataplanes of a service.
    pub(super) fn dataplanes_for<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a Key> {
        keys_under(&self.by_service, service)
    }

    /// Returns the Dataplanes of a namespace.
    pub(super) fn dataplanes_in<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a Key> {
        keys_under(&self.by_namespace, namespace)
    }
}

fn keys_under<'a>(
    index: &'a OrdSet<(Arc<str>, Key)>,
    name: &'a str,
) -> impl Iterator<Item = &'a Key> {
    let from = (Arc::<str>::from(name), Key::new(Kind::ALL[0], "", ""));
    let range = index.range((Bound::Included(from), Bound::Unbounded));
    range.take_while(move |(found, _)| **found == *name).map(|(_, key)| key)
}

impl Services for MeshWorld {
    fn protocol(&self, service: &str) -> Option<Protocol> {
        self.facts(service)?.protocol
    }

    fn exists(&self, service: &str) -> bool {
        self.services.contains_key(service)
    }

    fn runs_in(&self, service: &str, namespace: &str, zone: Option<&str>) -> bool {
        let Some(facts) = self.facts(service) else { return false };
        let first = (namespace.to_owned(), Arc::from(zone.unwrap_or_default()));
        let home = facts.namespaces.range(first..).next();
        home.is_some_and(|home| home.0 == namespace && zone.is_none_or(|zone| *home.1 == *zone))
    }

    fn namespaces(&self, service: &str) -> BTreeSet<String> {
        let homes = self.facts(service).into_iter().flat_map(|facts| &facts.namespaces);
        homes.map(|(namespace, _)| namespace.clone()).collect()
    }

    fn runs_locally_outside(&self, service: &str, namespace: &str) -> bool {
        self.services.get(service).is_some_and(|service| {
            let homes = &service.facts.namespaces;
            let is_local = service.facts.zones.contains(&service.settings.zone);

            // External servers belong to no namespace.
            !service.facts.externals.is_empty()
                || is_local
                    && !homes.contains(&(namespace.to_owned(), service.settings.zone.clone()))
        })
    }

    fn other_zones(&self, service: &str, zone: &str) -> Vec<Arc<str>> {
        let Some(service) = self.service(service).filter(|it| *it.settings.zone != *zone) else {
            return Vec::new();
        };
        let zones = service.facts.zones.iter();
        zones.filter(|other| ***other != *zone).cloned().collect()
    }

    fn port(&self, service: &str) -> Option<Arc<ServicePort>> {
        self.catalog.port(service).cloned()
    }

    fn resolve(&self, reference: &ServiceRef) -> Option<Arc<str>> {
        self.catalog.resolve(reference).map(|port| port.id.clone())
    }
}
