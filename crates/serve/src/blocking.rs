//! Computations whose duration a tenant decides.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `compute` on this thread, after handing the runtime's other tasks to another one.
pub fn run_blocking<T>(compute: impl FnOnce() -> T) -> T {
    // The simulation has a single thread.
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return compute();
    }
    tokio::task::block_in_place(compute)
}

/// Runs `compute` on another thread. Unlike with [`run_blocking`], the other futures of the caller's task keep running.
/// Dropping the future does not stop it.
///
/// # Panics
/// Panics if `compute` does.
pub async fn run_on_thread<T: Send + 'static>(compute: impl FnOnce() -> T + Send + 'static) -> T {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return compute();
    }

    match tokio::task::spawn_blocking(compute).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down, and drops the caller as well.
        Err(_) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn task_keeps_running_during_a_computation() {
        let (sender, receiver) = std::sync::mpsc::channel();
        let computation = run_on_thread(move || receiver.recv_timeout(Duration::from_secs(60)));
        let (received, _) = futures::future::join(computation, async { sender.send(()) }).await;
        assert_eq!(received, Ok(()));
    }
}
