//! Garbage collection of proxies that disconnected without leaving. Performs no I/O.

use std::time::Duration;

use higuma_model::resource::labels;
use higuma_model::{Check, Draft, Key, Kind, Operation, Resource};

use crate::replica::peers::{Holder, LOST_AFTER};
use crate::replica::registrar::plan::{Planner, insight_key};

/// Time a proxy has to reconnect before its endpoints are tried last, so that a reconnect moves no
/// traffic.
pub(crate) const DEMOTE_AFTER: Duration = Duration::from_secs(10);

/// Time a demoted proxy stays registered. Until then it serves if no other instance can, and no
/// change is reported as delivered everywhere.
const REMOVE_AFTER: Duration = Duration::from_secs(300);

/// Interval between checks of whether a proxy that is due for removal still runs.
const RUNNING_INTERVAL: Duration = Duration::from_secs(10);

impl Planner<'_> {
    /// Handles a proxy without a stream to this replica. Unless another replica holds it, the proxy
    /// is marked offline immediately, then demoted, then deleted.
    pub(crate) fn handle_disconnected(&mut self, key: &Key) {
        let holder = self.holder(key);
        let is_closed = matches!(holder, Some(Holder::Local | Holder::Exited));
        if !self.is_registered(key) {
            self.state.absences.remove(key);
            if is_closed {
                self.delete_presence(key);
            }
            return;
        }
        let (snapshot, context) = (self.snapshot, self.context);
        let insight = snapshot.get(&insight_key(key));
        if key.kind() == Kind::Dataplane && insight.is_none() {
            // Keep Dataplanes that an operator created.
            return;
        }
        let due = match holder {
            Some(Holder::Running) => {
                self.state.absences.remove(key);
                return;
            }
            Some(Holder::Silent(since)) => {
                // `since` is lost when the replica is forgotten.
                *self.state.absences.entry(key.clone()).or_insert(since) + LOST_AFTER
            }
            Some(Holder::Local | Holder::Exited) | None => {
                *self.state.absences.entry(key.clone()).or_insert(context.now) + DEMOTE_AFTER
            }
        };
        let due = due.max(context.settled_at);
        if context.now >= due + REMOVE_AFTER {
            return self.remove_unless_running(key);
        }
        let is_due = context.now >= due;
        if is_due && self.has_revoked_credential(key) {
            self.require_unchanged(key.clone());
            return self.delete(key);
        }

        self.replan_at(key, if is_due { due + REMOVE_AFTER } else { due });
        let demoted = snapshot.get(key).filter(|proxy| is_due && !proxy.is_silent());
        if let Some(proxy) = demoted {
            self.demote(proxy);
        }
        if holder == Some(Holder::Local) || demoted.is_some() || (is_due && holder.is_some()) {
            self.delete_presence(key);
        }
        let is_settled = is_due
            || (context.now >= context.settled_at && !matches!(holder, Some(Holder::Silent(_))));
        self.close_insight(key, is_settled);
    }

    /// Deletes a silent proxy, unless its pod runs, or it is a sidecar that is silent only because its credential is rejected.
    fn remove_unless_running(&mut self, key: &Key) {
        let Some(stored) = self.snapshot.get(key) else { return };
        let is_rejected = key.kind() == Kind::Dataplane && self.context.rejected.contains(key);
        if is_rejected {
            self.plan.mark_not_ready(stored);
        } else if !self.has_mesh(key) || !(self.context.has_running_pod)(stored) {
            return self.delete(key);
        }
        self.replan_at(key, self.context.now + RUNNING_INTERVAL);
    }

    fn has_mesh(&self, proxy: &Key) -> bool {
        let mesh = proxy.owning_mesh().map(Key::mesh_resource);
        mesh.is_none_or(|mesh| self.snapshot.get(&mesh).is_some())
    }

    /// Labels a proxy as silent. Registering it again removes the label.
    fn demote(&mut self, proxy: &Resource) {
        let Resource { key, audience, mut labels, spec, status, modified_at, .. } = proxy.clone();
        labels.insert(labels::SILENT.to_owned(), "true".to_owned());
        self.plan.checks.push(Check::Unchanged { key: key.clone(), modified_at });
        self.plan.operations.push(Operation::Put(Draft { key, audience, labels, spec, status }));
    }
}
