//! A small certificate authority: ECDSA P-256 keys, for the lab, for tests and for a first
//! cluster. Certificates serve both sides of mutual TLS.
//!
//! A mesh's CA is made of the same, and lives in the control plane's state.

mod provided;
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

/// How far `notBefore` lies in the past, so that a reader whose clock is behind by less accepts a
/// fresh certificate.
pub const CLOCK_SLACK: Duration = Duration::from_hours(1);

/// A certificate authority that can sign.
pub struct Authority {
    certificate_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate and its private key, both PEM (the key is PKCS #8).
#[derive(Clone)]
pub struct Issued {
    pub certificate_pem: String,
    /// Secret.
    pub key_pem: String,
}

/// What a certificate says about its holder. Without any name it cannot be a server's.
#[derive(Clone, Debug, Default)]
pub struct Subject {
    /// Appears in tools that list certificates; nothing is decided by it.
    pub common_name: String,
    pub dns: Vec<String>,
    pub ips: Vec<IpAddr>,
    /// For example `spiffe://default/web`.
    pub uris: Vec<String>,
}

/// Why a certificate could not be made or written.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    #[error("name `{0}` cannot stand in a certificate: it must be ASCII")]
    Name(String),
    #[error("the CA's certificate or key cannot be used: {0}")]
    Authority(rcgen::Error),
    #[error("cannot make a certificate: {0}")]
    Sign(rcgen::Error),
    #[error("cannot make an RSA key: {0}")]
    Rsa(String),
    #[error("cannot write {}: {source}", path.display())]
    Write { path: PathBuf, source: std::io::Error },
}

impl Authority {
    /// A new CA with a key of its own, valid from now (less [`CLOCK_SLACK`]) for `validity`.
    ///
    /// # Errors
    /// The system's random source or the encoder failed.
    pub fn generate(common_name: &str, validity: Duration) -> Result<Self, PkiError> {
        Self::self_signed(new_key()?, common_name, validity)
    }

    /// As [`Authority::generate`], with an RSA key of `bits`: 2048 take some hundred milliseconds, 4096 some seconds.
    ///
    /// # Errors
    /// As there.
    pub fn generate_rsa(
        common_name: &str,
        bits: u32,
        validity: Duration,
    ) -> Result<Self, PkiError> {
        let failed = |what: &dyn std::fmt::Display| PkiError::Rsa(what.to_string());
        let key = rsa::RsaPrivateKey::new(&mut rsa::rand_core::OsRng, bits as usize);
        let der = key.map_err(|why| failed(&why))?.to_pkcs8_der().map_err(|why| failed(&why))?;
        let der = PrivatePkcs8KeyDer::from(der.as_bytes());
        let key = KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_RSA_SHA256);
        Self::self_signed(key.map_err(PkiError::Sign)?, common_name, validity)
    }

    fn self_signed(key: KeyPair, common_name: &str, validity: Duration) -> Result<Self, PkiError> {
        let mut params = params(common_name, validity);
        // One level below it, for the CAs of zones.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate_pem = params.self_signed(&key).map_err(PkiError::Sign)?.pem();
        Ok(Self { certificate_pem, issuer: Issuer::new(params, key) })
    }

    /// A CA from its certificate and key, as [`Authority::generate`] made them.
    ///
    /// # Errors
    /// Not PEM, or not a key that can sign.
    pub fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<Self, PkiError> {
        let key = KeyPair::from_pem(key_pem).map_err(PkiError::Authority)?;
        let issuer = Issuer::from_ca_cert_pem(certificate_pem, key).map_err(PkiError::Authority)?;
        Ok(Self { certificate_pem: certificate_pem.to_owned(), issuer })
    }

    /// Whether the key belongs to the certificate.
    pub fn fits(&self) -> bool {
        let certificate = CertificateDer::from_pem_slice(self.certificate_pem.as_bytes());
        certificate.is_ok_and(|certificate| {
            let parsed = x509_parser::parse_x509_certificate(&certificate).finish();
            let key = self.issuer.key().subject_public_key_info();
            parsed.is_ok_and(|(_, parsed)| parsed.public_key().raw == key)
        })
    }

    /// The CA's certificate.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// The CA's private key. Secret.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Issues a certificate with a new key, for both server and client authentication.
    ///
    /// # Errors
    /// A name that is not ASCII.
    pub fn issue(&self, subject: &Subject, validity: Duration) -> Result<Issued, PkiError> {
        let key = new_key()?;
        let mut params = params(&subject.common_name, validity);
        params.subject_alt_names = names(subject)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&key, &self.issuer).map_err(PkiError::Sign)?;
        Ok(Issued { certificate_pem: certificate.pem(), key_pem: key.serialize_pem() })
    }
}

/// What a certificate says, for those who decide by it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Described {
    /// Of its holder.
    pub uris: Vec<String>,
    /// By which its issuer tells it from others.
    pub serial: Vec<u8>,
    /// From when to when it is valid, in Unix seconds.
    pub begins: i64,
    pub ends: i64,
    /// It signed itself, and may sign others.
    pub is_root: bool,
    /// It signs for some names alone.
    pub is_constrained: bool,
}

/// Why nothing can be said of a certificate.
#[derive(Debug, thiserror::Error)]
pub enum UnreadableCertificate {
    #[error("it holds no certificate in PEM: {0}")]
    Pem(pem::Error),
    #[error("it holds no X.509 certificate: {0}")]
    X509(X509Error),
    #[error("its names can't be read: {0}")]
    Names(X509Error),
}

impl Described {
    /// Of a certificate as it is in TLS.
    ///
    /// # Errors
    /// It is no X.509 certificate, or its names cannot be read.
    pub fn of(certificate: &CertificateDer<'_>) -> Result<Self, UnreadableCertificate> {
        let parsed = x509_parser::parse_x509_certificate(certificate).finish();
        let (_, parsed) = parsed.map_err(UnreadableCertificate::X509)?;
        let names = parsed.subject_alternative_name().map_err(UnreadableCertificate::Names)?;
        let names = names.iter().flat_map(|names| &names.value.general_names);
        let uris = names.filter_map(|name| match name {
            GeneralName::URI(uri) => Some((*uri).to_owned()),
            _ => None,
        });
        let (serial, validity) = (parsed.serial.to_bytes_be(), parsed.validity());
        let (begins, ends) = (validity.not_before.timestamp(), validity.not_after.timestamp());
        let usage = parsed.key_usage().ok().flatten();
        let signs = parsed.is_ca() && usage.is_none_or(|usage| usage.value.key_cert_sign());
        let is_root = signs && parsed.verify_signature(None).is_ok();
        let is_constrained = !matches!(parsed.name_constraints(), Ok(None));
        Ok(Self { uris: uris.collect(), serial, begins, ends, is_root, is_constrained })
    }

    /// Why it is not valid at a time (Unix seconds), if it is not.
    pub fn is_outdated(&self, now: i64) -> Option<String> {
        let day = |at| {
            OffsetDateTime::from_unix_timestamp(at)
                .map_or_else(|_| at.to_string(), |at| at.date().to_string())
        };
        if self.begins > now {
            return Some(format!("it is not valid before {}", day(self.begins)));
        }
        (self.ends <= now).then(|| format!("it ended on {}", day(self.ends)))
    }

    /// The serial number as people read it, in hexadecimal.
    pub fn serial_text(&self) -> String {
        self.serial.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Of the first certificate in PEM text.
    ///
    /// # Errors
    /// There is none.
    pub fn of_pem(pem: &str) -> Result<Self, UnreadableCertificate> {
        let first = CertificateDer::from_pem_slice(pem.as_bytes());
        Self::of(&first.map_err(UnreadableCertificate::Pem)?)
    }
}

/// Writes a certificate, readable by everyone. An existing file is replaced at once: nobody reads
/// half of it.
///
/// # Errors
/// The file cannot be written.
pub fn write_certificate(path: &Path, pem: &str) -> Result<(), PkiError> {
    write(path, pem, 0o644)
}

/// Writes a private key with mode 0600. An existing file is replaced at once, and its older, wider
/// mode with it.
///
/// # Errors
/// The file cannot be written.
pub fn write_key(path: &Path, pem: &str) -> Result<(), PkiError> {
    write(path, pem, 0o600)
}

fn write(path: &Path, pem: &str, mode: u32) -> Result<(), PkiError> {
    let failed = |source| PkiError::Write { path: path.to_owned(), source };
    let mut new = path.as_os_str().to_owned();
    new.push(".new");
    let new = Path::new(&new);
    // Left over from a process that was killed here; its mode may be another.
    match std::fs::remove_file(new) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(failed(error)),
        _ => {}
    }
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(new);
    let written = file.and_then(|mut file| {
        // Whoever could read the file before is to read the new one.
        if let Ok(old) = std::fs::metadata(path) {
            fchown(&file, Some(old.uid()), Some(old.gid()))?;
        }
        file.write_all(pem.as_bytes())?;
        file.sync_all()
    });
    written.and_then(|()| std::fs::rename(new, path)).map_err(failed)
}

fn new_key() -> Result<KeyPair, PkiError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(PkiError::Sign)
}

fn params(common_name: &str, validity: Duration) -> CertificateParams {
    let now = OffsetDateTime::now_utc();
    let mut params = CertificateParams::default();
    params.not_before = now - CLOCK_SLACK;
    params.not_after = now + validity;
    params.distinguished_name = rcgen::DistinguishedName::new();
    // Envoy refuses a certificate whose common name is there and empty.
    if !common_name.is_empty() {
        params.distinguished_name.push(DnType::CommonName, common_name);
    }
    params
}

fn names(subject: &Subject) -> Result<Vec<SanType>, PkiError> {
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
    fn an_authority_survives_its_files() {
        let first = Authority::generate("lab", DAY).expect("generate");
        let again =
            Authority::from_pem(first.certificate_pem(), &first.key_pem()).expect("from_pem");
        assert_eq!(first.certificate_pem(), again.certificate_pem());
        let other = Authority::generate("lab", DAY).expect("generate").key_pem();
        let mixed = Authority::from_pem(first.certificate_pem(), &other).expect("from_pem");
        assert!(again.fits() && !mixed.fits());
        assert!(again.issue(&Subject::default(), DAY).is_ok());
        assert!(matches!(Authority::from_pem("no", "no"), Err(PkiError::Authority(_))));
    }

    #[test]
    fn a_ca_may_have_an_rsa_key() {
        let ca = Authority::generate_rsa("mesh", 2048, DAY).expect("generate");
        let again = Authority::from_pem(ca.certificate_pem(), &ca.key_pem()).expect("from_pem");
        assert!(again.issue(&Subject::default(), DAY).is_ok());
        assert!(
            again.subordinate("east", DAY).expect("a CA").issue(&Subject::default(), DAY).is_ok()
        );
        assert!(Authority::generate_rsa("mesh", 16, DAY).is_err());
    }

    #[test]
    fn a_certificate_says_what_was_asked_for() {
        let ca = Authority::generate("lab", DAY).expect("generate");
        let uris = vec!["higuma://cluster/a/node/1".to_owned(), "spiffe://a/b".to_owned()];
        let subject = Subject { uris: uris.clone(), ..Subject::default() };
        let issued = ca.issue(&subject, DAY).expect("issue");
        let described = Described::of_pem(&issued.certificate_pem).expect("a certificate");
        assert_eq!(described.uris, uris);
        let left = described.ends - OffsetDateTime::now_utc().unix_timestamp();
        assert!((86_300..=86_400).contains(&left), "{left}");
        let of_ca = Described::of_pem(ca.certificate_pem()).expect("a certificate");
        assert!(of_ca.uris.is_empty() && of_ca.is_root && !described.is_root);
        let below = ca.subordinate("east", DAY).expect("a CA");
        assert!(!Described::of_pem(below.certificate_pem()).expect("a certificate").is_root);
        for wrong in ["", &*issued.key_pem, &issued.certificate_pem[..99]] {
            assert!(Described::of_pem(wrong).is_err());
        }
    }

    #[test]
    fn names_must_be_ascii() {
        let ca = Authority::generate("lab", DAY).expect("generate");
        let subject = Subject { dns: vec!["ヒグマ.mesh".into()], ..Subject::default() };
        let error = ca.issue(&subject, DAY).err().expect("not ASCII").to_string();
        assert_eq!(error, "name `ヒグマ.mesh` cannot stand in a certificate: it must be ASCII");
    }

    #[test]
    fn keys_are_written_for_their_owner_only() {
        let folder = tempfile::tempdir().expect("tempdir");
        let path = folder.path().join("key.pem");
        std::fs::write(&path, "old, readable by everyone").expect("write");
        write_key(&path, "new").expect("write_key");
        let mode = std::fs::metadata(&path).expect("metadata").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(std::fs::read_to_string(&path).expect("read"), "new");

        let error = write_key(&folder.path().join("none/key.pem"), "x").expect_err("no folder");
        assert!(error.to_string().contains("none/key.pem"), "{error}");
    }
}
