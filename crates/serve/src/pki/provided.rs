//! Validates a CA that a user provides, and converts it to the form of a builtin one: a self-signed certificate
//! and a PKCS #8 key.

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, IsCa, KeyPair,
    KeyUsagePurpose,
};
use rsa::pkcs8::der::Encode as _;
use rsa::pkcs8::der::asn1::OctetStringRef;
use rsa::pkcs8::{AlgorithmIdentifierRef, ObjectIdentifier, PrivateKeyInfoRef};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::asn1_rs::Tag;
use x509_parser::certificate::X509Certificate;
use x509_parser::parse_x509_certificate;

use super::{Authority, CertInfo};

/// Maximum chain length, which limits signature checks per request. Real chains have two to four
/// certificates.
const MAX_CHAIN: usize = 8;
/// Each zone's CA and revocation list repeats parts of the certificate, and all are written in one transaction.
const MAX_CERTIFICATE_BYTES: usize = 4 << 10;

const EC_PUBLIC_KEY: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.2.1");
/// P-256 and P-384.
const CURVES: [ObjectIdentifier; 2] = [
    ObjectIdentifier::new_unwrap("1.2.840.10045.3.1.7"),
    ObjectIdentifier::new_unwrap("1.3.132.0.34"),
];

/// A user's CA that can sign for a mesh.
pub struct ProvidedCa {
    pub authority: Authority,
    /// Whether the chain's path length constraints allow intermediate zone CAs.
    pub allows_zone_cas: bool,
}

/// A validation error for a provided CA. Never contains key material.
#[derive(Debug, thiserror::Error)]
pub enum InvalidCa {
    #[error("invalid CA certificate: {0}")]
    Certificate(String),
    #[error("invalid CA key: {0}")]
    Key(&'static str),
}

fn invalid(reason: impl ToString) -> InvalidCa {
    InvalidCa::Certificate(reason.to_string())
}

impl ProvidedCa {
    /// `certificates` is the CA's certificate in PEM, optionally followed by its issuers in order. `key` is PEM in
    /// PKCS #8, PKCS #1 or SEC 1 format. `now` is in Unix seconds.
    ///
    /// # Errors
    /// The chain is malformed, expired or constrained by name, or the key is unsupported or does not match.
    pub fn new(certificates: &[u8], key: &[u8], now: i64) -> Result<Self, InvalidCa> {
        let pem = std::str::from_utf8(certificates).unwrap_or_default();
        let ders: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        let ders = ders.unwrap_or_default();
        // Every proxy receives this text, so it must not contain a key.
        if !(1..=MAX_CHAIN).contains(&ders.len())
            || pem.matches("-----BEGIN ").count() != ders.len()
        {
            return Err(invalid(format!(
                "the Secret must contain 1 to {MAX_CHAIN} PEM certificates and nothing else"
            )));
        }
        let chain = ders.iter().map(|der| parse_ca(der, now)).collect::<Result<Vec<_>, _>>()?;
        if chain
            .windows(2)
            .any(|pair| pair[0].verify_signature(Some(pair[1].public_key())).is_err())
        {
            return Err(invalid(
                "each certificate of a chain must be signed by the next one, and not with P-521, ECDSA with \
                 SHA-512, or RSA-PSS with a salt that differs from its hash in length",
            ));
        }
        let key = parse_key(key).ok_or(InvalidCa::Key(
            "the Secret must contain an unencrypted PEM private key: ECDSA P-256, P-384, or RSA \
             of 2048 to 4096 bits",
        ))?;
        // Trust bundles are concatenated, which needs the final newline.
        let (pem, key) = (format!("{}\n", pem.trim_end()), key.serialize_pem());
        let mut authority = Authority::from_pem(&pem, &key).map_err(invalid)?;
        if !authority.key_matches() {
            return Err(InvalidCa::Key("key does not match the first certificate"));
        }
        let ca = &chain[0];
        let name = subject(ca).ok_or_else(|| {
            invalid(
                "subject repeats an attribute, such as OU or DC, or has an unsupported \
                 encoding",
            )
        })?;
        let signs_crls = ca.key_usage().ok().flatten().is_none_or(|usage| usage.value.crl_sign());
        if chain.len() > 1 || ca.verify_signature(None).is_err() || !signs_crls {
            let anchor = trust_anchor(&authority, name, &chain).map_err(invalid)?;
            authority = Authority::from_pem(&anchor, &key).map_err(invalid)?;
        }
        let allows_zone_cas = chain.iter().zip(0..).all(|(certificate, depth)| {
            let constraints = certificate.basic_constraints().ok().flatten();
            constraints
                .and_then(|extension| extension.value.path_len_constraint)
                .is_none_or(|max| max > depth)
        });
        Ok(Self { authority, allows_zone_cas })
    }
}

fn parse_ca<'a>(der: &'a CertificateDer<'_>, now: i64) -> Result<X509Certificate<'a>, InvalidCa> {
    if der.len() > MAX_CERTIFICATE_BYTES {
        return Err(invalid(format!(
            "a certificate must have at most {MAX_CERTIFICATE_BYTES} bytes in DER"
        )));
    }
    let described = CertInfo::from_der(der).map_err(invalid)?;
    let (_, parsed) = parse_x509_certificate(der).map_err(invalid)?;
    let usage = parsed.key_usage().map_err(invalid)?;
    if !parsed.is_ca() || usage.is_some_and(|usage| !usage.value.key_cert_sign()) {
        return Err(invalid(
            "the basic constraint CA:TRUE and the key usage keyCertSign are required",
        ));
    }
    if described.is_constrained {
        return Err(invalid(
            "name constraints are not supported, because proxy names do not satisfy them",
        ));
    }
    match described.validity_error(now) {
        Some(reason) => Err(invalid(reason)),
        None => Ok(parsed),
    }
}

fn parse_key(pem: &[u8]) -> Option<KeyPair> {
    let key = PrivateKeyDer::from_pem_slice(pem).ok()?;
    let wrapped = |algorithm: AlgorithmIdentifierRef<'_>| {
        let secret = OctetStringRef::new(key.secret_der()).ok()?;
        let pkcs8 = PrivateKeyInfoRef::new(algorithm, secret).to_der().ok()?;
        KeyPair::try_from(pkcs8).ok()
    };
    match &key {
        PrivateKeyDer::Pkcs1(_) => wrapped(rsa::pkcs1::ALGORITHM_ID),
        PrivateKeyDer::Sec1(_) => CURVES.iter().find_map(|curve| {
            wrapped(AlgorithmIdentifierRef { oid: EC_PUBLIC_KEY, parameters: Some(curve.into()) })
        }),
        _ => KeyPair::try_from(&key).ok(),
    }
}

/// Returns whether rcgen can name the first certificate as an issuer. It panics on some subjects that it can parse.
pub(super) fn has_encodable_subject(pem: &str) -> bool {
    let Ok(der) = CertificateDer::from_pem_slice(pem.as_bytes()) else { return false };
    let Ok((_, certificate)) = parse_x509_certificate(&der) else { return false };
    certificate.subject().iter_attributes().all(|attribute| {
        let arcs = Vec::from_iter(attribute.attr_type().iter().into_iter().flatten());
        let is_printable = attribute.attr_value().tag() == Tag::PrintableString;
        matches!(arcs[..], [0..=2, 0..40, ..])
            && !(is_printable && attribute.as_slice().contains(&b'?'))
    })
}

/// Converts the subject. Returns `None` if rcgen cannot reproduce it, because issued certificates
/// would then name an untrusted issuer.
fn subject(certificate: &X509Certificate<'_>) -> Option<DistinguishedName> {
    let mut name = DistinguishedName::new();
    for attribute in certificate.subject().iter_attributes() {
        let oid: Vec<u64> = attribute.attr_type().iter()?.collect();
        let text = std::str::from_utf8(attribute.as_slice()).ok()?;
        let value = match attribute.attr_value().tag() {
            Tag::PrintableString => DnValue::PrintableString(text.try_into().ok()?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into().ok()?),
            Tag::TeletexString => DnValue::TeletexString(text.try_into().ok()?),
            Tag::Utf8String => DnValue::Utf8String(text.to_owned()),
            _ => return None,
        };
        name.push(DnType::from_oid(&oid), value);
    }
    (name.iter().count() == certificate.subject().iter_attributes().count()).then_some(name)
}

/// Creates a self-signed certificate with the CA's name and key, which verifies exactly the
/// certificates that the CA signs.
///
/// Once a zone is revoked, Envoy requires a CRL from every issuer in the chain, and Higuma cannot
/// sign CRLs for the parent CAs. Trusting the parents would also admit their other intermediates.
fn trust_anchor(
    authority: &Authority,
    name: DistinguishedName,
    chain: &[X509Certificate<'_>],
) -> Result<String, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name = name;
    for validity in chain.iter().map(|certificate| certificate.validity()) {
        params.not_before = params.not_before.max(validity.not_before.to_datetime());
        params.not_after = params.not_after.min(validity.not_after.to_datetime());
    }
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.key_identifier_method = authority.key_id();
    Ok(params.self_signed(authority.issuer.key())?.pem())
}

#[cfg(test)]
mod tests;
