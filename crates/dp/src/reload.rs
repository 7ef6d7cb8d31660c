//! Reloads the token, the client certificate and the CA when their files change.

use std::time::Duration;

use tokio::task::{JoinError, spawn_blocking};

use crate::ControlPlane;
use crate::bootstrap::{self, Request};
use crate::control_plane::Credentials;
use crate::status::{Link, Status};

/// How often the files are read. A change is used once two consecutive reads agree, so that a
/// partly written file is not.
const INTERVAL: Duration = Duration::from_secs(1);
/// Additional pause before files that could not be used are tried again.
const RETRY: Duration = Duration::from_secs(2);

/// Follows the files. Returns only if reading them panicked.
pub(crate) async fn follow(
    control_plane: &ControlPlane,
    request: &Request,
    status: &Status,
) -> JoinError {
    let mut previous = control_plane.client().credentials.clone();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let current = control_plane.client().credentials.clone();
        let (files, unreadable) = match spawn_blocking(|| current.reread()).await {
            Ok(read) => read,
            Err(panic) => return panic,
        };
        if files != previous {
            previous = files;
            continue;
        }
        let ca = reload_ca(control_plane, &files);
        let identity = reload_identity(control_plane, files, request, status).await;
        let error = unreadable.map(anyhow::Error::from).or_else(|| ca.and(identity).err());
        let error = error.map(|error| format!("still using the previous credentials: {error}"));
        let failed = error.is_some();
        status.reload_error.send_replace(error);
        if failed {
            tokio::time::sleep(RETRY).await;
        }
    }
}

/// Takes effect without asking the zone: a server must not be able to keep its own CA trusted.
fn reload_ca(control_plane: &ControlPlane, files: &Credentials) -> anyhow::Result<()> {
    let current = &control_plane.client().credentials;
    if files.ca != current.ca {
        let next = Credentials { ca: files.ca.clone(), ..current.clone() };
        control_plane.adopt(&control_plane.with_credentials(next)?);
        tracing::info!("reloaded the control plane's CA");
    }
    Ok(())
}

/// A working token or certificate is replaced only by one that the zone accepts.
async fn reload_identity(
    control_plane: &ControlPlane,
    files: Credentials,
    request: &Request,
    status: &Status,
) -> anyhow::Result<()> {
    let current = &control_plane.client().credentials;
    let next = Credentials { ca: current.ca.clone(), ..files };
    if next == *current {
        return Ok(());
    }
    let candidate = control_plane.with_credentials(next)?;
    if !matches!(*status.link.borrow(), Link::Starting | Link::Rejected(_)) {
        bootstrap::select(&candidate, request, |_| {}, || {}).await?;
    }
    control_plane.adopt(&candidate);
    tracing::info!("reloaded the proxy's credentials");
    Ok(())
}
