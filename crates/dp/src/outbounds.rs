//! `--bind-outbounds`: redirects the calls to the VIPs of mesh names, and no other traffic (ADR 0016). The routes and
//! rules cover the whole range, so new services need no change on the host.

use std::convert::Infallible;
use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Result, ensure};
use higuma_model::vip;

use crate::ProxyDocument;
use crate::ports::{Listener, listeners};
use crate::redirect::{Stage, vips};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A guard that redirects the VIPs to the proxy. The last one in a network namespace ends that when it is dropped, so
/// that a replacement keeps the redirection of its predecessor.
#[derive(Debug)]
pub struct BoundOutbounds {
    /// Tells other agents that this one needs the redirection.
    announcement: Option<UdpSocket>,
}

impl BoundOutbounds {
    /// Adds the rules and routes.
    ///
    /// # Errors
    /// Fails without changing the host if `nft` or a capability is missing, the host has a transparent proxy, or the
    /// Dataplane listens on all addresses.
    pub fn bind(document: &ProxyDocument) -> Result<Self> {
        check_listeners(document)?;
        vips::check_host()?;

        let bound = Self { announcement: Stage::BindingOutbounds.announce().ok() };
        vips::install()?;
        Ok(bound)
    }

    /// Restores the rules whenever they are missing, as after a firewall's reload. Calls fail until then.
    pub(crate) async fn maintain(&self) -> Infallible {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            // A panic has been reported by then, and the next check repeats the work.
            drop(tokio::task::spawn_blocking(restore).await);
        }
    }

    /// Returns the listener that gets the redirected calls.
    pub(crate) fn listener(&self) -> Listener {
        Listener { address: vip::REDIRECT.into(), field: "--bind-outbounds".to_owned() }
    }
}

/// Envoy hands a redirected call without a listener of its own to one that has the same port on all addresses.
fn check_listeners(document: &ProxyDocument) -> Result<()> {
    for Listener { address, field } in listeners(document) {
        let ip = address.ip().to_canonical();
        ensure!(
            !ip.is_unspecified(),
            "with --bind-outbounds, {address} ({field}) would get the calls to that port of any mesh \
             name: set its address to one of this host"
        );
    }
    Ok(())
}

fn restore() {
    if vips::has_rules() {
        return;
    }

    match vips::install() {
        Ok(()) => {
            tracing::warn!("restored the nftables rules of --bind-outbounds, which were missing")
        }
        Err(error) => tracing::error!("calls to mesh names fail: {error:#}"),
    }
}

impl Drop for BoundOutbounds {
    fn drop(&mut self) {
        drop(self.announcement.take());
        if Stage::BindingOutbounds.may_be_announced() {
            return;
        }

        vips::uninstall();

        // An agent that has started meanwhile may have found them in place.
        if Stage::BindingOutbounds.may_be_announced() {
            vips::install().ok();
        }
    }
}
