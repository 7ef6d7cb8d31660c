//! The agent that runs one Envoy next to a workload. It fetches the bootstrap from the zone control
//! plane, supervises Envoy, relays its ADS stream and shuts it down gracefully.
//!
//! The bootstrap request carries the proxy's document into Envoy's node metadata, so registration
//! is tied to the ADS stream and needs no refresh. The agent does not restart Envoy: if Envoy
//! exits, the agent exits too and leaves the restart to the process manager.
//!
//! ```text
//! file ──ProxyDocument──► POST /bootstrap ──► Envoy (child) ──ADS──► relay ──► control plane
//! application ──health check──► POST /health
//! Envoy ──access log pipe──► TCP collectors
//! SIGTERM ──► POST /leave ──► healthcheck/fail, drain_listeners ──► SIGTERM to Envoy
//! ```

mod access_log;
mod admin;
mod args;
pub mod bootstrap;
mod call;
pub mod cni;
mod control_plane;
mod dns;
mod document;
pub mod envoy;
mod expiry;
mod health;
mod host;
mod kubelet;
mod lifecycle;
mod log_rotation;
mod outbounds;
mod overload;
mod ports;
mod pre_stop;
mod query;
pub mod redirect;
mod relay;
mod reload;
mod replicas;
mod routes;
mod scrape;
mod service;
mod settings;
mod state;
mod status;
mod template;
mod upstream_limit;

pub use admin::{Admin, AdminAddress, AdminError};
pub use args::{ProxyArgs, RunArgs};
pub use call::CallError;
pub use control_plane::{ClientCertificate, ControlPlane};
pub use document::{DocumentError, ProxyDocument};
pub use envoy::{Envoy, ExecEnvoyArgs, Launcher, exec_envoy};
pub use kubelet::KubeletArgs;
pub use lifecycle::{Sidecar, run_proxy};
pub use outbounds::BoundOutbounds;
pub use ports::ReservedPort;
pub use pre_stop::pre_stop;
pub use service::ServiceArgs;
pub use template::{VariableError, Variables};

use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard};

use higuma_model::Kind;
use higuma_model::spec::IpFamilyMode;
pub use redirect::ipv6::Families;

/// Runs the Envoy of one Dataplane until SIGTERM or SIGINT (`higuma dp run`).
///
/// # Errors
/// Returns a user-facing error if a flag or the file is invalid, the control plane rejects the
/// proxy, or Envoy exits unexpectedly.
pub async fn run(mut args: RunArgs) -> anyhow::Result<()> {
    pre_stop::undo()?;
    args.proxy.certificate = match (args.tls_cert, args.tls_key, &args.dataplane_token_file) {
        (None, None, _) => None,
        (Some(certificate), Some(key), None) => Some(ClientCertificate { certificate, key }),
        _ => anyhow::bail!(
            "--tls-cert and --tls-key must be set together, and cannot be combined with \
             --dataplane-token-file"
        ),
    };
    args.proxy.token_file = args.dataplane_token_file;
    let (mut document, reserved_port) = if let Some(file) = &args.dataplane_file {
        (ProxyDocument::read(file, Kind::Dataplane, &args.proxy.variables()?)?, None)
    } else {
        args.service.validate(args.bind_outbounds)?;
        let (document, reserved_port) =
            args.service.document(&args.proxy.cp, args.dns_port).await?;
        (document, Some(reserved_port))
    };
    let transparent = document.dataplane().and_then(|own| own.networking.transparent().cloned());
    let mut families = Families::Configured;
    if let Some(settings) = &transparent {
        anyhow::ensure!(
            !args.bind_outbounds,
            "a transparent proxy needs no --bind-outbounds: omit it"
        );
        check_service_addresses(&document)?;
        check_outbound_addresses(&document)?;
        // A pod gets its rules later.
        if reserved_port.is_none() && !args.kubelet.is_in_pod() {
            redirect::check(settings, args.dns_port).await?;
        }
        if settings.ip_family_mode == IpFamilyMode::UnSpecified && !dns::has_ipv6() {
            document.set_ipv4_only();
            families = Families::Ipv4Detected;
        }
    }
    let dns_port = transparent.map(|_| args.dns_port);
    let outbounds = args.bind_outbounds.then(|| BoundOutbounds::bind(&document)).transpose()?;
    let automatic_port = reserved_port.as_ref().and_then(|it| exposed_port(&document, it.port));
    let sidecar = Sidecar {
        outbounds,
        health_checks: !args.no_health_checks,
        reserved_port,
        automatic_port,
        dns_port,
        families,
        max_inbound_connections: args.max_inbound_connections,
        kubelet: args.kubelet,
    };
    run_proxy(document, args.proxy, Launcher::current_exe(), sidecar).await
}

/// Returns `port` if an inbound uses it on an address that other hosts can reach.
fn exposed_port(document: &ProxyDocument, port: u16) -> Option<u16> {
    let inbounds = document.dataplane()?.networking.inbound;
    let inbound = inbounds.iter().find(|inbound| inbound.port == port)?;
    let address: IpAddr = inbound.address.parse().ok()?;
    (!address.is_loopback()).then_some(port)
}

/// Rejects the addresses with which the application of a transparent proxy could see its callers as its own host.
fn check_service_addresses(document: &ProxyDocument) -> anyhow::Result<()> {
    let Some(dataplane) = document.dataplane() else { return Ok(()) };
    for inbound in &dataplane.networking.inbound {
        let Ok(address) = inbound.service_address.parse::<IpAddr>() else { continue };
        anyhow::ensure!(
            !address.is_unspecified(),
            "serviceAddress (or --service-address) {address} would make all callers appear as \
             localhost: omit it if the application listens on all addresses"
        );

        let canonical = address.to_canonical();
        anyhow::ensure!(
            address == canonical,
            "serviceAddress (or --service-address) {address} is an IPv4-mapped address: use {canonical}"
        );
    }
    Ok(())
}

/// Rejects the outbounds that a transparent proxy could not serve. It listens only on loopback addresses, and the
/// host's calls to itself are not redirected.
fn check_outbound_addresses(document: &ProxyDocument) -> anyhow::Result<()> {
    const REMEDY: &str =
        "use 127.0.0.1, or remove the outbound and call the service by its mesh name";

    let Some(dataplane) = document.dataplane() else { return Ok(()) };
    for (index, outbound) in dataplane.networking.outbound.iter().enumerate() {
        let Ok(address) = outbound.bind_address().parse::<IpAddr>() else { continue };
        let address = address.to_canonical();
        anyhow::ensure!(
            !address.is_unspecified(),
            "networking.outbound[{index}].address: in a transparent proxy, {address} would take the \
             calls to port {} of all other hosts: {REMEDY}",
            outbound.port
        );
        anyhow::ensure!(
            address.is_loopback() || !health::is_own_address(address),
            "networking.outbound[{index}].address: a transparent proxy cannot listen on {address}, \
             so this host's calls would be refused: {REMEDY}"
        );
    }
    Ok(())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("invariant: lock is not poisoned")
}
