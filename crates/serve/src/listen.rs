//! Listener binding with actionable error messages.

use std::io::ErrorKind;
use std::net::SocketAddr;

use tokio::net::{TcpListener, TcpSocket, UdpSocket};

/// A failure to bind a listener.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error(
        "failed to listen on {addr} ({purpose}): address is in use by another process; stop \
         that process or set {setting}"
    )]
    InUse { purpose: String, addr: SocketAddr, setting: String },
    #[error("failed to listen on {addr} ({purpose}): not an address of this host; set {setting}")]
    NotLocal { purpose: String, addr: SocketAddr, setting: String },
    #[error(
        "failed to listen on {addr} ({purpose}): ports below 1024 require privileges; set \
         {setting}"
    )]
    Denied { purpose: String, addr: SocketAddr, setting: String },
    #[error("failed to listen on {addr} ({purpose}, set by {setting}): {source}")]
    Other { purpose: String, addr: SocketAddr, setting: String, source: std::io::Error },
}

/// Binds a TCP listener. `purpose` names the listener ("the diagnostics port"), and `setting` is
/// the flag or variable that configures it ("--diagnostics or HIGUMA_DIAGNOSTICS").
///
/// # Errors
/// The error includes the address, purpose and setting.
pub async fn bind(
    addr: SocketAddr,
    purpose: &str,
    setting: &str,
) -> Result<TcpListener, ListenError> {
    let listener = TcpListener::bind(addr).await;
    listener.map_err(|source| classify_error(addr, purpose, setting, source))
}

/// Like [`bind`], but for UDP.
///
/// # Errors
/// See [`bind`].
pub async fn bind_udp(
    addr: SocketAddr,
    purpose: &str,
    setting: &str,
) -> Result<UdpSocket, ListenError> {
    let socket = UdpSocket::bind(addr).await;
    socket.map_err(|source| classify_error(addr, purpose, setting, source))
}

/// The accept backlog, which the kernel caps at `net.core.somaxconn`. After a restart, all proxies
/// connect at once, and one whose SYN is dropped backs off for up to half a minute.
const BACKLOG: u32 = 65_535;

/// A socket that is bound but not yet listening. Connections are refused, so clients fail over
/// immediately instead of waiting for this process to load its state.
pub struct BoundSocket {
    socket: TcpSocket,
    address: SocketAddr,
    purpose: &'static str,
    setting: &'static str,
}

impl BoundSocket {
    /// Binds `address` without listening.
    ///
    /// # Errors
    /// See [`bind`].
    pub fn new(
        address: SocketAddr,
        purpose: &'static str,
        setting: &'static str,
    ) -> Result<Self, ListenError> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
        let bound = socket.and_then(|socket| {
            // Connections of the previous process may still be in TIME_WAIT.
            socket.set_reuseaddr(true)?;
            socket.bind(address)?;
            Ok(socket)
        });
        let socket = bound.map_err(|source| classify_error(address, purpose, setting, source))?;
        Ok(Self { socket, address, purpose, setting })
    }

    /// Starts listening.
    ///
    /// # Errors
    /// Fails if another process bound the same address and started listening first.
    pub fn listen(self) -> Result<TcpListener, ListenError> {
        let Self { socket, address, purpose, setting } = self;
        socket.listen(BACKLOG).map_err(|source| classify_error(address, purpose, setting, source))
    }
}

/// Notifies the service manager (systemd's `Type=notify`), if any, that the flags are valid and all
/// addresses are bound.
pub fn notify_ready() {
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "failed to notify the service manager of startup");
    }
}

fn classify_error(
    addr: SocketAddr,
    purpose: &str,
    setting: &str,
    source: std::io::Error,
) -> ListenError {
    let (purpose, setting) = (purpose.to_owned(), setting.to_owned());
    match source.kind() {
        ErrorKind::AddrInUse => ListenError::InUse { purpose, addr, setting },
        ErrorKind::AddrNotAvailable => ListenError::NotLocal { purpose, addr, setting },
        ErrorKind::PermissionDenied => ListenError::Denied { purpose, addr, setting },
        _ => ListenError::Other { purpose, addr, setting, source },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reports_address_in_use() {
        let any = "127.0.0.1:0".parse().expect("address");
        let first = bind(any, "REST", "--rest").await.expect("a free port");
        let addr = first.local_addr().expect("address");
        let error = bind(addr, "REST", "--rest or HIGUMA_REST").await.expect_err("in use");
        assert_eq!(
            error.to_string(),
            format!(
                "failed to listen on {addr} (REST): address is in use by another process; \
                 stop that process or set --rest or HIGUMA_REST"
            )
        );
    }

    #[tokio::test]
    async fn bound_socket_refuses_connections_until_listening() {
        let any = "127.0.0.1:0".parse().expect("address");
        let first = bind(any, "REST", "--rest").await.expect("a free port");
        let addr = first.local_addr().expect("address");
        let message = BoundSocket::new(addr, "REST", "--rest").err().expect("in use").to_string();
        assert!(message.contains("is in use by another process"), "{message}");
        drop(first);
        let reserved = BoundSocket::new(addr, "REST", "--rest").expect("free again");
        let error = tokio::net::TcpStream::connect(addr).await.expect_err("not listening yet");
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
        let _listener = reserved.listen().expect("address is still bound");
        tokio::net::TcpStream::connect(addr).await.expect("a listener");
    }

    #[tokio::test]
    async fn reports_udp_address_in_use() {
        let any = "127.0.0.1:0".parse().expect("address");
        let first = bind_udp(any, "DNS", "--dns-port").await.expect("a free port");
        let addr = first.local_addr().expect("address");
        let error = bind_udp(addr, "DNS", "--dns-port").await.expect_err("in use");
        assert!(error.to_string().contains("is in use by another process"), "{error}");
    }

    #[tokio::test]
    async fn reports_non_local_address() {
        let addr = "192.0.2.1:0".parse().expect("address");
        let error = bind(addr, "KDS", "--kds").await.expect_err("not local");
        assert!(error.to_string().contains("not an address of this host"), "{error}");
    }
}
