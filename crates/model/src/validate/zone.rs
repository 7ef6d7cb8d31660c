//! The rules of a Zone.

use super::{Findings, meta};
use crate::spec::Zone;
use crate::violation::path;

/// Meshes that a Zone names: they are looked through at every change.
const MAX_MESHES: usize = 256;

pub(super) fn check(zone: &Zone, findings: &mut Findings) {
    let named = zone.meshes.len();
    if named > MAX_MESHES {
        findings.refuse("meshes", format!("has {named} entries; at most {MAX_MESHES} are taken"));
    }
    for (index, mesh) in zone.meshes.iter().enumerate() {
        if !mesh.split('.').all(meta::is_dns_label) {
            findings.refuse(path::index("meshes", index), "is no name of a mesh");
        }
    }
}
