//! Admission rules for targetRef policies that depend on which control plane owns them.

use super::{Admission, Rejection, Role};
use crate::policy_scope::zone_copy_key;
use crate::violation::path;
use crate::{Draft, Key, Kind, Owner, Resource, labels, unhashed_name};

/// Maximum number of policies listed in an error message.
const MAX_LISTED_POLICIES: usize = 5;

impl Admission<'_> {
    /// Rejects a policy that would take the name of a zone's copy.
    pub(super) fn check_policy(&self, draft: &Draft) -> Result<(), Rejection> {
        match self.role {
            _ if draft.key.kind().has_status() => check_display_name(draft),
            _ if !draft.key.kind().info().is_target_ref_policy() => Ok(()),
            Role::Global => self.check_not_zone_copy(&draft.key),
            Role::Zone(_) => check_display_name(draft),
            Role::Standalone(_) => Ok(()),
        }
    }

    fn check_not_zone_copy(&self, key: &Key) -> Result<(), Rejection> {
        let is_new = self.snapshot.get(key).is_none();
        let Some(name) = unhashed_name(key.name()).filter(|_| is_new) else { return Ok(()) };
        let original = Key::new(key.kind(), key.mesh(), name);
        let mut zones = self.snapshot.of_kind(Kind::Zone).map(|zone| zone.key.name());
        match zones.find(|zone| zone_copy_key(&original, zone) == *key) {
            Some(zone) => Err(Rejection::NotOwner { key: original, owner: Owner::zone(zone) }),
            None => Ok(()),
        }
    }

    /// Names the owner if `key` is missing here, but is the original name of a synced policy.
    pub(super) fn check_not_synced_policy(&self, key: &Key) -> Result<(), Rejection> {
        if !key.kind().info().has_envelope() || self.snapshot.get(key).is_some() {
            return Ok(());
        }
        let mut policies = self.snapshot.in_mesh(key.kind(), key.mesh());
        let local = self.role.owner();
        match policies.find(|policy| policy.owner != local && policy.display_name() == key.name()) {
            Some(copy) => Err(Rejection::NotOwner { key: key.clone(), owner: copy.owner.clone() }),
            None => Ok(()),
        }
    }

    /// Rejects the deletion of a mesh in which zones own policies or services. Only those zones can delete
    /// them, and they would take effect again in a new mesh of the same name.
    ///
    /// Those of Kubernetes namespaces do not count. Any tenant can create one in any mesh, also after it is recreated.
    pub(super) fn check_no_zone_policies(&self, mesh: &str) -> Result<(), Rejection> {
        let is_blocking = |policy: &&Resource| match (self.role, &policy.owner) {
            (Role::Global, Owner::Zone(zone)) if policy.key.mesh() == mesh => {
                policy.tenant_namespace().is_none() && self.snapshot.zone(zone).may_serve(mesh)
            }
            _ => false,
        };
        let services = self.snapshot.in_mesh(Kind::MeshService, mesh).map(AsRef::as_ref);
        let services = services.filter(|service| !service.is_generated());
        let mut policies = self.snapshot.zone_policies().chain(services).filter(is_blocking);
        let describe = |policy: &Resource| {
            format!("{} {} in {}", policy.key.kind(), policy.display_name(), policy.owner)
        };
        let mut names: Vec<_> = policies.by_ref().take(MAX_LISTED_POLICIES).map(describe).collect();
        if names.is_empty() {
            return Ok(());
        }
        names.extend(Some(policies.count()).filter(|n| *n > 0).map(|n| format!("and {n} more")));
        let reason = format!(
            "zones still own policies in this mesh: {}. Delete them in their zones first",
            names.join(", ")
        );
        Err(Rejection::invalid("mesh", reason))
    }
}

/// Rejects a display name that KDS would not preserve. It determines precedence, which must be the
/// same in every zone.
fn check_display_name(draft: &Draft) -> Result<(), Rejection> {
    let (name, namespace) = (draft.key.name(), draft.labels.get(labels::NAMESPACE));
    let short = namespace.and_then(|namespace| name.strip_suffix(namespace)?.strip_suffix('.'));
    let expected = short.unwrap_or(name);
    if draft.labels.get(labels::DISPLAY_NAME).is_none_or(|label| label == expected) {
        return Ok(());
    }
    let reason = format!("must be {expected} here; remove the label");
    Err(Rejection::invalid(&path::key("labels", labels::DISPLAY_NAME), reason))
}
