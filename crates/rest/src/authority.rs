//! Generates the builtin CAs of meshes.

use higuma_model::spec::CaParams;
use higuma_serve::pki;

use crate::api::{Authority, AuthorityError, CaPair};

/// Generator of builtin CAs for a control plane that manages meshes.
pub struct BuiltinAuthority;

impl Authority for BuiltinAuthority {
    fn builtin_ca(
        &self,
        mesh: &str,
        backend: &str,
        params: CaParams,
    ) -> Result<CaPair, AuthorityError> {
        let name = format!("{mesh} {backend}");
        let ca = pki::Authority::generate_mesh_ca(&name, params.rsa_bits, params.lifetime)?;
        Ok(CaPair { certificate_pem: ca.certificate_pem().to_owned(), key_pem: ca.key_pem() })
    }
}
