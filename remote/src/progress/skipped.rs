//! The resources that are not in effect as written, with their owners.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use higuma_api::progress::SkippedResource;
use higuma_kds::inbox::{MAX_SKIPPED, Skipped};
use higuma_model::{Owner, Role, Snapshot, fair_order};
use higuma_xds::{Impact, Problem};

const MAX_REASON_CHARS: usize = 500;

/// Describes the stored resources that `problems` report as skipped.
pub(crate) fn describe<'a>(
    role: &Role,
    snapshot: &Snapshot,
    problems: impl IntoIterator<Item = &'a Problem>,
) -> Vec<Skipped> {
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
    select(skipped)
}

/// Returns each resource once, and no more than fit in a report. The newest changes of each owner are
/// kept, because someone may be waiting for them.
pub(super) fn select(all: impl IntoIterator<Item = Skipped>) -> Vec<Skipped> {
    let mut all = Vec::from_iter(all);
    all.sort_by_key(|skipped| Reverse(skipped.modified_at));

    let mut seen = BTreeSet::new();
    all.retain(|Skipped { r#type, mesh, name, zone, .. }| {
        seen.insert([r#type, mesh, name, zone].map(String::clone))
    });

    let by_tenant = |it: &Skipped| ([&it.zone, &it.mesh, &it.namespace].map(String::clone), 1);
    let all = fair_order(all, 1, by_tenant);
    let mut all = fair_order(all, 1, |skipped| (skipped.zone.clone(), 1));
    all.truncate(MAX_SKIPPED);
    all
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

        let selected = select(tenant.chain(zone).chain(others.clone()).chain(others.clone()));
        assert_eq!(selected.len(), MAX_SKIPPED);
        for other in others {
            assert_eq!(selected.iter().filter(|it| **it == other).count(), 1, "{other:?}");
        }
    }
}
