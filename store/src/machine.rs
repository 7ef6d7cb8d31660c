//! The state machine that applies log entries. It is deterministic (no I/O, clock or randomness),
//! so the same log produces identical state on every node.

use std::sync::Arc;

use higuma_model::{
    Adoption, ApplyRejection, ClusterId, ClusterVersion, Draft, Epoch, Key, Kind, MAX_ENTRY_BYTES,
    Operation, Outcome, Owner, Resource, Scope, Snapshot, SyncBatch, Transaction,
};

use crate::secrets::SecretsKeys;
use checks::check_preconditions;

mod checks;
mod secrets;
mod zones;

/// The applied state: the current snapshot and the mapping from log indexes to versions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Machine {
    snapshot: Snapshot,
    /// Offset in `version = base + index`. Changes only when a backup is restored.
    base: u64,
    /// Term of the latest epoch. Only the first blank entry of a later term starts a new epoch.
    epoch_term: u64,
    /// The version up to which the history is compacted.
    compacted: u64,
    /// Keys for decrypting secrets. Every node has all keys that are in use.
    keys: SecretsKeys,
}

impl Machine {
    pub(crate) fn new(cluster: ClusterId) -> Self {
        Self::from_snapshot(Snapshot::new(cluster), 0, 0)
    }

    /// Restores a state machine from persisted state.
    pub(crate) fn from_snapshot(snapshot: Snapshot, base: u64, epoch_term: u64) -> Self {
        Self { snapshot, base, epoch_term, compacted: 0, keys: SecretsKeys::default() }
    }

    pub(crate) fn with_keys(self, keys: SecretsKeys) -> Self {
        Self { keys, ..self }
    }

    /// Sets the version up to which the history is compacted.
    pub(crate) fn with_compacted(self, compacted: u64) -> Self {
        Self { compacted, ..self }
    }

    pub(crate) fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    pub(crate) fn base(&self) -> u64 {
        self.base
    }

    pub(crate) fn epoch_term(&self) -> u64 {
        self.epoch_term
    }

    pub(crate) fn compacted(&self) -> u64 {
        self.compacted
    }

    /// Compacts the history up to `version`, capped at the current version.
    pub(crate) fn compact(&mut self, version: u64) {
        self.compacted = self.compacted.max(version.min(self.snapshot.version()));
    }

    /// Raises the cluster version to one that every member supports.
    pub(crate) fn upgrade(&mut self, to: ClusterVersion) {
        self.snapshot.upgrade(to);
    }

    /// Applies a leader's blank entry.
    pub(crate) fn begin_term(&mut self, term: u64, index: u64, nonce: u64) {
        if term > self.epoch_term {
            self.epoch_term = term;
            self.snapshot.begin_epoch(Epoch { nonce, since: self.base + index });
        }
    }

    /// Applies a transaction atomically. A duplicate returns the outcome of the original.
    pub(crate) fn apply(&mut self, index: u64, transaction: &Transaction) -> Outcome {
        let version = self.base + index;
        let key_mismatch = self.has_key_mismatch(transaction);
        if key_mismatch {
            // Regardless of the outcome, the log now contains secrets not under the active key.
            self.snapshot.record_key_mismatch(version);
        }
        if let Some(outcome) = self.snapshot.result(&transaction.id) {
            return outcome.clone();
        }
        if self.snapshot.is_expired(&transaction.id) {
            return Outcome::Rejected(ApplyRejection::Expired);
        }
        let idempotency = transaction.options.idempotency.as_ref();
        if let Some((idempotency, first)) =
            idempotency.and_then(|n| Some((n, self.snapshot.keyed_request(n.key)?)))
        {
            let outcome = match first.request == idempotency.request {
                true => Outcome::Applied { version: first.version },
                false => Outcome::Rejected(ApplyRejection::KeyReused),
            };
            self.snapshot.record_result(transaction.id, outcome.clone(), None, transaction.at);
            return outcome;
        }
        if key_mismatch {
            // Do not cache the outcome: the proposer re-encrypts and retries the same request.
            let reason = "the secrets encryption key has changed".to_owned();
            return Outcome::Rejected(ApplyRejection::Stale { detail: reason });
        }
        let outcome = match self.execute(version, transaction) {
            Ok(()) => Outcome::Applied { version: self.snapshot.version() },
            Err(rejection) => Outcome::Rejected(rejection),
        };
        self.snapshot.record_result(transaction.id, outcome.clone(), idempotency, transaction.at);
        outcome
    }

    fn execute(&mut self, version: u64, transaction: &Transaction) -> Result<(), ApplyRejection> {
        if can_apply_in_place(&self.snapshot, transaction) {
            check_preconditions(&self.snapshot, transaction)?;
            return apply_operations(&mut self.snapshot, version, transaction);
        }
        self.snapshot = apply_to_copy(&self.snapshot, version, transaction)?;
        Ok(())
    }
}

/// Returns whether a transaction cannot be rejected after it has modified the state, which holds
/// for a single operation that cannot exceed the quota. Applying it in place avoids a copy that
/// costs more than the change itself.
fn can_apply_in_place(snapshot: &Snapshot, transaction: &Transaction) -> bool {
    let is_single_op =
        matches!(transaction.operations[..], [Operation::Put(_) | Operation::Delete(_)]);
    let max_bytes = snapshot.bytes().saturating_add(MAX_ENTRY_BYTES as u64);
    is_single_op && transaction.options.quota.is_none_or(|quota| max_bytes <= quota)
}

fn apply_to_copy(
    before: &Snapshot,
    version: u64,
    transaction: &Transaction,
) -> Result<Snapshot, ApplyRejection> {
    check_preconditions(before, transaction)?;
    let mut next = before.clone();
    apply_operations(&mut next, version, transaction)?;
    let (bytes, quota) = (next.bytes(), transaction.options.quota.unwrap_or(u64::MAX));
    if bytes > quota && bytes > before.bytes() {
        return Err(ApplyRejection::QuotaExceeded { bytes, quota });
    }
    Ok(next)
}

fn apply_operations(
    next: &mut Snapshot,
    version: u64,
    transaction: &Transaction,
) -> Result<(), ApplyRejection> {
    for operation in &transaction.operations {
        match operation {
            Operation::Put(draft) => put(next, version, transaction, draft)?,
            Operation::Delete(key) => delete(next, version, &transaction.writer, key)?,
            Operation::DeleteMesh(mesh) => {
                delete_mesh(next, version, &transaction.writer, mesh)?;
            }
            Operation::Receive(received) => {
                receive(next, version, &transaction.writer, received)?;
            }
            Operation::Adopt(adopted) => adopt(next, version, &transaction.writer, adopted)?,
            Operation::DeleteZone(zone) => {
                zones::delete(next, version, &transaction.writer, zone)?;
            }
            Operation::ReplaceStore(replaced) => zones::replace_store(next, version, replaced)?,
        }
    }
    Ok(())
}

/// Returns the snapshot that would result from applying `transaction` next.
///
/// # Errors
/// Returns the reason the transaction would be rejected.
pub fn preview(before: &Snapshot, transaction: &Transaction) -> Result<Snapshot, ApplyRejection> {
    apply_to_copy(before, before.version() + 1, transaction)
}

fn put(
    next: &mut Snapshot,
    version: u64,
    transaction: &Transaction,
    draft: &Draft,
) -> Result<(), ApplyRejection> {
    let before = next.get(&draft.key);
    if let Some(before) = before {
        check_owner(before, &transaction.writer)?;
        let unchanged = before.audience == draft.audience
            && before.labels == draft.labels
            && before.spec == draft.spec
            && before.status == draft.status;
        if unchanged {
            return Ok(());
        }
    }
    let resource = Resource {
        key: draft.key.clone(),
        owner: transaction.writer.clone(),
        version,
        modified_at: version,
        created: before.map_or(transaction.at, |before| before.created),
        modified: transaction.at,
        audience: draft.audience.clone(),
        labels: draft.labels.clone(),
        spec: draft.spec.clone(),
        status: draft.status.clone(),
    };
    next.put(Arc::new(resource));
    Ok(())
}

fn delete(
    next: &mut Snapshot,
    version: u64,
    writer: &Owner,
    key: &Key,
) -> Result<(), ApplyRejection> {
    if let Some(resource) = next.get(key) {
        check_owner(resource, writer)?;
        next.remove(key, version);
    }
    Ok(())
}

fn delete_mesh(
    next: &mut Snapshot,
    version: u64,
    writer: &Owner,
    mesh: &str,
) -> Result<(), ApplyRejection> {
    let scoped = Kind::ALL.into_iter().filter(|kind| kind.scope() == Scope::Mesh);
    let owned: Vec<Key> = scoped
        .flat_map(|kind| next.in_mesh(kind, mesh))
        .filter(|resource| resource.owner == *writer)
        .map(|resource| resource.key.clone())
        .collect();
    for key in &owned {
        next.remove(key, version);
    }
    delete(next, version, writer, &Key::mesh_resource(mesh))
}

/// Applies a synced batch. A batch behind the position is a replay and is ignored.
fn receive(
    next: &mut Snapshot,
    version: u64,
    receiver: &Owner,
    received: &SyncBatch,
) -> Result<(), ApplyRejection> {
    let position = received.position;
    let cursor = match &received.zone {
        Some(zone) => {
            zones::check_not_replaced(next, zone, position.cluster)?;
            next.cursor(zone)
        }
        None => next.resume_position(),
    };
    if let Some(cursor) = cursor {
        if cursor.cluster != position.cluster {
            let (sender, bound) = (position.cluster, cursor.cluster);
            return Err(ApplyRejection::StoreMismatch { sender, bound });
        }
        // A zone backfills its policies, and sends the parts of a large version, without advancing.
        let may_repeat =
            received.zone.is_some() && next.cluster_version() >= ClusterVersion::ZONE_POLICIES;
        if position.version < cursor.version || position.version == cursor.version && !may_repeat {
            return Ok(());
        }
    }
    let current = cursor.map_or(0, |cursor| cursor.version);
    if let Some(base) = received.base_version.filter(|base| *base > current) {
        let reason =
            format!("the batch builds on version {base}, but the stored version is {current}");
        return Err(ApplyRejection::Stale { detail: reason });
    }
    apply_batch(next, version, receiver, received)
}

/// Applies an operator's adoption, which replaces the expected upstream position with a lower one
/// or one from a different history.
fn adopt(
    next: &mut Snapshot,
    version: u64,
    receiver: &Owner,
    adopted: &Adoption,
) -> Result<(), ApplyRejection> {
    if next.resume_position() != Some(adopted.replaces) {
        let reason = "the zone's sync position changed after the adoption was requested".to_owned();
        return Err(ApplyRejection::Stale { detail: reason });
    }
    if let Some(zone) = &adopted.batch.zone {
        let reason = format!("cannot adopt resources owned by zone {zone}");
        return Err(ApplyRejection::Stale { detail: reason });
    }
    if next.lacks_previous_part(&adopted.batch) {
        let reason = "the adoption was interrupted by another one".to_owned();
        return Err(ApplyRejection::Stale { detail: reason });
    }
    apply_batch(next, version, receiver, &adopted.batch)
}

/// Writes a batch whose position has been validated, and stores that position.
fn apply_batch(
    next: &mut Snapshot,
    version: u64,
    receiver: &Owner,
    received: &SyncBatch,
) -> Result<(), ApplyRejection> {
    check_batch_owners(next, receiver, received)?;
    if let Some(zone) = &received.zone {
        next.set_cursor(zone.clone(), received.position, version);
    }

    next.stage(received, version);
    if !received.is_partial {
        let may_write = |owner: &Owner| match &received.zone {
            Some(zone) => *owner == Owner::Zone(zone.clone()),
            None => owner != receiver,
        };
        next.publish_staged(received.zone.as_deref(), may_write, version);
    }
    Ok(())
}

/// Checks that the sender may write everything in its batch.
fn check_batch_owners(
    state: &Snapshot,
    receiver: &Owner,
    received: &SyncBatch,
) -> Result<(), ApplyRejection> {
    for resource in received.removed.iter().filter_map(|key| state.get(key)) {
        check_remote_owner(resource, &resource.owner, receiver)?;
        check_sender_owns(resource, received)?;
    }
    for resource in &received.upserts {
        let before = state.get(&resource.key).map_or(&resource.owner, |before| &before.owner);
        check_remote_owner(resource, before, receiver)?;
        check_sender_owns(resource, received)?;
    }
    Ok(())
}

/// Checks that a synced resource keeps its owner and is not owned by the receiver.
fn check_remote_owner(
    resource: &Resource,
    before: &Owner,
    receiver: &Owner,
) -> Result<(), ApplyRejection> {
    let wrong_owner = |owner: &Owner| ApplyRejection::NotOwner {
        key: resource.key.clone(),
        owner: owner.clone(),
    };
    if *before != resource.owner {
        return Err(wrong_owner(before));
    }
    if resource.owner == *receiver { Err(wrong_owner(receiver)) } else { Ok(()) }
}

/// Checks that a zone sends only its own resources. The global may relay those of any zone.
fn check_sender_owns(resource: &Resource, received: &SyncBatch) -> Result<(), ApplyRejection> {
    match &received.zone {
        Some(zone) if resource.owner != Owner::Zone(zone.clone()) => {
            Err(ApplyRejection::NotOwner {
                key: resource.key.clone(),
                owner: resource.owner.clone(),
            })
        }
        _ => Ok(()),
    }
}

fn check_owner(resource: &Resource, writer: &Owner) -> Result<(), ApplyRejection> {
    if resource.owner == *writer {
        return Ok(());
    }
    Err(ApplyRejection::NotOwner { key: resource.key.clone(), owner: resource.owner.clone() })
}

#[cfg(test)]
mod tests;
