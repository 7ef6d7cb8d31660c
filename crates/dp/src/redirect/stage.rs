//! The stage of a running proxy, for which the installer waits before it changes the rules.
//!
//! The agent announces its stage by binding a UDP socket to a loopback address. Like the rules, that socket belongs
//! to the network namespace. The kernel lists it with its owner, until the agent exits for any reason.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

const SOCKET_TABLE: &str = "/proc/net/udp";
/// Far below any useful drain time, within which the redirection has to end.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Covers an operator who starts or stops the proxy by hand, and a long drain time.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
/// Covers the first health checks of an application that already runs.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);

/// A stage in which a proxy depends on the host's rules or routes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Stage {
    /// Other proxies may call this one.
    Serving,
    /// An inbound has not been healthy since the proxy started. This overlaps with `Serving`.
    Joining,
    /// The proxy has asked to leave the mesh, and exits after its drain time.
    Draining,
    /// The proxy is not transparent, and needs the redirection of `--bind-outbounds`.
    BindingOutbounds,
}

impl Stage {
    fn address(self) -> Ipv4Addr {
        match self {
            Self::Serving => Ipv4Addr::new(127, 150, 6, 1),
            Self::Draining => Ipv4Addr::new(127, 150, 6, 2),
            Self::Joining => Ipv4Addr::new(127, 150, 6, 4),
            Self::BindingOutbounds => Ipv4Addr::new(127, 150, 6, 9),
        }
    }

    /// Announces this stage until the returned socket is dropped.
    pub(crate) fn announce(self) -> io::Result<UdpSocket> {
        UdpSocket::bind((self.address(), 0))
    }

    /// Blocks until a proxy of the user `uid` is in this stage.
    pub(super) fn wait_for_start(self, uid: u32) -> Result<()> {
        wait_until(WAIT_TIMEOUT, || self.is_announced(uid))
    }

    /// Blocks until no proxy of the user `uid` is in this stage.
    pub(super) fn wait_for_end(self, uid: u32) -> Result<()> {
        let timeout = if matches!(self, Self::Joining) { JOIN_TIMEOUT } else { WAIT_TIMEOUT };
        // The table is not a snapshot: one reading can miss a socket while others are closed.
        wait_until(timeout, || Ok(!self.is_announced(uid)? && !self.is_announced(uid)?))
    }

    pub(super) fn is_announced(self, uid: u32) -> io::Result<bool> {
        Ok(self.users()?.contains(&uid))
    }

    /// Returns whether a proxy of any user is in this stage, or that is unknown.
    pub(crate) fn may_be_announced(self) -> bool {
        !self.users().is_ok_and(|users| users.is_empty())
    }

    /// Returns the users whose proxies are in this stage.
    pub(super) fn users(self) -> io::Result<BTreeSet<u32>> {
        let address = format!("{:08X}:", u32::from_ne_bytes(self.address().octets()));
        let mut users = BTreeSet::new();
        for line in BufReader::new(File::open(SOCKET_TABLE)?).lines() {
            let line = line?;
            let columns = Vec::from_iter(line.split_whitespace());
            if let [_, local, _, _, _, _, _, owner, ..] = columns[..]
                && local.starts_with(&address)
            {
                users.extend(owner.parse::<u32>());
            }
        }
        Ok(users)
    }
}

fn wait_until(timeout: Duration, condition: impl Fn() -> io::Result<bool>) -> Result<()> {
    let start = Instant::now();
    while !condition().with_context(|| format!("failed to read {SOCKET_TABLE}"))? {
        ensure!(start.elapsed() < timeout, "timed out after {timeout:?}");
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_the_announcements_of_other_users() {
        let uid = rustix::process::geteuid().as_raw();
        let _socket = Stage::Draining.announce().unwrap();

        assert!(Stage::Draining.is_announced(uid).unwrap());
        assert!(!Stage::Draining.is_announced(uid + 1).unwrap());
    }
}
