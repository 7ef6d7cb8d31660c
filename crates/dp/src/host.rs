//! What the operator of this host lets policies do (`--capabilities`).
//!
//! The zone leaves out the files, code and literal addresses that the host refuses. What a name resolves
//! to is known only here, so the agent checks that.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::Context as _;
use higuma_dns::FilteringResolver;
use higuma_model::capability::{is_local_address, is_local_host};
use higuma_model::{Capabilities, Capability, printable};
use higuma_serve::{LogRateLimiter, Tasks};
use tokio::net::{TcpListener, lookup_host};
use tokio_util::sync::CancellationToken;

pub(crate) const DEFAULT_CAPABILITIES: Capabilities =
    Capabilities::new(&[Capability::Files, Capability::Code]);

/// The capabilities that concern a host.
const HOST_CAPABILITIES: Capabilities =
    DEFAULT_CAPABILITIES.union(Capabilities::new(&[Capability::LocalAddresses]));

/// Parses `--capabilities`.
pub(crate) fn parse_capabilities(text: &str) -> Result<Capabilities, String> {
    let parsed = text.parse().ok();
    parsed
        .filter(|parsed| HOST_CAPABILITIES.union(*parsed) == HOST_CAPABILITIES)
        .ok_or_else(|| format!("expected none, or some of {HOST_CAPABILITIES}"))
}

/// Returns the addresses of a policy's `HOST:PORT` that the agent may connect to. There is at least one.
///
/// # Errors
/// Fails if the name has no addresses, or only local ones that the host refuses.
pub(crate) async fn resolve(
    capabilities: Capabilities,
    address: &str,
) -> io::Result<Vec<SocketAddr>> {
    let mut addresses = Vec::from_iter(lookup_host(address).await?);
    if addresses.is_empty() {
        return Err(io::Error::other("the name has no addresses"));
    }

    // The author of a policy that names a local address openly was authorized to.
    let host = address.rsplit_once(':').map_or("", |(host, _)| host);
    if !capabilities.contains(Capability::LocalAddresses)
        && !is_local_host(host.trim_matches(['[', ']']))
    {
        addresses.retain(|address| !is_local_address(address.ip()));
    }
    if addresses.is_empty() {
        return Err(io::Error::other(
            "it has a local address; add local-addresses to --capabilities",
        ));
    }
    Ok(addresses)
}

/// Starts the name server for Envoy, unless the host allows local addresses. It runs until `done`.
///
/// # Errors
/// Fails if no loopback port is free.
pub(crate) async fn start_resolver(
    capabilities: Capabilities,
    tasks: &mut Tasks,
    done: CancellationToken,
) -> anyhow::Result<Option<SocketAddr>> {
    if capabilities.contains(Capability::LocalAddresses) {
        return Ok(None);
    }

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
    let listener = listener.context("failed to bind a loopback port for Envoy's DNS queries")?;
    let address = listener.local_addr()?;

    let limiter = LogRateLimiter::default();
    let resolver = FilteringResolver::new(move |name, ip| {
        limiter.log(|suppressed| {
            tracing::warn!(
                suppressed,
                "{} resolves to the local address {ip}, which policies may not use; to allow it, \
                 add local-addresses to --capabilities",
                printable(name)
            );
        });
    });
    tasks.spawn("resolver", async move {
        done.run_until_cancelled(resolver.serve(listener)).await;
        Ok(())
    });
    Ok(Some(address))
}
