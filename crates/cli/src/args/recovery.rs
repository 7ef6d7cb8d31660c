//! Arguments of the disaster recovery commands: `backup`, `restore` and `cluster force-new`.

use std::path::PathBuf;

use clap::Args;
use higuma_global::MemberFlag;
use higuma_serve::flags::SecretsFlags;

use super::Connection;
use crate::output::Format;

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma backup higuma-2026-01-31.backup
  higuma backup /backups/latest --force
  higuma backup - | age -r age1… > higuma.backup.age
  higuma backup survivor.backup --stale --server 10.0.0.3   # works without a quorum

A backup contains the state of the control plane at one version: all resources, CAs and
other secrets, and the state that zones need to resume syncing. It excludes the change history.
Secrets stay encrypted with the keys in --secrets-key-file, which are not part of the backup.
If the nodes have no key, secrets are written in plaintext. The file has mode 0600.

The file is renamed into place after it has been fully written, synced and verified. To verify
it again later, run `higuma restore FILE --verify`.")]
pub(crate) struct BackupArgs {
    /// Output file, or - for standard output
    #[arg(value_name = "FILE|-")]
    pub(crate) file: PathBuf,
    /// Overwrite an existing file
    #[arg(long)]
    pub(crate) force: bool,
    /// Allow a stale read; works without a leader
    ///
    /// Backs up the local state of the first server that responds.
    #[arg(long)]
    pub(crate) stale: bool,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma restore higuma.backup --verify
  higuma restore higuma.backup --data-dir /var/lib/higuma \\
    --members 1=10.0.0.1:5684,2=10.0.0.2:5684,3=10.0.0.3:5684
  higuma restore zone.backup --data-dir /var/lib/higuma   # a standalone zone with one replica

Creates a cluster with a new cluster ID from the backup. Run this command on the host of the
node with the lowest ID while that node is stopped, with the same --members as `global run`.
Then start that node, and start the others with empty data directories so that they replicate
from it. All nodes must be running for the cluster to bootstrap.

If the secrets are encrypted, pass --secrets-key-file to this command and to the nodes.
--verify shows which key is required.

Zones that are not ahead of the backup resume syncing automatically. A zone that is ahead is
fenced and keeps its state until you run `higuma zone adopt`.")]
pub(crate) struct RestoreArgs {
    /// Backup file written by `higuma backup`, or - for standard input
    #[arg(value_name = "FILE|-")]
    pub(crate) file: PathBuf,
    /// Only verify the backup and print a summary
    #[arg(long, conflicts_with_all = ["data_dir", "node_id"])]
    pub(crate) verify: bool,
    /// Data directory of the first node (empty or nonexistent)
    #[arg(long, visible_alias = "data", value_name = "DIR", required_unless_present = "verify")]
    pub(crate) data_dir: Option<PathBuf>,
    /// ID of the first node [default: lowest in --members]
    ///
    /// Must be the lowest ID in --members.
    #[arg(long, value_name = "N")]
    pub(crate) node_id: Option<u64>,
    /// IDs and Raft addresses of the new cluster's nodes
    ///
    /// Required, except for a standalone zone with one replica.
    #[arg(long, env = "HIGUMA_MEMBERS", value_name = "ID=HOST:PORT,…", value_delimiter = ',')]
    pub(crate) members: Vec<MemberFlag>,
    #[command(flatten)]
    pub(crate) secrets: SecretsFlags,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma cluster force-new --data-dir /var/lib/higuma
  higuma cluster force-new --data-dir /var/lib/higuma --yes \\
    --members 3=10.0.0.3:5684,4=10.0.0.4:5684,5=10.0.0.5:5684

Use this command only if a majority of the nodes and their data are permanently lost. If they
can be restarted, do that instead to avoid data loss. Run it on exactly one surviving node, while
that node is stopped. The command checks that no other member is reachable, reports which data
may be missing, and prompts for confirmation. It then creates a cluster with a new cluster ID
from the data directory, and keeps the previous contents in a subdirectory.

Without --members, the new cluster has a single node. Any additional members must have higher
IDs and start with empty data directories.")]
pub(crate) struct ForceNewArgs {
    /// Data directory of the surviving node
    #[arg(long, visible_alias = "data", value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    /// IDs and Raft addresses of the new cluster's nodes
    ///
    /// Defaults to the surviving node only.
    #[arg(long, value_name = "ID=HOST:PORT,…", value_delimiter = ',')]
    pub(crate) members: Vec<MemberFlag>,
    #[command(flatten)]
    pub(crate) secrets: SecretsFlags,
    /// Proceed even if other members are reachable (dangerous)
    #[arg(long)]
    pub(crate) even_if_others_run: bool,
    /// Skip the confirmation prompt
    #[arg(short, long)]
    pub(crate) yes: bool,
}
