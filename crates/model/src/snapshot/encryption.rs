//! How secrets are encrypted where a state is stored. Which bytes they have is not known here: whoever
//! has the key makes them.

use std::ops::Bound;
use std::sync::Arc;

use super::Snapshot;
use crate::resource::{Encrypted, Resource, SecretBytes, SecretsKeyId, Spec};
use crate::{Key, Kind};

/// The key that secrets are stored under.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Encryption {
    pub key: SecretsKeyId,
    /// From this version on no secret is stored otherwise; none: some still are. 0: none ever was.
    pub since: Option<u64>,
}

/// A secret's bytes under another key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reencrypted {
    pub key: Key,
    /// The version of the secret that they are of.
    pub modified_at: u64,
    pub encrypted: Encrypted,
}

impl Resource {
    /// Its bytes, if it is a secret.
    pub fn secret(&self) -> Option<&SecretBytes> {
        match &self.spec {
            Spec::Secret(secret) => Some(secret),
            Spec::Json(_) => None,
        }
    }
}

impl Snapshot {
    /// None: secrets are stored in plain.
    pub fn encryption(&self) -> Option<Encryption> {
        self.encryption
    }

    /// All resources that are secrets.
    pub fn secrets(&self) -> impl Iterator<Item = &Arc<Resource>> {
        self.of_kind(Kind::Secret).chain(self.of_kind(Kind::GlobalSecret))
    }

    /// From now on secrets are stored under `key`; of those that are here, `reencrypted` are already. It is a
    /// version in which no resource changes.
    pub fn encrypt(&mut self, key: SecretsKeyId, reencrypted: &[Reencrypted], version: u64) {
        for Reencrypted { key, modified_at, encrypted } in reencrypted {
            let Some(before) = self.get(key) else { continue };
            // One that was written since is encrypted by whoever wrote it.
            let Some(secret) = before.secret().filter(|_| before.modified_at == *modified_at)
            else {
                continue;
            };
            let secret =
                SecretBytes { bytes: secret.bytes.clone(), encrypted: Some(encrypted.clone()) };
            let after = Resource { spec: Spec::Secret(secret), ..Resource::clone(before) };
            self.resources.put(self.cluster, Arc::new(after));
        }
        let since = match self.encryption {
            Some(Encryption { key: before, since: Some(since) }) if before == key => Some(since),
            None if self.had_no_secret() => Some(0),
            _ => {
                let all = self.secrets().all(|r| r.secret().is_some_and(|s| s.key() == Some(key)));
                all.then_some(version)
            }
        };
        self.encryption = Some(Encryption { key, since });
        self.version = version;
    }

    /// A secret came in the entry of this version that is stored otherwise, and was refused for it.
    pub fn held_otherwise(&mut self, version: u64) {
        if let Some(Encryption { since: Some(since), .. }) = &mut self.encryption {
            *since = (*since).max(version + 1);
        }
    }

    /// As far as is known: none is here, and no tombstone of one.
    fn had_no_secret(&self) -> bool {
        let gone = |kind| {
            let from = Key::new(kind, "", "");
            let mut after =
                self.tombstones.by_key().range((Bound::Included(from), Bound::Unbounded));
            after.next().is_some_and(|(key, _)| key.kind() == kind)
        };
        self.horizon() == 0
            && self.secrets().next().is_none()
            && !gone(Kind::Secret)
            && !gone(Kind::GlobalSecret)
    }
}
