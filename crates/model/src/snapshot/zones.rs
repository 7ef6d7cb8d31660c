//! Which store speaks for a zone, and how far what it sent is written here.

use std::sync::Arc;

use imbl::{OrdMap, Vector};

use super::{ClusterId, Snapshot, Upstream};
use crate::spec::{Zone, ZoneStatus};
use crate::{Key, Kind};

/// Replaced stores that are remembered of one zone. Each is a data folder that was given up by hand: a
/// zone has a few of them in its life.
pub const MAX_REPLACED: usize = 16;

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Zones {
    /// How far each zone's own resources are written here, by zone.
    pub(super) cursors: OrdMap<Arc<str>, Upstream>,
    /// The stores that spoke for a zone until they were replaced, by zone, oldest first.
    pub(super) replaced: OrdMap<Arc<str>, Vector<ClusterId>>,
}

impl Snapshot {
    /// How far a zone's own resources are written here, and which store they come from.
    pub fn cursor(&self, zone: &str) -> Option<Upstream> {
        self.zones.cursors.get(zone).copied()
    }

    /// The cursors of all zones, by zone.
    pub fn cursors(&self) -> impl ExactSizeIterator<Item = (&Arc<str>, &Upstream)> {
        self.zones.cursors.iter()
    }

    /// The zone that a store speaks for.
    pub fn zone_of(&self, store: ClusterId) -> Option<&Arc<str>> {
        self.zones.cursors.iter().find(|(_, cursor)| cursor.cluster == store).map(|(zone, _)| zone)
    }

    /// What an operator says of a zone; the defaults where there is no Zone that can be read.
    pub fn zone(&self, name: &str) -> Zone {
        let zone = self.get(&Key::new(Kind::Zone, "", name));
        zone.and_then(|zone| zone.decode().ok()).unwrap_or_default()
    }

    /// Whether an operator has disabled a zone.
    pub fn is_disabled(&self, zone: &str) -> bool {
        self.zone(zone).enabled == Some(false)
    }

    /// How other zones are to treat a zone.
    pub fn zone_status(&self, name: &str) -> ZoneStatus {
        self.get(&ZoneStatus::key(name)).and_then(|said| said.decode().ok()).unwrap_or_default()
    }

    /// Whether a store spoke for a zone and was replaced.
    pub fn is_replaced(&self, zone: &str, store: ClusterId) -> bool {
        self.zones.replaced.get(zone).is_some_and(|stores| stores.contains(&store))
    }

    /// The stores that were replaced, by zone.
    pub fn replaced(&self) -> impl ExactSizeIterator<Item = (&Arc<str>, &Vector<ClusterId>)> {
        self.zones.replaced.iter()
    }

    /// Notes how far a zone's own resources are written here.
    pub fn set_cursor(&mut self, zone: Arc<str>, position: Upstream, version: u64) {
        self.zones.cursors.insert(zone, position);
        self.version = version;
    }

    /// Gives up the store that speaks for a zone: the next one that comes takes its place.
    pub fn replace_store(&mut self, zone: &Arc<str>, version: u64) {
        let Some(given_up) = self.zones.cursors.remove(zone) else { return };
        let mut stores = self.zones.replaced.get(zone).cloned().unwrap_or_default();
        stores.push_back(given_up.cluster);
        if stores.len() > MAX_REPLACED {
            stores.pop_front();
        }
        self.zones.replaced.insert(zone.clone(), stores);
        self.version = version;
    }

    /// Forgets whose a zone's name was: any store may have it.
    pub fn forget_stores(&mut self, zone: &str) {
        self.zones.cursors.remove(zone);
        self.zones.replaced.remove(zone);
    }
}
