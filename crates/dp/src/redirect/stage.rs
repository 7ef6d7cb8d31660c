//! The stage of a running proxy, for which the installer waits before it changes the rules.
//!
//! The agent announces its stage in the name of an abstract Unix socket. Like the rules, that name
//! belongs to the network namespace. It disappears when the agent exits for any reason.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

const SOCKET_TABLE: &str = "/proc/net/unix";
/// Far below any useful drain time, within which the redirection has to end.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Covers an operator who starts or stops the proxy by hand, and a long drain time.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

/// A stage in which a transparent proxy accepts connections.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Stage {
    /// Other proxies may call this one.
    Serving,
    /// The proxy has left the mesh, and exits after its drain time.
    Draining,
}

impl Stage {
    fn prefix(self) -> &'static str {
        match self {
            Self::Serving => "higuma-transparent-proxy/serving/",
            Self::Draining => "higuma-transparent-proxy/draining/",
        }
    }

    /// Announces this stage until the returned socket is dropped.
    pub(crate) fn announce(self) -> io::Result<UnixDatagram> {
        // A proxy and its successor can be in the same stage.
        let suffix = getrandom::u64().map_err(io::Error::other)?;
        let address = SocketAddr::from_abstract_name(format!("{}{suffix:x}", self.prefix()))?;
        UnixDatagram::bind_addr(&address)
    }

    /// Blocks until a proxy is in this stage.
    pub(super) fn wait_for_start(self) -> Result<()> {
        wait_until(|| self.is_announced())
    }

    /// Blocks until no proxy is in this stage.
    pub(super) fn wait_for_end(self) -> Result<()> {
        // The table is not a snapshot: one reading can miss a socket while others are closed.
        wait_until(|| Ok(!self.is_announced()? && !self.is_announced()?))
    }

    pub(super) fn is_announced(self) -> io::Result<bool> {
        for line in BufReader::new(File::open(SOCKET_TABLE)?).split(b'\n') {
            if String::from_utf8_lossy(&line?).contains(self.prefix()) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn wait_until(condition: impl Fn() -> io::Result<bool>) -> Result<()> {
    let start = Instant::now();
    while !condition().with_context(|| format!("failed to read {SOCKET_TABLE}"))? {
        ensure!(start.elapsed() < WAIT_TIMEOUT, "timed out after {WAIT_TIMEOUT:?}");
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
