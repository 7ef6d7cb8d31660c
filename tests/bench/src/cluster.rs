//! A cluster of three processes on loopback, killed on drop.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};

pub(crate) const NODES: u16 = 3;

/// Time allowed for a cluster to start serving.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(60);

/// One system's processes.
pub(crate) struct Cluster {
    name: &'static str,
    commands: Vec<Command>,
    processes: Vec<Option<Child>>,
}

impl Cluster {
    /// Starts one process per command, with log files in `dir`.
    pub(crate) fn start(
        name: &'static str,
        dir: &Path,
        commands: Vec<Command>,
    ) -> anyhow::Result<Self> {
        let mut cluster = Self { name, commands, processes: Vec::new() };
        for (node, command) in (1..).zip(&mut cluster.commands) {
            let path = dir.join(format!("{name}-{node}.log"));
            let log = File::create(&path)
                .with_context(|| format!("failed to create {}", path.display()))?;
            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
            cluster.processes.push(Some(spawn(name, command)?));
        }
        Ok(cluster)
    }

    /// Sends SIGKILL to a node. Node IDs start at 1.
    pub(crate) fn kill(&mut self, node: u16) -> anyhow::Result<()> {
        if let Some(mut process) = self.processes[usize::from(node) - 1].take() {
            process.kill().with_context(|| format!("failed to kill {} {node}", self.name))?;
            process.wait()?;
        }
        Ok(())
    }

    pub(crate) fn restart(&mut self, node: u16) -> anyhow::Result<()> {
        let index = usize::from(node) - 1;
        if self.processes[index].is_none() {
            self.processes[index] = Some(spawn(self.name, &mut self.commands[index])?);
        }
        Ok(())
    }

    /// Returns the total CPU time used by all processes.
    pub(crate) fn cpu_time(&self) -> anyhow::Result<Duration> {
        let mut ticks = 0;
        for process in self.processes.iter().flatten() {
            let text = std::fs::read_to_string(format!("/proc/{}/stat", process.id()))
                .with_context(|| format!("a process of {} exited", self.name))?;
            // The parenthesized command name may contain any character.
            let after = text.rsplit_once(')').context("malformed /proc/PID/stat")?.1;
            let fields: Vec<&str> = after.split_whitespace().collect();
            let [.., user, system] = fields.get(..13).context("truncated /proc/PID/stat")? else {
                bail!("truncated /proc/PID/stat");
            };
            ticks += user.parse::<u64>()? + system.parse::<u64>()?;
        }
        let per_second = rustix::param::clock_ticks_per_second();
        Ok(Duration::from_millis(ticks * 1000 / per_second))
    }
}

fn spawn(name: &str, command: &mut Command) -> anyhow::Result<Child> {
    command
        .spawn()
        .with_context(|| format!("failed to start {name}: {}", command.get_program().display()))
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in self.processes.iter_mut().flatten() {
            // The data is discarded, so no graceful shutdown is needed.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// Retries `attempt` until it succeeds.
///
/// # Errors
/// Returns the last error after [`START_TIMEOUT`].
pub(crate) async fn retry<T, F>(
    description: &str,
    mut attempt: impl FnMut() -> F,
) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    let started = Instant::now();
    loop {
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) if started.elapsed() > START_TIMEOUT => {
                return Err(error.context(format!(
                    "timed out after {} s waiting for {description}",
                    START_TIMEOUT.as_secs()
                )));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}
