//! Secret encryption in the state machine.

use higuma_model::{ApplyRejection, Outcome, Transaction};

use super::Machine;
use crate::codec::Encrypt;
use crate::secrets::{self, DecryptError};

impl Machine {
    /// Activates a new secrets key if the current key is the one the command expects.
    ///
    /// # Errors
    /// Fails if this node does not have the new key.
    pub(crate) fn encrypt(
        &mut self,
        index: u64,
        encrypt: &Encrypt,
    ) -> Result<Outcome, DecryptError> {
        let before = self.snapshot.encryption().map(|encryption| encryption.key);
        if before != encrypt.replaces {
            let reason = "the secrets encryption key has changed".to_owned();
            return Ok(Outcome::Rejected(ApplyRejection::Stale { detail: reason }));
        }
        self.keys.check(encrypt.key)?;
        let version = self.base + index;
        self.snapshot.encrypt(encrypt.key, &encrypt.secrets, version);
        Ok(Outcome::Applied { version })
    }

    /// Decrypts the secrets in a decoded transaction. A transaction that does not use the active
    /// key is left unchanged for [`apply`](Self::apply) to reject.
    pub(crate) fn decrypt(&self, transaction: &mut Transaction) -> Result<(), DecryptError> {
        if self.has_key_mismatch(transaction) {
            return Ok(());
        }
        self.keys.decrypt_all(transaction)
    }

    /// Returns whether any secret in the transaction does not use the active key.
    pub(super) fn has_key_mismatch(&self, transaction: &Transaction) -> bool {
        let key = self.snapshot.encryption().map(|encryption| encryption.key);
        secrets::key_ids(transaction).any(|used| used != key)
    }
}
