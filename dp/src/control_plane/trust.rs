//! Verification of a replica's server certificate.

use std::sync::Arc;

use higuma_serve::pki::Described;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// Revoked serial numbers that are remembered; the oldest are dropped first.
const MAX_REVOKED: usize = 4096;
/// RFC 5280 limits a serial number to 20 bytes, or 40 hexadecimal digits. Some CAs exceed that.
const MAX_SERIAL_DIGITS: usize = 64;

/// Identifies the zone's replicas among all holders of a certificate from the CA.
#[derive(Debug, Default)]
pub(crate) struct Trust {
    /// The hosts of `--cp`.
    pub(super) hosts: Vec<ServerName<'static>>,
    /// The zone's URI SANs, from the bootstrap. They identify replicas that are not in `--cp`.
    pub(crate) uris: watch::Sender<Vec<String>>,
    pub(crate) revoked: watch::Sender<Revoked>,
}

/// The zone's revoked control plane certificates, as `POST /replicas` reports them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Revoked {
    /// Serial numbers in lowercase hexadecimal, oldest first.
    #[serde(rename = "revokedCertificates")]
    pub(crate) serials: Vec<String>,
    /// Certificates with an earlier `notBefore` are revoked too, including those that the zone
    /// has never seen. Unix seconds.
    #[serde(rename = "revokedBefore", default)]
    pub(crate) before: i64,
}

impl Trust {
    pub(super) fn is_revoked(&self, certificate: &Described) -> bool {
        let revoked = self.revoked.borrow();
        certificate.begins < revoked.before || revoked.serials.contains(&certificate.serial_text())
    }

    /// Adds to the revoked certificates. A replica cannot undo a revocation by omitting it.
    pub(crate) fn revoke(&self, new: Revoked) {
        self.revoked.send_if_modified(|known| {
            let is_later = new.before > known.before;
            known.before = known.before.max(new.before);
            let revoked = &mut known.serials;
            let before = revoked.len();
            for serial in new.serials.into_iter().take(MAX_REVOKED) {
                if serial.len() <= MAX_SERIAL_DIGITS && !revoked.contains(&serial) {
                    revoked.push(serial);
                }
            }
            let after = revoked.len();
            revoked.drain(..after.saturating_sub(MAX_REVOKED));
            is_later || after > before
        });
    }
}

#[derive(Debug)]
pub(super) struct Verifier {
    roots: RootCertStore,
    trust: Arc<Trust>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    pub(super) fn new(roots: RootCertStore, trust: Arc<Trust>) -> Self {
        let algorithms = crypto::ring::default_provider().signature_verification_algorithms;
        Self { roots, trust, algorithms }
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        dialed: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Self { roots, trust, algorithms } = self;
        let parsed = ParsedCertificate::try_from(leaf)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, roots, chain, now, algorithms.all)?;
        let described = Described::of(leaf).map_err(|_| CertificateError::BadEncoding)?;
        if trust.is_revoked(&described) {
            return Err(CertificateError::Revoked.into());
        }
        if trust.hosts.iter().any(|host| verify_server_name(&parsed, host).is_ok())
            || trust.uris.borrow().iter().any(|uri| described.uris.contains(uri))
        {
            return Ok(ServerCertVerified::assertion());
        }
        // This error lists the certificate's names. Matching a discovered address is not
        // sufficient, because zones may use the same private addresses.
        verify_server_name(&parsed, dialed)?;
        Err(CertificateError::NotValidForName.into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
