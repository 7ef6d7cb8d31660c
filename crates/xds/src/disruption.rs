//! Predicts which connections a change closes, by comparing the listeners that proxies would be sent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use higuma_model::{ClusterId, Key, Kind, Loopback, Owner, Snapshot};

use crate::envoy::chains::{self, CloseReason};
use crate::plan::{self, ProxyPlan};
use crate::{Affected, Identity, Proxy, ProxyKind, World, envoy};

/// Listeners compared per change, which takes about a second.
const MAX_LISTENERS: usize = 50_000;
/// Maximum number of services listed in a warning.
const MAX_SERVICES: usize = 50;
/// Placeholder address (RFC 5737) for DNS names, which only the zone can resolve.
const UNRESOLVED: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// Services by mesh and cause.
type Disrupted = BTreeMap<(Arc<str>, CloseReason), BTreeSet<String>>;

/// Returns warnings about connections that may still be permitted but are closed when the global or
/// zone state changes from `before` to `after`, one line per mesh and cause.
pub fn disruptions(before: &Snapshot, after: &Snapshot) -> Vec<String> {
    let zones = after.of_kind(Kind::Dataplane).filter_map(|proxy| match &proxy.owner {
        Owner::Zone(zone) => Some(zone),
        Owner::Global => None,
    });
    let (mut disrupted, mut compared, mut skipped) = (Disrupted::new(), 0, 0);
    for zone in zones.collect::<BTreeSet<_>>() {
        let (before, after) = (visible(before, zone), visible(after, zone));
        let delta = after.since(&before);
        if delta.keys().next().is_none() {
            continue;
        }
        let mut old = World::new(zone, Loopback::Allowed, &before);
        resolve(&mut old, &before);
        let mut new = old.clone();
        let affected = new.update(&after, &delta);
        resolve(&mut new, &after);
        for proxy in
            after.of_kind(Kind::Dataplane).filter(|proxy| is_affected(&affected, &proxy.key))
        {
            if compared < MAX_LISTENERS {
                compared += compare(&old, &new, &proxy.key, &mut disrupted);
            } else {
                skipped += 1;
            }
        }
    }
    let incomplete = (skipped > 0).then(|| {
        format!(
            "this change affects too many proxies to check them all: whether it closes open \
             connections at the other {skipped} is unknown"
        )
    });
    let lines = disrupted.iter().map(|((mesh, cause), services)| warning(mesh, *cause, services));
    lines.chain(incomplete).collect()
}

/// Returns the resources visible to a zone, with all mTLS transitions completed.
fn visible(state: &Snapshot, zone: &str) -> Snapshot {
    let (mut visible, owner) = (Snapshot::new(ClusterId(0)), Owner::zone(zone));
    for resource in state.iter() {
        let is_visible = match resource.key.kind() {
            Kind::MtlsProgress | Kind::Secret => false,
            Kind::ZoneIngress => true,
            _ => resource.owner == owner || resource.owner == Owner::Global,
        };
        if is_visible {
            visible.put(resource.clone());
        }
    }
    while visible.cluster_version() < state.cluster_version() {
        visible.upgrade(visible.cluster_version().next());
    }
    visible
}

fn resolve(world: &mut World, state: &Snapshot) {
    let hosts = world.dns_names().into_iter().map(|name| (name, vec![UNRESOLVED]));
    world.resolve(Arc::new(hosts.collect()), state);
}

fn is_affected(affected: &Affected, proxy: &Key) -> bool {
    affected.proxies.contains(proxy)
        || affected.meshes.contains(proxy.mesh())
        || affected.services.iter().any(|(mesh, _)| **mesh == *proxy.mesh())
}

/// Records the services whose connections one proxy closes. Returns the number of its listeners.
fn compare(old: &World, new: &World, key: &Key, disrupted: &mut Disrupted) -> usize {
    let (key, kind, zone) = (key.clone(), ProxyKind::Sidecar, old.zone().into());
    let proxy = Proxy { key, kind, zone, bind_outbounds: false, metrics: None };
    let [(plan, before), (_, after)] = [old, new].map(|world| {
        let (plan, _) = plan::plan(world, &proxy);
        let listeners = envoy::config(&plan, &Identity::default(), world.cache()).listeners;
        (plan, listeners)
    });
    let ProxyPlan::Sidecar(plan) = plan else { return 0 };
    for (name, service) in envoy::services_by_listener(&plan) {
        let cause = match (before.get(&*name), after.get(&*name)) {
            (Some(before), Some(after)) => chains::close_reason(before, after),
            _ => Some(CloseReason::ListenerReplaced),
        };
        if let Some(cause) = cause {
            disrupted.entry((plan.mesh.clone(), cause)).or_default().insert(service.to_owned());
        }
    }
    before.len()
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
        CloseReason::MtlsToggled => "it turns mTLS on or off",
        CloseReason::ListenerReplaced => "it replaces a listener, as a new protocol or port does",
    };
    format!(
        "this change closes open connections to {} in mesh {mesh}: {cause}. TCP connections, \
         WebSockets and streams that outlast the drain time must reconnect",
        names.join(", ")
    )
}
