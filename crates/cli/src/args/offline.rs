//! Arguments of `validate` and `explain`, which need no control plane.

use std::path::PathBuf;

use clap::Args;

use crate::output::Format;

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma validate -f policies/
  higuma validate -f mesh.yaml -f routes.yaml --fail-on-warnings
  generate-policies | higuma validate -f - -o json

Reports every error of every document. The exit code is 0 if all documents are valid, and 1 if
one is invalid, a file cannot be read, or there are no documents.

Checks that depend on a control plane's state need `higuma apply --dry-run`: whether the mesh and
its Secrets exist, whether you may write the resource, and how the change affects traffic.")]
pub(crate) struct ValidateArgs {
    /// File, directory, or - for stdin (repeatable)
    ///
    /// Directories are searched recursively, in name order, for .yaml, .yml and .json files.
    #[arg(short, long = "file", value_name = "FILE|DIR|-", required = true)]
    pub(crate) file: Vec<PathBuf>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    /// Mesh for documents that do not specify one [default: "default"]
    #[arg(short, long)]
    pub(crate) mesh: Option<String>,
    /// Ignore unknown fields with a warning, except in targetRef policies
    #[arg(long)]
    pub(crate) lenient: bool,
    /// Exit with code 1 if there are warnings
    #[arg(long)]
    pub(crate) fail_on_warnings: bool,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma explain   # list the resource types
  higuma explain MeshTimeout
  higuma explain meshtimeouts.spec.to.default.http
  higuma explain dataplane.networking --recursive
  higuma explain mesh -o json > mesh.schema.json")]
pub(crate) struct ExplainArgs {
    /// Resource type, optionally followed by the path of a field
    #[arg(value_name = "TYPE[.FIELD...]")]
    pub(crate) path: Option<String>,
    /// List the names and types of all nested fields
    #[arg(short, long, requires = "path")]
    pub(crate) recursive: bool,
    /// Output format; json and yaml print the JSON Schema
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
}
