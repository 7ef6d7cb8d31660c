//! Arguments of `higuma cluster`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::{Connection, ForceNewArgs, duration};
use crate::output::Format;

#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  higuma cluster status
  higuma cluster replace 3 --with 4 --address 10.0.0.3:5684   # node 3 lost its disk")]
pub(crate) enum ClusterCommand {
    /// Show the leader and each node's replication status
    Status(StatusArgs),
    /// Transfer leadership to another node
    TransferLeader(TransferArgs),
    /// Add a node that was started with --join
    Add(AddArgs),
    /// Replace a node with one that was started with --join
    Replace(ReplaceArgs),
    /// Remove a node
    Remove(RemoveArgs),
    /// Re-encrypt all secrets with the first configured key
    RotateSecretsKey(RotateArgs),
    /// Last resort: create a new cluster from a surviving node
    ForceNew(ForceNewArgs),
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma cluster status
  higuma cluster status -o json
  higuma cluster status --wait 1m   # between the steps of a rolling restart

LAG is measured in log entries. SNAPSHOT is the version and size of the latest snapshot.
DISK is the space still available to the node.")]
pub(crate) struct StatusArgs {
    /// Wait up to DURATION for a healthy cluster (90s, 5m, 1h)
    ///
    /// The cluster is healthy when it has a leader, every node has all earlier writes, and the newest
    /// cluster version that all nodes support is enabled.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) wait: Option<Duration>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma cluster transfer-leader
  higuma cluster transfer-leader --to 2

Use this command if the leader's host is slow or about to be removed. The transfer does not
cause writes to fail. A leader that receives SIGTERM transfers leadership automatically.")]
pub(crate) struct TransferArgs {
    /// ID of the new leader [default: most up-to-date node]
    #[arg(long, value_name = "N", value_parser = node_id_parser())]
    pub(crate) to: Option<u64>,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma generate secrets-key --out secrets.keys        # prepend a new key
  higuma cluster rotate-secrets-key                     # after restarting all nodes with it
  higuma cluster rotate-secrets-key --server 10.1.0.1   # each zone has its own key

Secrets are CA keys and token signing keys. This command also encrypts secrets that are stored
in plaintext. The cluster accepts writes during the rotation. The command reports when the
nodes no longer need the old key. Older backups still need it.")]
pub(crate) struct RotateArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
}

/// Returns the parser for node IDs, which start at 1.
fn node_id_parser() -> clap::builder::RangedU64ValueParser {
    clap::value_parser!(u64).range(1..)
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma global run --node-id 4 --join --data-dir … --bind 10.0.0.4   # on the new host
  higuma cluster add 4 --address 10.0.0.4:5684

The node ID must never have been used in this cluster. The node catches up from the log or a
snapshot while the cluster keeps serving, then becomes a voter. If the command is interrupted,
run it again to resume.")]
pub(crate) struct AddArgs {
    /// ID of the new node (its --node-id)
    #[arg(value_name = "N", value_parser = node_id_parser())]
    pub(crate) id: u64,
    /// Raft address of the new node
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) address: String,
    /// Time to wait for the node to catch up (90s, 5m, 1h)
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma global run --node-id 4 --join --data-dir … --bind 10.0.0.3   # empty data directory
  higuma cluster replace 3 --with 4 --address 10.0.0.3:5684

Use this command if a node lost its disk or its host is being retired. The new node can run on
the same host, but a wiped node must never reuse its old ID. After the new node catches up, a
single membership change promotes it to voter and removes the old node.")]
pub(crate) struct ReplaceArgs {
    /// ID of the node to replace
    #[arg(value_name = "OLD", value_parser = node_id_parser())]
    pub(crate) old: u64,
    /// ID of the new node (its --node-id)
    ///
    /// The ID must never have been used in this cluster.
    #[arg(long, value_name = "NEW", value_parser = node_id_parser())]
    pub(crate) with: u64,
    /// Raft address of the new node
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) address: String,
    /// Time to wait for the node to catch up (90s, 5m, 1h)
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma cluster remove 4

If the node is the leader, it transfers leadership first. The request is rejected if too few
of the remaining nodes are reachable to form a quorum.")]
pub(crate) struct RemoveArgs {
    /// ID of the node to remove
    #[arg(value_name = "N", value_parser = node_id_parser())]
    pub(crate) id: u64,
    #[command(flatten)]
    pub(crate) connection: Connection,
}
