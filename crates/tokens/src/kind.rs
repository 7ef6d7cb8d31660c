//! Token kinds with their signing keys and revocation lists, stored as secrets with Kuma's names.

use std::sync::Arc;

use higuma_model::{
    Audience, Draft, Key, Kind, Labels, Owner, ReservedSecret, SecretBytes, Snapshot, Spec, labels,
};

use crate::key;

/// Maximum length of a revocation list, which every request scans. To revoke more tokens, rotate
/// the signing key and delete the old one.
pub const MAX_REVOKED: usize = 10_000;

/// The prefix of the IDs of public keys that were imported from Kuma. Their tokens have the ID
/// without it, which may also be that of one of Higuma's keys.
pub const KUMA_KEY_PREFIX: &str = "kuma-";

/// A kind of token. Each kind has its own signing keys and revocation list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenKind {
    /// Tokens for REST API users. Their keys never leave the issuing control plane.
    User,
    /// Tokens for zone ingresses. Their keys never leave the zone control plane.
    Zone,
    /// Tokens for the proxies of a mesh. Only public keys and revocations are synced to zones.
    Dataplane { mesh: Arc<str> },
}

impl TokenKind {
    /// Returns the kind for the dataplane tokens of `mesh`.
    pub fn dataplane(mesh: &str) -> Self {
        Self::Dataplane { mesh: mesh.into() }
    }

    /// Returns the resource key of the secret that holds signing key `kid`.
    pub fn signing_key_secret(&self, kid: &str) -> Key {
        match self {
            Self::User => global_secret(&format!("user-token-signing-key-{kid}")),
            Self::Zone => global_secret(&format!("zone-token-signing-key-{kid}")),
            Self::Dataplane { mesh } => {
                ReservedSecret::TokenKey.key(mesh, &format!("key-{mesh}-{kid}"))
            }
        }
    }

    /// Returns the resource key of the secret that holds the public key for `kid`.
    fn public_key_secret(&self, kid: &str) -> Key {
        match self {
            Self::User | Self::Zone => self.signing_key_secret(kid),
            Self::Dataplane { mesh } => {
                ReservedSecret::TokenKey.key(mesh, &format!("public-key-{mesh}-{kid}"))
            }
        }
    }

    /// Returns the resource key of the revocation list.
    pub fn revocations_secret(&self) -> Key {
        match self {
            Self::User => global_secret("user-token-revocations"),
            Self::Zone => global_secret("zone-token-revocations"),
            Self::Dataplane { mesh } => ReservedSecret::TokenRevocations.key(mesh, mesh),
        }
    }

    /// Returns a signing key as PEM.
    pub fn signing_key<'a>(&self, snapshot: &'a Snapshot, kid: &str) -> Option<&'a [u8]> {
        parse_kid(kid)?;
        secret_bytes(snapshot, &self.signing_key_secret(kid))
    }

    pub(crate) fn public_key<'a>(&self, snapshot: &'a Snapshot, kid: &str) -> Option<&'a [u8]> {
        if kid.starts_with(KUMA_KEY_PREFIX) {
            return secret_bytes(snapshot, &self.public_key_secret(kid));
        }
        parse_kid(kid)?;
        let key = self.public_key_secret(kid);
        // Earlier versions let users write this Secret, so trust a zone-owned public key only if
        // its private key exists.
        if snapshot.get(&key)?.owner != Owner::Global {
            self.signing_key(snapshot, kid)?;
        }
        secret_bytes(snapshot, &key)
    }

    /// Returns the signing key IDs in ascending order. The last one signs new tokens.
    pub fn signing_key_ids(&self, snapshot: &Snapshot) -> Vec<u32> {
        Self::key_ids(snapshot, &self.signing_key_secret(""))
    }

    /// Returns the IDs of the same keys, also in a zone that has only their public parts.
    pub fn public_key_ids(&self, snapshot: &Snapshot) -> Vec<u32> {
        let mut ids = Self::key_ids(snapshot, &self.public_key_secret(""));
        ids.retain(|kid| self.public_key(snapshot, &kid.to_string()).is_some());
        ids
    }

    fn key_ids(snapshot: &Snapshot, first: &Key) -> Vec<u32> {
        let prefix = first.name();
        let secrets =
            snapshot.of_kind(first.kind()).filter(|resource| resource.key.mesh() == first.mesh());
        let mut ids: Vec<u32> = secrets
            .filter_map(|resource| parse_kid(resource.key.name().strip_prefix(prefix)?))
            .collect();
        ids.sort_unstable();
        ids
    }

    /// Returns the IDs of the keys that were imported from Kuma, with their prefix.
    pub fn kuma_key_ids(&self, snapshot: &Snapshot) -> Vec<String> {
        let first = self.public_key_secret(KUMA_KEY_PREFIX);
        let secrets = snapshot.in_mesh(first.kind(), first.mesh());
        let ids = secrets.filter_map(|secret| secret.key.name().strip_prefix(first.name()));
        ids.map(|id| format!("{KUMA_KEY_PREFIX}{id}")).collect()
    }

    /// Builds the secret that stores Kuma's public key `kid`.
    pub fn kuma_key_draft(&self, kid: u32, pem: &str) -> Draft {
        let key = self.public_key_secret(&format!("{KUMA_KEY_PREFIX}{kid}"));
        draft(key, Audience::AllZones, pem.as_bytes())
    }

    /// Returns the IDs of revoked tokens, which are stored comma-separated as in Kuma.
    pub fn revoked<'a>(&self, snapshot: &'a Snapshot) -> impl Iterator<Item = &'a str> + use<'a> {
        let list = secret_bytes(snapshot, &self.revocations_secret()).unwrap_or_default();
        let list = std::str::from_utf8(list).unwrap_or_default();
        list.split(',').map(str::trim).filter(|id| !id.is_empty())
    }

    /// Builds the secrets that store a key from [`generate`](crate::generate).
    pub fn key_drafts(&self, kid: &str, pem: &str) -> Vec<Draft> {
        let mut drafts = vec![draft(self.signing_key_secret(kid), Audience::None, pem.as_bytes())];
        if let Self::Dataplane { .. } = self {
            let public = key::public_key_pem(pem).unwrap_or_default();
            drafts.push(draft(self.public_key_secret(kid), Audience::AllZones, public.as_bytes()));
        }
        drafts
    }

    /// Returns the resource keys of the secrets that store key `kid`.
    pub fn key_secrets(&self, kid: &str) -> Vec<Key> {
        let mut parts = vec![self.signing_key_secret(kid), self.public_key_secret(kid)];
        parts.dedup();
        parts
    }

    /// Builds the secret that stores the revocation list.
    pub fn revocations_draft(&self, ids: &[String]) -> Draft {
        let audience = match self {
            Self::User | Self::Zone => Audience::None,
            Self::Dataplane { .. } => Audience::AllZones,
        };
        draft(self.revocations_secret(), audience, ids.join(",").as_bytes())
    }
}

fn global_secret(name: &str) -> Key {
    Key::new(Kind::GlobalSecret, "", name)
}

/// Parses a key ID. Rejects leading zeros, so that each key has exactly one ID.
fn parse_kid(kid: &str) -> Option<u32> {
    kid.parse().ok().filter(|number: &u32| number.to_string() == kid)
}

fn secret_bytes<'a>(snapshot: &'a Snapshot, key: &Key) -> Option<&'a [u8]> {
    match &snapshot.get(key)?.spec {
        Spec::Secret(secret) => Some(&secret.bytes),
        Spec::Json(_) => None,
    }
}

fn draft(key: Key, audience: Audience, bytes: &[u8]) -> Draft {
    let mesh = Some(key.mesh()).filter(|mesh| !mesh.is_empty());
    let labels = mesh.map(|mesh| (labels::MESH.to_owned(), mesh.to_owned()));
    Draft {
        audience,
        labels: Labels::from_iter(labels),
        key,
        spec: Spec::Secret(SecretBytes::plain(bytes)),
        status: None,
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::testing::{secret, snapshot};

    use super::*;

    #[test]
    fn ignores_user_written_public_key_in_zone() {
        let kind = TokenKind::dataplane("m");
        let stored = |key: Key| secret("m", key.name(), b"pem", Owner::zone("east"), 1);
        let planted = snapshot([stored(kind.public_key_secret("9"))]);
        assert_eq!(kind.public_key(&planted, "9"), None);
        let genuine = snapshot(kind.key_secrets("9").into_iter().map(stored));
        assert!(kind.public_key(&genuine, "9").is_some());
    }
}
