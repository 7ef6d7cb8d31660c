//! Renewal of certificates under the same names.

use std::net::IpAddr;
use std::time::Duration;

use rcgen::KeyPair;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use x509_parser::extensions::GeneralName;
use x509_parser::nom::Finish as _;

use super::{Authority, CertParseError, PkiError, Subject};

impl Subject {
    /// Adds an IP address or a DNS name, unless the subject has it.
    pub fn add_address(&mut self, address: &str) {
        match address.parse() {
            Ok(ip) if !self.ips.contains(&ip) => self.ips.push(ip),
            Err(_) if !self.dns.iter().any(|name| name == address) => self.dns.push(address.into()),
            _ => {}
        }
    }

    /// Returns the subject of the first certificate in PEM text.
    ///
    /// # Errors
    /// Fails if the text contains no valid certificate.
    pub fn from_pem(pem: &str) -> Result<Self, CertParseError> {
        Self::from_der(
            &CertificateDer::from_pem_slice(pem.as_bytes()).map_err(CertParseError::Pem)?,
        )
    }

    /// Returns the subject of a DER certificate.
    ///
    /// # Errors
    /// Fails if the certificate or its alternative names are malformed.
    pub fn from_der(certificate: &CertificateDer<'_>) -> Result<Self, CertParseError> {
        let parsed = x509_parser::parse_x509_certificate(certificate).finish();
        let (_, parsed) = parsed.map_err(CertParseError::X509)?;
        let name = parsed.subject().iter_common_name().find_map(|name| name.as_str().ok());
        let mut subject = Self { common_name: name.unwrap_or_default().into(), ..Self::default() };
        let names = parsed.subject_alternative_name().map_err(CertParseError::Names)?;
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            match *name {
                GeneralName::URI(uri) => subject.uris.push(uri.to_owned()),
                GeneralName::DNSName(name) => subject.dns.push(name.to_owned()),
                GeneralName::IPAddress(bytes) => {
                    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                    subject
                        .ips
                        .extend(v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)));
                }
                _ => {}
            }
        }
        Ok(subject)
    }
}

impl Authority {
    /// Returns this self-signed CA with a new validity period. Its name and key stay the same, so
    /// each version verifies the certificates of the other.
    ///
    /// # Errors
    /// Fails if signing fails.
    pub fn renewed(&self, validity: Duration) -> Result<Self, PkiError> {
        let subject = Subject::from_pem(self.certificate_pem()).unwrap_or_default();
        let key = KeyPair::from_pem(&self.key_pem()).map_err(PkiError::Authority)?;
        Self::self_signed(key, super::params(&subject.common_name, validity))
    }
}
