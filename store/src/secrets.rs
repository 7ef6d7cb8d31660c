//! Encryption of secrets at rest. The proposer encrypts a transaction's secrets, so the log and
//! snapshots are identical on all nodes. Each node decrypts them when it applies the transaction.

use std::fmt;
use std::sync::Arc;

use higuma_model::{
    Ciphertext, Contents, Key, Operation, Resource, SecretBytes, SecretsKeyId, Spec, Transaction,
};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use sha2::{Digest as _, Sha256};

use crate::codec;
use crate::raft::log_storage::LogReader;
use crate::raft::types::Payload;
use crate::snapshot::State;

const KEY_BYTES: usize = 32;

/// Rotation needs three keys (previous, active and next); any more are leftovers.
const MAX_KEYS: usize = 16;

/// Domain separator. A key's ID is a prefix of the SHA-256 of this string followed by the key.
const ID_DOMAIN: &[u8] = b"higuma secrets key";

/// A key ring. The first key is the preferred encryption key.
#[derive(Clone, Default)]
pub struct SecretsKeys(Arc<[SecretsKey]>);

struct SecretsKey {
    id: SecretsKeyId,
    cipher: LessSafeKey,
}

/// An error parsing a key ring. It never contains key material.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseKeysError {
    #[error("no secrets key found: create one with `higuma generate secrets-key`")]
    Empty,
    #[error(
        "invalid secrets key on line {0}: expected ID:KEY with 16 and 64 hexadecimal \
         digits, as written by `higuma generate secrets-key`"
    )]
    Malformed(usize),
    #[error("the key on line {line} was altered: it does not match its ID {id}")]
    IdMismatch { line: usize, id: SecretsKeyId },
    #[error("duplicate secrets key {0}")]
    Duplicate(SecretsKeyId),
    #[error("more than {MAX_KEYS} keys: `higuma cluster status` shows which are no longer needed")]
    TooMany,
}

/// An error decrypting a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecryptError {
    #[error(
        "secrets are encrypted with secrets key {key}, but {}. Copy the line that starts \
         with {key} from another node or from your key backup to the --secrets-key-file (or \
         HIGUMA_SECRETS_KEYS)",
        describe_keys(available)
    )]
    MissingKey { key: SecretsKeyId, available: Vec<SecretsKeyId> },
    #[error("{secret} is corrupt: decryption failed although secrets key {key} is the correct key")]
    Corrupt { secret: Key, key: SecretsKeyId },
}

/// Describes the configured keys for an error message.
fn describe_keys(available: &[SecretsKeyId]) -> String {
    if available.is_empty() {
        return "no secrets key is configured".to_owned();
    }
    let ids: Vec<String> = available.iter().map(ToString::to_string).collect();
    format!("this process only has {}", ids.join(", "))
}

impl SecretsKeys {
    /// Parses `ID:KEY` entries separated by newlines or commas. `#` starts a comment.
    ///
    /// # Errors
    /// Fails on an invalid or duplicate key, or if there are no keys or too many.
    pub fn parse(text: &str) -> Result<Self, ParseKeysError> {
        let mut keys: Vec<SecretsKey> = Vec::new();
        for (line, text) in (1..).zip(text.lines()) {
            let text = text.split('#').next().unwrap_or_default();
            for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
                let key = SecretsKey::parse(entry, line)?;
                if keys.iter().any(|existing| existing.id == key.id) {
                    return Err(ParseKeysError::Duplicate(key.id));
                }
                keys.push(key);
            }
        }
        match keys.len() {
            0 => Err(ParseKeysError::Empty),
            1..=MAX_KEYS => Ok(Self(keys.into())),
            _ => Err(ParseKeysError::TooMany),
        }
    }

    /// Generates a random key and returns its ID and its `ID:KEY` line.
    pub fn generate() -> (SecretsKeyId, String) {
        let mut key = [0; KEY_BYTES];
        getrandom::fill(&mut key).expect("invariant: the OS random source is available");
        let id = key_id(&key);
        (id, format!("{id}:{}", hex::encode(key)))
    }

    pub fn ids(&self) -> impl ExactSizeIterator<Item = SecretsKeyId> {
        self.0.iter().map(|key| key.id)
    }

    /// Returns the preferred encryption key, or `None` if the ring is empty.
    pub fn first(&self) -> Option<SecretsKeyId> {
        self.ids().next()
    }

    /// Checks that the ring contains `key`.
    pub(crate) fn check(&self, key: SecretsKeyId) -> Result<(), DecryptError> {
        self.get(key).map(drop)
    }

    /// Encrypts the secret of `resource` with `key`.
    ///
    /// # Errors
    /// Fails if the ring does not contain the key.
    pub(crate) fn encrypt(
        &self,
        resource: &Key,
        key: SecretsKeyId,
        plaintext: &[u8],
    ) -> Result<Ciphertext, DecryptError> {
        let cipher = &self.get(key)?.cipher;
        // With random 96-bit nonces, a key can safely encrypt 2^32 secrets.
        let mut nonce = [0; NONCE_LEN];
        getrandom::fill(&mut nonce).expect("invariant: the OS random source is available");
        let mut encrypted = nonce.to_vec();
        let mut buffer = plaintext.to_vec();
        cipher
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                associated_data(resource),
                &mut buffer,
            )
            .expect("invariant: a secret is below AES-GCM's 64 GiB limit");
        encrypted.append(&mut buffer);
        let encrypted = Ciphertext { key, bytes: encrypted.into() };
        // Verify the round trip: a ciphertext corrupted in memory would stop every member.
        match self.decrypt(resource, &encrypted)?[..] == *plaintext {
            true => Ok(encrypted),
            false => Err(DecryptError::Corrupt { secret: resource.clone(), key }),
        }
    }

    fn decrypt(&self, resource: &Key, encrypted: &Ciphertext) -> Result<Arc<[u8]>, DecryptError> {
        let key = encrypted.key;
        let cipher = &self.get(key)?.cipher;
        let corrupt = || DecryptError::Corrupt { secret: resource.clone(), key };
        let (nonce, buffer) =
            encrypted.bytes.split_first_chunk::<NONCE_LEN>().ok_or_else(corrupt)?;
        let mut buffer = buffer.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let plaintext = cipher
            .open_in_place(nonce, associated_data(resource), &mut buffer)
            .map_err(|_| corrupt())?;
        Ok((&*plaintext).into())
    }

    /// Fills in the plaintext of a decoded secret.
    fn decrypt_spec(&self, resource: &Key, spec: &mut Spec) -> Result<(), DecryptError> {
        if let Spec::Secret(SecretBytes { bytes, encrypted: Some(encrypted) }) = spec {
            *bytes = self.decrypt(resource, encrypted)?;
        }
        Ok(())
    }

    /// Decrypts all secrets that a transaction writes.
    pub(crate) fn decrypt_all(&self, transaction: &mut Transaction) -> Result<(), DecryptError> {
        for_each_spec(transaction, &mut |key, spec| self.decrypt_spec(key, spec))
    }

    /// Decrypts all secrets in a state read from a file, and checks that the ring contains the
    /// active key.
    pub(crate) fn decrypt_contents(&self, contents: &mut Contents) -> Result<(), DecryptError> {
        contents.encryption.map_or(Ok(()), |encryption| self.check(encryption.key))?;
        for resource in &mut contents.resources {
            if resource.secret().is_some() {
                let resource = Arc::make_mut(resource);
                self.decrypt_spec(&resource.key, &mut resource.spec)?;
            }
        }
        for resource in contents.staged.iter_mut().flat_map(|batch| &mut batch.upserts) {
            self.decrypt_spec(&resource.key, &mut resource.spec)?;
        }
        Ok(())
    }

    /// Encrypts all secrets that a transaction writes.
    pub(crate) fn encrypt_all(
        &self,
        transaction: &mut Transaction,
        key: SecretsKeyId,
    ) -> Result<(), DecryptError> {
        for_each_spec(transaction, &mut |resource, spec| {
            if let Spec::Secret(secret) = spec {
                secret.encrypted = Some(self.encrypt(resource, key, &secret.bytes)?);
            }
            Ok(())
        })
    }

    fn get(&self, key: SecretsKeyId) -> Result<&SecretsKey, DecryptError> {
        let found = self.0.iter().find(|existing| existing.id == key);
        found.ok_or_else(|| DecryptError::MissingKey { key, available: self.ids().collect() })
    }
}

/// Returns the key ID of each secret in a transaction, or `None` for plaintext.
pub(crate) fn key_ids(transaction: &Transaction) -> impl Iterator<Item = Option<SecretsKeyId>> {
    let specs = transaction.operations.iter().flat_map(|operation| {
        let (draft, received) = match operation {
            Operation::Put(draft) => (Some(&draft.spec), &[][..]),
            Operation::Receive(received) => (None, &received.upserts[..]),
            Operation::Adopt(adopted) => (None, &adopted.batch.upserts[..]),
            Operation::Delete(_)
            | Operation::DeleteMesh(_)
            | Operation::DeleteZone(_)
            | Operation::ReplaceStore(_) => (None, &[][..]),
        };
        draft.into_iter().chain(received.iter().map(|resource: &Resource| &resource.spec))
    });
    specs.filter_map(|spec| match spec {
        Spec::Secret(secret) => Some(secret.key()),
        Spec::Json(_) => None,
    })
}

/// Checks that the ring contains every key activated in the log after `state`, so a missing key is
/// reported before the node starts Raft.
pub(crate) fn check_log(
    log: &LogReader,
    state: Option<&State>,
    keys: &SecretsKeys,
) -> Result<(), DecryptError> {
    let mut next = state.map_or(0, |state| state.position.last.index + 1);
    loop {
        let entries = log.read_limited(next, u64::MAX);
        let Some(last) = entries.last() else { return Ok(()) };
        next = last.log_id.index + 1;
        for entry in &entries {
            if let Payload::Command(command) = &entry.payload
                && let Some(encrypt) = codec::peek_encrypt(&command.0)
            {
                keys.check(encrypt.key)?;
            }
        }
    }
}

fn for_each_spec(
    transaction: &mut Transaction,
    f: &mut dyn FnMut(&Key, &mut Spec) -> Result<(), DecryptError>,
) -> Result<(), DecryptError> {
    for operation in &mut transaction.operations {
        let received = match operation {
            Operation::Put(draft) => {
                f(&draft.key, &mut draft.spec)?;
                continue;
            }
            Operation::Receive(received) => received,
            Operation::Adopt(adopted) => &mut adopted.batch,
            Operation::Delete(_)
            | Operation::DeleteMesh(_)
            | Operation::DeleteZone(_)
            | Operation::ReplaceStore(_) => continue,
        };
        for resource in &mut received.upserts {
            f(&resource.key, &mut resource.spec)?;
        }
    }
    Ok(())
}

impl SecretsKey {
    fn parse(text: &str, line: usize) -> Result<Self, ParseKeysError> {
        let malformed = || ParseKeysError::Malformed(line);
        let (id_hex, key) = text.split_once(':').ok_or_else(malformed)?;
        let mut bytes = [0; KEY_BYTES];
        hex::decode_to_slice(key.trim(), &mut bytes).map_err(|_| malformed())?;
        let mut id_bytes = [0; 8];
        hex::decode_to_slice(id_hex.trim(), &mut id_bytes).map_err(|_| malformed())?;
        let id = SecretsKeyId(u64::from_be_bytes(id_bytes));
        if id != key_id(&bytes) {
            return Err(ParseKeysError::IdMismatch { line, id });
        }
        let key = UnboundKey::new(&AES_256_GCM, &bytes);
        Ok(Self { id, cipher: LessSafeKey::new(key.expect("invariant: the key is 32 bytes")) })
    }
}

fn key_id(key: &[u8; KEY_BYTES]) -> SecretsKeyId {
    let digest: [u8; 32] =
        Sha256::new().chain_update(ID_DOMAIN).chain_update(key).finalize().into();
    let (id, _) = digest.split_first_chunk().expect("invariant: 32 bytes");
    SecretsKeyId(u64::from_be_bytes(*id))
}

/// Returns the AAD that binds a ciphertext to its resource, so it cannot be moved to another.
fn associated_data(key: &Key) -> Aad<Vec<u8>> {
    Aad::from([key.kind().name(), key.mesh(), key.name()].join("\0").into_bytes())
}

impl fmt::Debug for SecretsKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.ids()).finish()
    }
}

/// Compares key IDs, which are derived from the keys.
impl PartialEq for SecretsKeys {
    fn eq(&self, other: &Self) -> bool {
        self.ids().eq(other.ids())
    }
}

impl Eq for SecretsKeys {}

#[cfg(test)]
mod tests;
