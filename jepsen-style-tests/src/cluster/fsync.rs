//! Failing and slow fsyncs, injected into a running process by `strace`.

use std::fs;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;

use super::retry;

/// An `strace` process that intercepts `fdatasync`, with which the Raft log is synced.
#[derive(Debug)]
pub(super) struct Tracer {
    strace: Child,
    output: NamedTempFile,
}

impl Tracer {
    /// Blocks until all threads of `pid` are traced. `injection` uses the syntax of
    /// `strace --inject`, such as `error=EIO`.
    pub(super) fn attach(pid: u32, injection: &str) -> Result<Self> {
        let output = NamedTempFile::new()?;
        let args = format!("-f -qq -e trace=fdatasync -e inject=fdatasync:{injection} -p {pid} -o");
        let mut command = Command::new("strace");
        command.args(args.split(' ')).arg(output.path()).stderr(Stdio::null());
        let strace = command.spawn().context("failed to start strace; run scripts/setup-chaos")?;
        let mut tracer = Self { strace, output };
        let exit = retry("strace attaches", || {
            let exit = tracer.strace.try_wait()?;
            ensure!(exit.is_some() || is_traced(pid), "some threads are not traced");
            Ok(exit)
        })?;
        if let Some(status) = exit {
            // The first failed fsync may terminate the process before it is seen as traced.
            ensure!(status.success() && tracer.has_injected(), "strace exited early ({status})");
        }
        Ok(tracer)
    }

    /// Returns whether an fsync has been made to fail.
    pub(super) fn has_injected(&self) -> bool {
        fs::read_to_string(&self.output).is_ok_and(|calls| calls.contains("INJECTED"))
    }

    /// Stops tracing and leaves the process running.
    pub(super) fn detach(mut self) -> Result<()> {
        if self.strace.try_wait()?.is_none() {
            kill_process(Pid::from_child(&self.strace), Signal::TERM)?;
        }
        retry("strace exits", || self.strace.try_wait()?.context("still running")).map(drop)
    }
}

impl Drop for Tracer {
    fn drop(&mut self) {
        let _ = self.strace.kill().and_then(|()| self.strace.wait());
    }
}

fn is_traced(pid: u32) -> bool {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    let mut statuses = threads.flatten().map(|task| fs::read_to_string(task.path().join("status")));
    statuses.all(|status| status.is_ok_and(|status| !status.contains("TracerPid:\t0\n")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attaches_to_process_that_exits_on_first_failure() -> Result<()> {
        higuma_lab::require!(Root, Binary("strace"), Binary("python3"));
        let runtime = tokio::runtime::Runtime::new()?;
        let _context = runtime.enter();
        let script = "import os\ntry:\n while True: os.fdatasync(1)\nexcept OSError: os._exit(1)";
        let mut python = Command::new("python3");
        let mut child = python.args(["-c", script]).stdout(tempfile::tempfile()?).spawn()?;
        let tracer = Tracer::attach(child.id(), "error=EIO").inspect_err(|_| drop(child.kill()))?;
        assert_eq!(child.wait()?.code(), Some(1));
        assert!(tracer.has_injected());
        tracer.detach()
    }
}
