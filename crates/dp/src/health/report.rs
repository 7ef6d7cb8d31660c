//! Health reports to the zone control plane (`POST /health`).

use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use http::StatusCode;
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::Statuses;
use crate::ControlPlane;
use crate::bootstrap::{LogRateLimiter, failure_backoff};

/// Interval for resending an unchanged report. Until then, a restarted replica uses its stored
/// state.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The health of one inbound's application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct InboundHealth {
    /// The inbound's port and address, as in the Dataplane.
    pub(super) port: u16,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) address: String,
    pub(super) ready: bool,
    /// Whether the proxy is transparent, and this inbound has not been ready since it started.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_starting: bool,
    /// The application's address, if it differs from the Dataplane's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) service_address: Option<IpAddr>,
}

/// The body of `POST /health`.
#[derive(Serialize)]
struct Report<'a> {
    mesh: &'a str,
    name: &'a str,
    instance: &'a str,
    inbounds: &'a [InboundHealth],
}

/// Sends health reports to one replica. Every replica receives them, because any may serve Envoy.
pub(super) async fn report_loop(
    control_plane: &ControlPlane,
    address: String,
    [mesh, name, instance]: &[String; 3],
    mut statuses: watch::Receiver<Statuses>,
) -> Infallible {
    let (mut backoff, mut log_limiter) = (failure_backoff(), LogRateLimiter::default());
    // An empty report would mark every inbound as healthy.
    drop(statuses.wait_for(|all| all.iter().any(Option::is_some)).await);
    loop {
        let inbounds = statuses.borrow_and_update().clone();
        let inbounds: Vec<InboundHealth> = inbounds.into_iter().flatten().collect();
        let report = Report { mesh, name, instance, inbounds: &inbounds };
        let delay = match control_plane.post(&address, "/health", &report).await {
            Ok(response) if response.status == StatusCode::OK => {
                (backoff, log_limiter) = (failure_backoff(), LogRateLimiter::default());
                REPORT_INTERVAL
            }
            failed => {
                let error = failed
                    .map_or_else(|error| error.to_string(), |response| response.status.to_string());
                if log_limiter.should_log(&error, false, Instant::now()) {
                    tracing::warn!(
                        control_plane = address,
                        error,
                        "failed to report application health; retrying"
                    );
                }
                backoff.next_delay()
            }
        };
        // The sender outlives this task.
        drop(timeout(delay, statuses.changed()).await);
    }
}
