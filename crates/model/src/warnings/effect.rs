//! Warnings about policies that protect less than they appear to.

use higuma_policy::PolicyRole;
use serde_json::Value;

use crate::spec::{Mesh, MtlsMode, ZONE_TAG};
use crate::{Key, Kind, Labels, Owner, Resource, Snapshot, Spec, hashed_name, labels};

pub(super) const BOTH_FORMS: &str =
    "both apply and a denial in either wins, whereas Kuma ignores `from` there";

/// Returns warnings about the `written` resources, which `state` already contains.
pub(super) fn policy_warnings(state: &Snapshot, written: &[Key]) -> [Vec<String>; 7] {
    [
        shadow,
        unenforced,
        ignored_without_mtls,
        trusts_zone_tag,
        denies_by_prefix,
        empty_namespace,
        same_name_as_global,
    ]
    .map(|warning| {
        let line = |key: &Key| {
            let text = warning(state, state.get(key)?)?;
            Some(format!("{} {}: {text}", key.kind(), key.name()))
        };
        written.iter().filter_map(line).collect()
    })
}

fn shadow(_: &Snapshot, policy: &Resource) -> Option<String> {
    let text = match policy.key.kind().info().is_target_ref_policy() {
        true => "has the label kuma.io/effect: shadow, so it is stored but does not affect traffic",
        false => {
            "takes effect despite the label kuma.io/effect: shadow, which only targetRef policies \
             support"
        }
    };
    policy.has_shadow_label().then(|| text.to_owned())
}

fn empty_namespace(state: &Snapshot, policy: &Resource) -> Option<String> {
    let namespace = policy
        .labels
        .get(labels::NAMESPACE)
        .filter(|_| policy.key.kind().info().is_target_ref_policy())?;
    if PolicyRole::from_policy(&policy.labels, &spec(policy)).ok()? == PolicyRole::System {
        return None;
    }
    let is_global = policy.owner == Owner::Global;
    let mut proxies = state.in_mesh(Kind::Dataplane, policy.key.mesh());
    let is_used = proxies.any(|proxy| {
        (is_global || proxy.owner == policy.owner)
            && proxy.labels.get(labels::NAMESPACE) == Some(namespace)
    });
    let place = if is_global { String::new() } else { format!(" in {}", policy.owner) };
    (!is_used).then(|| {
        format!(
            "is limited to namespace {namespace}, but no proxy{place} has the label {}: \
             {namespace} yet",
            labels::NAMESPACE
        )
    })
}

/// A manifest that was meant for the global control plane creates a second policy in a zone.
fn same_name_as_global(state: &Snapshot, policy: &Resource) -> Option<String> {
    let key = policy.is_zone_policy().then_some(&policy.key)?;
    let name = hashed_name(key.mesh(), key.name(), &Labels::new());
    let copy = state.get(&Key::new(key.kind(), key.mesh(), &name))?;
    (copy.owner == Owner::Global).then(|| {
        format!(
            "belongs to {}, and does not replace the global control plane's policy of the same \
             name",
            policy.owner
        )
    })
}

fn is_permission(policy: &Resource) -> bool {
    matches!(policy.key.kind(), Kind::TrafficPermission | Kind::MeshTrafficPermission)
}

fn unenforced(state: &Snapshot, policy: &Resource) -> Option<String> {
    if !is_permission(policy) && policy.key.kind() != Kind::MeshTLS {
        return None;
    }

    let name = policy.key.mesh();
    match state.mtls_target(name)?.mode() {
        None => Some(format!(
            "is not enforced, because mesh {name} has no mTLS. Set mtls.enabledBackend in the Mesh"
        )),
        Some(MtlsMode::Permissive) if is_permission(policy) => Some(format!(
            "is not enforced for plaintext callers while mesh {name} is in PERMISSIVE mode"
        )),
        Some(_) => None,
    }
}

fn ignored_without_mtls(state: &Snapshot, mesh: &Resource) -> Option<String> {
    if mesh.key.kind() != Kind::Mesh || state.mtls_target(mesh.key.name())?.mode().is_some() {
        return None;
    }

    let fields = mesh.decode::<Mesh>().ok()?.fields_requiring_mtls();
    if fields.is_empty() {
        return None;
    }
    Some(format!(
        "has no mTLS, so its proxies ignore {}. Set mtls.enabledBackend",
        fields.join(" and ")
    ))
}

/// Returns a warning if a mesh has permissions but no mTLS.
pub fn unenforced_permissions(state: &Snapshot, mesh: &str) -> Option<String> {
    if state.mtls_target(mesh)?.mode().is_some() {
        return None;
    }

    let kinds = [Kind::MeshTrafficPermission, Kind::TrafficPermission];
    let mut permissions = kinds.into_iter().flat_map(|kind| state.in_mesh(kind, mesh));
    let example = permissions.find(|policy| !policy.has_shadow_label())?;
    Some(format!(
        "mesh {mesh} has no mTLS, so it enforces no permission, such as {} {}",
        example.key.kind(),
        example.display_name()
    ))
}

fn trusts_zone_tag(_: &Snapshot, policy: &Resource) -> Option<String> {
    let spec = is_permission(policy).then(|| spec(policy))?;
    let items = |field: &str| spec[field].as_array().into_iter().flatten();
    let from = items("from").map(|item| &item["targetRef"]["tags"]);
    let mut callers = items("sources").map(|source| &source["match"]).chain(from);
    callers.any(|tags| tags.get(ZONE_TAG).is_some_and(|zone| zone != "*")).then(|| {
        format!(
            "selects callers by {ZONE_TAG}, but every zone's CA can sign any zone tag, so this \
             does not keep out a compromised zone. To isolate a zone, limit `meshes` in its Zone"
        )
    })
}

/// Kuma compares a SPIFFE prefix as text, so the same denial covers more callers there.
fn denies_by_prefix(_: &Snapshot, policy: &Resource) -> Option<String> {
    let spec = is_permission(policy).then(|| spec(policy))?;
    let denied =
        spec["rules"].as_array()?.iter().filter_map(|rule| rule["default"]["deny"].as_array());
    let ids =
        denied.flatten().map(|client| &client["spiffeID"]).filter(|id| id["type"] == "Prefix");
    let whole_mesh = format!("spiffe://{}", policy.key.mesh());
    let prefix = ids.filter_map(|id| id["value"].as_str()).find(|id| *id != whole_mesh)?;
    Some(format!(
        "a prefix matches whole path segments: unlike in Kuma, {prefix} does not deny {prefix}-v2"
    ))
}

/// Warns about mixing `from` and `rules` in a mesh that has no proxies to evaluate yet.
pub(super) fn mixed_forms(state: &Snapshot, mesh: &str) -> Option<String> {
    if state.in_mesh(Kind::Dataplane, mesh).next().is_some() {
        return None;
    }
    let with = |form: &str| {
        let mut all = state.in_mesh(Kind::MeshTrafficPermission, mesh);
        Some(
            all.find(|policy| !policy.has_shadow_label() && spec(policy)[form].is_array())?
                .key
                .name(),
        )
    };
    let (from, rules) = (with("from")?, with("rules")?);
    Some(format!(
        "mesh {mesh} has MeshTrafficPermissions with `from` ({from}) and with `rules` ({rules}). \
         Where they select the same inbound, {BOTH_FORMS}"
    ))
}

fn spec(policy: &Resource) -> Value {
    match &policy.spec {
        Spec::Json(json) => serde_json::from_str(json).unwrap_or_default(),
        Spec::Secret(_) => Value::Null,
    }
}
