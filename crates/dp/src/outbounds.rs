//! Local routing for the VIPs of `.mesh` names. Routes cover the whole range, so new services
//! need no change on the host (ADR 0016). The control plane configures Envoy's listeners.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use higuma_model::vip::{PORT, RANGE as VIP_RANGE};
use rustix::io::Errno;

use crate::ProxyDocument;
use crate::ports::Listener;
use crate::redirect::{Stage, has_vip_rules, install_vip_rules, remove_vip_rules};
use crate::routes::{Change, Route};

/// Never allocated to a name, because its last octet is 0.
const RESERVED_VIP: Ipv4Addr = Ipv4Addr::new(240, 0, 0, 0);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A guard that routes the VIP range to this host. The last one in a network namespace removes the routes when it is
/// dropped, so that a replacement keeps those of its predecessor.
#[derive(Debug)]
pub struct BoundOutbounds {
    /// Tells other agents that this one needs the routes.
    announcement: Option<UdpSocket>,
    /// The ports of VIPs that are not redirected.
    bound_ports: BTreeSet<u16>,
    /// Whether the host has accepted the nftables rules.
    has_rules: bool,
}

/// A failure to set up `--bind-outbounds`.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error(
        "--bind-outbounds needs CAP_NET_ADMIN to route .mesh addresses to `lo`: run the \
         container with `--cap-add NET_ADMIN` (as root, or with the file capability), or \
         omit the flag and use the Dataplane's outbounds"
    )]
    NotPermitted,
    #[error("--bind-outbounds: interface `lo` is down; run `ip link set lo up`")]
    LoopbackDown,
    #[error("--bind-outbounds: failed to route 240.0.0.0/4 to `lo`: {0}")]
    Route(Errno),
    #[error(
        "--bind-outbounds: Envoy needs port {PORT} for .mesh names, but another process in \
         this network namespace has bound it on all addresses; move that process to \
         127.0.0.1 or another port"
    )]
    PortInUse,
    #[error(
        "--bind-outbounds: permission denied for port {PORT}: grant Envoy \
         CAP_NET_BIND_SERVICE, or set net.ipv4.ip_unprivileged_port_start=0"
    )]
    PortDenied,
    #[error("--bind-outbounds: failed to bind port {PORT} for .mesh names: {0}")]
    Port(std::io::Error),
}

impl BoundOutbounds {
    /// Adds the routes and rules, and checks that Envoy can bind its port.
    ///
    /// # Errors
    /// Fails if a capability is missing or the port is unavailable. The routes are not leaked.
    pub fn bind(document: &ProxyDocument) -> Result<Self, BindError> {
        let announcement = Stage::BindingOutbounds.announce();

        // With routes but no rules, a server on all addresses would accept the calls to its port.
        let networking = document.dataplane().unwrap_or_default().networking;
        let bound_ports = networking.bound_vip_ports();
        let installed = install_vip_rules(&bound_ports);
        add_routes().inspect_err(|_| remove_vip_rules())?;

        let has_rules = installed.is_ok();
        let bound = Self { announcement: announcement.ok(), bound_ports, has_rules };
        if let Err(error) = installed {
            tracing::warn!(
                "mesh names work only on port {PORT}, and a server that listens on 0.0.0.0 here will \
                 get the calls to its port of any of them: provide nftables, and make \
                 CAP_NET_ADMIN an ambient capability, so that `nft` inherits it ({error})"
            );
        }

        match TcpListener::bind((RESERVED_VIP, PORT)) {
            Ok(_) => Ok(bound),
            Err(error) => Err(match error.kind() {
                ErrorKind::AddrInUse => BindError::PortInUse,
                ErrorKind::PermissionDenied => BindError::PortDenied,
                _ => BindError::Port(error),
            }),
        }
    }
}

impl BoundOutbounds {
    /// Restores the rules whenever they are missing, as after a firewall's reload.
    pub(crate) async fn maintain(&self) -> Infallible {
        if !self.has_rules {
            std::future::pending::<()>().await;
        }

        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let ports = self.bound_ports.clone();
            // A panic has been reported by then, and the next check repeats the work.
            drop(tokio::task::spawn_blocking(move || restore_rules(&ports)).await);
        }
    }

    /// Returns a placeholder for all VIP listeners, to detect a second proxy in the network
    /// namespace.
    pub(crate) fn listener(&self) -> Listener {
        let address = SocketAddr::from((RESERVED_VIP, PORT));
        Listener { address, field: "--bind-outbounds".to_owned() }
    }
}

fn add_routes() -> Result<(), BindError> {
    match Route::LOCAL_VIPS.change(Change::Add) {
        Ok(()) | Err(Errno::EXIST) => Ok(()),
        Err(Errno::PERM | Errno::ACCESS) => Err(BindError::NotPermitted),
        Err(Errno::NETDOWN) => Err(BindError::LoopbackDown),
        Err(error) => Err(BindError::Route(error)),
    }
}

fn restore_rules(bound_ports: &BTreeSet<u16>) {
    if has_vip_rules() {
        return;
    }

    match install_vip_rules(bound_ports) {
        Ok(()) => {
            tracing::warn!("restored the nftables rules of --bind-outbounds, which were missing")
        }
        Err(error) => tracing::error!("failed to restore the rules of --bind-outbounds: {error}"),
    }
}

impl Drop for BoundOutbounds {
    fn drop(&mut self) {
        drop(self.announcement.take());
        if Stage::BindingOutbounds.may_be_announced() {
            return;
        }

        if let Err(error) = Route::LOCAL_VIPS.change(Change::Remove) {
            let (range, length) = VIP_RANGE;
            tracing::warn!(%error, "failed to remove the local routes for {range}/{length}");
        }
        remove_vip_rules();

        // An agent that has started meanwhile may have found them in place.
        if Stage::BindingOutbounds.may_be_announced() {
            install_vip_rules(&self.bound_ports).ok();
            add_routes().ok();
        }
    }
}
