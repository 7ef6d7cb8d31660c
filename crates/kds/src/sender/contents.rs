//! Diff computation and splitting of diffs into batches.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use envoy_types::pb::envoy::service::discovery::v3::Resource as Entry;
use higuma_model::{Changes, Key, Kind, Owner, Resource, Snapshot, digest};
use prost::Message;

use super::SendError;
use crate::batch::{MAX_BATCH_BYTES, Verdict};
use crate::wire::{self, Direction, entry_name};

/// Per-entry overhead in the receiver's log: field tags, versions, timestamps and owner.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// Maximum size of one resource. The rest of a batch is for the response's own fields.
const MAX_ITEM_BYTES: usize = MAX_BATCH_BYTES - (4 << 10);

/// Memory for the inventory of one stream, over all kinds: about 200,000 resources.
const MAX_INVENTORY_BYTES: usize = 32 << 20;

/// Memory for one inventory item in addition to its name and version.
const INVENTORY_ITEM_BYTES: usize = 96;

/// The entries and removed names of one batch, by kind.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) by_kind: BTreeMap<Kind, (Vec<Entry>, Vec<String>)>,
    /// Size in the receiver's log, which stores specs as JSON and so needs more space than the
    /// wire.
    pub(super) bytes: usize,
    /// Encoded size of the entries.
    encoded: usize,
    pub(super) last_version: u64,
    /// The resources that cannot be sent. They are reported like those that the receiver rejects.
    pub(super) skipped: Vec<Verdict>,
}

/// Pending changes, grouped by the local version that wrote them. Batches are split at version
/// boundaries where possible, so that transactions become visible atomically.
#[derive(Debug, Default)]
pub(super) struct Diff(BTreeMap<u64, Vec<Item>>);

#[derive(Debug, Clone)]
enum Item {
    Put(Arc<Resource>),
    Remove(Kind, String),
}

/// An [`Item`] without the contents of its resource.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ItemId<'a> {
    Put(&'a Key),
    Remove(Kind, &'a str),
}

/// The part of a diff that did not fit in a batch.
#[derive(Debug)]
pub(super) enum Remainder {
    Empty,
    /// All changes after `version`.
    After {
        version: u64,
        diff: Diff,
    },
    /// The rest of a partially sent version, and all later versions.
    MidVersion(Diff),
}

/// The receiver's resource versions, by kind and entry name. A later message for a kind replaces
/// the earlier one, so repeated messages do not grow it.
#[derive(Debug, Default)]
pub(super) struct Inventory(BTreeMap<Kind, BTreeMap<String, String>>);

/// A receiver's view, defined by the stream direction and the subscribed kinds.
#[derive(Debug, Clone, Copy)]
pub(super) struct Scope<'a> {
    pub(super) direction: &'a Direction,
    pub(super) kinds: &'a BTreeSet<Kind>,
    /// Whether the receiver limits a zone's policy to its scope. Older ones apply it everywhere.
    pub(super) zone_policies: bool,
}

impl Inventory {
    pub(super) fn add(
        &mut self,
        kind: Kind,
        versions: &HashMap<String, String>,
    ) -> Result<(), SendError> {
        if versions.is_empty() {
            return Ok(());
        }
        self.0.remove(&kind);
        let items = self.0.values().flatten().chain(versions);
        let bytes = items.map(|(name, version)| name.len() + version.len() + INVENTORY_ITEM_BYTES);
        if bytes.sum::<usize>() > MAX_INVENTORY_BYTES {
            return Err(SendError::InventoryTooLarge(MAX_INVENTORY_BYTES));
        }
        if versions.keys().any(|name| name.len() > 2 * wire::MAX_NAME_BYTES + 1) {
            return Err(SendError::Protocol("inventory entry name is too long"));
        }
        self.0.insert(kind, versions.clone().into_iter().collect());
        Ok(())
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.0.values().map(BTreeMap::len).sum()
    }

    /// Removes the entry and returns whether the receiver's copy is current. Without a digest,
    /// other zones' resources are always resent, because their store may have been replaced. A
    /// zone's own versions are reliable, since the global tracks only one store per zone.
    fn take_if_current(&mut self, direction: &Direction, name: &str, resource: &Resource) -> bool {
        let names = self.0.get_mut(&resource.key.kind());
        let Some(tag) = names.and_then(|names| names.remove(name)) else { return false };
        let version = resource.version.to_string();
        match tag.split_once('/') {
            Some((peer_version, peer_digest)) => {
                peer_version == version && peer_digest == format!("{:016x}", digest(&resource.spec))
            }
            None => {
                let to_global = matches!(direction, Direction::ToGlobal(_));
                tag == version && (to_global || resource.owner == Owner::Global)
            }
        }
    }
}

impl Contents {
    /// Returns the size that counts toward the [`BatchLimits`].
    pub(super) fn size(&self) -> usize {
        self.bytes.max(self.encoded)
    }

    pub(super) fn entries(&self) -> u32 {
        let count: usize =
            self.by_kind.values().map(|(upserts, removed)| upserts.len() + removed.len()).sum();
        u32::try_from(count).expect("invariant: a snapshot holds fewer than 2^32 resources")
    }

    fn new(direction: &Direction, version: u64, item: &Item) -> Self {
        let mut single = Self { last_version: version, ..Self::default() };
        match item {
            Item::Put(resource) => match encode_within_limit(direction, resource) {
                Ok(entry) => {
                    single.bytes = resource.size() + ENTRY_OVERHEAD_BYTES;
                    single.encoded = entry.encoded_len();
                    single.by_kind.entry(resource.key.kind()).or_default().0.push(entry);
                }
                Err(reason) => single.skipped.push(skip(direction, resource, &reason)),
            },
            Item::Remove(kind, name) => {
                single.bytes = name.len() + ENTRY_OVERHEAD_BYTES;
                single.by_kind.entry(*kind).or_default().1.push(name.clone());
            }
        }
        single
    }

    /// Appends `other` and returns `true`, unless the result would exceed `max_bytes`.
    fn try_merge(&mut self, other: Self, max_bytes: usize) -> bool {
        let (bytes, encoded) = (self.bytes + other.bytes, self.encoded + other.encoded);
        if bytes.max(encoded) > max_bytes {
            return false;
        }
        (self.bytes, self.encoded, self.last_version) = (bytes, encoded, other.last_version);
        self.skipped.extend(other.skipped);
        for (kind, (upserts, removed)) in other.by_kind {
            let of_kind = self.by_kind.entry(kind).or_default();
            of_kind.0.extend(upserts);
            of_kind.1.extend(removed);
        }
        true
    }
}

fn encode_within_limit(direction: &Direction, resource: &Resource) -> Result<Entry, String> {
    let entry = wire::encode(direction, resource).map_err(|error| error.to_string())?;
    let bytes = entry.encoded_len().max(resource.size() + ENTRY_OVERHEAD_BYTES);
    if bytes > MAX_ITEM_BYTES {
        return Err(format!("it takes {bytes} bytes; at most {MAX_ITEM_BYTES} can be sent"));
    }
    Ok(entry)
}

/// Reports a resource that cannot be sent. Admission rejects those, but an earlier version did not.
fn skip(direction: &Direction, resource: &Resource, reason: &str) -> Verdict {
    let Resource { key, owner, .. } = resource;
    tracing::error!(%key, %owner, reason, "skipped a resource that cannot be sent");

    Verdict {
        r#type: key.kind().name().to_owned(),
        mesh: key.mesh().to_owned(),
        name: direction.wire_name(key, owner),
        version: resource.version.to_string(),
        reason: format!("owned by {owner}: {reason}"),
    }
}

/// The sizes at which a batch ends.
#[derive(Debug, Clone, Copy)]
pub(super) struct BatchLimits {
    /// Further versions are added up to this size.
    pub(super) pack_bytes: usize,
    /// A single version is split at this size.
    pub(super) split_bytes: usize,
}

impl Diff {
    /// Groups items by version. A Mesh moves up to the version of its earliest resource, so that a
    /// receiver never has a policy without its Mesh. Resending it later is harmless.
    fn new(items: Vec<(u64, Item)>) -> Self {
        let mut first = BTreeMap::<&str, u64>::new();
        for (version, item) in &items {
            if let Item::Put(resource) = item {
                let first = first.entry(resource.key.mesh()).or_insert(*version);
                *first = (*first).min(*version);
            }
        }
        let send_version = |(version, item): &(u64, Item)| match item {
            Item::Put(mesh) if mesh.key.kind() == Kind::Mesh => {
                first.get(mesh.key.name()).map_or(*version, |first| *version.min(first))
            }
            _ => *version,
        };
        let versions: Vec<u64> = items.iter().map(send_version).collect();
        let mut by_version = BTreeMap::<u64, Vec<Item>>::new();
        for (version, (_, item)) in versions.into_iter().zip(items) {
            by_version.entry(version).or_default().push(item);
        }
        Self(by_version)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.0.values().map(Vec::len).sum()
    }

    /// Returns the changes that `other` does not have.
    pub(super) fn without(&self, other: &Self) -> Self {
        let excluded: BTreeSet<ItemId<'_>> = other.0.values().flatten().map(Item::id).collect();

        let mut rest = Self::default();
        for (version, items) in &self.0 {
            for item in items.iter().filter(|item| !excluded.contains(&item.id())) {
                rest.0.entry(*version).or_default().push(item.clone());
            }
        }
        rest
    }

    /// Describes the first difference.
    pub(super) fn first(&self) -> Option<String> {
        let item = self.0.values().flatten().next()?;
        Some(match item {
            Item::Put(resource) => format!("{} is missing or differs", resource.key),
            Item::Remove(kind, name) => format!("{kind} {name} exists only in the zone"),
        })
    }

    /// Takes as many versions as the `limits` allow, and at least one. If `allow_split` is set,
    /// takes only part of an oversized version.
    pub(super) fn take_batch(
        mut self,
        direction: &Direction,
        limits: BatchLimits,
        allow_split: bool,
    ) -> (Contents, Remainder) {
        let mut contents: Option<Contents> = None;
        while let Some((version, mut items)) = self.0.pop_first() {
            let may_split = allow_split && contents.is_none();
            if may_split {
                items.sort_by_key(Item::sort_key);
            }
            let mut current = Contents { last_version: version, ..Contents::default() };
            for index in 0..items.len() {
                let single = Contents::new(direction, version, &items[index]);
                let limit = if may_split && index > 0 { limits.split_bytes } else { usize::MAX };
                if !current.try_merge(single, limit) {
                    self.0.insert(version, items.split_off(index));
                    return (current, Remainder::MidVersion(self));
                }
            }
            match &mut contents {
                None => contents = Some(current),
                Some(batch) => {
                    if !batch.try_merge(current, limits.pack_bytes) {
                        self.0.insert(version, items);
                        let remainder =
                            Remainder::After { version: batch.last_version, diff: self };
                        return (contents.unwrap_or_default(), remainder);
                    }
                }
            }
        }
        (contents.unwrap_or_default(), Remainder::Empty)
    }
}

impl Item {
    fn id(&self) -> ItemId<'_> {
        match self {
            Self::Put(resource) => ItemId::Put(&resource.key),
            Self::Remove(kind, name) => ItemId::Remove(*kind, name),
        }
    }

    /// Orders a split version so that a Mesh is created before its resources and removed after
    /// them.
    fn sort_key(&self) -> (bool, i32) {
        let rank = |kind: Kind| if kind == Kind::Mesh { 0 } else { 1 };
        match self {
            Self::Put(resource) => (false, rank(resource.key.kind())),
            Self::Remove(kind, _) => (true, -rank(*kind)),
        }
    }
}

impl Scope<'_> {
    fn sends(self, resource: &Resource, state: &Snapshot) -> bool {
        self.direction.sends(resource, state) && (self.zone_policies || !resource.is_zone_policy())
    }

    /// Returns the number of resources in the view.
    pub(super) fn count(self, snapshot: &Snapshot) -> usize {
        let resources = self.kinds.iter().flat_map(|kind| snapshot.of_kind(*kind));
        resources.filter(|resource| self.sends(resource, snapshot)).count()
    }

    /// Returns the diff that applies `changes` to the receiver's view. `before` is the state that
    /// the receiver has synced, if known. It is used to skip removals of resources that were never
    /// sent.
    pub(super) fn incremental_diff(
        self,
        snapshot: &Snapshot,
        changes: &Changes,
        before: Option<&Snapshot>,
    ) -> Diff {
        Diff::new(self.changes(snapshot, changes, before))
    }

    /// Like [`incremental_diff`](Self::incremental_diff) from version `at`, but first backfills
    /// older resources of the `unsynced` kinds that are missing from `inventory`.
    pub(super) fn backfill_diff(
        self,
        snapshot: &Snapshot,
        changes: &Changes,
        at: u64,
        (unsynced, mut inventory): (&BTreeSet<Kind>, Inventory),
    ) -> Diff {
        let mut items = self.changes(snapshot, changes, None);
        let kinds = unsynced.intersection(self.kinds);
        for resource in kinds.flat_map(|kind| snapshot.of_kind(*kind)) {
            let name = entry_name(self.direction, &resource.key, &resource.owner);
            let sends = resource.modified_at <= at && self.sends(resource, snapshot);
            if sends && !inventory.take_if_current(self.direction, &name, resource) {
                items.push((at, Item::Put(wire::filter_ingress(resource, snapshot))));
            }
        }
        Diff::new(items)
    }

    fn changes(
        self,
        snapshot: &Snapshot,
        changes: &Changes,
        before: Option<&Snapshot>,
    ) -> Vec<(u64, Item)> {
        let Self { direction, kinds, .. } = self;
        let mut items = Vec::new();
        let was_sent = |key: &Key| {
            let sent = |state: &Snapshot| state.get(key).is_some_and(|r| self.sends(r, state));
            before.is_none_or(sent)
        };
        let mut change = |resource: &Arc<Resource>, version: u64| {
            let (key, owner) = (&resource.key, &resource.owner);
            if !kinds.contains(&key.kind()) || !direction.is_relevant(key.kind(), owner) {
                return;
            }
            if self.sends(resource, snapshot) {
                items.push((version, Item::Put(wire::filter_ingress(resource, snapshot))));
            } else if was_sent(key) {
                items.push((version, Item::Remove(key.kind(), entry_name(direction, key, owner))));
            }
        };
        for resource in &changes.upserts {
            change(resource, resource.modified_at);
            // A zone's enabled flag and allowed meshes determine which of its resources other zones
            // get.
            let zone = resource.key.name();
            let meshes_changed =
                |state: &Snapshot| state.zone(zone).meshes != snapshot.zone(zone).meshes;
            let visibility_changed = |state: &Snapshot| {
                state.is_disabled(zone) != snapshot.is_disabled(zone) || meshes_changed(state)
            };
            if resource.key.kind() == Kind::Zone && before.is_none_or(visibility_changed) {
                let owner = Owner::zone(zone);
                let owned = kinds.iter().flat_map(|kind| snapshot.of_kind(*kind));
                let owned = owned.filter(|r| r.owner == owner);
                owned.for_each(|owned| change(owned, resource.modified_at));
            }
            if resource.key.kind() == Kind::Zone
                && direction.is_to_zone(zone)
                && before.is_none_or(meshes_changed)
            {
                let all = kinds.iter().flat_map(|kind| snapshot.of_kind(*kind));
                let all = all.filter(|r| r.key.owning_mesh().is_some());
                all.for_each(|item| change(item, resource.modified_at));
            }
        }
        for (key, tombstone) in &changes.removed {
            let relevant = direction.is_relevant(key.kind(), &tombstone.owner);
            if kinds.contains(&key.kind()) && relevant && was_sent(key) {
                let name = entry_name(direction, key, &tombstone.owner);
                items.push((tombstone.version, Item::Remove(key.kind(), name)));
            }
        }
        items
    }

    /// Returns the diff between the inventory and the view, starting at `from`. Older resources and
    /// removals, whose versions are unknown, come first.
    pub(super) fn inventory_diff(
        self,
        snapshot: &Snapshot,
        mut inventory: Inventory,
        from: u64,
    ) -> Diff {
        let mut items = Vec::new();
        for kind in self.kinds {
            for resource in snapshot.of_kind(*kind).filter(|r| self.sends(r, snapshot)) {
                let name = entry_name(self.direction, &resource.key, &resource.owner);
                let filtered = wire::filter_ingress(resource, snapshot);
                if !inventory.take_if_current(self.direction, &name, &filtered) {
                    items.push((resource.modified_at.max(from + 1), Item::Put(filtered)));
                }
            }
        }
        for (kind, names) in inventory.0 {
            items.extend(names.into_keys().map(|name| (from + 1, Item::Remove(kind, name))));
        }
        Diff::new(items)
    }

    /// Returns the rest of a list taken at version `listed`: the resources modified after `from`,
    /// plus the changes since `listed`.
    pub(super) fn remaining_diff(
        self,
        snapshot: &Snapshot,
        (from, listed): (u64, u64),
        since: &Changes,
    ) -> Diff {
        let resources = self.kinds.iter().flat_map(|kind| snapshot.of_kind(*kind));
        let unsent = resources.filter(|r| r.modified_at > from && r.modified_at <= listed);
        let unsent = unsent.filter(|r| self.sends(r, snapshot));
        let mut items = self.changes(snapshot, since, None);
        items.extend(unsent.map(|r| (r.modified_at, Item::Put(wire::filter_ingress(r, snapshot)))));
        Diff::new(items)
    }
}
