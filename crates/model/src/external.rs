//! External services, and the zones that their Secrets are sent to.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_policy::services::{ExternalServers, ExternalService, MeshExternalService, Source};

use crate::admission::provided_cas;
use crate::spec::{Mesh, ZONE_TAG};
use crate::{
    Audience, Draft, Key, Kind, KindSpec, MAX_OPERATIONS, MAX_RESOURCE_BYTES, Resource, Snapshot,
    is_internal_secret,
};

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

/// The Secrets that the provided CAs of a mesh name.
#[derive(Debug, Default)]
pub struct CaSecrets {
    certificates: BTreeSet<String>,
    keys: BTreeSet<String>,
}

impl CaSecrets {
    /// Takes the certificate and the key of each CA.
    pub fn new(cas: impl IntoIterator<Item = [Source; 2]>) -> Self {
        let mut secrets = Self::default();
        for [certificate, key] in cas {
            secrets.certificates.extend(certificate.secret().map(str::to_owned));
            secrets.keys.extend(key.secret().map(str::to_owned));
        }
        secrets
    }

    /// Parses the Mesh and all its identities, so callers must not repeat it for each Secret.
    pub(crate) fn of_mesh(state: &Snapshot, mesh: &str) -> Self {
        Self::new(provided_cas(state, mesh).into_iter().map(|(_, sources)| sources))
    }

    /// Returns whether the Secret `name` holds the key of a CA. One PEM file often has both the certificate and the key.
    pub fn holds_key(&self, name: &str, content: &[u8]) -> bool {
        let has_private_key = || String::from_utf8_lossy(content).contains("PRIVATE KEY");
        self.keys.contains(name) || self.certificates.contains(name) && has_private_key()
    }

    /// Returns whether a Secret belongs to the control plane, or holds the key of a CA.
    pub(crate) fn is_private(&self, state: &Snapshot, mesh: &str, name: &str) -> bool {
        let key = Key::new(Kind::Secret, mesh, name);
        let secret = state.get(&key).and_then(|stored| stored.secret());
        let content = secret.map_or(&[][..], |secret| &secret.bytes);
        is_internal_secret(&key) || self.holds_key(name, content)
    }
}

fn external_services<'a>(
    state: &'a Snapshot,
    mesh: &'a str,
) -> impl Iterator<Item = &'a Arc<Resource>> {
    let kinds = [Kind::MeshExternalService, Kind::ExternalService];
    kinds.into_iter().flat_map(move |kind| state.in_mesh(kind, mesh))
}

/// Returns the external services that name the key of a CA.
pub(crate) fn ca_key_users(state: &Snapshot, mesh: &str) -> Vec<Key> {
    let cas = CaSecrets::of_mesh(state, mesh);
    let mut users = Vec::new();
    for service in external_services(state, mesh) {
        let Some((servers, _)) = servers(service) else { continue };
        if servers.secrets().any(|name| cas.is_private(state, mesh, name)) {
            users.push(service.key.clone());
        }
    }
    users
}

/// Returns the zones that need a Secret.
pub(crate) fn secret_audience(state: &Snapshot, secret: &Key) -> Audience {
    // Searching is much faster than parsing, and a name has no characters that JSON escapes.
    let quoted = format!("\"{}\"", secret.name());
    let candidates = external_services(state, secret.mesh())
        .filter(|service| service.spec.json().is_some_and(|json| json.contains(&quoted)));

    let mut audiences = secret_audiences(state, secret.mesh(), candidates);
    audiences.remove(secret.name()).unwrap_or(Audience::None)
}

/// Returns the zones that need each Secret of `services`, by name. The key of a CA is never sent.
fn secret_audiences<'a>(
    state: &Snapshot,
    mesh: &str,
    services: impl Iterator<Item = &'a Arc<Resource>>,
) -> BTreeMap<String, Audience> {
    let mut services = services.peekable();
    if services.peek().is_none() {
        return BTreeMap::new();
    }

    let spec = state.get(&Key::mesh_resource(mesh)).and_then(|it| it.decode::<Mesh>().ok());
    let uses_egress = spec.is_some_and(|spec| spec.uses_egress());

    let mut audiences = BTreeMap::new();
    for (servers, zone) in services.filter_map(|service| servers(service)) {
        let only_zone = zone.filter(|_| uses_egress);
        for secret in servers.secrets() {
            let audience =
                audiences.entry(secret.to_owned()).or_insert(Audience::Only(BTreeSet::new()));
            match (audience, &only_zone) {
                (Audience::Only(zones), Some(zone)) => {
                    zones.insert(zone.as_str().into());
                }
                (audience, _) => *audience = Audience::AllZones,
            }
        }
    }

    let cas = CaSecrets::of_mesh(state, mesh);
    audiences.retain(|name, _| !cas.is_private(state, mesh, name));
    audiences
}

/// Returns one transaction's worth of the Secrets of `mesh` that are sent to other zones than those that need them, with
/// the right audience.
pub fn secret_updates(state: &Snapshot, mesh: &str) -> Vec<Draft> {
    let mut audiences = secret_audiences(state, mesh, external_services(state, mesh));
    let mut drafts = Vec::new();
    let mut bytes = 0;
    for secret in state.in_mesh(Kind::Secret, mesh).filter(|it| !is_internal_secret(&it.key)) {
        let audience = audiences.remove(secret.key.name()).unwrap_or(Audience::None);
        if audience == secret.audience {
            continue;
        }

        bytes += secret.size();
        if let Audience::Only(zones) = &audience {
            bytes += zones.iter().map(|zone| zone.len()).sum::<usize>();
        }
        let is_full = drafts.len() == MAX_OPERATIONS || bytes > MAX_RESOURCE_BYTES;
        if is_full && !drafts.is_empty() {
            break;
        }

        let Resource { key, labels, spec, status, .. } = Resource::clone(secret);
        drafts.push(Draft { key, labels, audience, spec, status });
    }
    drafts
}
