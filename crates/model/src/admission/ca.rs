//! Admission of mesh CAs: the Secrets they require and the rules for rotating them.

use std::fmt;

use higuma_policy::identity::{Identities, MeshIdentity};
use higuma_policy::services::Source;
use sha2::{Digest as _, Sha256};

use super::secret::{is_internal_secret, secret_bytes};
use super::{Admission, AdmittedChange, Principal, Rejection};
use crate::resource::{Audience, Labels, labels};
use crate::spec::{CaParams, Mesh, Mtls};
use crate::transaction::{Check, Draft, Operation};
use crate::violation::path;
use crate::{Document, Key, Kind, ReservedSecret, Resource, SecretBytes, Snapshot, Spec, validate};

/// A CA that the caller must generate or verify, because admission is deterministic. See
/// [`provide_ca`](super::AdmittedChange::provide_ca).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CaRequest {
    pub mesh: String,
    pub backend: String,
    /// The backend's field path in the Mesh, for violations.
    pub field: String,
    pub source: CaSource,
}

/// The source of a CA's certificate and key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CaSource {
    /// The control plane generates the CA.
    Builtin(CaParams),
    /// The user provides the CA. Each field holds the name and content of a Secret.
    Provided { certificate: (String, SecretBytes), key: (String, SecretBytes) },
}

impl fmt::Display for CaSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Builtin(params) => params.fmt(f),
            Self::Provided { certificate, key } => describe_secrets(&certificate.0, &key.0).fmt(f),
        }
    }
}

fn describe_secrets(certificate: &str, key: &str) -> String {
    format!("Secrets {certificate} and {key}")
}

/// Returns the key of the Secret with a builtin CA's PEM certificate. The name matches Kuma's.
pub fn ca_certificate_key(mesh: &str, backend: &str) -> Key {
    ReservedSecret::Ca.key(mesh, &format!("builtin-cert-{backend}"))
}

/// Returns the key of the Secret with a builtin CA's PEM private key. The name matches Kuma's.
pub fn ca_private_key_key(mesh: &str, backend: &str) -> Key {
    ReservedSecret::Ca.key(mesh, &format!("builtin-key-{backend}"))
}

/// Returns the key of the Secret with a zone CA's PEM certificate and private key. The mesh CA
/// signs that certificate.
pub fn zone_ca_key(mesh: &str, backend: &str, zone: &str) -> Key {
    ReservedSecret::Ca.key(mesh, &format!("zone.{backend}.{zone}"))
}

/// Returns the name prefix of a backend's zone CA Secrets. The zone name follows it.
pub fn zone_ca_prefix(mesh: &str, backend: &str) -> String {
    zone_ca_key(mesh, backend, "").name().to_owned()
}

/// Returns the key of the Secret with the PEM revocation lists of the mesh CA and all zone CAs.
pub fn ca_revocations_key(mesh: &str, backend: &str) -> Key {
    ReservedSecret::Ca.key(mesh, &format!("revocations-{backend}"))
}

/// Returns the key of the Secret with spare CAs for future zones.
pub fn ca_spares_key(mesh: &str, backend: &str) -> Key {
    ReservedSecret::Ca.key(mesh, &format!("spare-{backend}"))
}

/// Builds the draft of a CA Secret.
pub fn ca_secret(key: Key, audience: Audience, bytes: &[u8]) -> Draft {
    Draft {
        labels: Labels::from([(labels::MESH.to_owned(), key.mesh().to_owned())]),
        key,
        audience,
        spec: Spec::Secret(SecretBytes::plain(bytes)),
        status: None,
    }
}

/// The label that records the source of a CA certificate, unless it is the default.
const CA_SOURCE_LABEL: &str = "higuma.io/ca";

/// Builds the certificate and key Secrets. The key is never synced, because each zone gets its own
/// intermediate CA.
pub(super) fn secrets(request: &CaRequest, cert: &[u8], key: &[u8]) -> [Draft; 2] {
    let CaRequest { mesh, backend, source, .. } = request;
    let mut certificate = ca_secret(ca_certificate_key(mesh, backend), Audience::AllZones, cert);
    if *source != CaSource::Builtin(CaParams::default()) {
        certificate.labels.insert(CA_SOURCE_LABEL.to_owned(), source.to_string());
    }
    let mut drafts =
        [certificate, ca_secret(ca_private_key_key(mesh, backend), Audience::None, key)];
    if let CaSource::Provided { certificate, key } = source {
        for (draft, (_, content)) in drafts.iter_mut().zip([certificate, key]) {
            if draft.spec != Spec::Secret(content.clone()) {
                draft.labels.insert(CONVERTED_FROM_LABEL.to_owned(), fingerprint(&content.bytes));
            }
        }
    }
    drafts
}

/// The label on a converted certificate or key that holds the fingerprint of the user's Secret.
const CONVERTED_FROM_LABEL: &str = "higuma.io/converted-from";

/// Returns a SHA-256 digest, truncated to fit in a label value.
fn fingerprint(bytes: &[u8]) -> String {
    hex::encode(&Sha256::digest(bytes)[..24])
}

/// Returns whether a CA's stored certificate or key was copied or converted from `source`.
pub(super) fn is_derived_from(stored: &Resource, source: &[u8]) -> bool {
    matches!(&stored.spec, Spec::Secret(secret) if *secret.bytes == *source)
        || stored.labels.get(CONVERTED_FROM_LABEL) == Some(&fingerprint(source))
}

/// Stands for a Secret's name if the data is in the resource itself.
const INLINE: &str = "inline";

/// A CA that a Mesh or a MeshIdentity asks for.
struct DesiredCa<'a> {
    mesh: &'a str,
    backend: String,
    params: CaParams,
    /// The certificate and key, unless the CA is generated.
    provided: Option<[Source; 2]>,
    /// The field paths of the CA, and of its certificate and key.
    field: String,
    parts: [String; 2],
}

/// The checks and new CAs that a write requires.
#[derive(Default)]
pub(super) struct CaRequirements {
    pub(super) checks: Vec<Check>,
    pub(super) requests: Vec<CaRequest>,
    /// The Secrets that were derived from a CA that is being replaced.
    pub(super) obsolete: Vec<Key>,
}

impl Admission<'_> {
    pub(super) fn check_cas(
        &self,
        name: &str,
        mesh: &Mesh,
        stored: Option<&Resource>,
        pending: &[&Document],
    ) -> Result<CaRequirements, Rejection> {
        let mut requirements = CaRequirements::default();
        let Some(mtls) = &mesh.mtls else { return Ok(requirements) };
        let previous = stored.map(|stored| stored.decode::<Mesh>()).transpose();
        let previous = previous.map_err(|error| Rejection::invalid("", error.to_string()))?;
        check_rotation(mtls, previous.as_ref())?;
        if !mtls.enabled_backend.is_empty() {
            requirements.checks.push(self.unchanged_check(&Key::mesh_resource(name)));
        }
        for (index, backend) in mtls.backends.iter().enumerate() {
            let field = path::index("mtls.backends", index);
            let parts = ["cert", "key"].map(|part| path::field(&field, &format!("conf.{part}")));
            // Validation has already rejected invalid parameters.
            let (params, provided) = (backend.ca_params().unwrap_or_default(), backend.provided());
            let ca = DesiredCa {
                mesh: name,
                backend: backend.name.clone(),
                params,
                provided,
                field,
                parts,
            };
            self.require_ca(ca, pending, &mut requirements)?;
        }
        Ok(requirements)
    }

    pub(super) fn check_identity_ca(
        &self,
        key: &Key,
        identity: &MeshIdentity,
        pending: &[&Document],
    ) -> Result<CaRequirements, Rejection> {
        let (mut requirements, field) =
            (CaRequirements::default(), "spec.provider.bundled".to_owned());
        if identity.has_ca() {
            let parts = ["certificate", "privateKey"].map(|part| format!("{field}.ca.{part}"));
            let (backend, params) = (Identities::backend(key.name()), CaParams::default());
            let ca = DesiredCa {
                mesh: key.mesh(),
                backend,
                params,
                provided: identity.provided_ca(),
                field,
                parts,
            };
            self.require_ca(ca, pending, &mut requirements)?;
        }
        Ok(requirements)
    }

    /// Requests a CA, or checks that the stored one has the same source.
    fn require_ca(
        &self,
        ca: DesiredCa<'_>,
        pending: &[&Document],
        requirements: &mut CaRequirements,
    ) -> Result<(), Rejection> {
        let keys = [ca_certificate_key, ca_private_key_key].map(|key| key(ca.mesh, &ca.backend));
        if let [Some(certificate), Some(key)] = keys.each_ref().map(|key| self.snapshot.get(key)) {
            let Err(mismatch) = self.check_same_source(&ca, [certificate, key]) else {
                requirements.checks.extend(keys.map(Check::Exists));
                return Ok(());
            };
            self.discard_ca(&ca, requirements).ok_or(mismatch)?;
        }
        self.check_ca_count(&ca)?;

        // Concurrent admissions must not create two CAs.
        requirements.checks.extend(keys.iter().map(|key| self.unchanged_check(key)));
        let mut read = |source: &Source, field: &str| match source {
            Source::Inline(pem) => Ok((INLINE.to_owned(), SecretBytes::plain(&pem.0))),
            Source::Secret(name) => {
                let key = Key::new(Kind::Secret, ca.mesh, name);
                requirements.checks.push(self.unchanged_check(&key));
                let field = path::field(field, "secret");
                self.read_ca_secret(&key, pending, &field).map(|content| (name.clone(), content))
            }
        };
        let source = match &ca.provided {
            None => CaSource::Builtin(ca.params),
            Some([certificate, key]) => CaSource::Provided {
                certificate: read(certificate, &ca.parts[0])?,
                key: read(key, &ca.parts[1])?,
            },
        };
        let DesiredCa { mesh, backend, field, .. } = ca;
        requirements.requests.push(CaRequest { mesh: mesh.to_owned(), backend, field, source });
        Ok(())
    }

    /// A mesh keeps the CAs that it no longer lists, with their zone CAs and revocation lists.
    fn check_ca_count(&self, ca: &DesiredCa<'_>) -> Result<(), Rejection> {
        const MAX_CAS: usize = 16;
        /// The global control plane keeps a ledger for each CA, even after its mesh is deleted.
        const MAX_LEDGERS: usize = 256;

        if self.principal == Principal::Administrator {
            return Ok(());
        }

        let ledgers = self.snapshot.of_kind(Kind::GlobalSecret);
        let ledgers = ledgers.filter(|ledger| {
            ledger.labels.get(labels::CA_MESH).is_some_and(|mesh| mesh == ca.mesh)
        });
        let prefix = ca_private_key_key(ca.mesh, "");
        let secrets = self.snapshot.in_mesh(Kind::Secret, ca.mesh);
        let stored = secrets.filter(|secret| secret.key.name().starts_with(prefix.name()));

        let limit = if stored.count() >= MAX_CAS {
            MAX_CAS
        } else if ledgers.count() >= MAX_LEDGERS {
            MAX_LEDGERS
        } else {
            return Ok(());
        };
        let reason =
            format!("the mesh has had {limit} CAs, so only an administrator can add another");
        Err(Rejection::invalid(&ca.field, reason))
    }

    /// Makes room for a new CA, if the stored one is that of a deleted MeshIdentity and no proxy can
    /// hold its certificates.
    fn discard_ca(&self, ca: &DesiredCa<'_>, requirements: &mut CaRequirements) -> Option<()> {
        let (mesh, backend) = (ca.mesh, &ca.backend);
        let identity = Key::new(Kind::MeshIdentity, mesh, backend.strip_prefix("identity.")?);
        let mut proxies = self.snapshot.in_mesh(Kind::Dataplane, mesh);
        if self.snapshot.get(&identity).is_some() || proxies.next().is_some() {
            return None;
        }
        let no_proxies = Check::Empty { kind: Kind::Dataplane, mesh: mesh.into() };
        requirements.checks.extend([Check::Absent(identity), no_proxies]);
        let (lists, prefix) = (
            [ca_revocations_key, ca_spares_key].map(|key| key(mesh, backend)),
            zone_ca_prefix(mesh, backend),
        );
        let is_derived = |key: &Key| {
            lists.contains(key)
                || key.name().strip_prefix(&prefix).is_some_and(|zone| !zone.contains('.'))
        };
        let secrets = self.snapshot.in_mesh(Kind::Secret, mesh).map(|secret| secret.key.clone());
        requirements.obsolete.extend(secrets.filter(is_derived));
        Some(())
    }

    /// Returns the content of a provided CA's Secret after the `pending` documents are written.
    fn read_ca_secret(
        &self,
        key: &Key,
        pending: &[&Document],
        field: &str,
    ) -> Result<SecretBytes, Rejection> {
        let (mesh, name) = (key.mesh(), key.name());
        if is_internal_secret(key) {
            let reason = format!(
                "the name {name} is reserved for the control plane: rename the Secret, or \
                 use `higuma import` for a Kuma export"
            );
            return Err(Rejection::invalid(field, reason));
        }
        let document = pending.iter().find(|document| document.key() == *key);
        if let Some(Spec::Secret(secret)) =
            document.map(|document| validate::run(document, false).spec)
        {
            return Ok(secret);
        }
        secret_bytes(self.snapshot, key).map(|content| SecretBytes::plain(content)).ok_or_else(
            || {
                let reason = format!(
                    "Secret {name} not found in mesh {mesh}; apply it together with the Mesh"
                );
                Rejection::invalid(field, reason)
            },
        )
    }

    /// Rejects a change of a stored CA's source, or of that source's content. Ignores deleted Secrets.
    fn check_same_source(
        &self,
        ca: &DesiredCa<'_>,
        stored: [&Resource; 2],
    ) -> Result<(), Rejection> {
        let DesiredCa { mesh, backend, params, provided, field, parts } = ca;
        let names =
            provided.as_ref().map(|all| all.each_ref().map(|it| it.secret().unwrap_or(INLINE)));
        let requested =
            names.map_or_else(|| params.to_string(), |[chain, key]| describe_secrets(chain, key));
        let default = CaParams::default().to_string();
        let source = stored[0].labels.get(CA_SOURCE_LABEL).unwrap_or(&default);
        if *source != requested {
            let owner = if backend.starts_with("identity.") { "MeshIdentity" } else { "backend" };
            let reason = format!(
                "cannot switch to a CA with {requested}: backend {backend} was created with {source}. \
                 To rotate the CA, add a {owner} with a different name"
            );
            return Err(Rejection::invalid(&path::field(field, "conf"), reason));
        }
        for ((source, part), stored) in provided.iter().flatten().zip(parts).zip(stored) {
            let (name, current) = match source {
                Source::Inline(pem) => (INLINE, Some(&pem.0)),
                Source::Secret(name) => {
                    (&**name, secret_bytes(self.snapshot, &Key::new(Kind::Secret, mesh, name)))
                }
            };
            if current.is_some_and(|current| !is_derived_from(stored, current)) {
                let reason = format!(
                    "Secret {name} has changed since CA {backend} was created from it; rename the \
                     backend to use the new CA"
                );
                return Err(Rejection::invalid(part, reason));
            }
        }
        Ok(())
    }
}

impl AdmittedChange {
    /// Checks that no other mesh in `state` has the key of a provided CA. A zone or a role of one of them could
    /// impersonate the services of the other. `has_same_key` is called with PEM certificates.
    ///
    /// # Errors
    /// Fails with a violation of `field`, unless the Mesh has the label [`labels::SHARED_CA`].
    pub fn check_ca_is_unshared(
        &self,
        state: &Snapshot,
        mesh: &str,
        has_same_key: impl Fn(&[u8]) -> bool,
        field: &str,
    ) -> Result<(), Rejection> {
        let mesh_key = Key::mesh_resource(mesh);
        let mut mesh_labels = state.get(&mesh_key).map(|stored| &stored.labels);
        for operation in self.transaction.iter().flat_map(|transaction| &transaction.operations) {
            if let Operation::Put(draft) = operation
                && draft.key == mesh_key
            {
                mesh_labels = Some(&draft.labels);
            }
        }
        if mesh_labels
            .and_then(|all| all.get(labels::SHARED_CA))
            .is_some_and(|value| value == "true")
        {
            return Ok(());
        }

        let is_shared = state.of_kind(Kind::Mesh).any(|other| {
            let other = other.key.name();
            let prefix = ca_certificate_key(other, "");
            let secrets = state.in_mesh(Kind::Secret, other);
            let mut certificates = secrets
                .filter(|stored| stored.key.name().starts_with(prefix.name()))
                .filter_map(|stored| stored.secret());
            other != mesh && certificates.any(|certificate| has_same_key(&certificate.bytes))
        });
        if !is_shared {
            return Ok(());
        }
        let reason = format!(
            "another mesh has a CA with this key, so the zones and roles of either could impersonate the services of \
             both: give each mesh its own intermediate CA, or accept that with the Mesh label {}: \"true\"",
            labels::SHARED_CA
        );
        Err(Rejection::invalid(field, reason))
    }
}

/// Enforces stepwise CA rotation. Proxies trust all listed CAs and get certificates from the
/// enabled one, so a new CA must be listed before it is enabled, and the old one must stay listed
/// until then.
fn check_rotation(mtls: &Mtls, previous: Option<&Mesh>) -> Result<(), Rejection> {
    let current = previous.and_then(Mesh::enabled_backend).map(|backend| &backend.name);
    let Some(current) = current else {
        if mtls.backends.len() > 1 {
            let reason = "cannot have more than 1 backends: a second CA can only be added for \
                 rotation, after mTLS is enabled";
            return Err(Rejection::invalid("mtls.backends", reason));
        }
        return Ok(());
    };
    let has_backend =
        |mtls: &Mtls, name: &String| mtls.backends.iter().any(|backend| backend.name == *name);
    let listed = previous.and_then(|previous| previous.mtls.as_ref());
    let was_listed = listed.is_some_and(|previous| has_backend(previous, &mtls.enabled_backend));
    let is_switching = !mtls.enabled_backend.is_empty() && mtls.enabled_backend != *current;
    if is_switching && !(was_listed && has_backend(mtls, current)) {
        let reason = format!(
            "Changing CA when mTLS is enabled is forbidden in one step, because proxies \
             trust only {current}: list both in mtls.backends first, then enable the new \
             one, then remove {current}"
        );
        return Err(Rejection::invalid("mtls.enabledBackend", reason));
    }
    Ok(())
}
