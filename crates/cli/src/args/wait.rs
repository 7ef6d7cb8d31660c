//! Arguments for waiting until a change has propagated.

use std::time::Duration;

use clap::{Args, ValueEnum};

use super::{Connection, duration};
use crate::output::Format;

/// The components that must receive a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum WaitTarget {
    /// Every control plane replica of every zone
    Zones,
    /// Every registered proxy
    Proxies,
}

/// The `--wait` and `--timeout` flags of mutating commands.
#[derive(Debug, Args)]
pub(crate) struct WaitFlags {
    /// Wait for the change to propagate
    ///
    /// Waits until the change is in effect on every registered proxy. With --wait=zones, waits only
    /// for the zone control planes.
    #[arg(long, value_name = "zones|proxies", value_enum, num_args = 0..=1, require_equals = true,
        default_missing_value = "proxies", hide_possible_values = true)]
    pub(crate) wait: Option<WaitTarget>,
    /// Timeout for --wait (90s, 5m, 1h)
    ///
    /// On timeout, the exit code is 5 if a proxy or zone is lagging, or 6 if one is not responding.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    pub(crate) timeout: Duration,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma wait   # wait for all changes so far
  higuma wait --version 120 --for zones
  higuma wait --version 120 --mesh shop --timeout 5m -o json

Any global node can report on all zones. On timeout, the command lists the pending proxies and
zones. The exit code is 5 if a connected one is lagging, or 6 if only unresponsive ones remain.
It is also 5 while a zone skips a resource that was written at this control plane.
Disabled zones, and zones and Dataplanes that never connected, are ignored.")]
pub(crate) struct WaitArgs {
    /// Version to wait for [default: latest]
    #[arg(long, value_name = "V")]
    pub(crate) version: Option<u64>,
    /// Meshes to wait for, separated by commas [default: all]
    #[arg(short, long, value_name = "MESH", value_delimiter = ',')]
    pub(crate) mesh: Vec<String>,
    /// Components to wait for
    #[arg(long = "for", value_enum, default_value = "proxies")]
    pub(crate) target: WaitTarget,
    /// Maximum time to wait (90s, 5m, 1h)
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    pub(crate) timeout: Duration,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    #[command(flatten)]
    pub(crate) connection: Connection,
}
