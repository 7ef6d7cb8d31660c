//! Proxy ownership. A proxy belongs to the replica that last recorded its stream in a Presence.
//! Performs no I/O.

use higuma_model::spec::Presence;
use higuma_model::{Check, Key, Operation};

use super::plan::Planner;
use crate::replica::connected::ConnectedProxy;
use crate::replica::peers::Holder;
use crate::replica::process;

/// Formats a stream ID for storage.
pub(super) fn format_stream_id(stream: u64) -> String {
    format!("{stream:016x}")
}

impl Planner<'_> {
    /// Returns whether this replica still owns a connected proxy.
    pub(super) fn holds(&self, key: &Key, proxy: &ConnectedProxy) -> bool {
        let (Some(replicas), Some(presence)) = (&self.context.replicas, self.presence(key)) else {
            return true;
        };
        if presence.stream == format_stream_id(proxy.stream) {
            return true;
        }
        let has_conflict = replicas.holder(&presence, self.context.now) == Holder::Running
            && !process::owns(&proxy.instance, &presence);
        if has_conflict {
            tracing::warn!(proxy = %key, "proxy name is in use by another process on another \
                replica");
        }
        !has_conflict && self.state.claimed.get(key) != Some(&proxy.stream)
    }

    /// Returns a proxy's stored Presence.
    fn presence(&self, key: &Key) -> Option<Presence> {
        self.context.replicas.as_ref()?;
        self.snapshot.get(&Presence::key(key))?.decode().ok()
    }

    /// Returns the holder of a proxy's stream, if any.
    pub(crate) fn holder(&self, key: &Key) -> Option<Holder> {
        let replicas = self.context.replicas.as_ref()?;
        Some(replicas.holder(&self.presence(key)?, self.context.now))
    }

    /// Claims a proxy for this replica, unless another replica writes first.
    pub(super) fn claim(&mut self, key: &Key, proxy: &ConnectedProxy) {
        let Some(replicas) = &self.context.replicas else { return };
        let presence = Presence {
            replica: u32::try_from(replicas.node).unwrap_or(u32::MAX),
            control_plane: replicas.instance.to_string(),
            stream: format_stream_id(proxy.stream),
            process: process::digest(&proxy.instance),
        };
        let record = Presence::key(key);
        if self.put("", record.name(), &presence) {
            self.require_unchanged(record);
            self.plan.claims.push((key.clone(), proxy.stream));
        } else {
            // The plan that wrote it may have failed for another proxy.
            self.state.claimed.insert(key.clone(), proxy.stream);
        }
    }

    /// Makes the plan conditional on a resource being unchanged.
    pub(crate) fn require_unchanged(&mut self, record: Key) {
        self.plan.checks.push(match self.snapshot.get(&record) {
            Some(stored) => Check::Unchanged { modified_at: stored.modified_at, key: record },
            None => Check::Absent(record),
        });
    }

    /// Cleans up this process's records of a closed stream.
    pub(super) fn handle_stream_closed(&mut self, key: &Key) {
        if self.holder(key) == Some(Holder::Local) {
            self.delete_presence(key);
        }
        self.close_insight(key, false);
    }

    /// Deletes a proxy's Presence, if any, unless another replica writes it first.
    pub(crate) fn delete_presence(&mut self, key: &Key) {
        if self.context.replicas.is_some() {
            let record = Presence::key(key);
            self.require_unchanged(record.clone());
            self.plan.operations.push(Operation::Delete(record));
        }
    }
}
