//! The CAs of a mesh: which secrets they need, and that none changes while it is in use.

use std::fmt;

use sha2::{Digest as _, Sha256};

use super::secret::{bytes, is_kept_inside};
use super::{Admission, Rejection};
use crate::resource::{Audience, Labels, labels};
use crate::spec::{CaBackend, CaTerms, Mesh, Mtls};
use crate::transaction::{Check, Draft};
use crate::violation::path;
use crate::{Document, Key, Kind, ReservedSecret, Resource, SecretBytes, Spec, validate};

/// A CA's certificate and its key, which only the caller can make or judge: admission draws no random numbers. See
/// [`Admitted::provide_ca`](super::Admitted::provide_ca).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Need {
    pub mesh: String,
    pub backend: String,
    /// The place of the backend in the Mesh, for findings.
    pub field: String,
    pub made: Made,
}

/// Where a CA comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Made {
    /// It is drawn.
    Here(CaTerms),
    /// These Secrets hold it; each with what is in it.
    Provided { certificate: (String, SecretBytes), key: (String, SecretBytes) },
}

impl fmt::Display for Made {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Here(terms) => terms.fmt(f),
            Self::Provided { certificate, key } => of_secrets(&certificate.0, &key.0).fmt(f),
        }
    }
}

fn of_secrets(certificate: &str, key: &str) -> String {
    format!("Secrets {certificate} and {key}")
}

/// The secret that holds the certificate of a builtin CA, as PEM (Kuma's name).
pub fn ca_certificate_key(mesh: &str, backend: &str) -> Key {
    ReservedSecret::Ca.key(mesh, &format!("builtin-cert-{backend}"))
}

/// The secret that holds the private key of a builtin CA, as PEM (Kuma's name).
pub fn ca_private_key_key(mesh: &str, backend: &str) -> Key {
    ReservedSecret::Ca.key(mesh, &format!("builtin-key-{backend}"))
}

/// The secret that holds a zone's CA, as PEM: its certificate, which the mesh's CA signed, and its key.
pub fn zone_ca_key(mesh: &str, backend: &str, zone: &str) -> Key {
    ReservedSecret::Ca.key(mesh, &format!("zone.{backend}.{zone}"))
}

/// How the names of all zones' CAs below one CA begin; the rest is the zone.
pub fn zone_ca_prefix(mesh: &str, backend: &str) -> String {
    zone_ca_key(mesh, backend, "").name().to_owned()
}

/// The secret that holds what is revoked, as PEM: the list of the mesh's CA, and those of all zones' CAs.
pub fn ca_revocations_key(mesh: &str, backend: &str) -> Key {
    ReservedSecret::Ca.key(mesh, &format!("revocations-{backend}"))
}

/// The secret with CAs that the next zones get.
pub fn ca_spares_key(mesh: &str, backend: &str) -> Key {
    ReservedSecret::Ca.key(mesh, &format!("spare-{backend}"))
}

/// A secret of a mesh's CA, to be written.
pub fn ca_secret(key: Key, audience: Audience, bytes: &[u8]) -> Draft {
    Draft {
        labels: Labels::from([(labels::MESH.to_owned(), key.mesh().to_owned())]),
        key,
        audience,
        spec: Spec::Secret(SecretBytes::plain(bytes)),
        status: None,
    }
}

/// A label of a CA's certificate: what it was made of, where that is not the default.
const TERMS: &str = "higuma.io/ca";

/// The key stays where it is made: zones get CAs of their own, which it signs.
pub(super) fn secrets(need: &Need, cert: &[u8], key: &[u8]) -> [Draft; 2] {
    let Need { mesh, backend, made, .. } = need;
    let mut certificate = ca_secret(ca_certificate_key(mesh, backend), Audience::AllZones, cert);
    if *made != Made::Here(CaTerms::default()) {
        certificate.labels.insert(TERMS.to_owned(), made.to_string());
    }
    let mut drafts =
        [certificate, ca_secret(ca_private_key_key(mesh, backend), Audience::None, key)];
    if let Made::Provided { certificate, key } = made {
        for (draft, (_, source)) in drafts.iter_mut().zip([certificate, key]) {
            if draft.spec != Spec::Secret(source.clone()) {
                draft.labels.insert(SOURCE.to_owned(), fingerprint(&source.bytes));
            }
        }
    }
    drafts
}

/// A label of a provided CA's certificate or key that was converted: the fingerprint of the user's Secret.
const SOURCE: &str = "higuma.io/converted-from";

/// Short enough for a label value.
fn fingerprint(bytes: &[u8]) -> String {
    hex::encode(&Sha256::digest(bytes)[..24])
}

/// Whether the stored certificate or key of a CA was copied or converted from `source`.
pub(super) fn is_made_from(stored: &Resource, source: &[u8]) -> bool {
    matches!(&stored.spec, Spec::Secret(secret) if *secret.bytes == *source)
        || stored.labels.get(SOURCE) == Some(&fingerprint(source))
}

/// What a mesh's CA rests on and asks for.
#[derive(Default)]
pub(super) struct Certification {
    pub(super) checks: Vec<Check>,
    pub(super) needs: Vec<Need>,
}

impl Admission<'_> {
    pub(super) fn certify(
        &self,
        name: &str,
        mesh: &Mesh,
        stored: Option<&Resource>,
        pending: &[&Document],
    ) -> Result<Certification, Rejection> {
        let mut certification = Certification::default();
        let Some(mtls) = &mesh.mtls else { return Ok(certification) };
        let before = stored.map(|stored| stored.decode::<Mesh>()).transpose();
        let before = before.map_err(|error| Rejection::invalid("", error.to_string()))?;
        follows(mtls, before.as_ref())?;
        if !mtls.enabled_backend.is_empty() {
            certification.checks.push(self.as_seen(&Key::mesh_resource(name)));
        }
        for (index, backend) in mtls.backends.iter().enumerate() {
            let field = path::index("mtls.backends", index);
            let keys =
                [ca_certificate_key(name, &backend.name), ca_private_key_key(name, &backend.name)];
            if keys.iter().all(|key| self.snapshot.get(key).is_some()) {
                let default = CaTerms::default().to_string();
                let made = self.snapshot.get(&keys[0]).and_then(|made| made.labels.get(TERMS));
                let (made, asked) = (made.unwrap_or(&default), asked(backend));
                if *made != asked {
                    let reason = format!(
                        "asks for a CA of {asked}, and {} has one of {made} already: to change over to another, add a \
                         backend of another name",
                        backend.name
                    );
                    return Err(Rejection::invalid(&path::field(&field, "conf"), reason));
                }
                self.is_as_made(name, backend, &keys, &field)?;
                certification.checks.extend(keys.map(Check::Exists));
            } else {
                // Two admissions at once must not make two CAs.
                certification.checks.extend(keys.iter().map(|key| self.as_seen(key)));
                let made = match backend.provided() {
                    // Else it is refused as a document.
                    None => Made::Here(backend.ca_terms().unwrap_or_default()),
                    Some((certificate, key)) => {
                        let sources = [("cert", certificate), ("key", key)];
                        let [certificate, key] = sources.map(|(part, secret)| {
                            let key = Key::new(Kind::Secret, name, secret);
                            certification.checks.push(self.as_seen(&key));
                            let field = path::field(&field, &format!("conf.{part}.secret"));
                            self.ca_source(&key, pending, &field)
                                .map(|found| (secret.to_owned(), found))
                        });
                        Made::Provided { certificate: certificate?, key: key? }
                    }
                };
                let (mesh, backend) = (name.to_owned(), backend.name.clone());
                certification.needs.push(Need { mesh, backend, field, made });
            }
        }
        Ok(certification)
    }
}

impl Admission<'_> {
    /// The content that a provided CA's Secret has once the `pending` documents are written.
    fn ca_source(
        &self,
        key: &Key,
        pending: &[&Document],
        field: &str,
    ) -> Result<SecretBytes, Rejection> {
        let (mesh, name) = (key.mesh(), key.name());
        if is_kept_inside(key) {
            let reason = format!(
                "the name {name} is reserved for the control plane: rename the Secret, or use `higuma import` for an \
                 export of Kuma"
            );
            return Err(Rejection::invalid(field, reason));
        }
        let written = pending.iter().find(|document| document.key() == *key);
        if let Some(Spec::Secret(secret)) = written.map(|one| validate::examine(one, false).spec) {
            return Ok(secret);
        }
        bytes(self.snapshot, key).map(|found| SecretBytes::plain(found)).ok_or_else(|| {
            let reason = format!(
                "there is no Secret {name} in mesh {mesh}: apply it together with the Mesh"
            );
            Rejection::invalid(field, reason)
        })
    }

    /// Refuses another content in the Secrets of a provided CA than it was made of. Secrets that are gone since say
    /// nothing.
    fn is_as_made(
        &self,
        mesh: &str,
        backend: &CaBackend,
        made: &[Key; 2],
        field: &str,
    ) -> Result<(), Rejection> {
        let Some((certificate, key)) = backend.provided() else { return Ok(()) };
        for ((part, secret), made) in [("cert", certificate), ("key", key)].into_iter().zip(made) {
            let now = bytes(self.snapshot, &Key::new(Kind::Secret, mesh, secret));
            if now.zip(self.snapshot.get(made)).is_some_and(|(now, made)| !is_made_from(made, now))
            {
                let reason = format!(
                    "Secret {secret} has changed since the CA {} was made of it: give the backend another name, and the \
                     new CA is taken",
                    backend.name
                );
                return Err(Rejection::invalid(
                    &path::field(field, &format!("conf.{part}")),
                    reason,
                ));
            }
        }
        Ok(())
    }
}

/// What a backend's CA is to be made of.
fn asked(backend: &CaBackend) -> String {
    match backend.provided() {
        Some((certificate, key)) => of_secrets(certificate, key),
        None => backend.ca_terms().unwrap_or_default().to_string(),
    }
}

/// Whether a mesh comes to its CAs step by step: proxies trust those that are listed, and have certificates of the one
/// that is enabled. So the next one is listed before it is enabled, and the one before stays until then.
fn follows(mtls: &Mtls, before: Option<&Mesh>) -> Result<(), Rejection> {
    let in_force = before.and_then(Mesh::enabled_backend).map(|backend| &backend.name);
    let Some(in_force) = in_force else {
        if mtls.backends.len() > 1 {
            let reason = "cannot have more than 1 backends: a second CA is added to a mesh that has mTLS, to change \
                          over to it";
            return Err(Rejection::invalid("mtls.backends", reason));
        }
        return Ok(());
    };
    let lists = |mtls: &Mtls, name: &String| mtls.backends.iter().any(|one| one.name == *name);
    let listed = before.and_then(|before| before.mtls.as_ref());
    let was_listed = listed.is_some_and(|before| lists(before, &mtls.enabled_backend));
    let changes = !mtls.enabled_backend.is_empty() && mtls.enabled_backend != *in_force;
    if changes && !(was_listed && lists(mtls, in_force)) {
        let reason = format!(
            "Changing CA when mTLS is enabled is forbidden in one step, since proxies trust {in_force} alone: list \
             both in mtls.backends first, then enable the new one, then leave {in_force} out"
        );
        return Err(Rejection::invalid("mtls.enabledBackend", reason));
    }
    Ok(())
}
