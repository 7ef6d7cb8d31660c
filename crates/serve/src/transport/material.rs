//! Parsing and validation of the three PEM files into rustls types.

use std::path::Path;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::crypto::CryptoProvider;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, Error, RootCertStore};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};

use super::{TransportError, TransportPaths};
use crate::pki::CertInfo;

/// Maximum PEM file size. Allows hundreds of certificates and bounds the cost of polling.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The contents of the three files. Does not implement `Debug`, because it contains a key.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Pem {
    pub(super) ca: String,
    pub(super) cert: String,
    pub(super) key: String,
}

/// Validated TLS material. Does not implement `Debug`, because it contains a key.
pub(super) struct Material {
    pub(super) pem: Pem,
    pub(super) certified: Arc<CertifiedKey>,
    pub(super) client_verifier: Arc<dyn ClientCertVerifier>,
    pub(super) server_verifier: Arc<WebPkiServerVerifier>,
    /// URI SANs of the leaf certificate.
    pub(super) uris: Vec<String>,
    /// Earliest expiry in the CA bundle and in the certificate chain, in Unix seconds.
    pub(super) ca_expiry: i64,
    pub(super) cert_expiry: i64,
}

impl Pem {
    pub(super) fn read(paths: &TransportPaths) -> Result<Self, TransportError> {
        Ok(Self {
            ca: read("CA", &paths.ca)?,
            cert: read("certificate", &paths.cert)?,
            key: read("key", &paths.key)?,
        })
    }

    /// Returns a warning if the key file is world-readable.
    pub(super) fn check_key_permissions(
        paths: &TransportPaths,
    ) -> Result<Option<String>, TransportError> {
        higuma_files::check_permissions(&paths.key).map_err(|source| {
            let path = paths.key.clone();
            TransportError::Read { role: "key", path, source }
        })
    }
}

impl Material {
    /// Parses and validates the PEM. `origin` identifies the files in errors.
    pub(super) fn parse(pem: Pem, origin: &TransportPaths) -> Result<Self, TransportError> {
        let ca = certificates("CA", &pem.ca, &origin.ca)?;
        let mut roots = RootCertStore::empty();
        for certificate in &ca {
            roots
                .add(certificate.clone())
                .map_err(|error| ca_error(&origin.ca, error.to_string()))?;
        }
        let roots = Arc::new(roots);
        let chain = certificates("certificate", &pem.cert, &origin.cert)?;
        let key = PrivateKeyDer::from_pem_slice(pem.key.as_bytes()).map_err(|_| {
            let origin = name(&origin.key);
            TransportError::Empty { role: "key", origin, expected: "PRIVATE KEY" }
        })?;
        let ca_expiry = earliest_expiry(&parse_infos(&ca, &origin.ca)?);
        let mut chain_info = parse_infos(&chain, &origin.cert)?;
        let (cert_expiry, uris) =
            (earliest_expiry(&chain_info), std::mem::take(&mut chain_info[0].uris));
        let certified = CertifiedKey::from_der(chain, key, &provider()).map_err(|error| {
            let (cert, key) = (name(&origin.cert), name(&origin.key));
            TransportError::Mismatch { cert, key, reason: error.to_string() }
        })?;
        let client_verifier =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider())
                .build()
                .map_err(|error| ca_error(&origin.ca, error.to_string()))?;
        let server_verifier = WebPkiServerVerifier::builder_with_provider(roots, provider())
            .build()
            .map_err(|error| ca_error(&origin.ca, error.to_string()))?;
        let certified = Arc::new(certified);
        Ok(Self { pem, certified, client_verifier, server_verifier, uris, ca_expiry, cert_expiry })
    }

    /// Checks that peers with this CA file would accept the certificate at `now`. Key usage checks
    /// are left to the peers. A server-only certificate is checked only for expiry, because its
    /// clients' CA is unknown.
    pub(super) fn verify(
        &self,
        origin: &TransportPaths,
        now: UnixTime,
    ) -> Result<(), TransportError> {
        if origin.is_server_only() {
            let expired = self.cert_expiry <= i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
            let (cert, reason) = (name(&origin.cert), CertificateError::Expired.to_string());
            return if expired { Err(TransportError::Expired { cert, reason }) } else { Ok(()) };
        }
        let (leaf, rest) =
            self.certified.cert.split_first().expect("invariant: the chain is not empty");
        match self.client_verifier.verify_client_cert(leaf, rest, now) {
            Err(Error::InvalidCertificate(
                reason @ (CertificateError::UnknownIssuer
                | CertificateError::BadSignature
                | CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. }),
            )) => Err(TransportError::Untrusted {
                cert: name(&origin.cert),
                ca: name(&origin.ca),
                reason: reason.to_string(),
            }),
            _ => Ok(()),
        }
    }

    /// Checks that the leaf certificate contains `uri`.
    pub(super) fn check_uri(&self, uri: &str, origin: &Path) -> Result<(), TransportError> {
        if self.uris.iter().any(|found| found == uri) {
            return Ok(());
        }
        let found = match &*self.uris {
            [] => "no URI".to_owned(),
            uris => uris.join(", "),
        };
        Err(TransportError::WrongIdentity { cert: name(origin), uri: uri.to_owned(), found })
    }
}

pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(crate::crypto_provider())
}

fn name(path: &Path) -> String {
    path.display().to_string()
}

fn ca_error(origin: &Path, reason: String) -> TransportError {
    TransportError::Authority { origin: name(origin), reason }
}

fn parse_error(origin: &Path, reason: String) -> TransportError {
    TransportError::Unreadable { origin: name(origin), reason }
}

fn read(role: &'static str, path: &Path) -> Result<String, TransportError> {
    let read_error = |source| TransportError::Read { role, path: path.to_owned(), source };
    higuma_files::read_text(path, MAX_FILE_BYTES).map_err(read_error)
}

fn certificates(
    role: &'static str,
    pem: &str,
    origin: &Path,
) -> Result<Vec<CertificateDer<'static>>, TransportError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        _ => Err(TransportError::Empty { role, origin: name(origin), expected: "CERTIFICATE" }),
    }
}

/// Parses each certificate in a file.
fn parse_infos(
    certificates: &[CertificateDer<'_>],
    origin: &Path,
) -> Result<Vec<CertInfo>, TransportError> {
    let infos: Result<_, _> = certificates.iter().map(CertInfo::from_der).collect();
    infos.map_err(|reason| parse_error(origin, reason.to_string()))
}

fn earliest_expiry(infos: &[CertInfo]) -> i64 {
    infos.iter().map(|certificate| certificate.not_after).min().unwrap_or(i64::MAX)
}
