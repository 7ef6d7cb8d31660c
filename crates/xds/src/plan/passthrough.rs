//! The passthrough connections whose destination address does not decide where they go.

use std::sync::Arc;

use higuma_policy::plan::Host;

use super::{
    Address, ClusterPlan, Direction, Discovery, Handler, ListenerPlan, Sidecar, Unmatched,
    VipAction, VipMatch, VipRule,
};
use crate::names;
use crate::proxy::ListenerRevision;
use crate::world::InterceptedName;

impl Sidecar<'_> {
    /// Keeps the other ports of each ExternalService's host name open, as far as passthrough allows them.
    pub(super) fn add_vip_rules(&mut self, unmatched: &mut Unmatched) {
        for name in self.world.intercepted_names(self.proxy.key.mesh()) {
            higuma_meter::charge(unmatched.allowed.len());
            let rules = vip_rules(&name, unmatched);
            unmatched.vips.extend(rules);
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
        let vips = all.vips.extract_if(.., |rule| matches!(rule.matches, VipMatch::Passthrough(_)));
        let inspected = Unmatched { vips: vips.collect(), allowed, ..Unmatched::new(others) };
        let handler = Handler::Redirected(inspected);
        let listener = ListenerPlan {
            is_internal: true,
            ..ListenerPlan::new(self.proxy, Direction::Outbound, address, handler)
        };
        self.plan.listeners.push(self.world.cache().listeners.intern(&listener));
        all
    }
}

fn vip_rules(name: &InterceptedName, unmatched: &Unmatched) -> Vec<VipRule> {
    let rule = |matches, action| VipRule { address: name.address, matches, action };
    let resolve = || VipAction::Resolve(name.name.clone());

    let entries = unmatched.allowed.iter().map(|(entry, _)| entry);
    let entries = Vec::from_iter(entries.filter(|entry| host_matches(&entry.host, &name.name)));
    if entries.is_empty() && unmatched.others.is_err() {
        return Vec::new();
    }

    // A declared port has no listener only if the proxy may not call it.
    let mut rules = Vec::new();
    for port in &name.ports {
        rules.push(rule(VipMatch::Port(*port), VipAction::Refuse));
    }
    if unmatched.others.is_ok() {
        rules.push(rule(VipMatch::Any, resolve()));
        return rules;
    }

    for entry in entries {
        // The cluster of any other match would connect to the VIP.
        let has_own_lookup =
            entry.port.is_some() && entry.host == Host::Name(name.name.to_string());
        if !has_own_lookup {
            rules.push(rule(VipMatch::Passthrough(entry.clone()), resolve()));
        }
    }
    rules.push(rule(VipMatch::Any, VipAction::Inspect));
    rules
}

/// Returns whether `host` is this name, or a wildcard that covers it.
pub(super) fn host_matches(host: &Host, name: &str) -> bool {
    let Host::Name(pattern) = host else { return false };
    match pattern.strip_prefix('*') {
        Some(suffix) => name.ends_with(suffix),
        None => name == pattern,
    }
}
