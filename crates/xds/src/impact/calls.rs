//! The calls that permissions decide differently after a change.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use higuma_api::insight::{Edge, Rates};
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

/// The callers and the changed permissions of a mesh, in all zones.
#[derive(Default)]
pub(super) struct Calls {
    /// The services whose permissions change, grouped by the change.
    destinations: HashMap<AccessChange, BTreeSet<String>>,
    /// The distinct identities before and after, each with its calling service.
    callers: BTreeSet<([Caller; 2], String)>,
    edges: Vec<Edge>,
}

impl Calls {
    /// `classes` are the groups of the zone's proxies that the same policies select.
    pub(super) fn add_zone(
        &mut self,
        change: &ZoneChange<'_>,
        meshes: [&MeshWorld; 2],
        classes: &[Vec<&Key>],
    ) {
        let zone = change.worlds[1].zone();
        for (key, dataplane) in &meshes[1].dataplanes {
            let identities = meshes.map(|mesh| mesh.caller(zone, key, dataplane));
            self.callers.insert((identities, meshes[1].caller_name(key).to_owned()));
        }

        self.edges.extend_from_slice(&change.traffic.edges);
        self.add_destinations(zone, meshes, classes);
    }

    /// Adds the calls that are decided differently to `plan`.
    pub(super) fn finish(self, mesh: &str, plan: &mut Plan) {
        let Self { destinations, callers, edges } = self;

        // For each destination and outcome, the calling services.
        let mut flips = BTreeMap::<(&str, bool), BTreeSet<&str>>::new();
        let mut budget = MAX_EVALUATIONS;
        for (accesses, services) in &destinations {
            let Some(rest) = budget.checked_sub(callers.len()) else {
                plan.unchecked
                    .push(format!("mesh {mesh} is too large: other calls may change too"));
                break;
            };
            budget = rest;
            let authorizers =
                accesses.each_ref().map(|access| Some(access.as_ref()?.authorizer(mesh)));
            let mut flipped = [BTreeSet::new(), BTreeSet::new()];
            for (identities, name) in &callers {
                let [old, new] = [0, 1]
                    .map(|side| authorizers[side].as_ref().is_none_or(|it| it(&identities[side])));
                flipped[usize::from(new)].extend((old != new).then_some(name.as_str()));
            }
            for (to, allowed) in services.iter().flat_map(|to| [(to, false), (to, true)]) {
                flips
                    .entry((to, allowed))
                    .or_default()
                    .append(&mut flipped[usize::from(allowed)].clone());
            }
        }
        let mut traffic = BTreeMap::<(&str, &str), Rates>::new();
        for edge in &edges {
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
            plan.calls.extend(
                traffic.keys().filter(is_flipped).map(|(from, to)| change(from, to, allowed)),
            );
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

    fn add_destinations(&mut self, zone: &str, meshes: [&MeshWorld; 2], classes: &[Vec<&Key>]) {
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
                self.destinations.entry(accesses).or_default().insert(service);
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
}

fn access(mesh: &MeshWorld, selection: &Selection) -> Option<Access> {
    let cx = Context { mesh: &mesh.context, services: mesh };
    mesh.mtls.takes_tls.then(|| selection.access("", cx, &mut Report::default()))
}
