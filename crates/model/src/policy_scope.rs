//! The rules for namespaced and zone-owned targetRef policies. Admission applies them to a user's
//! write, and the global control plane applies them again to what a zone sends.

use higuma_policy::capability::requirements;
use higuma_policy::{NAMESPACE_LABEL, PolicyRole, ROLE_LABEL, RoleError};
use serde_json::Value;

use crate::names::MAX_PREFIX_BYTES;
use crate::violation::path;
use crate::{
    Audience, Key, Kind, Labels, Owner, Resource, Snapshot, Spec, Violation, hashed_name, labels,
    unhashed_name,
};

/// Maximum number of labels on a zone's policy. Each takes more space in KDS than in the store, and
/// a policy must fit in one batch.
const MAX_LABELS: usize = 256;

/// Returns the role of a policy.
///
/// # Errors
/// Fails if the labels and the spec fit no role.
pub(crate) fn role(labels: &Labels, spec: &Value) -> Result<PolicyRole, Violation> {
    let role = PolicyRole::from_policy(labels, spec).map_err(|error| {
        let field = match error {
            RoleError::BothDirections | RoleError::MixedDestinations => "spec.to".to_owned(),
            _ => path::key("labels", ROLE_LABEL),
        };
        Violation::new(field, error.to_string())
    })?;
    if role != PolicyRole::System && spec["targetRef"]["kind"] == "MeshHTTPRoute" {
        let reason = "MeshHTTPRoute is allowed here only in a policy with the role system: name \
            the route in spec.to[].targetRef instead";
        return Err(Violation::new("spec.targetRef.kind", reason));
    }
    Ok(role)
}

/// Checks that a policy with a canonical `spec` stays within the reach of its role.
pub(crate) fn check_reach(kind: Kind, labels: &Labels, spec: &Spec) -> Result<(), Violation> {
    let value = to_value(spec);
    let (Some(policy), Ok(role)) = (kind.info().policy, PolicyRole::from_policy(labels, &value))
    else {
        return Ok(());
    };
    if role == PolicyRole::System {
        return Ok(());
    }

    let checked = role.check_scope(&value, &requirements(policy.schema(), &value));
    checked
        .map_err(|Violation { field, reason }| Violation::new(path::join("spec", &field), reason))
}

/// Returns a warning if the role label overrides the role that the policy would otherwise have, as
/// it does in an export whose namespace or spec was edited.
pub(crate) fn role_warning(labels: &Labels, spec: &Value) -> Option<String> {
    let mut labels = labels.clone();
    let labeled = labels.remove(ROLE_LABEL)?;
    let implied = match PolicyRole::from_policy(&labels, spec) {
        Ok(role) if role.as_str() == labeled => return None,
        Ok(role) => format!("imply {}", role.as_str()),
        Err(_) => "fit no single role".to_owned(),
    };
    Some(format!(
        "{}: the policy has the role {labeled}, although its namespace and spec {implied}; remove \
         the label unless that is intended",
        path::key("labels", ROLE_LABEL)
    ))
}

/// Adds the role label to a policy in an application's namespace. A system policy gets none, so
/// that an export that is moved to such a namespace does not keep reaching the whole mesh.
pub(crate) fn set_role_label(labels: &mut Labels, spec: &Spec) {
    if labels.contains_key(NAMESPACE_LABEL)
        && let Ok(role) = PolicyRole::from_policy(labels, &to_value(spec))
        && role != PolicyRole::System
    {
        labels.insert(ROLE_LABEL.to_owned(), role.as_str().to_owned());
    }
}

/// Returns the other zones that need a zone's policy: all of them if it configures their clients,
/// or if it routes to a subset that their ingresses must expose.
pub(crate) fn audience(owner: &Owner, kind: Kind, labels: &Labels, spec: &Spec) -> Audience {
    let spec = to_value(spec);
    let is_producer = PolicyRole::from_policy(labels, &spec) == Ok(PolicyRole::Producer);
    let is_route = matches!(kind, Kind::MeshHTTPRoute | Kind::MeshTCPRoute);
    if is_producer || is_route && has_subset(&spec["to"]) {
        Audience::AllExcept(owner.clone())
    } else {
        Audience::None
    }
}

/// Returns whether a backend or mirror selects instances by a tag in addition to the service.
fn has_subset(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(has_subset),
        Value::Object(fields) => fields.iter().any(|(name, value)| match (&**name, value) {
            ("targetRef", _) => false,
            ("tags", Value::Object(tags)) => !tags.is_empty(),
            _ => has_subset(value),
        }),
        _ => false,
    }
}

pub(crate) fn to_value(spec: &Spec) -> Value {
    match spec {
        Spec::Json(json) => serde_json::from_str(json).unwrap_or_default(),
        Spec::Secret(_) => Value::Null,
    }
}

/// Checks the name and labels that a policy has in its own zone. The name rules ensure that it can
/// never collide with a synced copy, in that zone or elsewhere.
pub(crate) fn check_zone_metadata(name: &str, labels: &Labels) -> Result<(), Violation> {
    if unhashed_name(name).is_some() {
        let reason = "ends with a hash suffix, which is reserved for synced copies: remove it";
        return Err(Violation::new("name", reason));
    }
    if name.len() > MAX_PREFIX_BYTES {
        let reason = format!("cannot be longer than {MAX_PREFIX_BYTES} characters in a zone");
        return Err(Violation::new("name", reason));
    }
    let is_computed = |label: &str| {
        let computed = [labels::DISPLAY_NAME, labels::ENV, labels::MESH, labels::ORIGIN];
        computed.contains(&label) || label == labels::ZONE || label == ROLE_LABEL
    };
    if labels.keys().filter(|label| !is_computed(label)).count() > MAX_LABELS {
        return Err(Violation::new("labels", format!("at most {MAX_LABELS} are allowed")));
    }
    Ok(())
}

/// Returns the key under which other control planes store the policy `key` of `zone`.
pub fn zone_copy_key(key: &Key, zone: &str) -> Key {
    let labels = Labels::from([(labels::ZONE.to_owned(), zone.to_owned())]);
    Key::new(key.kind(), key.mesh(), &hashed_name(key.mesh(), key.name(), &labels))
}

impl Resource {
    /// Returns whether this is a targetRef policy that a zone owns.
    pub fn is_zone_policy(&self) -> bool {
        self.key.kind().info().is_target_ref_policy() && self.owner != Owner::Global
    }
}

impl Snapshot {
    /// Iterates over the targetRef policies that zones own.
    pub fn zone_policies(&self) -> impl Iterator<Item = &Resource> {
        let kinds = Kind::ALL.into_iter().filter(|kind| kind.info().is_target_ref_policy());
        kinds.flat_map(|kind| self.of_kind(kind)).map(AsRef::as_ref).filter(|r| r.is_zone_policy())
    }
}
