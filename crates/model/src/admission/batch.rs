//! Batching of several changes into one transaction.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::put::dedup;
use super::{Admission, AdmittedChange, Rejection, unchanged_check};
use crate::transaction::{Check, Transaction};
use crate::{Key, Snapshot};

/// A builder that combines changes, each admitted against the result of the previous ones.
///
/// The transaction checks that every affected resource is unchanged since the base snapshot, which
/// the first change was admitted against.
#[derive(Debug)]
pub struct TransactionBuilder<'a> {
    base: &'a Snapshot,
    transaction: Transaction,
    keys: BTreeSet<Key>,
}

impl<'a> TransactionBuilder<'a> {
    /// Creates a builder with the snapshot of `admission` as its base.
    pub fn new(admission: &Admission<'a>) -> Self {
        let transaction = admission.transaction(None);
        Self { base: admission.snapshot, transaction, keys: BTreeSet::new() }
    }

    /// Adds a change to `key` that was admitted against `state`.
    ///
    /// # Errors
    /// Fails if `key` was already changed, or if a mesh is deleted together with its Dataplanes.
    /// The transaction could not detect a Dataplane that is added concurrently.
    pub fn add(
        &mut self,
        state: &Snapshot,
        key: &Key,
        admitted: AdmittedChange,
    ) -> Result<(), Rejection> {
        if !self.keys.insert(key.clone()) {
            let reason =
                format!("{key} is changed twice; a transaction can change each resource only once");
            return Err(Rejection::invalid("", reason));
        }
        self.transaction.checks.push(unchanged_check(self.base, key));
        let Some(added) = admitted.transaction else { return Ok(()) };
        for check in added.checks {
            let check = self.rebase_check(state, check)?;
            self.transaction.checks.push(check);
        }
        self.transaction.preconditions.extend(added.preconditions);
        self.transaction.operations.extend(added.operations);
        Ok(())
    }

    /// Returns the combined transaction. It has no operations if nothing changed.
    pub fn build(mut self) -> Transaction {
        dedup(&mut self.transaction.checks);
        self.transaction
    }

    /// Converts a check on the intermediate `state` into a check on the base snapshot.
    fn rebase_check(&self, state: &Snapshot, check: Check) -> Result<Check, Rejection> {
        let key = match &check {
            Check::Empty { kind, mesh } => {
                if let Some(first) = self.base.in_mesh(*kind, mesh).next() {
                    let reason = format!(
                        "mesh {mesh} still contains {}; delete it in a separate transaction \
                         first",
                        first.key
                    );
                    return Err(Rejection::invalid("", reason));
                }
                return Ok(check);
            }
            Check::Epoch(_) | Check::ListUnchanged { .. } => return Ok(check),
            Check::Unchanged { key, .. }
            | Check::CreatedAt { key, .. }
            | Check::Absent(key)
            | Check::Exists(key) => key,
        };
        let unchanged = match (self.base.get(key), state.get(key)) {
            (Some(base), Some(current)) => Arc::ptr_eq(base, current),
            (None, None) => true,
            _ => false,
        };
        // If this transaction changed the resource, checking its base version is sufficient.
        Ok(if unchanged { check } else { unchanged_check(self.base, key) })
    }
}
