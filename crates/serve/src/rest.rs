//! The two listeners of REST: plain HTTP for this host, and HTTPS for everyone.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use axum::Router;
use tokio_util::sync::CancellationToken;

use crate::flags::RestFlags;
use crate::listen::{ListenError, Reserved};
use crate::transport::TransportError;
use crate::{ClientAuth, HttpServer, Transport};

/// Whoever reads its answer is told within that time that its token is good no more; whoever does not read
/// is cut as soon.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(10);

const HTTPS_FLAGS: &str = "--https-port or --https-bind";

/// Where HTTPS is served, and what it shows.
pub struct Https {
    pub address: SocketAddr,
    pub transport: Transport,
}

impl RestFlags {
    /// Where HTTPS is served: on `bind` unless the flags name another address, with the
    /// certificate that they name or the process's own. None: there is no certificate.
    ///
    /// # Errors
    /// Files that can't be used, or an address and no certificate.
    pub fn https(
        &self,
        bind: IpAddr,
        own: Option<&Transport>,
    ) -> Result<Option<Https>, TransportError> {
        let address = SocketAddr::new(self.https_bind.unwrap_or(bind), self.https_port);
        let transport = match (&self.https_cert, &self.https_key) {
            (Some(cert), Some(key)) => Some(Transport::load_server(cert.clone(), key.clone())?),
            _ => own.cloned(),
        };
        match transport {
            None if self.https_bind.is_some() => Err(TransportError::NoCertificate(address)),
            transport => Ok(transport.map(|transport| Https { address, transport })),
        }
    }
}

/// Addresses that nobody is served on yet.
pub struct RestListeners {
    plain: Reserved,
    https: Option<(Reserved, Transport)>,
}

impl RestListeners {
    /// Takes `plain`, which has to be loopback, and HTTPS if there is any.
    ///
    /// # Errors
    /// An address that can't be had.
    pub fn bind(plain: SocketAddr, https: Option<Https>) -> Result<Self, ListenError> {
        let plain = Reserved::new(plain, "REST", "--rest-port")?;
        let https = match https {
            None => {
                tracing::info!("no certificate: REST is served on loopback only");
                None
            }
            Some(Https { address, transport }) => {
                Some((Reserved::new(address, "REST over HTTPS", HTTPS_FLAGS)?, transport))
            }
        };
        Ok(Self { plain, https })
    }

    /// Serves `router` on both until `stop` is cancelled, then lets requests in flight end.
    ///
    /// # Errors
    /// As [`HttpServer::run`], and an address that another process listens on meanwhile.
    pub async fn run(self, router: Router, stop: CancellationToken) -> anyhow::Result<()> {
        let plain = HttpServer::new(self.plain.open()?, router.clone());
        let plain = plain.unread_timeout(UNREAD_TIMEOUT).run(stop.clone());
        let Some((listener, transport)) = self.https else { return plain.await };
        let https = HttpServer::new(listener.open()?, router)
            .small_buffers()
            .unread_timeout(UNREAD_TIMEOUT);
        let https = https.tls(transport.rustls_server(ClientAuth::None)).run(stop);
        tokio::try_join!(plain, https).map(drop)
    }
}
