//! `higuma cluster`: who the nodes are, and who leads.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use super::{Session, force_new, members, secrets};
use crate::args::{ClusterCommand, StatusArgs, TransferArgs};
use crate::client::{Client, Request};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, note, print, table};

/// Between two looks at a cluster that is waited for.
const LOOK_EVERY: Duration = Duration::from_millis(200);

pub(crate) async fn cluster(command: &ClusterCommand) -> Result<(), Failure> {
    match command {
        ClusterCommand::Status(StatusArgs { wait, output, connection }) => {
            let client = Session::open(connection)?.client;
            if let Some(limit) = wait {
                whole(&client, *limit).await?;
            }
            show(&client, *output).await
        }
        ClusterCommand::TransferLeader(args) => transfer_leader(args).await,
        ClusterCommand::Add(args) => members::add(args).await,
        ClusterCommand::Replace(args) => members::replace(args).await,
        ClusterCommand::Remove(args) => members::remove(args).await,
        ClusterCommand::RotateSecretsKey(args) => secrets::rotate(args).await,
        ClusterCommand::ForceNew(args) => force_new(args).await,
    }
}

/// Shows every node as it says it is.
pub(super) async fn show(client: &Client, format: Format) -> Result<(), Failure> {
    let cluster = client.send(&Request::get(&["_cluster"])).await?.body;
    match format {
        Format::Table => print(status(&cluster)),
        format => print(output::value(&cluster, format)?),
    }
}

/// Waits until a leader is there, and every node with what was written before.
async fn whole(client: &Client, limit: Duration) -> Result<(), Failure> {
    let end = Instant::now() + limit;
    let mut from = None;
    loop {
        let lacks = match client.send(&Request::get(&["_cluster"])).await {
            Ok(answer) => {
                let from = *from.get_or_insert_with(|| newest(&answer.body));
                match missing(&answer.body, from) {
                    None => return Ok(()),
                    Some(why) => why,
                }
            }
            Err(error) => Failure::from(error).message,
        };
        if Instant::now() >= end {
            let text = format!("the cluster is not whole after {} s: {lacks}", limit.as_secs());
            return Err(Failure::new(Exit::Unavailable, text));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// The newest version that any node has.
fn newest(cluster: &Value) -> u64 {
    let members = cluster["members"].as_array().into_iter().flatten();
    members.filter_map(|member| member["version"].as_u64()).max().unwrap_or_default()
}

/// What keeps a cluster from being whole at a version.
fn missing(cluster: &Value, version: u64) -> Option<String> {
    if cluster["leader"].is_null() {
        return Some("nobody leads".to_owned());
    }
    cluster["members"].as_array().into_iter().flatten().find_map(|member| {
        match (member["version"].as_u64(), &member["error"]) {
            (Some(has), _) if has >= version => None,
            (Some(has), _) => {
                Some(format!("node {} is at version {has} of {version}", member["id"]))
            }
            (None, why) => {
                Some(format!("node {}: {}", member["id"], why.as_str().unwrap_or("no answer")))
            }
        }
    })
}

async fn transfer_leader(args: &TransferArgs) -> Result<(), Failure> {
    let client = Session::open(&args.connection)?.client;
    let before = client.send(&Request::get(&["_cluster"])).await?.body["leader"].clone();
    let body = args.to.map_or_else(|| json!({}), |to| json!({"to": to}));
    let after = client.send(&Request::post(&["_cluster", "leader"], body)).await?.body;
    match after["leader"] == before {
        true => print(format!("node {before} led already")),
        false => {
            print(format!("node {} leads; before it, node {before} did", after["leader"]))?;
            note("next: `higuma cluster status` shows how far each node is");
            Ok(())
        }
    }
}

/// Who leads, and a line for each node.
fn status(cluster: &Value) -> String {
    let members = cluster.get("members").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    let rows: Vec<_> = members.iter().map(row).collect();
    let mut heading = vec![
        "NODE",
        "ADDRESS",
        "ROLE",
        "TERM",
        "VERSION",
        "LAG",
        "RESOURCES",
        "HASH",
        "SNAPSHOT",
        "DISK",
    ];
    if rows.iter().any(|row| row.len() > heading.len()) {
        heading.push("ERROR");
    }
    let leader = match cluster.get("leader") {
        Some(Value::Number(id)) => format!("node {id}"),
        _ => "none: no write can be done until a majority of the nodes is back".to_owned(),
    };
    let diverged = cluster.get("diverged").and_then(Value::as_array).into_iter().flatten();
    let alarms: String = diverged
        .map(|at| {
            let (version, members) = (shown(at, "version"), shown(at, "members"));
            format!(
                "\n\nALARM: nodes {members} are all at version {version} and do not hold the same. \
                 Stop the one whose hash\nis another than that of the majority, keep its folder, \
                 and report it."
            )
        })
        .collect();
    format!(
        "Cluster: {}   Leader: {leader}   Term: {}   Version: {}   Epoch: {}   \
         Cluster version: {}{}\n{}\n{}{alarms}",
        shown(cluster, "clusterId"),
        shown(cluster, "term"),
        shown(cluster, "version"),
        shown(cluster, "epoch"),
        shown(cluster, "clusterVersion"),
        upgrade(cluster, members).unwrap_or_default(),
        secrets::shown(cluster),
        table(&heading, &rows)
    )
}

/// Which nodes an upgrade waits for, while one is under way.
fn upgrade(cluster: &Value, members: &[Value]) -> Option<String> {
    let now = cluster.get("clusterVersion")?.as_u64()?;
    let newest = |member: &Value| member.pointer("/supports/newest").and_then(Value::as_u64);
    let next = members.iter().filter_map(newest).max().filter(|newest| *newest > now)?;
    let waits = |member: &&Value| newest(member).is_none_or(|newest| newest < next);
    let left: Vec<String> = members.iter().filter(waits).map(|m| shown(m, "id")).collect();
    Some(match &left[..] {
        [] => format!("\nUpgrade: all nodes support cluster version {next}, it rises in a moment"),
        left => format!(
            "\nUpgrade: cluster version {next} comes once these nodes are upgraded and answer: {}",
            left.join(", ")
        ),
    })
}

fn row(member: &Value) -> Vec<String> {
    let mut row: Vec<String> = ["id", "address", "role", "term", "version", "lag", "resources"]
        .map(|name| shown(member, name))
        .to_vec();
    // Enough to be told from another at a glance; `-o json` has all of it.
    row.push(shown(member, "hash").chars().take(12).collect());
    row.push(match member.pointer("/snapshot/bytes").and_then(Value::as_u64) {
        Some(bytes) => format!("{} ({})", shown(&member["snapshot"], "version"), size(bytes)),
        None => "-".to_owned(),
    });
    let low = member.pointer("/disk/low").and_then(Value::as_bool).unwrap_or_default();
    row.push(match member.pointer("/disk/free").and_then(Value::as_u64) {
        Some(free) if low => format!("{} LOW", size(free)),
        Some(free) => size(free),
        None => "-".to_owned(),
    });
    if let Some(why) = member.get("error").and_then(Value::as_str) {
        row.push(why.to_owned());
    }
    row
}

fn shown(value: &Value, name: &str) -> String {
    match value.get(name) {
        None | Some(Value::Null) => "-".to_owned(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    }
}

/// In the largest unit of which there are ten: `812 B`, `29 MiB`.
fn size(bytes: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let (mut size, mut unit) = (bytes, 0);
    while size >= 10 << 10 && unit + 1 < units.len() {
        (size, unit) = (size >> 10, unit + 1);
    }
    format!("{size} {}", units[unit])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_whole_when_all_have_what_was_there() {
        let node = |id: u64, version: u64| json!({"id": id, "version": version, "error": null});
        let gone = json!({"id": 3, "role": "unreachable", "error": "refused"});
        let cluster =
            |leader: Value, members: &[Value]| json!({"leader": leader, "members": members});
        for (leader, members, expected) in [
            (json!(1), [node(1, 9), node(2, 7), node(3, 8)], None),
            (json!(1), [node(1, 9), node(2, 6), node(3, 8)], Some("node 2 is at version 6 of 7")),
            (json!(1), [node(1, 9), node(2, 7), gone], Some("node 3: refused")),
            (json!(null), [node(1, 9), node(2, 9), node(3, 9)], Some("nobody leads")),
        ] {
            assert_eq!(missing(&cluster(leader, &members), 7).as_deref(), expected);
        }
    }

    #[test]
    fn a_cluster_is_shown_with_who_leads_and_who_is_gone() {
        let cluster = json!({
            "clusterId": "ab", "node": 1, "leader": 2, "term": 5, "version": 12, "epoch": "cd",
            "clusterVersion": 2,
            "members": [
                {"id": 1, "address": "a:1", "role": "unreachable", "error": "connection refused"},
                {"id": 2, "address": "b:1", "role": "leader", "term": 5, "version": 12, "lag": 0,
                 "resources": 3, "hash": "0123456789abcdef", "snapshot": {"version": 9, "bytes": 812},
                 "disk": {"free": 31_u64 << 30, "low": false},
                 "supports": {"oldest": 2, "newest": 2}, "error": null},
            ],
            "diverged": [],
        });
        assert_eq!(
            status(&cluster),
            "Cluster: ab   Leader: node 2   Term: 5   Version: 12   Epoch: cd   \
             Cluster version: 2\n\n\
             NODE   ADDRESS   ROLE          TERM   VERSION   LAG   RESOURCES   HASH           \
             SNAPSHOT    DISK     ERROR\n\
             1      a:1       unreachable   -      -         -     -           -              \
             -           -        connection refused\n\
             2      b:1       leader        5      12        0     3           0123456789ab   \
             9 (812 B)   31 GiB"
        );
        let text = status(&json!({"leader": null}));
        assert!(text.contains("Leader: none: no write can be done"), "{text}");
        let text = status(&json!({"diverged": [{"version": 7, "members": [1, 3]}]}));
        assert!(text.contains("ALARM: nodes [1,3] are all at version 7"), "{text}");
    }

    #[test]
    fn an_upgrade_under_way_names_the_nodes_that_it_waits_for() {
        let upgrade = |now: u64, newest: &[Option<u64>]| {
            let member = |(id, newest): (u64, &Option<u64>)| match newest {
                Some(newest) => json!({"id": id, "supports": {"oldest": 2, "newest": newest}}),
                None => json!({"id": id, "role": "unreachable"}),
            };
            let members: Vec<Value> = (1..).zip(newest).map(member).collect();
            upgrade(&json!({"clusterVersion": now}), &members)
        };
        assert_eq!(upgrade(2, &[Some(2), Some(2), None]), None);
        assert_eq!(upgrade(3, &[Some(3), Some(3), Some(3)]), None);
        let waits = upgrade(2, &[Some(2), Some(3), None]).unwrap();
        assert!(waits.ends_with("version 3 comes once these nodes are upgraded and answer: 1, 3"));
        let soon = upgrade(2, &[Some(3), Some(3), Some(3)]).unwrap();
        assert!(soon.contains("all nodes support cluster version 3"), "{soon}");
    }

    #[test]
    fn sizes_are_in_the_largest_unit_that_says_enough() {
        for (bytes, expected) in
            [(0, "0 B"), (10_239, "10239 B"), (10_240, "10 KiB"), (29 << 20, "29 MiB")]
        {
            assert_eq!(size(bytes), expected);
        }
    }
}
