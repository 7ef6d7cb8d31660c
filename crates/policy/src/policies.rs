//! The policies of a mesh, and those of them that rule a proxy.

use std::sync::Arc;

use imbl::OrdMap;
use serde_json::Value;

use crate::document::{Finding, PolicyKind, Rules, Setting};
use crate::order::{Order, Origin};
use crate::plan::{By, PolicyName, TrafficPlan};
use crate::target::{Proxy, TargetKind, TargetRef};

/// A policy that is in force.
#[derive(Debug, Clone)]
pub struct Policy {
    by: By,
    origin: Origin,
    rules: Arc<dyn Rules>,
    canonical: Arc<str>,
    unknown: Vec<String>,
}

impl Policy {
    /// Of a stored `spec`. `name` is the one that its owner gave it.
    ///
    /// # Errors
    /// The first thing that is wrong with it.
    pub fn new(kind: &PolicyKind, name: &str, origin: Origin, spec: &str) -> Result<Self, Finding> {
        let whole =
            |error: serde_json::Error| Finding { field: String::new(), reason: error.to_string() };
        let spec: Value = serde_json::from_str(spec).map_err(whole)?;
        let reading = kind.read(&spec);
        if let Some(finding) = reading.findings.into_iter().next() {
            return Err(finding);
        }
        let rules = reading.rules.expect("invariant: a spec without findings was read");
        let by = Arc::new(PolicyName { kind: kind.name, name: name.into() });
        Ok(Self {
            by,
            origin,
            rules,
            canonical: reading.canonical.into(),
            unknown: reading.unknown,
        })
    }

    /// Paths of the fields that a newer global sent and that this version ignores.
    pub fn unknown_fields(&self) -> &[String] {
        &self.unknown
    }

    /// Whether it rules anything of a proxy.
    pub fn selects(&self, proxy: &Proxy<'_>) -> bool {
        self.rules.target().is_none_or(|target| target.selects(proxy))
    }

    /// Whether it is for all proxies of the mesh.
    pub fn is_for_all(&self) -> bool {
        self.rules.target().is_none_or(|target| target.kind == TargetKind::Mesh)
    }
}

impl PartialEq for Policy {
    fn eq(&self, other: &Self) -> bool {
        (&self.by, self.origin, &self.canonical) == (&other.by, other.origin, &other.canonical)
    }
}

/// All policies of a mesh with a `targetRef`, by a key of the caller's. Clones share them.
#[derive(Debug, Clone, PartialEq)]
pub struct Policies<K: Ord + Clone>(OrdMap<K, Arc<Policy>>);

impl<K: Ord + Clone> Default for Policies<K> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}

impl<K: Ord + Clone> Policies<K> {
    pub fn get(&self, key: &K) -> Option<&Arc<Policy>> {
        self.0.get(key)
    }

    pub fn insert(&mut self, key: K, policy: Policy) {
        self.0.insert(key, Arc::new(policy));
    }

    pub fn remove(&mut self, key: &K) {
        self.0.remove(key);
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Those that rule a proxy, in the order in which they are applied.
    pub fn selecting<'a>(&'a self, proxy: &'a Proxy<'a>) -> Selected<'a> {
        let mesh = &TargetRef::MESH;
        let (mut outbound, mut inbound) = (Vec::new(), Vec::new());
        for policy in self.0.values().filter(|policy| policy.selects(proxy)) {
            let top = policy.rules.target().unwrap_or(mesh);
            let order = |to: &TargetRef, item: usize| {
                Order::new(top, policy.origin, to, &policy.by.name, item)
            };
            for (item, (to, setting)) in policy.rules.outbound().into_iter().enumerate() {
                let by = &policy.by;
                let (order, from) = (order(to, item), mesh);
                outbound.push(Applied { order, target: to, from, setting, by });
            }
            for (item, (from, setting)) in policy.rules.inbound().into_iter().enumerate() {
                let (order, by) = (order(mesh, item), &policy.by);
                inbound.push(Applied { order, target: top, from, setting, by });
            }
        }
        outbound.sort_by(|a, b| a.order.cmp(&b.order));
        inbound.sort_by(|a, b| a.order.cmp(&b.order));
        Selected { proxy, outbound, inbound }
    }
}

/// What policies set for one proxy.
#[derive(Debug)]
pub struct Selected<'a> {
    proxy: &'a Proxy<'a>,
    outbound: Vec<Applied<'a>>,
    inbound: Vec<Applied<'a>>,
}

#[derive(Debug)]
struct Applied<'a> {
    order: Order,
    /// The destination, or which inbounds.
    target: &'a TargetRef,
    /// Whose traffic.
    from: &'a TargetRef,
    setting: &'a dyn Setting,
    by: &'a By,
}

impl Selected<'_> {
    /// The plan of traffic to a service.
    pub fn outbound(&self, service: &str, is_http: bool) -> TrafficPlan {
        let mut plan = TrafficPlan::outbound(is_http);
        for applied in self.outbound.iter().filter(|applied| applied.target.is_for(service)) {
            applied.setting.apply(applied.by, applied.from, &mut plan);
        }
        plan
    }

    /// The plan of what comes to an inbound, by its place in the Dataplane.
    pub fn inbound(&self, at: usize, is_http: bool) -> TrafficPlan {
        let mut plan = TrafficPlan::inbound(is_http);
        let Some(inbound) = self.proxy.inbounds.get(at) else { return plan };
        for applied in &self.inbound {
            if applied.target.selects_inbound(self.proxy, inbound) {
                applied.setting.apply(applied.by, applied.from, &mut plan);
            }
        }
        plan
    }
}
