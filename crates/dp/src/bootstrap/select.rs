//! Chooses a replica. `POST /bootstrap` serves as the probe, because it runs the same checks as
//! opening an ADS stream but registers nothing.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::StatusCode;
use serde_json::Value;

use super::answer::{self, Outcome};
use super::{Refusal, Request};
use crate::ControlPlane;
use crate::control_plane::Connection;

/// How long a replica may take before the next one is asked as well.
const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// A replica that accepts the proxy, and the bootstrap that it returned.
pub(crate) struct Selected {
    pub(crate) connection: Arc<Connection>,
    pub(crate) config: Value,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SelectError {
    #[error(transparent)]
    Refused(Refusal),
    /// A rejection that may be temporary, such as an unknown mesh.
    #[error("{0}")]
    NotYet(String),
    /// No replica accepted or rejected the proxy.
    #[error("{0}")]
    Unavailable(String),
}

/// Asks each replica at most once, in the order left by `arrange`, and returns the first with a
/// quorum that accepts the proxy. A degraded replica's verdict counts only if no replica with a
/// quorum gives one: it may not know of a revocation.
pub(crate) async fn select(
    control_plane: &ControlPlane,
    request: &Request,
    arrange: impl FnOnce(&mut [String]),
    mut on_request: impl FnMut(),
) -> Result<Selected, SelectError> {
    let mut addresses = control_plane.resolve().await.to_vec();
    arrange(&mut addresses);
    let mut remaining = addresses.iter();
    let mut probes = FuturesUnordered::new();
    let (mut verdicts, mut failures) = (Vec::new(), Vec::new());
    loop {
        if let Some(address) = remaining.next() {
            on_request();
            probes.push(probe(control_plane, request, address));
        }
        match tokio::time::timeout(HEDGE_DELAY, probes.next()).await {
            Ok(Some((false, Ok(selected)))) => return Ok(selected),
            Ok(Some((_, Err(SelectError::Unavailable(why))))) => failures.push(why),
            Ok(Some(verdict)) => verdicts.push(verdict),
            Ok(None) => break,
            Err(_) => {}
        }
    }
    // A stable order keeps the same failures from being logged repeatedly.
    let known = control_plane.addresses();
    failures.sort_by_key(|why| known.iter().position(|address| why.starts_with(address)));
    match verdicts.into_iter().min_by_key(|(degraded, verdict)| (*degraded, verdict.is_err())) {
        Some((_, verdict)) => verdict,
        None => Err(SelectError::Unavailable(failures.join("; "))),
    }
}

/// Returns whether the replica is degraded, and its verdict.
async fn probe(
    control_plane: &ControlPlane,
    request: &Request,
    address: &str,
) -> (bool, Result<Selected, SelectError>) {
    let unavailable = |why: String| Err(SelectError::Unavailable(format!("{address}: {why}")));
    let connection = match control_plane.connect(address).await {
        Ok(connection) => connection,
        Err(error) => return (false, unavailable(error.to_string())),
    };
    let outcome = answer::read(connection.post("/bootstrap", request).await);
    let degraded = connection.is_degraded();
    let verdict = match outcome {
        Outcome::Given(config) => Ok(Selected { connection, config }),
        // Without a quorum, a replica cannot know whether the other proxy is still running.
        Outcome::Refused(refusal) if degraded && refusal.status == StatusCode::CONFLICT => {
            unavailable(refusal.what)
        }
        Outcome::Refused(refusal) => Err(SelectError::Refused(refusal)),
        Outcome::NotYet(why) => Err(SelectError::NotYet(why)),
        Outcome::Unavailable(why) => unavailable(why),
    };
    (degraded, verdict)
}
