//! The resources that are not in effect as written, with their owners.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use higuma_api::progress::{self as api, SkippedResource};
use higuma_kds::inbox::{MAX_SKIPPED, MAX_UNLISTED_OWNERS, Skipped, UnlistedSkips};
use higuma_kubernetes::{NamespaceWarning, RejectedObject};
use higuma_model::{Key, Owner, Role, Snapshot, fair_order};
use higuma_xds::{Impact, Problem};

const MAX_REASON_CHARS: usize = 500;

/// With their owners, these take less than half of the largest report.
const MAX_UNLISTED: usize = 16_384;

/// Skipped resources, in a form that fits in a report.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SkipList {
    pub(super) listed: Vec<Skipped>,
    /// The rest, whose writers must not be told that they are in effect.
    pub(super) unlisted: Vec<UnlistedSkips>,
    /// A hash of `unlisted`, which most proxies share.
    pub(super) unlisted_hash: u64,
}

/// Who has written a resource.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Tenant<'a> {
    zone: &'a str,
    mesh: &'a str,
    namespace: &'a str,
}

/// Describes the stored resources that `problems` report as skipped.
pub(crate) fn describe<'a>(
    role: &Role,
    snapshot: &Snapshot,
    problems: impl IntoIterator<Item = &'a Problem>,
) -> SkipList {
    let mut seen = BTreeSet::new();
    let mut skipped = Vec::new();
    for problem in problems.into_iter().filter(|problem| problem.impact == Impact::Skipped) {
        let Some(resource) = snapshot.get(&problem.key).filter(|_| seen.insert(&problem.key))
        else {
            continue;
        };

        let zone = match (&resource.owner, role) {
            (Owner::Global, _) | (_, Role::Standalone(_)) => "",
            (Owner::Zone(zone), _) => zone,
        };
        skipped.push(Skipped {
            r#type: resource.key.kind().name().to_owned(),
            mesh: resource.key.mesh().to_owned(),
            name: resource.name_at_owner().to_owned(),
            zone: zone.to_owned(),
            namespace: resource.tenant_namespace().unwrap_or_default().to_owned(),
            reason: problem.message.chars().take(MAX_REASON_CHARS).collect(),
            modified_at: resource.modified_at,
        });
    }
    select(role, skipped, [])
}

/// Describes the Kubernetes objects that the zone has rejected. They are not stored, so they belong to no mesh.
pub(super) fn describe_objects(role: &Role, objects: Vec<RejectedObject>) -> Vec<Skipped> {
    let zone = owning_zone(role);
    let mut skipped = Vec::new();
    for RejectedObject { kind, namespace, name, reason } in objects {
        let reason = format!("its Kubernetes object is rejected: {reason}");
        skipped.push(Skipped {
            r#type: kind.name().to_owned(),
            name: if namespace.is_empty() {
                name.to_string()
            } else {
                format!("{name}.{namespace}")
            },
            zone: zone.to_owned(),
            namespace: namespace.to_string(),
            reason: reason.chars().take(MAX_REASON_CHARS).collect(),
            ..Skipped::default()
        });
    }
    skipped
}

/// Describes the namespaces that do not fit into the mesh, each once with all its reasons.
pub(super) fn describe_namespaces(role: &Role, namespaces: Vec<NamespaceWarning>) -> Vec<Skipped> {
    let mut reasons_by_name = BTreeMap::<String, Vec<String>>::new();
    for NamespaceWarning { name, reason } in namespaces {
        reasons_by_name.entry(name.to_string()).or_default().push(reason);
    }

    let mut described = Vec::new();
    for (name, reasons) in reasons_by_name {
        described.push(Skipped {
            r#type: SkippedResource::NAMESPACE.to_owned(),
            name: name.clone(),
            zone: owning_zone(role).to_owned(),
            namespace: name,
            reason: reasons.join("; also, "),
            ..Skipped::default()
        });
    }
    described
}

/// Returns the zone that owns a cluster's objects, which is empty unless there is a global control plane.
fn owning_zone(role: &Role) -> &str {
    match role {
        Role::Zone(zone) => zone,
        Role::Global | Role::Standalone(_) => "",
    }
}

/// Returns each resource once, and no more than fit in a report. The newest changes of each owner are
/// kept, because someone may be waiting for them.
pub(super) fn select<'a>(
    role: &Role,
    all: impl IntoIterator<Item = Skipped>,
    unlisted: impl IntoIterator<Item = &'a UnlistedSkips>,
) -> SkipList {
    let mut all = Vec::from_iter(all);
    all.sort_by_key(|skipped| Reverse(skipped.modified_at));

    let mut seen = BTreeSet::new();
    all.retain(|Skipped { r#type, mesh, name, zone, .. }| {
        seen.insert([r#type, mesh, name, zone].map(String::clone))
    });

    let by_tenant = |it: &Skipped| ([&it.zone, &it.mesh, &it.namespace].map(String::clone), 1);
    let all = fair_order(all, 1, by_tenant);
    let mut all = fair_order(all, 1, |skipped| (skipped.zone.clone(), 1));
    let omitted = all.split_off(all.len().min(MAX_SKIPPED));

    let mut by_tenant = BTreeMap::<_, BTreeSet<u64>>::new();
    for UnlistedSkips { mesh, zone, namespace, fingerprints } in unlisted {
        by_tenant.entry(Tenant { zone, mesh, namespace }).or_default().extend(fingerprints);
    }
    for Skipped { r#type, mesh, name, zone, namespace, .. } in &omitted {
        // Nobody waits here for the resources of another zone.
        let is_awaited = zone.is_empty() || role.zone().is_some_and(|own| **own == **zone);
        if is_awaited && let Ok(kind) = r#type.parse() {
            let fingerprint = Key::new(kind, mesh, name).fingerprint();
            by_tenant.entry(Tenant { zone, mesh, namespace }).or_default().insert(fingerprint);
        }
    }

    let unlisted = share_unlisted(by_tenant);
    let unlisted_hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&unlisted);
    SkipList { listed: all, unlisted, unlisted_hash }
}

/// Gives each tenant an equal share of [`MAX_UNLISTED`], and the larger ones what the others leave.
fn share_unlisted(by_tenant: BTreeMap<Tenant<'_>, BTreeSet<u64>>) -> Vec<UnlistedSkips> {
    let mut tenants = Vec::from_iter(by_tenant);
    tenants.sort_by_key(|(_, fingerprints)| fingerprints.len());
    tenants.truncate(MAX_UNLISTED_OWNERS);

    let count = tenants.len();
    let mut room = MAX_UNLISTED;
    let mut unlisted = Vec::new();
    for (position, (tenant, fingerprints)) in tenants.into_iter().enumerate() {
        let fingerprints = Vec::from_iter(fingerprints.into_iter().take(room / (count - position)));
        room -= fingerprints.len();
        unlisted.push(UnlistedSkips {
            mesh: tenant.mesh.to_owned(),
            zone: tenant.zone.to_owned(),
            namespace: tenant.namespace.to_owned(),
            fingerprints,
        });
    }
    unlisted
}

pub(super) fn unlisted_to_api(
    UnlistedSkips { mesh, zone, fingerprints, .. }: UnlistedSkips,
) -> api::UnlistedSkips {
    api::UnlistedSkips { mesh, zone, fingerprints }
}

pub(super) fn to_api(
    Skipped { r#type, mesh, name, zone, namespace, reason, .. }: Skipped,
) -> SkippedResource {
    SkippedResource { r#type, mesh, name, zone, namespace, reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_owner_cannot_hide_what_is_skipped_of_another() {
        let skipped = |zone: &str, namespace: &str, modified_at: u64| Skipped {
            name: format!("policy-{modified_at}"),
            zone: zone.to_owned(),
            namespace: namespace.to_owned(),
            modified_at,
            ..Skipped::default()
        };
        let others = [skipped("", "", 1), skipped("east", "shop", 2)];
        let tenant = (100..300).map(|version| skipped("east", "evil", version));
        let zone = (300..500).map(|version| skipped("north", &version.to_string(), version));

        let all = tenant.chain(zone).chain(others.clone()).chain(others.clone());
        let selected = select(&Role::Zone("east".into()), all, []).listed;
        assert_eq!(selected.len(), MAX_SKIPPED);
        for other in others {
            assert_eq!(selected.iter().filter(|it| **it == other).count(), 1, "{other:?}");
        }
    }

    #[test]
    fn resources_that_do_not_fit_keep_their_fingerprints() {
        let role = Role::Zone("east".into());
        let policies = |namespace: &'static str, count: u64| {
            (0..count).map(move |modified_at| Skipped {
                r#type: "MeshTimeout".to_owned(),
                mesh: "default".to_owned(),
                name: format!("{modified_at}.{namespace}"),
                zone: "east".to_owned(),
                namespace: namespace.to_owned(),
                modified_at,
                ..Skipped::default()
            })
        };

        let of_proxy = select(&role, policies("shop", 100), []);
        let all = of_proxy.listed.into_iter().chain(policies("evil", 20_000));
        let SkipList { listed, unlisted, .. } = select(&role, all, &of_proxy.unlisted);

        let fingerprints = Vec::from_iter(unlisted.iter().flat_map(|skips| &skips.fingerprints));
        assert_eq!(fingerprints.len(), MAX_UNLISTED);
        for policy in policies("shop", 100) {
            let key = Key::new(higuma_model::Kind::MeshTimeout, "default", &policy.name);
            assert!(
                listed.contains(&policy) || fingerprints.contains(&&key.fingerprint()),
                "{key}"
            );
        }
    }
}
