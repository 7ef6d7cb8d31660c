//! Admission of changes that decide whether a mesh has mTLS.

use higuma_policy::identity::{Identities, MeshIdentity};
use higuma_policy::services::Source;
use serde::Deserialize;

use super::{Admission, Rejection};
use crate::spec::{Mesh, Mtls, MtlsProgress};
use crate::transaction::Check;
use crate::{Key, Kind, Snapshot, Spec};

/// Returns the CAs of a mesh that users provide: each backend's name, certificate and private key.
pub(crate) fn provided_cas(state: &Snapshot, mesh: &str) -> Vec<(String, [Source; 2])> {
    /// Skips the other fields of a Mesh, which can be large.
    #[derive(Deserialize)]
    struct MtlsOnly {
        mtls: Option<Mtls>,
    }

    let json = state.get(&Key::mesh_resource(mesh)).and_then(|stored| stored.spec.json());
    let mtls = json.and_then(|json| serde_json::from_str::<MtlsOnly>(json).ok()?.mtls);
    let backends = mtls.into_iter().flat_map(|mtls| mtls.backends);
    let backends = backends.filter_map(|backend| Some((backend.provided()?, backend.name)));
    let identities = state.identities(mesh).0.into_iter();
    let identities =
        identities.filter_map(|(name, it)| Some((it.provided_ca()?, Identities::backend(&name))));
    backends.chain(identities).map(|(sources, name)| (name, sources)).collect()
}

impl Admission<'_> {
    /// Rejects a change of a Mesh or MeshIdentity that turns off mTLS without confirmation. An outdated
    /// or truncated manifest would otherwise do that by accident. `spec` is `None` for a deletion.
    pub(super) fn check_mtls_remains(
        &self,
        key: &Key,
        spec: Option<&Spec>,
    ) -> Result<Vec<Check>, Rejection> {
        let (name, json) = (key.owning_mesh().unwrap_or_default(), spec.and_then(Spec::json));
        let stored = self.snapshot.get(&Key::mesh_resource(name)).and_then(|it| it.decode().ok());
        let (mut mesh, mut identities): (Mesh, _) =
            (stored.unwrap_or_default(), self.snapshot.identities(name));
        let had_mtls = MtlsProgress::target(&mesh, &identities).takes_tls;
        if key.kind() == Kind::Mesh {
            mesh = json.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default();
        } else {
            identities.0.remove(key.name());
            let new = json.and_then(|json| serde_json::from_str::<MeshIdentity>(json).ok());
            identities.0.extend(new.map(|new| (key.name().to_owned(), new)));
        }
        if had_mtls && !self.disable_mtls && !MtlsProgress::target(&mesh, &identities).takes_tls {
            let effect = "this would turn off the mesh's mTLS, so traffic would be unencrypted and \
                 permissions would not be enforced.";
            let remedy = match spec {
                Some(_) => {
                    "To confirm, use `higuma apply` or `higuma rollback` with --disable-mtls (REST: ?disable-mtls=true)"
                }
                None => {
                    "First enable mtls in the Mesh, or apply this MeshIdentity without a selector"
                }
            };
            let field = if key.kind() == Kind::Mesh { "mtls" } else { "spec.selector" };
            return Err(Rejection::invalid(field, format!("{effect} {remedy}")));
        }
        if self.disable_mtls || key.kind() == Kind::Mesh && mesh.enabled_backend().is_some() {
            return Ok(Vec::new());
        }
        let others = self.snapshot.in_mesh(Kind::MeshIdentity, name).map(|it| it.key.clone());
        Ok(others.chain([Key::mesh_resource(name)]).map(|it| self.unchanged_check(&it)).collect())
    }
}
