//! Creating and changing resources.

use std::net::IpAddr;
use std::sync::Arc;

use serde::Serialize;

use super::{Admission, Admitted, MAX_OFFERED_BYTES, MAX_RESOURCE_BYTES, Precondition, Rejection};
use crate::address::{announced, unannounceable};
use crate::document::Document;
use crate::kind::Scope;
use crate::resource::{Audience, Labels, labels};
use crate::schema::canonical_spec;
use crate::spec::{Dataplane, Mesh, ZoneIngress};
use crate::transaction::{Check, Draft, Operation};
use crate::violation::{Violations, path};
use crate::{Key, Kind, KindSpec, Loopback, Resource, Spec, validate};

/// Labels that never change once a resource exists.
const FIXED_LABELS: [&str; 3] = [labels::ORIGIN, labels::ZONE, labels::DISPLAY_NAME];

impl Admission<'_> {
    /// Whether a document may be written here, and the transaction that writes it.
    pub fn put(
        &self,
        document: Document,
        precondition: Option<Precondition>,
    ) -> Result<Admitted, Rejection> {
        self.put_with(document, precondition, &[])
    }

    /// As [`put`](Self::put), in a transaction that also writes the `pending` documents. A Mesh may take its provided
    /// CA from Secrets among them, so a new mesh never exists without mTLS.
    pub fn put_with(
        &self,
        document: Document,
        precondition: Option<Precondition>,
        pending: &[&Document],
    ) -> Result<Admitted, Rejection> {
        self.role.takes(document.kind)?;
        let key = document.key();
        let mut checks = self.mesh_exists(&key)?;
        let stored = self.snapshot.get(&key);
        let examined = validate::examine(&document, self.strict);
        let mut violations = examined.violations;
        self.role.check(&key, &document.labels, &mut violations);
        self.check_addresses(key.kind(), &examined.spec, &mut violations);
        violations.into_result().map_err(Rejection::Invalid)?;
        self.own(&key)?;
        if let (Kind::Secret, Spec::Secret(new)) = (key.kind(), &examined.spec) {
            self.check_secret(&key, new)?;
        }

        check_size(&key, &document.labels, &examined.spec)?;
        let (spec, rests_on_stored) = self.stamp(&key, examined.spec, stored)?;
        if key.kind() == Kind::Dataplane {
            self.may_join(&key, &decode(&key, &spec)?)?;
        }
        let mut draft = self.role.draft_with(key.clone(), &document.labels, spec);
        if key.kind() == Kind::Secret {
            // What zones need of one, such as a CA's certificate, they get by itself.
            draft.audience = Audience::None;
        }
        let fixed = check_fixed_labels(&draft.labels, stored)?;
        if rests_on_stored || fixed {
            checks.push(self.as_seen(&key));
        }
        self.meets(&key, precondition)?;

        let mut needs = Vec::new();
        if key.kind() == Kind::Mesh {
            let mesh: Mesh = decode(&key, &draft.spec)?;
            if mesh.enabled_backend().is_none() && !self.disable_mtls {
                keeps_mtls(stored)?;
                checks.push(self.as_seen(&key));
            }
            let certification =
                self.certify(key.name(), &mesh, stored.map(Arc::as_ref), pending)?;
            checks.extend(certification.checks);
            needs = certification.needs;
        }
        let created = stored.is_none();
        let identical = stored.is_some_and(|stored| is_identical(&draft, stored));
        let decided = !matches!(
            precondition,
            Some(Precondition::Version(wanted)) if wanted > self.snapshot.version()
        );
        let warnings = examined.warnings;
        if identical && decided && needs.is_empty() {
            return Ok(Admitted { transaction: None, created, warnings, needs });
        }
        let mut transaction = self.transaction(precondition.map(|p| (&key, p)));
        dedup(&mut checks);
        transaction.checks = checks;
        transaction.operations.push(Operation::Put(draft));
        Ok(Admitted { transaction: Some(transaction), created, warnings, needs })
    }

    /// As [`put`](Self::put), for a proxy that comes with its stream: the zone's control plane
    /// itself writes its Dataplane or ZoneIngress.
    pub fn register(&self, document: Document) -> Result<Admitted, Rejection> {
        if !matches!(document.kind, Kind::Dataplane | Kind::ZoneIngress) {
            let detail =
                format!("a proxy comes with a Dataplane or ZoneIngress, not a {}", document.kind);
            return Err(Rejection::NotHere { detail });
        }
        self.put(document, None)
    }

    /// Refuses what would lead others to a host of their own choice.
    fn check_addresses(&self, kind: Kind, spec: &Spec, violations: &mut Violations) {
        // What is refused everywhere was found already.
        let local = |ip: &IpAddr| unannounceable(*ip, Loopback::Allowed).is_none();
        for (field, ip) in announced(kind, spec).into_iter().filter(|(_, ip)| local(ip)) {
            if let Some(why) = unannounceable(ip, self.loopback) {
                violations.add(field, format!("{ip} {why}"));
            }
        }
    }

    /// Refuses a proxy that the constraints of its mesh keep out.
    fn may_join(&self, key: &Key, dataplane: &Dataplane) -> Result<(), Rejection> {
        let mesh = self.snapshot.get(&Key::mesh_resource(key.mesh()));
        let mesh = mesh.and_then(|mesh| mesh.decode::<Mesh>().ok());
        let Some(constraints) = mesh.and_then(|mesh| mesh.constraints) else { return Ok(()) };
        match constraints.refuse(dataplane) {
            Some((field, reason)) => Err(Rejection::invalid(&field, reason)),
            None => Ok(()),
        }
    }

    fn mesh_exists(&self, key: &Key) -> Result<Vec<Check>, Rejection> {
        if key.kind().scope() == Scope::Global {
            return Ok(Vec::new());
        }
        let mesh = Key::mesh_resource(key.mesh());
        match self.snapshot.get(&mesh) {
            Some(_) => Ok(vec![Check::Exists(mesh)]),
            None => Err(Rejection::MeshNotFound(key.mesh().to_owned())),
        }
    }

    /// The spec with what this control plane writes into it, and whether that rests on what is stored.
    fn stamp(
        &self,
        key: &Key,
        spec: Spec,
        stored: Option<&Arc<Resource>>,
    ) -> Result<(Spec, bool), Rejection> {
        match key.kind() {
            Kind::Dataplane => {
                let mut dataplane: Dataplane = decode(key, &spec)?;
                self.role.stamp(&mut dataplane);
                Ok((encode(&dataplane)?, false))
            }
            Kind::ZoneIngress => {
                let mut ingress: ZoneIngress = decode(key, &spec)?;
                let stored = stored.and_then(|stored| stored.decode().ok());
                self.role.stamp_ingress(&mut ingress, stored);
                Ok((encode(&ingress)?, true))
            }
            _ => Ok((spec, false)),
        }
    }
}

/// Refuses to turn encryption off for who has not said that it is meant: a document that was written
/// before the mesh had mTLS, or one that a tool shortened, looks just like it.
fn keeps_mtls(stored: Option<&Arc<Resource>>) -> Result<(), Rejection> {
    let stored = stored.and_then(|stored| stored.decode::<Mesh>().ok());
    if stored.is_none_or(|stored| stored.enabled_backend().is_none()) {
        return Ok(());
    }
    let reason = "this would turn off the mesh's mTLS: its traffic would be neither encrypted nor \
                  bound by permissions. If that is meant, say so with --disable-mtls (REST: \
                  ?disable-mtls=true)";
    Err(Rejection::invalid("mtls", reason))
}

fn decode<T: KindSpec>(key: &Key, spec: &Spec) -> Result<T, Rejection> {
    let unreadable = |why: String| Rejection::invalid("", format!("unreadable {key}: {why}"));
    match spec {
        Spec::Json(json) => serde_json::from_str(json).map_err(|e| unreadable(e.to_string())),
        Spec::Secret(_) => Err(unreadable("it is secret".to_owned())),
    }
}

fn encode<T: KindSpec + Serialize>(spec: &T) -> Result<Spec, Rejection> {
    canonical_spec(spec).map_err(Rejection::Invalid)
}

/// Bounds what the caller sends. What the control plane adds is not the caller's: the zone in the tags of at
/// most 128 inbounds, some labels, and what an ingress offers, for which room is kept.
fn check_size(key: &Key, labels: &Labels, spec: &Spec) -> Result<(), Rejection> {
    let labels: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    let spec = match spec {
        Spec::Json(json) => json.len(),
        Spec::Secret(secret) => secret.bytes.len(),
    };
    let size = key.mesh().len() + key.name().len() + labels + spec;
    let most = match key.kind() {
        Kind::ZoneIngress => MAX_RESOURCE_BYTES - MAX_OFFERED_BYTES,
        _ => MAX_RESOURCE_BYTES,
    };
    if size > most {
        let reason = format!("the resource has {size} bytes; at most {most} are taken");
        return Err(Rejection::invalid("", reason));
    }
    Ok(())
}

/// Refuses a change of what names a resource elsewhere; whether the decision rests on what is
/// stored.
fn check_fixed_labels(
    computed: &Labels,
    stored: Option<&Arc<Resource>>,
) -> Result<bool, Rejection> {
    let mut violations = Violations::default();
    for label in FIXED_LABELS {
        let before = stored.map(|stored| stored.labels.get(label));
        if before.is_some_and(|before| before != computed.get(label)) {
            violations.add(path::key("labels", label), "cannot be changed");
        }
    }
    violations.into_result().map_err(Rejection::Invalid)?;
    let named = |labels: &Labels| labels.contains_key(labels::DISPLAY_NAME);
    Ok(named(computed) || stored.is_some_and(|stored| named(&stored.labels)))
}

fn is_identical(draft: &Draft, stored: &Resource) -> bool {
    draft.spec == stored.spec
        && draft.labels == stored.labels
        && draft.audience == stored.audience
        && draft.status == stored.status
}

pub(super) fn dedup(checks: &mut Vec<Check>) {
    let mut seen: Vec<Check> = Vec::with_capacity(checks.len());
    for check in checks.drain(..) {
        if !seen.contains(&check) {
            seen.push(check);
        }
    }
    *checks = seen;
}
