//! Limits the work that one owner's proxies cause, because every mesh waits while the zone plans and indexes a change.
//!
//! Only the size of a change counts, so that a rollout of ordinary pods does not wait.

use std::collections::BTreeMap;
use std::time::Duration;

use higuma_model::{BYTES_PER_CHANGE, Kind, Operation, QuotaScope, Quotas, labels};
use higuma_serve::Throttle;

use crate::replica::verified::VerifiedProxy;

/// Validating a document up to this weight is free, because all proxies are planned again when their Mesh changes.
const FREE_WEIGHT: usize = 2048;
/// What each further value counts as, so that the default quota allows a few seconds of CPU time a minute.
const BYTES_PER_VALUE: usize = 32;

/// The weight that one owner can add to a plan. Its last proxy may exceed it.
const WEIGHT_PER_TURN: usize = 8192;
/// A token for a whole mesh can name any number of owners.
const TURNS_PER_MESH: usize = 3;

/// What each owner has added to one plan. Its further proxies wait for the next, so that those of others are written.
#[derive(Default)]
pub(super) struct Turns {
    by_owner: BTreeMap<String, usize>,
    /// Pods do not count, because the cluster's administrator creates their namespaces.
    by_mesh: BTreeMap<String, usize>,
}

impl Turns {
    /// Counts a proxy toward the plan, or returns false if it must wait for the next.
    pub(super) fn try_add(&mut self, proxy: &VerifiedProxy) -> bool {
        let Some(payer) = Payer::of(proxy) else { return true };
        let used = self.by_owner.entry(payer.id()).or_default();
        if *used >= WEIGHT_PER_TURN {
            return false;
        }

        // One owner never uses more than its turn of those of its mesh.
        let weight = proxy.document().weight().min(WEIGHT_PER_TURN - *used);
        if proxy.principal().pod().is_none() {
            let used_by_mesh = self.by_mesh.entry(proxy.key().mesh().to_owned()).or_default();
            if *used_by_mesh >= TURNS_PER_MESH * WEIGHT_PER_TURN {
                return false;
            }
            *used_by_mesh += weight;
        }
        *used += weight;
        true
    }
}

/// The bytes that each namespace, and each service without one, has recently written.
#[derive(Debug, Default)]
pub(super) struct ChangeRates(Throttle);

impl ChangeRates {
    /// Returns how long the changes of a proxy must wait.
    pub(super) fn delay(&self, proxy: &VerifiedProxy) -> Duration {
        Payer::of(proxy).map_or(Duration::ZERO, |payer| self.0.delay(&payer.id()))
    }

    /// Charges the validation of a proxy, and the operations that store it, to its owner's `changes` quota.
    pub(super) fn charge(&self, quotas: &Quotas, proxy: &VerifiedProxy, operations: &[Operation]) {
        let Some(payer) = Payer::of(proxy) else { return };

        let mut bytes = proxy.document().weight().saturating_sub(FREE_WEIGHT) * BYTES_PER_VALUE;
        for operation in operations {
            bytes += super::bytes(operation);
            if let Operation::Put(draft) = operation {
                bytes +=
                    draft.labels.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
            }
        }

        let changes_per_minute = quotas.changes_per_minute(payer.scope, &payer.name);
        self.0.charge(
            &payer.id(),
            bytes as u64,
            changes_per_minute.saturating_mul(BYTES_PER_CHANGE),
        );
    }
}

struct Payer {
    scope: QuotaScope,
    name: String,
}

impl Payer {
    /// Returns `None` for an ingress or an egress.
    fn of(proxy: &VerifiedProxy) -> Option<Self> {
        if proxy.key().kind() != Kind::Dataplane {
            return None;
        }

        let own = proxy.document().labels();
        let Some(namespace) = own.get(labels::NAMESPACE) else {
            // The first URI is `spiffe://MESH/SERVICE`.
            let name = proxy.uris().first()?.strip_prefix("spiffe://")?.to_owned();
            return Some(Self { scope: QuotaScope::Service, name });
        };

        // A token for one mesh can name any namespace, and must not spend what that has in another.
        let is_pod = own.contains_key(labels::POD_UID);
        let name =
            if is_pod { namespace.clone() } else { format!("{}/{namespace}", proxy.key().mesh()) };
        Some(Self { scope: QuotaScope::Namespace, name })
    }

    fn id(&self) -> String {
        format!("{}/{}", self.scope.name(), self.name)
    }
}
