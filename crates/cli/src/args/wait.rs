//! Waiting until a change has arrived.

use std::time::Duration;

use clap::{Args, ValueEnum};

use super::{Connection, duration};
use crate::output::Format;

/// Who has to have a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Receivers {
    /// Every control plane replica of every zone
    Zones,
    /// Every registered proxy
    Proxies,
}

/// For verbs that change something.
#[derive(Debug, Args)]
pub(crate) struct Waiting {
    /// Wait until the change is in effect at every registered proxy; with =zones, until all zone control
    /// planes have it
    #[arg(long, value_name = "zones|proxies", value_enum, num_args = 0..=1, require_equals = true,
        default_missing_value = "proxies", hide_possible_values = true)]
    pub(crate) wait: Option<Receivers>,
    /// How long to wait (500ms, 10s, 1m); then the exit code is 5 (some are late) or 6 (some are silent)
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
    pub(crate) timeout: Duration,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  higuma wait                               until all that was written so far runs everywhere
  higuma wait --version 120 --for zones
  higuma wait --version 120 --timeout 5m -o json

Any node of the global answers for all zones. After the timeout, the exit code is 5 if a connected proxy or \
zone is late, and 6 if only silent ones are missing. Both are named. Zones that are disabled, and zones and \
Dataplanes that never connected, are not waited for.")]
pub(crate) struct WaitArgs {
    /// The version that a change was applied at [default: the newest]
    #[arg(long, value_name = "V")]
    pub(crate) version: Option<u64>,
    /// Who has to have it
    #[arg(long = "for", value_enum, default_value = "proxies")]
    pub(crate) receivers: Receivers,
    /// How long to wait (500ms, 10s, 1m)
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
    pub(crate) timeout: Duration,
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    #[command(flatten)]
    pub(crate) connection: Connection,
}
