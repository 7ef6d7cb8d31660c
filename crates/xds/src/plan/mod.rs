//! What a proxy does, in plain values: no protobuf. `envoy` says it in Envoy's words.
//!
//! ```text
//! World, Proxy ──► ProxyPlan ── inbounds: other proxies ──callers──► the application
//!              │             └─ outbounds: the application ──shares──► subsets of services
//!              └► problems (what was left out; shown, never fatal)
//! ```
//!
//! A plan is complete without any policy; policies overwrite what they set, and each value names the policy that did.

mod inbound;
mod ingress;
mod metrics;
mod outbound;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use higuma_model::Key;
use higuma_model::spec::{Dataplane, Protocol, Selector};
use higuma_policy::{Selected, TrafficPlan, Value};

use crate::proxy::{Problem, Proxy, ProxyKind};
use crate::world::{Door, MeshWorld, Subset, World};

/// An IP address and a port.
pub(crate) type Address = (IpAddr, u16);

#[derive(Debug)]
pub(crate) enum ProxyPlan {
    /// Nothing is known of it, or not where it could listen.
    Nothing,
    Sidecar(SidecarPlan),
    Ingress(IngressPlan),
}

/// Of a proxy beside an application.
#[derive(Debug)]
pub(crate) struct SidecarPlan {
    pub(crate) mesh: Arc<str>,
    /// Proxies prove to each other who they are.
    pub(crate) mtls: bool,
    /// Every replica of the zone serves ECDS. Otherwise TCP filters are part of their listeners.
    pub(crate) ecds: bool,
    pub(crate) inbounds: Vec<InboundPlan>,
    pub(crate) outbounds: Vec<OutboundPlan>,
    pub(crate) metrics: Option<Box<MetricsPlan>>,
    pub(crate) probes: Option<ProbesPlan>,
}

/// Where Prometheus reads what the proxy's process says.
#[derive(Debug)]
pub(crate) struct MetricsPlan {
    /// As if that process were an application.
    pub(crate) inbound: InboundPlan,
    pub(crate) path: String,
    /// What is asked for, for that process: JSON in hexadecimal.
    pub(crate) asks: String,
}

/// Paths of applications that a platform's probes reach.
#[derive(Debug)]
pub(crate) struct ProbesPlan {
    pub(crate) here: Address,
    pub(crate) endpoints: Vec<ProbePlan>,
}

#[derive(Debug)]
pub(crate) struct ProbePlan {
    pub(crate) path: String,
    pub(crate) application: Address,
    pub(crate) protocol: Protocol,
    /// The path that the application has.
    pub(crate) asks: String,
}

/// Traffic from other proxies to the application.
#[derive(Debug)]
pub(crate) struct InboundPlan {
    /// Where the proxy listens.
    pub(crate) here: Address,
    pub(crate) application: Address,
    pub(crate) service: String,
    pub(crate) protocol: Protocol,
    pub(crate) traffic: TrafficPlan,
    /// Who may call by mTLS. None: it is not taken.
    pub(crate) callers: Option<Value<Vec<Selector>>>,
    /// Whoever calls without a certificate is let in.
    pub(crate) takes_plain: bool,
}

/// Traffic from the application to a service.
#[derive(Debug)]
pub(crate) struct OutboundPlan {
    /// Where the proxy listens.
    pub(crate) here: Address,
    pub(crate) service: Arc<str>,
    /// The cluster that it asks for by itself.
    pub(crate) asked: Arc<str>,
    /// What all who get its traffic speak. None: there is nobody.
    pub(crate) protocol: Option<Protocol>,
    pub(crate) traffic: TrafficPlan,
    /// At least one.
    pub(crate) shares: Value<Vec<Share>>,
}

/// A share of an outbound's traffic.
#[derive(Debug)]
pub(crate) struct Share {
    pub(crate) to: Arc<Subset>,
    /// At least 1; all of an outbound together fit 32 bits.
    pub(crate) weight: u32,
    pub(crate) traffic: TrafficPlan,
}

/// Of a zone's ingress: TLS from other zones goes, by its SNI and as it is, to an instance.
#[derive(Debug)]
pub(crate) struct IngressPlan {
    pub(crate) here: Address,
    /// By SNI, of which each has one.
    pub(crate) doors: Vec<Arc<Door>>,
    /// Two services claim the same SNI.
    pub(crate) has_conflict: bool,
}

impl SidecarPlan {
    /// Whether it has traffic that goes with a certificate only.
    pub(crate) fn needs_identity(&self) -> bool {
        let talks = !(self.inbounds.is_empty() && self.outbounds.is_empty());
        let shows = self.metrics.as_ref().is_some_and(|metrics| metrics.inbound.callers.is_some());
        self.mtls && (talks || shows)
    }
}

/// The plan of a proxy, and what was left out of it. Never fails: a bad policy costs that policy.
pub(crate) fn plan(world: &World, proxy: &Proxy) -> (ProxyPlan, Vec<Problem>) {
    let mut problems = world.faults(&proxy.key).to_vec();
    let planned = match proxy.kind {
        ProxyKind::Sidecar => sidecar(world, proxy, &mut problems).map(ProxyPlan::Sidecar),
        ProxyKind::Ingress => ingress::plan(world, proxy, &mut problems).map(ProxyPlan::Ingress),
    };
    let plan = planned.unwrap_or_else(|problem| {
        problems.push(problem);
        ProxyPlan::Nothing
    });
    (plan, problems)
}

/// What inbounds and outbounds are planned with.
struct Sidecar<'a> {
    key: &'a Key,
    world: &'a World,
    mesh: &'a MeshWorld,
    dataplane: &'a Dataplane,
    policies: Selected<'a>,
    /// Addresses that have a listener.
    bound: BTreeSet<Address>,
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
        let message = format!("no such Dataplane in zone {}: nothing to configure", world.zone());
        Problem::new(&proxy.key, message)
    })?;
    problems.extend(world.policy_faults(mesh_name).cloned());
    if mesh.spec.is_none() {
        let message = format!("its mesh {mesh_name:?} is not known here: nothing to configure");
        return Err(Problem::new(&proxy.key, message));
    }
    let ruled = mesh.proxy(&proxy.key, dataplane);
    let mut sidecar = Sidecar {
        policies: mesh.policies.selecting(&ruled),
        key: &proxy.key,
        world,
        mesh,
        dataplane,
        bound: BTreeSet::new(),
        problems,
    };
    let inbounds = sidecar.inbounds();
    let mut outbounds = sidecar.outbounds();
    if proxy.bind_outbounds {
        outbounds.extend(sidecar.named_outbounds());
    }
    let metrics = sidecar.metrics(proxy.metrics, ruled.inbounds.len());
    let probes = sidecar.probes(&inbounds);
    let mtls = mesh.mtls.takes_tls || mesh.mtls.sends_tls;
    Ok(SidecarPlan {
        mesh: mesh_name.into(),
        mtls,
        ecds: world.serves_ecds(),
        inbounds,
        outbounds,
        metrics,
        probes,
    })
}

/// Why an inbound or outbound has no listener.
#[derive(Debug, thiserror::Error)]
enum LeftOut {
    #[error("{0:?} is no IP address to listen on or connect to; left out")]
    NoAddress(String),
    #[error("{0:?} is no IP address to listen on; left out")]
    ListensNowhere(String),
    #[error("it names no service (tag {}); left out", higuma_policy::SERVICE_TAG)]
    NoService,
    #[error("the proxy's process is of an older version, and has none to say; left out")]
    NoMetrics,
    #[error("another listener has its address already; left out")]
    Taken,
    #[error("the application has the listener's own address; left out")]
    OwnAddress,
}

impl Sidecar<'_> {
    fn problem(&mut self, message: String) {
        self.problems.push(Problem::new(self.key, message));
    }

    /// Takes an address for a listener.
    fn bind(&mut self, here: Address) -> Result<(), LeftOut> {
        if self.bound.insert(here) { Ok(()) } else { Err(LeftOut::Taken) }
    }
}

#[cfg(test)]
mod tests;
