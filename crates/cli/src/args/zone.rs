//! Arguments of `higuma zone`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::{Connection, WaitFlags, duration};
use crate::output::Format;

#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  higuma zone adopt east --server 127.0.0.1:5681 --dry-run
  higuma zone drain west --wait
  higuma zone undrain west
  higuma zone replace west
  higuma zone revoke west
  higuma zone rotate-cas west")]
pub(crate) enum ZoneCommand {
    /// Make a fenced zone accept its global control plane
    Adopt(AdoptArgs),
    /// Shift cross-zone traffic away from a zone
    Drain(DrainArgs),
    /// Restore cross-zone traffic to a drained zone
    Undrain(UndrainArgs),
    /// Replace a zone control plane that lost its data
    Replace(ReplaceZoneArgs),
    /// Revoke a compromised zone's certificates and CAs
    Revoke(RevokeZoneArgs),
    /// Rotate the CAs that sign a zone's proxy certificates
    RotateCas(RotateCasArgs),
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma zone drain west --wait
  higuma zone drain west --wait --timeout 2m

Run this command against the global control plane before stopping a zone. Proxies in other zones
stop routing to it, except for services and subsets that exist nowhere else, which are listed.
In-flight requests and open TCP connections are not interrupted. Traffic within the zone is
unaffected, so redirect external clients separately. The zone stays drained, even across
restarts, until you run `higuma zone undrain`.")]
pub(crate) struct DrainArgs {
    /// Zone name
    pub(crate) name: String,
    /// Wait until other zones stop routing to this zone
    #[arg(long)]
    pub(crate) wait: bool,
    /// Timeout for --wait (90s, 5m, 1h)
    ///
    /// On timeout, the exit code is 5 if a proxy or zone is lagging, or 6 if one is not responding.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma zone undrain west")]
pub(crate) struct UndrainArgs {
    /// Zone name
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) waiting: WaitFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma zone revoke west
  higuma zone revoke west --certificate west.pem   # not issued by `higuma generate cluster-tls`

Run this command against the global control plane if a zone's key is compromised, even if you
plan to delete the zone. The zone is disconnected immediately, its existing certificates are
rejected, and proxies stop trusting its CAs. Open connections between proxies stay open.

Then issue a new certificate with `higuma generate cluster-tls --renew --zones …`. When the zone
reconnects, it receives new CAs and its proxies receive new certificates.")]
pub(crate) struct RevokeZoneArgs {
    /// Zone name
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) waiting: WaitFlags,
    /// Externally issued certificate (PEM) to revoke
    ///
    /// Required if the certificate is less than an hour old, because its date alone does not show
    /// that it predates the revocation.
    #[arg(long, value_name = "FILE")]
    pub(crate) certificate: Option<std::path::PathBuf>,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma zone rotate-cas west

The zone's proxies receive new certificates. The old ones remain valid until they expire, so no
requests fail. CAs are renewed automatically; use this command only to replace their keys.")]
pub(crate) struct RotateCasArgs {
    /// Zone name
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) waiting: WaitFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma zone replace west
  higuma zone replace west --yes   # non-interactive

Run this command against the global control plane if a zone lost its data directory. The next
control plane that connects with the zone's name, including one that is currently rejected,
recovers the zone's resources. Proxies keep running and reconnect automatically. The lost data
directory can never be used again.")]
pub(crate) struct ReplaceZoneArgs {
    /// Zone name
    pub(crate) name: String,
    /// Skip the confirmation prompt
    #[arg(short, long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma zone adopt east --server 127.0.0.1:5681
  higuma zone adopt east --server 127.0.0.1:5681 --dry-run -o json
  higuma zone adopt east --server 127.0.0.1:5681 --yes   # non-interactive

A zone fences itself and keeps its state if the global control plane has a different cluster ID,
was rolled back, has a diverged history, or would delete most of the zone's resources. This
command previews the changes, then resumes syncing from exactly the previewed state. It fails if
the global control plane was replaced after the preview. Resources owned by other zones are kept
until those zones update them, so run the command for each zone.

--server must be the REST API of the zone's leader. Its HTTP port listens on loopback, so run the
command on that host.")]
pub(crate) struct AdoptArgs {
    /// Zone name
    pub(crate) name: String,
    /// Skip the confirmation prompt
    #[arg(short, long, conflicts_with = "dry_run")]
    pub(crate) yes: bool,
    /// Also remove other zones' resources that the global lacks, once all zones have adopted
    #[arg(long)]
    pub(crate) prune: bool,
    /// Preview the changes without applying them
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    #[command(flatten)]
    pub(crate) connection: Connection,
}
