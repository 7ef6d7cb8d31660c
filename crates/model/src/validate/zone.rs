//! Zone validation.

use super::{Report, meta};
use crate::spec::Zone;
use crate::violation::path;

/// Maximum length of a Zone's `meshes` list, which is scanned on every change.
const MAX_MESHES: usize = 256;

pub(super) fn check(zone: &Zone, report: &mut Report) {
    let count = zone.meshes.len();
    if count > MAX_MESHES {
        report.reject("meshes", format!("has {count} entries; at most {MAX_MESHES} are allowed"));
    }
    for (index, mesh) in zone.meshes.iter().enumerate() {
        if !mesh.split('.').all(meta::is_dns_label) {
            report.reject(path::index("meshes", index), "is not a valid mesh name");
        }
    }
}
