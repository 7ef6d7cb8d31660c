//! What the watched objects of each namespace take. Objects are held before admission sees them, and even
//! if it rejects them, so the quotas also apply here.

use std::collections::BTreeMap;
use std::sync::Arc;

use higuma_model::{Account, Metric, QuotaExceeded, QuotaScope};

use crate::objects::{Cost, ObjectKey};
use crate::placement::Placement;

/// Twice a quota is held, so that admission decides in the ordinary case.
const HEADROOM: u64 = 2;

/// An object that did not fit.
struct Omitted {
    cost: Cost,
    resource_version: Option<String>,
}

/// The objects of one type.
#[derive(Default)]
struct Objects {
    held: BTreeMap<ObjectKey, Cost>,
    omitted: BTreeMap<ObjectKey, Omitted>,
}

/// The totals of all application namespaces.
#[derive(Default)]
pub(super) struct Usage {
    by_kind: BTreeMap<String, Objects>,
    totals: BTreeMap<(Arc<str>, Metric), u64>,
}

impl Usage {
    /// Charges an object that has been [released](Self::release).
    ///
    /// # Errors
    /// Fails, and remembers the object as omitted, if its namespace has no room for it.
    pub(super) fn charge(
        &mut self,
        placement: &Placement,
        kind: &str,
        key: &ObjectKey,
        cost: Cost,
        resource_version: Option<String>,
    ) -> Result<(), QuotaExceeded> {
        let (namespace, _) = key;
        if !placement.is_tenant(namespace) {
            return Ok(());
        }

        let result = self.check(placement, namespace, cost);
        let objects = self.by_kind.entry(kind.to_owned()).or_default();
        if result.is_ok() {
            objects.held.insert(key.clone(), cost);
            *self.totals.entry((namespace.clone(), cost.metric)).or_default() += cost.amount;
        } else {
            objects.omitted.insert(key.clone(), Omitted { cost, resource_version });
        }
        result
    }

    fn check(
        &self,
        placement: &Placement,
        namespace: &Arc<str>,
        cost: Cost,
    ) -> Result<(), QuotaExceeded> {
        let scope = QuotaScope::Namespace;
        let limit = placement.quotas.limit(scope, namespace, cost.metric).unwrap_or(u64::MAX);
        let used = self.totals.get(&(namespace.clone(), cost.metric)).unwrap_or(&0);
        let amount = used + cost.amount;
        if amount <= limit.saturating_mul(HEADROOM) {
            return Ok(());
        }

        let account = Account { owner: placement.role.owner(), scope, name: namespace.clone() };
        Err(QuotaExceeded { account: Some(account), metric: cost.metric, amount, limit })
    }

    /// Forgets an object that has changed or is gone.
    pub(super) fn release(&mut self, kind: &str, key: &ObjectKey) {
        let Some(objects) = self.by_kind.get_mut(kind) else { return };
        objects.omitted.remove(key);
        if let Some(cost) = objects.held.remove(key) {
            self.subtract(key, cost);
        }
    }

    /// Forgets the objects of a type that is listed again.
    pub(super) fn release_all(&mut self, kind: &str) {
        for (key, cost) in self.by_kind.remove(kind).unwrap_or_default().held {
            self.subtract(&key, cost);
        }
    }

    fn subtract(&mut self, (namespace, _): &ObjectKey, cost: Cost) {
        let account = (namespace.clone(), cost.metric);
        let remaining = self.totals.remove(&account).unwrap_or(0) - cost.amount;
        if remaining > 0 {
            self.totals.insert(account, remaining);
        }
    }

    /// Returns an omitted object that would fit now, with its resource version.
    pub(super) fn next_fitting(
        &self,
        placement: &Placement,
        kind: &str,
    ) -> Option<(ObjectKey, Option<String>)> {
        let mut all = self.by_kind.get(kind)?.omitted.iter();
        let (key, omitted) = all.find(|((namespace, _), omitted)| {
            self.check(placement, namespace, omitted.cost).is_ok()
        })?;
        Some((key.clone(), omitted.resource_version.clone()))
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::Role;

    use super::*;

    #[test]
    fn namespace_shares_one_limit_over_all_kinds() {
        let placement = Placement::new(Role::Global, "system".to_owned(), &[]);
        let key = |namespace: &str| (namespace.into(), "large".into());
        let cost = Cost { metric: Metric::Policies, amount: 600_000 };

        let mut usage = Usage::default();
        for namespace in ["evil", "shop", "system"] {
            usage.charge(&placement, "MeshRetry", &key(namespace), cost, None).unwrap();
        }
        usage.charge(&placement, "MeshTimeout", &key("system"), cost, None).unwrap();
        usage.charge(&placement, "MeshTimeout", &key("evil"), cost, None).unwrap_err();
        assert_eq!(usage.next_fitting(&placement, "MeshTimeout"), None);

        usage.release_all("MeshRetry");
        assert_eq!(usage.next_fitting(&placement, "MeshTimeout"), Some((key("evil"), None)));
    }
}
