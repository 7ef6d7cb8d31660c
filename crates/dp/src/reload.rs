//! Reloads the token, the client certificate and the CA when their files change.

use std::time::Duration;

use tokio::task::{JoinError, spawn_blocking};

use crate::ControlPlane;
use crate::bootstrap::{self, Request};
use crate::control_plane::Credentials;
use crate::status::{Link, Status};

/// A change is applied only after two consecutive reads agree, to skip partly written files.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Additional delay before unusable files are retried.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Polls the files for changes. Returns only if reading them panicked.
pub(crate) async fn watch_files(
    control_plane: &ControlPlane,
    request: &Request,
    status: &Status,
) -> JoinError {
    let mut previous = control_plane.client().credentials.clone();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let current = control_plane.client().credentials.clone();
        let (files, read_error) = match spawn_blocking(|| current.reread()).await {
            Ok(read) => read,
            Err(panic) => return panic,
        };
        if files != previous {
            previous = files;
            continue;
        }
        let ca = reload_ca(control_plane, &files);
        let identity = reload_identity(control_plane, files, request, status).await;
        let error = read_error.map(anyhow::Error::from).or_else(|| ca.and(identity).err());
        let error = error.map(|error| format!("still using the previous credentials: {error}"));
        let failed = error.is_some();
        status.reload_error.send_replace(error);
        if failed {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Applies a new CA without contacting the zone, so that a server cannot keep its own CA trusted.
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
