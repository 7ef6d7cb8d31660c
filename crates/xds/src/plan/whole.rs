//! The settings of a whole sidecar, and their binding to it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use higuma_model::spec::ZONE_TAG;
use higuma_policy::plan::{
    Collector, CollectorProtocol, PatchTarget, ProxySettings, SpanTag, Tracer, Tracing,
};
use higuma_policy::{Context, MeshContext, Note, Policy, Proxy, Report, Selection, Tags};

use super::{Address, ClusterPlan, Server, Sidecar};
use crate::patch::PatchCache;
use crate::proxy::Problem;
use crate::world::{MeshWorld, World};

pub(super) const WORKLOAD_LABEL: &str = "kuma.io/workload";
/// Envoy allows 16 KiB for a header that it adds.
const MAX_TAGS_HEADER_BYTES: usize = 8 << 10;

/// The result of the policies for a whole proxy. All proxies that they select share it.
#[derive(Debug)]
pub(crate) struct WholeProxy {
    pub(crate) settings: ProxySettings,
    pub(super) notes: Vec<Note>,
    pub(crate) patches: PatchCache,
    inputs: (Selection, Arc<MeshContext>),
}

impl WholeProxy {
    pub(super) fn policies(&self) -> impl Iterator<Item = &Policy> {
        self.inputs.0.policies()
    }

    pub(super) fn shared(world: &World, mesh: &MeshWorld, proxy: &Proxy<'_>) -> Arc<Self> {
        let inputs = (mesh.policies.for_proxy(proxy), mesh.context.clone());
        let evaluate = || {
            let mut report = Report::default();
            let settings =
                inputs.0.proxy(Context { mesh: &mesh.context, services: mesh }, &mut report);
            Self {
                patches: PatchCache::new(&settings.patches),
                settings,
                notes: report.notes,
                inputs: inputs.clone(),
            }
        };
        world.cache().whole.get_or_insert_with(&inputs.0, |known| known.inputs == inputs, evaluate)
    }
}

/// Formats a proxy's tags as Kuma does.
pub(super) fn tags_header(proxy: &Proxy<'_>) -> Arc<str> {
    let own = proxy.inbounds.iter().filter(|inbound| inbound.port != 0 || proxy.is_gateway);
    let mut tags = BTreeMap::from([(ZONE_TAG, BTreeSet::from([proxy.zone]))]);
    for (key, value) in own.flat_map(|inbound| inbound.tags) {
        tags.entry(key).or_default().insert(value);
    }
    let mut header = String::new();
    for tag in tags
        .into_iter()
        .map(|(key, values)| format!("&{key}={}&", Vec::from_iter(values).join(",")))
    {
        header.extend(Some(tag).filter(|tag| header.len() + tag.len() <= MAX_TAGS_HEADER_BYTES));
    }
    header.into()
}

impl Sidecar<'_> {
    /// Returns whether network filters are separate resources. A patch needs them in their listener.
    pub(super) fn uses_ecds(&self) -> bool {
        let mut patches = self.whole.settings.patches.iter();
        self.world.serves_ecds() && patches.all(|patch| patch.target != PatchTarget::NetworkFilter)
    }

    /// Records the tags by which patches select a listener.
    pub(super) fn tag_listener(&mut self, address: Address, tags: impl FnOnce() -> Tags) {
        if self.whole.settings.patches.iter().any(|patch| !patch.listener_tags.is_empty()) {
            self.plan.listener_tags.push((address, tags()));
        }
    }

    /// Adds the cluster of a collector, and returns the collector with its host. Reports one that this
    /// proxy cannot verify.
    pub(super) fn add_collector(&mut self, collector: &Collector) -> Option<Collector> {
        let mut collector = collector.clone();
        if collector.host.is_empty() {
            collector.host =
                self.proxy.node_address.unwrap_or_else(|| Ipv4Addr::LOCALHOST.into()).to_string();
        }
        let tls = (collector.protocol == CollectorProtocol::Https).then(Arc::default);
        let server = Server::new(&collector.host, collector.port, tls, self.proxy).map_err(|why| {
            let message = format!("collector {} is skipped, because {why}", collector.authority());
            self.plan.report(Problem::new(&self.proxy.key, message));
        });
        let cluster = ClusterPlan::collector(&collector, server.ok()?);
        self.plan.clusters.push(self.world.cache().clusters.intern(&cluster));
        Some(collector)
    }

    pub(super) fn bind_tracing(&mut self, proxy: &Proxy<'_>) -> Option<Arc<Tracing>> {
        let mut tracing = Tracing::clone(self.whole.settings.tracing.as_ref()?);
        tracing.collector = self.add_collector(&tracing.collector)?;
        // The proxy's name would keep the replicas of a service from sharing their listeners.
        let workload =
            proxy.labels.get(WORKLOAD_LABEL).map_or_else(|| self.service(), String::as_str);
        for (name, value) in [
            ("kuma.mesh", &*self.mesh_name),
            ("kuma.zone", proxy.zone),
            ("kuma.workload", workload),
        ] {
            if tracing.tags.iter().all(|tag| tag.name != name) {
                tracing.tags.push(SpanTag {
                    name: name.to_owned(),
                    header: None,
                    value: value.to_owned(),
                });
            }
        }
        Some(Arc::new(tracing))
    }

    fn service(&self) -> &str {
        self.dataplane.services().next().unwrap_or("unknown")
    }

    /// Returns the tracing of the outbound to a service, or else of an inbound.
    pub(super) fn tracing(&self, to: Option<&str>) -> Option<(Arc<Tracing>, String)> {
        let (tracing, own) = (self.tracing.clone()?, self.service());
        let service = match (tracing.tracer, to) {
            (Tracer::Datadog { splits_service: true }, Some(to)) => format!("{own}_OUTBOUND_{to}"),
            (Tracer::Datadog { splits_service: true }, None) => format!("{own}_INBOUND"),
            _ => own.to_owned(),
        };
        Some((tracing, service))
    }
}
