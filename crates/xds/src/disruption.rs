//! Predicts which connections a change closes and which policies it leaves without effect, by
//! comparing the plans of the affected proxies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_model::spec::Tags;
use higuma_model::{Key, Kind, Owner, Resource, Snapshot, labels};

use crate::envoy::chains::{self, CloseReason};
use crate::index::is_visible;
use crate::plan;
use crate::world::External;
use crate::{Affected, Problem, Proxy, World, ZoneIndex, envoy};

/// Listeners compared per change, which takes about a second.
const MAX_LISTENERS: usize = 50_000;
/// Maximum number of services listed in a warning.
const MAX_SERVICES: usize = 50;

/// Maximum number of warnings about policies without effect.
const MAX_PROBLEMS: usize = 10;

/// Stands in for the service of connections that leave the mesh.
const PASSTHROUGH: &str = "passthrough destinations";

/// The differences between the plans before and after a change.
#[derive(Default)]
struct Findings {
    /// The services with closed connections, by mesh and cause.
    disrupted: BTreeMap<(Arc<str>, CloseReason), BTreeSet<String>>,
    /// The policies that are newly skipped or overridden somewhere.
    problems: BTreeSet<Problem>,
    compared_listeners: usize,
    unchecked_proxies: usize,
}

impl Findings {
    fn add_disruption(&mut self, mesh: &str, cause: CloseReason, service: &str) {
        self.disrupted.entry((mesh.into(), cause)).or_default().insert(service.to_owned());
    }
}

/// Returns warnings about connections that may still be permitted but are closed when the global or
/// zone state changes from `before` to `after`, one line per mesh and cause. Also warns about policies
/// that are then skipped or overridden.
pub fn disruptions(before: &Snapshot, after: &Snapshot) -> Vec<String> {
    let change = after.since(before);
    let meshes: BTreeSet<_> = change.keys().filter_map(Key::owning_mesh).collect();
    let affects_all = change.keys().any(|key| key.kind() == Kind::ZoneIngress);

    let mut sites = BTreeSet::new();
    for proxy in after.of_kind(Kind::Dataplane) {
        if let Owner::Zone(zone) = &proxy.owner
            && (affects_all || meshes.contains(proxy.key.mesh()))
        {
            sites.insert((proxy.key.mesh(), zone));
        }
    }

    let mut findings = Findings::default();
    for (mesh, zone) in sites {
        let sees_change = |state: &Snapshot| {
            let mut changed = change.keys().filter_map(|key| state.get(key));
            changed.any(|resource| is_visible(state, zone, resource))
        };
        if sees_change(before) || sees_change(after) {
            compare_zone(&ZoneIndex::new(before, zone, mesh), after, &mut findings);
        }
    }

    let skipped = findings.unchecked_proxies;
    let incomplete = (skipped > 0).then(|| {
        format!(
            "this change affects too many proxies to check them all: whether it closes open \
             connections at the other {skipped} is unknown"
        )
    });
    let lines =
        findings.disrupted.iter().map(|((mesh, cause), services)| warning(mesh, *cause, services));
    let problems =
        findings.problems.iter().take(MAX_PROBLEMS).map(|Problem { key, message, .. }| {
            format!("{} {}: {message}", key.kind(), key.name())
        });
    lines.chain(problems).chain(incomplete).collect()
}

fn compare_zone(old: &ZoneIndex, after: &Snapshot, findings: &mut Findings) {
    let (new, affected) = old.advance_with_effects(after);
    let worlds = [old.world(), new.world()];
    compare_egress(worlds, old.mesh(), findings);

    let delta = new.visible.since(&old.visible);
    let changes_outbounds = delta.keys().any(|key| match key.kind() {
        Kind::Mesh => true,
        Kind::ExternalService => new.visible.get(key).is_none(),
        kind => kind.info().policy.is_some(),
    });

    let mut callers = BTreeSet::new();
    for proxy in new.visible.of_kind(Kind::Dataplane) {
        if !is_affected(&affected, &proxy.key) {
            continue;
        }
        if findings.compared_listeners >= MAX_LISTENERS {
            findings.unchecked_proxies += 1;
            continue;
        }

        // Proxies without outbounds call by host name. Of equal ones, one stands for all.
        let by_name = changes_outbounds
            && selectable(new.world(), proxy).is_some_and(|id| callers.insert(id));
        findings.compared_listeners += compare(worlds, &proxy.key, by_name, findings);
    }
}

/// Finds the external services that are deleted or whose permissions change, for which an egress drops a filter chain.
fn compare_egress(worlds: [&World; 2], mesh: &str, findings: &mut Findings) {
    let [Some(old), Some(new)] = worlds.map(|world| world.mesh(mesh)) else { return };
    if !old.uses_egress() {
        return;
    }

    for service in old.services() {
        let Some(facts) = new.facts(&service.name) else { continue };
        let is_kept =
            |before: &Arc<External>| facts.externals.iter().any(|it| it.key == before.key);
        if !service.facts.externals.iter().all(is_kept) {
            let cause = CloseReason::ExternalServerRemoved;
            findings.add_disruption(mesh, cause, &service.display_name());
            continue;
        }

        let mut servers = service.facts.externals.iter().zip(&facts.externals);
        let is_changed = servers.any(|(before, after)| {
            before.access != after.access && before.access.get(old) != after.access.get(new)
        });
        if is_changed {
            let cause = CloseReason::EgressPermissionsChanged;
            findings.add_disruption(mesh, cause, &service.display_name());
        }
    }
}

/// The labels and inbound tags that policies can select a proxy by, besides its name.
type Selectable<'a> = (Vec<(&'a String, &'a String)>, Vec<Tags>);

/// Returns `None` for a proxy that declares outbounds, because it cannot share a result.
fn selectable<'a>(world: &World, proxy: &'a Resource) -> Option<Selectable<'a>> {
    let mesh = world.mesh(proxy.key.mesh())?;
    let networking = &mesh.dataplanes.get(&proxy.key)?.networking;
    let labels = proxy.labels.iter().filter(|(key, _)| *key != labels::DISPLAY_NAME);
    let tags = networking.inbound.iter().map(|inbound| inbound.tags.clone());
    let tags = tags.chain(networking.gateway.iter().map(|gateway| gateway.tags.clone()));
    mesh.outbounds(&proxy.key).is_empty().then(|| (labels.collect(), tags.collect()))
}

fn is_affected(affected: &Affected, proxy: &Key) -> bool {
    affected.proxies.contains(proxy)
        || affected.meshes.contains(proxy.mesh())
        || affected
            .services
            .iter()
            .chain(&affected.outbounds)
            .any(|(mesh, _)| **mesh == *proxy.mesh())
}

/// Compares the plans of one proxy. Returns the number of its listeners.
fn compare(worlds: [&World; 2], key: &Key, by_name: bool, findings: &mut Findings) -> usize {
    let proxy = Proxy::new(key.clone(), worlds[0].zone().into());
    let plan = if by_name { plan::plan_all_services } else { plan::plan };
    let [before, after] = worlds.map(|world| plan(world, &proxy));
    let identity = |listener: &plan::ListenerPlan| (listener.address, listener.is_internal);
    let listeners: BTreeMap<_, _> =
        after.listeners.iter().map(|new| (identity(new), new)).collect();
    for old in &before.listeners {
        let cause = match listeners.get(&identity(old)) {
            Some(new) if ***new == **old => None,
            Some(new) => chains::close_reason(&envoy::listener(old).1, &envoy::listener(new).1),
            // A service that lost its instances keeps its host name for a while.
            None if by_name && old.direction == plan::Direction::Outbound => None,
            None => Some(CloseReason::ListenerReplaced),
        };
        let Some(cause) = cause else { continue };
        if let Some(service) = &old.service {
            findings.add_disruption(key.mesh(), cause, service);
        } else if old.passes_traffic_out() {
            findings.add_disruption(key.mesh(), CloseReason::PassthroughChanged, PASSTHROUGH);
        }
    }
    let known: BTreeSet<_> = before.problems.iter().chain(&before.overridden).collect();
    // The warnings about permissions explain an ignored TrafficPermission.
    let is_new = |problem: &&Problem| {
        let kind = problem.key.kind();
        kind.info().policy.is_some() && kind != Kind::TrafficPermission && !known.contains(problem)
    };
    findings
        .problems
        .extend(after.problems.iter().chain(&after.overridden).filter(is_new).cloned());
    before.listeners.len()
}

fn warning(mesh: &str, cause: CloseReason, services: &BTreeSet<String>) -> String {
    let mut names: Vec<String> = services.iter().take(MAX_SERVICES).cloned().collect();
    if services.len() > MAX_SERVICES {
        names.push(format!("and {} more services", services.len() - MAX_SERVICES));
    }
    let cause = match cause {
        CloseReason::AccessRevoked => {
            "it permits fewer callers, and Envoy can only disconnect all callers together"
        }
        CloseReason::ExternalServerRemoved => {
            "some callers no longer reach an external server through it"
        }
        CloseReason::EgressPermissionsChanged => {
            "an egress reconnects all callers when their permissions change"
        }
        CloseReason::PassthroughChanged => "it changes the rules that allowed some of them",
        CloseReason::MtlsToggled => "it turns mTLS on or off",
        CloseReason::ListenerReplaced => {
            "it replaces a listener, as a new protocol, port, TLS version, tracer or HTTP access log does"
        }
    };
    format!(
        "this change closes open connections to {} in mesh {mesh}: {cause}. TCP connections, \
         WebSockets and streams that outlast the drain time must reconnect",
        names.join(", ")
    )
}
