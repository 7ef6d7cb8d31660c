//! The calls with traffic that a change breaks by other means than permissions.

use std::collections::{BTreeMap, HashMap};

use higuma_api::plan::{CallChange, Plan};
use higuma_model::Key;

use super::ZoneChange;
use crate::world::MeshWorld;

/// Pairs of a proxy and a service that are evaluated per zone, which takes about a second.
const MAX_PAIRS: usize = 20_000;

/// Returns the broken calls of a zone. `changed` has one proxy of each class whose configuration changes.
pub(super) fn find(
    mesh: &str,
    zone: &ZoneChange<'_>,
    before: &MeshWorld,
    changed: &[&Key],
    plan: &mut Plan,
) -> Vec<CallChange> {
    let (mut callers, mut services) = (BTreeMap::<_, Vec<_>>::new(), HashMap::<_, Vec<_>>::new());
    changed.iter().for_each(|key| callers.entry(before.caller_name(key)).or_default().push(*key));
    before.services().for_each(|it| services.entry(it.display_name()).or_default().push(&it.name));
    let mut outages = Vec::new();
    let mut evaluated = 0;
    for edge in &zone.traffic.edges {
        let Some((keys, services)) = callers.get(&*edge.from).zip(services.get(&edge.to)) else {
            continue;
        };
        evaluated += keys.len() * services.len();
        if evaluated > MAX_PAIRS {
            plan.unchecked
                .push(format!("mesh {mesh} is too large: routes may break other calls too"));
            break;
        }
        let mut pairs =
            keys.iter().flat_map(|key| services.iter().map(move |service| (key, service)));
        let reason = pairs.find_map(|(key, service)| {
            let new = Some(zone.worlds[1].obstacles(key, service)).filter(|new| !new.is_empty())?;
            new.difference(&zone.worlds[0].obstacles(key, service)).next().cloned()
        });
        if reason.is_some() {
            outages.push(CallChange {
                mesh: mesh.to_owned(),
                from: edge.from.clone(),
                to: edge.to.clone(),
                allowed: false,
                reason,
                traffic: Some(edge.rates),
            });
        }
    }
    outages
}

/// Adds those broken calls that `plan` does not list yet.
pub(super) fn add(outages: Vec<CallChange>, plan: &mut Plan) {
    for outage in outages {
        let is_listed = plan.calls.iter().any(|call| {
            !call.allowed
                && call.mesh == outage.mesh
                && call.from == outage.from
                && call.to == outage.to
        });
        if !is_listed {
            plan.total_denied += 1;
            plan.calls.push(outage);
            order(plan);
        }
    }
}

/// Keeps the calls that matter most: those with traffic, and among them those that stop working.
pub(super) fn order(plan: &mut Plan) {
    plan.calls.sort_by_key(|call| (call.traffic.is_none(), call.allowed));
    plan.calls.truncate(super::MAX_LISTED);
}
