//! Validated batches of changes that a receiver applies atomically.

use std::collections::BTreeSet;
use std::sync::Arc;

use higuma_model::{Author, ClusterId, Key, Kind, Owner, Resource, Snapshot, SyncBatch};

use crate::proto::higuma;
pub use crate::proto::higuma::Verdict;
use crate::wire::Direction;

/// A version together with the history it belongs to. A zone tracks a position in the global's
/// history, and the global tracks one in each zone's history.
pub use higuma_model::Upstream as Position;

/// Maximum encoded size of a batch. A batch becomes one entry in the receiver's log; an eighth of
/// the entry is reserved for per-resource overhead.
pub const MAX_BATCH_BYTES: usize = higuma_model::MAX_ENTRY_BYTES / 8 * 7;

const _: () = assert!(
    MAX_BATCH_BYTES >= higuma_model::MAX_TRANSACTION_BYTES + (128 << 10),
    "a transaction and its per-resource wire overhead must fit in one batch"
);

/// Maximum length of a rejection reason, so that it cannot quote an entire resource.
pub const MAX_REASON_CHARS: usize = 400;

/// Maximum number of rejections in one NACK. A batch holds up to about ten thousand resources;
/// further rejections are reported once the first ones are fixed.
pub const MAX_VERDICTS: usize = 256;

/// Changes to write in one transaction, together with the resulting position.
#[derive(Debug, Clone, PartialEq)]
pub struct Batch {
    pub direction: Direction,
    /// The receiver's position after the batch is written.
    pub position: Position,
    /// The persisted version when the batch arrived, if any. Marks may have advanced the stream
    /// past it. A store at a later version still applies the batch, which holds the latest values.
    /// A store at an earlier version has lost data and must reject it.
    pub from: Option<u64>,
    /// The position that this batch supersedes, on adoption or when switching to a successor
    /// cluster. The batch applies only at exactly this position, regardless of its history. Equal
    /// to `position` if the batch does not advance it.
    pub replaces: Option<Position>,
    /// Resources to write. `modified_at` is 0 until they are stored.
    pub upserts: Vec<Resource>,
    /// Keys to remove, including those absent from a full list. An empty list for a kind never
    /// produces removals.
    pub removed: Vec<Key>,
    /// Rejected resources. The receiver keeps their previous values until a newer version arrives.
    pub rejected: Vec<Verdict>,
    /// Whether the store must hide the batch until the rest of its backlog has arrived.
    pub is_partial: bool,
    /// See [`SyncBatch::adoption_part`].
    pub adoption_part: Option<u32>,
}

impl Batch {
    /// Splits the batch into a store operation and its rejections.
    pub fn into_received(self) -> (SyncBatch, Vec<Verdict>) {
        let zone = match self.direction {
            Direction::ToZone(_) => None,
            Direction::ToGlobal(zone) => Some(zone),
        };
        let batch = SyncBatch {
            zone,
            position: self.position,
            base_version: self.from,
            upserts: self.upserts,
            removed: self.removed,
            is_partial: self.is_partial,
            adoption_part: self.adoption_part,
        };
        (batch, self.rejected)
    }

    /// Merges consecutive parts of a full list. A resource missing from one part is removed only if
    /// no later part contains it.
    pub(crate) fn merge(mut self, next: Self) -> Self {
        let upserted: BTreeSet<&Key> = next.upserts.iter().map(|resource| &resource.key).collect();
        let deleted: BTreeSet<&Key> = next.removed.iter().collect();
        // A rejected entry may have an invalid name, so absence proves nothing for its kind.
        let uncertain_kinds: BTreeSet<&str> =
            next.rejected.iter().map(|verdict| &*verdict.r#type).collect();
        let is_untouched = |key: &Key| !upserted.contains(key) && !deleted.contains(key);
        self.removed
            .retain(|key| is_untouched(key) && !uncertain_kinds.contains(key.kind().name()));
        self.upserts.retain(|resource| is_untouched(&resource.key));
        self.upserts.extend(next.upserts);
        self.removed.extend(next.removed);
        self.rejected.extend(next.rejected);
        Self { position: next.position, is_partial: next.is_partial, ..self }
    }

    /// Returns the zone that sends or receives the batch.
    pub fn zone(&self) -> &Arc<str> {
        self.direction.zone()
    }
}

impl Verdict {
    /// Returns whether the resource belongs to a zone, according to the `global` that sent it.
    pub fn is_of_zone(&self, global: &Snapshot) -> bool {
        let Ok(kind) = self.r#type.parse::<Kind>() else { return false };
        let stored = global.get(&Key::new(kind, &self.mesh, &self.name));
        kind.info().author == Author::Zone || stored.is_some_and(|it| it.owner != Owner::Global)
    }
}

/// Returns the current position of a snapshot in its own history.
pub fn position_of(snapshot: &Snapshot) -> Position {
    position_at(snapshot, snapshot.version())
}

/// Returns the position of `version`, which the snapshot must have reached.
pub(crate) fn position_at(snapshot: &Snapshot, version: u64) -> Position {
    Position { cluster: snapshot.cluster(), epoch: epoch_at(snapshot, version), version }
}

/// Returns the nonce of the epoch that contains `version`, or 0 before the first epoch.
pub(crate) fn epoch_at(snapshot: &Snapshot, version: u64) -> u64 {
    snapshot.epoch_at(version).map_or(0, |epoch| epoch.nonce)
}

/// Parses a cluster ID of 32 hexadecimal digits.
pub fn parse_cluster(text: &str) -> Option<ClusterId> {
    let is_hex = text.len() == 32 && text.bytes().all(|c| c.is_ascii_hexdigit());
    is_hex.then(|| u128::from_str_radix(text, 16).ok().map(ClusterId)).flatten()
}

impl higuma::Commit {
    /// The type URL of commits in discovery messages.
    pub const TYPE: &'static str = "higuma.Commit";

    pub(crate) fn at(position: Position, step: higuma::commit::Step) -> Self {
        Self {
            cluster_id: position.cluster.to_string(),
            epoch: position.epoch,
            version: position.version,
            step: step.into(),
            ..Default::default()
        }
    }

    /// Returns the sender's predecessor cluster and the last version inherited from it.
    pub(crate) fn predecessor(&self) -> Option<(ClusterId, u64)> {
        Some((parse_cluster(&self.predecessor)?, self.predecessor_version))
    }

    pub(crate) fn position(&self) -> Option<Position> {
        let cluster = parse_cluster(&self.cluster_id)?;
        Some(Position { cluster, epoch: self.epoch, version: self.version })
    }
}
