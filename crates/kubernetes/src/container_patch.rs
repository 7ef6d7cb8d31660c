//! Validation of a ContainerPatch without a cluster.

use higuma_model::Violation;
use serde_json::Value;

use crate::api::text;
use crate::injector::pod::check_patch;

/// The operations of RFC 6902 that a ContainerPatch can use.
pub(crate) const OPERATIONS: [&str; 5] = ["add", "remove", "replace", "move", "copy"];
const PATCHES: [&str; 2] = ["sidecarPatch", "initPatch"];

/// Applies the checks of the CRD and of the injector to a document from [`read`](crate::manifest::read).
///
/// # Errors
/// Returns the first violation.
pub fn check_container_patch(document: &Value) -> Result<(), Violation> {
    if text(&document["name"]).is_empty() {
        return Err(Violation::new("name", "cannot be empty"));
    }
    check_fields(&document["spec"], "spec", &PATCHES)?;

    for patch in PATCHES {
        let operations = match &document["spec"][patch] {
            Value::Null => continue,
            Value::Array(operations) => operations,
            _ => return Err(Violation::new(format!("spec.{patch}"), "must be a list")),
        };
        for (index, operation) in operations.iter().enumerate() {
            check_operation(operation, &format!("spec.{patch}[{index}]"))?;
        }
    }

    check_patch(document).map_err(|error| Violation::new("spec", format!("{error:#}")))
}

fn check_operation(operation: &Value, at: &str) -> Result<(), Violation> {
    check_fields(operation, at, &["op", "path", "value", "from"])?;

    if !OPERATIONS.contains(&text(&operation["op"])) {
        let reason = format!("must be one of {}", OPERATIONS.join(", "));
        return Err(Violation::new(format!("{at}.op"), reason));
    }
    if operation.get("value").is_some_and(|value| !value.is_string()) {
        return Err(Violation::new(format!("{at}.value"), "must be a string that contains JSON"));
    }
    Ok(())
}

fn check_fields(object: &Value, at: &str, known: &[&str]) -> Result<(), Violation> {
    let Value::Object(fields) = object else {
        return Err(Violation::new(at, "must be an object"));
    };

    match fields.keys().find(|name| !known.contains(&name.as_str())) {
        Some(name) => {
            Err(Violation::new(format!("{at}.{name:.64}"), "is not a field of ContainerPatch"))
        }
        None => Ok(()),
    }
}
