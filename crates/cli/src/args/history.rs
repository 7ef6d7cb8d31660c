//! Arguments of `history`, `diff`, `rollback` and `watch`.

use clap::Args;
use higuma_model::{Kind, Origin};

use super::{Connection, WaitFlags};
use crate::kind_argument;
use crate::output::Format;

/// The `--reason` flag, recorded with a change.
#[derive(Debug, Args)]
pub(crate) struct ReasonFlag {
    /// One-line reason to record in the change history
    #[arg(long, value_name = "TEXT", value_parser = parse_reason)]
    pub(crate) reason: Option<String>,
}

fn parse_reason(text: &str) -> Result<String, String> {
    match Origin::parse_reason(text) {
        Ok(Some(reason)) => Ok(reason.to_string()),
        Ok(None) => Err("must not be empty".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma history traffic-permission allow-all -m default
  higuma history --mesh default   # a mesh and its resources
  higuma history zones            # all resources of a type
  higuma history mesh default --limit 5 -o yaml

The history covers Meshes, Zones and policies. It is retained for 30 days, up to 256 MiB.")]
pub(crate) struct HistoryArgs {
    /// Resource type, such as mesh or traffic-permissions
    #[arg(value_name = "TYPE", value_parser = kind_argument::parse)]
    pub(crate) kind: Option<Kind>,
    /// Resource name
    pub(crate) name: Option<String>,
    /// Mesh name [default: from the context, or "default"]
    #[arg(short, long)]
    pub(crate) mesh: Option<String>,
    /// Show only the N most recent changes
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) limit: u32,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma diff 120 135   # all operator-managed resources
  higuma diff 120 135 -m default
  higuma diff 120 135 traffic-permission allow-all -m default
  higuma diff 2026-01-31T14:00:00Z 135 -o json
  higuma diff yesterday 5m   # from a day ago to five minutes ago
  higuma diff -f policies/   # the changes that `higuma apply` would make

Specify the newer version first to see the changes that a rollback would make.")]
pub(crate) struct DiffArgs {
    /// Start version, or a time such as 2026-01-31T14:00:00Z
    #[arg(value_name = "VERSION|TIME", required_unless_present = "file")]
    pub(crate) from: Option<String>,
    /// End version or time
    #[arg(value_name = "VERSION|TIME", required_unless_present = "file")]
    pub(crate) to: Option<String>,
    /// Compare the current state with these manifests
    #[arg(short, long, value_name = "FILE|DIR|URL|-", conflicts_with = "from")]
    pub(crate) file: Vec<String>,
    /// Resource type, such as mesh or traffic-permissions
    #[arg(value_name = "TYPE", value_parser = kind_argument::parse)]
    pub(crate) kind: Option<Kind>,
    /// Resource name
    pub(crate) name: Option<String>,
    /// Show only this mesh and its resources
    #[arg(short, long)]
    pub(crate) mesh: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma rollback traffic-permission allow-all -m default --to 120
  higuma rollback --mesh default --to 120 --dry-run
  higuma rollback --mesh default --to 120 --yes --reason 'ticket 7'   # non-interactive
  higuma rollback --mesh default --to 120 --batch                     # over 128 changes

A rollback writes the earlier state as a new version, so it can itself be rolled back. It is
validated like any other change, and is rejected if the resources changed after the preview.
A mesh rollback covers the Mesh and its policies, but not its proxies or CA keys. It is a
single transaction unless --batch is set.")]
pub(crate) struct RollbackArgs {
    /// Resource type, such as mesh or traffic-permissions
    ///
    /// To roll back an entire mesh, omit the type and set --mesh.
    #[arg(value_name = "TYPE", value_parser = kind_argument::parse, requires = "name")]
    pub(crate) kind: Option<Kind>,
    /// Resource name
    pub(crate) name: Option<String>,
    /// Mesh name
    ///
    /// If TYPE is specified, defaults to the mesh of the context, or "default".
    #[arg(short, long, required_unless_present = "kind")]
    pub(crate) mesh: Option<String>,
    /// Target version, or a time such as 2026-01-31T14:00:00Z
    #[arg(long, value_name = "VERSION|TIME")]
    pub(crate) to: String,
    /// Split into multiple transactions if needed
    ///
    /// The transactions are applied in order. Each one is atomic, but the batch is not.
    #[arg(long)]
    pub(crate) batch: bool,
    /// Skip the confirmation prompt
    #[arg(short, long, conflicts_with = "dry_run")]
    pub(crate) yes: bool,
    /// Preview the changes without applying them
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Allow a change that disables mTLS for a mesh
    ///
    /// On a terminal without --yes, the command prompts instead.
    #[arg(long)]
    pub(crate) disable_mtls: bool,
    #[command(flatten)]
    pub(crate) waiting: WaitFlags,
    #[command(flatten)]
    pub(crate) audit: ReasonFlag,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma watch
  higuma watch traffic-permissions -m default
  higuma watch --from 120 -o json   # one line per version, starting at 121

Press Ctrl-C to stop. If the connection fails, the watch resumes on the next server without
missing or repeating changes. Only types that have a change history can be watched.")]
pub(crate) struct WatchArgs {
    /// Resource type, such as mesh or traffic-permissions
    #[arg(value_name = "TYPE", value_parser = kind_argument::parse)]
    pub(crate) kind: Option<Kind>,
    /// Resource name
    pub(crate) name: Option<String>,
    /// Show only this mesh and its resources
    #[arg(short, long)]
    pub(crate) mesh: Option<String>,
    /// Start after this version [default: current version]
    #[arg(long, value_name = "VERSION")]
    pub(crate) from: Option<u64>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    #[command(flatten)]
    pub(crate) connection: Connection,
}
