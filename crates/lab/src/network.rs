//! Access to a node's network stack.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::Endpoint;

/// The host's network or a network namespace. A clone keeps the namespace alive.
#[derive(Debug, Clone)]
pub struct Network(Option<Arc<File>>);

impl Network {
    /// The network of the calling process.
    pub const HOST: Self = Self(None);

    /// Opens the network namespace of a process.
    pub fn from_pid(pid: u32) -> io::Result<Self> {
        Self::from_path(format!("/proc/{pid}/ns/net").as_ref())
    }

    /// Opens a network namespace, such as one in `/run/netns`.
    pub fn from_path(path: &std::path::Path) -> io::Result<Self> {
        Ok(Self(Some(Arc::new(File::open(path)?))))
    }

    /// Creates an anonymous namespace in a helper process, since `unshare(2)` needs unsafe code.
    pub(crate) fn create() -> Result<Self> {
        let mut helper = spawn(Command::new("unshare").args(["--net", "sh", "-c", "echo; cat"]))?;
        let ready = helper.stdout.as_mut().context("stdout is not piped")?.read_exact(&mut [0]);
        let network = ready.and_then(|()| Self::from_pid(helper.id()));
        wait(helper).context("failed to create a network namespace")?;
        Ok(network?)
    }

    /// Returns `address` as seen from this network.
    pub fn endpoint(&self, address: impl Into<SocketAddr>) -> Endpoint {
        Endpoint { network: self.clone(), address: address.into() }
    }

    /// Runs `work` in this network and blocks until it returns. Sockets that it creates stay in the
    /// network. It may run on a thread outside the Tokio runtime.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let Some(file) = &self.0 else { return work() };
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?;
                work()
            });
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Runs a tool such as `ip -batch -` or `iptables-restore` with `input` on stdin, and blocks
    /// until it exits. Fails on the host's network, which a lab never reconfigures.
    pub fn configure(&self, command_line: &str, input: &str) -> Result<()> {
        ensure!(self.0.is_some(), "this operation needs a backend with network namespaces");
        let mut args = command_line.split_whitespace();
        let mut child = spawn(self.command(args.next().unwrap_or_default()).args(args))?;
        let stdin = child.stdin.as_mut().context("stdin is not piped")?;
        let written = stdin.write_all(input.as_bytes());
        wait(child).with_context(|| format!("`{command_line}` failed"))?;
        Ok(written?)
    }

    /// Returns a command that runs in this network, which must outlive the command's startup.
    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let Some(path) = self.path() else { return Command::new(program) };
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={path}")).arg(program);
        command
    }

    pub(crate) fn path(&self) -> Option<String> {
        Some(format!("/proc/{}/fd/{}", std::process::id(), self.0.as_ref()?.as_raw_fd()))
    }
}

fn spawn(command: &mut Command) -> Result<Child> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().with_context(|| format!("failed to run {}", command.get_program().display()))
}

fn wait(child: Child) -> Result<()> {
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}
