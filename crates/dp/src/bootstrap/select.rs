//! Chooses a replica. `POST /bootstrap` serves as the probe, because it runs the same checks as
//! opening an ADS stream but registers nothing.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::StatusCode;
use serde_json::Value;

use super::response::{self, Outcome};
use super::{Rejection, Request};
use crate::ControlPlane;
use crate::control_plane::Connection;

/// Delay before the next replica is also tried.
const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// A replica that accepts the proxy, and the bootstrap that it returned.
pub(crate) struct Selection {
    pub(crate) connection: Arc<Connection>,
    pub(crate) config: Value,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SelectError {
    #[error(transparent)]
    Rejected(Rejection),
    /// A rejection that may be temporary, such as an unknown mesh.
    #[error("{0}")]
    Retryable(String),
    /// No replica accepted or rejected the proxy.
    #[error("{0}")]
    Unavailable(String),
}

/// Tries each replica at most once, in the order set by `arrange`, and returns the first with a
/// quorum that accepts the proxy. A degraded replica may have missed a revocation, so its result
/// counts only if no replica with a quorum returns one.
pub(crate) async fn select(
    control_plane: &ControlPlane,
    request: &Request,
    arrange: impl FnOnce(&mut [String]),
    mut on_request: impl FnMut(),
) -> Result<Selection, SelectError> {
    let mut addresses = control_plane.resolve().await.to_vec();
    arrange(&mut addresses);
    let mut remaining = addresses.iter();
    let mut probes = FuturesUnordered::new();
    let (mut results, mut failures) = (Vec::new(), Vec::new());
    loop {
        if let Some(address) = remaining.next() {
            on_request();
            probes.push(probe(control_plane, request, address));
        }
        match tokio::time::timeout(HEDGE_DELAY, probes.next()).await {
            Ok(Some((false, Ok(selection)))) => return Ok(selection),
            Ok(Some((_, Err(SelectError::Unavailable(reason))))) => failures.push(reason),
            Ok(Some(result)) => results.push(result),
            Ok(None) => break,
            Err(_) => {}
        }
    }
    // A stable order keeps the same failures from being logged repeatedly.
    let known = control_plane.addresses();
    failures.sort_by_key(|reason| known.iter().position(|address| reason.starts_with(address)));
    match results.into_iter().min_by_key(|(degraded, result)| (*degraded, result.is_err())) {
        Some((_, result)) => result,
        None => Err(SelectError::Unavailable(failures.join("; "))),
    }
}

/// Returns whether the replica is degraded, and its result.
async fn probe(
    control_plane: &ControlPlane,
    request: &Request,
    address: &str,
) -> (bool, Result<Selection, SelectError>) {
    let unavailable =
        |reason: String| Err(SelectError::Unavailable(format!("{address}: {reason}")));
    let connection = match control_plane.connect(address).await {
        Ok(connection) => connection,
        Err(error) => return (false, unavailable(error.to_string())),
    };
    let outcome = response::classify(connection.post("/bootstrap", request).await);
    let degraded = connection.is_degraded();
    let result = match outcome {
        Outcome::Accepted(config) => Ok(Selection { connection, config }),
        // Without a quorum, a replica cannot know whether the other proxy is still running.
        Outcome::Rejected(rejection) if degraded && rejection.status == StatusCode::CONFLICT => {
            unavailable(rejection.message)
        }
        Outcome::Rejected(rejection) => Err(SelectError::Rejected(rejection)),
        Outcome::Retryable(reason) => Err(SelectError::Retryable(reason)),
        Outcome::Unavailable(reason) => unavailable(reason),
    };
    (degraded, result)
}
