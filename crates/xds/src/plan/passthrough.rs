//! The passthrough connections whose destination address does not decide where they go.

use std::sync::Arc;

use higuma_policy::plan::{Host, PassthroughMatch};

use super::{
    Address, ClusterPlan, Direction, Discovery, Handler, ListenerPlan, Sidecar, Unmatched,
    VipAction, VipRule,
};
use crate::names;
use crate::proxy::ListenerRevision;
use crate::world::InterceptedName;

impl Sidecar<'_> {
    /// Keeps the other ports of each ExternalService's host name open, as far as passthrough allows them.
    pub(super) fn add_vip_rules(&mut self, unmatched: &mut Unmatched) {
        for name in self.world.intercepted_names(self.proxy.key.mesh()) {
            if unmatched.others.is_ok() {
                unmatched.vips.extend(rules_for_any_port(&name));
                continue;
            }

            higuma_meter::charge(unmatched.allowed.len());
            for (entry, _) in &unmatched.allowed {
                unmatched.vips.extend(rules_for_match(&name, entry));
            }
        }

        if unmatched.resolves_names() {
            let cluster = ClusterPlan {
                discovery: Discovery::HostName,
                ..ClusterPlan::original_destination(&names::PASSTHROUGH_BY_NAME.into())
            };
            self.plan.clusters.push(self.world.cache().clusters.intern(&cluster));
        }
    }

    /// Moves the matches that need inspection to an internal listener. Returns what remains for the one at `address`.
    ///
    /// Envoy runs a listener's inspectors before it hands a connection to the listener of a service, which would delay
    /// every protocol whose server speaks first. So only the connections that nothing else takes are inspected.
    pub(super) fn defer_inspection(&mut self, address: Address, mut all: Unmatched) -> Unmatched {
        if self.proxy.revision < ListenerRevision::V2 {
            return all;
        }
        let inspected = all.allowed.extract_if(.., |(entry, _)| Unmatched::needs_inspection(entry));
        let allowed = Vec::from_iter(inspected);
        if allowed.is_empty() {
            return all;
        }

        let name = Arc::<str>::from(names::inspection(address.0));
        let cluster = ClusterPlan {
            discovery: Discovery::InternalListener,
            ..ClusterPlan::original_destination(&name)
        };
        self.plan.clusters.push(self.world.cache().clusters.intern(&cluster));

        let others = std::mem::replace(&mut all.others, Ok(name));
        let inspected = Unmatched { closed: Arc::default(), vips: Vec::new(), allowed, others };
        let handler = Handler::Redirected(inspected);
        let listener = ListenerPlan {
            is_internal: true,
            ..ListenerPlan::new(self.proxy, Direction::Outbound, address, handler)
        };
        self.plan.listeners.push(self.world.cache().listeners.intern(&listener));
        all
    }
}

/// A declared port has no listener only if the proxy may not call it.
fn rules_for_any_port(name: &InterceptedName) -> Vec<VipRule> {
    let address = name.address;
    let mut rules = Vec::new();
    for port in &name.ports {
        rules.push(VipRule { address, port: Some(*port), action: VipAction::Refuse });
    }
    rules.push(VipRule { address, port: None, action: VipAction::Resolve(name.name.clone()) });
    rules
}

fn rules_for_match(name: &InterceptedName, entry: &PassthroughMatch) -> Vec<VipRule> {
    if !host_matches(&entry.host, &name.name) {
        return Vec::new();
    }
    let Some(port) = entry.port else { return rules_for_any_port(name) };
    if name.ports.contains(&port) {
        return Vec::new();
    }

    let action = match &entry.host {
        Host::Name(exact) if **exact == *name.name => VipAction::Inspect,
        _ => VipAction::Resolve(name.name.clone()),
    };
    vec![VipRule { address: name.address, port: Some(port), action }]
}

/// Returns whether `host` is this name, or a wildcard that covers it.
pub(super) fn host_matches(host: &Host, name: &str) -> bool {
    let Host::Name(pattern) = host else { return false };
    match pattern.strip_prefix('*') {
        Some(suffix) => name.ends_with(suffix),
        None => name == pattern,
    }
}
