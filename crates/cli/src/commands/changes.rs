//! Formatting of changes as tables and text diffs.

use higuma_model::spec::Mesh;
use serde::Deserialize as _;
use serde_json::Value;

use crate::failure::Failure;
use crate::output::{self, Format};

pub(super) const HEADER: [&str; 7] =
    ["VERSION", "TIME", "USER", "FROM", "OPERATION", "RESOURCE", "REASON"];

/// Maximum document length for a line diff. Longer documents are shown as fully replaced.
const MAX_LINES: usize = 3_000;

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
            "warning: this change disables mTLS for mesh {}: traffic will not be encrypted \
             and permissions will not be enforced. Scripts must pass --disable-mtls.",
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
    let prefixed = |sign: char, lines: &[&str]| -> Vec<String> {
        lines.iter().map(|line| format!("{sign} {line}")).collect()
    };
    if old.len().max(new.len()) > MAX_LINES {
        return [prefixed('-', &old), prefixed('+', &new)].concat();
    }
    let merged = merge_by_lcs(&old, &new);
    let changed: Vec<usize> = (0..merged.len()).filter(|index| merged[*index].0 != ' ').collect();
    let mut output = Vec::new();
    let mut gap = false;
    for (index, (sign, line)) in merged.iter().enumerate() {
        let after = changed.partition_point(|changed| *changed < index);
        let near = |change: Option<&usize>| {
            change.is_some_and(|changed| changed.abs_diff(index) <= CONTEXT_LINES)
        };
        if near(changed.get(after)) || near(after.checked_sub(1).and_then(|b| changed.get(b))) {
            output.push(format!("{sign} {line}"));
            gap = false;
        } else if !gap {
            output.push("  …".to_owned());
            gap = true;
        }
    }
    output
}

/// Merges both texts along their longest common subsequence.
fn merge_by_lcs<'a>(old: &[&'a str], new: &[&'a str]) -> Vec<(char, &'a str)> {
    let width = new.len() + 1;
    let mut longest = vec![0_u16; (old.len() + 1) * width];
    for i in (0..old.len()).rev() {
        for j in (0..new.len()).rev() {
            longest[i * width + j] = if old[i] == new[j] {
                longest[(i + 1) * width + j + 1] + 1
            } else {
                longest[(i + 1) * width + j].max(longest[i * width + j + 1])
            };
        }
    }
    let (mut i, mut j) = (0, 0);
    let mut merged = Vec::with_capacity(old.len() + new.len());
    while i < old.len() || j < new.len() {
        if i < old.len() && j < new.len() && old[i] == new[j] {
            merged.push((' ', old[i]));
            (i, j) = (i + 1, j + 1);
        } else if j == new.len()
            || (i < old.len() && longest[(i + 1) * width + j] >= longest[i * width + j + 1])
        {
            merged.push(('-', old[i]));
            i += 1;
        } else {
            merged.push(('+', new[j]));
            j += 1;
        }
    }
    merged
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
