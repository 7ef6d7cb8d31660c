//! Per-version changes, computed when an entry is applied or replayed from the log.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use higuma_model::{
    Author, Draft, Key, Kind, Operation, Origin, Outcome, Owner, Resource, Snapshot, Timestamp,
    Transaction,
};

use crate::codec::{self, Command, DecodeError};
use crate::machine::Machine;

/// Estimated size of an edit excluding its values: keys, pointers and their allocations.
const EDIT_OVERHEAD_BYTES: usize = 256;

/// The edits made by one version, with their author, time and reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub version: u64,
    /// Time on the node that accepted the request.
    pub at: Timestamp,
    /// The owner on whose behalf the change was written.
    pub writer: Owner,
    pub origin: Origin,
    /// Edits to kinds that have history, sorted by kind, mesh and name. Never empty.
    pub edits: Vec<Edit>,
}

/// A resource before and after a change. At least one of the values is present.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edit {
    pub key: Key,
    pub before: Option<Arc<Resource>>,
    pub after: Option<Arc<Resource>>,
}

/// Returns whether the history records `kind`. It records operator-managed kinds, none of which
/// contain secrets.
pub const fn has_history(kind: Kind) -> bool {
    matches!(kind.info().author, Author::Operator)
}

impl Change {
    /// Returns the approximate memory usage in bytes.
    pub(super) fn size(&self) -> usize {
        let value = |value: &Option<Arc<Resource>>| value.as_ref().map_or(0, |v| v.size());
        let edit = |edit: &Edit| EDIT_OVERHEAD_BYTES + value(&edit.before) + value(&edit.after);
        EDIT_OVERHEAD_BYTES + self.edits.iter().map(edit).sum::<usize>()
    }
}

/// Applies a transaction and returns its outcome and the change to record, if any.
pub(super) fn apply_transaction(
    machine: &mut Machine,
    index: u64,
    transaction: &Transaction,
    origin: Origin,
) -> (Outcome, Option<Change>) {
    if !affects_history(machine.snapshot(), transaction) {
        return (machine.apply(index, transaction), None);
    }
    let (outcome, edits) = match previous_values(machine.snapshot(), transaction) {
        Some(before) => {
            let outcome = machine.apply(index, transaction);
            (outcome, collect_edits(before, machine.snapshot()))
        }
        None => {
            let before = machine.snapshot().clone();
            let outcome = machine.apply(index, transaction);
            let after = machine.snapshot();
            let changed = after.since(&before);
            let keys = changed.keys().map(|key| (key.clone(), before.get(key).cloned()));
            (outcome, collect_edits(keys.collect(), after))
        }
    };
    let after = machine.snapshot();
    let change = (!edits.is_empty()).then(|| Change {
        version: after.version(),
        at: transaction.at,
        writer: transaction.writer.clone(),
        origin,
        edits,
    });
    (outcome, change)
}

/// Returns whether a transaction may change a recorded kind. Most only affect proxies.
fn affects_history(state: &Snapshot, transaction: &Transaction) -> bool {
    let key = |key: &Key| has_history(key.kind());
    let received = |received: &higuma_model::SyncBatch| {
        state.has_staged(received.zone.as_deref())
            || received.adoption_part.is_some()
            || received.upserts.iter().any(|r| key(&r.key))
            || received.removed.iter().any(key)
    };
    transaction.operations.iter().any(|operation| match operation {
        Operation::Put(draft) => key(&draft.key),
        Operation::Delete(deleted) => key(deleted),
        Operation::DeleteMesh(_) | Operation::DeleteZone(_) => true,
        Operation::ReplaceStore(_) => false,
        Operation::Receive(batch) => received(batch),
        Operation::Adopt(adopted) => received(&adopted.batch),
    })
}

/// Resource values before a transaction.
type PreviousValues = BTreeMap<Key, Option<Arc<Resource>>>;

fn collect_edits(before: PreviousValues, after: &Snapshot) -> Vec<Edit> {
    let edit = |(key, before): (Key, Option<Arc<Resource>>)| {
        let after = after.get(&key).cloned();
        let same = match (&before, &after) {
            (Some(before), Some(after)) => Arc::ptr_eq(before, after),
            (before, after) => before.is_none() && after.is_none(),
        };
        (!same).then_some(Edit { key, before, after })
    };
    before.into_iter().filter(|(key, _)| has_history(key.kind())).filter_map(edit).collect()
}

/// Returns the current values of the keys a transaction writes, if it names them all. Most do,
/// which avoids diffing two snapshots.
fn previous_values(before: &Snapshot, transaction: &Transaction) -> Option<PreviousValues> {
    let values = transaction.operations.iter().map(|operation| match operation {
        Operation::Put(Draft { key, .. }) | Operation::Delete(key) => {
            Some((key.clone(), before.get(key).cloned()))
        }
        Operation::DeleteMesh(_)
        | Operation::DeleteZone(_)
        | Operation::ReplaceStore(_)
        | Operation::Receive(_)
        | Operation::Adopt(_) => None,
    });
    values.collect()
}

/// Applies a framed command.
pub(crate) fn apply_command(
    machine: &mut Machine,
    index: u64,
    framed: &Bytes,
) -> Result<(Outcome, Option<Change>), DecodeError> {
    match codec::decode_command(framed)? {
        Command::Transaction(mut transaction, origin) => {
            machine.decrypt(&mut transaction)?;
            Ok(apply_transaction(machine, index, &transaction, origin))
        }
        Command::Compact(version) => {
            machine.compact(version);
            Ok((Outcome::Applied { version: machine.snapshot().version() }, None))
        }
        Command::Encrypt(encrypt) => Ok((machine.encrypt(index, &encrypt)?, None)),
        Command::Upgrade(to) => {
            machine.upgrade(to);
            Ok((Outcome::Applied { version: machine.snapshot().version() }, None))
        }
    }
}
