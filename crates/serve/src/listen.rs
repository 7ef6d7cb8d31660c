//! Binding listeners, with one clear message when that fails.

use std::io::ErrorKind;
use std::net::SocketAddr;

use tokio::net::{TcpListener, TcpSocket, UdpSocket};

/// A listener that could not be had.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error(
        "{what} wants to listen on {addr}, which is in use by another process: stop that one, or choose another address with {setting}"
    )]
    InUse { what: String, addr: SocketAddr, setting: String },
    #[error(
        "{what} wants to listen on {addr}, which is not an address of this host: choose one with {setting}"
    )]
    NotOurs { what: String, addr: SocketAddr, setting: String },
    #[error(
        "{what} may not listen on {addr}: ports below 1024 need a privilege; choose another with {setting}"
    )]
    Denied { what: String, addr: SocketAddr, setting: String },
    #[error("{what} cannot listen on {addr} (set by {setting}): {source}")]
    Other { what: String, addr: SocketAddr, setting: String, source: std::io::Error },
}

/// Binds `addr`. `what` wants it ("the diagnostics port"); `setting` is the flag or the
/// environment variable that changes it ("--diagnostics or HIGUMA_DIAGNOSTICS").
///
/// # Errors
/// One message that says all three.
pub async fn bind(addr: SocketAddr, what: &str, setting: &str) -> Result<TcpListener, ListenError> {
    let listener = TcpListener::bind(addr).await;
    listener.map_err(|source| explain(addr, what, setting, source))
}

/// As [`bind`], for datagrams.
///
/// # Errors
/// As [`bind`].
pub async fn bind_udp(
    addr: SocketAddr,
    what: &str,
    setting: &str,
) -> Result<UdpSocket, ListenError> {
    let socket = UdpSocket::bind(addr).await;
    socket.map_err(|source| explain(addr, what, setting, source))
}

/// Connections that wait to be accepted; tokio's own.
const BACKLOG: u32 = 1024;

/// An address that is this process's, where nobody can connect yet: callers go on to the next server
/// at once, and do not wait until this one has read its disk.
pub struct Reserved {
    socket: TcpSocket,
    address: SocketAddr,
    what: &'static str,
    setting: &'static str,
}

impl Reserved {
    /// Takes `address`; see [`bind`].
    ///
    /// # Errors
    /// As [`bind`].
    pub fn new(
        address: SocketAddr,
        what: &'static str,
        setting: &'static str,
    ) -> Result<Self, ListenError> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
        let bound = socket.and_then(|socket| {
            // Connections of the process before may linger.
            socket.set_reuseaddr(true)?;
            socket.bind(address)?;
            Ok(socket)
        });
        let socket = bound.map_err(|source| explain(address, what, setting, source))?;
        Ok(Self { socket, address, what, setting })
    }

    /// Lets callers in.
    ///
    /// # Errors
    /// Another process took the address in the same way, and listens there.
    pub fn open(self) -> Result<TcpListener, ListenError> {
        let Self { socket, address, what, setting } = self;
        socket.listen(BACKLOG).map_err(|source| explain(address, what, setting, source))
    }
}

/// Tells the process manager, where one waits for it (systemd's `Type=notify`), that the process has
/// all its addresses, and that its flags are good.
pub fn all_bound() {
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "the process manager can't be told that this process has started");
    }
}

fn explain(addr: SocketAddr, what: &str, setting: &str, source: std::io::Error) -> ListenError {
    let (what, setting) = (what.to_owned(), setting.to_owned());
    match source.kind() {
        ErrorKind::AddrInUse => ListenError::InUse { what, addr, setting },
        ErrorKind::AddrNotAvailable => ListenError::NotOurs { what, addr, setting },
        ErrorKind::PermissionDenied => ListenError::Denied { what, addr, setting },
        _ => ListenError::Other { what, addr, setting, source },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_address_in_use_is_explained() {
        let any = "127.0.0.1:0".parse().expect("address");
        let first = bind(any, "REST", "--rest").await.expect("a free port");
        let addr = first.local_addr().expect("address");
        let error = bind(addr, "REST", "--rest or HIGUMA_REST").await.expect_err("in use");
        assert_eq!(
            error.to_string(),
            format!(
                "REST wants to listen on {addr}, which is in use by another process: stop that \
                 one, or choose another address with --rest or HIGUMA_REST"
            )
        );
    }

    #[tokio::test]
    async fn a_reserved_address_refuses_callers_until_it_is_open() {
        let any = "127.0.0.1:0".parse().expect("address");
        let first = bind(any, "REST", "--rest").await.expect("a free port");
        let addr = first.local_addr().expect("address");
        let taken = Reserved::new(addr, "REST", "--rest").err().expect("in use").to_string();
        assert!(taken.contains("which is in use by another process"), "{taken}");
        drop(first);
        let reserved = Reserved::new(addr, "REST", "--rest").expect("free again");
        let refused = tokio::net::TcpStream::connect(addr).await.expect_err("nobody listens");
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        let _open = reserved.open().expect("still its own");
        tokio::net::TcpStream::connect(addr).await.expect("a listener");
    }

    #[tokio::test]
    async fn a_udp_address_in_use_is_explained() {
        let any = "127.0.0.1:0".parse().expect("address");
        let first = bind_udp(any, "DNS", "--dns-port").await.expect("a free port");
        let addr = first.local_addr().expect("address");
        let error = bind_udp(addr, "DNS", "--dns-port").await.expect_err("in use");
        assert!(error.to_string().contains("which is in use by another process"), "{error}");
    }

    #[tokio::test]
    async fn an_address_of_another_host_is_explained() {
        let addr = "192.0.2.1:0".parse().expect("address");
        let error = bind(addr, "KDS", "--kds").await.expect_err("not ours");
        assert!(error.to_string().contains("not an address of this host"), "{error}");
    }
}
