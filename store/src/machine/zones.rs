//! Zone-level operations: deleting a zone and replacing its store.

use std::sync::Arc;

use higuma_model::{ApplyRejection, ClusterId, Key, Kind, Owner, ReplacedStore, Snapshot};

use super::check_owner;

/// Deletes every resource the zone currently owns, then its Zone, insight and status.
pub(super) fn delete(
    next: &mut Snapshot,
    version: u64,
    writer: &Owner,
    zone: &Arc<str>,
) -> Result<(), ApplyRejection> {
    let zone_keys = [Kind::Zone, Kind::ZoneInsight, Kind::ZoneStatus];
    let zone_keys = zone_keys.map(|kind| Key::new(kind, "", zone));
    for resource in zone_keys.iter().filter_map(|key| next.get(key)) {
        check_owner(resource, writer)?;
    }
    let owner = Owner::Zone(zone.clone());
    let owned = next.iter().filter(|resource| resource.owner == owner);
    let keys: Vec<Key> = owned.map(|resource| resource.key.clone()).chain(zone_keys).collect();
    for key in &keys {
        next.remove(key, version);
    }
    next.unbind_zone(zone);
    Ok(())
}

pub(super) fn replace_store(
    next: &mut Snapshot,
    version: u64,
    replaced: &ReplacedStore,
) -> Result<(), ApplyRejection> {
    let ReplacedStore { zone, store } = replaced;
    if next.cursor(zone).is_none_or(|cursor| cursor.cluster != *store) {
        let reason = format!("store {store} is no longer bound to zone {zone}");
        return Err(ApplyRejection::Stale { detail: reason });
    }
    next.replace_store(zone, version);
    Ok(())
}

/// Rejects a replaced store, even if no successor has connected yet.
pub(super) fn check_not_replaced(
    state: &Snapshot,
    zone: &str,
    store: ClusterId,
) -> Result<(), ApplyRejection> {
    if state.is_replaced(zone, store) {
        let reason = format!("store {store} was replaced in zone {zone}");
        return Err(ApplyRejection::Stale { detail: reason });
    }
    Ok(())
}
