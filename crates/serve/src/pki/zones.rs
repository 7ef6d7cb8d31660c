//! CAs below another one, and lists of those that are revoked.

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

use super::{Authority, CLOCK_SLACK, Described, PkiError, new_key, params};

/// How long a list is good. A new one replaces it where something changes: who lost its source goes on with it.
const LIST_VALIDITY: Duration = Duration::from_hours(24 * 365 * 100);

const KEY_BEGINS: &str = "-----BEGIN PRIVATE KEY-----";
const KEY_ENDS: &str = "-----END PRIVATE KEY-----\n";

impl Authority {
    /// A new CA that this one vouches for, with a key of its own.
    ///
    /// # Errors
    /// As [`Authority::generate`].
    pub fn subordinate(&self, common_name: &str, validity: Duration) -> Result<Self, PkiError> {
        self.vouch(new_key()?, common_name, validity)
    }

    /// A CA below this one, valid anew. Its name and its key stay, and with them all that it signed.
    ///
    /// # Errors
    /// As [`Authority::from_pem`].
    pub fn renew(&self, subordinate: &Self, validity: Duration) -> Result<Self, PkiError> {
        let key = KeyPair::from_pem(&subordinate.key_pem()).map_err(PkiError::Authority)?;
        self.vouch(key, &subordinate.common_name()?, validity)
    }

    fn common_name(&self) -> Result<String, PkiError> {
        let unreadable = PkiError::Authority(rcgen::Error::CouldNotParseCertificate);
        let der = CertificateDer::from_pem_slice(self.certificate_pem.as_bytes());
        let Ok(der) = der else { return Err(unreadable) };
        let Ok((_, parsed)) = parse_x509_certificate(&der).finish() else { return Err(unreadable) };
        let name = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        name.map(str::to_owned).ok_or(unreadable)
    }

    fn vouch(&self, key: KeyPair, common_name: &str, validity: Duration) -> Result<Self, PkiError> {
        let mut params = params(common_name, validity);
        let unreadable = PkiError::Authority(rcgen::Error::CouldNotParseCertificate);
        let Ok(own) = Described::of_pem(&self.certificate_pem) else { return Err(unreadable) };
        // No longer than the one that vouches for it.
        if own.ends < params.not_after.unix_timestamp() {
            params.not_after =
                OffsetDateTime::from_unix_timestamp(own.ends).map_err(|_| unreadable)?;
        }
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.use_authority_key_identifier_extension = true;
        let signed = params.signed_by(&key, &self.issuer).map_err(PkiError::Sign)?;
        Ok(Self { certificate_pem: signed.pem(), issuer: Issuer::new(params, key) })
    }

    /// A CA from [`Authority::bundle`].
    ///
    /// # Errors
    /// As [`Authority::from_pem`].
    pub fn from_bundle(bundle: &str) -> Result<Self, PkiError> {
        let (certificate, key) = bundle.split_at(bundle.find(KEY_BEGINS).unwrap_or(bundle.len()));
        Self::from_pem(certificate, key)
    }

    /// CAs from [`Authority::bundle`]s in one text.
    ///
    /// # Errors
    /// As [`Authority::from_pem`].
    pub fn from_bundles(bundles: &str) -> Result<Vec<Self>, PkiError> {
        bundles.split_inclusive(KEY_ENDS).map(Self::from_bundle).collect()
    }

    /// Certificate and key in one text, PEM. Secret.
    pub fn bundle(&self) -> String {
        format!("{}{}", self.certificate_pem, self.key_pem())
    }

    /// A hash of the public key, in hexadecimal. Equal for all certificates of one key.
    pub fn fingerprint(&self) -> String {
        let hash = rcgen::CertificateParams::default().key_identifier(self.issuer.key());
        hash.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// How its certificate names its key: by that a list is found to be its own.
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

    /// The list of what this CA revoked, by serial numbers, as PEM.
    ///
    /// # Errors
    /// This CA may not sign lists.
    pub fn revocations(&self, serials: &[Vec<u8>]) -> Result<String, PkiError> {
        let now = OffsetDateTime::now_utc();
        let revoked = |serial: &Vec<u8>| RevokedCertParams {
            serial_number: SerialNumber::from_slice(serial),
            revocation_time: now,
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: now - CLOCK_SLACK,
            next_update: now + LIST_VALIDITY,
            crl_number: SerialNumber::from(u64::try_from(now.unix_timestamp()).unwrap_or_default()),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(revoked).collect(),
            key_identifier_method: self.key_id(),
        };
        let signed = list.signed_by(&self.issuer).map_err(PkiError::Sign)?;
        signed.pem().map_err(PkiError::Sign)
    }
}

/// What one CA revoked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevocationList<'a> {
    pub pem: &'a str,
    /// The CA's distinguished name.
    pub issuer: String,
    /// Unix seconds.
    pub begins: i64,
    pub serials: Vec<Vec<u8>>,
}

const LIST_ENDS: &str = "-----END X509 CRL-----\n";

/// The lists in a PEM text, without what is none.
pub fn revocation_lists(pem: &str) -> impl Iterator<Item = RevocationList<'_>> {
    pem.split_inclusive(LIST_ENDS).filter_map(|pem| {
        let der = Pem::iter_from_buffer(pem.as_bytes()).next()?.ok()?;
        let (_, list) = parse_x509_crl(&der.contents).finish().ok()?;
        let revoked = list.iter_revoked_certificates();
        let serials = revoked.map(|revoked| revoked.user_certificate.to_bytes_be()).collect();
        let (issuer, begins) = (list.issuer().to_string(), list.last_update().timestamp());
        Some(RevocationList { pem, issuer, begins, serials })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::Subject;

    const DAY: Duration = Duration::from_hours(24);

    #[test]
    fn a_ca_below_another_signs_and_keeps_its_key_when_it_is_renewed() {
        let root = Authority::generate("mesh", 9 * DAY).expect("generate");
        let east = root.subordinate("east", DAY).expect("subordinate");
        let again = root.renew(&east, 2 * DAY).expect("renew");
        assert_eq!(again.key_pem(), east.key_pem());
        let ends = |ca: &Authority| Described::of_pem(ca.certificate_pem()).expect("X.509").ends;
        assert!(ends(&again) > ends(&east));
        let read = Authority::from_bundle(&again.bundle()).expect("from_bundle");
        assert_eq!(read.certificate_pem(), again.certificate_pem());
        assert!(read.issue(&Subject::default(), DAY).is_ok());
        assert!(Authority::from_bundle(again.certificate_pem()).is_err());
        let short = Authority::generate("short", DAY / 2).expect("generate");
        assert!(ends(&short.subordinate("east", DAY).expect("subordinate")) <= ends(&short));
        let other = root.subordinate("other", DAY).expect("another");
        assert_ne!(other.key_pem(), east.key_pem());
        let both = Authority::from_bundles(&format!("{}{}", east.bundle(), other.bundle()));
        let names =
            both.expect("two").iter().map(|ca| ca.common_name().unwrap()).collect::<Vec<_>>();
        assert_eq!(names, ["east", "other"]);
        assert!(Authority::from_bundles("").expect("none").is_empty());
    }

    #[test]
    fn what_is_revoked_is_read_from_its_list() {
        let root = Authority::generate("mesh", DAY).expect("generate");
        let serial =
            |ca: &Authority| Described::of_pem(ca.certificate_pem()).expect("X.509").serial;
        let revoked = ["east", "west"].map(|zone| serial(&root.subordinate(zone, DAY).unwrap()));
        let list = root.revocations(&revoked).expect("a list");
        let others = root.subordinate("east", DAY).unwrap().revocations(&[]).expect("a list");
        let both = format!("{list}{others}");
        let read: Vec<_> = revocation_lists(&both).collect();
        assert_eq!(read.iter().map(|list| list.pem).collect::<String>(), both);
        assert_eq!((&read[0].serials[..], read[1].serials.len()), (&revoked[..], 0));
        assert_eq!((&*read[0].issuer, &*read[1].issuer), ("CN=mesh", "CN=east"));
        assert_eq!(revocation_lists("no list").count(), 0);
    }
}
