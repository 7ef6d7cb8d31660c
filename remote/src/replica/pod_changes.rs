//! Follows the changes of pods until their proxies have them.
//!
//! A pod's new labels can wait for a turn or a quota, and are then stored after a later policy that selects them. Its proxy
//! therefore [confirms](Acks::hold) no newer version until it has those labels.

use std::collections::BTreeMap;

use higuma_model::{Key, Kind, Snapshot};

use crate::replica::acks::Acks;

/// How a pod compares with its stored Dataplane, in what policies can select.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Comparison {
    /// Its proxy is not part of the mesh, or not connected to this replica.
    Absent,
    Differs {
        stored_at: u64,
    },
    Matches {
        stored_at: u64,
    },
}

struct PodChange {
    comparison: Comparison,
    /// Whether the pod may have changed again since that comparison.
    is_queued: bool,
}

/// The pods whose proxies may lack a change.
pub(super) struct PodChanges {
    acks: Acks,
    by_proxy: BTreeMap<Key, PodChange>,
}

impl PodChanges {
    pub(super) fn new(acks: Acks) -> Self {
        Self { acks, by_proxy: BTreeMap::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_proxy.is_empty()
    }

    /// Records that a pod may have changed. The caller must then [`record`](Self::record) a comparison.
    pub(super) fn begin(&mut self, key: &Key) {
        if let Some(change) = self.by_proxy.get_mut(key) {
            change.is_queued = true;
        } else if key.kind() == Kind::Dataplane {
            self.acks.hold(key);
            self.by_proxy
                .insert(key.clone(), PodChange { comparison: Comparison::Absent, is_queued: true });
        }
    }

    pub(super) fn record(&mut self, key: &Key, comparison: Comparison) {
        let Some(change) = self.by_proxy.get_mut(key) else { return };
        change.is_queued = false;

        // The earlier version is enough, so a pod whose health keeps changing holds nothing back.
        let is_match = |comparison| matches!(comparison, Comparison::Matches { .. });
        if !(is_match(change.comparison) && is_match(comparison)) {
            change.comparison = comparison;
        }
        self.finish_if_applied(key);
    }

    /// Finishes the changes that are applied. Returns the pods to compare again, because their Dataplanes have changed.
    pub(super) fn poll(&mut self, snapshot: &Snapshot) -> Vec<Key> {
        for key in Vec::from_iter(self.by_proxy.keys().cloned()) {
            self.finish_if_applied(&key);
        }

        let mut rewritten = Vec::new();
        for (key, change) in &self.by_proxy {
            if let Comparison::Differs { stored_at } = change.comparison
                && snapshot.get(key).is_none_or(|stored| stored.modified_at != stored_at)
            {
                rewritten.push(key.clone());
            }
        }
        rewritten
    }

    fn finish_if_applied(&mut self, key: &Key) {
        let Some(change) = self.by_proxy.get(key).filter(|change| !change.is_queued) else {
            return;
        };
        let is_applied = match change.comparison {
            Comparison::Absent => true,
            Comparison::Differs { .. } => false,
            Comparison::Matches { stored_at } => self
                .acks
                .proxies()
                .acknowledged(key)
                .is_some_and(|applied| applied.local >= stored_at),
        };
        if is_applied {
            self.by_proxy.remove(key);
            self.acks.release(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use higuma_model::Owner;
    use higuma_model::testing::{dataplane, snapshot};
    use higuma_xds::Versions;

    use super::*;

    #[test]
    fn policy_is_confirmed_only_after_an_earlier_change_of_a_pod() {
        let key = Key::new(Kind::Dataplane, "default", "web");
        let acks = Acks::new();
        let at = |local| Versions { local, ..Versions::default() };
        let stored = |version| snapshot([dataplane("web").resource(Owner::zone("east"), version)]);
        let confirmed = |mesh| acks.proxies().mesh_versions(|versions| versions.local).get(mesh);
        let acknowledge =
            |local| acks.record(&key, 1, Some(at(local)), &Arc::default(), &Arc::default());

        acks.dispatch([], &at(3).into());
        acks.set_ceiling(at(3));
        acknowledge(3);

        // Version 4 is a policy that selects only the new labels.
        let mut changes = PodChanges::new(acks.clone());
        changes.begin(&key);
        acks.dispatch([], &at(4).into());
        acks.set_ceiling(at(4));
        assert_eq!(changes.poll(&stored(3)), []);
        changes.record(&key, Comparison::Differs { stored_at: 3 });
        assert_eq!([confirmed("default"), confirmed("other")], [3, 4]);

        acks.dispatch([&key], &at(5).into());
        assert_eq!(changes.poll(&stored(5)).len(), 1);
        changes.record(&key, Comparison::Matches { stored_at: 5 });
        changes.record(&key, Comparison::Matches { stored_at: 6 });
        assert_eq!(confirmed("default"), 3, "Envoy does not have the labels yet");

        acknowledge(5);
        changes.poll(&stored(6));
        assert_eq!(confirmed("default"), 4);
        assert!(changes.is_empty());
    }
}
