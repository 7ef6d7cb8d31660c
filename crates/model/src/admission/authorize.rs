//! The one place that decides whether the author of a document may use what it names (ADR 0112).

use std::cell::LazyCell;

use higuma_policy::capability::Requirement;
use higuma_policy::identity::{ANY_ZONE, MeshTrust};
use higuma_policy::kinds::hash_tables;
use higuma_policy::{Capabilities, Capability, PolicyRole};

use super::{Admission, Rejection};
use crate::external::{CaSecrets, ca_key_users};
use crate::quota::{Metric, QuotaScope, Quotas, quota_remedy, tenant_namespace};
use crate::violation::{Violation, Violations, excerpt, path};
use crate::{Document, Key, Kind, Labels, Resource, Spec, labels, policy_scope};

/// The author of a change. It comes from a credential, never from the document.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Principal {
    /// An administrator, a system namespace, or the control plane itself.
    Administrator,
    /// A user, with the capabilities that the roles grant for the resource.
    User(Capabilities),
    /// An application's Kubernetes namespace, with the capabilities that all such namespaces have.
    Namespace(Capabilities),
    /// A proxy that registers itself. Its credential has been checked against its document.
    Proxy,
    /// A zone that syncs to the global control plane. It authorizes its own users.
    Zone,
}

impl Principal {
    /// Returns the author of a document that comes from Kubernetes.
    pub fn of_imported(document: &Document, namespace_capabilities: Capabilities) -> Self {
        match document.tenant_namespace() {
            Some(_) => Self::Namespace(namespace_capabilities),
            None => Self::Administrator,
        }
    }

    /// Returns how to grant a capability, or `None` if the principal holds it.
    fn missing(self, capability: Capability) -> Option<&'static str> {
        match self {
            Self::User(held) if !held.contains(capability) => {
                Some("an administrator can add it to the capabilities of your role")
            }
            Self::Namespace(held) if !held.contains(capability) => Some(
                "an administrator can grant it to namespaces with the chart value \
                 controlPlane.namespaceCapabilities",
            ),
            _ => None,
        }
    }

    /// Checks that the principal holds every capability that a canonical spec needs.
    pub(super) fn authorize(self, kind: Kind, spec: &Spec) -> Result<(), Rejection> {
        if !matches!(self, Self::User(_) | Self::Namespace(_)) {
            return Ok(());
        }

        let mut violations = Violations::default();
        for Requirement { field, capability, .. } in kind.requirements(spec) {
            if let Some(remedy) = self.missing(capability) {
                let effect = capability.effect();
                let reason = format!("{effect}, which needs the capability {capability}: {remedy}");
                violations.add(field, reason);
            }
        }
        violations.into_result().map_err(Rejection::Forbidden)
    }
}

impl Document {
    /// Returns the application's namespace, for a document that comes from Kubernetes.
    pub fn tenant_namespace(&self) -> Option<String> {
        tenant_namespace(&self.key(), &self.labels).map(str::to_owned)
    }
}

/// Rejects a producer policy with a hash table that no client could be given.
pub(super) fn check_hash_tables(
    quotas: &Quotas,
    kind: Kind,
    labels: &Labels,
    spec: &Spec,
) -> Result<(), Rejection> {
    if kind != Kind::MeshLoadBalancingStrategy {
        return Ok(());
    }
    let spec = policy_scope::to_value(spec);
    let Some(namespace) = labels.get(labels::NAMESPACE) else { return Ok(()) };
    if PolicyRole::from_policy(labels, &spec) != Ok(PolicyRole::Producer) {
        return Ok(());
    }

    let limit = quotas.limit(QuotaScope::Namespace, namespace, Metric::ProxyMemory);
    let limit = limit.unwrap_or(u64::MAX);
    let Some(table) = hash_tables(&spec).into_iter().find(|table| table.bytes > limit) else {
        return Ok(());
    };
    let reason = format!(
        "would take {} bytes in each client, more than the proxy-memory quota of {limit} bytes of \
         namespace {namespace}: use a smaller size, or else {}",
        table.bytes,
        quota_remedy(QuotaScope::Namespace, namespace, Metric::ProxyMemory)
    );
    Err(Rejection::invalid(&path::join("spec", &table.field), reason))
}

impl Admission<'_> {
    /// Checks what a new or changed resource names, and what it costs.
    pub(super) fn authorize(&self, resource: &Resource) -> Result<(), Rejection> {
        let kind = resource.key.kind();
        self.principal.authorize(kind, &resource.spec)?;
        check_hash_tables(self.quotas, kind, &resource.labels, &resource.spec)?;

        match kind {
            Kind::Mesh | Kind::MeshIdentity => {
                self.authorize_ca_removal(&resource.key)?;
                self.check_ca_key_is_private(resource)?;
            }
            Kind::MeshTrust => self.check_trust_domain(resource)?,
            _ if kind.info().spec.is_some() || kind.info().policy.is_some() => {
                self.check_names_no_ca_key(resource)?;
            }
            _ => {}
        }

        if matches!(self.principal, Principal::User(_) | Principal::Namespace(_))
            && resource.is_generated()
        {
            let field = path::key("labels", labels::MANAGED_BY);
            return Err(Rejection::invalid(&field, "is set by the control plane: remove it"));
        }

        if self.principal != Principal::Administrator {
            if kind == Kind::Dataplane && crate::quota::is_copy(resource) {
                return Err(Rejection::invalid(
                    "name",
                    "is reserved for the global control plane's copy of a proxy",
                ));
            }

            let stored = self.snapshot.get(&resource.key).map(AsRef::as_ref);
            let mut ledger = self.snapshot.ledger().clone();
            ledger.charge(self.quotas, self.principal, stored, resource)?;
        }
        Ok(())
    }

    /// Checks that the principal may replace or delete a stored Mesh or MeshIdentity. Without its CA, the
    /// key would be an ordinary Secret, which an external service can name.
    pub(super) fn authorize_ca_removal(&self, key: &Key) -> Result<(), Rejection> {
        let Some(remedy) = self.principal.missing(Capability::Identities) else { return Ok(()) };
        let Some(stored) = self.snapshot.get(key) else { return Ok(()) };

        let required = key.kind().requirements(&stored.spec);
        if required.iter().all(|required| required.capability != Capability::Identities) {
            return Ok(());
        }
        let reason = format!(
            "the stored {} defines a CA or an identity, and changing it needs the capability \
             identities: {remedy}",
            key.kind()
        );
        Err(Rejection::Forbidden(vec![Violation::new("", reason)]))
    }

    /// Nobody can send the key of a CA or a token signing key to proxies, not even an administrator.
    fn check_names_no_ca_key(&self, resource: &Resource) -> Result<(), Rejection> {
        let mesh = resource.key.mesh();
        let cas = LazyCell::new(|| CaSecrets::of_mesh(self.snapshot, mesh));

        let mut violations = Violations::default();
        for required in resource.key.kind().requirements(&resource.spec) {
            let Some(name) = required.text.filter(|_| required.capability == Capability::Secrets)
            else {
                continue;
            };
            if cas.is_private(self.snapshot, mesh, &name) {
                let reason = format!(
                    "the Secret {} belongs to a CA or to the control plane, and is never sent to \
                     proxies: use a Secret with a key of its own",
                    excerpt(&name)
                );
                violations.add(required.field, reason);
            }
        }
        violations.into_result().map_err(Rejection::Invalid)
    }

    /// Rejects a new CA whose key proxies already receive.
    fn check_ca_key_is_private(&self, resource: &Resource) -> Result<(), Rejection> {
        let mesh = resource.key.owning_mesh().unwrap_or_default();
        let mut after = self.snapshot.clone();
        after.put(resource.clone().into());

        let known = ca_key_users(self.snapshot, mesh);
        let Some(user) = ca_key_users(&after, mesh).into_iter().find(|user| !known.contains(user))
        else {
            return Ok(());
        };
        let reason = format!(
            "{user} sends the Secret with this CA's key to proxies: create a CA with a new key"
        );
        Err(Rejection::invalid("", reason))
    }

    fn check_trust_domain(&self, resource: &Resource) -> Result<(), Rejection> {
        let Ok(trust) = resource.decode::<MeshTrust>() else { return Ok(()) };
        let mesh = resource.key.mesh();

        // An administrator can trust another installation whose domain comes from the same template.
        let mut zones =
            Vec::from_iter(self.snapshot.of_kind(Kind::Zone).map(|zone| zone.key.name()));
        zones.extend(self.role.zone().map(AsRef::as_ref));
        if self.principal != Principal::Administrator || zones.is_empty() {
            zones = vec![ANY_ZONE];
        }

        let identities = self.snapshot.identities(mesh);
        if !zones.iter().any(|zone| identities.is_own_trust_domain(mesh, zone, &trust.trust_domain))
        {
            return Ok(());
        }
        let reason = format!(
            "is a trust domain of mesh {mesh} itself, so these CAs could impersonate its services. \
             To change the mesh's CA, add a backend to the Mesh or a MeshIdentity"
        );
        Err(Rejection::invalid("spec.trustDomain", reason))
    }
}
