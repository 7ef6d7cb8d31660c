//! The part of an SNI that identifies a MeshService, a MeshMultiZoneService or a MeshExternalService.

use crate::fnv1a;

/// The length beyond which Kuma shortens a name in an SNI.
pub(crate) const MAX_PART_BYTES: usize = 62;

/// A resource's name and mesh in Kuma's format, `aHASH.NAME.PORT.MESH.KIND`.
#[derive(Debug, PartialEq, Eq)]
pub struct SniParts {
    /// Not a cryptographic hash, so it does not keep two shortened names apart.
    pub hash: u64,
    pub name: String,
    pub mesh: String,
}

impl SniParts {
    pub fn new(mesh: &str, name: &str) -> Self {
        let hash = fnv1a(format!("{name};{mesh};").bytes());
        Self { hash, name: shorten(name), mesh: shorten(mesh) }
    }
}

fn shorten(text: &str) -> String {
    match text.get(..MAX_PART_BYTES) {
        Some(start) if start != text => format!("{start}x"),
        _ => text.to_owned(),
    }
}
