//! The `preStop` hook of a pod's sidecar, which the kubelet runs as soon as the pod is deleted.
//!
//! It creates a file that Envoy's inbounds look for with each response. A change of routes would miss the requests in
//! progress. Draining the listeners would delay the end of each HTTP/1.0 response without a length.

use std::io::ErrorKind;

use anyhow::{Context as _, Result};
use higuma_api::TERMINATION_FILE_VARIABLE;

/// Makes each further response of the pod ask its client to reconnect (`higuma dp pre-stop`).
///
/// # Errors
/// Fails outside a sidecar's container.
pub fn pre_stop() -> Result<()> {
    let path = std::env::var(TERMINATION_FILE_VARIABLE).context(TERMINATION_FILE_VARIABLE)?;
    std::fs::write(&path, "").with_context(|| format!("failed to create {path}"))
}

/// Undoes [`pre_stop`], which also runs when only the sidecar's container restarts.
pub(crate) fn undo() -> Result<()> {
    let Ok(path) = std::env::var(TERMINATION_FILE_VARIABLE) else { return Ok(()) };
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("failed to remove {path}")),
    }
}
