//! Process tracking that survives the launcher and is safe against process ID reuse.
//!
//! Every process inherits `HIGUMA_LAB=<lab ID>/<process name>`, which identifies its descendants
//! even after they are orphaned.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};

use crate::wait::POLL_INTERVAL;
use crate::{HANG_TIMEOUT, lock};

const MARKER: &str = "HIGUMA_LAB";
/// Kills the marked processes if stdin closes without a line, which means that the owner died.
const WATCHDOG: &str = r#"read -r _ || for _ in 1 2 3; do
    kill -KILL $(grep -lsz "^$0" /proc/[0-9]*/environ | cut -d/ -f3)
done"#;

/// The state of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// Never started.
    NotStarted,
    /// Running, though not necessarily ready.
    Running,
    /// Suspended by SIGSTOP.
    Paused,
    /// Exited or killed.
    Exited,
}

impl Status {
    /// Returns whether the process is running or paused.
    pub fn is_alive(self) -> bool {
        matches!(self, Self::Running | Self::Paused)
    }
}

/// A process ID, with the data that distinguishes the process from later users of the ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Handle {
    pub(crate) pid: u32,
    start_ticks: u64,
    boot_id: String,
}

impl Handle {
    fn inspect(pid: u32) -> Option<(Self, Status)> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // See proc(5). The command name may itself contain parentheses.
        let fields: Vec<_> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        let (state, threads) = (*fields.first()?, *fields.get(17)?);
        let status = match (state, threads) {
            // A zombie's sockets stay open until its last thread exits.
            ("Z" | "X", "0" | "1") => Status::Exited,
            ("T", _) => Status::Paused,
            _ => Status::Running,
        };
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Some((Self { pid, start_ticks: fields.get(19)?.parse().ok()?, boot_id }, status))
    }

    pub(crate) fn status(&self) -> Status {
        let current = Self::inspect(self.pid).filter(|(handle, _)| handle == self);
        current.map_or(Status::Exited, |(_, status)| status)
    }

    /// Sends a signal, unless the process has exited.
    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        let pid = Pid::from_raw(self.pid.try_into()?).context("invalid process ID 0")?;
        // Opening the descriptor first pins the process whose identity is then checked.
        let fd = pidfd_open(pid, PidfdFlags::empty());
        if !self.status().is_alive() {
            return Ok(());
        }
        match fd.and_then(|fd| pidfd_send_signal(fd, signal)) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(error) => Err(error).context(format!("failed to signal process {}", self.pid)),
        }
    }
}

/// The registry of a lab's processes. Only backends use it directly.
#[derive(Debug)]
pub struct Supervisor {
    id: String,
    dir: PathBuf,
    children: Mutex<HashMap<String, Child>>,
    watchdog: Option<Child>,
}

impl Supervisor {
    pub(crate) fn new(id: &str, dir: &Path) -> Self {
        Self { id: id.into(), dir: dir.into(), children: Mutex::default(), watchdog: None }
    }

    /// Ties the processes' lifetime to this supervisor and to the current process.
    pub(crate) fn attach(&mut self) -> Result<()> {
        let mut command = Command::new("sh");
        command.args(["-c", WATCHDOG, &format!("{MARKER}={}/", self.id)]).env_remove(MARKER);
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        self.watchdog = Some(command.spawn().context("failed to start the lab's watchdog")?);
        Ok(())
    }

    pub(crate) fn detach(&mut self) {
        if let Some(mut watchdog) = self.watchdog.take() {
            // Both calls fail only if the watchdog has already exited.
            let _ = watchdog.stdin.take().map(|mut stdin| writeln!(stdin));
            let _ = watchdog.wait();
        }
    }

    pub(crate) fn mark(&self, command: &mut Command, name: &str) {
        command.env(MARKER, format!("{}/{name}", self.id));
    }

    /// Starts `command` in its own process group and appends its output to the log of `name`.
    pub fn spawn(&self, name: &str, mut command: Command) -> Result<()> {
        let log = File::options().append(true).create(true).open(self.log_path(name))?;
        self.mark(&mut command, name);
        command.process_group(0).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn()?;
        let pid = child.id();
        self.reap(name);
        lock(&self.children).insert(name.into(), child);
        self.track(name, pid)
    }

    /// Records `pid` as the current process of `name`.
    pub fn track(&self, name: &str, pid: u32) -> Result<()> {
        let (handle, _) =
            Handle::inspect(pid).with_context(|| format!("process {pid} not found"))?;
        crate::lab::write(&self.dir.join("run").join(name), &serde_json::to_string(&handle)?)
    }

    pub(crate) fn handle(&self, name: &str) -> Option<Handle> {
        serde_json::from_slice(&fs::read(self.dir.join("run").join(name)).ok()?).ok()
    }

    pub(crate) fn status(&self, name: &str) -> Status {
        self.handle(name).map_or(Status::NotStarted, |handle| handle.status())
    }

    /// Returns the live process `name` followed by its descendants, or all processes for `None`.
    pub(crate) fn tree(&self, name: Option<&str>) -> Vec<Handle> {
        let suffix = name.map(|name| format!("{name}\0")).unwrap_or_default();
        let marker = format!("{MARKER}={}/{suffix}", self.id);
        let names = name.map_or_else(|| list(&self.dir.join("run")), |name| vec![name.into()]);
        let roots: Vec<_> = names.iter().filter_map(|name| self.handle(name)).collect();
        // Processes in containers have no marker, so direct children also count.
        let live = roots.iter().filter(|root| root.status().is_alive());
        let parents: Vec<_> = live.map(|root| format!("\nPPid:\t{}\n", root.pid)).collect();
        let marked = |pid: String| {
            let (handle, _) = Handle::inspect(pid.parse().ok()?)?;
            let environ = fs::read(format!("/proc/{pid}/environ")).ok()?;
            let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
            let is_child = parents.iter().any(|line| status.contains(line));
            (is_child || String::from_utf8_lossy(&environ).contains(&marker)).then_some(handle)
        };
        let others = list(Path::new("/proc")).into_iter().filter_map(marked);
        let all = roots.iter().cloned().chain(others.filter(|handle| !roots.contains(handle)));
        all.filter(|handle| handle.status().is_alive()).collect()
    }

    /// Collects the exit status of a child that has exited. Each status is returned only once.
    pub(crate) fn reap(&self, name: &str) -> Option<ExitStatus> {
        let mut children = lock(&self.children);
        let status = children.get_mut(name)?.try_wait().ok()??;
        children.remove(name);
        Some(status)
    }

    /// Kills every process and blocks until all have exited.
    pub(crate) fn kill_all(&self) -> Result<()> {
        let deadline = Instant::now() + HANG_TIMEOUT;
        let mut alive = self.tree(None);
        while !alive.is_empty() {
            ensure!(Instant::now() < deadline, "process {} survived SIGKILL", alive[0].pid);
            alive.iter().try_for_each(|handle| handle.signal(Signal::KILL))?;
            std::thread::sleep(POLL_INTERVAL);
            alive.retain(|handle| handle.status().is_alive());
            if alive.is_empty() {
                alive = self.tree(None);
            }
        }
        lock(&self.children).retain(|_, child| matches!(child.try_wait(), Ok(None)));
        Ok(())
    }

    pub(crate) fn log(&self, name: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.log_path(name)).unwrap_or_default()).into_owned()
    }

    pub(crate) fn log_path(&self, name: &str) -> PathBuf {
        self.dir.join(format!("logs/{name}.log"))
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        // On failure the watchdog stays armed and tries again.
        if self.watchdog.is_some() && self.kill_all().is_ok() {
            self.detach();
        }
    }
}

fn list(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_process_id_is_not_signaled() {
        // The command name imitates the fields that follow it in `/proc/PID/stat`.
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("a) T (b");
        std::os::unix::fs::symlink("/bin/sh", &program).unwrap();
        let mut child = Command::new(program).arg0("sh").stdin(Stdio::piped()).spawn().unwrap();
        let (real, _) = Handle::inspect(child.id()).unwrap();
        for stale in [
            Handle { start_ticks: real.start_ticks - 1, ..real.clone() },
            Handle { boot_id: "another".into(), ..real.clone() },
        ] {
            assert_eq!(stale.status(), Status::Exited);
            stale.signal(Signal::KILL).unwrap();
        }
        assert_eq!(real.status(), Status::Running);
        // Waiting closes stdin, so the shell succeeds unless it was killed.
        assert!(child.wait().unwrap().success());
        assert_eq!(real.status(), Status::Exited);
        real.signal(Signal::KILL).unwrap();
    }

    #[test]
    fn kills_only_its_own_untracked_orphans() {
        let dir = tempfile::tempdir().unwrap();
        let [own, other] = ["lab", "lab-2"].map(|name| {
            let supervisor = Supervisor::new(&format!("{:?}{name}", dir.path()), dir.path());
            let mut command = Command::new("sh");
            // The orphan never calls exec, during which its environment would be unreadable.
            command.args(["-c", "exec 3<&0; read -r _ <&3 &"]).stdin(Stdio::piped());
            supervisor.mark(&mut command, "web");
            let mut parent = command.spawn().unwrap();
            let stdin = parent.stdin.take();
            parent.wait().unwrap();
            assert_eq!(supervisor.tree(None).len(), 1);
            (supervisor, stdin)
        });
        own.0.kill_all().unwrap();
        assert_eq!((own.0.tree(None).len(), other.0.tree(None).len()), (0, 1));
    }
}
