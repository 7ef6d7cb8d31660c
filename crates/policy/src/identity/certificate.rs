//! The CA certificates that a proxy can load.
//!
//! Envoy rejects a whole listener for one malformed CA, and the listener of an egress serves all meshes. Its parser,
//! BoringSSL, is stricter than the one that the control plane otherwise uses.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use x509_cert::der::{Any, Decode as _, Encode as _, Tag, Tagged as _};
use x509_cert::name::Name;
use x509_cert::spki::AlgorithmIdentifierOwned;
use x509_cert::{Certificate, Version};
use x509_parser::pem::Pem;

const PEM_LINE_CHARS: usize = 64;
/// Real names have fewer than ten, and each takes BoringSSL several allocations.
const MAX_NAME_ATTRIBUTES: usize = 32;

/// Returns the first certificate of `pem` in the strict form of RFC 7468, or `None` if a proxy might not load it.
pub fn loadable_certificate(pem: &str) -> Option<String> {
    let first = Pem::iter_from_buffer(pem.as_bytes()).next()?.ok()?;
    loadable_pem(&first.contents)
}

/// Encodes a certificate as PEM. Returns `None` if a proxy might not load it.
pub(super) fn loadable_pem(der: &[u8]) -> Option<String> {
    let certificate = Certificate::from_der(der).ok()?;
    let is_canonical = certificate.to_der().ok()? == der;
    if !is_canonical || !is_well_formed(&certificate) {
        return None;
    }

    let mut pem = String::from("-----BEGIN CERTIFICATE-----\n");
    for line in STANDARD.encode(der).as_bytes().chunks(PEM_LINE_CHARS) {
        pem.push_str(&String::from_utf8_lossy(line));
        pem.push('\n');
    }
    pem.push_str("-----END CERTIFICATE-----\n");
    Some(pem)
}

/// Checks the parts that decoding leaves open.
fn is_well_formed(certificate: &Certificate) -> bool {
    let tbs = certificate.tbs_certificate();
    let key = tbs.subject_public_key_info();
    let algorithms = [certificate.signature_algorithm(), tbs.signature(), &key.algorithm];
    let mut extensions = tbs.extensions().into_iter().flatten();

    tbs.version() == Version::V3
        && tbs.issuer_unique_id().is_none()
        && tbs.subject_unique_id().is_none()
        && !certificate.signature().has_unused_bits()
        && !key.subject_public_key.has_unused_bits()
        && algorithms.into_iter().all(is_valid_algorithm)
        && extensions.all(|extension| is_valid_oid(extension.extn_id.as_bytes()))
        && is_valid_name(tbs.issuer())
        && is_valid_name(tbs.subject())
}

fn is_valid_algorithm(algorithm: &AlgorithmIdentifierOwned) -> bool {
    let are_valid = |parameters: &Any| match parameters.tag() {
        Tag::Null => parameters.value().is_empty(),
        Tag::ObjectIdentifier => is_valid_oid(parameters.value()),
        Tag::Sequence => true,
        _ => false,
    };
    is_valid_oid(algorithm.oid.as_bytes()) && algorithm.parameters.as_ref().is_none_or(are_valid)
}

/// Returns whether every arc is complete and has no leading zeros (X.690, section 8.19.2).
fn is_valid_oid(bytes: &[u8]) -> bool {
    const CONTINUES: u8 = 0x80;

    let ends_arc = |byte: &u8| byte & CONTINUES == 0;
    let mut arcs = bytes.split_inclusive(ends_arc);
    bytes.last().is_some_and(ends_arc) && arcs.all(|arc| arc[0] != CONTINUES)
}

fn is_valid_name(name: &Name) -> bool {
    let has_empty_part = name.iter_rdn().any(|part| part.is_empty());
    !has_empty_part
        && name.iter().count() <= MAX_NAME_ATTRIBUTES
        && name.iter().all(|attribute| {
            is_valid_oid(attribute.oid.as_bytes()) && is_valid_text(&attribute.value)
        })
}

fn is_valid_text(value: &Any) -> bool {
    let bytes = value.value();
    match value.tag() {
        Tag::PrintableString | Tag::Ia5String | Tag::TeletexString | Tag::NumericString => true,
        Tag::Utf8String => str::from_utf8(bytes).is_ok_and(|text| text.chars().all(is_character)),
        Tag::BmpString => {
            let (units, rest) = bytes.as_chunks();
            let mut code_points = units.iter().map(|unit| u32::from(u16::from_be_bytes(*unit)));
            rest.is_empty()
                && code_points.all(|code| char::from_u32(code).is_some_and(is_character))
        }
        _ => false,
    }
}

/// Returns false for the noncharacters of Unicode.
fn is_character(character: char) -> bool {
    let code = u32::from(character);
    code & 0xfffe != 0xfffe && !(0xfdd0..=0xfdef).contains(&code)
}
