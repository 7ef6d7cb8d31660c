//! What a batch holds: entries and removals by kind, cut from what there is to send.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use envoy_types::pb::envoy::service::discovery::v3::Resource as Entry;
use higuma_model::{Changes, Key, Kind, Owner, Resource, Snapshot, digest};
use prost::Message;

use super::SendError;
use crate::wire::{self, Direction, entry_name};

/// Bytes that an entry costs in a log beside its text: field tags, versions, times, owner.
const ENTRY_BYTES: usize = 128;

/// Memory for the inventory of one stream, over all kinds: about 200,000 resources.
const MAX_INVENTORY_BYTES: usize = 32 << 20;

/// Memory for one inventory item in addition to its name and version.
const INVENTORY_ITEM_BYTES: usize = 96;

/// Entries and names of removed ones, by kind.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) by_kind: BTreeMap<Kind, (Vec<Entry>, Vec<String>)>,
    /// What the batch costs in the receiver's log. Its specs are JSON there, which is longer than
    /// what is sent.
    pub(super) bytes: usize,
    /// What its entries take on the wire.
    encoded: usize,
    /// The last version that is in it.
    pub(super) last: u64,
}

/// What there is to send, by the version here that wrote it. Batches are cut between versions only,
/// so that what one transaction wrote becomes visible at once.
#[derive(Debug, Default)]
pub(super) struct Difference(BTreeMap<u64, Vec<Item>>);

#[derive(Debug)]
enum Item {
    Put(Arc<Resource>),
    Gone(Kind, String),
}

/// What of a difference a batch leaves.
#[derive(Debug)]
pub(super) enum Left {
    Nothing,
    /// What was written after this version.
    After(u64),
    /// Part of what one version wrote, and all after it.
    Within(Difference),
}

/// Versions by entry name of what the receiver has, by kind. One message a kind: a later one
/// replaces it, so that nothing grows with the number of messages.
#[derive(Debug, Default)]
pub(super) struct Inventory(BTreeMap<Kind, BTreeMap<String, String>>);

/// Whose view: what goes this way, of the kinds that are subscribed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Scope<'a> {
    pub(super) direction: &'a Direction,
    pub(super) kinds: &'a BTreeSet<Kind>,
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
            return Err(SendError::Protocol("a name in its inventory is too long"));
        }
        self.0.insert(kind, versions.clone().into_iter().collect());
        Ok(())
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.0.values().map(BTreeMap::len).sum()
    }

    /// Whether the receiver has this already. The store of another zone may have been replaced, and
    /// then equal versions of it say nothing: what other zones own is sent again. A zone's own
    /// versions count, since the global follows no other store of it.
    fn take(&mut self, direction: &Direction, name: &str, resource: &Resource) -> bool {
        let names = self.0.get_mut(&resource.key.kind());
        let Some(said) = names.and_then(|names| names.remove(name)) else { return false };
        let version = resource.version.to_string();
        match said.split_once('/') {
            Some((had, of)) => had == version && of == format!("{:016x}", digest(&resource.spec)),
            None => {
                let to_global = matches!(direction, Direction::ToGlobal(_));
                said == version && (to_global || resource.owner == Owner::Global)
            }
        }
    }
}

impl Contents {
    pub(super) fn entries(&self) -> u32 {
        let count: usize = self.by_kind.values().map(|(put, gone)| put.len() + gone.len()).sum();
        u32::try_from(count).expect("invariant: a snapshot holds fewer than 2^32 resources")
    }

    fn of(direction: &Direction, version: u64, item: &Item) -> Self {
        let mut one = Self { last: version, ..Self::default() };
        match item {
            Item::Put(resource) => match wire::encode(direction, resource) {
                Ok(entry) => {
                    one.bytes = resource.size() + ENTRY_BYTES;
                    one.encoded = entry.encoded_len();
                    one.by_kind.entry(resource.key.kind()).or_default().0.push(entry);
                }
                // Costs this resource only; admission lets none such in.
                Err(error) => {
                    tracing::error!(key = %resource.key, %error, "resource cannot be sent")
                }
            },
            Item::Gone(kind, name) => {
                one.bytes = name.len() + ENTRY_BYTES;
                one.by_kind.entry(*kind).or_default().1.push(name.clone());
            }
        }
        one
    }

    /// Takes in what else was written, unless both are more than `room`.
    fn join(&mut self, other: Self, room: usize) -> bool {
        let (bytes, encoded) = (self.bytes + other.bytes, self.encoded + other.encoded);
        if bytes.max(encoded) > room {
            return false;
        }
        (self.bytes, self.encoded, self.last) = (bytes, encoded, other.last);
        for (kind, (put, gone)) in other.by_kind {
            let of_kind = self.by_kind.entry(kind).or_default();
            of_kind.0.extend(put);
            of_kind.1.extend(gone);
        }
        true
    }
}

impl Difference {
    /// A Mesh comes with the first of its resources, however late it was written itself: no receiver
    /// has a policy without its Mesh. It comes again with its own version, which is harmless.
    fn of(items: Vec<(u64, Item)>) -> Self {
        let mut first = BTreeMap::<&str, u64>::new();
        for (version, item) in &items {
            if let Item::Put(resource) = item {
                let first = first.entry(resource.key.mesh()).or_insert(*version);
                *first = (*first).min(*version);
            }
        }
        let early = |(version, item): &(u64, Item)| match item {
            Item::Put(mesh) if mesh.key.kind() == Kind::Mesh => {
                first.get(mesh.key.name()).map_or(*version, |first| *version.min(first))
            }
            _ => *version,
        };
        let versions: Vec<u64> = items.iter().map(early).collect();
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

    /// The first of it, in words.
    pub(super) fn first(&self) -> Option<String> {
        let item = self.0.values().flatten().next()?;
        Some(match item {
            Item::Put(resource) => format!("{} is not there, or another one", resource.key),
            Item::Gone(kind, name) => format!("{kind} {name} is there alone"),
        })
    }

    /// The first versions, as many as `room` bytes hold but one at least; of a larger one a part, where
    /// the receiver takes `parts`.
    pub(super) fn cut(
        mut self,
        direction: &Direction,
        room: usize,
        parts: bool,
    ) -> (Contents, Left) {
        let mut contents: Option<Contents> = None;
        while let Some((version, mut items)) = self.0.pop_first() {
            let splits = parts && contents.is_none();
            if splits {
                items.sort_by_key(Item::turn);
            }
            let mut written = Contents { last: version, ..Contents::default() };
            for at in 0..items.len() {
                let one = Contents::of(direction, version, &items[at]);
                let limit = if splits && at > 0 { room } else { usize::MAX };
                if !written.join(one, limit) {
                    self.0.insert(version, items.split_off(at));
                    return (written, Left::Within(self));
                }
            }
            match &mut contents {
                None => contents = Some(written),
                Some(before) => {
                    if !before.join(written, room) {
                        let last = before.last;
                        return (contents.unwrap_or_default(), Left::After(last));
                    }
                }
            }
        }
        (contents.unwrap_or_default(), Left::Nothing)
    }
}

impl Item {
    /// In parts of a version a Mesh comes before what is in it, and goes after it.
    fn turn(&self) -> (bool, i32) {
        let place = |kind: Kind| if kind == Kind::Mesh { 0 } else { 1 };
        match self {
            Self::Put(resource) => (false, place(resource.key.kind())),
            Self::Gone(kind, _) => (true, -place(*kind)),
        }
    }
}

impl Scope<'_> {
    /// How many resources the receiver is to have.
    pub(super) fn count(self, snapshot: &Snapshot) -> usize {
        let of_kinds = self.kinds.iter().flat_map(|kind| snapshot.of_kind(*kind));
        of_kinds.filter(|resource| self.direction.sends(resource, snapshot)).count()
    }

    /// What turns the receiver's view before `changes` into the one after. `before` is the state
    /// that it has, where this end knows it: what it never got needs no removal.
    pub(super) fn changed(
        self,
        snapshot: &Snapshot,
        changes: &Changes,
        before: Option<&Snapshot>,
    ) -> Difference {
        Difference::of(self.changes(snapshot, changes, before))
    }

    /// As [`changed`](Self::changed) after version `at`, for a receiver that may lack older resources of
    /// some kinds: those that `inventory` does not have come first.
    pub(super) fn resumed(
        self,
        snapshot: &Snapshot,
        changes: &Changes,
        at: u64,
        (unfollowed, mut inventory): (&BTreeSet<Kind>, Inventory),
    ) -> Difference {
        let mut items = self.changes(snapshot, changes, None);
        let kinds = unfollowed.intersection(self.kinds);
        for resource in kinds.flat_map(|kind| snapshot.of_kind(*kind)) {
            let name = entry_name(self.direction, &resource.key, &resource.owner);
            let sends = resource.modified_at <= at && self.direction.sends(resource, snapshot);
            if sends && !inventory.take(self.direction, &name, resource) {
                items.push((at, Item::Put(wire::shown(resource, snapshot))));
            }
        }
        Difference::of(items)
    }

    fn changes(
        self,
        snapshot: &Snapshot,
        changes: &Changes,
        before: Option<&Snapshot>,
    ) -> Vec<(u64, Item)> {
        let Self { direction, kinds } = self;
        let mut items = Vec::new();
        let had = |key: &Key| {
            let sent = |state: &Snapshot| state.get(key).is_some_and(|r| direction.sends(r, state));
            before.is_none_or(sent)
        };
        let mut change = |resource: &Arc<Resource>, version: u64| {
            let (key, owner) = (&resource.key, &resource.owner);
            if !kinds.contains(&key.kind()) || !direction.concerns(key.kind(), owner) {
                return;
            }
            if direction.sends(resource, snapshot) {
                items.push((version, Item::Put(wire::shown(resource, snapshot))));
            } else if had(key) {
                items.push((version, Item::Gone(key.kind(), entry_name(direction, key, owner))));
            }
        };
        for resource in &changes.upserts {
            change(resource, resource.modified_at);
            // Whether a zone is disabled, and which meshes it may serve, decides about what others have of it.
            let zone = resource.key.name();
            let may = |state: &Snapshot| state.zone(zone).meshes != snapshot.zone(zone).meshes;
            let switched = |state: &Snapshot| {
                state.is_disabled(zone) != snapshot.is_disabled(zone) || may(state)
            };
            if resource.key.kind() == Kind::Zone && before.is_none_or(switched) {
                let owner = Owner::zone(zone);
                let owned = kinds.iter().flat_map(|kind| snapshot.of_kind(*kind));
                let owned = owned.filter(|r| r.owner == owner);
                owned.for_each(|owned| change(owned, resource.modified_at));
            }
            if resource.key.kind() == Kind::Zone
                && direction.receives(zone)
                && before.is_none_or(may)
            {
                let all = kinds.iter().flat_map(|kind| snapshot.of_kind(*kind));
                let all = all.filter(|r| r.owner == Owner::Global);
                all.for_each(|one| change(one, resource.modified_at));
            }
        }
        for (key, tombstone) in &changes.removed {
            let concerns = direction.concerns(key.kind(), &tombstone.owner);
            if kinds.contains(&key.kind()) && concerns && had(key) {
                let name = entry_name(direction, key, &tombstone.owner);
                items.push((tombstone.version, Item::Gone(key.kind(), name)));
            }
        }
        items
    }

    /// The view, less what the inventory has; and what the inventory has and the view has not. It
    /// leads on from `from`: what is older, and removals of which no version is known, come first.
    pub(super) fn lacking(
        self,
        snapshot: &Snapshot,
        mut inventory: Inventory,
        from: u64,
    ) -> Difference {
        let mut items = Vec::new();
        for kind in self.kinds {
            for resource in snapshot.of_kind(*kind).filter(|r| self.direction.sends(r, snapshot)) {
                let name = entry_name(self.direction, &resource.key, &resource.owner);
                let shown = wire::shown(resource, snapshot);
                if !inventory.take(self.direction, &name, &shown) {
                    items.push((resource.modified_at.max(from + 1), Item::Put(shown)));
                }
            }
        }
        for (kind, names) in inventory.0 {
            items.extend(names.into_keys().map(|name| (from + 1, Item::Gone(kind, name))));
        }
        Difference::of(items)
    }

    /// The rest of a list: what it held above `from` as of version `listed`, and what changed after
    /// that.
    pub(super) fn rest(
        self,
        snapshot: &Snapshot,
        (from, listed): (u64, u64),
        since: &Changes,
    ) -> Difference {
        let of_kinds = self.kinds.iter().flat_map(|kind| snapshot.of_kind(*kind));
        let unsent = of_kinds.filter(|r| r.modified_at > from && r.modified_at <= listed);
        let unsent = unsent.filter(|r| self.direction.sends(r, snapshot));
        let mut items = self.changes(snapshot, since, None);
        items.extend(unsent.map(|r| (r.modified_at, Item::Put(wire::shown(r, snapshot)))));
        Difference::of(items)
    }
}
