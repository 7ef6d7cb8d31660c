//! Secrets that operators write, and those that the control plane keeps to itself.

use std::sync::Arc;

use super::ca::{ca_certificate_key, ca_private_key_key, is_made_from};
use super::{Admission, Rejection};
use crate::spec::Mesh;
use crate::{Key, Kind, ReservedSecret, SecretBytes, Snapshot, Spec};

/// Whether the control plane made a secret: nobody else writes it, and nobody is shown it.
pub fn is_kept_inside(key: &Key) -> bool {
    key.kind() == Kind::GlobalSecret || ReservedSecret::of(key.mesh(), key.name()).is_some()
}

/// Refuses names of the control plane's own.
pub(super) fn is_operators(key: &Key) -> Result<(), Rejection> {
    if !is_kept_inside(key) {
        return Ok(());
    }
    let reason = "is reserved for the control plane. Use `higuma token revoke` to revoke tokens, `higuma token \
                  rotate-key` to change their keys, and `higuma import` to take over Kuma's CA";
    Err(Rejection::invalid("name", reason))
}

/// What a Secret holds.
pub(super) fn bytes<'a>(state: &'a Snapshot, key: &Key) -> Option<&'a Arc<[u8]>> {
    match &state.get(key)?.spec {
        Spec::Secret(secret) => Some(&secret.bytes),
        Spec::Json(_) => None,
    }
}

impl Admission<'_> {
    /// Refuses names of the control plane's own, and another content for a CA that is in use.
    pub(super) fn check_secret(&self, key: &Key, new: &SecretBytes) -> Result<(), Rejection> {
        is_operators(key)?;
        let mesh = self.snapshot.get(&Key::mesh_resource(key.mesh()));
        let mesh = mesh.and_then(|mesh| mesh.decode::<Mesh>().ok()).and_then(|mesh| mesh.mtls);
        for backend in mesh.iter().flat_map(|mtls| &mtls.backends) {
            let Some((certificate, private)) = backend.provided() else { continue };
            for (secret, made) in [
                (certificate, ca_certificate_key(key.mesh(), &backend.name)),
                (private, ca_private_key_key(key.mesh(), &backend.name)),
            ] {
                let in_use = self.snapshot.get(&made).filter(|_| secret == key.name());
                if in_use.is_some_and(|in_use| !is_made_from(in_use, &new.bytes)) {
                    let reason = format!(
                        "belongs to the CA {} of mesh {}, which stays as it is while it is in use: write another \
                         Secret, and add a backend that names it",
                        backend.name,
                        key.mesh()
                    );
                    return Err(Rejection::invalid("data", reason));
                }
            }
        }
        Ok(())
    }
}
