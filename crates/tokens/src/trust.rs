//! The keys that verify tokens: stored keys and operator-supplied offline keys.

use std::collections::BTreeMap;

use higuma_model::Snapshot;

use crate::key::{self, KeyError};
use crate::kind::TokenKind;

/// Public keys, by key ID, for dataplane and zone tokens that are signed outside the control plane.
#[derive(Debug, Clone, Default)]
pub struct OfflineKeys(BTreeMap<String, String>);

static NO_OFFLINE_KEYS: OfflineKeys = OfflineKeys(BTreeMap::new());

impl OfflineKeys {
    /// Adds a PEM public key.
    ///
    /// # Errors
    /// Fails if `kid` is empty or numeric, or if `pem` contains no public key.
    pub fn add(&mut self, kid: &str, pem: &str) -> Result<(), KeyError> {
        if kid.is_empty() || kid.bytes().all(|c| c.is_ascii_digit()) {
            return Err(KeyError::ReservedId);
        }
        let public = key::public_key_pem(pem).ok_or(KeyError::MissingPublicKey)?;
        self.0.insert(kid.to_owned(), public);
        Ok(())
    }
}

/// The keys and revocation lists used to verify tokens.
#[derive(Debug, Clone, Copy)]
pub struct TrustedKeys<'a> {
    pub snapshot: &'a Snapshot,
    pub offline: &'a OfflineKeys,
}

impl<'a> From<&'a Snapshot> for TrustedKeys<'a> {
    fn from(snapshot: &'a Snapshot) -> Self {
        Self { snapshot, offline: &NO_OFFLINE_KEYS }
    }
}

impl<'a> TrustedKeys<'a> {
    pub(crate) fn public_key(&self, kind: &TokenKind, kid: &str) -> Option<&'a [u8]> {
        let offline = match kind {
            TokenKind::User => None,
            TokenKind::Zone | TokenKind::Dataplane { .. } => {
                self.offline.0.get(kid).map(String::as_bytes)
            }
        };
        offline.or_else(|| kind.public_key(self.snapshot, kid))
    }
}
