//! Generates the builtin CAs of meshes.

use higuma_model::spec::CaTerms;
use higuma_serve::pki;

use crate::api::{Authority, AuthorityError, CaPair};

/// Draws the keys of builtin CAs on this node: for a control plane where meshes are written.
pub struct BuiltinAuthority;

impl Authority for BuiltinAuthority {
    fn builtin_ca(
        &self,
        mesh: &str,
        backend: &str,
        terms: CaTerms,
    ) -> Result<CaPair, AuthorityError> {
        let name = format!("{mesh} {backend}");
        let ca = match terms.rsa_bits {
            None => pki::Authority::generate(&name, terms.life)?,
            Some(bits) => pki::Authority::generate_rsa(&name, bits, terms.life)?,
        };
        Ok(CaPair { certificate_pem: ca.certificate_pem().to_owned(), key_pem: ca.key_pem() })
    }
}
