//! Admission of user Secrets and protection of internal ones.

use std::sync::Arc;

use super::ca::{ca_certificate_key, ca_private_key_key, is_derived_from};
use super::{Admission, Principal, Rejection, provided_cas};
use crate::{Key, Kind, ReservedSecret, SecretBytes, Snapshot, Spec};

/// Returns whether a secret is internal to the control plane. Users can neither read nor write it.
pub fn is_internal_secret(key: &Key) -> bool {
    key.kind() == Kind::GlobalSecret || ReservedSecret::from_name(key.mesh(), key.name()).is_some()
}

/// Rejects names that are reserved for the control plane.
pub(super) fn check_not_reserved(key: &Key) -> Result<(), Rejection> {
    if !is_internal_secret(key) {
        return Ok(());
    }
    let reason = "is reserved for the control plane. Use `higuma token revoke` to revoke tokens, \
         `higuma token rotate-key` to rotate signing keys, and `higuma import` to import \
         Kuma's CA";
    Err(Rejection::invalid("name", reason))
}

/// Returns the content of a Secret.
pub(super) fn secret_bytes<'a>(state: &'a Snapshot, key: &Key) -> Option<&'a Arc<[u8]>> {
    match &state.get(key)?.spec {
        Spec::Secret(secret) => Some(&secret.bytes),
        Spec::Json(_) => None,
    }
}

impl Admission<'_> {
    /// Rejects reserved names and changes to the Secrets of a CA that is in use.
    pub(super) fn check_secret(&self, key: &Key, new: &SecretBytes) -> Result<(), Rejection> {
        check_not_reserved(key)?;
        for (backend, [certificate, private_key]) in provided_cas(self.snapshot, key.mesh()) {
            for (source, ca_key) in [
                (certificate, ca_certificate_key(key.mesh(), &backend)),
                (private_key, ca_private_key_key(key.mesh(), &backend)),
            ] {
                let in_use =
                    self.snapshot.get(&ca_key).filter(|_| source.secret() == Some(key.name()));
                // Accepting the same content would confirm a guess. A new Secret follows its Mesh in a transaction.
                let may_compare =
                    self.principal == Principal::Administrator || self.snapshot.get(key).is_none();
                if in_use.is_some_and(|in_use| !may_compare || !is_derived_from(in_use, &new.bytes))
                {
                    let reason = format!(
                        "cannot be changed while the CA {backend} of mesh {} uses it: create a new \
                         Secret and add a backend that references it",
                        key.mesh()
                    );
                    return Err(Rejection::invalid("data", reason));
                }
            }
        }
        Ok(())
    }
}
