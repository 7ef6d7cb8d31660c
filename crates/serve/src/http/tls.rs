//! The TLS settings of a listener, and revocation of client certificates on open connections.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use rustls_pki_types::CertificateDer;
use tokio_rustls::TlsAcceptor;

/// Maps a verified client certificate to a function that returns whether it is currently revoked.
/// That function runs before every read and write on the connection, so it must be cheap.
pub type RevocationCheck =
    Arc<dyn Fn(&CertificateDer<'_>) -> Box<dyn FnMut() -> bool + Send> + Send + Sync>;

#[derive(Clone)]
pub(super) struct Tls {
    pub(super) acceptor: TlsAcceptor,
    pub(super) revocation: Option<RevocationCheck>,
}

impl Tls {
    /// Removes HTTP/2 from the protocols that ALPN offers.
    pub(super) fn without_http2(self) -> Self {
        let mut config = rustls::ServerConfig::clone(self.acceptor.config());
        config.alpn_protocols.retain(|protocol| protocol != b"h2");
        Self { acceptor: Arc::new(config).into(), ..self }
    }

    /// Completes once `certificate` is revoked. It registers no waker: poll it before the
    /// connection, in the same task.
    pub(super) fn revoked(
        &self,
        certificate: Option<&CertificateDer<'_>>,
    ) -> impl Future<Output = ()> + use<> {
        let check = self.revocation.as_ref().zip(certificate);
        let mut is_revoked = check.map(|(check, certificate)| check(certificate));
        poll_fn(move |_| match is_revoked.as_mut().is_some_and(|is_revoked| is_revoked()) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        })
    }
}
