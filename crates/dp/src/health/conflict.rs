//! Detection of two users that listen on an application's port.
//!
//! Without a `serviceAddress`, the application may be on one of several addresses. Any user of the host can listen on
//! the others, so the agent does not choose between the sockets of different users.

use std::fmt;
use std::net::SocketAddr;

use super::listening::listener_owner;
use super::target::Target;
use crate::ports::is_claimed_by;

/// An address with a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Server {
    address: SocketAddr,
    /// `None` if its socket cannot be seen, which a user can arrange by binding it to a device or by closing it.
    uid: Option<u32>,
}

impl Server {
    fn at(address: SocketAddr) -> Self {
        Self { address, uid: listener_owner(address) }
    }
}

impl fmt::Display for Server {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.uid {
            Some(uid) => write!(formatter, "{} (UID {uid})", self.address),
            None => write!(formatter, "{} (unknown user)", self.address),
        }
    }
}

/// Two sockets of different users, either of which could be the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Conflict {
    found: Server,
    other: Server,
}

impl Conflict {
    /// Looks for another user's socket on the addresses of `target`, after an application was found on `address`.
    pub(super) async fn find(target: &Target, address: SocketAddr) -> Option<Self> {
        let found = Server::at(address);
        let candidates = std::iter::once(&target.application).chain(&target.fallbacks);
        for candidate in candidates.filter(|candidate| **candidate != address) {
            let other = Server::at(*candidate);
            let Some(uid) = other.uid else { continue };
            if other.uid != found.uid && !is_claimed_by(other.address, uid).await {
                return Some(Self { found, other });
            }
        }
        None
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { found, other } = self;
        write!(
            formatter,
            "different users listen on {found} and {other}; set serviceAddress or \
             --service-address to the address of the application"
        )
    }
}
