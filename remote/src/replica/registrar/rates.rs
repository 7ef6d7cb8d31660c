//! Limits how fast one owner's proxies change, because every mesh waits while the zone indexes a change.
//!
//! Only the size of a change counts, so that a rollout of ordinary pods does not wait.

use std::time::Duration;

use higuma_model::{BYTES_PER_CHANGE, Kind, Operation, QuotaScope, Quotas, labels};
use higuma_serve::Throttle;

use crate::replica::verified::VerifiedProxy;

/// The bytes that each namespace, and each service without one, has recently written.
#[derive(Debug, Default)]
pub(super) struct ChangeRates(Throttle);

impl ChangeRates {
    /// Returns how long the changes of a proxy must wait.
    pub(super) fn delay(&self, proxy: &VerifiedProxy) -> Duration {
        Payer::of(proxy).map_or(Duration::ZERO, |payer| self.0.delay(&payer.id()))
    }

    /// Charges the operations that store a proxy to its owner's `changes` quota.
    pub(super) fn charge(&self, quotas: &Quotas, proxy: &VerifiedProxy, operations: &[Operation]) {
        let mut bytes = 0;
        for operation in operations {
            bytes += super::bytes(operation);
            if let Operation::Put(draft) = operation {
                bytes +=
                    draft.labels.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
            }
        }
        self.charge_bytes(quotas, proxy, bytes);
    }

    pub(super) fn charge_bytes(&self, quotas: &Quotas, proxy: &VerifiedProxy, bytes: usize) {
        let Some(payer) = Payer::of(proxy) else { return };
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
