//! The policies that a sidecar does without if its full configuration is too expensive (ADR 0114).

use std::collections::BTreeSet;

use higuma_model::Account;
use higuma_policy::{Policy, PolicyName, PolicyRole, Selection};

use crate::ProxyConfig;
use crate::footprint::largest_accounts;

/// The size of the policies that an inbound keeps of each level.
const MAX_REDUCED_BYTES: usize = 8 << 10;

/// What is skipped, in addition to the earlier levels. In this order, a producer cannot displace the inbound
/// policies of its clients, nor the settings of a namespace those of its mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    /// Producer policies, and other large outbound policies.
    Outbounds,
    /// A log names its proxy, so without it the replicas of a service share their listeners.
    OutboundLogs,
    NamespaceSettings,
    SystemSettings,
    /// This comes last, because an inbound that loses one denies all calls.
    NamespacePermissions,
}

impl Level {
    const ALL: [Self; 5] = [
        Self::Outbounds,
        Self::OutboundLogs,
        Self::NamespaceSettings,
        Self::SystemSettings,
        Self::NamespacePermissions,
    ];

    /// Returns the level of an inbound policy, or `None` if it is never skipped.
    fn of(policy: &Policy) -> Option<Self> {
        match (policy.name().kind, policy.role()) {
            ("MeshTLS", _)
            | ("MeshTrafficPermission" | "TrafficPermission", PolicyRole::System) => None,
            ("MeshTrafficPermission" | "TrafficPermission", _) => Some(Self::NamespacePermissions),
            (_, PolicyRole::System) => Some(Self::SystemSettings),
            _ => Some(Self::NamespaceSettings),
        }
    }
}

/// The policies that a sidecar's plan skips.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reduction {
    /// Completes "because" in messages.
    pub(crate) reason: String,
    level: Level,
    /// The accounts whose outbound policies are skipped, or `None` for all.
    accounts: Option<Vec<Account>>,
}

impl Reduction {
    /// Returns what to try after a plan with the `previous` reduction was too expensive, or `None` if nothing
    /// more can be skipped. `rejected` is its result, unless it was interrupted.
    pub fn next(
        previous: Option<&Self>,
        reason: String,
        rejected: Option<&ProxyConfig>,
    ) -> Option<Self> {
        let Some(previous) = previous else {
            let accounts = rejected.map(largest_accounts);
            return Some(Self { reason, level: Level::Outbounds, accounts });
        };

        // A zone can spread its producers over many namespaces, so all are skipped before any inbound policy.
        let level = match previous.accounts {
            Some(_) => Level::Outbounds,
            None => Level::ALL.into_iter().find(|level| *level > previous.level)?,
        };
        Some(Self { reason, level, accounts: None })
    }

    /// Returns whether the charged outbound policies of `account` are skipped.
    pub(crate) fn skips(&self, account: &Account) -> bool {
        self.accounts.as_ref().is_none_or(|accounts| accounts.contains(account))
    }

    pub(crate) fn skips_outbound_logs(&self) -> bool {
        self.level >= Level::OutboundLogs
    }

    /// Returns the policies of an inbound that are skipped: the largest of each level so far.
    pub(crate) fn skipped_at_inbound<'a>(
        &self,
        selection: &'a Selection,
    ) -> BTreeSet<&'a PolicyName> {
        let mut policies = Vec::from_iter(selection.policies());
        policies.sort_by_key(|policy| (policy.bytes(), policy.name()));

        let mut bytes = [0; Level::ALL.len()];
        let mut skipped = BTreeSet::new();
        for policy in policies {
            let Some(level) = Level::of(policy).filter(|level| *level <= self.level) else {
                continue;
            };
            bytes[level as usize] += policy.bytes();
            if bytes[level as usize] > MAX_REDUCED_BYTES {
                skipped.insert(policy.name());
            }
        }
        skipped
    }
}
