//! Demotes, and later removes, proxies that disconnected without leaving. Pure.

use std::time::Duration;

use higuma_model::resource::labels;
use higuma_model::{Check, Draft, Key, Kind, Operation, Resource};

use crate::replica::others::{Holder, LOST_AFTER};
use crate::replica::registrar::plan::{Planner, closed, insight_key};

/// How long a proxy has to reconnect before its endpoints are tried last. A reconnect moves no traffic.
pub(crate) const DEMOTE_AFTER: Duration = Duration::from_secs(10);

/// How long a demoted proxy stays registered. Until then it serves if no other instance can, and no change
/// is reported as delivered everywhere.
const REMOVE_AFTER: Duration = Duration::from_secs(300);

impl Planner<'_> {
    /// A proxy without a stream to this replica: offline at once if nobody holds it, then demoted, then deleted.
    pub(crate) fn absent(&mut self, key: &Key) {
        let holder = self.holder(key);
        let is_over = matches!(holder, Some(Holder::Here | Holder::Ended));
        if !self.is_registered(key) {
            self.memory.absences.remove(key);
            if is_over {
                self.forget_presence(key);
            }
            return;
        }
        let (snapshot, moment) = (self.snapshot, self.moment);
        let insight = snapshot.get(&insight_key(key));
        if key.kind() == Kind::Dataplane && insight.is_none() {
            // Written by an operator, not by a stream: it stays.
            return;
        }
        let due = match holder {
            Some(Holder::Running) => {
                self.memory.absences.remove(key);
                return;
            }
            Some(Holder::Silent(since)) => {
                // `since` is lost when the replica is forgotten.
                *self.memory.absences.entry(key.clone()).or_insert(since) + LOST_AFTER
            }
            Some(Holder::Here | Holder::Ended) | None => {
                *self.memory.absences.entry(key.clone()).or_insert(moment.now) + DEMOTE_AFTER
            }
        };
        let due = due.max(moment.settled_at);
        if moment.now >= due + REMOVE_AFTER {
            return self.delete(key);
        }
        let is_due = moment.now >= due;
        self.again(key, if is_due { due + REMOVE_AFTER } else { due });
        let demoted = snapshot.get(key).filter(|proxy| is_due && !proxy.is_silent());
        if let Some(proxy) = demoted {
            self.demote(proxy);
        }
        if holder == Some(Holder::Here) || demoted.is_some() || (is_due && holder.is_some()) {
            self.forget_presence(key);
        }
        let is_settled = is_due
            || (moment.now >= moment.settled_at && !matches!(holder, Some(Holder::Silent(_))));
        if let Some(closed) = insight.and_then(|insight| closed(insight, moment, is_settled)) {
            self.put(key.mesh(), key.name(), &closed);
        }
    }

    /// Labels a proxy as silent. Registering it again removes the label.
    fn demote(&mut self, proxy: &Resource) {
        let Resource { key, audience, mut labels, spec, status, modified_at, .. } = proxy.clone();
        labels.insert(labels::SILENT.to_owned(), "true".to_owned());
        self.plan.checks.push(Check::Unchanged { key: key.clone(), modified_at });
        self.plan.operations.push(Operation::Put(Draft { key, audience, labels, spec, status }));
    }
}
