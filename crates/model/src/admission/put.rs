//! Admission of creates and updates.

use std::net::IpAddr;
use std::sync::Arc;

use higuma_policy::services::MeshService;
use serde::Serialize;

use super::{
    Admission, AdmittedChange, MAX_AVAILABLE_SERVICES_BYTES, MAX_RESOURCE_BYTES, Precondition,
    Principal, Rejection,
};
use crate::address::{advertise_error, advertised_addresses};
use crate::document::Document;
use crate::external::secret_audience;
use crate::kind::Scope;
use crate::resource::{Labels, labels};
use crate::schema::canonical_spec;
use crate::spec::{Dataplane, Inbound, Mesh, ZoneEgress, ZoneIngress};
use crate::transaction::{Check, Draft, Operation};
use crate::violation::{Violations, path};
use crate::{Key, Kind, KindSpec, Loopback, Resource, SniParts, Spec, sni, validate};

/// Labels that never change once a resource exists.
const IMMUTABLE_LABELS: [&str; 3] = [labels::ORIGIN, labels::ZONE, labels::DISPLAY_NAME];

impl Admission<'_> {
    /// Admits the creation or update of a resource.
    pub fn put(
        &self,
        document: Document,
        precondition: Option<Precondition>,
    ) -> Result<AdmittedChange, Rejection> {
        self.put_with(document, precondition, &[])
    }

    /// Admits a write in a transaction that also writes the `pending` documents. A Mesh may take
    /// its provided CA from pending Secrets, so a new mesh never exists without mTLS.
    pub fn put_with(
        &self,
        mut document: Document,
        precondition: Option<Precondition>,
        pending: &[&Document],
    ) -> Result<AdmittedChange, Rejection> {
        self.role.check_writable(document.kind)?;
        let mut checks = Vec::from_iter(self.check_source(&mut document)?);
        if document.kind.is_proxy() {
            self.set_starting_label(&mut document);
            checks.push(self.unchanged_check(&document.key()));
        }

        let mut admitted = self.admit(document, precondition, pending)?;
        if let Some(transaction) = &mut admitted.transaction {
            transaction.checks.extend(checks);
            dedup(&mut transaction.checks);
        }
        self.check_not_connected(admitted)
    }

    /// Keeps traffic away from a proxy that an operator writes, until it connects and listens.
    fn set_starting_label(&self, document: &mut Document) {
        if document.labels.get(labels::STARTING).is_some_and(|value| value == "false") {
            return;
        }

        let stored = self.snapshot.get(&document.key());
        if stored.is_some_and(|stored| !stored.is_starting() && keeps_endpoint(document, stored)) {
            document.labels.remove(labels::STARTING);
        } else {
            document.labels.insert(labels::STARTING.to_owned(), "true".to_owned());
        }
    }

    /// Admits a write whose author may write its kind.
    pub(super) fn admit(
        &self,
        document: Document,
        precondition: Option<Precondition>,
        pending: &[&Document],
    ) -> Result<AdmittedChange, Rejection> {
        super::source::check_not_mirror(&document)?;
        self.admit_any(document, precondition, pending)
    }

    pub(super) fn admit_any(
        &self,
        document: Document,
        precondition: Option<Precondition>,
        pending: &[&Document],
    ) -> Result<AdmittedChange, Rejection> {
        let key = document.key();
        let mut checks = self.require_mesh(&key)?;
        let stored = self.snapshot.get(&key);
        self.check_owner(&key)?;
        let validation = validate::run(&document, self.strict);
        let mut violations = validation.violations;
        self.role.check(&key, &document.labels, &mut violations);
        self.check_addresses(key.kind(), &validation.spec, &mut violations);
        violations.into_result().map_err(Rejection::Invalid)?;
        if let (Kind::Secret, Spec::Secret(new)) = (key.kind(), &validation.spec) {
            self.check_secret(&key, new)?;
        }

        check_size(&key, &document.labels, &validation.spec)?;
        let (spec, spec_uses_stored) = self.set_computed_fields(&key, validation.spec, stored)?;
        if key.kind() == Kind::Dataplane {
            self.check_constraints(&key, &decode(&key, &spec)?)?;
        }
        let mut draft = self.role.draft_with(key.clone(), &document.labels, spec);
        if key.kind() == Kind::Secret {
            draft.audience = secret_audience(self.snapshot, &key);
            // Answering "unchanged" would confirm a guess to a user who cannot read the Secret.
            if self.principal != Principal::Administrator {
                let revision = format!("{:016x}", self.id.random);
                draft.labels.insert(labels::REVISION.to_owned(), revision);
            }
        }
        self.check_policy(&draft)?;
        if stored.is_none() {
            self.check_sni_is_free(&key)?;
        }
        let labels_use_stored = check_immutable_labels(&draft.labels, stored)?;
        if spec_uses_stored || labels_use_stored {
            checks.push(self.unchanged_check(&key));
        }
        self.check_precondition(&key, precondition)?;

        // What is already stored stays valid, even if it predates the rules or a change of the roles.
        let identical = stored.is_some_and(|stored| is_identical(&draft, stored));
        if !identical {
            self.authorize(&draft.to_resource(self.role.owner()))?;
        }

        let (mut ca_requests, mut obsolete) = (Vec::new(), Vec::new());
        if matches!(key.kind(), Kind::Mesh | Kind::MeshIdentity) {
            checks.extend(self.check_mtls_remains(&key, Some(&draft.spec))?);
            let requirements = match key.kind() {
                Kind::Mesh => self.check_cas(
                    key.name(),
                    &decode(&key, &draft.spec)?,
                    stored.map(Arc::as_ref),
                    pending,
                ),
                _ => self.check_identity_ca(&key, &decode(&key, &draft.spec)?, pending),
            }?;
            checks.extend(requirements.checks);
            (ca_requests, obsolete) = (requirements.requests, requirements.obsolete);
        }
        let created = stored.is_none();
        let precondition_checked = !matches!(
            precondition,
            Some(Precondition::Version(expected)) if expected > self.snapshot.version()
        );
        let warnings = validation.warnings;
        if identical && precondition_checked && ca_requests.is_empty() {
            return Ok(AdmittedChange { transaction: None, created, warnings, ca_requests });
        }
        let mut transaction = self.transaction(precondition.map(|p| (&key, p)));
        dedup(&mut checks);
        transaction.checks = checks;
        transaction.operations.push(Operation::Put(draft));
        transaction.operations.extend(obsolete.into_iter().map(Operation::Delete));
        Ok(AdmittedChange { transaction: Some(transaction), created, warnings, ca_requests })
    }

    /// Admits the resource that a connecting proxy sends. The zone control plane
    /// writes it on the proxy's behalf.
    pub fn register(&self, document: Document) -> Result<AdmittedChange, Rejection> {
        if !document.kind.is_proxy() {
            let detail = format!(
                "a proxy must register a Dataplane, ZoneIngress or ZoneEgress, not a {}",
                document.kind
            );
            return Err(Rejection::ReadOnly { detail });
        }
        self.role.check_writable(document.kind)?;
        self.admit(document, None, &[])
    }

    /// Rejects a new service that would take the calls to an existing one at the ingresses and egresses.
    fn check_sni_is_free(&self, key: &Key) -> Result<(), Rejection> {
        let has_sni = matches!(
            key.kind(),
            Kind::MeshService | Kind::MeshMultiZoneService | Kind::MeshExternalService
        );
        if !has_sni || key.name().len() <= sni::MAX_PART_BYTES {
            return Ok(());
        }

        let wanted = SniParts::new(key.mesh(), key.name());
        let owner = self.role.owner();
        for other in self.snapshot.in_mesh(key.kind(), key.mesh()) {
            if other.owner == owner && SniParts::new(key.mesh(), other.key.name()) == wanted {
                let reason = format!("has the same SNI as {}; choose another name", other.key);
                return Err(Rejection::invalid("name", reason));
            }
        }
        Ok(())
    }

    /// Rejects loopback addresses unless this control plane allows them.
    fn check_addresses(&self, kind: Kind, spec: &Spec, violations: &mut Violations) {
        // Validation has already reported addresses that are never allowed.
        let passed_validation = |ip: &IpAddr| advertise_error(*ip, Loopback::Allowed).is_none();
        for (field, ip) in
            advertised_addresses(kind, spec).into_iter().filter(|(_, ip)| passed_validation(ip))
        {
            if let Some(reason) = advertise_error(ip, self.loopback) {
                violations.add(field, format!("{ip} {reason}"));
            }
        }
    }

    /// Rejects a proxy that violates its mesh's constraints.
    fn check_constraints(&self, key: &Key, dataplane: &Dataplane) -> Result<(), Rejection> {
        let mesh = self.snapshot.get(&Key::mesh_resource(key.mesh()));
        let mesh = mesh.and_then(|mesh| mesh.decode::<Mesh>().ok());
        let Some(constraints) = mesh.and_then(|mesh| mesh.constraints) else { return Ok(()) };
        match constraints.violation(dataplane) {
            Some((field, reason)) => Err(Rejection::invalid(&field, reason)),
            None => Ok(()),
        }
    }

    fn require_mesh(&self, key: &Key) -> Result<Vec<Check>, Rejection> {
        if key.kind().scope() == Scope::Global {
            return Ok(Vec::new());
        }
        let mesh = Key::mesh_resource(key.mesh());
        match self.snapshot.get(&mesh) {
            Some(_) => Ok(vec![Check::Exists(mesh)]),
            None => Err(Rejection::MeshNotFound(key.mesh().to_owned())),
        }
    }

    /// Returns the spec with computed fields set, and whether they depend on the stored resource.
    fn set_computed_fields(
        &self,
        key: &Key,
        spec: Spec,
        stored: Option<&Arc<Resource>>,
    ) -> Result<(Spec, bool), Rejection> {
        match key.kind() {
            Kind::Dataplane => {
                let mut dataplane: Dataplane = decode(key, &spec)?;
                self.role.set_zone_tag(&mut dataplane);
                Ok((encode(&dataplane)?, false))
            }
            Kind::ZoneIngress => {
                let mut ingress: ZoneIngress = decode(key, &spec)?;
                let stored = stored.and_then(|stored| stored.decode().ok());
                self.role.set_ingress_fields(&mut ingress, stored);
                Ok((encode(&ingress)?, true))
            }
            Kind::ZoneEgress => {
                let zone = self.role.zone().map(ToString::to_string).unwrap_or_default();
                Ok((encode(&ZoneEgress { zone, ..decode(key, &spec)? })?, false))
            }
            Kind::MeshService => {
                let stored = stored.and_then(|stored| stored.decode().ok());
                let MeshService { identities, state, .. } = stored.unwrap_or_default();
                Ok((encode(&MeshService { identities, state, ..decode(key, &spec)? })?, true))
            }
            _ => Ok((spec, false)),
        }
    }
}

/// Returns whether a proxy's new document has an endpoint in common with the stored one, which may be serving calls.
fn keeps_endpoint(document: &Document, stored: &Resource) -> bool {
    if document.kind.is_zone_proxy() {
        return true;
    }

    let Ok(before) = stored.decode::<Dataplane>() else { return false };
    let spec = validate::run(document, false).spec;
    let Ok(after) = decode::<Dataplane>(&stored.key, &spec) else { return false };
    let is_kept = |old: &Inbound| {
        let mut inbounds = after.networking.inbound.iter();
        inbounds.any(|new| new.port == old.port && new.service() == old.service())
    };
    before.networking.address == after.networking.address
        && before.networking.inbound.iter().any(is_kept)
}

fn decode<T: KindSpec>(key: &Key, spec: &Spec) -> Result<T, Rejection> {
    let decode_error =
        |reason: String| Rejection::invalid("", format!("failed to decode {key}: {reason}"));
    match spec {
        Spec::Json(json) => serde_json::from_str(json).map_err(|e| decode_error(e.to_string())),
        Spec::Secret(_) => Err(decode_error("expected JSON, found a secret".to_owned())),
    }
}

fn encode<T: KindSpec + Serialize>(spec: &T) -> Result<Spec, Rejection> {
    canonical_spec(spec).map_err(Rejection::Invalid)
}

/// Limits the size of the caller's input. Computed data is not counted: the zone tag on at most 128
/// inbounds, a few labels, and `availableServices`, which has its own budget.
fn check_size(key: &Key, labels: &Labels, spec: &Spec) -> Result<(), Rejection> {
    let labels: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    let spec = match spec {
        Spec::Json(json) => json.len(),
        Spec::Secret(secret) => secret.bytes.len(),
    };
    let size = key.mesh().len() + key.name().len() + labels + spec;
    let limit = match key.kind() {
        Kind::ZoneIngress => MAX_RESOURCE_BYTES - MAX_AVAILABLE_SERVICES_BYTES,
        _ => MAX_RESOURCE_BYTES,
    };
    if size > limit {
        let reason = format!("the resource has {size} bytes; at most {limit} are allowed");
        return Err(Rejection::invalid("", reason));
    }
    Ok(())
}

/// Rejects changes to the labels that identify a synced copy. Returns whether the result depends on
/// the stored resource.
fn check_immutable_labels(
    computed: &Labels,
    stored: Option<&Arc<Resource>>,
) -> Result<bool, Rejection> {
    let mut violations = Violations::default();
    // Only the Kubernetes format gives a namespaced policy a display name, and a zone recovers its
    // policies from the global without one.
    let has_scope =
        |all: &Labels| all.contains_key(labels::NAMESPACE) || all.contains_key(labels::ZONE);
    let is_scoped = stored.is_some_and(|stored| {
        stored.key.kind().info().has_envelope()
            && (has_scope(computed) || has_scope(&stored.labels))
    });
    let is_exempt = |label: &&str| is_scoped && *label == labels::DISPLAY_NAME;
    for label in IMMUTABLE_LABELS.into_iter().filter(|label| !is_exempt(label)) {
        let before = stored.map(|stored| stored.labels.get(label));
        if before.is_some_and(|before| before != computed.get(label)) {
            violations.add(path::key("labels", label), "cannot be changed");
        }
    }
    violations.into_result().map_err(Rejection::Invalid)?;
    let has_display_name = |labels: &Labels| labels.contains_key(labels::DISPLAY_NAME);
    Ok(has_display_name(computed) || stored.is_some_and(|stored| has_display_name(&stored.labels)))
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
