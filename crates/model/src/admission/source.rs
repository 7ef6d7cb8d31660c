//! The rule that a resource has one source: the REST API, a Kubernetes object, a connected proxy or mirroring.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::authorize::check_hash_tables;
use super::{Admission, AdmittedChange, Principal, Rejection, Role};
use crate::quota::Quotas;
use crate::spec::{Dataplane, DataplaneInsight};
use crate::transaction::Operation;
use crate::violation::{Violations, path};
use crate::{
    Author, Check, Document, Key, Kind, Labels, Resource, SYSTEM_NAMESPACES, Snapshot, labels,
    validate,
};

/// Followed by a cluster's UID, the name of the GlobalSecret with its service account public keys.
pub const CLUSTER_KEYS_PREFIX: &str = "kubernetes-keys-";

/// The name prefix of the Dataplanes that mirror Kuma's proxies. Reserving it keeps a proxy from
/// taking a mirror's name, before or after the mirror exists.
pub const MIRROR_PREFIX: &str = "mirror-of-kuma.";

/// Rejects a Dataplane that has the name or the label of a mirror.
pub(super) fn check_not_mirror(document: &Document) -> Result<(), Rejection> {
    let field = match document.kind {
        Kind::Dataplane if document.name.starts_with(MIRROR_PREFIX) => "name".to_owned(),
        _ if document.labels.contains_key(labels::MIRROR_OF) => {
            path::key("labels", labels::MIRROR_OF)
        }
        _ => return Ok(()),
    };
    Err(Rejection::invalid(&field, "is reserved for the mirrors of Kuma's proxies"))
}

/// Returns the UID and the stored keys of each Kubernetes cluster that a control plane has watched.
pub fn cluster_keys(snapshot: &Snapshot) -> impl Iterator<Item = (&str, &Arc<Resource>)> {
    let secrets = snapshot.of_kind(Kind::GlobalSecret);
    secrets.filter_map(|keys| Some((keys.key.name().strip_prefix(CLUSTER_KEYS_PREFIX)?, keys)))
}

/// Returns a proxy's labels, except for those in which the zone records its state.
fn own_labels(proxy: &Resource) -> impl Iterator<Item = (&String, &String)> {
    proxy.labels.iter().filter(|(name, _)| !name.starts_with("higuma.io/"))
}

fn as_dataplane(proxy: &Resource) -> Option<Dataplane> {
    if proxy.key.kind() == Kind::Dataplane { proxy.decode().ok() } else { None }
}

/// Returns the services of a Dataplane, or none for another kind of proxy.
fn services(proxy: &Resource) -> BTreeSet<String> {
    let Some(dataplane) = as_dataplane(proxy) else { return BTreeSet::new() };
    dataplane.services().map(str::to_owned).collect()
}

/// Returns whether a stored proxy differs only in what its agent reports: the application's addresses and health.
fn is_registered_as(wanted: &Resource, stored: &Resource) -> bool {
    if !own_labels(wanted).eq(own_labels(stored)) {
        return false;
    }
    let Some(mut dataplane) = as_dataplane(wanted) else { return wanted.spec == stored.spec };
    let Some(registered) = as_dataplane(stored) else { return false };

    let inbounds = dataplane.networking.inbound.iter_mut();
    for (inbound, known) in inbounds.zip(&registered.networking.inbound) {
        if inbound.service_address.is_empty() {
            inbound.service_address.clone_from(&known.service_address);
        }
        if inbound.health.is_none() {
            inbound.health = known.health;
        }
    }
    dataplane == registered
}

fn takes_over(labels: &Labels) -> bool {
    labels.get(labels::TAKE_OVER).is_some_and(|value| value == "true")
}

/// Returns the namespace of the application whose Kubernetes object defines a resource.
pub(crate) fn application_namespace(labels: &Labels) -> Option<&str> {
    let source = labels.get(labels::SOURCE_NAMESPACE)?.as_str();
    let is_scoped = labels.get(labels::NAMESPACE).is_some_and(|scope| scope == source);
    (is_scoped && !SYSTEM_NAMESPACES.contains(&source)).then_some(source)
}

/// Checks that an object with the labels `wanted` may replace a stored resource of the same name.
fn check_replacement(wanted: &Labels, stored: &Resource) -> Result<(), Rejection> {
    let source = labels::SOURCE_NAMESPACE;
    if stored.source_cluster().is_some() && stored.labels.get(source) == wanted.get(source) {
        return Ok(());
    }

    match application_namespace(wanted) {
        Some(namespace) if !stored.is_released_to(namespace) => {
            let detail = format!(
                "the name of {} belongs to a resource that namespace {namespace} may not replace; \
                 rename the object",
                stored.key
            );
            Err(Rejection::ReadOnly { detail })
        }
        // An application cannot block an administrator's object by taking its name first.
        None if application_namespace(&stored.labels).is_some() => Ok(()),
        // If both sources ask to take over, the one that was applied by hand last has it.
        _ if takes_over(wanted) && !takes_over(&stored.labels) => Ok(()),
        _ => Err(stored.source_conflict()),
    }
}

impl Resource {
    /// Returns whether an application in `namespace` could have defined this resource, and no object
    /// does.
    fn is_released_to(&self, namespace: &str) -> bool {
        let label = |key| self.labels.get(key).map(String::as_str);
        self.source_cluster().is_none()
            && label(labels::NAMESPACE) == Some(namespace)
            && label(labels::POLICY_ROLE) != Some("system")
    }

    /// Returns the UID of the Kubernetes cluster that the resource comes from.
    pub fn source_cluster(&self) -> Option<&str> {
        self.labels.get(labels::SOURCE_CLUSTER).map(String::as_str)
    }

    fn describe_source(&self) -> String {
        match (self.source_cluster(), self.labels.get(labels::SOURCE_NAMESPACE)) {
            (None, _) => "the REST API".to_owned(),
            (_, Some(namespace)) => format!("a Kubernetes object in namespace {namespace}"),
            (_, None) => "a Kubernetes object".to_owned(),
        }
    }

    fn source_conflict(&self) -> Rejection {
        let detail = format!(
            "{} is managed through {}: change it there, or take it over with the label {}: \"true\"",
            self.key,
            self.describe_source(),
            labels::TAKE_OVER
        );
        Rejection::ReadOnly { detail }
    }
}

impl Snapshot {
    /// Returns the stored resource of a proxy that has an open stream.
    pub(crate) fn connected_proxy(&self, key: &Key) -> Option<&Resource> {
        let stored = self.get(key)?;
        let is_connected = if key.kind() == Kind::Dataplane {
            let insight = Key::new(Kind::DataplaneInsight, key.mesh(), key.name());
            self.get(&insight)?.decode::<DataplaneInsight>().ok()?.is_online()
        } else {
            // Ingresses and egresses have no insights.
            key.kind().is_zone_proxy()
                && stored.labels.contains_key(labels::CREDENTIAL)
                && !stored.is_silent()
        };
        is_connected.then_some(stored)
    }
}

impl Role {
    /// Applies the rules for a user's document that need no state, and returns its warnings.
    ///
    /// # Errors
    /// Fails if admission on a control plane with this role would always reject the document.
    pub fn validate(
        &self,
        document: &Document,
        principal: Principal,
        quotas: &Quotas,
    ) -> Result<Vec<String>, Rejection> {
        self.check_writable(document.kind)?;
        let validation = validate::run(document, true);
        let mut violations: Violations = validation.violations;
        self.check(&document.key(), &document.labels, &mut violations);
        violations.into_result().map_err(Rejection::Invalid)?;

        principal.authorize(document.kind, &validation.spec)?;
        check_hash_tables(quotas, document.kind, &document.labels, &validation.spec)?;
        Ok(validation.warnings)
    }
}

impl Admission<'_> {
    /// Admits a document that comes from Kubernetes, and has the labels that name its source.
    /// `pending` is as for [`put_with`](Self::put_with).
    pub fn put_imported(
        &self,
        document: Document,
        pending: &[&Document],
    ) -> Result<AdmittedChange, Rejection> {
        let key = document.key();
        if key.kind().info().author != Author::ControlPlane {
            self.role.check_writable(key.kind())?;
        }
        if let Some(stored) = self.snapshot.get(&key) {
            check_replacement(&document.labels, stored)?;
        }
        let mut admitted = self.admit(document, None, pending)?;
        let check = self.unchanged_check(&key);
        admitted.transaction.iter_mut().for_each(|write| write.checks.push(check.clone()));
        Ok(admitted)
    }

    /// Admits a Dataplane whose name has the [`MIRROR_PREFIX`], and that has the mirror label.
    pub fn put_mirror(&self, document: Document) -> Result<AdmittedChange, Rejection> {
        self.admit_any(document, None, &[])
    }

    /// Applies the rule to a document from the REST API, and removes any source labels from it.
    /// Returns a check that no Kubernetes object has taken the name since the snapshot.
    pub(super) fn check_source(&self, document: &mut Document) -> Result<Option<Check>, Rejection> {
        document.labels.remove(labels::SOURCE_CLUSTER);
        document.labels.remove(labels::SOURCE_NAMESPACE);
        let key = document.key();
        if !takes_over(&document.labels) {
            self.check_not_imported(&key)?;
        }
        Ok(cluster_keys(self.snapshot).next().map(|_| self.unchanged_check(&key)))
    }

    /// Rejects a change that a connected proxy would undo at once. A Dataplane of other services is admitted,
    /// because it evicts a proxy whose credential does not cover those.
    pub(super) fn check_not_connected(
        &self,
        mut admitted: AdmittedChange,
    ) -> Result<AdmittedChange, Rejection> {
        let operation = admitted.transaction.as_ref().and_then(|write| write.operations.first());
        let Some(Operation::Put(draft)) = operation else { return Ok(admitted) };
        let Some(stored) = self.snapshot.connected_proxy(&draft.key) else { return Ok(admitted) };
        let wanted = draft.to_resource(self.role.owner());
        let key = &wanted.key;

        if is_registered_as(&wanted, stored) {
            admitted.transaction = None;
        } else if services(&wanted) == services(stored) {
            let detail = format!(
                "{key} is managed by its connected proxy: change that proxy's file or flags, and restart it"
            );
            return Err(Rejection::ReadOnly { detail });
        }
        Ok(admitted)
    }

    pub(super) fn check_not_imported(&self, key: &Key) -> Result<(), Rejection> {
        let stored = self.snapshot.get(key).filter(|stored| stored.owner == self.role.owner());
        match stored.filter(|stored| stored.source_cluster().is_some()) {
            Some(stored) => Err(stored.source_conflict()),
            None => Ok(()),
        }
    }
}
