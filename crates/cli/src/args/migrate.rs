//! Arguments of the commands that migrate from Kuma.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::{Connection, ReasonFlag, WaitFlags, duration};
use crate::output::Format;

/// The credentials for Kuma's REST API.
#[derive(Debug, Args)]
pub(crate) struct KumaFlags {
    /// File with the token of a Kuma administrator
    #[arg(long, env = "HIGUMA_KUMA_TOKEN_FILE", value_name = "FILE", hide_env_values = true)]
    pub(crate) kuma_token_file: Option<PathBuf>,
    /// Kuma's HTTPS certificate, or its CA
    ///
    /// Defaults to the system trust store. The file may have several certificates.
    #[arg(long, env = "HIGUMA_KUMA_CA_FILE", value_name = "FILE", hide_env_values = true)]
    pub(crate) kuma_ca_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma import http://localhost:5681 --server https://global:5682 --dry-run
  higuma import https://kuma:5682 --kuma-token-file admin.token --keep-tokens --prune
  kumactl export --profile federation-with-policies --format universal > kuma.yaml
  higuma import kuma.yaml

Imports each mesh with its CA and policies in one transaction, and lists the result for each
resource. A mesh that would lose a permission, its mTLS or its CA is withheld entirely. Proxies
and insights are skipped. The exit code is 1 if any other resource was not imported, or if no
resources were found. See docs/guides/migrate-from-kuma.md.")]
pub(crate) struct ImportArgs {
    /// Output of `kumactl export`, or a Kuma REST API URL
    ///
    /// An export can be a file, a directory, an http or https URL, or - for standard input.
    #[arg(value_name = "FILE|URL")]
    pub(crate) from: String,
    #[command(flatten)]
    pub(crate) kuma: KumaFlags,
    /// Keep accepting the dataplane tokens that Kuma issued
    ///
    /// Imports the public signing keys and the revocations. Later imports update both.
    #[arg(long, conflicts_with = "zone")]
    pub(crate) keep_tokens: bool,
    /// Delete imported resources that Kuma no longer has
    #[arg(long)]
    pub(crate) prune: bool,
    /// Import only this Kuma zone's own policies, into its Higuma zone
    #[arg(long, value_name = "ZONE")]
    pub(crate) zone: Option<String>,
    /// Skip the zones' own policies, to import them with --zone
    #[arg(long, conflicts_with = "zone")]
    pub(crate) skip_zone_policies: bool,
    /// Import even if the export seems to lack policies
    #[arg(long, hide_short_help = true)]
    pub(crate) assume_complete: bool,
    /// Generate a new builtin CA if the source lacks Kuma's
    ///
    /// Kuma's and Higuma's proxies then cannot call each other.
    #[arg(long, hide_short_help = true)]
    pub(crate) new_ca: bool,
    /// Validate on the server without writing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Skip the confirmation prompt
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    #[command(flatten)]
    pub(crate) waiting: WaitFlags,
    #[command(flatten)]
    pub(crate) audit: ReasonFlag,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Subcommand)]
pub(crate) enum MigrateCommand {
    /// List what in a Kuma would be rejected or behave differently
    #[command(after_long_help = "\
Examples:
  higuma migrate check http://localhost:5681
  higuma migrate check https://kuma:5682 --kuma-token-file admin.token --kuma-ca-file kuma.pem

Only reads from Kuma, and needs no Higuma server. Use Kuma's global control plane if there is one.
The exit code is 1 if there are errors. See docs/guides/migrate-from-kuma.md.")]
    Check {
        /// A Kuma REST API URL, or the output of `kumactl export`
        #[arg(value_name = "URL|FILE")]
        from: String,
        #[command(flatten)]
        kuma: KumaFlags,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = Format::Table)]
        output: Format,
    },
    /// Mirror the proxies of a zone to and from Kuma
    #[command(after_long_help = "\
Examples:
  higuma migrate start https://kuma-east:5682 --kuma-token-file admin.token --context east

Run it against each Higuma zone, with the URL of the universal Kuma zone of the same name, after
`higuma import`. The zone stores the URL and the credentials, and every replica must be able to
reach that URL. Run it again to replace them.")]
    Start {
        /// The REST API of the Kuma zone
        url: String,
        /// Start even if the policies differ
        #[arg(long)]
        allow_drift: bool,
        #[command(flatten)]
        status: MigrationFlags,
    },
    /// Show a zone's instances on both sides, policy drift and the next step
    #[command(after_long_help = "\
Examples:
  higuma migrate status --kuma-token-file admin.token --context east
  higuma migrate status --ready shop/api-2   # before you stop the instance that api-2 replaces

Waits until the mirrors are current, and compares the policies and CAs with Kuma's. The exit code is
1 if there are problems or drift. It is 5 if the mirrors are stale, or if the named instance is not
ready; without --ready, if any instance in Higuma is not.")]
    Status {
        /// Also wait until this Dataplane is ready
        ///
        /// An instance in Kuma is named mirror-of-kuma.NAME. Without a mesh, it must be ready in every
        /// mesh that uses the name on either side.
        #[arg(long, value_name = "[MESH/]NAME")]
        ready: Option<String>,
        #[command(flatten)]
        status: MigrationFlags,
    },
    /// Stop mirroring once Kuma has no proxies
    #[command(after_long_help = "\
Examples:
  higuma migrate finish
  higuma migrate finish --kuma-global https://kuma:5682 --kuma-token-file admin.token --context east

Deletes the mirrors on both sides. It refuses while Kuma has proxies in any zone, because they reach
this zone's services through the mirrors.")]
    Finish {
        /// The REST API of Kuma's global control plane, if there is one
        #[arg(long, value_name = "URL")]
        kuma_global: Option<String>,
        #[command(flatten)]
        kuma: KumaFlags,
        #[command(flatten)]
        zone: ZoneFlags,
    },
    /// Stop mirroring and leave Kuma as it was
    #[command(after_long_help = "\
Examples:
  higuma migrate abort --context east

Deletes the mirrors on both sides. Move the instances of every zone back to Kuma first: afterward,
the proxies of one side cannot reach those of the other.")]
    Abort {
        /// Abort even if this zone still has proxies in Higuma
        #[arg(short, long)]
        yes: bool,
        /// Do not contact Kuma, which then keeps its mirrors
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        zone: ZoneFlags,
    },
}

#[derive(Debug, Args)]
pub(crate) struct MigrationFlags {
    #[command(flatten)]
    pub(crate) kuma: KumaFlags,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    #[command(flatten)]
    pub(crate) zone: ZoneFlags,
}

#[derive(Debug, Args)]
pub(crate) struct ZoneFlags {
    /// Maximum time to wait for the mirrors (90s, 5m)
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) connection: Connection,
}
