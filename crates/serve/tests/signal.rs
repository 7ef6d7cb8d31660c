//! Signal handling. This is a separate test binary because signals affect the entire process.

use std::process::Command;
use std::time::Duration;

use higuma_serve::Tasks;
use tokio::signal::unix::{SignalKind, signal};

#[tokio::test]
async fn sigterm_shuts_down_gracefully() {
    // Install the handler first, or the signal could kill the process.
    let _handler = signal(SignalKind::terminate()).expect("listen");
    let mut tasks = Tasks::new();
    let stop = tasks.token();
    tasks.spawn("signal", async move {
        let pid = std::process::id().to_string();
        let status = Command::new("sh").args(["-c", "kill -TERM $0", &pid]).status()?;
        anyhow::ensure!(status.success(), "kill failed");
        stop.cancelled().await;
        Ok(())
    });
    tasks.run_until_signal(Duration::from_secs(10)).await.expect("graceful shutdown");
}
