//! Deregistration of the proxy before Envoy stops (`POST /leave`).

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use http::StatusCode;
use serde::Serialize;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::ControlPlane;
use crate::status::Status;

/// The control plane responds once peers have acknowledged the removal. A slow one must not block
/// shutdown.
pub(super) const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a proxy keeps trying if it has no stream, or its zone cannot write. It covers the election of a new zone leader.
pub(super) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest time that a leaving proxy waits for Kuma to delete its mirror. It covers the election
/// of a new zone leader.
pub(super) const MIRROR_TIMEOUT: Duration = Duration::from_secs(30);
/// The time that Kuma's proxies get to apply that deletion. Kuma needs about two seconds.
pub(super) const MIRROR_GRACE: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The body of `POST /leave`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct LeaveRequest<'a> {
    /// See [`ProxyDocument::scope`](crate::ProxyDocument::scope).
    pub(super) mesh: &'a str,
    pub(super) name: &'a str,
    /// The ID from the bootstrap request, so that a successor with the same name is unaffected.
    pub(super) instance: &'a str,
    /// Whether the departure is confirmed only if disconnected proxies and other zones can learn of it too.
    pub(super) confirm_all: bool,
}

/// Whether other proxies are known to have stopped calling this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Departure {
    Confirmed,
    Unconfirmed,
}

/// The result of asking each replica once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// The zone has removed the proxy.
    Left(Departure),
    /// The zone is reachable, but has no leader, or no replica has the proxy's stream.
    Pending,
    Failed,
}

impl LeaveRequest<'_> {
    /// Notifies the replica that serves the stream, falling back to the others. If that fails, closing Envoy's stream
    /// eventually has the same effect.
    pub(super) async fn send(&self, control_plane: &ControlPlane, status: &Status) -> Departure {
        let ask = || self.try_replicas(control_plane, status);
        // The first request may use a connection that a restarted replica no longer knows.
        let ask_twice = async {
            match ask().await {
                Outcome::Failed => ask().await,
                outcome => outcome,
            }
        };
        match timeout(LEAVE_TIMEOUT, ask_twice).await {
            Ok(Outcome::Left(departure)) => return departure,
            Ok(Outcome::Pending) => {}
            Ok(Outcome::Failed) => return Departure::Unconfirmed,
            Err(_) => {
                tracing::warn!(
                    "leave request timed out after {LEAVE_TIMEOUT:?}; continuing shutdown"
                );
                return Departure::Unconfirmed;
            }
        }

        tracing::info!("the zone cannot remove this proxy yet; retrying");
        status.reconnects_to_leave.store(true, Relaxed);
        let retries = async {
            loop {
                if let Outcome::Left(departure) = ask().await {
                    return departure;
                }
                sleep(RETRY_DELAY).await;
            }
        };
        let result = timeout(RECONNECT_TIMEOUT, retries).await;
        status.reconnects_to_leave.store(false, Relaxed);
        result.unwrap_or_else(|_| {
            tracing::warn!("failed to leave within {RECONNECT_TIMEOUT:?}; continuing shutdown");
            Departure::Unconfirmed
        })
    }

    /// Waits until Kuma's proxies no longer call this one. Its Envoy keeps serving them meanwhile.
    pub(super) async fn wait_unmirrored(&self, control_plane: &ControlPlane) {
        tracing::info!("waiting until this proxy's mirror is deleted from Kuma");
        let confirmed = async {
            loop {
                for address in control_plane.addresses().iter() {
                    let response =
                        timeout(LEAVE_TIMEOUT, control_plane.post(address, "/unmirrored", self));
                    if matches!(response.await, Ok(Ok(response)) if flag(&response.body, "confirmed"))
                    {
                        return;
                    }
                }
                sleep(RETRY_DELAY).await;
            }
        };
        match timeout(MIRROR_TIMEOUT, confirmed).await {
            Ok(()) => sleep(MIRROR_GRACE).await,
            Err(_) => tracing::warn!(
                "timed out after {MIRROR_TIMEOUT:?} waiting for the deletion of this proxy's mirror, so \
                 calls from Kuma may fail; run `higuma migrate status`"
            ),
        }
    }

    async fn try_replicas(&self, control_plane: &ControlPlane, status: &Status) -> Outcome {
        let first = status.replica();
        let first = first.as_deref();
        let mut outcome = Outcome::Failed;
        let others = control_plane.addresses();
        let others = others.iter().map(String::as_str);
        for address in first.into_iter().chain(others.filter(|address| Some(*address) != first)) {
            match control_plane.post(address, "/leave", self).await {
                Ok(response) if response.status.is_success() => {
                    control_plane.set_mirrored(flag(&response.body, "mirrored"));
                    if flag(&response.body, "pending") {
                        return Outcome::Pending;
                    }

                    tracing::info!(control_plane = address, "left the mesh");
                    if flag(&response.body, "confirmed") {
                        return Outcome::Left(Departure::Confirmed);
                    }
                    tracing::warn!(
                        "some proxies have not confirmed that, and may still call this one"
                    );
                    return Outcome::Left(Departure::Unconfirmed);
                }
                Ok(response) if response.status == StatusCode::NOT_FOUND => {
                    outcome = Outcome::Pending;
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
        outcome
    }
}

fn flag(body: &[u8], name: &str) -> bool {
    serde_json::from_slice::<Value>(body).is_ok_and(|body| body[name] == true)
}
