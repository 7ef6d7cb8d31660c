//! Transactions issued by the zone control plane itself.

use higuma_model::{Check, Operation, Owner, Transaction, WriteOptions};
use higuma_store::WriteError;

use crate::zone::{Zone, now, random};

impl Zone {
    /// Writes operations on resources of this zone.
    pub(crate) async fn write(
        &self,
        checks: Vec<Check>,
        operations: Vec<Operation>,
    ) -> Result<u64, WriteError> {
        self.store.write(&self.transaction(checks, operations)).await
    }

    /// Writes a batch from the global, which can be large and has no deadline.
    pub(crate) async fn write_batch(&self, operations: Vec<Operation>) -> Result<u64, WriteError> {
        self.store.write_slow(&self.transaction(Vec::new(), operations)).await
    }

    fn transaction(&self, checks: Vec<Check>, operations: Vec<Operation>) -> Transaction {
        let at = now();
        Transaction {
            id: self.store.snapshot().request_id(at, random()),
            at,
            writer: Owner::Zone(self.name.clone()),
            preconditions: Vec::new(),
            checks,
            operations,
            options: WriteOptions::default(),
        }
    }
}
