use super::*;

const DRAIN: Duration = Duration::from_millis(200);

type Task = std::pin::Pin<Box<dyn Future<Output = anyhow::Result<()>> + Send>>;

async fn pending(stop: CancellationToken) -> anyhow::Result<()> {
    stop.cancelled().await;
    Ok(())
}

#[tokio::test]
async fn unexpected_task_exit_stops_process_with_reason() {
    struct Case {
        name: &'static str,
        task: Task,
        expected: &'static str,
    }
    let cases = [
        Case {
            name: "returns",
            task: Box::pin(async { Ok(()) }),
            expected: "task `kds` exited unexpectedly without an error",
        },
        Case {
            name: "fails",
            task: Box::pin(async { Err(anyhow!("disk full").context("append")) }),
            expected: "task `kds` exited unexpectedly: append: disk full",
        },
        Case {
            name: "panics",
            task: Box::pin(async { panic!("index {} out of bounds", 7) }),
            expected: "task `kds` exited unexpectedly: panicked: index 7 out of bounds",
        },
    ];
    for case in cases {
        let mut tasks = Tasks::new();
        let stop = tasks.token();
        tasks.spawn("other", pending(stop.clone()));
        tasks.spawn("kds", case.task);
        let error = tasks.run_until_signal(DRAIN).await.expect_err(case.name);
        assert_eq!(format!("{error:#}"), case.expected, "{}", case.name);
        assert!(stop.is_cancelled(), "{}: other tasks must be canceled", case.name);
    }
}

#[tokio::test]
async fn cancellation_shuts_down_gracefully() {
    let mut tasks = Tasks::new();
    let stop = tasks.token();
    tasks.spawn("a", pending(tasks.token()));
    tasks.spawn("b", pending(tasks.child_token()));
    stop.cancel();
    tasks.run_until_signal(DRAIN).await.expect("graceful shutdown");
}

#[tokio::test]
async fn pending_startup_does_not_block_shutdown() {
    let mut tasks = Tasks::new();
    tasks.spawn("a", pending(tasks.token()));
    assert_eq!(tasks.unless_stopped(async { 7 }).await.expect("signals"), Some(7));
    let stop = tasks.token();
    let (started, ()) =
        tokio::join!(tasks.unless_stopped(std::future::pending::<()>()), async { stop.cancel() });
    assert_eq!(started.expect("signals"), None);
    tasks.run_until_signal(DRAIN).await.expect("graceful shutdown");
}

#[tokio::test]
async fn aborts_and_reports_stuck_tasks() {
    let mut tasks = Tasks::new();
    tasks.spawn("stuck", std::future::pending());
    tasks.spawn("fine", pending(tasks.token()));
    tasks.token().cancel();
    let error = tasks.run_until_signal(DRAIN).await.expect_err("stuck");
    assert_eq!(format!("{error:#}"), "aborted tasks that had not stopped after 200ms: stuck");
}

#[tokio::test]
async fn reports_failure_during_shutdown() {
    let mut tasks = Tasks::new();
    let stop = tasks.token();
    tasks.spawn("store", {
        let stop = stop.clone();
        async move {
            stop.cancelled().await;
            Err(anyhow!("last sync failed"))
        }
    });
    stop.cancel();
    let error = tasks.run_until_signal(DRAIN).await.expect_err("store");
    assert_eq!(format!("{error:#}"), "task `store`: last sync failed");
}
