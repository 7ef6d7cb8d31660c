//! Zone validation.

use serde_json::{Map, Value};

use super::{Report, meta};
use crate::spec::Zone;
use crate::violation::path;

/// Maximum length of a Zone's `meshes` list, which is scanned on every change.
const MAX_MESHES: usize = 256;

/// The canonical form cannot tell an empty list from a missing one, which allows all meshes.
pub(super) fn check_meshes_not_empty(spec: &Map<String, Value>, report: &mut Report) {
    // YAML reads a list without items as null.
    let is_empty =
        |meshes: &Value| meshes.is_null() || meshes.as_array().is_some_and(Vec::is_empty);
    if spec.get("meshes").is_some_and(is_empty) {
        let reason =
            "is empty: omit it to allow all meshes. To allow none, list a name that no mesh has";
        report.reject("meshes", reason);
    }
}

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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::Document;

    #[test]
    fn rejects_empty_list_of_meshes() {
        for meshes in [json!([]), json!(null)] {
            let zone = Document::parse(json!({"type": "Zone", "name": "north", "meshes": meshes}));
            let violations = crate::check(&zone.unwrap(), true).err().unwrap();
            assert_eq!(violations[0].field, "meshes");
        }
    }
}
