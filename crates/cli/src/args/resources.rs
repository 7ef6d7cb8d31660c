//! Arguments of the commands that read and write resources.

use clap::Args;

use super::{Connection, ReasonFlag, WaitFlags};
use crate::kind_argument::Selection;
use crate::output::{DocumentFormat, Format};

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma apply -f mesh.yaml
  higuma apply -f policies/ -f https://example.com/more.yaml
  higuma apply -f policies/ --dry-run -o yaml
  higuma apply -f route.yaml --wait   # wait until every proxy has the change
  generate-policies | higuma apply -f - --batch

All documents are validated before anything is sent, and errors are reported with line numbers.
The documents are then applied in one atomic transaction of up to 128 documents and 1.5 MiB,
meshes first. The command previews the changes. On a terminal, it prompts for confirmation and
applies exactly the previewed changes.

Exit code 4 means that the outcome is unknown. It is safe to run the command again.")]
pub(crate) struct ApplyArgs {
    /// File, directory, URL, or - for stdin (repeatable)
    ///
    /// Directories are searched recursively, in name order, for .yaml, .yml and .json files. URLs
    /// must use http or https.
    #[arg(short, long = "file", value_name = "FILE|DIR|URL|-", required = true)]
    pub(crate) file: Vec<String>,
    /// Apply documents one by one, continuing after errors
    #[arg(long, hide_short_help = true)]
    pub(crate) each: bool,
    /// Split into multiple transactions if needed
    ///
    /// The transactions are applied in order. Each one is atomic, but the batch is not.
    #[arg(long, conflicts_with = "each")]
    pub(crate) batch: bool,
    /// Preview the changes without applying them
    #[arg(long, conflicts_with_all = ["each", "batch"])]
    pub(crate) dry_run: bool,
    /// Skip the confirmation prompt
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    /// Mesh for documents that do not specify one
    #[arg(short, long)]
    pub(crate) mesh: Option<String>,
    /// Ignore unknown fields with a warning
    #[arg(long, hide_short_help = true)]
    pub(crate) lenient: bool,
    /// Allow a change that disables mTLS for a mesh
    ///
    /// On a terminal without --yes, the command prompts instead.
    #[arg(long)]
    pub(crate) disable_mtls: bool,
    #[command(flatten)]
    pub(crate) waiting: WaitFlags,
    #[command(flatten)]
    pub(crate) audit: ReasonFlag,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma get meshes
  higuma get traffic-permission allow-all -m default -o yaml
  higuma get TrafficRoute --all-meshes -o json
  higuma get mtp,mt -o name   # MeshTrafficPermissions and MeshTimeouts
  higuma get dataplanes -l kuma.io/zone=east -o wide
  higuma get all
  higuma get traffic-permissions -o kubernetes | kubectl apply -f -
  higuma get meshes --stale   # read from one node, even without a leader
  higuma get mesh default --at 120 -o yaml
  higuma get mesh default --at 2026-01-31T14:00:00Z   # or 2h, 30d, yesterday")]
pub(crate) struct GetArgs {
    /// Resource types separated by commas, TYPE/NAME, or "all"
    #[arg(value_name = "TYPE")]
    pub(crate) selection: Selection,
    /// Resource name
    pub(crate) name: Option<String>,
    /// List only resources with all these labels
    #[arg(short = 'l', long, value_name = "KEY=VALUE,...", value_delimiter = ',', value_parser = label,
        conflicts_with = "name")]
    pub(crate) selector: Vec<(String, String)>,
    #[command(flatten)]
    pub(crate) scope: MeshScope,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = DocumentFormat::Table)]
    pub(crate) output: DocumentFormat,
    /// Allow a stale read; works without a leader
    ///
    /// Reads the local state of the first server that responds.
    #[arg(long)]
    pub(crate) stale: bool,
    /// Show the resource as of a version or time
    ///
    /// Only supported for types that have a change history.
    #[arg(long, value_name = "VERSION|TIME", conflicts_with = "stale")]
    pub(crate) at: Option<String>,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
pub(crate) struct MeshScope {
    /// Mesh name [default: from the context, or "default"]
    #[arg(short, long)]
    pub(crate) mesh: Option<String>,
    /// List resources across all meshes
    #[arg(short = 'A', long, conflicts_with_all = ["mesh", "name"])]
    pub(crate) all_meshes: bool,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma delete traffic-permission allow-all -m default
  higuma delete -f policies/
  higuma delete mesh default --dry-run
  higuma delete zone west   # the zone must be offline
  higuma delete mesh default --yes --reason 'moved to another cluster'

The command lists the resources to delete and, on a terminal, prompts for confirmation. Scripts
must pass --yes for a cascading delete: a mesh with its policies, or a zone with its resources.")]
pub(crate) struct DeleteArgs {
    /// Resource type, or TYPE/NAME
    #[arg(value_name = "TYPE", required_unless_present = "file")]
    pub(crate) selection: Option<Selection>,
    /// Resource name
    pub(crate) name: Option<String>,
    /// Delete the resources in these manifests, atomically
    #[arg(short, long, value_name = "FILE|DIR|URL|-", conflicts_with = "selection")]
    pub(crate) file: Vec<String>,
    /// Mesh name [default: from the context, or "default"]
    #[arg(short, long)]
    pub(crate) mesh: Option<String>,
    /// Skip the confirmation prompt
    #[arg(short, long, conflicts_with = "dry_run")]
    pub(crate) yes: bool,
    /// List the affected resources without deleting them
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) waiting: WaitFlags,
    #[command(flatten)]
    pub(crate) audit: ReasonFlag,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
pub(crate) struct ResourceName {
    /// Resource type, or TYPE/NAME
    #[arg(value_name = "TYPE")]
    pub(crate) selection: Selection,
    /// Resource name
    pub(crate) name: Option<String>,
    /// Mesh name [default: from the context, or "default"]
    #[arg(short, long)]
    pub(crate) mesh: Option<String>,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma describe meshtimeout defaults
  higuma describe dataplane web-1 -m shop")]
pub(crate) struct DescribeArgs {
    #[command(flatten)]
    pub(crate) resource: ResourceName,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma edit meshtimeout defaults
  EDITOR='code --wait' higuma edit mesh default --wait

The editor is $HIGUMA_EDITOR, $KUBE_EDITOR, $VISUAL, $EDITOR or vi. If the result is invalid, or
the resource changed in the meantime, nothing is written and your version is kept in a file.")]
pub(crate) struct EditArgs {
    #[command(flatten)]
    pub(crate) resource: ResourceName,
    /// Allow a change that disables mTLS for a mesh
    #[arg(long)]
    pub(crate) disable_mtls: bool,
    #[command(flatten)]
    pub(crate) waiting: WaitFlags,
    #[command(flatten)]
    pub(crate) audit: ReasonFlag,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

fn label(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() && !key.ends_with('!') => {
            Ok((key.to_owned(), value.trim_start_matches('=').to_owned()))
        }
        _ => Err("only KEY=VALUE is supported"),
    }
}
