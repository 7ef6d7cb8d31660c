//! `higuma restore`: verifies a backup or creates a new cluster from it. Runs offline.

use std::fmt::Write as _;
use std::path::Path;

use higuma_global::member_list;
use higuma_global::offline::{self, Backup, SecretsKeys};
use higuma_model::rfc3339;
use serde_json::{Value, json};

use crate::args::RestoreArgs;
use crate::failure::Failure;
use crate::output::{self, Format, print};

/// The member of a zone with one replica. No peer ever connects to its address.
const SINGLE_REPLICA_ID: u64 = 1;
const SINGLE_REPLICA_ADDRESS: &str = "127.0.0.1:5678";

pub(crate) fn restore(args: &RestoreArgs) -> Result<(), Failure> {
    let keys = args.secrets.read(SecretsKeys::parse);
    let keys = keys.map_err(|error| Failure::error(error.to_string()))?;
    let backup = if args.file == Path::new("-") {
        Backup::from_reader(std::io::stdin().lock(), Path::new("standard input"), &keys)
    } else {
        Backup::read(&args.file, &keys)
    };
    let backup = backup.map_err(|error| Failure::error(error.to_string()))?;
    let mut result = summarize(&backup);
    let Some(dir) = &args.data_dir else {
        match args.output {
            Format::Table => print(format_summary(&args.file.display().to_string(), &result))?,
            format => print(output::value(&result, format)?)?,
        }
        // If a key was provided, verification fails unless it decrypts the secrets.
        return match &backup.decrypt_error {
            Some(error) if keys.first().is_some() => Err(Failure::error(error.to_string())),
            _ => Ok(()),
        };
    };

    let zone = backup.state.standalone_zone();
    let mut members = member_list(&args.members).map_err(anyhow::Error::from)?;
    if members.is_empty() {
        if zone.is_none() {
            return Err(Failure::usage(
                "--members is required, because the backup has no mesh of a standalone zone",
            ));
        }
        members
            .insert(args.node_id.unwrap_or(SINGLE_REPLICA_ID), SINGLE_REPLICA_ADDRESS.to_owned());
    }

    let lowest = || members.keys().next().copied().unwrap_or_default();
    let node = args.node_id.unwrap_or_else(lowest);
    let cluster = offline::restore(&backup, dir, node, &members)
        .map_err(|error| Failure::error(error.to_string()))?;
    result["newCluster"] = cluster.to_string().into();
    if args.output != Format::Table {
        return print(output::value(&result, args.output)?);
    }
    let mut text = format!(
        "restored cluster {} at version {} as the new cluster {cluster}: {} resources, in {}\n\n",
        backup.cluster(),
        backup.state.version(),
        backup.state.len(),
        dir.display(),
    );
    if !args.members.is_empty() {
        let peers = members.keys().copied().filter(|id| *id != node).collect();
        text.push_str(&start_instructions(node, peers));
    }
    if let Some(zone) = zone {
        return print(format!(
            "{text}Run `higuma remote run --zone {zone}` with this data directory, without --global."
        ));
    }

    let version = backup.state.version();
    let _ = write!(
        text,
        "Zones at or below version {version} of the old cluster resume syncing \
         automatically. Zones that\nare ahead are fenced until you run `higuma zone adopt`."
    );
    print(text)
}

/// Returns instructions for starting the new cluster.
pub(super) fn start_instructions(node: u64, peers: Vec<u64>) -> String {
    if peers.is_empty() {
        return format!("Start node {node} with only itself in --members.\n");
    }
    let peers: Vec<String> = peers.iter().map(u64::to_string).collect();
    let peers = peers.join(", ");
    format!(
        "Start node {node} with this data directory and nodes {peers} with empty ones, all with \
         the same\n--members. They replicate from node {node} once all nodes are running.\n"
    )
}

fn summarize(backup: &Backup) -> Value {
    let kinds: serde_json::Map<String, Value> = backup
        .counts_by_kind()
        .into_iter()
        .map(|(kind, n)| (kind.name().to_owned(), n.into()))
        .collect();
    // As in `higuma cluster status`, the hash covers the decrypted secrets.
    let hash =
        backup.decrypt_error.is_none().then(|| format!("{:032x}", backup.state.content_hash()));
    json!({
        "cluster": backup.cluster().to_string(),
        "version": backup.state.version(),
        "hash": hash,
        "made": rfc3339(backup.metadata.created_at),
        "node": backup.metadata.node,
        "program": backup.metadata.binary_version,
        "bytes": backup.bytes,
        "resources": backup.state.len(),
        "kinds": kinds,
        "secretsKeys": backup.secrets_keys.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "secretsRead": backup.decrypt_error.is_none(),
    })
}

fn format_summary(file: &str, summary: &Value) -> String {
    let text = |name: &str| match &summary[name] {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let mut lines = vec![
        format!("{file} is a valid backup"),
        String::new(),
        format!("Cluster     {}", text("cluster")),
        format!("Version     {}", text("version")),
        format!(
            "Created     {} by node {}, Higuma {}",
            text("made"),
            text("node"),
            text("program")
        ),
        match &summary["hash"] {
            Value::Null => "Hash        unknown (requires the secrets key)".to_owned(),
            _ => format!("Hash        {}", text("hash")),
        },
        format!("Bytes       {}", text("bytes")),
        format!("Resources   {}", text("resources")),
    ];
    let kinds = summary["kinds"].as_object().into_iter().flatten();
    lines.extend(kinds.map(|(kind, count)| format!("  {kind:<24} {count}")));
    lines.push(format!("Secrets     {}", describe_secrets(summary)));
    lines.join("\n")
}

/// Describes how the secrets are stored and whether they could be decrypted.
fn describe_secrets(summary: &Value) -> String {
    let keys = summary["secretsKeys"].as_array().map_or(&[][..], Vec::as_slice);
    let keys: Vec<&str> = keys.iter().filter_map(Value::as_str).collect();
    match (keys.is_empty(), &summary["secretsRead"]) {
        (true, _) => "unencrypted; protect this file like a private key".to_owned(),
        (false, Value::Bool(true)) => format!("encrypted with {}: verified", format_keys(&keys)),
        (false, _) => format!(
            "encrypted with {}: not verified. Restoring requires --secrets-key-file",
            format_keys(&keys)
        ),
    }
}

/// Formats one or more key IDs, such as `secrets key 01…`.
pub(super) fn format_keys<K: ToString>(keys: impl IntoIterator<Item = K>) -> String {
    let keys: Vec<String> = keys.into_iter().map(|key| key.to_string()).collect();
    format!("secrets key{} {}", if keys.len() == 1 { "" } else { "s" }, keys.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_lists_resources_by_kind() {
        let summary = json!({
            "cluster": "ab", "version": 7, "hash": "cd", "made": "2026-01-31T00:00:00.000Z",
            "node": 2, "program": "0.1.0", "bytes": 1234, "resources": 3,
            "kinds": {"Mesh": 1, "Secret": 2}, "secretsKeys": [], "secretsRead": true,
        });
        let text = format_summary("b", &summary);
        for expected in [
            "b is a valid backup",
            "Cluster     ab",
            "2026-01-31T00:00:00.000Z by node 2, Higuma 0.1.0",
            "Resources   3",
            "  Mesh                     1",
            "  Secret                   2",
            "Secrets     unencrypted; protect this file like a private key",
        ] {
            assert!(text.lines().any(|line| line.ends_with(expected)), "{expected}: {text}");
        }
        let read = |read| describe_secrets(&json!({"secretsKeys": ["0a"], "secretsRead": read}));
        assert_eq!(read(true), "encrypted with secrets key 0a: verified");
        assert!(read(false).contains("not verified. Restoring requires"));
        assert!(start_instructions(3, vec![]).contains("only itself in --members"));
        assert!(start_instructions(1, vec![2, 3]).contains("nodes 2, 3 with empty ones"));
    }
}
