//! Verification of a replica's server certificate.

use std::collections::BTreeMap;
use std::sync::Arc;

use higuma_serve::pki::CertInfo;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// Revoked serial numbers that are remembered; those from the oldest reporters are dropped first.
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
    pub(crate) revoked: watch::Sender<Revocations>,
}

/// The zone's revoked control plane certificates, as `POST /replicas` reports them.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RevocationList {
    revoked_certificates: Vec<String>,
    #[serde(default)]
    revoked_before: i64,
}

impl RevocationList {
    /// Limits the list to certificates that are no newer than the reporter's own, so that a stolen
    /// certificate cannot revoke the ones that replace it. `not_before` is in Unix seconds.
    pub(super) fn reported_by(self, not_before: i64) -> Revocations {
        let serials = self.revoked_certificates.into_iter().take(MAX_REVOKED);
        let serials = serials.filter(|serial| serial.len() <= MAX_SERIAL_DIGITS);
        Revocations {
            serials: serials.map(|serial| (serial, not_before)).collect(),
            before: self.revoked_before.min(not_before),
        }
    }
}

/// The revocations that the agent has accepted. Times are Unix seconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Revocations {
    /// Lowercase hexadecimal serial numbers, each with the `notBefore` of its newest reporter.
    pub(crate) serials: BTreeMap<String, i64>,
    /// Certificates with an earlier `notBefore` are revoked too, including those that the zone
    /// has never seen.
    pub(crate) before: i64,
}

impl Revocations {
    fn covers(&self, serial: &str, not_before: i64) -> bool {
        not_before < self.before
            || self.serials.get(serial).is_some_and(|reporter| not_before <= *reporter)
    }
}

impl Trust {
    pub(super) fn is_revoked(&self, certificate: &CertInfo) -> bool {
        self.revoked.borrow().covers(&certificate.serial_hex(), certificate.not_before)
    }

    /// Adds to the revoked certificates. A replica cannot undo a revocation by omitting it.
    pub(crate) fn revoke(&self, new: Revocations) {
        self.revoked.send_if_modified(|known| {
            let mut serials = known.serials.clone();
            for (serial, reporter) in new.serials {
                let newest = serials.entry(serial).or_insert(reporter);
                *newest = reporter.max(*newest);
            }
            let mut serials = Vec::from_iter(serials);
            serials
                .sort_by_key(|(serial, reporter)| (*reporter, known.serials.contains_key(serial)));
            let serials = serials.into_iter().rev().take(MAX_REVOKED).collect();
            let merged = Revocations { serials, before: known.before.max(new.before) };
            std::mem::replace(known, merged) != *known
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
        let algorithms = higuma_serve::crypto_provider().signature_verification_algorithms;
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
        let info = CertInfo::from_der(leaf).map_err(|_| CertificateError::BadEncoding)?;
        if trust.is_revoked(&info) {
            return Err(CertificateError::Revoked.into());
        }
        if trust.hosts.iter().any(|host| verify_server_name(&parsed, host).is_ok())
            || trust.uris.borrow().iter().any(|uri| info.uris.contains(uri))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stolen_certificate_cannot_revoke_successor_or_evict_entries() {
        let (trust, stolen, renewed) = (Trust::default(), 100, 200);
        let report = |revoked_certificates, reporter| {
            let list = RevocationList { revoked_certificates, revoked_before: 0 };
            trust.revoke(list.reported_by(reporter));
        };
        report(vec!["bb".to_owned()], stolen);
        assert!(!trust.revoked.borrow().covers("bb", renewed));

        report(vec!["aa".to_owned()], renewed);
        report((0..MAX_REVOKED).map(|junk| format!("f{junk:x}")).collect(), stolen);
        assert!(trust.revoked.borrow().covers("aa", stolen));
        assert_eq!(trust.revoked.borrow().serials.len(), MAX_REVOKED);
    }
}
