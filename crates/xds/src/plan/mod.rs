//! Proxy plans: a protobuf-free description of a proxy, which `envoy` translates into resources.
//!
//! ```text
//! World, Proxy ──► ProxyPlan ── inbounds: other proxies ──permissions──► the application
//!              │             └─ outbounds: the application ──weights──► service subsets
//!              └► problems (skipped parts; reported, never fatal)
//! ```
//!
//! A plan is complete without any policy. Policies override defaults, and each value records the
//! policy that set it.

mod inbound;
mod ingress;
mod metrics;
mod outbound;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use higuma_model::Key;
use higuma_model::spec::{Dataplane, Protocol, Selector};
use higuma_policy::{Selection, TrafficPlan, Value};

use crate::proxy::{Problem, Proxy, ProxyKind};
use crate::world::{MeshWorld, SniRoute, Subset, World};

/// An IP address and a port.
pub(crate) type Address = (IpAddr, u16);

#[derive(Debug)]
pub(crate) enum ProxyPlan {
    /// The proxy is unknown or has no address to listen on.
    Empty,
    Sidecar(SidecarPlan),
    Ingress(IngressPlan),
}

/// The plan of a sidecar.
#[derive(Debug)]
pub(crate) struct SidecarPlan {
    pub(crate) mesh: Arc<str>,
    /// Whether the mesh's proxies send or accept mTLS.
    pub(crate) mtls: bool,
    /// Whether outbounds use mTLS. During a rollout, inbounds accept it first.
    pub(crate) sends_mtls: bool,
    /// Every replica of the zone serves ECDS. Otherwise TCP filters are part of their listeners.
    pub(crate) ecds: bool,
    pub(crate) inbounds: Vec<InboundPlan>,
    pub(crate) outbounds: Vec<OutboundPlan>,
    pub(crate) metrics: Option<Box<MetricsPlan>>,
    pub(crate) probes: Option<ProbesPlan>,
}

/// The Prometheus endpoint, which Envoy proxies to the agent.
#[derive(Debug)]
pub(crate) struct MetricsPlan {
    /// An inbound whose application is the agent.
    pub(crate) inbound: InboundPlan,
    pub(crate) path: String,
    /// Hex-encoded JSON that tells the agent what to scrape.
    pub(crate) scrape_config: String,
}

/// Application paths exposed to platform health probes.
#[derive(Debug)]
pub(crate) struct ProbesPlan {
    pub(crate) bind_address: Address,
    pub(crate) endpoints: Vec<ProbePlan>,
}

#[derive(Debug)]
pub(crate) struct ProbePlan {
    pub(crate) path: String,
    pub(crate) application: Address,
    pub(crate) protocol: Protocol,
    pub(crate) application_path: String,
}

/// Traffic from other proxies to the application.
#[derive(Debug)]
pub(crate) struct InboundPlan {
    pub(crate) bind_address: Address,
    pub(crate) application: Address,
    pub(crate) service: String,
    pub(crate) protocol: Protocol,
    pub(crate) traffic: TrafficPlan,
    /// The callers permitted over mTLS, or `None` if the inbound does not accept mTLS.
    pub(crate) callers: Option<Value<Vec<Selector>>>,
    /// Whether clients may connect without a certificate.
    pub(crate) accepts_plaintext: bool,
}

/// Traffic from the application to a service.
#[derive(Debug)]
pub(crate) struct OutboundPlan {
    pub(crate) bind_address: Address,
    pub(crate) service: Arc<str>,
    /// The cluster that the outbound's own tags select, before routes apply.
    pub(crate) default_cluster: Arc<str>,
    /// The common protocol of all destinations, or `None` if they have no instances.
    pub(crate) protocol: Option<Protocol>,
    pub(crate) traffic: TrafficPlan,
    /// Never empty.
    pub(crate) clusters: Value<Vec<WeightedCluster>>,
}

/// A weighted destination of an outbound.
#[derive(Debug)]
pub(crate) struct WeightedCluster {
    pub(crate) subset: Arc<Subset>,
    /// At least 1. The weights of an outbound sum to at most `u32::MAX`.
    pub(crate) weight: u32,
    pub(crate) traffic: TrafficPlan,
}

/// The plan of a zone ingress, which passes TLS from other zones through to instances by SNI.
#[derive(Debug)]
pub(crate) struct IngressPlan {
    pub(crate) bind_address: Address,
    /// Sorted and unique by SNI.
    pub(crate) sni_routes: Vec<Arc<SniRoute>>,
    /// Two services claim the same SNI.
    pub(crate) has_conflict: bool,
}

impl SidecarPlan {
    /// Returns whether any of the proxy's traffic requires a certificate. Envoy never requests an
    /// unused secret, so a configuration with one would never be acknowledged.
    pub(crate) fn needs_identity(&self) -> bool {
        let has_traffic =
            !self.inbounds.is_empty() || (self.sends_mtls && !self.outbounds.is_empty());
        let has_mtls_metrics =
            self.metrics.as_ref().is_some_and(|metrics| metrics.inbound.callers.is_some());
        self.mtls && (has_traffic || has_mtls_metrics)
    }
}

/// Returns a proxy's plan and its problems. Never fails: invalid policies are skipped.
pub(crate) fn plan(world: &World, proxy: &Proxy) -> (ProxyPlan, Vec<Problem>) {
    let mut problems = world.problems_for(&proxy.key).to_vec();
    let result = match proxy.kind {
        ProxyKind::Sidecar => sidecar(world, proxy, &mut problems).map(ProxyPlan::Sidecar),
        ProxyKind::Ingress => ingress::plan(world, proxy, &mut problems).map(ProxyPlan::Ingress),
    };
    let plan = result.unwrap_or_else(|problem| {
        problems.push(problem);
        ProxyPlan::Empty
    });
    (plan, problems)
}

/// Context for planning a sidecar's inbounds and outbounds.
struct Sidecar<'a> {
    key: &'a Key,
    world: &'a World,
    mesh: &'a MeshWorld,
    dataplane: &'a Dataplane,
    policies: Selection<'a>,
    /// Addresses that have a listener.
    bound_addresses: BTreeSet<Address>,
    problems: &'a mut Vec<Problem>,
}

fn sidecar(
    world: &World,
    proxy: &Proxy,
    problems: &mut Vec<Problem>,
) -> Result<SidecarPlan, Problem> {
    let mesh_name = proxy.key.mesh();
    let found =
        world.mesh(mesh_name).and_then(|mesh| Some((mesh, mesh.dataplanes.get(&proxy.key)?)));
    let (mesh, dataplane) = found.ok_or_else(|| {
        let message = format!("Dataplane not found in zone {}: nothing to configure", world.zone());
        Problem::new(&proxy.key, message)
    })?;
    problems.extend(world.policy_problems(mesh_name).cloned());
    if mesh.spec.is_none() {
        let message = format!("mesh {mesh_name:?} not found: nothing to configure");
        return Err(Problem::new(&proxy.key, message));
    }
    let target = mesh.proxy(&proxy.key, dataplane);
    let mut sidecar = Sidecar {
        policies: mesh.policies.selecting(&target),
        key: &proxy.key,
        world,
        mesh,
        dataplane,
        bound_addresses: BTreeSet::new(),
        problems,
    };
    let inbounds = sidecar.inbounds();
    let mut outbounds = sidecar.outbounds();
    if proxy.bind_outbounds {
        outbounds.extend(sidecar.vip_outbounds());
    }
    let metrics = sidecar.metrics(proxy.metrics, target.inbounds.len());
    let probes = sidecar.probes(&inbounds);
    let mtls = mesh.mtls.takes_tls || mesh.mtls.sends_tls;
    Ok(SidecarPlan {
        mesh: mesh_name.into(),
        mtls,
        sends_mtls: mesh.mtls.sends_tls,
        ecds: world.serves_ecds(),
        inbounds,
        outbounds,
        metrics,
        probes,
    })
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
    #[error("a newer `higuma dp` is required; skipped")]
    MetricsUnsupported,
    #[error("address already in use by another listener; skipped")]
    AddressInUse,
    #[error("the application and the listener have the same address; skipped")]
    SelfLoop,
}

impl Sidecar<'_> {
    fn report(&mut self, message: String) {
        self.problems.push(Problem::new(self.key, message));
    }

    /// Reserves an address for a listener.
    fn bind(&mut self, bind_address: Address) -> Result<(), SkipReason> {
        if self.bound_addresses.insert(bind_address) {
            Ok(())
        } else {
            Err(SkipReason::AddressInUse)
        }
    }
}

#[cfg(test)]
mod tests;
