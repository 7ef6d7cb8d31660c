//! Secrets encryption: key rotation and its status in `higuma cluster status`.

use serde_json::{Value, json};

use super::Session;
use crate::args::RotateArgs;
use crate::client::Request;
use crate::failure::Failure;
use crate::output::{note, print};

pub(super) async fn rotate(args: &RotateArgs) -> Result<(), Failure> {
    let client = Session::open(&args.connection).await?.client;
    let request = Request::post(&["_cluster", "secrets-key"], json!({}));
    let result = client.send(&request).await?.body;
    let (summary, hint) = describe_rotation(&result);
    print(summary)?;
    note(hint);
    Ok(())
}

/// Returns a summary of the rotation and the next step.
fn describe_rotation(result: &Value) -> (String, String) {
    let key = text(&result["key"]);
    let (before, secrets) = (result["before"].as_str(), &result["secrets"]);
    let summary = match before {
        Some(before) if before == key && *secrets == 0 => format!(
            "all secrets are already encrypted with key {key}, the first key that this node \
             was started with"
        ),
        Some(before) if before == key => {
            format!("all secrets are encrypted with key {key}; {secrets} were re-encrypted")
        }
        Some(before) => {
            format!("{secrets} secrets re-encrypted with key {key} (previous key: {before})")
        }
        None => format!("{secrets} secrets encrypted with key {key} (previously unencrypted)"),
    };
    let silent = match join_ids(&result["silent"]) {
        none if none.is_empty() => String::new(),
        silent => format!(
            "node {silent} did not respond. It needs key {key} to start, and the older keys \
             until it has caught up"
        ),
    };
    if !silent.is_empty() {
        return (summary, silent);
    }
    let hint = match (join_ids(&result["unsettled"]), before) {
        (unsettled, _) if !unsettled.is_empty() => format!(
            "node {unsettled} still has old copies of the secrets in its log or snapshots. \
             Keep the older keys until `higuma cluster status` stops reporting them"
        ),
        (_, None) => {
            "no node stores unencrypted secrets anymore, but older backups still contain them"
                .to_owned()
        }
        (_, Some(before)) if before == key && *secrets == 0 => {
            "to change the key, see `higuma generate secrets-key --help`".to_owned()
        }
        _ => format!(
            "the nodes now need only key {key}. Remove older keys from --secrets-key-file, \
             but retain them as long as you keep older backups"
        ),
    };
    (summary, hint)
}

/// Formats the secrets line of the cluster status.
pub(super) fn status_line(cluster: &Value) -> String {
    let Some(secrets) = cluster.get("secrets") else { return String::new() };
    let members = cluster["members"].as_array().map_or(&[][..], Vec::as_slice);
    let Some(key) = secrets["key"].as_str() else {
        let has_key = |member: &Value| member["secretsKeys"][0].is_string();
        return match secrets["number"] == 0 && members.iter().any(has_key) {
            true => "Secrets: none yet; they will be encrypted\n".to_owned(),
            false => {
                "Secrets: unencrypted; see `higuma cluster rotate-secrets-key --help`\n".to_owned()
            }
        };
    };
    let mut line = format!("Secrets: {} encrypted with key {key}", secrets["number"]);
    if secrets["otherwise"] != 0 {
        let pending = &secrets["otherwise"];
        line.push_str(&format!(
            "; {pending} pending: run `higuma cluster rotate-secrets-key` again"
        ));
    }
    for member in members {
        let former = &member["formerSecrets"];
        let locations: Vec<&str> =
            ["log", "snapshots"].into_iter().filter(|location| former[*location] == true).collect();
        if !locations.is_empty() {
            let (id, locations) = (&member["id"], locations.join(" and "));
            line.push_str(&format!("\n         node {id}: old copies remain in its {locations}"));
        }
    }
    line.push('\n');
    line
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn join_ids(list: &Value) -> String {
    let ids = list.as_array().into_iter().flatten().map(ToString::to_string);
    ids.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_reports_when_old_key_can_be_removed() {
        for (before, unsettled, silent, summary, hint) in [
            (
                None,
                vec![],
                vec![],
                "3 secrets encrypted with key b (previously unencrypted)",
                "no node stores unencrypted",
            ),
            (Some("a"), vec![], vec![], "previous key: a", "need only key b"),
            (Some("a"), vec![2], vec![], "previous key: a", "node 2 still has old copies"),
            (
                Some("b"),
                vec![],
                vec![3],
                "all secrets are encrypted with key b; 3",
                "node 3 did not",
            ),
        ] {
            let result = json!({"key": "b", "before": before, "secrets": 3, "unsettled": unsettled,
                "silent": silent});
            let output = describe_rotation(&result);
            assert!(output.0.contains(summary) && output.1.contains(hint), "{output:?}");
        }
        let result =
            json!({"key": "b", "before": "b", "secrets": 0, "unsettled": [], "silent": []});
        let output = describe_rotation(&result);
        assert!(
            output.0.contains("already encrypted") && output.1.starts_with("to change"),
            "{output:?}"
        );
    }

    #[test]
    fn status_shows_encryption_state() {
        let member = |id, log, snapshots| json!({"id": id, "formerSecrets": {"log": log, "snapshots": snapshots}});
        let encrypted = |otherwise| json!({"key": "b", "number": 4, "otherwise": otherwise});
        for (secrets, members, expected) in [
            (json!({"number": 0}), vec![], "Secrets: unencrypted; see `higuma cluster rotate-"),
            (json!({"number": 0}), vec![json!({"secretsKeys": ["b"]})], "will be encrypted"),
            (json!({"number": 1}), vec![json!({"secretsKeys": ["b"]})], "unencrypted"),
            (encrypted(0), vec![member(1, false, false)], "Secrets: 4 encrypted with key b\n"),
            (encrypted(3), vec![], "; 3 pending: run"),
            (
                encrypted(0),
                vec![member(1, false, false), member(2, true, true)],
                "\n         node 2: old copies remain in its log and snapshots\n",
            ),
        ] {
            let line = status_line(&json!({"secrets": secrets, "members": members}));
            assert!(line.contains(expected), "{line}");
        }
        assert_eq!(status_line(&json!({})), "", "server does not report secrets");
    }
}
