//! Which keys judge a token: those of the state, and those that an operator gave.

use std::collections::BTreeMap;

use higuma_model::Snapshot;

use crate::family::Family;
use crate::key::{self, KeyError};

/// Public keys for tokens of proxies and ingresses that are signed outside of control planes, by the names that such tokens give them.
#[derive(Debug, Clone, Default)]
pub struct OfflineKeys(BTreeMap<String, String>);

static NONE: OfflineKeys = OfflineKeys(BTreeMap::new());

impl OfflineKeys {
    /// Adds a key in PEM.
    ///
    /// # Errors
    /// The name is one that control planes give, or the text holds no public key.
    pub fn add(&mut self, kid: &str, pem: &str) -> Result<(), KeyError> {
        if kid.is_empty() || kid.bytes().all(|c| c.is_ascii_digit()) {
            return Err(KeyError::Numbered);
        }
        let public = key::public_part(pem).ok_or(KeyError::NotPublic)?;
        self.0.insert(kid.to_owned(), public);
        Ok(())
    }
}

/// What judges tokens.
#[derive(Debug, Clone, Copy)]
pub struct Trust<'a> {
    pub snapshot: &'a Snapshot,
    pub offline: &'a OfflineKeys,
}

impl<'a> From<&'a Snapshot> for Trust<'a> {
    fn from(snapshot: &'a Snapshot) -> Self {
        Self { snapshot, offline: &NONE }
    }
}

impl<'a> Trust<'a> {
    pub(crate) fn public_key(&self, family: &Family, kid: &str) -> Option<&'a [u8]> {
        let offline = match family {
            Family::User => None,
            Family::Zone | Family::Dataplane { .. } => {
                self.offline.0.get(kid).map(String::as_bytes)
            }
        };
        offline.or_else(|| family.public_key(self.snapshot, kid))
    }
}
