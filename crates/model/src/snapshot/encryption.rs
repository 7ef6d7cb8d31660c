//! Bookkeeping for the encryption of secrets at rest. The caller holds the keys and produces the
//! ciphertext.

use std::ops::Bound;
use std::sync::Arc;

use super::Snapshot;
use crate::resource::{Ciphertext, Resource, SecretBytes, SecretsKeyId, Spec};
use crate::{Key, Kind};

/// The active encryption key and the progress of re-encryption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Encryption {
    pub key: SecretsKeyId,
    /// The version since which all secrets use `key`: 0 if they always did, and `None` if some
    /// still do not.
    pub since: Option<u64>,
}

/// The ciphertext of a secret under a new key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReencryptedSecret {
    pub key: Key,
    /// The version of the secret that was re-encrypted.
    pub modified_at: u64,
    pub encrypted: Ciphertext,
}

impl ReencryptedSecret {
    /// Returns `before` with the new ciphertext, or `None` if it has changed since. In that case
    /// its writer encrypted it.
    fn apply_to(&self, before: &Resource) -> Option<Arc<Resource>> {
        let secret = before.secret().filter(|_| before.modified_at == self.modified_at)?;
        let encrypted = Some(self.encrypted.clone());
        let spec = Spec::Secret(SecretBytes { bytes: secret.bytes.clone(), encrypted });
        Some(Arc::new(Resource { spec, ..before.clone() }))
    }
}

impl Resource {
    /// Returns the secret data, if the resource is a secret.
    pub fn secret(&self) -> Option<&SecretBytes> {
        match &self.spec {
            Spec::Secret(secret) => Some(secret),
            Spec::Json(_) => None,
        }
    }
}

impl Snapshot {
    /// Returns the encryption state, or `None` if secrets are stored in plaintext.
    pub fn encryption(&self) -> Option<Encryption> {
        self.encryption
    }

    /// Iterates over all Secrets and GlobalSecrets, including staged ones.
    pub fn secrets(&self) -> impl Iterator<Item = &Arc<Resource>> {
        let staged = self.staged_resources().filter(|resource| resource.secret().is_some());
        self.of_kind(Kind::Secret).chain(self.of_kind(Kind::GlobalSecret)).chain(staged)
    }

    /// Activates `key` and stores the `reencrypted` ciphertexts. This advances the snapshot's
    /// version but not that of any resource.
    pub fn encrypt(&mut self, key: SecretsKeyId, reencrypted: &[ReencryptedSecret], version: u64) {
        for secret in reencrypted {
            if let Some(after) = self.get(&secret.key).and_then(|before| secret.apply_to(before)) {
                self.resources.put(self.cluster, after);
            }
            // Only the global sends secrets.
            self.replace_staged(&secret.key, |staged| secret.apply_to(staged));
        }

        let since = match self.encryption {
            Some(Encryption { key: before, since: Some(since) }) if before == key => Some(since),
            None if self.never_had_secrets() => Some(0),
            _ => {
                let all_encrypted =
                    self.secrets().all(|r| r.secret().is_some_and(|s| s.key() == Some(key)));
                all_encrypted.then_some(version)
            }
        };
        self.encryption = Some(Encryption { key, since });
        self.version = version;
    }

    /// Records that the log entry at `version`, although rejected, contains a secret that is not
    /// encrypted with the active key.
    pub fn record_key_mismatch(&mut self, version: u64) {
        if let Some(Encryption { since: Some(since), .. }) = &mut self.encryption {
            *since = (*since).max(version + 1);
        }
    }

    /// Returns whether the resources and tombstones prove that no secret was ever stored.
    fn never_had_secrets(&self) -> bool {
        let has_tombstone = |kind| {
            let from = Key::new(kind, "", "");
            let mut after =
                self.tombstones.by_key().range((Bound::Included(from), Bound::Unbounded));
            after.next().is_some_and(|(key, _)| key.kind() == kind)
        };
        self.horizon() == 0
            && self.secrets().next().is_none()
            && !has_tombstone(Kind::Secret)
            && !has_tombstone(Kind::GlobalSecret)
    }
}
