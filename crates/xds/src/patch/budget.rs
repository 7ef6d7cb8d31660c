//! The limits on what patches can do to one resource, and to one proxy.
//!
//! A small patch can have a huge result: each JSON `copy` can double a value's size and depth. Values
//! are therefore charged before they are added.

use std::collections::BTreeMap;
use std::sync::Arc;

use higuma_policy::plan::Patch;
use serde_json::Value;

/// Approximate memory that the patches of one policy can add to one resource.
const MAX_BYTES: usize = 4 << 20;
/// Charged for each JSON value, in addition to its text.
const VALUE_BYTES: usize = 64;
/// Charged for each application of a patch, in addition to the size of the resource that it decodes.
const PATCH_BYTES: usize = 256;
/// Encoding, comparing and dropping a value are recursive. Protobuf itself stops at 100 levels.
const MAX_DEPTH: usize = 64;

/// A patch that would exceed a limit.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum LimitExceeded {
    #[error("the policy's patches exceed their limit of {0} bytes for one resource")]
    Size(usize),
    #[error("the result would be nested more than {MAX_DEPTH} levels deep")]
    Depth,
}

/// What a policy has left. A patch that fails is not refunded, so this also bounds the work.
#[derive(Debug)]
pub(super) struct Budget {
    limit_bytes: usize,
    remaining_bytes: usize,
}

impl Budget {
    /// Creates the budget of a policy with this [share](ProxyBudget::share) of its proxy's.
    pub(super) fn new(share: usize) -> Self {
        let limit_bytes = share.min(MAX_BYTES);
        Self { limit_bytes, remaining_bytes: limit_bytes }
    }

    pub(super) fn spent(&self) -> usize {
        self.limit_bytes - self.remaining_bytes
    }

    /// Charges for decoding and encoding a resource of `bytes`.
    pub(super) fn charge_patch(&mut self, bytes: usize) -> Result<(), LimitExceeded> {
        higuma_meter::checkpoint();
        self.charge_bytes(PATCH_BYTES + bytes)
    }

    /// Charges for placing `value` at `depth` levels below the target of a patch.
    pub(super) fn charge(&mut self, value: &Value, depth: usize) -> Result<(), LimitExceeded> {
        if depth > MAX_DEPTH {
            return Err(LimitExceeded::Depth);
        }
        self.charge_bytes(VALUE_BYTES)?;

        match value {
            Value::String(text) => self.charge_bytes(text.len())?,
            Value::Array(items) => {
                for item in items {
                    self.charge(item, depth + 1)?;
                }
            }
            Value::Object(fields) => {
                for (name, field) in fields {
                    self.charge_bytes(name.len())?;
                    self.charge(field, depth + 1)?;
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
        Ok(())
    }

    pub(super) fn charge_bytes(&mut self, bytes: usize) -> Result<(), LimitExceeded> {
        let remaining = self.remaining_bytes.checked_sub(bytes);
        self.remaining_bytes = remaining.unwrap_or(0);
        remaining.map(drop).ok_or(LimitExceeded::Size(self.limit_bytes))
    }
}

/// The budgets for one resource, by the stored name of the policy.
pub(super) type Budgets = BTreeMap<Arc<str>, Budget>;

/// What the policies have spent on all resources of one proxy. Once the quota is used up, only those
/// below an equal share of it continue.
pub(super) struct ProxyBudget<'a> {
    quota: usize,
    total: usize,
    by_policy: BTreeMap<&'a str, usize>,
}

impl<'a> ProxyBudget<'a> {
    pub(super) fn new(quota: u64, patches: &'a [Patch]) -> Self {
        Self {
            quota: usize::try_from(quota).unwrap_or(usize::MAX),
            total: 0,
            by_policy: patches.iter().map(|patch| (&*patch.policy.stored_name, 0)).collect(),
        }
    }

    /// Returns what each policy can spend, whatever the others do.
    pub(super) fn share(&self) -> usize {
        self.quota / self.by_policy.len().max(1)
    }

    pub(super) fn allows(&self, patch: &Patch) -> bool {
        self.total < self.quota || self.by_policy[&*patch.policy.stored_name] < self.share()
    }

    pub(super) fn charge(&mut self, budgets: &Budgets) {
        for (policy, budget) in budgets {
            self.total += budget.spent();
            if let Some(spent) = self.by_policy.get_mut(&**policy) {
                *spent += budget.spent();
            }
        }
    }
}
