//! The REST listeners: plaintext HTTP on loopback, and HTTPS for remote clients.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use axum::Router;
use tokio_util::sync::CancellationToken;

use crate::flags::RestFlags;
use crate::listen::{BoundSocket, ListenError};
use crate::transport::TransportError;
use crate::{ClientAuth, HttpServer, Transport};

/// Timeout for unread responses. A client that keeps reading is notified within this time that its
/// token is no longer valid, so a stalled client must not stay connected longer.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(10);

const HTTPS_FLAGS: &str = "--https-port or --https-bind";

/// The address and certificate of the HTTPS listener.
pub struct Https {
    pub address: SocketAddr,
    pub transport: Transport,
}

impl RestFlags {
    /// Resolves the HTTPS settings, defaulting to `bind` and the process's own certificate. Returns
    /// `None` if there is no certificate.
    ///
    /// # Errors
    /// Fails if a file is invalid, or if `--https-bind` is set without a certificate.
    pub fn https(
        &self,
        bind: IpAddr,
        fallback: Option<&Transport>,
    ) -> Result<Option<Https>, TransportError> {
        let address = SocketAddr::new(self.https_bind.unwrap_or(bind), self.https_port);
        let transport = match (&self.https_cert, &self.https_key) {
            (Some(cert), Some(key)) => Some(Transport::load_server(cert.clone(), key.clone())?),
            _ => fallback.cloned(),
        };
        match transport {
            None if self.https_bind.is_some() => Err(TransportError::NoCertificate(address)),
            transport => Ok(transport.map(|transport| Https { address, transport })),
        }
    }
}

/// REST sockets that are bound but not yet listening.
pub struct RestListeners {
    plain: BoundSocket,
    https: Option<(BoundSocket, Transport)>,
}

impl RestListeners {
    /// Binds `plain`, which must be a loopback address, and the HTTPS address if there is one.
    ///
    /// # Errors
    /// Fails if an address cannot be bound.
    pub fn bind(plain: SocketAddr, https: Option<Https>) -> Result<Self, ListenError> {
        let plain = BoundSocket::new(plain, "REST", "--rest-port")?;
        let https = match https {
            None => {
                tracing::info!("no TLS certificate; serving REST on loopback only");
                None
            }
            Some(Https { address, transport }) => {
                Some((BoundSocket::new(address, "REST over HTTPS", HTTPS_FLAGS)?, transport))
            }
        };
        Ok(Self { plain, https })
    }

    /// Serves `router` on both listeners until `stop` is canceled, then drains in-flight requests.
    /// Calls `on_listening` once no other process can take the plaintext port, before any request.
    ///
    /// # Errors
    /// Fails if another process started listening on an address first. See also
    /// [`HttpServer::run`].
    pub async fn run(
        self,
        router: Router,
        stop: CancellationToken,
        on_listening: impl FnOnce(),
    ) -> anyhow::Result<()> {
        let plain = HttpServer::new(self.plain.listen()?, router.clone());
        on_listening();

        let plain = plain.unread_timeout(UNREAD_TIMEOUT).run(stop.clone());
        let Some((listener, transport)) = self.https else { return plain.await };
        let https = HttpServer::new(listener.listen()?, router)
            .small_buffers()
            .turns_by_address()
            .unread_timeout(UNREAD_TIMEOUT);
        let https = https.tls(transport.rustls_server(ClientAuth::None)).run(stop);
        tokio::try_join!(plain, https).map(drop)
    }
}
