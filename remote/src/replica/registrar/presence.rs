//! Which replica speaks for a proxy: the one that wrote down, last, that it holds the proxy's stream. Pure.

use higuma_model::spec::Presence;
use higuma_model::{Check, Key, Operation};

use super::plan::{Planner, closed, insight_key};
use crate::replica::live::LiveProxy;
use crate::replica::others::Holder;
use crate::replica::process;

/// A stream's number as it is written down.
pub(super) fn shown(stream: u64) -> String {
    format!("{stream:016x}")
}

impl Planner<'_> {
    /// Whether this replica speaks for a proxy with a stream here: no other has taken it over.
    pub(super) fn holds(&self, key: &Key, proxy: &LiveProxy) -> bool {
        let (Some(replicas), Some(presence)) = (&self.moment.replicas, self.presence(key)) else {
            return true;
        };
        if presence.stream == shown(proxy.stream) {
            return true;
        }
        let is_other = replicas.holder(&presence, self.moment.now) == Holder::Running
            && !process::owns(&proxy.instance, &presence);
        if is_other {
            tracing::warn!(proxy = %key, "another process has the proxy's name, at another replica");
        }
        !is_other && self.memory.claimed.get(key) != Some(&proxy.stream)
    }

    /// Which replica holds a proxy, as it is written down.
    fn presence(&self, key: &Key) -> Option<Presence> {
        self.moment.replicas.as_ref()?;
        self.snapshot.get(&Presence::key(key))?.decode().ok()
    }

    /// Who that is; none: nobody.
    pub(crate) fn holder(&self, key: &Key) -> Option<Holder> {
        let replicas = self.moment.replicas.as_ref()?;
        Some(replicas.holder(&self.presence(key)?, self.moment.now))
    }

    /// Writes down that the proxy's stream is here, unless another replica was faster.
    pub(super) fn claim(&mut self, key: &Key, proxy: &LiveProxy) {
        let Some(replicas) = &self.moment.replicas else { return };
        let presence = Presence {
            replica: u32::try_from(replicas.node).unwrap_or(u32::MAX),
            control_plane: replicas.instance.to_string(),
            stream: shown(proxy.stream),
            process: process::digest(&proxy.instance),
        };
        let record = Presence::key(key);
        if self.put("", record.name(), &presence) {
            self.unless_others_write(record);
            self.plan.claims.push((key.clone(), proxy.stream));
        }
    }

    /// Makes the plan conditional on a resource being unchanged.
    pub(super) fn unless_others_write(&mut self, record: Key) {
        self.plan.checks.push(match self.snapshot.get(&record) {
            Some(stored) => Check::Unchanged { modified_at: stored.modified_at, key: record },
            None => Check::Absent(record),
        });
    }

    /// What this process wrote of a stream ends with it.
    pub(super) fn ended(&mut self, key: &Key) {
        if self.holder(key) == Some(Holder::Here) {
            self.forget_presence(key);
        }
        let insight = self.snapshot.get(&insight_key(key));
        if let Some(closed) = insight.and_then(|insight| closed(insight, self.moment, false)) {
            self.put(key.mesh(), key.name(), &closed);
        }
    }

    /// Removes the record of a presence, there or not, unless another replica writes it.
    pub(crate) fn forget_presence(&mut self, key: &Key) {
        if self.moment.replicas.is_some() {
            let record = Presence::key(key);
            self.unless_others_write(record.clone());
            self.plan.operations.push(Operation::Delete(record));
        }
    }
}
