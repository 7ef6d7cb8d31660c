//! MeshTrust: the CAs of another SPIFFE trust domain.

use schemars::JsonSchema;
use serde::Deserialize;
use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::pem::Pem;

use super::certificate::loadable_pem;
use crate::kind::{Conf, Usage};
use crate::violation::Field;

/// DER tags.
const SEQUENCE: u8 = 0x30;
const OCTET_STRING: u8 = 0x04;
const PERMITTED_SUBTREES: u8 = 0xa0;
const EXCLUDED_SUBTREES: u8 = 0xa1;
const EXTENSIONS: u8 = 0xa3;
const DNS_NAME: u8 = 0x82;
const URI: u8 = 0x86;
/// The OID 2.5.29.30, and `critical: true`.
const NAME_CONSTRAINTS: [u8; 8] = [6, 3, 0x55, 0x1d, 0x1e, 1, 1, 0xff];

/// The CAs of another trust domain. Its workloads can call the inbounds whose permissions name their
/// SPIFFE IDs.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-names" = "identity"))]
pub struct MeshTrust {
    /// The trust domain. The CAs are trusted for no other.
    #[schemars(extend("format" = "hostname", "examples" = ["partner.example.com"]))]
    pub trust_domain: String,
    /// The CAs.
    #[schemars(length(min = 1, max = 16))]
    ca_bundles: Vec<Bundle>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
struct Bundle {
    /// The format.
    #[serde(rename = "type")]
    _format: Format,
    /// The bundle.
    pem: PemText,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
enum Format {
    Pem,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
struct PemText {
    /// One or more CA certificates.
    #[schemars(length(min = 1, max = 65536))]
    value: String,
}

impl Conf for MeshTrust {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        for (at, bundle) in at.each("caBundles", &self.ca_bundles) {
            let reason = "must be CA certificates in PEM, without name constraints, that follow RFC 5280 and have at most 32 attributes in a name";
            at.ensure(self.constrain(bundle).is_some(), "pem.value", reason);
        }
    }
}

impl MeshTrust {
    /// Returns the CAs as PEM trust anchors that are valid only for URIs in the trust domain. Otherwise
    /// they could issue the identities and tags of the mesh's own proxies. Returns `None` if any CA is invalid.
    pub fn anchors(&self) -> Option<String> {
        self.ca_bundles.iter().map(|bundle| self.constrain(bundle)).collect()
    }

    fn constrain(&self, bundle: &Bundle) -> Option<String> {
        let anchor = |pem: Pem| {
            let certificate = pem.parse_x509().ok()?;
            (certificate.is_ca() && certificate.name_constraints().ok()?.is_none()).then_some(())?;
            loadable_pem(&add_constraint(&pem.contents, &self.trust_domain)?)
        };
        let all = Pem::iter_from_buffer(bundle.pem.value.as_bytes()).map(|pem| anchor(pem.ok()?));
        all.collect::<Option<String>>().filter(|anchors| !anchors.is_empty())
    }
}

/// Appends a name constraint (RFC 5280, section 4.2.1.10) to a certificate. That invalidates its
/// signature, which is not checked for a trust anchor.
fn add_constraint(certificate: &[u8], domain: &str) -> Option<Vec<u8>> {
    let (signature, tbs) = Any::from_der(content(certificate)?).ok()?;
    let mut last = tbs.data;
    while last.first()? != &EXTENSIONS {
        last = Any::from_der(last).ok()?.0;
    }
    let nested = |tags: [u8; 3], name: &str| {
        tags.into_iter().fold(name.as_bytes().to_vec(), |inner, tag| element(tag, &[&inner]))
    };
    let permitted = nested([URI, SEQUENCE, PERMITTED_SUBTREES], domain);
    // Envoy's RBAC also matches DNS names, which can hold any text. The empty name excludes them all.
    let excluded = nested([DNS_NAME, SEQUENCE, EXCLUDED_SUBTREES], "");
    let value = element(OCTET_STRING, &[&element(SEQUENCE, &[&permitted, &excluded])]);
    let added = element(SEQUENCE, &[&NAME_CONSTRAINTS, &value]);
    let extensions =
        element(EXTENSIONS, &[&element(SEQUENCE, &[content(content(last)?)?, &added])]);
    let tbs = element(SEQUENCE, &[&tbs.data[..tbs.data.len() - last.len()], &extensions]);
    Some(element(SEQUENCE, &[&tbs, signature]))
}

fn content(element: &[u8]) -> Option<&[u8]> {
    Some(Any::from_der(element).ok()?.1.data)
}

fn element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let bytes = content.len().to_be_bytes();
    let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
    let length = &bytes[zeros.min(bytes.len() - 1)..];
    let long_form = (content.len() > 0x7f).then_some(0x80 | length.len() as u8);
    [&[tag], long_form.as_slice(), length, &content].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_of_any_length_are_valid_der() {
        for length in [0, 1, 0x7f, 0x80, 0x100, 0x1_0000] {
            let data = vec![7; length];
            assert_eq!(content(&element(OCTET_STRING, &[&data])), Some(&data[..]), "{length}");
        }
    }
}
