//! Detection of two users that listen on an application's port.
//!
//! Without a `serviceAddress`, the application may be on one of several addresses. Any user of the host can listen on
//! the others, so the agent does not choose between the sockets of different users.

use std::fmt;
use std::net::SocketAddr;

use super::listening::listener_owner;
use super::target::Target;
use crate::ports::is_claimed_by;

/// A listening socket, and the ID of its user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct OwnedSocket {
    address: SocketAddr,
    uid: u32,
}

impl OwnedSocket {
    fn find(address: SocketAddr) -> Option<Self> {
        let uid = listener_owner(address)?;
        Some(Self { address, uid })
    }
}

/// Two sockets of different users, either of which could be the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Conflict {
    found: OwnedSocket,
    other: OwnedSocket,
}

impl Conflict {
    /// Looks for another user's socket on the addresses of `target`, after an application was found on `address`.
    pub(super) async fn find(target: &Target, address: SocketAddr) -> Option<Self> {
        let found = OwnedSocket::find(address)?;
        let candidates = std::iter::once(&target.application).chain(&target.fallbacks);
        for candidate in candidates {
            let Some(other) = OwnedSocket::find(*candidate) else { continue };
            if other.uid != found.uid && !is_claimed_by(other.address, other.uid).await {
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
            "different users listen on {} (UID {}) and {} (UID {}); set serviceAddress or \
             --service-address to the address of the application",
            found.address, found.uid, other.address, other.uid
        )
    }
}
