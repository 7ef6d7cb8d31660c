//! Blocking work for a request, whose cost tenants decide (ADR 0114).

use std::time::Duration;

use higuma_meter::{Interrupted, Limits};
use tokio::task::{JoinError, spawn_blocking};
use tokio_util::sync::CancellationToken;

/// The indexes that a request needs do not count toward these.
const LIMITS: Limits = Limits { memory: 256 << 20, cpu_time: Duration::from_secs(20) };

/// Why [`run_limited`] has no result.
#[derive(Debug, thiserror::Error)]
pub enum EvaluationError {
    #[error("the evaluation {0}; `higuma inspect quotas` shows the largest owners")]
    Interrupted(#[from] Interrupted),
    #[error(transparent)]
    Failed(#[from] JoinError),
}

/// Runs `evaluate` on a blocking thread. Dropping the future stops it at its next checkpoint.
///
/// # Errors
/// Fails if it panics, or needs more than 256 MiB or 20 seconds of CPU time.
pub async fn run_limited<T: Send + 'static>(
    evaluate: impl FnOnce() -> T + Send + 'static,
) -> Result<T, EvaluationError> {
    let abandoned = CancellationToken::new();
    let _guard = abandoned.clone().drop_guard();

    let task = spawn_blocking(|| LIMITS.run_cancelable(move || abandoned.is_cancelled(), evaluate));
    Ok(task.await??)
}
