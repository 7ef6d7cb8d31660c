//! Resource keys.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use sha2::{Digest as _, Sha256};

use crate::Kind;

/// The kind, mesh and name of a resource. The mesh is empty for global-scoped kinds.
///
/// Keys are cloned into maps, indexes, deltas and subscriptions, so the mesh and name share one
/// reference-counted string.
#[derive(Clone)]
pub struct Key {
    kind: Kind,
    mesh_bytes: u32,
    text: Arc<str>,
}

impl Key {
    pub fn new(kind: Kind, mesh: &str, name: &str) -> Self {
        let mesh_bytes = u32::try_from(mesh.len()).expect("invariant: names are bounded");
        Self { kind, mesh_bytes, text: [mesh, name].concat().into() }
    }

    /// Returns the key of a Mesh resource.
    pub fn mesh_resource(name: &str) -> Self {
        Self::new(Kind::Mesh, "", name)
    }

    /// Returns the key of the proxy with this [`proxy_scope`](Self::proxy_scope) and name.
    pub fn proxy(scope: &str, name: &str) -> Self {
        match scope {
            "" => Self::new(Kind::ZoneIngress, "", name),
            "ZoneEgress" => Self::new(Kind::ZoneEgress, "", name),
            mesh => Self::new(Kind::Dataplane, mesh, name),
        }
    }

    /// Returns what identifies a proxy besides its name: a Dataplane's mesh, nothing for an ingress, and
    /// the kind for an egress. No mesh can have that name.
    pub fn proxy_scope(&self) -> &str {
        if self.kind == Kind::ZoneEgress { self.kind.name() } else { self.mesh() }
    }

    /// Returns the first 8 bytes of a SHA-256 hash, so that nobody can choose a name with the fingerprint of another.
    pub fn fingerprint(&self) -> u64 {
        let hash = Sha256::digest(format!("{}/{}/{}", self.kind.name(), self.mesh(), self.name()));
        hash[..8].iter().fold(0, |digest, byte| digest << 8 | u64::from(*byte))
    }

    pub fn kind(&self) -> Kind {
        self.kind
    }

    pub fn mesh(&self) -> &str {
        &self.text[..self.mesh_bytes as usize]
    }

    /// Returns the resource's mesh, or its own name if it is a Mesh.
    pub fn owning_mesh(&self) -> Option<&str> {
        match (self.kind, self.kind.scope()) {
            (Kind::Mesh, _) => Some(self.name()),
            (_, crate::Scope::Mesh) => Some(self.mesh()),
            (_, crate::Scope::Global) => None,
        }
    }

    pub fn name(&self) -> &str {
        &self.text[self.mesh_bytes as usize..]
    }

    fn parts(&self) -> (Kind, &str, &str) {
        (self.kind, self.mesh(), self.name())
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.kind == other.kind && self.mesh_bytes == other.mesh_bytes && self.text == other.text
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        self.kind.cmp(&other.kind).then_with(|| {
            // If the meshes are equally long, one comparison covers both the mesh and the name.
            if self.mesh_bytes == other.mesh_bytes {
                return self.text.cmp(&other.text);
            }
            self.mesh().cmp(other.mesh())
        })
    }
}

impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.parts().hash(state);
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.parts() {
            (kind, "", name) => write!(f, "{kind} {name}"),
            (kind, mesh, name) => write!(f, "{kind} {name} of mesh {mesh}"),
        }
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, mesh, name) = self.parts();
        write!(f, "{kind}/{mesh}/{name}")
    }
}
