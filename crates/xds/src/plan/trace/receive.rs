//! What a destination's instances do with a call.

use std::collections::HashMap;
use std::net::SocketAddr;

use higuma_api::PolicyRef;
use higuma_api::diagnose::{Cause, Hop, Step};
use higuma_api::query::{self, Arrival, HttpVersion, RateLimit, Reception, Target};
use higuma_model::Kind;
use higuma_model::spec::{PROTOCOL_TAG, Tags, TransparentProxying};
use higuma_policy::plan::{Client, InboundPlan, Rate};
use higuma_policy::{Context, Place, Protocol, Report, Selection};

use super::permission;
use crate::names;
use crate::plan::inbound::addresses;
use crate::rules::{applied, policy_ref};
use crate::world::{Instance, MeshWorld, World, includes};

/// The number of instances that are listed, and whose agents are therefore queried.
const MAX_INSTANCES: usize = 8;

impl World {
    /// Evaluates a call at every instance in this zone that gets its traffic.
    pub fn receive(&self, arrival: &Arrival) -> Reception {
        let mut reception = Reception::default();
        let Some(mesh) = self.mesh(&arrival.mesh) else { return reception };
        let all = mesh.service(&arrival.service).into_iter().flat_map(|it| &it.members.instances);
        let subset = super::subset(arrival);
        let all: Vec<_> = all.filter(|(_, instance)| includes(&instance.tags, &subset)).collect();
        let rank = |instance: &Instance| (!instance.ready, instance.silent);
        let best = all.iter().map(|(_, instance)| rank(instance)).min();
        let mut evaluated = HashMap::new();
        reception.total = all.len();
        for ((key, index), instance) in all.into_iter().filter(|(_, it)| Some(rank(it)) == best) {
            let Some(dataplane) = mesh.dataplanes.get(key) else { continue };
            let Some(inbound) = dataplane.networking.inbound.get(*index) else { continue };
            let selection =
                mesh.policies.selector(&mesh.proxy(self.zone(), key, dataplane)).inbound(*index);
            let (protocol, known) = (inbound.protocol(), evaluated.len());
            let limit =
                evaluated.entry((selection, protocol)).or_insert_with_key(|(selection, _)| {
                    evaluate(mesh, (selection, protocol), arrival, &mut reception.steps)
                });
            let mut limit = limit.clone();
            limit.iter_mut().for_each(|it| it.has_others |= dataplane.networking.inbound.len() > 1);
            reception.ready += usize::from(instance.ready);
            // An instance with other policies is listed in preference to more of the same.
            let room = if evaluated.len() > known { 2 * MAX_INSTANCES } else { MAX_INSTANCES };
            let Ok((bind, application)) = addresses(&dataplane.networking, inbound) else {
                continue;
            };
            let is_redirected =
                dataplane.networking.transparent().is_some() && !application.0.is_loopback();
            let http =
                if protocol == Protocol::Http { HttpVersion::Http1 } else { HttpVersion::Http2 };
            let listed = (reception.instances.len() < room).then(|| query::Instance {
                proxy: mesh.name_of(key).to_owned(),
                address: SocketAddr::new(instance.address, instance.port),
                listener: names::listener(true, bind),
                application: Some(Target {
                    address: SocketAddr::from(application).to_string(),
                    source: is_redirected.then(|| TransparentProxying::source_for(application.0)),
                    protocol: protocol.is_http().then_some(http),
                }),
                limit,
            });
            reception.instances.extend(listed);
        }
        reception
    }
}

/// Evaluates a call at instances of another zone, of which only the tags are known.
pub(super) fn predict<'a>(
    mesh: &MeshWorld,
    sets: impl Iterator<Item = &'a Tags>,
    arrival: &Arrival,
) -> Vec<Step> {
    let mut steps = Vec::new();
    for tags in sets {
        let protocol = tags.get(PROTOCOL_TAG).map_or(Protocol::Tcp, |tag| Protocol::from_tag(tag));
        evaluate(mesh, (&mesh.select_by_tags("", tags), protocol), arrival, &mut steps);
    }
    steps
}

/// Adds the steps of one inbound that `steps` lacks, and returns the caller's rate limit there.
fn evaluate(
    mesh: &MeshWorld,
    (selection, protocol): (&Selection, Protocol),
    arrival: &Arrival,
    steps: &mut Vec<Step>,
) -> Option<RateLimit> {
    let (cx, mut report) = (Context { mesh: &mesh.context, services: mesh }, Report::detailed());
    let plan = selection.inbound(&arrival.service, protocol, cx, &mut report);
    let is_caller = |client: &Client| client.matches(&arrival.mesh, &arrival.caller);
    let policy = |kinds: [Kind; 2]| {
        let mut all =
            applied(&report).iter().rev().filter(|it| kinds.map(Kind::name).contains(&it.kind));
        let item =
            all.find(|it| matches!(&it.place, Place::Inbound(client) if is_caller(client)))?;
        item.policies.last().map(policy_ref)
    };
    let mut own = vec![transport(mesh, &plan, arrival)];
    own.push(match arrival.is_tls {
        true => permission::explain(&plan.access, &report, arrival),
        false => Step::pass(Hop::Permission, "permissions are not enforced without mTLS"),
    });
    if arrival.is_http && !protocol.is_http() {
        let message = "the caller's proxy sends HTTP/2, but an instance is tagged as TCP";
        let fix = format!("give all instances of {} the same {PROTOCOL_TAG} tag", arrival.service);
        own.push(Step::fail(Hop::Endpoint, Cause::WrongProtocol, message, fix));
    }
    let by_client = plan.faults_by_client.iter().find(|(client, _)| is_caller(client));
    let common = plan.faults.iter().filter(|(client, _)| is_caller(client)).map(|(_, fault)| fault);
    let faults = common.chain(by_client.into_iter().flat_map(|(_, faults)| faults));
    let injected =
        faults.filter(|_| protocol.is_http()).flat_map(|it| super::injected(it, arrival.timeout));
    own.extend(
        injected.map(|step| step.by(policy([Kind::MeshFaultInjection, Kind::FaultInjection]))),
    );
    own.retain(|step| !steps.contains(step));
    steps.append(&mut own);
    let requests = plan.request_limits.iter().find(|(client, _)| is_caller(client));
    let requests = requests.and_then(|(_, limit)| limit.as_ref()).filter(|_| protocol.is_http());
    let Rate { count, interval } = requests.map(|limit| limit.rate).or(plan.connection_limit)?;
    let limits = plan.request_limits.iter().filter(|(_, limit)| limit.is_some()).count();
    let has_others = limits + usize::from(plan.connection_limit.is_some()) > 1;
    Some(RateLimit {
        count,
        interval,
        has_others,
        policy: policy([Kind::MeshRateLimit, Kind::RateLimit]),
    })
}

fn transport(mesh: &MeshWorld, plan: &InboundPlan, arrival: &Arrival) -> Step {
    let is_permissive = plan.is_permissive.filter(|&open| open || mesh.has_completed_mtls());
    let takes_plain = !mesh.mtls.takes_tls || is_permissive.unwrap_or(mesh.mtls.takes_plain);
    let mismatch = |message: &str| {
        let fix = "wait until `higuma wait` confirms that every zone has the mesh's mTLS settings";
        let mesh =
            PolicyRef { r#type: Kind::Mesh.to_string(), name: arrival.mesh.clone(), zone: None };
        Step::fail(Hop::Mtls, Cause::MtlsMismatch, message, fix).by(Some(mesh))
    };
    match arrival.is_tls {
        true if mesh.mtls.takes_tls => Step::pass(Hop::Mtls, "both proxies use mTLS"),
        true => mismatch("the caller sends mTLS, but the destination accepts only plaintext"),
        false if takes_plain => Step::pass(Hop::Mtls, "the call is not encrypted"),
        false => mismatch("the caller sends plaintext, but the destination accepts only mTLS"),
    }
}
