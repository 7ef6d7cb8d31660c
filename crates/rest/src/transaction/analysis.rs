//! Running the analysis that warns about the effects of a change.

use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Tenants decide how long an analysis takes. By default, the CLI gives each of three servers five seconds.
const TIMEOUT: Duration = Duration::from_secs(4);

const FAILED: &str = "this change was not checked for denied calls or closed connections, because \
    the analysis failed; see the control plane's log";
const TOO_SLOW: &str = "this change was not checked for denied calls or closed connections, because \
    the analysis took too long; `higuma inspect quotas` shows the largest owners";

/// Runs `analyze` on a blocking `thread` and returns its warnings. A panic or a timeout becomes a warning
/// instead of an error, so that neither can block an urgent change. The token is canceled once nobody waits.
pub(super) async fn run(
    thread: impl Future<Output = OwnedSemaphorePermit>,
    analyze: impl FnOnce(&CancellationToken) -> Vec<String> + Send + 'static,
) -> Vec<String> {
    let abandoned = CancellationToken::new();
    let _guard = abandoned.clone().drop_guard();
    let analysis = async {
        let permit = thread.await;
        let task = spawn_blocking(move || {
            let _permit = permit;
            analyze(&abandoned)
        });
        task.await
    };

    match timeout(TIMEOUT, analysis).await {
        Ok(Ok(warnings)) => warnings,
        Ok(Err(error)) => {
            tracing::error!(%error, "failed to analyze a change");
            vec![FAILED.to_owned()]
        }
        Err(_) => vec![TOO_SLOW.to_owned()],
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
        assert_eq!(run(threads.acquire("ann"), |_| panic!("a defect")).await, [FAILED]);
        assert_eq!(
            run(threads.acquire("ann"), |_| vec!["a warning".to_owned()]).await,
            ["a warning"]
        );
    }

    #[tokio::test]
    async fn slow_analysis_blocks_no_change_but_keeps_its_thread() {
        let threads = Turns::new(1);
        let (finish, finished) = tokio::sync::oneshot::channel();
        let warnings = run(threads.acquire("ann"), |_| finished.blocking_recv().unwrap()).await;
        assert_eq!(warnings, [TOO_SLOW]);
        assert!(threads.acquire("ann").now_or_never().is_none());

        finish.send(Vec::new()).unwrap();
        drop(threads.acquire("ann").await);
    }
}
