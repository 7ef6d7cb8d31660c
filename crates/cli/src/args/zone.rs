//! What the operator of a zone decides.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::{Connection, Waiting, duration};
use crate::output::Format;

#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  higuma zone adopt east --server 127.0.0.1:5681 --dry-run
  higuma zone drain west --wait
  higuma zone undrain west
  higuma zone replace west
  higuma zone revoke west
  higuma zone rotate-cas west")]
pub(crate) enum ZoneCommand {
    /// Let a zone follow the global that it refuses
    Adopt(AdoptArgs),
    /// Have other zones call whoever else has a service, before this one is stopped
    Drain(DrainArgs),
    /// Let other zones call this one again
    Undrain(UndrainArgs),
    /// Let an empty control plane take the place of one that is lost
    Replace(ReplaceZoneArgs),
    /// Cut off whoever has a certificate of a zone until now, and what was signed with its CAs
    Revoke(RevokeZoneArgs),
    /// Give a zone new CAs for its proxies' certificates; those that there are stay good
    RotateCas(RotateCasArgs),
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  higuma zone drain west --wait
  higuma zone drain west --wait --timeout 2m

Ask the global. No request fails: proxies of other zones leave the zone alone, but for services and subsets that no other zone has; \
those are named. Requests and TCP connections that are open go on to their end. Within the zone everything stays as it is, \
so lead your users elsewhere by yourself. It lasts until `higuma zone undrain`, whatever is restarted.")]
pub(crate) struct DrainArgs {
    /// The zone's name
    pub(crate) name: String,
    /// Wait until no proxy of another zone leads there any more
    #[arg(long)]
    pub(crate) wait: bool,
    /// How long to wait (500ms, 10s, 1m); then the exit code is 5 (some are late) or 6 (some are silent)
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  higuma zone undrain west")]
pub(crate) struct UndrainArgs {
    /// The zone's name
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) waiting: Waiting,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  higuma zone revoke west
  higuma zone revoke west --certificate west.pem      of another issuer than `higuma generate cluster-tls`

For a zone whose key came into wrong hands, before it is deleted, too. Ask the global. It cuts the zone off at once, takes no \
certificate that the zone had until now, and lets no proxy trust what the zone's CAs signed. Then give the zone a new \
certificate: `higuma generate cluster-tls --renew --zones …`. With that it gets new CAs, and its proxies new certificates. \
Connections between proxies that are open stay open.")]
pub(crate) struct RevokeZoneArgs {
    /// The zone's name
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) waiting: Waiting,
    /// A certificate (PEM) that is less than an hour old, and of another issuer: its date alone does not tell
    #[arg(long, value_name = "FILE")]
    pub(crate) certificate: Option<std::path::PathBuf>,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  higuma zone rotate-cas west

No request fails: the zone's proxies get new certificates, and the old ones stay good until they end. The CAs are renewed \
by themselves; this is for who wants new keys.")]
pub(crate) struct RotateCasArgs {
    /// The zone's name
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) waiting: Waiting,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  higuma zone replace west
  higuma zone replace west --yes      in scripts

For a zone whose control plane has lost its data folder. Ask the global. The control plane that \
comes next with the zone's name, or that is refused already, gets back what the zone owns; its \
proxies go on meanwhile, and connect to it by themselves. The lost folder is never let in again.")]
pub(crate) struct ReplaceZoneArgs {
    /// The zone's name
    pub(crate) name: String,
    /// Replace without asking
    #[arg(short, long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  higuma zone adopt east --server 127.0.0.1:5681
  higuma zone adopt east --server 127.0.0.1:5681 --dry-run -o json
  higuma zone adopt east --server 127.0.0.1:5681 --yes      in scripts

A zone fences, and keeps what it has, when its global is of another cluster, was rolled back, has \
another history, or would remove most of what the zone has. This asks the zone's control plane to \
compare itself with that global, prints what would change, and then lets the zone follow it from \
exactly what was printed; a global that is another one by then is refused. What other zones own is \
kept until they say otherwise themselves: adopt in each of them.

It is the zone that decides, so --server is its own REST, which listens on loopback in this \
version: run this on the zone's host.")]
pub(crate) struct AdoptArgs {
    /// The zone's name
    pub(crate) name: String,
    /// Adopt without asking
    #[arg(short, long, conflicts_with = "dry_run")]
    pub(crate) yes: bool,
    /// Only print what would change
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    #[command(flatten)]
    pub(crate) connection: Connection,
}
