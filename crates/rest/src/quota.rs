//! The rate of a user's changes, and `GET /_quotas`.

use std::time::Duration;

use higuma_api::quota::{QuotaUsage, QuotaUsages};
use higuma_model::{
    Account, Metric, Principal, QuotaScope, Role, Snapshot, change_cost, quota_remedy,
};
use higuma_serve::{Throttle, Turns};
use http::StatusCode;
use tokio::sync::OwnedSemaphorePermit;

use crate::api::Api;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::response::ApiResponse;
use crate::roles::MeshScope;
use crate::routes::Call;

/// How long a request waits for its user's earlier ones and for the rate limit. With the write itself,
/// that stays within the timeouts of clients.
const MAX_DELAY: Duration = Duration::from_secs(3);

/// The users without administrator rights that are writing through this node.
pub(crate) struct Writers {
    throttle: Throttle,
    /// A user writes one change at a time, so that each is charged after the previous one.
    turns: Turns,
}

impl Default for Writers {
    fn default() -> Self {
        Self { throttle: Throttle::default(), turns: Turns::new(1) }
    }
}

impl Api {
    /// Waits until the caller may submit or evaluate a change of `bytes`. Hold the result until that has
    /// finished, and parse the body only afterwards, which multiplies its size. Administrators never wait.
    ///
    /// # Errors
    /// Fails with HTTP 429 if the wait would be long.
    pub(crate) async fn start_change(
        &self,
        caller: &Caller,
        bytes: usize,
    ) -> Result<Option<OwnedSemaphorePermit>, ApiError> {
        if caller.is_admin() {
            return Ok(None);
        }

        let Writers { throttle, turns } = &self.slots.writers;
        let user = &caller.name;
        let limit = self.quotas.changes_per_minute(QuotaScope::User, user);
        let wait = async {
            let turn = turns.acquire(user).await;
            tokio::time::sleep(throttle.delay(user)).await;
            turn
        };
        let Ok(turn) = tokio::time::timeout(MAX_DELAY, wait).await else {
            let detail = format!(
                "user {user:?} may make {limit} changes per minute, one at a time, so nothing was \
                 changed: try again later, or else {}",
                quota_remedy(QuotaScope::User, user, Metric::Changes)
            );
            return Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, "Too Many Requests", detail));
        };

        throttle.charge(user, change_cost(bytes), limit);
        Ok(Some(turn))
    }

    /// Returns the size up to which `principal` may grow the whole state.
    pub(crate) fn state_quota(&self, principal: Principal) -> u64 {
        match principal {
            Principal::Administrator => self.quotas.total(),
            _ => self.quotas.unreserved_total(),
        }
    }

    /// Returns the use of each limit that this control plane enforces, for the `included` accounts.
    pub(crate) fn quota_usages(
        &self,
        state: &Snapshot,
        is_included: impl Fn(&Account) -> bool,
    ) -> Vec<QuotaUsage> {
        let mut usages = Vec::new();
        for (account, usage) in state.ledger().accounts() {
            let is_enforced = account.owner == self.role.owner()
                || self.role == Role::Global && account.scope == QuotaScope::Zone;
            if !is_enforced || !is_included(account) {
                continue;
            }

            for metric in Metric::ALL.into_iter().filter(|metric| usage.get(*metric) > 0) {
                let Some(limit) = self.quotas.limit(account.scope, &account.name, metric) else {
                    continue;
                };
                // Listing every service would bury the rest.
                if account.scope == QuotaScope::Service && usage.get(metric) < limit / 4 {
                    continue;
                }
                usages.push(QuotaUsage {
                    scope: account.scope.name().to_owned(),
                    name: account.name.to_string(),
                    metric: metric.name().to_owned(),
                    is_bytes: metric.is_in_bytes(),
                    used: usage.get(metric),
                    limit,
                });
            }
        }
        usages
    }
}

/// Lists the quotas of the meshes that the caller has access to. The others need access to all meshes.
pub(crate) async fn list(call: Call) -> Result<ApiResponse, ApiError> {
    let caller = call.caller();
    let state = call.api.store.snapshot();

    let mut items = Vec::new();
    if caller.has_access_in(&MeshScope::All) {
        items.push(QuotaUsage {
            scope: "total".to_owned(),
            name: String::new(),
            metric: Metric::Storage.name().to_owned(),
            is_bytes: true,
            used: state.bytes(),
            limit: call.api.quotas.total(),
        });
    }
    items.extend(call.api.quota_usages(&state, |account| match account.scope {
        QuotaScope::Mesh => caller.has_access_in(&MeshScope::Mesh(account.name.to_string())),
        _ => caller.has_access_in(&MeshScope::All),
    }));
    Ok(ApiResponse::ok(state.version(), QuotaUsages { items }))
}
