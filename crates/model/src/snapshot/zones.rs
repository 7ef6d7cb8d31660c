//! The store that is bound to each zone, and its sync position.

use std::sync::Arc;

use imbl::{OrdMap, Vector};

use super::{ClusterId, Snapshot, Upstream};
use crate::spec::{Zone, ZoneStatus};
use crate::{Key, Kind};

/// Maximum number of replaced stores recorded per zone. Replacing a store is a rare manual
/// operation.
pub const MAX_REPLACED_STORES: usize = 16;

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Zones {
    /// The sync position of each zone.
    pub(super) cursors: OrdMap<Arc<str>, Upstream>,
    /// The replaced stores of each zone, oldest first.
    pub(super) replaced: OrdMap<Arc<str>, Vector<ClusterId>>,
}

impl Snapshot {
    /// Returns a zone's sync position, which includes the ID of its store. It covers the changes
    /// that the zone has staged.
    pub fn cursor(&self, zone: &str) -> Option<Upstream> {
        self.zones.cursors.get(zone).copied()
    }

    /// Iterates over the cursors of all zones, ordered by zone name.
    pub fn cursors(&self) -> impl ExactSizeIterator<Item = (&Arc<str>, &Upstream)> {
        self.zones.cursors.iter()
    }

    /// Returns the zone that `store` is bound to.
    pub fn zone_for_store(&self, store: ClusterId) -> Option<&Arc<str>> {
        self.zones.cursors.iter().find(|(_, cursor)| cursor.cluster == store).map(|(zone, _)| zone)
    }

    /// Returns a zone's spec, or the default if the Zone is missing or cannot be decoded.
    pub fn zone(&self, name: &str) -> Zone {
        let zone = self.get(&Key::new(Kind::Zone, "", name));
        zone.and_then(|zone| zone.decode().ok()).unwrap_or_default()
    }

    /// Returns whether an operator has disabled the zone.
    pub fn is_disabled(&self, zone: &str) -> bool {
        self.zone(zone).enabled == Some(false)
    }

    /// Returns the status that other zones use for routing to this zone.
    pub fn zone_status(&self, name: &str) -> ZoneStatus {
        self.get(&ZoneStatus::key(name)).and_then(|status| status.decode().ok()).unwrap_or_default()
    }

    /// Returns whether `store` was bound to the zone and has been replaced.
    pub fn is_replaced(&self, zone: &str, store: ClusterId) -> bool {
        self.zones.replaced.get(zone).is_some_and(|stores| stores.contains(&store))
    }

    /// Iterates over the replaced stores of each zone.
    pub fn replaced(&self) -> impl ExactSizeIterator<Item = (&Arc<str>, &Vector<ClusterId>)> {
        self.zones.replaced.iter()
    }

    /// Records a zone's sync position.
    pub fn set_cursor(&mut self, zone: Arc<str>, position: Upstream, version: u64) {
        self.zones.cursors.insert(zone, position);
        self.version = version;
    }

    /// Marks the zone's store as replaced, so that the next store to connect is bound instead.
    pub fn replace_store(&mut self, zone: &Arc<str>, version: u64) {
        let Some(cursor) = self.zones.cursors.remove(zone) else { return };
        let mut stores = self.zones.replaced.get(zone).cloned().unwrap_or_default();
        stores.push_back(cursor.cluster);
        if stores.len() > MAX_REPLACED_STORES {
            stores.pop_front();
        }
        self.zones.replaced.insert(zone.clone(), stores);
        self.discard_staged(zone);
        self.version = version;
    }

    /// Clears a zone's current and replaced stores, so that any store can claim its name.
    pub fn unbind_zone(&mut self, zone: &str) {
        self.zones.cursors.remove(zone);
        self.zones.replaced.remove(zone);
        self.discard_staged(zone);
    }
}
