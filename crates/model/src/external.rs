//! External services, and the zones that their Secrets are sent to.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_policy::services::{ExternalServers, ExternalService, MeshExternalService, Source};

use crate::admission::provided_cas;
use crate::spec::{Mesh, ZONE_TAG};
use crate::{Audience, Draft, Key, Kind, KindSpec, Resource, Snapshot, is_internal_secret};

impl KindSpec for MeshExternalService {
    const KIND: Kind = Kind::MeshExternalService;
}

impl KindSpec for ExternalService {
    const KIND: Kind = Kind::ExternalService;
}

/// The kinds that [`secret_updates`] depends on.
pub const SECRET_INPUTS: [Kind; 5] = [
    Kind::Mesh,
    Kind::Secret,
    Kind::MeshIdentity,
    Kind::MeshExternalService,
    Kind::ExternalService,
];

/// Returns the servers of an external service, and the zone that it is bound to.
fn servers(resource: &Resource) -> Option<(ExternalServers, Option<String>)> {
    if resource.key.kind() == Kind::MeshExternalService {
        return Some((resource.decode::<MeshExternalService>().ok()?.servers(), None));
    }
    let service = resource.decode::<ExternalService>().ok()?;
    Some((service.servers(), service.tags.get(ZONE_TAG).cloned()))
}

/// Returns whether a Secret belongs to the control plane, or holds the private key of a provided CA.
pub(crate) fn is_ca_key(state: &Snapshot, mesh: &str, name: &str) -> bool {
    let key = Key::new(Kind::Secret, mesh, name);
    if is_internal_secret(&key) {
        return true;
    }

    let content = state.get(&key).and_then(|stored| stored.secret());
    let content = content.map_or(&[][..], |secret| &secret.bytes);
    provided_cas(state, mesh).iter().any(|(_, sources)| holds_ca_key(sources, name, content))
}

/// Returns whether the Secret `name` holds the key of the CA with this certificate and key. One PEM file
/// often has both.
pub fn holds_ca_key([certificate, key]: &[Source; 2], name: &str, content: &[u8]) -> bool {
    let has_private_key = || String::from_utf8_lossy(content).contains("PRIVATE KEY");
    key.secret() == Some(name) || certificate.secret() == Some(name) && has_private_key()
}

/// Returns the external services that name the key of a CA.
pub(crate) fn ca_key_users(state: &Snapshot, mesh: &str) -> Vec<Key> {
    let mut users = Vec::new();
    for kind in [Kind::MeshExternalService, Kind::ExternalService] {
        for service in state.in_mesh(kind, mesh) {
            let Some((servers, _)) = servers(service) else { continue };
            if servers.secrets().any(|name| is_ca_key(state, mesh, name)) {
                users.push(service.key.clone());
            }
        }
    }
    users
}

/// Returns the zones that need each Secret of a mesh, by name. The key of a CA is never sent.
pub(crate) fn secret_audiences(state: &Snapshot, mesh: &str) -> BTreeMap<String, Audience> {
    let spec = state.get(&Key::mesh_resource(mesh)).and_then(|it| it.decode::<Mesh>().ok());
    let uses_egress = spec.is_some_and(|spec| spec.uses_egress());
    let kinds = [Kind::MeshExternalService, Kind::ExternalService];
    let services = kinds.into_iter().flat_map(|kind| state.in_mesh(kind, mesh));
    let mut users = BTreeMap::<String, Option<BTreeSet<Arc<str>>>>::new();
    for (servers, zone) in services.filter_map(|service| servers(service)) {
        for secret in servers.secrets() {
            let zones = users.entry(secret.to_owned()).or_insert_with(|| Some(BTreeSet::new()));
            match zone.as_deref().filter(|_| uses_egress) {
                Some(zone) => zones.iter_mut().for_each(|all| all.extend([zone.into()])),
                None => *zones = None,
            }
        }
    }
    users.retain(|name, _| !is_ca_key(state, mesh, name));
    let audience = |zones: Option<_>| zones.map_or(Audience::AllZones, Audience::Only);
    users.into_iter().map(|(name, zones)| (name, audience(zones))).collect()
}

/// Returns the Secrets that are sent to other zones than those that need them, with the right audience.
pub fn secret_updates(state: &Snapshot) -> Vec<Draft> {
    let mut drafts = Vec::new();
    for mesh in state.of_kind(Kind::Mesh).map(|mesh| mesh.key.name()) {
        let mut audiences = secret_audiences(state, mesh);
        for secret in state.in_mesh(Kind::Secret, mesh).filter(|it| !is_internal_secret(&it.key)) {
            let audience = audiences.remove(secret.key.name()).unwrap_or(Audience::None);
            if audience != secret.audience {
                let Resource { key, labels, spec, status, .. } = Resource::clone(secret);
                drafts.push(Draft { key, labels, audience, spec, status });
            }
        }
    }
    drafts
}
