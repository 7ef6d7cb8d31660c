//! The limit on the work of evaluating one inbound or outbound.
//!
//! Quotas bound the size of policies, but the work is a product: each route and each kind of client
//! merges every item that covers it. It is counted for each owner, so that one cannot displace another.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::metadata::Origin;
use crate::policy::Policy;
use crate::role::PolicyRole;

/// How many comparisons of selectors, or bytes of text, count as one step.
pub(super) const COMPARISONS_PER_STEP: usize = 16;

/// Within one selection, the policies with the same origin and role have one owner.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Owner<'a> {
    origin: &'a Origin,
    role: PolicyRole,
}

impl<'a> Owner<'a> {
    fn of(policy: &'a Policy) -> Self {
        Self { origin: &policy.id.origin, role: policy.role }
    }
}

/// The steps of each owner so far.
#[derive(Default)]
pub(super) struct Work<'a>(BTreeMap<Owner<'a>, usize>);

impl<'a> Work<'a> {
    pub(super) fn add(&mut self, policy: &'a Policy, steps: usize) {
        *self.0.entry(Owner::of(policy)).or_default() += steps;
    }

    /// Returns the steps of a policy's owner.
    pub(super) fn get(&self, policy: &'a Policy) -> usize {
        self.0.get(&Owner::of(policy)).copied().unwrap_or(0)
    }
}

/// Returns the steps that merging a configuration takes.
pub(super) fn merge_steps(conf: &Value) -> usize {
    let content = match conf {
        Value::String(text) => text.len() / COMPARISONS_PER_STEP,
        Value::Array(items) => items.iter().map(merge_steps).sum(),
        Value::Object(fields) => fields.values().map(merge_steps).sum(),
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    };
    1 + content
}

/// Returns the limit for the owner of a policy. A step is about one merged JSON value.
pub(super) fn max_steps(policy: &Policy) -> usize {
    /// Allows 512 routes with 500 values each.
    const NAMESPACE_STEPS: usize = 1 << 18;

    // The policies of a whole mesh must also fit the most routes that a producer can have.
    if policy.role == PolicyRole::System { 8 * NAMESPACE_STEPS } else { NAMESPACE_STEPS }
}
