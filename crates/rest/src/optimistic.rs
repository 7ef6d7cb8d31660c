//! Optimistic concurrency control for writes.
//!
//! A write is first admitted against this node's state, which may be outdated, and its log entry
//! carries checks on what admission read. That takes one round trip. Any answer that does not come
//! from the log, such as a rejection, a replay or "unchanged", is decided again after a linearizable
//! read.

use std::sync::Arc;

use higuma_model::{ApplyRejection, Check, Intent, Snapshot, read_set};
use higuma_store::{Consistency, WriteError};

use crate::api::Api;
use crate::caller::Caller;
use crate::error::{Action, ApiError};
use crate::mutant::Mutant;
use crate::response::ApiResponse;

/// Maximum admission attempts after a linearizable read, when the state changes concurrently.
pub(crate) const MAX_ATTEMPTS: u32 = 3;

/// The state against which one attempt is admitted.
pub(crate) struct Basis {
    pub(crate) snapshot: Arc<Snapshot>,
    /// The checks that the attempt must add to its transaction.
    pub(crate) checks: Vec<Check>,
}

impl Basis {
    /// Returns this node's state, or `None` if the changes need a linearizable read.
    pub(crate) fn local(api: &Api, intents: &[Intent<'_>]) -> Option<Self> {
        let snapshot = api.store.applied_state();
        let checks = read_set(&snapshot, intents)?;
        Some(Self { snapshot, checks })
    }
}

/// The result of an attempt that admission did not reject.
pub(crate) enum Attempt {
    /// Nothing was written, so the response is only as current as the snapshot.
    Unwritten(ApiResponse),
    /// The request is in the log.
    Committed(ApiResponse),
    /// The transaction had no effect, because the snapshot was outdated.
    Conflict(ApiError),
    /// The store rejected the transaction, or its outcome is unknown.
    Failed(ApiError),
}

impl Attempt {
    /// Classifies a failed write, and converts its error with `describe`.
    pub(crate) fn from_error(
        error: WriteError,
        describe: impl FnOnce(WriteError) -> ApiError,
    ) -> Self {
        match error {
            // Admission found the preconditions to hold, so a failed one also shows a change. A request
            // ID is derived from the snapshot, so an old snapshot can yield an expired one.
            WriteError::Rejected(
                ApplyRejection::Stale { .. }
                | ApplyRejection::Precondition { .. }
                | ApplyRejection::Expired,
            ) => {
                tracing::debug!(%error, "state changed after admission");
                Self::Conflict(describe(error))
            }
            _ => Self::Failed(describe(error)),
        }
    }
}

/// Runs `attempt` on the `local` basis if there is one, and then after linearizable reads, until its
/// result is final. The caller's token must be valid in the state that the result rests on.
pub(crate) async fn write<F>(
    api: &Api,
    caller: &Caller,
    action: Action,
    local: Option<Basis>,
    attempt: impl Fn(Basis) -> F,
) -> Result<ApiResponse, ApiError>
where
    F: Future<Output = Result<Attempt, ApiError>>,
{
    // The read set includes the revocations, so it protects this check too.
    let local = local.filter(|basis| caller.require_valid_token(&basis.snapshot).is_ok());
    if let Some(basis) = local {
        let trusts_local_state = Mutant::active(api.mutant) == Some(Mutant::StaleAdmission);
        match attempt(basis).await {
            Ok(Attempt::Committed(response)) => return Ok(response),
            Ok(Attempt::Failed(error)) => return Err(error),
            Ok(Attempt::Unwritten(response)) if trusts_local_state => return Ok(response),
            Err(rejection) if trusts_local_state => return Err(rejection),
            Ok(Attempt::Unwritten(_) | Attempt::Conflict(_)) | Err(_) => {}
        }
    }

    let mut attempts = 1;
    loop {
        let read = api.store.read(Consistency::Linearizable).await;
        let snapshot = read.map_err(|error| (action, error))?;
        caller.require_valid_token(&snapshot)?;

        match attempt(Basis { snapshot, checks: Vec::new() }).await? {
            Attempt::Unwritten(response) | Attempt::Committed(response) => return Ok(response),
            Attempt::Conflict(_) if attempts < MAX_ATTEMPTS => attempts += 1,
            Attempt::Conflict(error) | Attempt::Failed(error) => return Err(error),
        }
    }
}
