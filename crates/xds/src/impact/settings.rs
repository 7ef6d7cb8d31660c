//! The settings that differ between two states.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use higuma_api::PolicyRef;
use higuma_api::plan::{Plan, SettingChange};
use higuma_policy::plan::Client;
use higuma_policy::{Context, Destination, Effective, Place, Protocol, Report, Selection};
use serde_json::Value;

use super::MAX_LISTED;
use crate::plan::ProxyPlan;
use crate::rules::{applied, fields, policy_ref};
use crate::world::MeshWorld;
use crate::{Proxy, names};

/// The JSON of the changed values of one mesh, with an allowance for each change.
const MAX_COMPARED_BYTES: usize = 16 << 20;
const CHANGE_BYTES: usize = 64;

/// The part of a proxy that a [`Selection`] was made for.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Part {
    Proxy,
    Inbound(String, Protocol),
    Outbound(Destination),
}

/// The number of a zone's proxies that go from one selection to another.
#[derive(Default)]
pub(super) struct Transitions(HashMap<(Part, [Selection; 2]), usize>);

impl Transitions {
    /// Records the changed selections of `count` proxies like `proxy`.
    pub(super) fn add(
        &mut self,
        proxy: &Proxy,
        count: usize,
        meshes: [&MeshWorld; 2],
        plans: &[ProxyPlan; 2],
    ) {
        let Some(dataplane) = meshes[1].dataplanes.get(&proxy.key) else { return };
        let target = meshes[1].proxy(&proxy.zone, &proxy.key, dataplane);
        let selectors = meshes.map(|mesh| mesh.policies.selector(&target));
        let mut parts = vec![(Part::Proxy, meshes.map(|mesh| mesh.policies.for_proxy(&target)))];
        for (index, inbound) in dataplane.networking.inbound.iter().enumerate() {
            let part = Part::Inbound(inbound.service().to_owned(), inbound.protocol());
            parts.push((part, selectors.each_ref().map(|selector| selector.inbound(index))));
        }
        let outbounds = plans.iter().flat_map(|plan| &plan.outbounds);
        for to in outbounds.map(|it| &it.outbound.plan.destination).collect::<BTreeSet<_>>() {
            let selections = [0, 1].map(|side| selectors[side].outbound(&to.service, meshes[side]));
            parts.push((Part::Outbound(to.clone()), selections));
        }
        for part in parts.into_iter().filter(|(_, [old, new])| old != new) {
            *self.0.entry(part).or_default() += count;
        }
    }
}

/// What identifies and orders a [`SettingChange`].
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ChangeKey {
    traffic: String,
    place: (String, String),
    before: String,
    after: String,
    policy: PolicyRef,
}

/// The changed settings of a mesh.
#[derive(Default)]
pub(super) struct Settings {
    changes: BTreeMap<ChangeKey, SettingChange>,
    compared_bytes: usize,
    is_incomplete: bool,
}

impl Settings {
    pub(super) fn add_zone(
        &mut self,
        mesh: &str,
        meshes: [&MeshWorld; 2],
        transitions: Transitions,
    ) {
        for ((part, selections), proxies) in transitions.0 {
            if self.compared_bytes >= MAX_COMPARED_BYTES {
                self.is_incomplete = true;
                break;
            }

            let [old, new] = [0, 1].map(|side| evaluate(&part, &selections[side], meshes[side]));
            for place in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
                let [before, after] =
                    [&old, &new].map(|all| all.get(place).map_or(&Value::Null, |it| &it.0));
                let Some((_, policy)) =
                    new.get(place).or_else(|| old.get(place)).filter(|_| before != after)
                else {
                    continue;
                };
                let change = || SettingChange {
                    mesh: mesh.to_owned(),
                    traffic: describe(&part),
                    scope: place.0.clone(),
                    field: place.1.clone(),
                    before: before.clone(),
                    after: after.clone(),
                    policy: policy.clone(),
                    proxies: 0,
                };
                let key = ChangeKey {
                    traffic: describe(&part),
                    place: place.clone(),
                    before: before.to_string(),
                    after: after.to_string(),
                    policy: policy.clone(),
                };
                self.compared_bytes += CHANGE_BYTES + key.before.len() + key.after.len();
                self.changes.entry(key).or_insert_with(change).proxies += proxies;
            }
        }
    }

    pub(super) fn finish(self, mesh: &str, plan: &mut Plan) {
        if self.is_incomplete {
            plan.unchecked.push(format!("mesh {mesh} has too many settings to compare them all"));
        }

        plan.total_settings += self.changes.len();
        let room = MAX_LISTED.saturating_sub(plan.settings.len());
        plan.settings.extend(self.changes.into_values().take(room));
    }
}

fn describe(part: &Part) -> String {
    match part {
        Part::Proxy => "proxy".to_owned(),
        Part::Inbound(service, _) => format!("inbound {service}"),
        Part::Outbound(to) => {
            format!("outbound {}", Destination { service: names::short(&to.service), ..to.clone() })
        }
    }
}

/// Returns each value and its policy, by scope and field.
fn evaluate(
    part: &Part,
    selection: &Selection,
    mesh: &MeshWorld,
) -> BTreeMap<(String, String), (Value, PolicyRef)> {
    let (cx, mut report) = (Context { mesh: &mesh.context, services: mesh }, Report::detailed());
    match part {
        Part::Proxy => drop(selection.proxy(cx, &mut report)),
        Part::Inbound(service, protocol) => {
            drop(selection.inbound(service, *protocol, cx, &mut report))
        }
        Part::Outbound(to) => drop(selection.outbound(to, cx, &mut report)),
    }
    let mut settings = BTreeMap::new();
    for effective in applied(&report) {
        // The lists of several permissions add up, so each has its own entry.
        let is_list = ["allow", "deny", "allowWithShadowDeny"]
            .iter()
            .any(|it| effective.conf.get(it).is_some());
        for (path, value, policy) in fields(effective) {
            let scope = scope(effective)
                + &if is_list { format!(" {}", policy.name) } else { String::new() };
            settings.insert((scope, path), (value.clone(), policy_ref(policy)));
        }
    }
    settings
}

fn scope(Effective { kind, place, .. }: &Effective) -> String {
    match place {
        Place::Proxy | Place::Outbound | Place::Inbound(Client::Any) => (*kind).to_owned(),
        Place::Inbound(Client::Tagged(tags)) => {
            format!("{kind} from {}", Destination::from_tags(tags))
        }
        Place::Inbound(Client::Spiffe { id, .. }) => format!("{kind} from {id}"),
        Place::Route(rule) => format!("{kind} on route {}", rule.policy.name),
    }
}
