//! The `preStop` hook of a pod's sidecar.
//!
//! The kubelet runs it as soon as the pod is deleted, but signals the agent only after the application has exited.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow};
use clap::Args;

use crate::relay::Sockets;
use crate::{Admin, AdminAddress};

/// The flags of `higuma dp run` that locate Envoy's admin interface.
#[derive(Args, Debug)]
pub struct PreStopArgs {
    #[arg(long, env = "HIGUMA_ADMIN")]
    admin: Option<SocketAddr>,
    #[arg(long, env = "HIGUMA_WORK_DIR")]
    work_dir: Option<PathBuf>,
}

/// Makes each further response of the pod ask its client to reconnect (`higuma dp pre-stop`). Unlike a change of
/// routes, that includes the requests in progress, and needs no control plane.
///
/// # Errors
/// Fails if no Envoy responds.
pub async fn pre_stop(args: PreStopArgs) -> Result<()> {
    let mut addresses = Vec::from_iter(args.admin.map(AdminAddress::Port));
    if addresses.is_empty() {
        let sockets = Sockets::find_admin(args.work_dir.as_deref());
        let sockets = sockets.context("failed to look for Envoy's admin socket")?;
        addresses.extend(sockets.into_iter().map(AdminAddress::Socket));
    }

    let mut failure = anyhow!("it has not started");
    for address in addresses {
        match Admin::new(&address)?.drain_inbound_connections().await {
            Ok(()) => return Ok(()),
            Err(error) => failure = error.into(),
        }
    }
    Err(failure.context("failed to drain the inbound connections of Envoy"))
}
