//! The zone ingress: an Envoy that routes connections from other zones to local services by SNI.
//! This crate also starts the zone [`egress`], and delegates everything but their flags to `dp`.

pub mod egress;

use std::path::PathBuf;

use anyhow::bail;
use clap::Args;
use higuma_dp::{Launcher, ProxyArgs, ProxyDocument, Sidecar, run_proxy};
use higuma_model::Kind;
use serde_json::Value;

const RUN_EXAMPLES: &str = "\
Example:
  higuma ingress run --ingress-file ingress.yaml --cp east.internal:5678 \\
    --tls-ca ca.pem --zone-token-file east.token

Example ingress.yaml, which other zones reach at 203.0.113.7:10001:
  type: ZoneIngress
  name: ingress-1
  networking:
    address: 10.1.0.2
    port: 10001
    advertisedAddress: 203.0.113.7
    advertisedPort: 10001";

/// Run a zone ingress proxy.
#[derive(Args, Clone, Debug)]
#[command(after_help = RUN_EXAMPLES)]
pub struct RunArgs {
    /// File with the ZoneIngress resource (YAML or JSON)
    #[arg(long, env = "HIGUMA_INGRESS_FILE", value_name = "FILE")]
    pub ingress_file: PathBuf,
    /// File with the token that authenticates this ingress
    ///
    /// Create it with `higuma generate zone-token`. The file is reloaded when it changes.
    #[arg(long, env = "HIGUMA_ZONE_TOKEN_FILE", value_name = "FILE")]
    pub zone_token_file: Option<PathBuf>,
    #[command(flatten)]
    pub proxy: ProxyArgs,
}

/// Runs Envoy for one ZoneIngress until SIGTERM or SIGINT.
///
/// # Errors
/// Returns a user-facing error if a flag or the file is invalid, the control plane rejects the
/// ingress, or Envoy exits unexpectedly.
pub async fn run(mut args: RunArgs) -> anyhow::Result<()> {
    args.proxy.token_file = args.zone_token_file;
    let document =
        ProxyDocument::read(&args.ingress_file, Kind::ZoneIngress, &args.proxy.variables()?)?;
    check_advertised(&document)?;
    run_proxy(document, args.proxy, Launcher::current_exe(), Sidecar::default()).await
}

/// Requires an advertised address, which is the only way for other zones to reach the ingress.
fn check_advertised(document: &ProxyDocument) -> anyhow::Result<()> {
    let networking = &document.value["networking"];
    let address = networking["advertisedAddress"].as_str().unwrap_or_default();
    let port = networking["advertisedPort"].as_u64().unwrap_or_default();
    if address.is_empty() || port == 0 || matches!(networking, Value::Null) {
        bail!(
            "ZoneIngress {}: networking.advertisedAddress and networking.advertisedPort are \
             required; set them to the address that other zones connect to",
            document.name
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(networking: &str) -> ProxyDocument {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ingress.yaml");
        let text = format!("type: ZoneIngress\nname: i\nnetworking: {networking}\n");
        std::fs::write(&path, text).unwrap();
        ProxyDocument::read(&path, Kind::ZoneIngress, &higuma_dp::Variables::default()).unwrap()
    }

    #[test]
    fn requires_advertised_address() {
        let complete =
            "{address: 10.0.0.1, port: 10001, advertisedAddress: 1.2.3.4, advertisedPort: 9}";
        assert!(check_advertised(&read(complete)).is_ok());
        let error = check_advertised(&read("{address: 10.0.0.1, port: 10001}")).unwrap_err();
        assert!(error.to_string().contains("networking.advertisedAddress"), "{error}");
    }
}
