//! The running totals of all accounts.

use std::fmt;

use imbl::OrdMap;

use super::charge::{Charge, Item, charges};
use super::{Account, Metric, QuotaScope, Quotas, quota_remedy, without_reserve};
use crate::{Audience, Principal, Resource};

/// Growth that is always allowed for a registered proxy, so that its health can change, and a newer
/// control plane can add a label.
const PROXY_SLACK_BYTES: u64 = 4 << 10;
/// The same for a total that is a sixteenth above its limit, so that repeated changes gain little.
const MIN_PROXY_SLACK_BYTES: u64 = 256;

/// The totals of one account.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    /// Indexed by [`Metric`].
    amounts: [u64; Metric::ALL.len()],
    /// Reference counts of the [distinct items](Item::Distinct).
    distinct: OrdMap<(Metric, u64), u32>,
}

impl Usage {
    pub fn get(&self, metric: Metric) -> u64 {
        self.amounts[metric as usize]
    }

    fn add(&mut self, item: Item) {
        match item {
            Item::Amount(metric, amount) => self.amounts[metric as usize] += amount,
            Item::Distinct(metric, hash) => {
                let references = self.distinct.entry((metric, hash)).or_default();
                *references += 1;
                if *references == 1 {
                    self.amounts[metric as usize] += 1;
                }
            }
        }
    }

    fn subtract(&mut self, item: Item) {
        match item {
            Item::Amount(metric, amount) => self.amounts[metric as usize] -= amount,
            Item::Distinct(metric, hash) => {
                let Some(references) = self.distinct.get_mut(&(metric, hash)) else { return };
                *references -= 1;
                if *references == 0 {
                    self.distinct.remove(&(metric, hash));
                    self.amounts[metric as usize] -= 1;
                }
            }
        }
    }
}

/// A change that would raise a total above its limit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct QuotaExceeded {
    /// `None` for the state of the control plane as a whole.
    pub account: Option<Account>,
    pub metric: Metric,
    /// The total with the change.
    pub amount: u64,
    pub limit: u64,
}

impl fmt::Display for QuotaExceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let amount = self.metric.format(self.amount);
        let limit = self.metric.format(self.limit);
        let Some(account) = &self.account else {
            return write!(
                f,
                "resources would use {amount}, more than the {limit} of the quota that are not \
                 reserved for administrators: delete unused resources, or ask an administrator to \
                 raise --state-quota"
            );
        };
        write!(
            f,
            "{account} would exceed its {} quota, with {amount} of {limit}: delete unused \
             resources, or else {}",
            self.metric.name(),
            quota_remedy(account.scope, &account.name, self.metric)
        )
    }
}

/// The totals of all accounts. Clones share structure.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ledger {
    accounts: OrdMap<Account, Usage>,
    /// The sum of [`Resource::size`] over all resources.
    bytes: u64,
}

impl Ledger {
    /// Returns the total [`Resource::size`] of all resources.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Iterates over the accounts that have resources, ordered by owner, scope and name.
    pub fn accounts(&self) -> impl Iterator<Item = (&Account, &Usage)> {
        self.accounts.iter()
    }

    /// Records that a resource changed from `old` to `new`, regardless of any limit.
    pub fn replace(&mut self, old: Option<&Resource>, new: Option<&Resource>) {
        if let Some(new) = new {
            self.add(new, &charges(new));
        }
        if let Some(old) = old {
            self.subtract(old);
        }
    }

    /// Records that `principal` changes a resource from `old` to `new`.
    ///
    /// # Errors
    /// Fails, and records nothing, if that raises a total above the principal's limit.
    pub fn charge(
        &mut self,
        quotas: &Quotas,
        principal: Principal,
        old: Option<&Resource>,
        new: &Resource,
    ) -> Result<(), QuotaExceeded> {
        let charges = charges(new);
        let mut next = self.clone();
        next.add(new, &charges);
        if let Some(old) = old {
            next.subtract(old);
        }

        let is_registered_proxy = principal == Principal::Proxy && old.is_some();
        let ceiling = |metric: Metric, used: u64, limit: u64| {
            if !is_registered_proxy || !metric.is_in_bytes() {
                return limit.max(used);
            }
            let is_far_above = used.saturating_sub(limit) > limit / 16;
            limit.max(used + if is_far_above { MIN_PROXY_SLACK_BYTES } else { PROXY_SLACK_BYTES })
        };

        // A zone's proxies and insights must leave room for what calls between zones depend on.
        let is_informational = principal == Principal::Zone && new.audience == Audience::None;
        let usable =
            |storage: u64| if is_informational { without_reserve(storage) } else { storage };

        let limit = usable(quotas.unreserved_total());
        if principal != Principal::Administrator
            && next.bytes > ceiling(Metric::Storage, self.bytes, limit)
        {
            let amount = next.bytes;
            return Err(QuotaExceeded { account: None, metric: Metric::Storage, amount, limit });
        }

        // The narrowest account comes last, and is the one that its tenant can do something about.
        for Charge { account, .. } in charges.into_iter().rev() {
            for metric in Metric::ALL {
                let Some(limit) = limit_for(principal, quotas, &account, metric) else { continue };
                let limit = if metric == Metric::Storage { usable(limit) } else { limit };
                let amount = next.amount(&account, metric);
                if amount > ceiling(metric, self.amount(&account, metric), limit) {
                    return Err(QuotaExceeded { account: Some(account), metric, amount, limit });
                }
            }
        }

        *self = next;
        Ok(())
    }

    fn amount(&self, account: &Account, metric: Metric) -> u64 {
        self.accounts.get(account).map_or(0, |usage| usage.get(metric))
    }

    fn add(&mut self, resource: &Resource, charges: &[Charge]) {
        self.bytes += resource.size() as u64;
        for Charge { account, items } in charges {
            let usage = self.accounts.entry(account.clone()).or_default();
            for item in items {
                usage.add(*item);
            }
        }
    }

    fn subtract(&mut self, resource: &Resource) {
        self.bytes -= resource.size() as u64;
        for Charge { account, items } in charges(resource) {
            let Some(usage) = self.accounts.get_mut(&account) else { continue };
            for item in items {
                usage.subtract(item);
            }
            if usage.amounts == [0; Metric::ALL.len()] {
                self.accounts.remove(&account);
            }
        }
    }
}

/// Returns the limit that applies when `principal` adds to an account, if there is one.
fn limit_for(
    principal: Principal,
    quotas: &Quotas,
    account: &Account,
    metric: Metric,
) -> Option<u64> {
    let limit = quotas.limit(account.scope, &account.name, metric)?;
    let is_zone_account = account.scope == QuotaScope::Zone;
    match principal {
        Principal::Administrator => None,
        // How a zone divides its quota is its own business.
        Principal::Zone => is_zone_account.then_some(limit),
        // Within a zone, its storage is limited by the state quota instead.
        _ if is_zone_account && metric == Metric::Storage => None,
        _ if is_zone_account => Some(without_reserve(limit)),
        Principal::User(_) | Principal::Namespace(_) | Principal::Proxy => Some(limit),
    }
}
