//! Hot reloading of TLS files.
//!
//! Each rustls configuration is built once and looks up the current certificate and CA on every
//! handshake, so reloads are transparent to listeners and clients.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::expiry::ExpiryWarnings;
use super::material::{Material, Pem, provider};
use super::{ClientAuth, Transport, TransportError, TransportPaths};
use crate::poll_files;

/// Number of polls between repeated warnings about invalid files. The first warning waits for the
/// second failed poll, because the three files are not replaced atomically.
const POLLS_PER_WARNING: u32 = 300;

/// The TLS material currently in use.
pub(super) struct TlsState {
    pub(super) paths: TransportPaths,
    /// Whether the material was loaded from files. In-memory material is never reloaded.
    pub(super) from_files: bool,
    /// A URI SAN that the certificate must contain.
    pub(super) required_uri: Option<String>,
    pub(super) material: watch::Sender<Arc<Material>>,
    /// Whether the files on disk were rejected, leaving older material in use.
    pub(super) reload_failed: AtomicBool,
}

impl fmt::Debug for TlsState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsState").field("paths", &self.paths).finish_non_exhaustive()
    }
}

impl TlsState {
    pub(super) fn load(&self) -> Arc<Material> {
        self.material.borrow().clone()
    }

    /// Loads the files if they changed and are valid. Returns whether they changed.
    fn reload(&self) -> Result<bool, TransportError> {
        Pem::check_key_permissions(&self.paths)?;
        let pem = Pem::read(&self.paths)?;
        if pem == self.load().pem {
            return Ok(false);
        }
        let material = Material::parse(pem, &self.paths)?;
        material.verify(&self.paths, UnixTime::now())?;
        if let Some(uri) = &self.required_uri {
            material.check_uri(uri, &self.paths.cert)?;
        }
        self.material.send_replace(Arc::new(material));
        Ok(true)
    }
}

/// Polls the files and tracks which problems have been logged.
pub(super) struct Watcher {
    current: Arc<TlsState>,
    /// The last reload error and the number of consecutive polls that returned it.
    last_error: Option<(String, u32)>,
    expiry_warnings: ExpiryWarnings,
}

/// The outcome of one poll.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PollOutcome {
    Unchanged,
    Reloaded,
    /// The files are invalid, but an update may still be in progress.
    Pending,
    Rejected(String),
}

impl Watcher {
    pub(super) fn new(current: Arc<TlsState>) -> Self {
        Self { current, last_error: None, expiry_warnings: ExpiryWarnings::default() }
    }

    pub(super) fn poll(&mut self) -> PollOutcome {
        let outcome = match self.current.reload() {
            Ok(false) => self.on_success(PollOutcome::Unchanged),
            Ok(true) => self.on_success(PollOutcome::Reloaded),
            Err(error) => self.on_error(error.to_string()),
        };
        self.expiry_warnings.warn_if_due(&self.current.paths, &self.current.load());
        outcome
    }

    fn on_success(&mut self, outcome: PollOutcome) -> PollOutcome {
        self.last_error = None;
        let had_failed = self.current.reload_failed.swap(false, Ordering::Relaxed);
        let files = &self.current.paths;
        if outcome == PollOutcome::Reloaded {
            tracing::info!(?files, "TLS files reloaded");
        } else if had_failed {
            tracing::info!(?files, "TLS files match the active configuration again");
        }
        outcome
    }

    fn on_error(&mut self, reason: String) -> PollOutcome {
        let polls = match &self.last_error {
            Some((previous, polls)) if *previous == reason => polls.saturating_add(1),
            _ => 1,
        };
        self.last_error = Some((reason.clone(), polls));
        if polls == 1 {
            return PollOutcome::Pending;
        }
        self.current.reload_failed.store(true, Ordering::Relaxed);
        if polls == 2 || polls.is_multiple_of(POLLS_PER_WARNING) {
            tracing::warn!(
                reason,
                "failed to reload TLS files; using the previous ones until restart"
            );
        }
        PollOutcome::Rejected(reason)
    }
}

impl Transport {
    /// Polls the files until `stop` is canceled. New connections use changed files within seconds.
    /// Invalid files are logged and ignored. Also warns about certificates that expire soon.
    ///
    /// # Errors
    /// Reload failures are not returned; the previous material stays in use.
    pub async fn watch_files(self, stop: CancellationToken) -> anyhow::Result<()> {
        if !self.current.from_files {
            stop.cancelled().await;
            return Ok(());
        }
        if let Err(error) = self.verify_certificate() {
            tracing::warn!(%error, "peers will reject this process's certificate");
        }
        poll_files(Watcher::new(self.current), |watcher| drop(watcher.poll()), stop).await
    }

    /// Builds a server configuration that uses the current certificate and CA.
    pub(super) fn server(&self, auth: ClientAuth, alpn: &[&[u8]]) -> Arc<ServerConfig> {
        let builder = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("invariant: ring supports the default TLS versions");
        let verifier = ClientVerifier { current: self.current.clone(), mandatory: true };
        let builder = match auth {
            ClientAuth::Required => builder.with_client_cert_verifier(Arc::new(verifier)),
            ClientAuth::Optional => builder.with_client_cert_verifier(Arc::new(ClientVerifier {
                mandatory: false,
                ..verifier
            })),
            ClientAuth::None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::new(CertResolver(self.current.clone())));
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        // Session resumption would readmit a peer whose CA is no longer trusted.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Arc::new(config)
    }

    /// Builds a client configuration that uses the current certificate and CA.
    pub(super) fn client(&self, alpn: &[&[u8]]) -> Arc<ClientConfig> {
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("invariant: ring supports the default TLS versions")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(ServerVerifier(self.current.clone())))
            .with_client_cert_resolver(Arc::new(CertResolver(self.current.clone())));
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        config.resumption = Resumption::disabled();
        Arc::new(config)
    }
}

/// Resolves to the current certificate.
#[derive(Debug)]
struct CertResolver(Arc<TlsState>);

impl ResolvesServerCert for CertResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.load().certified.clone())
    }
}

impl ResolvesClientCert for CertResolver {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.load().certified.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Verifies clients against the current CA bundle.
#[derive(Debug)]
struct ClientVerifier {
    current: Arc<TlsState>,
    mandatory: bool,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.mandatory
    }

    /// Returns no hints: they would have to outlive a reload, and clients have only one
    /// certificate.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.current.load().client_verifier.verify_client_cert(leaf, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.current.load().client_verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.current.load().client_verifier.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.current.load().client_verifier.supported_verify_schemes()
    }
}

/// Verifies servers against the current CA bundle.
#[derive(Debug)]
struct ServerVerifier(Arc<TlsState>);

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.0.load().server_verifier.verify_server_cert(leaf, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.load().server_verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.load().server_verifier.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.load().server_verifier.supported_verify_schemes()
    }
}
