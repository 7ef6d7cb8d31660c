//! Formatting of changes as tables and text diffs.

use std::time::Duration;

use higuma_model::spec::Mesh;
use serde::Deserialize as _;
use serde_json::Value;
use similar::{ChangeTag, TextDiff};

use crate::failure::Failure;
use crate::output::{self, Format};

pub(super) const HEADER: [&str; 7] =
    ["VERSION", "TIME", "USER", "FROM", "OPERATION", "RESOURCE", "REASON"];

/// Time to search for a minimal diff before settling for a longer one.
const DIFF_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns one row for each resource changed in a version.
pub(super) fn rows(change: &Value) -> Vec<Vec<String>> {
    let text = |name: &str| change[name].as_str().unwrap_or("-").to_owned();
    let from = match (change["from"].as_str(), change["node"].as_u64()) {
        (Some(from), Some(node)) => format!("{from} at node {node}"),
        (None, Some(node)) => format!("node {node}"),
        _ => "-".to_owned(),
    };
    let edits = change["changes"].as_array().into_iter().flatten();
    edits
        .map(|edit| {
            let user = text("who");
            let version = change["version"].to_string();
            let operation = edit["operation"].as_str().unwrap_or("-").to_owned();
            vec![version, text("at"), user, from.clone(), operation, describe(edit), text("reason")]
        })
        .collect()
}

/// Describes an edited resource, such as `TrafficPermission allow-all in mesh default`.
pub(super) fn describe(edit: &Value) -> String {
    let text = |name: &str| edit[name].as_str();
    let (kind, name) = (text("type").unwrap_or("-"), text("name").unwrap_or("-"));
    match text("mesh") {
        Some(mesh) => format!("{kind} {name} in mesh {mesh}"),
        None => format!("{kind} {name}"),
    }
}

/// Returns a suffix such as ` and its 7 policies` for a deleted Mesh.
pub(super) fn policies_suffix(edits: &[Value]) -> String {
    match edits.len() {
        0 | 1 => String::new(),
        2 => " and its policy".to_owned(),
        n => format!(" and its {} policies", n - 1),
    }
}

/// Returns a warning if the change disables mTLS for a Mesh.
pub(super) fn mtls_warning(before: &Value, after: &Value) -> Option<String> {
    let has_mtls =
        |mesh: &Value| Mesh::deserialize(mesh).is_ok_and(|m| m.enabled_backend().is_some());
    let is_mesh = before["type"] == "Mesh" && after["type"] == "Mesh";
    (is_mesh && has_mtls(before) && !has_mtls(after)).then(|| {
        format!(
            "warning: this change disables mTLS for mesh {}, unless it has a MeshIdentity: traffic \
             would not be encrypted, permissions would not be enforced, and scripts must pass \
             --disable-mtls.",
            after["name"].as_str().unwrap_or("-")
        )
    })
}

/// Formats a line diff for each changed resource.
pub(super) fn format_diff(changes: &[Value]) -> Result<String, Failure> {
    let mut text = Vec::new();
    for edit in changes {
        let operation = edit["operation"].as_str().unwrap_or("-");
        text.push(format!("{operation} {}", describe(edit)));
        let (before, after) = (to_yaml(&edit["previous"])?, to_yaml(&edit["value"])?);
        text.extend(diff_lines(&before, &after).into_iter().map(|line| format!("  {line}")));
        text.push(String::new());
    }
    Ok(text.join("\n"))
}

/// Formats a resource as YAML, without timestamps.
fn to_yaml(value: &Value) -> Result<String, Failure> {
    if value.is_null() {
        return Ok(String::new());
    }
    output::value(&without_timestamps(value), Format::Yaml)
}

/// Returns a resource without its server-assigned timestamps.
pub(super) fn without_timestamps(value: &Value) -> Value {
    let mut value = value.clone();
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|name, _| !matches!(&**name, "creationTime" | "modificationTime"));
    }
    value
}

/// Returns diff lines prefixed with `-`, `+` or a space. Unchanged lines are kept only as context.
fn diff_lines(before: &str, after: &str) -> Vec<String> {
    const CONTEXT_LINES: usize = 3;
    let (old, new): (Vec<&str>, Vec<&str>) = (before.lines().collect(), after.lines().collect());
    let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_slices(&old, &new);
    let lines: Vec<_> = diff.iter_all_changes().collect();
    let format = |index: usize| {
        let end = lines.len().min(index + CONTEXT_LINES + 1);
        let nearby = &lines[index.saturating_sub(CONTEXT_LINES)..end];
        let is_shown = nearby.iter().any(|line| line.tag() != ChangeTag::Equal);
        is_shown.then(|| format!("{} {}", lines[index].tag(), lines[index].value()))
    };
    let mut output: Vec<_> = (0..lines.len()).map(format).collect();
    output.dedup_by(|a, b| a.is_none() && b.is_none());
    output.into_iter().map(|line| line.unwrap_or_else(|| "  …".to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn diff_shows_added_and_removed_lines() {
        let before = "a\nb\nc\nd\ne\nf\ng\nh";
        assert_eq!(diff_lines(before, before), ["  …"]);
        assert_eq!(
            diff_lines(before, "a\nb\nc\nd\ne\nX\ng\nh"),
            ["  …", "  c", "  d", "  e", "- f", "+ X", "  g", "  h"]
        );
        assert_eq!(diff_lines("", "a\nb"), ["+ a", "+ b"]);
        assert_eq!(diff_lines("a", ""), ["- a"]);
    }

    #[test]
    fn warns_only_when_mtls_is_disabled() {
        let mesh = |mtls: Value| json!({"type": "Mesh", "name": "shop", "mtls": mtls});
        let on =
            || mesh(json!({"enabledBackend": "c", "backends": [{"name": "c", "type": "builtin"}]}));
        let off = || mesh(json!({"backends": [{"name": "c", "type": "builtin"}]}));
        let warning = mtls_warning(&on(), &off()).expect("a warning");
        assert!(warning.contains("mTLS for mesh shop"), "{warning}");
        assert!(mtls_warning(&on(), &json!({"type": "Mesh", "name": "shop"})).is_some());
        for (before, after) in [(off(), on()), (on(), on()), (off(), off()), (on(), Value::Null)] {
            assert_eq!(mtls_warning(&before, &after), None, "{before} {after}");
        }
    }

    #[test]
    fn change_has_one_row_per_resource() {
        let change = json!({
            "version": 7, "at": "2026-01-31T14:00:00.000Z", "who": "localhost admin",
            "from": "127.0.0.1:4", "node": 2, "reason": null,
            "changes": [
                {"operation": "updated", "type": "Mesh", "name": "default"},
                {"operation": "deleted", "type": "TrafficRoute", "mesh": "default", "name": "r"},
            ],
        });
        let rows = rows(&change);
        assert_eq!(rows.len(), 2);
        assert_eq!(rows[0][3..6], ["127.0.0.1:4 at node 2", "updated", "Mesh default"]);
        assert_eq!(rows[1][4..], ["deleted", "TrafficRoute r in mesh default", "-"]);
    }
}
