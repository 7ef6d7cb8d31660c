//! Intermediate CAs and certificate revocation lists (CRLs).

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateRevocationListParams, IsCa, Issuer, KeyIdMethod, KeyPair,
    KeyUsagePurpose, RevokedCertParams, SerialNumber,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use time::OffsetDateTime;
use x509_parser::extensions::ParsedExtension;
use x509_parser::nom::Finish as _;
use x509_parser::pem::Pem;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

use super::{Authority, CertInfo, MESH_CA_START, PkiError, new_key, params};

/// Validity of a CRL. CRLs are replaced on change, and must stay usable if updates stop arriving.
const CRL_VALIDITY: Duration = Duration::from_hours(24 * 365 * 100);

const KEY_HEADER: &str = "-----BEGIN PRIVATE KEY-----";
const KEY_FOOTER: &str = "-----END PRIVATE KEY-----\n";

impl Authority {
    /// Creates an intermediate CA with a new key, signed by this CA.
    ///
    /// # Errors
    /// See [`Authority::generate`].
    pub fn subordinate(&self, common_name: &str, validity: Duration) -> Result<Self, PkiError> {
        self.sign_subordinate(new_key()?, common_name, validity)
    }

    /// Renews an intermediate CA. It keeps its name and key, so the certificates it signed stay
    /// valid.
    ///
    /// # Errors
    /// See [`Authority::from_pem`].
    pub fn renew(&self, subordinate: &Self, validity: Duration) -> Result<Self, PkiError> {
        let key = KeyPair::from_pem(&subordinate.key_pem()).map_err(PkiError::Authority)?;
        self.sign_subordinate(key, &subordinate.common_name()?, validity)
    }

    fn common_name(&self) -> Result<String, PkiError> {
        let parse_error = PkiError::Authority(rcgen::Error::CouldNotParseCertificate);
        let der = CertificateDer::from_pem_slice(self.certificate_pem.as_bytes());
        let Ok(der) = der else { return Err(parse_error) };
        let Ok((_, parsed)) = parse_x509_certificate(&der).finish() else {
            return Err(parse_error);
        };
        let name = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        name.map(str::to_owned).ok_or(parse_error)
    }

    fn sign_subordinate(
        &self,
        key: KeyPair,
        common_name: &str,
        validity: Duration,
    ) -> Result<Self, PkiError> {
        let mut params = params(common_name, validity);
        params.not_before = MESH_CA_START;
        let parse_error = PkiError::Authority(rcgen::Error::CouldNotParseCertificate);
        let Ok(parent) = CertInfo::from_pem(&self.certificate_pem) else { return Err(parse_error) };
        // An intermediate must not outlive its issuer.
        if parent.not_after < params.not_after.unix_timestamp() {
            params.not_after =
                OffsetDateTime::from_unix_timestamp(parent.not_after).map_err(|_| parse_error)?;
        }
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.use_authority_key_identifier_extension = true;
        let signed = params.signed_by(&key, &self.issuer).map_err(PkiError::Sign)?;
        Ok(Self { certificate_pem: signed.pem(), issuer: Issuer::new(params, key) })
    }

    /// Parses the output of [`Authority::bundle`].
    ///
    /// # Errors
    /// See [`Authority::from_pem`].
    pub fn from_bundle(bundle: &str) -> Result<Self, PkiError> {
        let (certificate, key) = bundle.split_at(bundle.find(KEY_HEADER).unwrap_or(bundle.len()));
        Self::from_pem(certificate, key)
    }

    /// Parses concatenated [`Authority::bundle`]s.
    ///
    /// # Errors
    /// See [`Authority::from_pem`].
    pub fn from_bundles(bundles: &str) -> Result<Vec<Self>, PkiError> {
        bundles.split_inclusive(KEY_FOOTER).map(Self::from_bundle).collect()
    }

    /// Returns the certificate and private key as one PEM string. Sensitive.
    pub fn bundle(&self) -> String {
        format!("{}{}", self.certificate_pem, self.key_pem())
    }

    /// Returns a hexadecimal hash of the public key, which is the same for all its certificates.
    pub fn fingerprint(&self) -> String {
        let hash = rcgen::CertificateParams::default().key_identifier(self.issuer.key());
        hash.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Returns the subject key identifier, which verifiers use to match a CRL to this CA.
    pub(super) fn key_id(&self) -> KeyIdMethod {
        let der = CertificateDer::from_pem_slice(self.certificate_pem.as_bytes());
        let found = der.ok().and_then(|der| {
            let (_, parsed) = parse_x509_certificate(&der).finish().ok()?;
            parsed.iter_extensions().find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
                _ => None,
            })
        });
        found.map_or(KeyIdMethod::Sha256, KeyIdMethod::PreSpecified)
    }

    /// Signs a CRL for the given serial numbers and returns it as PEM.
    ///
    /// # Errors
    /// Fails if this CA is not allowed to sign CRLs.
    pub fn sign_crl(&self, serials: &[Vec<u8>]) -> Result<String, PkiError> {
        let now = OffsetDateTime::now_utc();
        let revoked = |serial: &Vec<u8>| RevokedCertParams {
            serial_number: SerialNumber::from_slice(serial),
            revocation_time: now,
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: MESH_CA_START,
            next_update: now + CRL_VALIDITY,
            crl_number: SerialNumber::from(u64::try_from(now.unix_timestamp()).unwrap_or_default()),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(revoked).collect(),
            key_identifier_method: self.key_id(),
        };
        let signed = list.signed_by(&self.issuer).map_err(PkiError::Sign)?;
        signed.pem().map_err(PkiError::Sign)
    }
}

/// A parsed CRL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevocationList<'a> {
    pub pem: &'a str,
    /// The CA's distinguished name.
    pub issuer: String,
    /// In Unix seconds. Only the lists of earlier versions have their time of issue here.
    pub this_update: i64,
    pub serials: Vec<Vec<u8>>,
}

const CRL_FOOTER: &str = "-----END X509 CRL-----\n";

/// Parses the CRLs in PEM text, skipping invalid blocks.
pub fn revocation_lists(pem: &str) -> impl Iterator<Item = RevocationList<'_>> {
    pem.split_inclusive(CRL_FOOTER).filter_map(|pem| {
        let der = Pem::iter_from_buffer(pem.as_bytes()).next()?.ok()?;
        let (_, list) = parse_x509_crl(&der.contents).finish().ok()?;
        let revoked = list.iter_revoked_certificates();
        let serials = revoked.map(|revoked| revoked.user_certificate.to_bytes_be()).collect();
        let (issuer, this_update) = (list.issuer().to_string(), list.last_update().timestamp());
        Some(RevocationList { pem, issuer, this_update, serials })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::Subject;

    const DAY: Duration = Duration::from_hours(24);

    #[test]
    fn intermediate_signs_and_keeps_key_on_renewal() {
        let root = Authority::generate("mesh", 9 * DAY).expect("generate");
        let east = root.subordinate("east", DAY).expect("subordinate");
        let renewed = root.renew(&east, 2 * DAY).expect("renew");
        assert_eq!(renewed.key_pem(), east.key_pem());
        let expiry =
            |ca: &Authority| CertInfo::from_pem(ca.certificate_pem()).expect("X.509").not_after;
        assert!(expiry(&renewed) > expiry(&east));
        let parsed = Authority::from_bundle(&renewed.bundle()).expect("from_bundle");
        assert_eq!(parsed.certificate_pem(), renewed.certificate_pem());
        assert!(parsed.issue(&Subject::default(), DAY).is_ok());
        assert!(Authority::from_bundle(renewed.certificate_pem()).is_err());
        let short = Authority::generate("short", DAY / 2).expect("generate");
        assert!(expiry(&short.subordinate("east", DAY).expect("subordinate")) <= expiry(&short));
        let other = root.subordinate("other", DAY).expect("another");
        assert_ne!(other.key_pem(), east.key_pem());
        let both = Authority::from_bundles(&format!("{}{}", east.bundle(), other.bundle()));
        let names =
            both.expect("two").iter().map(|ca| ca.common_name().unwrap()).collect::<Vec<_>>();
        assert_eq!(names, ["east", "other"]);
        assert!(Authority::from_bundles("").expect("none").is_empty());
    }

    #[test]
    fn crl_round_trips() {
        let root = Authority::generate("mesh", DAY).expect("generate");
        let serial =
            |ca: &Authority| CertInfo::from_pem(ca.certificate_pem()).expect("X.509").serial;
        let revoked = ["east", "west"].map(|zone| serial(&root.subordinate(zone, DAY).unwrap()));
        let list = root.sign_crl(&revoked).expect("sign CRL");
        let empty_list = root.subordinate("east", DAY).unwrap().sign_crl(&[]).expect("sign CRL");
        let both = format!("{list}{empty_list}");
        let parsed: Vec<_> = revocation_lists(&both).collect();
        assert_eq!(parsed.iter().map(|list| list.pem).collect::<String>(), both);
        assert_eq!((&parsed[0].serials[..], parsed[1].serials.len()), (&revoked[..], 0));
        assert_eq!((&*parsed[0].issuer, &*parsed[1].issuer), ("CN=mesh", "CN=east"));
        assert_eq!(revocation_lists("no list").count(), 0);
    }
}
