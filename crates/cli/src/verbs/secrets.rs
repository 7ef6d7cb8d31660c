//! How secrets are stored: what `higuma cluster status` says of it, and what changes it.

use serde_json::{Value, json};

use super::Session;
use crate::args::RotateArgs;
use crate::client::Request;
use crate::failure::Failure;
use crate::output::{note, print};

pub(super) async fn rotate(args: &RotateArgs) -> Result<(), Failure> {
    let client = Session::open(&args.connection)?.client;
    let request = Request::post(&["_cluster", "secrets-key"], json!({}));
    let done = client.send(&request).await?.body;
    let (what, next) = rotated(&done);
    print(what)?;
    note(next);
    Ok(())
}

/// What was done, and what to do next.
fn rotated(done: &Value) -> (String, String) {
    let key = text(&done["key"]);
    let (before, secrets) = (done["before"].as_str(), &done["secrets"]);
    let what = match before {
        Some(before) if before == key && *secrets == 0 => format!(
            "all secrets are encrypted with key {key} already, the first one that this node was started with"
        ),
        Some(before) if before == key => {
            format!("all secrets are encrypted with key {key}; {secrets} were not before")
        }
        Some(before) => {
            format!("{secrets} secrets are encrypted with key {key}, no longer {before}")
        }
        None => format!("{secrets} secrets are encrypted with key {key}; they were in plain"),
    };
    let silent = match numbers(&done["silent"]) {
        none if none.is_empty() => String::new(),
        silent => format!(
            "node {silent} did not answer: it does not start without key {key}, and needs older ones until it has \
             caught up"
        ),
    };
    if !silent.is_empty() {
        return (what, silent);
    }
    let next = match (numbers(&done["unsettled"]), before) {
        (unsettled, _) if !unsettled.is_empty() => format!(
            "node {unsettled} still holds them as they were, in its log or a snapshot: keep older keys until \
             `higuma cluster status` no longer says so"
        ),
        (_, None) => {
            "no node holds them in plain any more; backups that were made before do".to_owned()
        }
        (_, Some(before)) if before == key && *secrets == 0 => {
            "to change the key: `higuma generate secrets-key --help`".to_owned()
        }
        _ => format!(
            "no node needs a key but {key} any more: take older ones out of the file of \
             --secrets-key-file. Keep them for as long as you keep backups that were made before"
        ),
    };
    (what, next)
}

/// The line about secrets in the state of a cluster.
pub(super) fn shown(cluster: &Value) -> String {
    let Some(secrets) = cluster.get("secrets") else { return String::new() };
    let members = cluster["members"].as_array().map_or(&[][..], Vec::as_slice);
    let Some(key) = secrets["key"].as_str() else {
        let has_key = |member: &Value| member["secretsKeys"][0].is_string();
        return match secrets["number"] == 0 && members.iter().any(has_key) {
            true => "Secrets: none yet; they will be encrypted\n".to_owned(),
            false => "Secrets: stored in plain; see `higuma cluster rotate-secrets-key --help`\n"
                .to_owned(),
        };
    };
    let mut line = format!("Secrets: {} encrypted with key {key}", secrets["number"]);
    if secrets["otherwise"] != 0 {
        let others = &secrets["otherwise"];
        line.push_str(&format!("; {others} not yet: repeat `higuma cluster rotate-secrets-key`"));
    }
    for member in members {
        let former = &member["formerSecrets"];
        let places: Vec<&str> =
            ["log", "snapshots"].into_iter().filter(|place| former[*place] == true).collect();
        if !places.is_empty() {
            let (id, places) = (&member["id"], places.join(" and "));
            line.push_str(&format!("\n         node {id}: as they were before in its {places}"));
        }
    }
    line.push('\n');
    line
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn numbers(list: &Value) -> String {
    let numbers = list.as_array().into_iter().flatten().map(ToString::to_string);
    numbers.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_keys_says_when_the_old_one_may_go() {
        for (before, unsettled, silent, what, next) in [
            (
                None,
                vec![],
                vec![],
                "3 secrets are encrypted with key b; they were in",
                "in plain any",
            ),
            (Some("a"), vec![], vec![], "no longer a", "no node needs a key but b"),
            (Some("a"), vec![2], vec![], "no longer a", "node 2 still holds them"),
            (
                Some("b"),
                vec![],
                vec![3],
                "all secrets are encrypted with key b; 3",
                "node 3 did not",
            ),
        ] {
            let done = json!({"key": "b", "before": before, "secrets": 3, "unsettled": unsettled,
                "silent": silent});
            let said = rotated(&done);
            assert!(said.0.contains(what) && said.1.contains(next), "{said:?}");
        }
        let done = json!({"key": "b", "before": "b", "secrets": 0, "unsettled": [], "silent": []});
        let said = rotated(&done);
        assert!(
            said.0.contains("already, the first") && said.1.starts_with("to change"),
            "{said:?}"
        );
    }

    #[test]
    fn how_secrets_are_stored_is_shown() {
        let member = |id, log, snapshots| json!({"id": id, "formerSecrets": {"log": log, "snapshots": snapshots}});
        let encrypted = |otherwise| json!({"key": "b", "number": 4, "otherwise": otherwise});
        for (secrets, members, expected) in [
            (json!({"number": 0}), vec![], "Secrets: stored in plain; see `higuma cluster rotate-"),
            (json!({"number": 0}), vec![json!({"secretsKeys": ["b"]})], "will be encrypted"),
            (json!({"number": 1}), vec![json!({"secretsKeys": ["b"]})], "stored in plain"),
            (encrypted(0), vec![member(1, false, false)], "Secrets: 4 encrypted with key b\n"),
            (encrypted(3), vec![], "; 3 not yet: repeat"),
            (
                encrypted(0),
                vec![member(1, false, false), member(2, true, true)],
                "\n         node 2: as they were before in its log and snapshots\n",
            ),
        ] {
            let line = shown(&json!({"secrets": secrets, "members": members}));
            assert!(line.contains(expected), "{line}");
        }
        assert_eq!(shown(&json!({})), "", "of a server that does not say it");
    }
}
