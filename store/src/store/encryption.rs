//! Encryption of secrets by the proposer, and online key rotation.

use std::time::Duration;

use bytes::Bytes;
use higuma_model::{
    ApplyRejection, Origin, Outcome, ReencryptedSecret, Resource, SecretsKeyId, Snapshot,
    Transaction,
};
use tokio::time::Instant;

use super::{AdminError, Consistency, ReadError, Store, WriteError};
use crate::cluster::MemberState;
use crate::codec::{self, Encrypt};
use crate::options::NodeId;
use crate::raft::node::ProposalResult;
use crate::secrets::{self, DecryptError, SecretsKeys};
use crate::upgrade::ENCRYPTED_SECRETS;

/// Target size of the secrets in one entry. An overshoot by one 1 MiB secret still fits.
const REENCRYPT_BATCH_BYTES: usize = 768 << 10;

/// Time that a rotation waits for members to purge secrets stored under the old key. A snapshot of
/// 100,000 resources takes one second on a busy disk.
const PURGE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Time to retry unreachable members, because a slow member without the new key would stop. Twice
/// this value is below the clients' request timeout.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// A transaction encoded for the log.
pub(super) struct EncodedWrite {
    pub(super) command: Bytes,
    has_secrets: bool,
    /// The key that encrypts its secrets, or `None` for plaintext.
    key: Option<SecretsKeyId>,
}

/// The result of rotating the secrets key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyRotation {
    pub key: SecretsKeyId,
    /// The previous key, or `None` if secrets were in plaintext.
    pub previous_key: Option<SecretsKeyId>,
    /// Number of re-encrypted secrets.
    pub secrets: usize,
    /// Members whose log or older snapshot still contains secrets from before the rotation.
    pub pending: Vec<NodeId>,
    /// Members that did not respond. They cannot start without the new key.
    pub unreachable: Vec<NodeId>,
}

impl Store {
    /// Encodes a transaction, encrypting its secrets if the cluster uses encryption.
    pub(super) async fn encode_write(
        &self,
        transaction: &Transaction,
        origin: &Origin,
    ) -> Result<EncodedWrite, WriteError> {
        let has_secrets = secrets::key_ids(transaction).next().is_some();
        let key = if has_secrets { self.secrets_key().await? } else { None };
        let Some(key) = key else {
            let command = codec::encode_with_origin(transaction, origin)?;
            return Ok(EncodedWrite { command, has_secrets, key });
        };
        let mut encrypted = transaction.clone();
        self.secrets_keys().encrypt_all(&mut encrypted, key).map_err(|error| match error {
            DecryptError::MissingKey { .. } => no_secrets_key(error.to_string()),
            // The data was corrupted in this process's memory.
            DecryptError::Corrupt { .. } => WriteError::Busy(error.to_string()),
        })?;
        let command = codec::encode_with_origin(&encrypted, origin)?;
        Ok(EncodedWrite { command, has_secrets, key: Some(key) })
    }

    /// Returns whether a transaction was rejected because the secrets key changed in flight.
    pub(super) fn used_stale_key(&self, encoded: &EncodedWrite, outcome: &Outcome) -> bool {
        let current = self.applied_state().encryption().map(|encryption| encryption.key);
        let rejected = matches!(outcome, Outcome::Rejected(ApplyRejection::Stale { .. }));
        rejected && encoded.has_secrets && encoded.key != current
    }

    /// Returns the active secrets key. If keys are configured and the cluster has no secrets yet,
    /// activates the first key.
    async fn secrets_key(&self) -> Result<Option<SecretsKeyId>, WriteError> {
        let Some(first) = self.secrets_keys().first() else {
            return Ok(self.applied_state().encryption().map(|encryption| encryption.key));
        };
        if let Some(encryption) = self.applied_state().encryption() {
            return Ok(Some(encryption.key));
        }
        let read_error = |error: ReadError| WriteError::NoLeader(error.to_string());
        let state = self.read(Consistency::Linearizable).await.map_err(read_error)?;
        // Existing plaintext secrets stay unencrypted until an operator rotates the key.
        if state.encryption().is_some() || state.secrets().next().is_some() {
            return Ok(state.encryption().map(|encryption| encryption.key));
        }
        self.require_cluster_version(ENCRYPTED_SECRETS).await?;
        match self.encrypt_with(first).await {
            Ok(_) => Ok(Some(first)),
            Err(AdminError::NoSecretsKey(reason)) => Err(no_secrets_key(reason)),
            Err(AdminError::NoLeader(reason) | AdminError::Unavailable(reason)) => {
                Err(WriteError::NoLeader(reason))
            }
            // This or another write may have activated the key; a retry will find out.
            Err(AdminError::Rejected(reason) | AdminError::Unknown(reason)) => {
                Err(WriteError::Busy(reason))
            }
        }
    }

    /// Re-encrypts all secrets with this node's first key and makes it the active key. Then waits,
    /// up to a timeout, until no member stores the old copies.
    ///
    /// # Errors
    /// Fails if no key is configured, a member lacks it, or there is no quorum. A retry resumes.
    pub async fn rotate_secrets_key(&self) -> Result<KeyRotation, AdminError> {
        let Some(key) = self.secrets_keys().first() else {
            let reason = "this node has no secrets key: create one with `higuma generate \
                 secrets-key`, and start all nodes with it (--secrets-key-file)";
            return Err(AdminError::NoSecretsKey(reason.to_owned()));
        };
        let supported = self.require_cluster_version(ENCRYPTED_SECRETS).await;
        supported.map_err(|error| AdminError::Rejected(error.to_string()))?;
        let (previous_key, secrets) = self.encrypt_with(key).await?;
        let started = Instant::now();
        let mut progress = (None, false);
        loop {
            let members = self.cluster().await.members;
            let members_where = |predicate: &dyn Fn(&MemberState) -> bool| {
                let ids = members.iter().filter(|m| m.state.as_ref().is_ok_and(predicate));
                ids.map(|member| member.id).collect::<Vec<_>>()
            };
            let pending = members_where(&MemberState::has_stale_secrets);
            let unreachable: Vec<_> =
                members.iter().filter(|m| m.state.is_err()).map(|m| m.id).collect();
            let timeout = if pending.is_empty() { STATUS_TIMEOUT } else { PURGE_TIMEOUT };
            let done = pending.is_empty() && unreachable.is_empty();
            if done || started.elapsed() > timeout {
                return Ok(KeyRotation { key, previous_key, secrets, pending, unreachable });
            }
            // Both of each member's snapshots must postdate the rotation, so propose two entries to
            // trigger them. `since` advances if a write is rejected for using the old key.
            let since = self.applied_state().encryption().and_then(|current| current.since);
            let lacks_snapshot = |state: &MemberState| Some(state.snapshot_version) < since;
            let next = match progress {
                (last_since, _) if last_since != since => Some((since, false)),
                (_, false) if members_where(&lacks_snapshot).is_empty() => Some((since, true)),
                _ => None,
            };
            if let Some(next) = next {
                let encrypt = Encrypt { key, replaces: Some(key), secrets: vec![] };
                if self.propose_encrypt(&encrypt).await? {
                    progress = next;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Re-encrypts all secrets with `key`. Returns the previous key and the number of secrets.
    async fn encrypt_with(
        &self,
        key: SecretsKeyId,
    ) -> Result<(Option<SecretsKeyId>, usize), AdminError> {
        self.check_members_have_key(key).await?;
        let (mut first, mut secrets) = (None, 0);
        loop {
            let read_error = |error: ReadError| AdminError::NoLeader(error.to_string());
            let state = self.read(Consistency::Linearizable).await.map_err(read_error)?;
            let encryption = state.encryption();
            let previous_key = encryption.map(|encryption| encryption.key);
            let initial_key = *first.get_or_insert(previous_key);
            if previous_key != initial_key && previous_key != Some(key) {
                let reason = "a concurrent rotation is switching to a different secrets key: check \
                     the cluster status and retry";
                return Err(AdminError::Rejected(reason.to_owned()));
            }
            if encryption
                .is_some_and(|encryption| encryption.key == key && encryption.since.is_some())
            {
                return Ok((initial_key, secrets));
            }
            let batch = reencrypt_batch(&state, key, self.secrets_keys())
                .map_err(|error| AdminError::Rejected(error.to_string()))?;
            let encrypt = Encrypt { key, replaces: previous_key, secrets: batch };
            // If a concurrent command won, the next iteration continues from the new state.
            if self.propose_encrypt(&encrypt).await? {
                secrets += encrypt.secrets.len();
            }
        }
    }

    /// Proposes an encryption command. Returns false if the active key is not the expected one.
    async fn propose_encrypt(&self, encrypt: &Encrypt) -> Result<bool, AdminError> {
        let command = codec::encode_encrypt(encrypt);
        let command = command.map_err(|error| AdminError::Rejected(error.to_string()))?;
        match self.propose(command, self.timers().request_timeout()).await {
            ProposalResult::Applied { outcome: Outcome::Applied { .. }, .. } => Ok(true),
            ProposalResult::Applied {
                outcome: Outcome::Rejected(ApplyRejection::Stale { .. }),
                ..
            } => Ok(false),
            ProposalResult::Applied { outcome: Outcome::Rejected(reason), .. } => {
                Err(AdminError::Rejected(reason.to_string()))
            }
            ProposalResult::NotLeader(_) => Err(AdminError::NoLeader(self.describe_unreachable())),
            ProposalResult::Busy(reason) => {
                Err(AdminError::Rejected(format!("{reason}; try again")))
            }
            ProposalResult::Unknown(reason) => Err(AdminError::Unknown(reason)),
        }
    }

    /// Checks that a majority has the key and that no reachable member lacks it, because a member
    /// stops on an entry that it cannot decrypt.
    async fn check_members_have_key(&self, key: SecretsKeyId) -> Result<(), AdminError> {
        let started = Instant::now();
        let members = loop {
            let members = self.cluster().await.members;
            if members.iter().all(|m| m.state.is_ok()) || started.elapsed() > STATUS_TIMEOUT {
                break members;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        let (mut voters_with_key, mut missing) = (0, Vec::new());
        for member in &members {
            match &member.state {
                Ok(state) if state.secrets_keys.contains(&key) => {
                    voters_with_key += usize::from(member.is_voter)
                }
                Ok(_) => missing.push(format!("node {}", member.id)),
                Err(_) => {}
            }
        }
        if !missing.is_empty() {
            let verb = if missing.len() == 1 { "lacks" } else { "lack" };
            return Err(AdminError::NoSecretsKey(format!(
                "{} {verb} secrets key {key}. Add it to the --secrets-key-file there, and \
                 restart one node at a time",
                missing.join(", ")
            )));
        }
        let voters = members.iter().filter(|member| member.is_voter).count();
        if voters_with_key <= voters / 2 {
            return Err(AdminError::NoLeader(self.describe_unreachable()));
        }
        Ok(())
    }

    fn secrets_keys(&self) -> &SecretsKeys {
        self.raft_node().files.keys()
    }
}

/// Builds the error and also logs it, because the client may not be the one who can fix it.
fn no_secrets_key(reason: String) -> WriteError {
    tracing::error!(reason, "failed to write secret: missing secrets key");
    WriteError::NoSecretsKey(reason)
}

/// Re-encrypts the next batch of secrets that do not use `key`.
fn reencrypt_batch(
    state: &Snapshot,
    key: SecretsKeyId,
    keys: &SecretsKeys,
) -> Result<Vec<ReencryptedSecret>, DecryptError> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    let stale = state.secrets().filter_map(|resource| {
        let secret = resource.secret().filter(|secret| secret.key() != Some(key))?;
        Some((resource, secret))
    });
    for (resource, secret) in stale {
        let Resource { key: resource_key, modified_at, .. } = &**resource;
        let encrypted = keys.encrypt(resource_key, key, &secret.bytes)?;
        bytes += resource.size();
        batch.push(ReencryptedSecret {
            key: resource_key.clone(),
            modified_at: *modified_at,
            encrypted,
        });
        if bytes > REENCRYPT_BATCH_BYTES {
            break;
        }
    }
    Ok(batch)
}
