//! The final phase: completes pending changes and waits for all members to catch up.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use tokio_util::sync::CancellationToken;

use super::operator::{Operator, SharedHosts, lock};
use super::{Call, Member, NodeId, Response};
use crate::client::{self, Client};
use crate::history::Outcome;
use crate::workload::{Context, globals, recovery, register};

/// Time allowed to complete pending changes.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(45);
/// Time allowed for removed nodes to exit. They check for removal once per second.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

pub(super) async fn finish(context: &Context, hosts: SharedHosts) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut operator = Operator::resume(context, hosts.clone());
    let never = CancellationToken::new();
    while !operator.settle(&never).await? && started.elapsed() < SETTLE_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let started = Instant::now();
    while operator.has_pending_exits().await? && started.elapsed() < EXIT_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let leaving = lock(&hosts).leaving();
    for (host, id) in &leaving {
        record_exit(context, host, *id, None)?;
    }
    let voters = lock(&hosts).voters();
    // The fate of every removed node is now recorded.
    stop_non_voters(context, &voters).await?;
    let members: Vec<String> = voters.into_iter().map(|(host, _)| host).collect();
    recovery::wait_for_nodes(context, register::MESH, &members).await?;
    recovery::wait_until(context, "all members at the same version", || async {
        for node in &members {
            let reported = fetch_members(context, node).await?;
            if reported
                .iter()
                .any(|entry| entry.version.is_none() || entry.version != reported[0].version)
            {
                return Err(format!("{node} reports {reported:?}"));
            }
        }
        Ok(())
    })
    .await?;
    for node in &members {
        let pending = context.recorder.begin("harness", node, Call::Members.class(), Call::Members);
        let outcome = match fetch_members(context, node).await {
            Ok(members) => Outcome::Done { response: Response::Members { members } },
            Err(reason) => Outcome::Rejected { reason },
        };
        context.recorder.end(pending, outcome)?;
    }
    register::read_all(context, &members).await
}

/// Stops the processes on all hosts that have no voter.
pub(super) async fn stop_non_voters(
    context: &Context,
    voters: &[(String, NodeId)],
) -> anyhow::Result<()> {
    for node in globals(&*context.cluster) {
        if !voters.iter().any(|(host, _)| *host == node) {
            context.cluster.leave(&node).await?;
        }
    }
    Ok(())
}

/// Records a removed node's exit. `None` means that it is still running.
pub(super) fn record_exit(
    context: &Context,
    host: &str,
    id: NodeId,
    log_tail: Option<String>,
) -> anyhow::Result<()> {
    let call = Call::Exit { id };
    let pending = context.recorder.begin("operator", host, call.class(), call);
    let outcome = match log_tail {
        Some(log_tail) => Outcome::Done { response: Response::Exited { log_tail } },
        None => Outcome::Rejected { reason: "still running".to_owned() },
    };
    context.recorder.end(pending, outcome).map(drop)
}

/// Fetches the member list from `node`.
async fn fetch_members(context: &Context, node: &str) -> Result<Vec<Member>, String> {
    let mut client = Client::new(context.cluster.clone(), node);
    let response = client.call(client::Call::get("/_cluster")).await;
    let response = response.map_err(|reason| format!("{node}: {reason}"))?;
    let members = response.body["members"].as_array();
    let members = members.with_context(|| format!("{node}: {}", response.detail()));
    let member = |entry: &serde_json::Value| {
        Some(Member {
            id: entry["id"].as_u64()?,
            is_voter: entry["votes"].as_bool()?,
            version: entry["version"].as_u64(),
            hash: entry["hash"].as_str().map(str::to_owned),
        })
    };
    let members = members.map_err(|reason| reason.to_string())?.iter().map(member);
    members
        .collect::<Option<_>>()
        .ok_or_else(|| format!("{node}: member is missing `id` or `votes`"))
}
