//! The calls that permissions decide differently after a change.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use higuma_api::insight::Rates;
use higuma_api::plan::{CallChange, Plan};
use higuma_model::Key;
use higuma_policy::plan::{Access, Caller};
use higuma_policy::{Context, Report, Selection};

use super::{MAX_LISTED, ZoneChange};
use crate::world::MeshWorld;

/// Evaluations of a permission for a caller per mesh, which take about a second.
const MAX_EVALUATIONS: usize = 2_000_000;

/// The permissions of an inbound before and after. `None` allows all, because there is no mTLS.
type AccessChange = [Option<Access>; 2];

/// `classes` has, for each zone, the groups of proxies that the same policies select.
pub(super) fn compare(
    mesh: &str,
    zones: &[ZoneChange<'_>],
    classes: &[Vec<Vec<&Key>>],
    plan: &mut Plan,
) {
    let destinations = destinations(mesh, zones, classes);
    if destinations.is_empty() {
        return;
    }
    let callers = callers(mesh, zones);
    // For each destination and outcome, the calling services.
    let mut flips = BTreeMap::<(&str, bool), BTreeSet<&str>>::new();
    let mut budget = MAX_EVALUATIONS;
    for (accesses, services) in &destinations {
        let Some(rest) = budget.checked_sub(callers.len()) else {
            plan.unchecked.push(format!("mesh {mesh} is too large: other calls may change too"));
            break;
        };
        budget = rest;
        let authorizers = accesses.each_ref().map(|access| Some(access.as_ref()?.authorizer(mesh)));
        let mut flipped = [BTreeSet::new(), BTreeSet::new()];
        for (identities, name) in &callers {
            let [old, new] = [0, 1]
                .map(|side| authorizers[side].as_ref().is_none_or(|it| it(&identities[side])));
            flipped[usize::from(new)].extend((old != new).then_some(*name));
        }
        for (to, allowed) in services.iter().flat_map(|to| [(to, false), (to, true)]) {
            flips
                .entry((to, allowed))
                .or_default()
                .append(&mut flipped[usize::from(allowed)].clone());
        }
    }
    let mut traffic = BTreeMap::<(&str, &str), Rates>::new();
    for edge in zones.iter().flat_map(|zone| &zone.traffic.edges) {
        *traffic.entry((&edge.from, &edge.to)).or_default() += edge.rates;
    }
    let change = |from: &str, to: &str, allowed| CallChange {
        mesh: mesh.to_owned(),
        from: from.to_owned(),
        to: to.to_owned(),
        allowed,
        reason: None,
        traffic: traffic.get(&(from, to)).copied(),
    };
    for allowed in [false, true] {
        let is_flipped = |&&(from, to): &&(&str, &str)| {
            flips.get(&(to, allowed)).is_some_and(|all| all.contains(from))
        };
        plan.calls
            .extend(traffic.keys().filter(is_flipped).map(|(from, to)| change(from, to, allowed)));
        let groups = flips.iter().filter(|((_, outcome), _)| *outcome == allowed);
        let total = if allowed { &mut plan.total_allowed } else { &mut plan.total_denied };
        *total += groups.clone().map(|(_, callers)| callers.len()).sum::<usize>();
        let pairs =
            groups.flat_map(|((to, _), callers)| callers.iter().map(move |from| (*from, *to)));
        let idle = pairs.filter(|pair| !traffic.contains_key(pair)).take(MAX_LISTED);
        plan.calls.extend(idle.map(|(from, to)| change(from, to, allowed)));
    }
    super::outages::order(plan);
}

/// Returns the distinct identities before and after, each with its calling service.
fn callers<'a>(mesh: &str, zones: &'a [ZoneChange<'_>]) -> BTreeSet<([Caller; 2], &'a str)> {
    let mut callers = BTreeSet::new();
    for (zone, meshes) in
        zones.iter().filter_map(|it| Some((it.worlds[1].zone(), it.meshes(mesh)?)))
    {
        for (key, dataplane) in &meshes[1].dataplanes {
            let identities = meshes.map(|mesh| mesh.caller(zone, key, dataplane));
            callers.insert((identities, meshes[1].caller_name(key)));
        }
    }
    callers
}

/// Returns the services whose permissions change, grouped by the change.
fn destinations(
    name: &str,
    zones: &[ZoneChange<'_>],
    classes: &[Vec<Vec<&Key>>],
) -> HashMap<AccessChange, BTreeSet<String>> {
    let mut changes = HashMap::<AccessChange, BTreeSet<String>>::new();
    for (zone, classes) in zones.iter().zip(classes) {
        let (zone, Some(meshes)) = (zone.worlds[1].zone(), zone.meshes(name)) else { continue };
        let mut selections = HashMap::<[Selection; 2], BTreeSet<&str>>::new();
        for (key, dataplane) in
            classes.iter().filter_map(|keys| meshes[1].dataplanes.get_key_value(keys[0]))
        {
            let proxy = meshes[1].proxy(zone, key, dataplane);
            let selectors = meshes.map(|mesh| mesh.policies.selector(&proxy));
            for (index, inbound) in dataplane.networking.inbound.iter().enumerate() {
                let both = selectors.each_ref().map(|selector| selector.inbound(index));
                selections.entry(both).or_default().insert(inbound.service());
            }
        }
        // A MeshIdentity changes who the callers are, and thereby the effect of the same permissions.
        let has_new_ids = meshes[0].mtls.identities != meshes[1].mtls.identities;
        let mut add = |accesses: AccessChange, service: String| {
            if has_new_ids || accesses[0] != accesses[1] {
                changes.entry(accesses).or_default().insert(service);
            }
        };
        for (both, services) in selections {
            let accesses = [0, 1].map(|side| access(meshes[side], &both[side]));
            services.into_iter().for_each(|service| add(accesses.clone(), service.to_owned()));
        }
        let external = |mesh: &MeshWorld, service: &str| {
            Some(Access::clone(mesh.facts(service)?.externals.first()?.access.get(mesh)))
        };
        for service in meshes
            .iter()
            .flat_map(|mesh| mesh.services())
            .filter(|it| !it.facts.externals.is_empty())
        {
            // No proxy can call an external service that does not exist.
            add(
                meshes.map(|mesh| Some(external(mesh, &service.name).unwrap_or_default())),
                service.display_name(),
            );
        }
    }
    changes
}

fn access(mesh: &MeshWorld, selection: &Selection) -> Option<Access> {
    let cx = Context { mesh: &mesh.context, services: mesh };
    mesh.mtls.takes_tls.then(|| selection.access("", cx, &mut Report::default()))
}
