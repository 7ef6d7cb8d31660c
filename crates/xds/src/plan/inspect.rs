//! The effective policies of a proxy, from the evaluation that also configures its Envoy.

use std::collections::BTreeSet;
use std::sync::Arc;

use higuma_model::Key;
use higuma_model::spec::METRICS_SERVICE;
use higuma_policy::services::ServicePort;
use higuma_policy::{
    Context, Destination, Effective, Place, Protocol, Report, Services as _, Tags,
};

use super::find;
use crate::proxy::{Problem, Proxy};
use crate::world::World;

/// Fits a few policies for each of 4,000 services.
const MAX_INSPECTION_BYTES: usize = 128 << 20;
const POLICY_BYTES: usize = 4 << 10;

/// The policies in effect at one sidecar.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inspection {
    /// The Dataplane's inbounds in order, then its metrics listener if it has one.
    pub inbounds: Vec<InboundInspection>,
    /// The Dataplane's outbounds in order, then the mesh's other services.
    pub outbounds: Vec<OutboundInspection>,
    /// The policies for the whole proxy.
    pub whole: Report,
    /// Policies of the mesh that are not enforced as written at any proxy.
    pub problems: Vec<Problem>,
}

/// The policies in effect at an inbound.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InboundInspection {
    pub port: u16,
    /// Empty if the inbound is unnamed.
    pub name: String,
    pub service: String,
    pub tags: Tags,
    pub protocol: Protocol,
    /// Whether the inbound accepts mTLS, without which permissions are not enforced.
    pub accepts_mtls: bool,
    pub report: Report,
}

/// The policies in effect for traffic to a destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutboundInspection {
    pub destination: Destination,
    /// Set unless the destination is defined by its tag.
    pub port: Option<Arc<ServicePort>>,
    /// Whether the Dataplane lists it. The proxy reaches other services only by their host names.
    pub is_declared: bool,
    /// `None` while no backend has an instance.
    pub protocol: Option<Protocol>,
    pub report: Report,
}

impl World {
    /// Evaluates the policies of the Dataplane with this key, and records the origin of each setting.
    ///
    /// # Errors
    /// Fails if this zone has no such Dataplane, or its mesh does not exist.
    pub fn inspect(&self, key: &Key) -> Result<Inspection, Problem> {
        let (mesh, dataplane) = find(self, &Proxy::new(key.clone(), self.zone().into()))?;
        let target = mesh.proxy(self.zone(), key, dataplane);
        let policies = mesh.policies.selector(&target);
        let cx = Context { mesh: &mesh.context, services: mesh };

        let declared = dataplane.networking.inbound.iter().enumerate();
        let declared = declared.map(|(i, at)| (i, at.port, at.service(), at.protocol(), true));
        let metrics = mesh.metrics(dataplane).map(|conf| {
            (
                target.inbounds.len() - 1,
                conf.port(),
                METRICS_SERVICE,
                Protocol::Http,
                !conf.skips_mtls(),
            )
        });
        let inbounds =
            declared.chain(metrics).map(|(index, port, service, protocol, uses_mtls)| {
                let (mut report, inbound) = (Report::detailed(), target.inbounds[index]);
                policies.inbound(index).inbound(service, protocol, cx, &mut report);
                let (name, service, tags) =
                    (inbound.name.into(), service.into(), inbound.tags.clone());
                let accepts_mtls = uses_mtls && mesh.mtls.takes_tls;
                InboundInspection { port, name, service, tags, protocol, accepts_mtls, report }
            });

        let declared = mesh.outbounds(key).into_iter();
        let declared = declared.filter_map(|outbound| {
            let Some(backend) = &outbound.backend_ref else {
                return Some((Destination::from_tags(&outbound.tags), true));
            };
            let service = mesh.resolve(&backend.to_service_ref(&target)?)?;
            Some((Destination { service, tags: Tags::new() }, true))
        });
        let others = mesh.services().map(|service| service.name.clone());
        let others = others.map(|service| (Destination { service, tags: Tags::new() }, false));
        let mut seen = BTreeSet::new();
        let destinations = declared.chain(others).filter(|(to, _)| seen.insert(to.clone()));
        let outbounds = destinations.map(|(destination, is_declared)| {
            let (mut report, selection) =
                (Report::detailed(), policies.outbound(&destination.service, mesh));
            let protocol = selection.outbound(&destination, cx, &mut report).protocol;
            let port = mesh.port(&destination.service);
            OutboundInspection { destination, port, is_declared, protocol, report }
        });
        let mut whole = Report::detailed();
        mesh.policies.for_proxy(&target).proxy(cx, &mut whole);

        let mut bytes = 0;
        let mut fits = |report: &Report| {
            bytes += rendered_bytes(report);
            bytes <= MAX_INSPECTION_BYTES
        };
        let inbounds = inbounds.take_while(|inbound| fits(&inbound.report)).collect();
        let outbounds = outbounds.take_while(|outbound| fits(&outbound.report)).collect();

        let mut problems = Vec::from_iter(self.policy_problems(key.mesh()).cloned());
        if bytes > MAX_INSPECTION_BYTES {
            let message = "its policies are too large to list for all inbounds and services";
            problems.push(Problem::new(key, message));
        }
        Ok(Inspection { inbounds, outbounds, whole, problems })
    }
}

/// Estimates the memory that a report takes as JSON values.
fn rendered_bytes(report: &Report) -> usize {
    let settings: usize = report.effective.iter().flatten().map(effective_bytes).sum();
    settings + report.notes.len() * POLICY_BYTES
}

/// The same for one merged configuration with its origins.
pub(crate) fn effective_bytes(effective: &Effective) -> usize {
    const EXPANSION: usize = 32;

    let selector = match &effective.place {
        Place::Inbound(client) => client.matchers() * EXPANSION,
        Place::Route(rule) => rule.matches.len(),
        Place::Proxy | Place::Outbound => 0,
    };
    (selector + effective.conf.to_string().len()) * EXPANSION
        + effective.policies.len() * POLICY_BYTES
}
