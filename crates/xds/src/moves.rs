//! External services whose servers and permissions change together at an egress.
//!
//! Servers are in a cluster and permissions in a listener or route table, so Envoy cannot replace both at once. No
//! caller may reach servers that it was never allowed to, and the change therefore has three steps:
//!
//! 1. The plan allows only the callers that both the previous and the new permissions allow.
//! 2. The session sends the new servers once Envoy has those rules, and earlier handshakes have timed out.
//! 3. The next plan allows all new callers once Envoy has confirmed the servers.

use std::collections::BTreeMap;
use std::sync::Arc;

use higuma_policy::plan::Access;

use crate::cache::Shared;
use crate::plan::ClusterPlan;
use crate::{PlanState, Session, Versions, envoy};

/// A service whose unconfirmed servers have more different permissions than this denies all calls.
const MAX_PREVIOUS_PERMISSIONS: usize = 8;

/// The servers of an external service, and who may call them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PermittedServers {
    pub(crate) cluster: Shared<ClusterPlan>,
    pub(crate) access: Arc<Access>,
    /// Whether the plan is at the first step.
    pub(crate) is_restricted: bool,
}

/// All servers of one service that Envoy may use.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LiveServers {
    latest: PermittedServers,
    /// The distinct permissions of the others.
    previous: Vec<Arc<Access>>,
}

impl LiveServers {
    fn only(servers: &PermittedServers) -> Self {
        Self { latest: servers.clone(), previous: Vec::new() }
    }

    /// Returns the permissions of the other servers, once those of `next` are the latest.
    fn previous_to(&self, next: &Shared<ClusterPlan>) -> Vec<Arc<Access>> {
        let PermittedServers { cluster, access, .. } = &self.latest;
        let is_moving = cluster != next && cluster.discovery != next.discovery;

        let mut previous = self.previous.clone();
        if is_moving && !previous.contains(access) {
            previous.push(access.clone());
        }
        if previous.len() > MAX_PREVIOUS_PERMISSIONS {
            return vec![Arc::default()];
        }
        previous
    }
}

/// The progress of one egress through those steps.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceMoves {
    by_cluster: BTreeMap<Arc<str>, LiveServers>,
    /// The latest versions whose servers Envoy has all confirmed.
    acked: Versions,
    applied: Option<Versions>,
}

impl ServiceMoves {
    /// Takes in the latest `whole` plan, a later `deferred` one and Envoy's responses, whenever one of them changes.
    /// Returns whether the egress must be configured again, to take a last step or because Envoy has made room.
    pub fn update(
        &mut self,
        whole: &PlanState,
        deferred: Option<&PlanState>,
        session: &Session,
    ) -> bool {
        if session.is_synced()
            && let Some(acked) = session.acked_version()
        {
            self.acked = acked;
            self.applied = Some(whole.completed_versions.unwrap_or(acked));
        }

        let known = self.by_cluster.len();
        self.by_cluster.retain(|name, _| session.knows_cluster(name));
        let has_room = self.by_cluster.len() < known && deferred.unwrap_or(whole).awaits_removals;

        let plans = [whole].into_iter().chain(deferred);
        for planned in plans.flat_map(|plan| &plan.external_services) {
            let name = &planned.cluster.name;
            if session.has_only_cluster(name, &envoy::cluster(&planned.cluster)) {
                self.by_cluster.insert(name.clone(), LiveServers::only(planned));
            }
        }

        let mut has_moved = false;
        for planned in &deferred.unwrap_or(whole).external_services {
            let name = planned.cluster.name.clone();
            let live = self.by_cluster.entry(name).or_insert_with(|| LiveServers::only(planned));
            live.previous = live.previous_to(&planned.cluster);
            live.latest = planned.clone();
            has_moved |= planned.is_restricted && live.previous.is_empty();
        }
        has_moved || has_room
    }

    /// Returns the latest servers of each cluster that Envoy has or is getting. A deleted one stays until the filter
    /// chains that use it have drained.
    pub(crate) fn loaded(&self) -> impl Iterator<Item = &PermittedServers> {
        self.by_cluster.values().map(|live| &live.latest)
    }

    /// Returns the latest versions for which all steps are done.
    pub fn applied_versions(&self) -> Option<Versions> {
        self.applied
    }

    /// Returns the versions whose last step the next plan takes, even if it starts further moves.
    pub(crate) fn acked_versions(&self) -> Versions {
        self.acked
    }

    /// Returns the permissions that a caller needs besides `access`, while Envoy may use servers other than the `planned`.
    pub(crate) fn previous_access(
        &self,
        planned: &Shared<ClusterPlan>,
        access: &Arc<Access>,
    ) -> Vec<Arc<Access>> {
        let Some(live) = self.by_cluster.get(&planned.name) else { return Vec::new() };
        let mut previous = live.previous_to(planned);
        previous.retain(|other| other != access);
        previous
    }
}
