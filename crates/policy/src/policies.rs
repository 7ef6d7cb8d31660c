//! The policies of a mesh and their selection for a proxy.

use std::sync::Arc;

use imbl::OrdMap;
use serde_json::Value;

use crate::document::{PolicyKind, Rules, Setting, Violation};
use crate::order::{Origin, Precedence};
use crate::plan::{PolicyName, PolicyRef, TrafficPlan};
use crate::target::{Proxy, TargetKind, TargetRef};

/// A parsed and validated targetRef policy.
#[derive(Debug, Clone)]
pub struct Policy {
    id: PolicyRef,
    origin: Origin,
    rules: Arc<dyn Rules>,
    canonical: Arc<str>,
    unknown: Vec<String>,
}

impl Policy {
    /// Parses a stored `spec`. `name` is the policy's name at its owner.
    ///
    /// # Errors
    /// Returns the first violation.
    pub fn new(
        kind: &PolicyKind,
        name: &str,
        origin: Origin,
        spec: &str,
    ) -> Result<Self, Violation> {
        let to_violation = |error: serde_json::Error| Violation {
            field: String::new(),
            reason: error.to_string(),
        };
        let spec: Value = serde_json::from_str(spec).map_err(to_violation)?;
        let parsed = kind.parse(&spec);
        if let Some(violation) = parsed.violations.into_iter().next() {
            return Err(violation);
        }
        let rules = parsed.rules.expect("invariant: a spec without violations has rules");
        let id = Arc::new(PolicyName { kind: kind.name, name: name.into() });
        Ok(Self { id, origin, rules, canonical: parsed.canonical.into(), unknown: parsed.unknown })
    }

    /// Returns the paths of ignored fields, which a newer global control plane may have sent.
    pub fn unknown_fields(&self) -> &[String] {
        &self.unknown
    }

    /// Returns whether the policy selects the proxy or one of its inbounds.
    pub fn selects(&self, proxy: &Proxy<'_>) -> bool {
        self.rules.target().is_none_or(|target| target.selects(proxy))
    }

    /// Returns whether the policy targets the whole mesh.
    pub fn is_mesh_wide(&self) -> bool {
        self.rules.target().is_none_or(|target| target.kind == TargetKind::Mesh)
    }
}

impl PartialEq for Policy {
    fn eq(&self, other: &Self) -> bool {
        (&self.id, self.origin, &self.canonical) == (&other.id, other.origin, &other.canonical)
    }
}

/// The targetRef policies of a mesh, indexed by a caller-defined key. Cheap to clone.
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

    /// Returns the settings that select `proxy`, in ascending order of precedence.
    pub fn selecting<'a>(&'a self, proxy: &'a Proxy<'a>) -> Selection<'a> {
        let mesh = &TargetRef::MESH;
        let (mut outbound, mut inbound) = (Vec::new(), Vec::new());
        for policy in self.0.values().filter(|policy| policy.selects(proxy)) {
            let top = policy.rules.target().unwrap_or(mesh);
            let precedence = |to: &TargetRef, item: usize| {
                Precedence::new(top, policy.origin, to, &policy.id.name, item)
            };
            for (item, (to, setting)) in policy.rules.outbound().into_iter().enumerate() {
                let id = &policy.id;
                let (precedence, from) = (precedence(to, item), mesh);
                outbound.push(Entry { precedence, target: to, from, setting, policy: id });
            }
            for (item, (from, setting)) in policy.rules.inbound().into_iter().enumerate() {
                let (precedence, id) = (precedence(mesh, item), &policy.id);
                inbound.push(Entry { precedence, target: top, from, setting, policy: id });
            }
        }
        outbound.sort_by(|a, b| a.precedence.cmp(&b.precedence));
        inbound.sort_by(|a, b| a.precedence.cmp(&b.precedence));
        Selection { proxy, outbound, inbound }
    }
}

/// The policy settings that apply to one proxy.
#[derive(Debug)]
pub struct Selection<'a> {
    proxy: &'a Proxy<'a>,
    outbound: Vec<Entry<'a>>,
    inbound: Vec<Entry<'a>>,
}

#[derive(Debug)]
struct Entry<'a> {
    precedence: Precedence,
    /// The destination of an outbound setting, or the inbounds of an inbound setting.
    target: &'a TargetRef,
    /// The clients that the setting applies to.
    from: &'a TargetRef,
    setting: &'a dyn Setting,
    policy: &'a PolicyRef,
}

impl Selection<'_> {
    /// Computes the plan for traffic to `service`.
    pub fn outbound(&self, service: &str, is_http: bool) -> TrafficPlan {
        let mut plan = TrafficPlan::outbound(is_http);
        for entry in self.outbound.iter().filter(|entry| entry.target.selects_service(service)) {
            entry.setting.apply(entry.policy, entry.from, &mut plan);
        }
        plan
    }

    /// Computes the plan for the Dataplane's inbound at `index`.
    pub fn inbound(&self, index: usize, is_http: bool) -> TrafficPlan {
        let mut plan = TrafficPlan::inbound(is_http);
        let Some(inbound) = self.proxy.inbounds.get(index) else { return plan };
        for entry in &self.inbound {
            if entry.target.selects_inbound(self.proxy, inbound) {
                entry.setting.apply(entry.policy, entry.from, &mut plan);
            }
        }
        plan
    }
}
