//! What the verbs about resources take.

use std::path::PathBuf;

use clap::Args;
use higuma_model::Kind;

use super::{Connection, Reason, Waiting};
use crate::kind_argument;
use crate::output::{DocumentFormat, Format};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  higuma apply -f mesh.yaml
  higuma apply -f policies/ -f https://example.com/more.yaml
  higuma apply -f policies/ --dry-run -o yaml
  higuma apply -f route.yaml --wait         until every proxy runs it
  generate-policies | higuma apply -f - --batch

All documents are read and checked before anything is sent; what is wrong is shown with its line. \
They are then one transaction: all of them are applied at one version, or none. What would change \
is shown first; at a terminal you are asked, and what you saw is what is applied. A transaction \
takes 128 documents and 1.5 MiB. Meshes go before what is in them.

Exit code 4 says that it is not known whether it was done: the same command again does no harm.")]
pub(crate) struct ApplyArgs {
    /// A file, a folder (its .yaml, .yml and .json files and those of the folders in it, by name), an
    /// http or https URL, or - for standard input; repeatable
    #[arg(short, long = "file", value_name = "FILE|DIR|URL|-", required = true)]
    pub(crate) file: Vec<String>,
    /// One document after the other, each by itself: one that is refused stops none of the others
    #[arg(long)]
    pub(crate) each: bool,
    /// As many transactions as it takes, in order: each is whole, the set is not
    #[arg(long, conflicts_with = "each")]
    pub(crate) batch: bool,
    /// Only show what would change
    #[arg(long, conflicts_with_all = ["each", "batch"])]
    pub(crate) dry_run: bool,
    /// Apply without asking at a terminal
    #[arg(short, long)]
    pub(crate) yes: bool,
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    /// The mesh of documents that name none
    #[arg(short, long)]
    pub(crate) mesh: Option<String>,
    /// Unknown fields are left out with a warning instead of being refused
    #[arg(long)]
    pub(crate) lenient: bool,
    /// Let a mesh lose its mTLS; asked at a terminal without --yes
    #[arg(long)]
    pub(crate) disable_mtls: bool,
    #[command(flatten)]
    pub(crate) waiting: Waiting,
    #[command(flatten)]
    pub(crate) why: Reason,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  higuma get meshes
  higuma get traffic-permission allow-all -m default -o yaml
  higuma get TrafficRoute --all-meshes -o json
  higuma get traffic-permissions -o kubernetes | kubectl apply -f -
  higuma get meshes --stale        what one node has, even without a leader
  higuma get mesh default --at 120 -o yaml
  higuma get mesh default --at 2026-01-31T14:00:00Z")]
pub(crate) struct GetArgs {
    /// A type: meshes, mesh, Mesh, traffic-permissions …
    #[arg(value_name = "TYPE", value_parser = kind_argument::parse)]
    pub(crate) kind: Kind,
    pub(crate) name: Option<String>,
    #[command(flatten)]
    pub(crate) scope: MeshScope,
    #[arg(short, long, value_enum, default_value_t = DocumentFormat::Table)]
    pub(crate) output: DocumentFormat,
    /// Take what the first server has; it may be old, and needs no leader
    #[arg(long)]
    pub(crate) stale: bool,
    /// As it was at a version or at a time; of the types whose history is kept
    #[arg(long, value_name = "VERSION|TIME", requires = "name", conflicts_with = "stale")]
    pub(crate) at: Option<String>,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  higuma import http://localhost:5681 --server https://global:5682 --dry-run
  kumactl export --profile federation-with-policies --format universal > kuma.yaml
  higuma import kuma.yaml

Imports each mesh with its CA and policies in one transaction, and lists the result for each resource. A mesh \
that would lose a permission or its mTLS is withheld entirely. Proxies, insights and Kuma's own defaults are \
skipped. The exit code is 1 if anything else was left out, or if nothing was found. See docs/from-kuma.md.")]
pub(crate) struct ImportArgs {
    /// What `kumactl export` wrote: a file, a folder, an http or https URL, or - for standard input; or the
    /// address of a Kuma's REST API
    #[arg(value_name = "FILE|URL")]
    pub(crate) from: String,
    /// A file with the token of an administrator of Kuma, who may read its Secrets
    #[arg(long, value_name = "FILE")]
    pub(crate) kuma_token_file: Option<PathBuf>,
    /// The CA that signed the HTTPS certificate of Kuma [default: the system's]
    #[arg(long, value_name = "FILE")]
    pub(crate) kuma_ca_file: Option<PathBuf>,
    /// Import an export even if it looks as if kumactl left out policies
    #[arg(long)]
    pub(crate) assume_complete: bool,
    /// Validate on the server and show the results, without writing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Apply without asking at a terminal
    #[arg(short, long)]
    pub(crate) yes: bool,
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    #[command(flatten)]
    pub(crate) waiting: Waiting,
    #[command(flatten)]
    pub(crate) why: Reason,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
pub(crate) struct MeshScope {
    /// The mesh, for types that are in one [default: the context's, or default]
    #[arg(short, long)]
    pub(crate) mesh: Option<String>,
    /// All meshes
    #[arg(short = 'A', long, conflicts_with_all = ["mesh", "name"])]
    pub(crate) all_meshes: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  higuma delete traffic-permission allow-all -m default
  higuma delete mesh default --dry-run
  higuma delete zone west                    of a zone that is offline
  higuma delete mesh default --yes --reason 'moved to another cluster'      in scripts

What goes is shown first, and at a terminal you are asked. A script has to say --yes where more goes than \
is named: a mesh with its policies, an offline zone with what it owns.")]
pub(crate) struct DeleteArgs {
    /// A type: meshes, mesh, Mesh, traffic-permissions …
    #[arg(value_name = "TYPE", value_parser = kind_argument::parse)]
    pub(crate) kind: Kind,
    pub(crate) name: String,
    /// The mesh, for types that are in one [default: the context's, or default]
    #[arg(short, long)]
    pub(crate) mesh: Option<String>,
    /// Delete without asking
    #[arg(short, long, conflicts_with = "dry_run")]
    pub(crate) yes: bool,
    /// Only show what would be deleted
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) waiting: Waiting,
    #[command(flatten)]
    pub(crate) why: Reason,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  higuma inspect cluster            who leads, and how far each node is
  higuma inspect zones -o json
  higuma inspect dataplanes -m default
  higuma inspect zone east --verify

With --verify the zone says what it has of the global's meshes and policies. What differs from what the global would send is \
counted, the first of it is named, and all of it is sent again.")]
pub(crate) struct InspectArgs {
    #[arg(value_enum)]
    pub(crate) what: Inspected,
    /// Only this one
    pub(crate) name: Option<String>,
    /// Compare what the zone has with what the global would send it, and mend it
    #[arg(long, requires = "name")]
    pub(crate) verify: bool,
    #[command(flatten)]
    pub(crate) scope: InspectScope,
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
pub(crate) struct InspectScope {
    /// Only the dataplanes of this mesh [default: all]
    #[arg(short, long)]
    pub(crate) mesh: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Inspected {
    Cluster,
    #[value(alias = "zone")]
    Zones,
    #[value(alias = "dataplane")]
    Dataplanes,
    #[value(alias = "zoneingress")]
    Zoneingresses,
}
