//! Names of the Secrets that the control plane creates.

use crate::{Key, Kind};

/// A reserved range of Secret names. The control plane builds every key of its own with [`key`](Self::key), and users
/// cannot read, write, delete or refer to a Secret in any range. All GlobalSecrets are reserved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReservedSecret {
    /// `MESH.ca-…`: the CAs of a mesh and its zones, and their revocation lists.
    Ca,
    /// `dataplane-token-signing-…`: private and public keys.
    TokenKey,
    /// `dataplane-token-revocations-…`
    TokenRevocations,
}

impl ReservedSecret {
    const ALL: [Self; 3] = [Self::Ca, Self::TokenKey, Self::TokenRevocations];

    /// Returns the key of the Secret in `mesh` whose name is this range's prefix plus `suffix`.
    pub fn key(self, mesh: &str, suffix: &str) -> Key {
        let name = match self {
            Self::Ca => format!("{mesh}.ca-{suffix}"),
            Self::TokenKey => format!("dataplane-token-signing-{suffix}"),
            Self::TokenRevocations => format!("dataplane-token-revocations-{suffix}"),
        };
        Key::new(Kind::Secret, mesh, &name)
    }

    /// Returns the range that contains a Secret's name, if any.
    pub fn from_name(mesh: &str, name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|range| name.starts_with(range.key(mesh, "").name()))
    }
}
