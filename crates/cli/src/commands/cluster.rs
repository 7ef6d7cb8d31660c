//! `higuma cluster`: cluster status and leadership transfer.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use super::{Session, force_new, members, secrets};
use crate::args::{ClusterCommand, StatusArgs, TransferArgs};
use crate::client::{Client, Request};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, note, print, table};

/// Polling interval for `--wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) async fn cluster(command: &ClusterCommand) -> Result<(), Failure> {
    match command {
        ClusterCommand::Status(StatusArgs { wait, output, connection }) => {
            let client = Session::open(connection).await?.client;
            match wait {
                Some(timeout) => {
                    print_status(&wait_until_healthy(&client, *timeout).await?, *output)
                }
                None => show(&client, *output).await,
            }
        }
        ClusterCommand::TransferLeader(args) => transfer_leader(args).await,
        ClusterCommand::Add(args) => members::add(args).await,
        ClusterCommand::Replace(args) => members::replace(args).await,
        ClusterCommand::Remove(args) => members::remove(args).await,
        ClusterCommand::RotateSecretsKey(args) => secrets::rotate(args).await,
        ClusterCommand::ForceNew(args) => force_new(args).await,
    }
}

/// Prints the status reported by each node.
pub(super) async fn show(client: &Client, format: Format) -> Result<(), Failure> {
    let cluster = client.send(&probed_status_request()).await?.body;
    print_status(&cluster, format)
}

/// Returns a request for the status that counts only the links that work now.
fn probed_status_request() -> Request {
    Request::get(&["_cluster"]).query("probe", "true").inspection()
}

fn print_status(cluster: &Value, format: Format) -> Result<(), Failure> {
    match format {
        Format::Table => print(status(cluster)),
        format => print(output::value(cluster, format)?),
    }
}

/// Waits until the cluster has a leader, all nodes reach each other and have applied all earlier
/// writes, and the newest cluster version that they support is enabled. Returns that status.
async fn wait_until_healthy(client: &Client, timeout: Duration) -> Result<Value, Failure> {
    let deadline = Instant::now() + timeout;
    let mut target = None;
    loop {
        let problem = match client.send(&probed_status_request()).await {
            Ok(response) => {
                let target = *target.get_or_insert_with(|| latest_version(&response.body));
                match unhealthy_reason(&response.body, target) {
                    None => return Ok(response.body),
                    Some(reason) => reason,
                }
            }
            Err(error) => Failure::from(error).message,
        };
        if Instant::now() >= deadline {
            let text = format!(
                "timed out after {} s waiting for a healthy cluster: {problem}",
                timeout.as_secs()
            );
            return Err(Failure::new(Exit::Unavailable, text));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the highest version on any node.
fn latest_version(cluster: &Value) -> u64 {
    let members = cluster["members"].as_array().into_iter().flatten();
    members.filter_map(|member| member["version"].as_u64()).max().unwrap_or_default()
}

/// Returns the reason why the cluster is not healthy at `version`, if any.
fn unhealthy_reason(cluster: &Value, version: u64) -> Option<String> {
    if cluster["leader"].is_null() {
        return Some("no leader".to_owned());
    }
    let member_problem = cluster["members"].as_array().into_iter().flatten().find_map(|member| {
        if let Some(problem) = member["problem"].as_str() {
            return Some(format!("node {}: {problem}", member["id"]));
        }
        match (member["version"].as_u64(), &member["error"]) {
            (Some(applied), _) if applied >= version => None,
            (Some(applied), _) => {
                Some(format!("node {} is at version {applied} of {version}", member["id"]))
            }
            (None, reason) => {
                Some(format!("node {}: {}", member["id"], reason.as_str().unwrap_or("no response")))
            }
        }
    });

    if member_problem.is_some() {
        return member_problem;
    }
    if cluster.get("failureTolerance").is_some_and(Value::is_null) {
        return Some("the leader has no quorum".to_owned());
    }

    // Enabling a version needs every node, so until then the loss of one blocks its features.
    let supported = common_cluster_version(cluster)?;
    let is_pending = cluster["clusterVersion"].as_u64()? < supported;
    is_pending.then(|| format!("cluster version {supported} is not enabled yet"))
}

/// Returns the newest cluster version that every node supports, if all of them report theirs.
fn common_cluster_version(cluster: &Value) -> Option<u64> {
    let members = cluster["members"].as_array()?;
    members.iter().map(|member| member["supports"]["newest"].as_u64()).min()?
}

async fn transfer_leader(args: &TransferArgs) -> Result<(), Failure> {
    let client = Session::open(&args.connection).await?.client;
    let Transfer { from, to } = request_transfer(&client, args.to).await?;
    if from == args.to && from.is_some() {
        // The server's view may have been stale, so leadership may have moved.
        return print(format!("node {to} is the leader"));
    }

    match from.filter(|from| *from != to) {
        Some(from) => print(format!("leadership transferred from node {from} to node {to}"))?,
        None => print(format!("leadership transferred to node {to}"))?,
    }
    note("next: run `higuma cluster status` to check replication");
    Ok(())
}

/// The leaders before and after a transfer.
#[derive(Debug, PartialEq, Eq)]
struct Transfer {
    from: Option<u64>,
    to: u64,
}

async fn request_transfer(client: &Client, target: Option<u64>) -> Result<Transfer, Failure> {
    let body = match target {
        Some(target) => json!({"to": target}),
        None => json!({}),
    };
    let request = Request::post(&["_cluster", "leader"], body);
    let response = members::send_change(client, &request).await?;
    let from = response.body["before"].as_u64();
    match response.body["leader"].as_u64() {
        Some(to) => Ok(Transfer { from, to }),
        None => Err(Failure::error("the response names no leader")),
    }
}

/// Formats the cluster summary and one row per node.
fn status(cluster: &Value) -> String {
    let members = cluster.get("members").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    let rows: Vec<_> = members.iter().map(row).collect();
    let mut header = vec![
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
        "RTT",
        "SYNC",
    ];
    if rows.iter().any(|row| row.len() > header.len()) {
        header.push("ERROR");
    }
    let leader = match cluster.get("leader") {
        Some(Value::Number(id)) => format!("node {id}"),
        _ => "none (writes are unavailable until quorum is restored)".to_owned(),
    };
    let diverged = cluster.get("diverged").and_then(Value::as_array).into_iter().flatten();
    let alarms: String = diverged
        .map(|divergence| {
            let (version, members) =
                (field_text(divergence, "version"), field_text(divergence, "members"));
            format!(
                "\n\nALARM: nodes {members} have diverged at version {version}. Stop the node \
                 whose hash differs from\n\
                 the majority, preserve its data directory, and report a bug."
            )
        })
        .collect();
    format!(
        "Cluster: {}   Leader: {leader}   Term: {}   Version: {}   Epoch: {}   Cluster version: \
         {}{}{}\n{}\n{}{alarms}",
        field_text(cluster, "clusterId"),
        field_text(cluster, "term"),
        field_text(cluster, "version"),
        field_text(cluster, "epoch"),
        field_text(cluster, "clusterVersion"),
        fault_tolerance(cluster),
        upgrade_status(cluster, members).unwrap_or_default(),
        secrets::status_line(cluster),
        table(&header, &rows)
    )
}

/// Formats the line that says how many failures the cluster tolerates. Older servers do not report it.
fn fault_tolerance(cluster: &Value) -> String {
    let Some(tolerance) = cluster.get("failureTolerance") else {
        return String::new();
    };
    match tolerance.as_u64() {
        None => "\nHealth: no quorum of healthy voters, so writes can fail".to_owned(),
        Some(1) => "\nHealth: tolerates 1 failure".to_owned(),
        Some(failures) => format!("\nHealth: tolerates {failures} failures"),
    }
}

/// Describes an upgrade in progress, including the nodes it is waiting for.
fn upgrade_status(cluster: &Value, members: &[Value]) -> Option<String> {
    let current = cluster.get("clusterVersion")?.as_u64()?;
    let newest = |member: &Value| member.pointer("/supports/newest").and_then(Value::as_u64);
    let next = members.iter().filter_map(newest).max().filter(|newest| *newest > current)?;
    let is_pending = |member: &&Value| newest(member).is_none_or(|newest| newest < next);
    let pending: Vec<String> =
        members.iter().filter(is_pending).map(|m| field_text(m, "id")).collect();
    Some(match &pending[..] {
        [] => format!(
            "\nUpgrade: all nodes support cluster version {next}; it will be enabled shortly"
        ),
        pending => format!(
            "\nUpgrade: cluster version {next} is waiting for these nodes to be upgraded \
             and reachable: {}",
            pending.join(", ")
        ),
    })
}

fn row(member: &Value) -> Vec<String> {
    let mut row: Vec<String> = ["id", "address", "role", "term", "version", "lag", "resources"]
        .map(|name| field_text(member, name))
        .to_vec();
    // A prefix is enough for visual comparison. `-o json` shows the full hash.
    row.push(field_text(member, "hash").chars().take(12).collect());
    row.push(match member.pointer("/snapshot/bytes").and_then(Value::as_u64) {
        Some(bytes) => {
            format!("{} ({})", field_text(&member["snapshot"], "version"), format_size(bytes))
        }
        None => "-".to_owned(),
    });
    let low = member.pointer("/disk/low").and_then(Value::as_bool).unwrap_or_default();
    row.push(match member.pointer("/disk/free").and_then(Value::as_u64) {
        Some(free) if low => format!("{} LOW", format_size(free)),
        Some(free) => format_size(free),
        None => "-".to_owned(),
    });
    for field in ["roundTripMs", "syncMs"] {
        row.push(match member[field].as_f64() {
            Some(milliseconds) => format!("{milliseconds} ms"),
            None => "-".to_owned(),
        });
    }
    if let Some(reason) = member["error"].as_str().or_else(|| member["problem"].as_str()) {
        row.push(reason.to_owned());
    }
    row
}

fn field_text(value: &Value, name: &str) -> String {
    match value.get(name) {
        None | Some(Value::Null) => "-".to_owned(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    }
}

/// Formats a size in the largest unit that gives at least 10: `812 B`, `29 MiB`.
fn format_size(bytes: u64) -> String {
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
    use crate::client::tests::{Action, FakeServer, client};

    #[tokio::test]
    async fn transfer_without_target_is_not_repeated() {
        for lost_response in [Action::Hangup, Action::Respond("502 Bad Gateway", "")] {
            let server = FakeServer::serve(vec![lost_response]);

            let failure = request_transfer(&client(&[server.addr]), None).await.unwrap_err();
            assert_eq!(failure.exit, Exit::OutcomeUnknown, "{}", failure.message);
            assert!(failure.message.contains("before you run"), "{}", failure.message);
            assert_eq!(server.requests(), ["POST /_cluster/leader"]);
        }
    }

    #[test]
    fn healthy_requires_leader_and_caught_up_nodes() {
        let node = |id: u64, version: u64| json!({"id": id, "version": version, "error": null});
        let down = json!({"id": 3, "role": "unreachable", "error": "refused"});
        let cluster =
            |leader: Value, members: &[Value]| json!({"leader": leader, "members": members});
        for (leader, members, expected) in [
            (json!(1), [node(1, 9), node(2, 7), node(3, 8)], None),
            (json!(1), [node(1, 9), node(2, 6), node(3, 8)], Some("node 2 is at version 6 of 7")),
            (json!(1), [node(1, 9), node(2, 7), down], Some("node 3: refused")),
            (json!(null), [node(1, 9), node(2, 9), node(3, 9)], Some("no leader")),
        ] {
            assert_eq!(unhealthy_reason(&cluster(leader, &members), 7).as_deref(), expected);
        }
    }

    #[test]
    fn reachable_members_are_unhealthy_if_leader_says_so() {
        let member = json!({"id": 2, "version": 7, "problem": "it cannot reach node 3"});
        let cluster = json!({"leader": 1, "failureTolerance": 0, "members": [member]});
        assert_eq!(unhealthy_reason(&cluster, 7).unwrap(), "node 2: it cannot reach node 3");
        assert!(status(&cluster).contains("Health: tolerates 0 failures"));

        let cluster = json!({"leader": 1, "failureTolerance": null});
        assert_eq!(unhealthy_reason(&cluster, 7).unwrap(), "the leader has no quorum");
        assert!(status(&cluster).contains("Health: no quorum"));
    }

    #[test]
    fn cluster_is_unhealthy_until_common_version_is_enabled() {
        let member = |newest: u64| json!({"version": 7, "supports": {"newest": newest}});
        let mut cluster = json!({"leader": 1, "members": [member(14), member(13)]});

        cluster["clusterVersion"] = json!(2);
        assert_eq!(unhealthy_reason(&cluster, 7).unwrap(), "cluster version 13 is not enabled yet");

        cluster["clusterVersion"] = json!(13);
        assert_eq!(unhealthy_reason(&cluster, 7), None);
    }

    #[test]
    fn status_shows_leader_and_unreachable_nodes() {
        let cluster = json!({
            "clusterId": "ab", "node": 1, "leader": 2, "term": 5, "version": 12, "epoch": "cd",
            "clusterVersion": 2,
            "members": [
                {"id": 1, "address": "a:1", "role": "unreachable", "error": "connection refused"},
                {"id": 2, "address": "b:1", "role": "leader", "term": 5, "version": 12, "lag": 0,
                 "resources": 3, "hash": "0123456789abcdef", "snapshot": {"version": 9, "bytes": 812},
                 "disk": {"free": 31_u64 << 30, "low": false}, "syncMs": 1.5,
                 "supports": {"oldest": 2, "newest": 2}, "error": null},
            ],
            "diverged": [],
        });
        assert_eq!(
            status(&cluster),
            "Cluster: ab   Leader: node 2   Term: 5   Version: 12   Epoch: cd   Cluster version: \
             2\n\nNODE   ADDRESS   ROLE          TERM   VERSION   LAG   RESOURCES   \
             HASH           SNAPSHOT    DISK     RTT   SYNC     ERROR\n1      a:1       unreachable   -      \
             -         -     -           -              -           -        -     -        connection refused\n\
             2      b:1       leader        5      12        0     3           0123456789ab   9 \
             (812 B)   31 GiB   -     1.5 ms"
        );
        let text = status(&json!({"leader": null}));
        assert!(text.contains("Leader: none (writes are unavailable"), "{text}");
        let text = status(&json!({"diverged": [{"version": 7, "members": [1, 3]}]}));
        assert!(text.contains("ALARM: nodes [1,3] have diverged at version 7"), "{text}");
    }

    #[test]
    fn upgrade_status_lists_pending_nodes() {
        let upgrade = |current: u64, newest: &[Option<u64>]| {
            let member = |(id, newest): (u64, &Option<u64>)| match newest {
                Some(newest) => json!({"id": id, "supports": {"oldest": 2, "newest": newest}}),
                None => json!({"id": id, "role": "unreachable"}),
            };
            let members: Vec<Value> = (1..).zip(newest).map(member).collect();
            upgrade_status(&json!({"clusterVersion": current}), &members)
        };
        assert_eq!(upgrade(2, &[Some(2), Some(2), None]), None);
        assert_eq!(upgrade(3, &[Some(3), Some(3), Some(3)]), None);
        let pending = upgrade(2, &[Some(2), Some(3), None]).unwrap();
        assert!(
            pending.ends_with(
                "version 3 is waiting for these nodes to be upgraded and reachable: 1, 3"
            )
        );
        let ready = upgrade(2, &[Some(3), Some(3), Some(3)]).unwrap();
        assert!(ready.contains("all nodes support cluster version 3"), "{ready}");
    }

    #[test]
    fn formats_sizes() {
        for (bytes, expected) in
            [(0, "0 B"), (10_239, "10239 B"), (10_240, "10 KiB"), (29 << 20, "29 MiB")]
        {
            assert_eq!(format_size(bytes), expected);
        }
    }
}
