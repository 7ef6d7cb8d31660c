//! A minimal certificate authority with ECDSA P-256 keys, for the lab, tests and cluster bootstrap.
//! Its certificates are valid for both sides of mutual TLS.
//!
//! Mesh CAs use the same code and are stored in the control plane's state.

mod provided;
mod subject;
mod zones;

pub use provided::{InvalidCa, ProvidedCa};
pub use zones::{RevocationList, revocation_lists};

use std::fs::OpenOptions;
use std::io::Write as _;
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PKCS_RSA_SHA256, PublicKeyData as _, SanType,
};
use rsa::pkcs8::EncodePrivateKey as _;
use rustls_pki_types::pem::{self, PemObject as _};
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use time::OffsetDateTime;
use x509_parser::error::X509Error;
use x509_parser::extensions::GeneralName;
use x509_parser::nom::Finish as _;

/// The amount by which `notBefore` is backdated, so that peers with slow clocks accept a new
/// certificate.
pub const CLOCK_SKEW: Duration = Duration::from_hours(1);

/// The `notBefore` of a mesh's CAs, and the `thisUpdate` of their CRLs. Every proxy verifies these,
/// so they must not depend on the clock of the one node that signs them.
const MESH_CA_START: OffsetDateTime = OffsetDateTime::UNIX_EPOCH;

/// A certificate authority that can sign.
pub struct Authority {
    certificate_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate and its private key, both PEM (the key is PKCS #8).
#[derive(Clone)]
pub struct IssuedCert {
    pub certificate_pem: String,
    /// The private key. Sensitive.
    pub key_pem: String,
}

/// The subject of a certificate. A server certificate needs at least one alternative name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subject {
    /// Informational only; never used for authorization.
    pub common_name: String,
    pub dns: Vec<String>,
    pub ips: Vec<IpAddr>,
    /// For example `spiffe://default/web`.
    pub uris: Vec<String>,
}

/// A failure to create or write a certificate.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    #[error("invalid certificate name `{0}`: must be ASCII")]
    Name(String),
    #[error("invalid CA certificate or key: {0}")]
    Authority(rcgen::Error),
    #[error("the CA's subject has an unsupported attribute type, or `?` in a PrintableString")]
    Subject,
    #[error("failed to create certificate: {0}")]
    Sign(rcgen::Error),
    #[error("failed to generate RSA key: {0}")]
    Rsa(String),
    #[error("failed to write {}: {source}", path.display())]
    Write { path: PathBuf, source: std::io::Error },
}

impl Authority {
    /// Generates a self-signed CA that is valid for `validity`, backdated by [`CLOCK_SKEW`].
    ///
    /// # Errors
    /// Fails if key generation or encoding fails.
    pub fn generate(common_name: &str, validity: Duration) -> Result<Self, PkiError> {
        Self::self_signed(new_key()?, params(common_name, validity))
    }

    /// Generates the root CA of a mesh. It expires after `validity`, and is valid at any earlier
    /// time. With `rsa_bits` its key is RSA, which takes hundreds of milliseconds for 2048 bits and
    /// seconds for 4096.
    ///
    /// # Errors
    /// See [`Authority::generate`].
    pub fn generate_mesh_ca(
        common_name: &str,
        rsa_bits: Option<u32>,
        validity: Duration,
    ) -> Result<Self, PkiError> {
        let key = match rsa_bits {
            Some(bits) => new_rsa_key(bits)?,
            None => new_key()?,
        };
        let mut params = params(common_name, validity);
        params.not_before = MESH_CA_START;
        Self::self_signed(key, params)
    }

    fn self_signed(key: KeyPair, mut params: CertificateParams) -> Result<Self, PkiError> {
        // Allow one level of intermediates, for zone CAs.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate_pem = params.self_signed(&key).map_err(PkiError::Sign)?.pem();
        Ok(Self { certificate_pem, issuer: Issuer::new(params, key) })
    }

    /// Loads a CA from a certificate and key in the format of [`Authority::generate`].
    ///
    /// # Errors
    /// Fails if the PEM is invalid, the subject is unsupported or the key cannot sign.
    pub fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<Self, PkiError> {
        let key = KeyPair::from_pem(key_pem).map_err(PkiError::Authority)?;
        let issuer = Issuer::from_ca_cert_pem(certificate_pem, key).map_err(PkiError::Authority)?;
        if !provided::has_encodable_subject(certificate_pem) {
            return Err(PkiError::Subject);
        }
        Ok(Self { certificate_pem: certificate_pem.to_owned(), issuer })
    }

    /// Returns whether the key matches the certificate.
    pub fn key_matches(&self) -> bool {
        let certificate = CertificateDer::from_pem_slice(self.certificate_pem.as_bytes());
        certificate.is_ok_and(|certificate| {
            let parsed = x509_parser::parse_x509_certificate(&certificate).finish();
            let key = self.issuer.key().subject_public_key_info();
            parsed.is_ok_and(|(_, parsed)| parsed.public_key().raw == key)
        })
    }

    /// Returns the CA certificate.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Returns the CA's private key. Sensitive.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Issues a certificate with a new key, for both server and client authentication.
    ///
    /// # Errors
    /// Fails if a name is not ASCII.
    pub fn issue(&self, subject: &Subject, validity: Duration) -> Result<IssuedCert, PkiError> {
        let key = new_key()?;
        let mut params = params(&subject.common_name, validity);
        params.subject_alt_names = subject_alt_names(subject)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&key, &self.issuer).map_err(PkiError::Sign)?;
        Ok(IssuedCert { certificate_pem: certificate.pem(), key_pem: key.serialize_pem() })
    }
}

/// The parsed certificate fields used for authorization and expiry checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertInfo {
    /// URI subject alternative names.
    pub uris: Vec<String>,
    /// Serial number, unique per issuer.
    pub serial: Vec<u8>,
    /// Validity period, in Unix seconds.
    pub not_before: i64,
    pub not_after: i64,
    /// Whether the certificate has name constraints.
    pub is_constrained: bool,
}

/// A failure to parse a certificate.
#[derive(Debug, thiserror::Error)]
pub enum CertParseError {
    #[error("no PEM certificate found: {0}")]
    Pem(pem::Error),
    #[error("invalid X.509 certificate: {0}")]
    X509(X509Error),
    #[error("invalid subject alternative names: {0}")]
    Names(X509Error),
}

impl CertInfo {
    /// Parses a DER certificate.
    ///
    /// # Errors
    /// Fails if the certificate or its alternative names are malformed.
    pub fn from_der(certificate: &CertificateDer<'_>) -> Result<Self, CertParseError> {
        let parsed = x509_parser::parse_x509_certificate(certificate).finish();
        let (_, parsed) = parsed.map_err(CertParseError::X509)?;
        let names = parsed.subject_alternative_name().map_err(CertParseError::Names)?;
        let names = names.iter().flat_map(|names| &names.value.general_names);
        let uris = names.filter_map(|name| match name {
            GeneralName::URI(uri) => Some((*uri).to_owned()),
            _ => None,
        });
        let (serial, validity) = (parsed.serial.to_bytes_be(), parsed.validity());
        let (not_before, not_after) =
            (validity.not_before.timestamp(), validity.not_after.timestamp());
        let is_constrained = !matches!(parsed.name_constraints(), Ok(None));
        Ok(Self { uris: uris.collect(), serial, not_before, not_after, is_constrained })
    }

    /// Returns the reason why the certificate is not valid at `now` (Unix seconds), if any.
    pub fn validity_error(&self, now: i64) -> Option<String> {
        let day = |at| {
            OffsetDateTime::from_unix_timestamp(at)
                .map_or_else(|_| at.to_string(), |at| at.date().to_string())
        };
        if self.not_before > now {
            return Some(format!("certificate is not valid before {}", day(self.not_before)));
        }
        (self.not_after <= now).then(|| format!("certificate expired on {}", day(self.not_after)))
    }

    /// Returns the serial number in hexadecimal.
    pub fn serial_hex(&self) -> String {
        self.serial.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Parses the first certificate in PEM text.
    ///
    /// # Errors
    /// Fails if the text contains no valid certificate.
    pub fn from_pem(pem: &str) -> Result<Self, CertParseError> {
        let first = CertificateDer::from_pem_slice(pem.as_bytes());
        Self::from_der(&first.map_err(CertParseError::Pem)?)
    }
}

/// Writes a world-readable certificate, atomically replacing any existing file.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_certificate(path: &Path, pem: &str) -> Result<(), PkiError> {
    write(path, pem, 0o644)
}

/// Writes a private key with mode 0600, atomically replacing any existing file and its mode.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_key(path: &Path, pem: &str) -> Result<(), PkiError> {
    write(path, pem, 0o600)
}

fn write(path: &Path, pem: &str, mode: u32) -> Result<(), PkiError> {
    let to_error = |source| PkiError::Write { path: path.to_owned(), source };
    let mut temp = path.as_os_str().to_owned();
    temp.push(".new");
    let temp = Path::new(&temp);
    // Remove any temporary file left by a killed process, since it may have a different mode.
    match std::fs::remove_file(temp) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(to_error(error)),
        _ => {}
    }
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(temp);
    let written = file.and_then(|mut file| {
        // Preserve ownership so that the same user can read the new file.
        if let Ok(old) = std::fs::metadata(path) {
            fchown(&file, Some(old.uid()), Some(old.gid()))?;
        }
        file.write_all(pem.as_bytes())?;
        file.sync_all()
    });
    written.and_then(|()| std::fs::rename(temp, path)).map_err(to_error)
}

fn new_key() -> Result<KeyPair, PkiError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(PkiError::Sign)
}

fn new_rsa_key(bits: u32) -> Result<KeyPair, PkiError> {
    let key = rsa::PrivateKey::new(&mut getrandom::SysRng, bits as usize);
    let key = key.map_err(|error| PkiError::Rsa(error.to_string()))?;
    let document = key.to_pkcs8_der().map_err(|error| PkiError::Rsa(error.to_string()))?;
    let der = PrivatePkcs8KeyDer::from(document.as_bytes());
    KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_RSA_SHA256).map_err(PkiError::Sign)
}

fn params(common_name: &str, validity: Duration) -> CertificateParams {
    let now = OffsetDateTime::now_utc();
    let mut params = CertificateParams::default();
    params.not_before = now - CLOCK_SKEW;
    params.not_after = now + validity;
    params.distinguished_name = rcgen::DistinguishedName::new();
    // Envoy rejects a certificate whose common name is present but empty.
    if !common_name.is_empty() {
        params.distinguished_name.push(DnType::CommonName, common_name);
    }
    params
}

fn subject_alt_names(subject: &Subject) -> Result<Vec<SanType>, PkiError> {
    let ascii = |name: &String| {
        name.as_str().try_into().map_err(|_: rcgen::Error| PkiError::Name(name.clone()))
    };
    let mut names = Vec::new();
    for dns in &subject.dns {
        names.push(SanType::DnsName(ascii(dns)?));
    }
    names.extend(subject.ips.iter().copied().map(SanType::IpAddress));
    for uri in &subject.uris {
        names.push(SanType::URI(ascii(uri)?));
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const DAY: Duration = Duration::from_hours(24);

    #[test]
    fn authority_round_trips_through_pem() {
        let first = Authority::generate("lab", DAY).expect("generate");
        let reloaded =
            Authority::from_pem(first.certificate_pem(), &first.key_pem()).expect("from_pem");
        assert_eq!(first.certificate_pem(), reloaded.certificate_pem());
        let other = Authority::generate("lab", DAY).expect("generate").key_pem();
        let mixed = Authority::from_pem(first.certificate_pem(), &other).expect("from_pem");
        assert!(reloaded.key_matches() && !mixed.key_matches());
        assert!(reloaded.issue(&Subject::default(), DAY).is_ok());
        assert!(matches!(Authority::from_pem("no", "no"), Err(PkiError::Authority(_))));
    }

    #[test]
    fn supports_rsa_ca() {
        let ca = Authority::generate_mesh_ca("mesh", Some(2048), DAY).expect("generate");
        let reloaded = Authority::from_pem(ca.certificate_pem(), &ca.key_pem()).expect("from_pem");
        assert!(reloaded.issue(&Subject::default(), DAY).is_ok());
        assert!(
            reloaded
                .subordinate("east", DAY)
                .expect("a CA")
                .issue(&Subject::default(), DAY)
                .is_ok()
        );
        assert!(Authority::generate_mesh_ca("mesh", Some(16), DAY).is_err());
    }

    #[test]
    fn issued_certificate_matches_request() {
        let ca = Authority::generate("lab", DAY).expect("generate");
        let uris = vec!["higuma://cluster/a/node/1".to_owned(), "spiffe://a/b".to_owned()];
        let subject = Subject { uris: uris.clone(), ..Subject::default() };
        let issued = ca.issue(&subject, DAY).expect("issue");
        let info = CertInfo::from_pem(&issued.certificate_pem).expect("a certificate");
        assert_eq!(info.uris, uris);
        let remaining = info.not_after - OffsetDateTime::now_utc().unix_timestamp();
        assert!((86_300..=86_400).contains(&remaining), "{remaining}");
        let ca_info = CertInfo::from_pem(ca.certificate_pem()).expect("a certificate");
        assert!(ca_info.uris.is_empty());
        for invalid in ["", &*issued.key_pem, &issued.certificate_pem[..99]] {
            assert!(CertInfo::from_pem(invalid).is_err());
        }
    }

    #[test]
    fn names_must_be_ascii() {
        let ca = Authority::generate("lab", DAY).expect("generate");
        let subject = Subject { dns: vec!["ヒグマ.mesh".into()], ..Subject::default() };
        let error = ca.issue(&subject, DAY).err().expect("not ASCII").to_string();
        assert_eq!(error, "invalid certificate name `ヒグマ.mesh`: must be ASCII");
    }

    #[test]
    fn keys_are_written_with_mode_0600() {
        let dir = tempfile::tempdir().expect("tempdir");
        let path = dir.path().join("key.pem");
        std::fs::write(&path, "old, readable by everyone").expect("write");
        write_key(&path, "new").expect("write_key");
        let mode = std::fs::metadata(&path).expect("metadata").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(std::fs::read_to_string(&path).expect("read"), "new");

        let error =
            write_key(&dir.path().join("none/key.pem"), "x").expect_err("missing directory");
        assert!(error.to_string().contains("none/key.pem"), "{error}");
    }
}
