//! Runs one Envoy beside a workload: asks the zone's control plane for its bootstrap, starts it,
//! relays its ADS stream, watches it, and takes it out of the mesh in order.
//!
//! The proxy's document travels with the bootstrap request into Envoy's node metadata and so
//! lives exactly as long as Envoy's stream; nothing here registers or refreshes it. Envoy is not
//! restarted in place: when it ends, this process ends, and the process manager decides.
//!
//! ```text
//! file ──ProxyDocument──► POST /bootstrap ──► Envoy (child) ──ADS──► relay ──► control plane
//! application ──does it answer?──► POST /health
//! SIGTERM ──► POST /leave ──► healthcheck/fail, drain_listeners ──► SIGTERM to Envoy
//! ```

mod admin;
mod args;
pub mod bootstrap;
mod call;
mod control_plane;
mod document;
pub mod envoy;
mod expiry;
mod health;
mod lifecycle;
mod outbounds;
mod ports;
mod relay;
mod reload;
mod replicas;
mod scrape;
mod settings;
mod state;
mod status;
mod template;

pub use admin::{Admin, AdminAddress, AdminError};
pub use args::{ProxyArgs, RunArgs};
pub use call::CallError;
pub use control_plane::{ClientCertificate, ControlPlane};
pub use document::{DocumentError, ProxyDocument};
pub use envoy::{Envoy, ExecEnvoyArgs, Launcher, exec_envoy};
pub use lifecycle::{Sidecar, run_proxy};
pub use outbounds::{BindError, BoundOutbounds};
pub use template::{BadVariable, Variables};

use std::sync::{Mutex, MutexGuard};

use higuma_model::Kind;

/// Runs the Envoy of one Dataplane until SIGTERM or SIGINT: `higuma dp run`.
///
/// # Errors
/// A flag or the file is wrong, the control plane refuses the proxy, or Envoy ended by itself.
/// The message is for the user.
pub async fn run(mut args: RunArgs) -> anyhow::Result<()> {
    args.proxy.certificate = match (args.tls_cert, args.tls_key, &args.dataplane_token_file) {
        (None, None, _) => None,
        (Some(certificate), Some(key), None) => Some(ClientCertificate { certificate, key }),
        _ => anyhow::bail!(
            "--tls-cert and --tls-key belong together, and stand in place of --dataplane-token-file"
        ),
    };
    args.proxy.token_file = args.dataplane_token_file;
    let variables = args.proxy.variables()?;
    let document = ProxyDocument::read(&args.dataplane_file, Kind::Dataplane, &variables)?;
    let outbounds = args.bind_outbounds.then(BoundOutbounds::bind).transpose()?;
    let sidecar = Sidecar { outbounds, health_checks: !args.no_health_checks };
    run_proxy(document, args.proxy, Launcher::this_binary(), sidecar).await
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("invariant: nothing panics while it holds a lock")
}
