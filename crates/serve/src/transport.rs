//! The TLS configuration shared by all listeners and clients of a process: a CA bundle for
//! verifying peers, and the process's own certificate and key, all in PEM.
//!
//! Changed files are reloaded, so certificates and CAs can be rotated without a restart
//! ([`Transport::watch_files`]). Mesh workload certificates are handled elsewhere.

mod expiry;
mod material;
mod reload;

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use rustls::crypto::CryptoProvider;
use rustls::{ClientConfig, ConfigBuilder, ServerConfig, WantsVerifier};
use rustls_pki_types::UnixTime;
use tokio::sync::watch;

use crate::{Metrics, Tasks};
use material::{Material, Pem};
use reload::TlsState;

/// The PEM files of a [`Transport`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransportPaths {
    /// Certificates that peers must chain to.
    pub ca: PathBuf,
    /// This process's certificate, then its intermediates if any.
    pub cert: PathBuf,
    /// The private key of `cert`.
    pub key: PathBuf,
}

impl TransportPaths {
    /// Returns whether the paths were created by [`Transport::load_server`].
    pub(crate) fn is_server_only(&self) -> bool {
        self.ca == self.cert
    }
}

/// The client certificate policy of a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// Clients must present a certificate signed by a trusted CA.
    Required,
    /// A client certificate is optional, but is verified if presented.
    Optional,
    /// No client certificate is requested.
    None,
}

/// Invalid or missing TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    #[error("failed to read the {role} file {}: {source}; specify a PEM file that this user can \
         read", path.display())]
    Read { role: &'static str, path: PathBuf, source: std::io::Error },
    #[error(
        "the {role} file {origin} contains no {expected}: expected PEM with a `-----BEGIN \
         {expected}-----` block"
    )]
    Empty { role: &'static str, origin: String, expected: &'static str },
    #[error("certificate {cert} does not match key {key}: {reason}")]
    Mismatch { cert: String, key: String, reason: String },
    #[error("invalid CA file {origin}: {reason}")]
    Authority { origin: String, reason: String },
    #[error("failed to parse {origin}: {reason}")]
    Unreadable { origin: String, reason: String },
    #[error(
        "certificate {cert} failed verification against CA file {ca}: {reason}; peers that \
         use the same CA will reject it"
    )]
    Untrusted { cert: String, ca: String, reason: String },
    #[error("invalid certificate {cert}: {reason}; replace it")]
    Expired { cert: String, reason: String },
    #[error(
        "certificate {cert} has the wrong identity: expected URI {uri}, found {found}; \
         create one for this cluster name and node ID with `higuma generate cluster-tls`"
    )]
    WrongIdentity { cert: String, uri: String, found: String },
    #[error(
        "serving HTTPS on {0} requires a certificate; set --https-cert and --https-key, or \
         --tls-ca, --tls-cert and --tls-key"
    )]
    NoCertificate(SocketAddr),
    #[error(
        "{0} is not a loopback address, so TLS is required; set a CA, certificate and key, \
         or listen on 127.0.0.1"
    )]
    Plaintext(SocketAddr),
}

/// Validated TLS material, reloaded while [`Transport::watch_files`] runs. A reload applies to all
/// clones and derived configurations. `Debug` output omits the key.
#[derive(Clone)]
pub struct Transport {
    current: Arc<TlsState>,
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let certificates = self.current.load().certified.cert.len();
        f.debug_struct("Transport").field("certificates", &certificates).finish_non_exhaustive()
    }
}

impl Transport {
    /// Reads and validates the three files.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or if the key does not match the certificate.
    pub fn load(paths: &TransportPaths) -> Result<Self, TransportError> {
        // Only a world-writable key is an error. Mounted secrets are often world-readable on a
        // dedicated host or container.
        if let Some(reason) = Pem::check_key_permissions(paths)? {
            tracing::warn!(key = %paths.key.display(), reason, "TLS key has insecure permissions");
        }
        let material = Material::parse(Pem::read(paths)?, paths)?;
        Ok(Self::new(material, paths.clone(), true))
    }

    /// Loads a certificate and key, from any CA, for a server that does not authenticate clients.
    /// The certificate doubles as the CA file, so a derived client trusts nothing else.
    ///
    /// # Errors
    /// See [`Transport::load`].
    pub fn load_server(cert: PathBuf, key: PathBuf) -> Result<Self, TransportError> {
        Self::load(&TransportPaths { ca: cert.clone(), cert, key })
    }

    /// Creates a transport from in-memory PEM, which is never reloaded.
    ///
    /// # Errors
    /// See [`Transport::load`].
    pub fn from_pem(ca: &str, cert: &str, key: &str) -> Result<Self, TransportError> {
        let [ca_name, cert_name, key_name] = ["(ca)", "(cert)", "(key)"].map(PathBuf::from);
        let paths = TransportPaths { ca: ca_name, cert: cert_name, key: key_name };
        let [ca, cert, key] = [ca, cert, key].map(str::to_owned);
        let material = Material::parse(Pem { ca, cert, key }, &paths)?;
        Ok(Self::new(material, paths, false))
    }

    fn new(material: Material, paths: TransportPaths, from_files: bool) -> Self {
        let (material, _) = watch::channel(Arc::new(material));
        let reload_failed = AtomicBool::new(false);
        let current = TlsState { paths, from_files, required_uri: None, material, reload_failed };
        Self { current: Arc::new(current) }
    }

    /// Requires the certificate to contain the URI SAN `uri`, now and after every reload.
    ///
    /// # Errors
    /// Fails if the URI is missing. The error lists the URIs that were found.
    pub fn require_uri(self, uri: &str) -> Result<Self, TransportError> {
        let (paths, from_files) = (self.current.paths.clone(), self.current.from_files);
        let material = self.current.load();
        material.check_uri(uri, &paths.cert)?;
        let (material, _) = watch::channel(material);
        let (required_uri, reload_failed) = (Some(uri.to_owned()), AtomicBool::new(false));
        let current = TlsState { paths, from_files, required_uri, material, reload_failed };
        Ok(Self { current: Arc::new(current) })
    }

    /// Returns the certificate that this process currently presents (DER).
    pub fn certificate(&self) -> rustls_pki_types::CertificateDer<'static> {
        self.current.load().certified.cert[0].clone()
    }

    /// Returns the certificate's path and expiry time in Unix seconds.
    pub fn certificate_expiry(&self) -> (PathBuf, i64) {
        (self.current.paths.cert.clone(), self.current.load().cert_expiry)
    }

    /// Returns the CA file's path and earliest expiry time in Unix seconds, if there is a CA file.
    pub fn ca_expiry(&self) -> Option<(PathBuf, i64)> {
        let paths = &self.current.paths;
        (!paths.is_server_only()).then(|| (paths.ca.clone(), self.current.load().ca_expiry))
    }

    /// Returns the certificate's URI SANs.
    pub fn uris(&self) -> Vec<String> {
        self.current.load().uris.clone()
    }

    /// Checks that peers with the same CA file would currently accept this certificate.
    ///
    /// # Errors
    /// Fails if the certificate is signed by another CA, expired, or not yet valid.
    pub fn verify_certificate(&self) -> Result<(), TransportError> {
        self.current.load().verify(&self.current.paths, UnixTime::now())
    }

    /// Returns a gRPC server configuration, with ALPN for HTTP/2.
    pub fn grpc_server(&self, auth: ClientAuth) -> Arc<ServerConfig> {
        self.server(auth, &[b"h2"])
    }

    /// Returns a mutual TLS gRPC client configuration, with ALPN for HTTP/2.
    pub fn grpc_client(&self) -> Arc<ClientConfig> {
        self.client(&[b"h2"])
    }

    /// Returns a configuration for [`crate::HttpServer`], with ALPN for HTTP/1.1 and HTTP/2.
    pub fn rustls_server(&self, auth: ClientAuth) -> Arc<ServerConfig> {
        self.server(auth, &[b"h2", b"http/1.1"])
    }

    /// Returns a mutual TLS HTTP client configuration, without ALPN.
    pub fn rustls_client(&self) -> Arc<ClientConfig> {
        self.client(&[])
    }

    /// Returns the current CA bundle, for example for a proxy's bootstrap configuration.
    pub fn ca_pem(&self) -> String {
        self.current.load().pem.ca.clone()
    }
}

/// Spawns a reload task for each distinct set of TLS files and registers their expiry metrics.
pub fn spawn_reloaders(
    transports: impl IntoIterator<Item = Transport>,
    metrics: &Metrics,
    tasks: &mut Tasks,
) {
    let mut distinct: Vec<Transport> = Vec::new();
    for transport in transports {
        if !distinct.iter().any(|known| known.current.paths == transport.current.paths) {
            distinct.push(transport);
        }
    }
    metrics.register(|registry| registry.register_collector(expiry::collector(&distinct)));
    for transport in distinct {
        tasks.spawn("TLS files", transport.watch_files(tasks.token()));
    }
}

/// Checks that every bind address is loopback, as plaintext requires.
///
/// # Errors
/// Returns the first non-loopback address.
pub fn plaintext_allowed(binds: &[SocketAddr]) -> Result<(), TransportError> {
    match binds.iter().find(|bind| !bind.ip().to_canonical().is_loopback()) {
        Some(bind) => Err(TransportError::Plaintext(*bind)),
        None => Ok(()),
    }
}

/// Returns the TLS provider, which is ring. It has no post-quantum key exchange.
#[expect(
    deprecated,
    reason = "ring also signs tokens and certificates, so it is the only provider"
)]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Starts a client configuration with [`crypto_provider`] and its default protocol versions.
pub fn client_config_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    let builder = ClientConfig::builder_with_provider(Arc::new(crypto_provider()));
    builder.with_safe_default_protocol_versions().expect("invariant: ring supports TLS 1.2 and 1.3")
}

/// Installs ring as the process's TLS provider. Call it at the start of every `main` and in tests
/// that use TLS through tonic or reqwest, which panic without one. Idempotent.
pub fn install_crypto_provider() {
    if CryptoProvider::get_default().is_none() {
        // Another thread may have installed the same provider first.
        drop(crypto_provider().install_default());
    }
}

#[cfg(test)]
mod tests;
