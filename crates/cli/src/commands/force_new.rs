//! `higuma cluster force-new`: creates a new cluster from a surviving node. Runs offline.

use std::collections::BTreeMap;
use std::time::Duration;

use higuma_global::member_list;
use higuma_global::offline::{NodeId, SecretsKeys, Survivor, SurvivorError, SurvivorSummary};
use higuma_model::rfc3339;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::restore::start_instructions;
use crate::args::ForceNewArgs;
use crate::failure::Failure;
use crate::output::{confirm, print};

/// Timeout for probing a member. A running member accepts connections immediately.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn force_new(args: &ForceNewArgs) -> Result<(), Failure> {
    let keys = args.secrets.read(SecretsKeys::parse);
    let keys = keys.map_err(|error| Failure::error(error.to_string()))?;
    let survivor = match Survivor::open(&args.data_dir, &keys).await {
        Ok(survivor) => survivor,
        Err(completed @ SurvivorError::Resumed { .. }) => return print(completed.to_string()),
        Err(error) => return Err(Failure::error(error.to_string())),
    };
    let state = survivor.summary();
    let members = members(args, state)?;
    if !args.even_if_others_run {
        let reachable = reachable_members(state).await;
        if !reachable.is_empty() {
            return Err(Failure::error(reachable_error(&reachable)));
        }
    }
    print(summary(state))?;
    if !(args.yes || confirm_force_new(state)?) {
        return print("nothing was changed");
    }
    let cluster =
        survivor.force_new(&members).map_err(|error| Failure::error(error.to_string()))?;
    let (node, version) = (state.node, state.version);
    let peers: Vec<NodeId> = members.keys().copied().filter(|id| *id != node).collect();
    print(format!(
        "\ncreated new cluster {cluster} from node {node} at version {version}; the previous \
         contents of {} were moved to its subdirectory {}.\n\n\
         {}Never start the lost nodes with their old data directories.\nZones at or below version \
         {version} resume syncing automatically. Zones that are ahead are\n\
         fenced until you run `higuma zone adopt`.",
        args.data_dir.display(),
        survivor.archive_name(),
        start_instructions(node, peers),
    ))
}

/// Returns the members of the new cluster. Defaults to the surviving node only.
fn members(
    args: &ForceNewArgs,
    state: &SurvivorSummary,
) -> Result<BTreeMap<NodeId, String>, Failure> {
    if !args.members.is_empty() {
        return Ok(member_list(&args.members).map_err(anyhow::Error::from)?);
    }
    let node = state.node;
    let address = state.members.get(&node).ok_or_else(|| {
        let message = format!("the address of node {node} is unknown; specify it with --members");
        Failure::usage(message)
    })?;
    Ok(BTreeMap::from([(node, address.clone())]))
}

/// Returns the other members that accept TCP connections.
async fn reachable_members(state: &SurvivorSummary) -> Vec<String> {
    let mut probes = JoinSet::new();
    for (id, address) in state.members.clone() {
        if id != state.node {
            probes.spawn(async move {
                let connected = TcpStream::connect(&address);
                let connected = tokio::time::timeout(CONNECT_TIMEOUT, connected).await;
                matches!(connected, Ok(Ok(_))).then(|| format!("node {id} ({address})"))
            });
        }
    }
    let mut reachable: Vec<String> = probes.join_all().await.into_iter().flatten().collect();
    reachable.sort_unstable();
    reachable
}

fn reachable_error(reachable: &[String]) -> String {
    format!(
        "other members are still reachable: {}. Nothing was changed.\nStart this node and \
         run `higuma cluster status`: if there is a quorum, no data is lost. Otherwise, stop \
         those members permanently first to avoid a split brain. If an unrelated process \
         uses those addresses, pass --even-if-others-run.",
        reachable.join(", ")
    )
}

/// Describes the node's state and the potential data loss.
fn summary(state: &SurvivorSummary) -> String {
    let last_request = match state.last_request_at {
        Some(at) => format!("last request at {}", rfc3339(at)),
        None => "no requests in the last day".to_owned(),
    };
    let members: Vec<String> =
        state.members.iter().map(|(id, address)| format!("node {id} ({address})")).collect();
    let mut lines = vec![
        format!("Cluster     {}: {}", state.cluster, members.join(", ")),
        format!(
            "This node   node {}, version {}, {} resources; {last_request}",
            state.node, state.version, state.resources
        ),
        format!(
            "Raft log    last index {}, term {}, known commit index {}",
            state.last_index, state.last_term, state.committed_index
        ),
        String::new(),
        format!(
            "Writes that other nodes acknowledged after index {} will be lost.",
            state.last_index
        ),
    ];
    if state.last_index > state.committed_index {
        lines.push(format!(
            "Entries after index {} may be uncommitted, but will be kept.",
            state.committed_index
        ));
    }
    lines.push(format!("The change history up to version {} will be discarded.", state.version));
    if !state.is_voter {
        lines.push("This node was a learner and may be far behind the voters.".to_owned());
    }
    lines.join("\n")
}

fn confirm_force_new(state: &SurvivorSummary) -> Result<bool, Failure> {
    confirm(
        &format!("Abandon cluster {} and create a new cluster from this node?", state.cluster),
        "Review the summary above, make sure that no other node can restart, then run the \
         command again with --yes",
    )
}

#[cfg(test)]
mod tests {
    use higuma_model::{ClusterId, Timestamp};

    use super::*;

    #[test]
    fn summary_describes_potential_data_loss() {
        let state = SurvivorSummary {
            cluster: ClusterId(0xab),
            node: 2,
            members: BTreeMap::from([(1, "a:1".to_owned()), (2, "b:1".to_owned())]),
            is_voter: true,
            last_index: 120,
            last_term: 4,
            committed_index: 118,
            version: 119,
            resources: 30,
            last_request_at: Some(Timestamp(0)),
        };
        let text = summary(&state);
        for expected in [
            "000ab: node 1 (a:1), node 2 (b:1)",
            "node 2, version 119, 30 resources; last request at 1970-01-01T00:00:00",
            "last index 120, term 4, known commit index 118",
            "acknowledged after index 120 will be lost",
            "after index 118 may be uncommitted, but will be kept",
            "history up to version 119 will be discarded",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        let text = summary(&SurvivorSummary {
            committed_index: 120,
            is_voter: false,
            last_request_at: None,
            ..state
        });
        assert!(!text.contains("may be uncommitted") && text.contains("was a learner"), "{text}");
    }
}
