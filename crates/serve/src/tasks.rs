//! Ownership of a process's tasks.
//!
//! If a detached task dies, the process appears healthy but does no work. Every task therefore has
//! a name and an owner, and a task that exits before shutdown terminates the process. Tasks are
//! never restarted; the service manager restarts the process.

use std::collections::HashMap;
use std::future::Future;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::{Id, JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

use crate::descriptors;

/// The tasks of one process and their cancellation token.
///
/// A task must exit promptly after cancellation and release everything it owns: connections, child
/// processes and its own `JoinSet`.
#[derive(Default)]
pub struct Tasks {
    running: JoinSet<anyhow::Result<()>>,
    names: HashMap<Id, String>,
    stop: CancellationToken,
}

impl Tasks {
    /// Creates an empty task set and raises the process's open file limit to the hard limit.
    pub fn new() -> Self {
        descriptors::raise_limit();
        Self::default()
    }

    /// Returns the shutdown token. Canceling it starts a graceful shutdown, as a signal does.
    pub fn token(&self) -> CancellationToken {
        self.stop.clone()
    }

    /// Returns a child of [`Tasks::token`] that can be canceled independently.
    pub fn child_token(&self) -> CancellationToken {
        self.stop.child_token()
    }

    /// Spawns a task that must run until shutdown. If it exits earlier, even with `Ok`, the process
    /// terminates with an error that includes `name`.
    pub fn spawn<F>(&mut self, name: impl Into<String>, task: F)
    where
        F: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        let id = self.running.spawn(task).id();
        self.names.insert(id, name.into());
    }

    /// Awaits `start`. Returns `None` if a signal or cancellation arrives first, in which case
    /// [`run_until_signal`](Self::run_until_signal) immediately begins a graceful shutdown.
    ///
    /// # Errors
    /// Fails if the signal handlers cannot be installed.
    pub async fn unless_stopped<T>(
        &self,
        start: impl Future<Output = T>,
    ) -> anyhow::Result<Option<T>> {
        let mut signals = Signals::listen()?;
        tokio::select! {
            started = start => Ok(Some(started)),
            () = self.stop.cancelled() => Ok(None),
            name = signals.next() => {
                tracing::info!(signal = name, "stopping during startup");
                self.stop.cancel();
                Ok(None)
            }
        }
    }

    /// Runs until SIGTERM, SIGINT, cancellation, or the exit of any task.
    ///
    /// Then cancels the token, waits up to `drain` for the tasks to exit, and aborts the rest. A
    /// second signal aborts them immediately.
    ///
    /// # Errors
    /// Fails if a task exited early, failed or panicked during shutdown, or had to be aborted. The
    /// error includes the task name and the reason.
    pub async fn run_until_signal(mut self, drain: Duration) -> anyhow::Result<()> {
        let mut signals = Signals::listen()?;
        let stop = self.stop.clone();
        let reason = tokio::select! {
            // Check for shutdown first, because canceled tasks may have exited already.
            biased;
            name = signals.next() => {
                tracing::info!(signal = name, "stopping");
                Ok(())
            }
            () = stop.cancelled() => Ok(()),
            reason = self.failed() => Err(reason),
        };
        self.stop.cancel();
        let drained = tokio::select! {
            drained = self.drain(drain) => drained,
            name = signals.next() => Err(anyhow!("shutdown interrupted by a second {name}")),
        };
        // Return the root cause and only log subsequent errors.
        match (reason, drained) {
            (Err(reason), Err(drain_error)) => {
                tracing::warn!(error = format!("{drain_error:#}"), "error during shutdown");
                Err(reason)
            }
            (reason, drained) => reason.and(drained),
        }
    }

    /// Resolves with an error when a task exits before shutdown.
    pub async fn failed(&mut self) -> anyhow::Error {
        match self.running.join_next_with_id().await {
            Some(exit) => self.unexpected_exit(exit),
            None => std::future::pending().await,
        }
    }

    /// Waits up to `timeout` for all tasks, then aborts the rest.
    async fn drain(&mut self, timeout: Duration) -> anyhow::Result<()> {
        let mut first = Ok(());
        let deadline = tokio::time::Instant::now() + timeout;
        loop {
            match tokio::time::timeout_at(deadline, self.running.join_next_with_id()).await {
                Ok(None) => return first,
                Ok(Some(exit)) => {
                    let (name, exit) = self.take_result(exit);
                    if let Err(error) = exit {
                        tracing::warn!(
                            task = name,
                            error = format!("{error:#}"),
                            "task failed during shutdown"
                        );
                        first = first.and(Err(error.context(format!("task `{name}`"))));
                    }
                }
                Err(_) => {
                    let mut stuck: Vec<_> = self.names.values().cloned().collect();
                    stuck.sort();
                    self.running.shutdown().await;
                    return first.and(Err(anyhow!(
                        "aborted tasks that had not stopped after {timeout:?}: {}",
                        stuck.join(", ")
                    )));
                }
            }
        }
    }

    fn unexpected_exit(&mut self, exit: TaskExit) -> anyhow::Error {
        match self.take_result(exit) {
            (name, Ok(())) => {
                anyhow!("task `{name}` exited unexpectedly without an error")
            }
            (name, Err(error)) => error.context(format!("task `{name}` exited unexpectedly")),
        }
    }

    fn take_result(&mut self, exit: TaskExit) -> (String, anyhow::Result<()>) {
        let (id, result) = match exit {
            Ok((id, result)) => (id, result),
            Err(error) => (error.id(), Err(panic_error(error))),
        };
        let name = self.names.remove(&id).expect("invariant: every spawned task has a name");
        (name, result)
    }
}

type TaskExit = Result<(Id, anyhow::Result<()>), JoinError>;

fn panic_error(error: JoinError) -> anyhow::Error {
    match error.try_into_panic() {
        Ok(panic) => {
            let text = panic
                .downcast_ref::<&str>()
                .map(|text| (*text).to_owned())
                .or_else(|| panic.downcast_ref::<String>().cloned());
            anyhow!("panicked: {}", text.as_deref().unwrap_or("no message"))
        }
        Err(error) => anyhow!(error),
    }
}

/// The shutdown signals.
struct Signals {
    term: Signal,
    int: Signal,
}

impl Signals {
    fn listen() -> anyhow::Result<Self> {
        let listen = |kind| signal(kind).context("failed to install SIGTERM and SIGINT handlers");
        Ok(Self { term: listen(SignalKind::terminate())?, int: listen(SignalKind::interrupt())? })
    }

    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.term.recv() => "SIGTERM",
            _ = self.int.recv() => "SIGINT",
        }
    }
}

#[cfg(test)]
mod tests;
