//! Which keys sign which tokens, and which are revoked: secrets in the state, under Kuma's names.

use std::sync::Arc;

use higuma_model::{
    Audience, Draft, Key, Kind, Labels, Owner, ReservedSecret, SecretBytes, Snapshot, Spec, labels,
};

use crate::key;

/// Revoked tokens are looked for in a list with each request; whoever revokes more than these makes a
/// new signing key and deletes the old one, which revokes all of its tokens.
pub const MAX_REVOKED: usize = 10_000;

/// Whose tokens they are. Each family has signing keys and revocations of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Family {
    /// Of those who use REST. They never leave the control plane that issues them.
    User,
    /// Of the ingresses of a zone. They never leave its control plane.
    Zone,
    /// Of the proxies of a mesh. Zones get what judges them, and nothing that signs.
    Dataplane { mesh: Arc<str> },
}

impl Family {
    /// Of the proxies of a mesh.
    pub fn dataplane(mesh: &str) -> Self {
        Self::Dataplane { mesh: mesh.into() }
    }

    /// Where a signing key is kept.
    pub fn signing_key_at(&self, kid: &str) -> Key {
        match self {
            Self::User => global_secret(&format!("user-token-signing-key-{kid}")),
            Self::Zone => global_secret(&format!("zone-token-signing-key-{kid}")),
            Self::Dataplane { mesh } => {
                ReservedSecret::TokenKey.key(mesh, &format!("key-{mesh}-{kid}"))
            }
        }
    }

    /// Where the key is that judges what a signing key signed.
    fn public_key_at(&self, kid: &str) -> Key {
        match self {
            Self::User | Self::Zone => self.signing_key_at(kid),
            Self::Dataplane { mesh } => {
                ReservedSecret::TokenKey.key(mesh, &format!("public-key-{mesh}-{kid}"))
            }
        }
    }

    /// Where the list of revoked tokens is.
    pub fn revocations_at(&self) -> Key {
        match self {
            Self::User => global_secret("user-token-revocations"),
            Self::Zone => global_secret("zone-token-revocations"),
            Self::Dataplane { mesh } => ReservedSecret::TokenRevocations.key(mesh, mesh),
        }
    }

    /// The PEM of a signing key.
    pub fn signing_key<'a>(&self, snapshot: &'a Snapshot, kid: &str) -> Option<&'a [u8]> {
        number(kid)?;
        bytes(snapshot, &self.signing_key_at(kid))
    }

    pub(crate) fn public_key<'a>(&self, snapshot: &'a Snapshot, kid: &str) -> Option<&'a [u8]> {
        number(kid)?;
        let key = self.public_key_at(kid);
        // Earlier versions let users write this name. A zone's own key is genuine only beside its private half.
        if snapshot.get(&key)?.owner != Owner::Global {
            self.signing_key(snapshot, kid)?;
        }
        bytes(snapshot, &key)
    }

    /// Numbers of signing keys, the one that signs last.
    pub fn signing_keys(&self, snapshot: &Snapshot) -> Vec<u32> {
        let first = self.signing_key_at("");
        let prefix = first.name();
        let own = snapshot.of_kind(first.kind()).filter(|one| one.key.mesh() == first.mesh());
        let mut numbers: Vec<u32> =
            own.filter_map(|one| number(one.key.name().strip_prefix(prefix)?)).collect();
        numbers.sort_unstable();
        numbers
    }

    /// Ids of revoked tokens. Kuma's form: ids with commas between them.
    pub fn revoked<'a>(&self, snapshot: &'a Snapshot) -> impl Iterator<Item = &'a str> + use<'a> {
        let list = bytes(snapshot, &self.revocations_at()).unwrap_or_default();
        let list = std::str::from_utf8(list).unwrap_or_default();
        list.split(',').map(str::trim).filter(|id| !id.is_empty())
    }

    /// A key to be written, from what [`generate`](crate::generate) made.
    pub fn drafts_of_key(&self, kid: &str, pem: &str) -> Vec<Draft> {
        let mut drafts = vec![draft(self.signing_key_at(kid), Audience::None, pem.as_bytes())];
        if let Self::Dataplane { .. } = self {
            let public = key::public_part(pem).unwrap_or_default();
            drafts.push(draft(self.public_key_at(kid), Audience::AllZones, public.as_bytes()));
        }
        drafts
    }

    /// Where the parts of a key are.
    pub fn parts_of_key(&self, kid: &str) -> Vec<Key> {
        let mut parts = vec![self.signing_key_at(kid), self.public_key_at(kid)];
        parts.dedup();
        parts
    }

    /// The list of revoked tokens, to be written.
    pub fn draft_of_revocations(&self, ids: &[String]) -> Draft {
        let audience = match self {
            Self::User | Self::Zone => Audience::None,
            Self::Dataplane { .. } => Audience::AllZones,
        };
        draft(self.revocations_at(), audience, ids.join(",").as_bytes())
    }
}

fn global_secret(name: &str) -> Key {
    Key::new(Kind::GlobalSecret, "", name)
}

/// A key is named by a number without leading zeros: each has one name.
fn number(kid: &str) -> Option<u32> {
    kid.parse().ok().filter(|number: &u32| number.to_string() == kid)
}

fn bytes<'a>(snapshot: &'a Snapshot, key: &Key) -> Option<&'a [u8]> {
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
    fn a_public_key_that_a_user_wrote_in_a_zone_is_ignored() {
        let family = Family::dataplane("m");
        let stored = |key: Key| secret("m", key.name(), b"pem", Owner::zone("east"), 1);
        let planted = snapshot([stored(family.public_key_at("9"))]);
        assert_eq!(family.public_key(&planted, "9"), None);
        let genuine = snapshot(family.parts_of_key("9").into_iter().map(stored));
        assert!(family.public_key(&genuine, "9").is_some());
    }
}
