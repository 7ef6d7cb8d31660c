//! The zone egress: an Envoy through which traffic to other zones and to external services leaves.

use std::path::PathBuf;

use clap::Args;
use higuma_dp::{Launcher, ProxyArgs, ProxyDocument, Sidecar, run_proxy};
use higuma_model::Kind;

const RUN_EXAMPLES: &str = "\
Example:
  higuma egress run --egress-file egress.yaml --cp east.internal:5678 \\
    --tls-ca ca.pem --zone-token-file egress.token

Example egress.yaml:
  type: ZoneEgress
  name: egress-1
  networking:
    address: 10.1.0.3
    port: 10002

A mesh uses its zones' egresses once it sets routing.zoneEgress: true.";

/// Run a zone egress proxy.
#[derive(Args, Clone, Debug)]
#[command(after_help = RUN_EXAMPLES)]
pub struct RunArgs {
    /// File with the ZoneEgress resource (YAML or JSON)
    #[arg(long, env = "HIGUMA_EGRESS_FILE", value_name = "FILE")]
    pub egress_file: PathBuf,
    /// File with the token that authenticates this egress
    ///
    /// Create it with `higuma generate zone-token --scope egress`. The file is reloaded when it changes.
    #[arg(long, env = "HIGUMA_ZONE_TOKEN_FILE", value_name = "FILE")]
    pub zone_token_file: Option<PathBuf>,
    #[command(flatten)]
    pub proxy: ProxyArgs,
}

/// Runs Envoy for one ZoneEgress until SIGTERM or SIGINT.
///
/// # Errors
/// As for [`crate::run`].
pub async fn run(mut args: RunArgs) -> anyhow::Result<()> {
    args.proxy.token_file = args.zone_token_file;
    let document =
        ProxyDocument::read(&args.egress_file, Kind::ZoneEgress, &args.proxy.variables()?)?;
    run_proxy(document, args.proxy, Launcher::current_exe(), Sidecar::default()).await
}
