//! `higuma cluster add`, `replace` and `remove`. A new node joins as a learner and is promoted once
//! it has caught up. The leader performs each step. Steps are safe to repeat, because node IDs are
//! never reused.

use std::time::Duration;

use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::Session;
use crate::args::{AddArgs, RemoveArgs, ReplaceArgs};
use crate::client::{ApiResponse, CallError, Client, Request};
use crate::failure::{Exit, Failure};
use crate::output::{note, print};

/// Maximum lag, in log entries, at which promotion is requested. The leader's limit is 1,000.
const MAX_PROMOTION_LAG: u64 = 500;

/// Interval between checks of the learner's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Minimum interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Time for which a step is retried while it fails for a transient reason, such as an election or
/// another membership change.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends one step of a change to the cluster, and retries it after a transient error.
pub(super) async fn send_change(
    client: &Client,
    request: &Request,
) -> Result<ApiResponse, CallError> {
    client.send_slow(request, RETRY_TIMEOUT).await
}

pub(super) async fn add(args: &AddArgs) -> Result<(), Failure> {
    let client = Session::open(&args.connection).await?.client;
    let before = voters(&fetch_status(&client).await?);
    let node = NewNode { id: args.id, address: &args.address, replaces: None };
    let change = node.join(&client, args.timeout).await?;
    print(with_quorum(&format!("node {} is now a voter", args.id), &change))?;
    if let [only] = before[..] {
        note(format!(
            "next: start node {only} with --join instead of --members from now on. With a \
             single-node --members list and an empty data directory, it would bootstrap a \
             separate cluster"
        ));
    }
    print_addition_hint(args.id);
    Ok(())
}

pub(super) async fn replace(args: &ReplaceArgs) -> Result<(), Failure> {
    let client = Session::open(&args.connection).await?.client;
    let ReplaceArgs { old, with, .. } = *args;
    let before = fetch_status(&client).await?;
    if member(&before, old).is_none() && member(&before, with).is_none() {
        return Err(Failure::error(format!(
            "node {old} is not a member; run `higuma cluster status` to list the members"
        )));
    }
    let node = NewNode { id: with, address: &args.address, replaces: Some(old) };
    let change = node.join(&client, args.timeout).await?;
    let message = match member(&before, old) {
        Some(_) => format!("node {with} replaced node {old} as a voter"),
        None => format!("node {with} is already a voter, and node {old} is no longer a member"),
    };
    print(with_quorum(&message, &change))?;
    print_removal_hint(old);
    print_addition_hint(with);
    Ok(())
}

pub(super) async fn remove(args: &RemoveArgs) -> Result<(), Failure> {
    let client = Session::open(&args.connection).await?.client;
    let change = remove_member(&client, args.id).await?;
    print(with_quorum(&format!("node {} removed", args.id), &change))?;
    print_removal_hint(args.id);
    Ok(())
}

/// Removes a member, and returns a response that lists the remaining voters if they are known.
async fn remove_member(client: &Client, id: u64) -> Result<Value, Failure> {
    let was_member = member(&fetch_status(client).await?, id).is_some();

    let request = Request::new(Method::DELETE, &["_cluster", "members", &id.to_string()]);
    let error = match send_change(client, &request.repeatable()).await {
        Ok(response) => return Ok(response.body),
        Err(error) => error,
    };

    // An earlier attempt may have removed the node. Only the leader's rejection proves that,
    // because a member's status may be stale.
    let prefix = format!("node {id} is not a member; members are ");
    if was_member
        && let CallError::RetryRejected { rejection, .. } = &error
        && let Some(remaining) = rejection.detail.strip_prefix(&prefix)
    {
        return Ok(match client.fetch::<Value>(&Request::get(&["_cluster"])).await {
            Ok(cluster) if member_ids(&cluster) == remaining => json!({"voters": voters(&cluster)}),
            _ => json!({}),
        });
    }
    Err(error.into())
}

/// A node that is joining the cluster.
struct NewNode<'a> {
    id: u64,
    address: &'a str,
    replaces: Option<u64>,
}

impl NewNode<'_> {
    /// Makes the node a voter, and returns the response to its promotion.
    async fn join(&self, client: &Client, timeout: Duration) -> Result<Value, Failure> {
        let has_joined = self.has_joined(&fetch_status(client).await?);

        // This validates the arguments even if nothing is left to do.
        self.add_learner(client).await?;
        if !has_joined {
            print(format!("node {} at {} added as a learner", self.id, self.address))?;
            self.catch_up(client, timeout).await?;
        }

        let body = json!({"replaces": self.replaces});
        let id = self.id.to_string();
        let request = Request::post(&["_cluster", "members", &id, "vote"], body).repeatable();
        let error = match send_change(client, &request).await {
            Ok(response) => return Ok(response.body),
            Err(error) => error,
        };

        // Another operator may have promoted or removed the node.
        let mut failure = Failure::from(error);
        if let Ok(cluster) = client.fetch::<Value>(&Request::get(&["_cluster"])).await
            && member(&cluster, self.id).is_some_and(|node| node["votes"] == false)
        {
            failure.message = format!("{}\n{}", failure.message, self.resume_hint(&cluster));
        }
        Err(failure)
    }

    async fn add_learner(&self, client: &Client) -> Result<ApiResponse, CallError> {
        let body = json!({"id": self.id, "address": self.address, "replaces": self.replaces});
        let request = Request::post(&["_cluster", "members"], body).repeatable();
        send_change(client, &request).await
    }

    /// Returns whether an earlier run already completed the change.
    fn has_joined(&self, cluster: &Value) -> bool {
        let replaced = self.replaces.is_none_or(|old| member(cluster, old).is_none());
        let is_voter = |node: &Value| node["votes"] == true && node["address"] == self.address;
        replaced && member(cluster, self.id).is_some_and(is_voter)
    }

    async fn catch_up(&self, client: &Client, timeout: Duration) -> Result<(), Failure> {
        let (started, mut last_report) = (Instant::now(), None);
        let mut initial_version = None;
        loop {
            let cluster = poll_status(client, timeout.saturating_sub(started.elapsed())).await?;
            let version = cluster["version"].as_u64().unwrap_or_default();
            let version = *initial_version.get_or_insert(version);
            let learner = member(&cluster, self.id);

            // The status may be stale, but the leader refuses to add a removed node again.
            if learner.is_none()
                && let Err(CallError::Rejected(_) | CallError::RetryRejected { .. }) =
                    self.add_learner(client).await
            {
                let message = format!("node {} was removed before it had caught up", self.id);
                return Err(Failure::error(message));
            }

            let lag = learner.and_then(|member| member["lag"].as_u64());
            // A snapshot of a few large entries can take long, although the lag is small.
            let is_replicating = learner.is_some_and(|member| {
                member["problem"].is_null() && member["version"].as_u64() >= Some(version)
            });
            if is_replicating && lag.is_some_and(|lag| lag <= MAX_PROMOTION_LAG) {
                return Ok(());
            }
            let progress = match (lag, learner.and_then(|member| member["error"].as_str())) {
                (Some(lag), _) => match learner.and_then(|member| member["problem"].as_str()) {
                    Some(problem) => format!("node {} is {lag} entries behind: {problem}", self.id),
                    None => format!("node {} is {lag} entries behind", self.id),
                },
                (None, Some(reason)) => {
                    format!("node {} is not responding yet ({reason})", self.id)
                }
                (None, None) => format!("node {} is not a member yet", self.id),
            };
            if started.elapsed() >= timeout {
                let reason = format!("node did not catch up within {timeout:.0?}: {progress}");
                return Err(Failure::new(
                    Exit::Unavailable,
                    format!("{reason}\n{}", self.resume_hint(&cluster)),
                ));
            }
            if last_report
                .is_none_or(|last_report: Instant| last_report.elapsed() >= PROGRESS_INTERVAL)
            {
                note(progress);
                last_report = Some(Instant::now());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns instructions for resuming or canceling an incomplete join.
    fn resume_hint(&self, cluster: &Value) -> String {
        if self.replaces.is_some_and(|old| member(cluster, old).is_none()) {
            let id = self.id;
            return format!(
                "Node {id} remains a learner. Run `higuma cluster remove {id}` to cancel."
            );
        }
        format!(
            "Node {} remains a learner. Run the command again to resume, or `higuma cluster \
             remove {}` to cancel.",
            self.id, self.id
        )
    }
}

/// Fetches the status before or after a step of a change, and retries like that step.
async fn fetch_status(client: &Client) -> Result<Value, Failure> {
    let request = Request::get(&["_cluster"]);
    Ok(client.send_when_available(&request, RETRY_TIMEOUT).await?.body)
}

/// Fetches the status while a node catches up, for which `remaining` time is left.
async fn poll_status(client: &Client, remaining: Duration) -> Result<Value, Failure> {
    let request = Request::get(&["_cluster"]);
    match client.send_when_available(&request, remaining.min(RETRY_TIMEOUT)).await {
        Ok(response) => Ok(response.body),
        Err(error) => {
            let mut failure = Failure::from(error);
            failure
                .message
                .push_str("\nThe change is incomplete. Run the command again to resume.");
            Err(failure)
        }
    }
}

fn members(cluster: &Value) -> impl Iterator<Item = &Value> {
    cluster["members"].as_array().into_iter().flatten()
}

fn member(cluster: &Value, id: u64) -> Option<&Value> {
    members(cluster).find(|member| member["id"] == id)
}

/// Lists the members' IDs as the leader's errors do: `1, 2, 3`.
fn member_ids(cluster: &Value) -> String {
    let ids: Vec<String> = members(cluster).map(|member| member["id"].to_string()).collect();
    ids.join(", ")
}

fn voters(cluster: &Value) -> Vec<u64> {
    let voters = members(cluster).filter(|member| member["votes"] == true);
    voters.filter_map(|member| member["id"].as_u64()).collect()
}

/// Appends the quorum after a change to `message`. It comes from the leader's response, because
/// a member's status may be stale or include other changes.
fn with_quorum(message: &str, change: &Value) -> String {
    match change["voters"].as_array() {
        Some(voters) => format!("{message}: {}", describe_quorum(voters.len())),
        None => message.to_owned(),
    }
}

/// Describes the quorum size and fault tolerance of a cluster.
fn describe_quorum(voters: usize) -> String {
    let even_hint = match voters % 2 {
        0 => format!(
            ". This tolerates no more failures than a cluster of {}; add or remove a node",
            voters - voters.min(1)
        ),
        _ => String::new(),
    };
    match voters {
        1 => "1 voter, no fault tolerance".to_owned(),
        _ => {
            format!("{voters} voters, quorum is {}{even_hint}", voters / 2 + 1)
        }
    }
}

fn print_removal_hint(id: u64) {
    note(format!(
        "next: node {id} exits automatically if it is still running. Disable its service \
         and delete its data directory. Its ID cannot be reused"
    ));
    note(format!(
        "next: unless another node now has its address, remove node {id} from HIGUMA_SERVER, your \
         contexts and each zone's --global. Until then, they trust its certificate"
    ));
}

fn print_addition_hint(id: u64) {
    note(format!(
        "next: add node {id} to HIGUMA_SERVER, your contexts and each zone's --global. The \
         other nodes' --members can stay unchanged"
    ));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::tests::{Action, FakeServer, client};

    const THREE_MEMBERS: Action = Action::Respond(
        "200 OK",
        r#"{"members": [{"id": 1, "votes": true}, {"id": 2, "votes": true}, {"id": 3, "votes": true}]}"#,
    );
    const TWO_MEMBERS: Action = Action::Respond(
        "200 OK",
        r#"{"members": [{"id": 1, "votes": true}, {"id": 2, "votes": true}]}"#,
    );
    const NOT_A_MEMBER: Action = Action::Respond(
        "409 Conflict",
        r#"{"type": "/std-errors", "detail": "node 3 is not a member; members are 1, 2"}"#,
    );

    #[tokio::test]
    async fn removal_succeeds_although_its_response_was_lost() {
        let script = vec![THREE_MEMBERS, Action::Hangup, NOT_A_MEMBER, TWO_MEMBERS];
        let server = FakeServer::serve(script);

        let change = remove_member(&client(&[server.addr]), 3).await.unwrap();
        assert_eq!(change, json!({"voters": [1, 2]}));
    }

    #[tokio::test]
    async fn removal_of_unknown_node_fails_although_a_response_was_lost() {
        let script = vec![TWO_MEMBERS, Action::Hangup, NOT_A_MEMBER, TWO_MEMBERS];
        let server = FakeServer::serve(script);

        let failure = remove_member(&client(&[server.addr]), 3).await.unwrap_err();
        assert!(failure.message.contains("node 3 is not a member"), "{}", failure.message);
    }

    #[tokio::test]
    async fn refused_removal_fails_although_stale_server_lacks_the_node() {
        const WOULD_LOSE_QUORUM: Action = Action::Respond(
            "409 Conflict",
            r#"{"type": "/std-errors", "detail": "the cluster would lose quorum"}"#,
        );
        let script = vec![THREE_MEMBERS, Action::Hangup, WOULD_LOSE_QUORUM, TWO_MEMBERS];
        let server = FakeServer::serve(script);

        let failure = remove_member(&client(&[server.addr]), 3).await.unwrap_err();
        assert!(failure.message.contains("would lose quorum"), "{}", failure.message);
    }

    #[tokio::test]
    async fn removal_does_not_report_voters_of_stale_server() {
        let script = vec![THREE_MEMBERS, Action::Hangup, NOT_A_MEMBER, THREE_MEMBERS];
        let server = FakeServer::serve(script);

        let change = remove_member(&client(&[server.addr]), 3).await.unwrap();
        assert_eq!(change, json!({}));
    }

    #[test]
    fn describes_quorum() {
        let change = json!({"voters": [2, 3, 4]});
        assert_eq!(with_quorum("done", &change), "done: 3 voters, quorum is 2");
        assert_eq!(with_quorum("done", &json!({})), "done");
        assert_eq!(describe_quorum(1), "1 voter, no fault tolerance");
        assert_eq!(describe_quorum(3), "3 voters, quorum is 2");
        assert_eq!(
            describe_quorum(4),
            "4 voters, quorum is 3. This tolerates no more failures than a cluster of 3; \
             add or remove a node"
        );
    }
}
