//! Running the analysis that warns about the effects of a change.

use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use crate::limited::{EvaluationError, run_limited};

/// Tenants decide how long an analysis takes. By default, the CLI gives each of three servers five seconds.
const TIMEOUT: Duration = Duration::from_secs(4);

const FAILED: &str = "this change was not checked for denied calls or closed connections, because \
    the analysis failed; see the control plane's log";
const TOO_EXPENSIVE: &str = "this change was not checked for denied calls or closed connections, because \
    the analysis took too much time or memory; `higuma inspect quotas` shows the largest owners";

/// Runs `analyze` on a blocking `thread` and returns its warnings. A panic or a timeout becomes a warning
/// instead of an error, so that neither can block an urgent change.
pub(super) async fn run(
    thread: impl Future<Output = OwnedSemaphorePermit>,
    analyze: impl FnOnce() -> Vec<String> + Send + 'static,
) -> Vec<String> {
    let analysis = async {
        let permit = thread.await;
        let task = run_limited(move || {
            let _permit = permit;
            analyze()
        });
        task.await
    };

    match timeout(TIMEOUT, analysis).await {
        Ok(Ok(warnings)) => warnings,
        Ok(Err(EvaluationError::Failed(error))) => {
            tracing::error!(%error, "failed to analyze a change");
            vec![FAILED.to_owned()]
        }
        Ok(Err(EvaluationError::Interrupted(_))) | Err(_) => vec![TOO_EXPENSIVE.to_owned()],
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use higuma_serve::Turns;

    use super::*;

    #[tokio::test]
    async fn panic_reports_change_as_unchecked() {
        let threads = Turns::new(1);
        assert_eq!(run(threads.acquire("ann"), || panic!("a defect")).await, [FAILED]);
        assert_eq!(
            run(threads.acquire("ann"), || vec!["a warning".to_owned()]).await,
            ["a warning"]
        );
    }

    #[tokio::test]
    async fn slow_analysis_blocks_no_change_but_keeps_its_thread() {
        let threads = Turns::new(1);
        let (finish, finished) = tokio::sync::oneshot::channel();
        let warnings = run(threads.acquire("ann"), || finished.blocking_recv().unwrap()).await;
        assert_eq!(warnings, [TOO_EXPENSIVE]);
        assert!(threads.acquire("ann").now_or_never().is_none());

        finish.send(Vec::new()).unwrap();
        drop(threads.acquire("ann").await);
    }
}
