//! Deregistration of the proxy before Envoy stops (`POST /leave`).

use std::time::Duration;

use serde::Serialize;
use tokio::time::timeout;

use crate::ControlPlane;

/// The control plane responds once peers have acknowledged the removal. A slow one must not block
/// shutdown.
pub(super) const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The body of `POST /leave`.
#[derive(Debug, Serialize)]
pub(super) struct LeaveRequest<'a> {
    /// See [`ProxyDocument::scope`](crate::ProxyDocument::scope).
    pub(super) mesh: &'a str,
    pub(super) name: &'a str,
    /// The ID from the bootstrap request, so that a successor with the same name is unaffected.
    pub(super) instance: &'a str,
}

impl LeaveRequest<'_> {
    /// Notifies the replica that serves the stream, falling back to the others. Failures are only
    /// logged, because closing Envoy's stream eventually has the same effect.
    pub(super) async fn send(&self, control_plane: &ControlPlane, first: Option<&str>) {
        if timeout(LEAVE_TIMEOUT, self.try_replicas(control_plane, first)).await.is_err() {
            tracing::warn!("leave request timed out after {LEAVE_TIMEOUT:?}; continuing shutdown");
        }
    }

    async fn try_replicas(&self, control_plane: &ControlPlane, first: Option<&str>) {
        let others = control_plane.addresses();
        let others = others.iter().map(String::as_str);
        for address in first.into_iter().chain(others.filter(|address| Some(*address) != first)) {
            match control_plane.post(address, "/leave", self).await {
                Ok(response) if response.status.is_success() => {
                    tracing::info!(control_plane = address, "left the mesh");
                    return;
                }
                Ok(response) => {
                    let status = response.status.as_u16();
                    tracing::warn!(control_plane = address, status, "leave request failed");
                }
                Err(error) => {
                    tracing::warn!(control_plane = address, %error, "leave request failed");
                }
            }
        }
    }
}
