//! Selection of the items of policies whose configurations are merged.

use std::collections::BTreeMap;

use super::merge::Layer;
use super::{Context, Selection};
use crate::kind::items;
use crate::plan::{Client, RuleId};
use crate::policy::{Item, Policy};
use crate::target::TargetKind;

/// Returns whether a `to` item applies to all traffic to `service`.
pub(super) fn is_for_service(
    (policy, item): &(&Policy, &Item),
    service: &str,
    cx: Context<'_>,
) -> bool {
    higuma_meter::charge(1);
    let is_in = |namespace: &str| cx.services.runs_in(service, namespace, None);
    match (item.target.kind, cx.services.port(service)) {
        (TargetKind::Mesh, _) => policy.top.kind != TargetKind::MeshHTTPRoute,
        (_, Some(port)) => {
            item.target.to_service_ref().is_some_and(|to| policy.localize(to).matches(&port))
        }
        (TargetKind::MeshService, None) => {
            item.target.names_service(service, policy.namespace(), is_in)
        }
        _ => false,
    }
}

pub(super) fn service_layers<'a>(
    items: &[(&'a Policy, &'a Item)],
    service: &str,
    cx: Context<'_>,
) -> Vec<Layer<'a>> {
    let items = items.iter().filter(|entry| is_for_service(entry, service, cx));
    items.map(|(policy, item)| (*policy, &item.conf)).collect()
}

/// Returns whether a `to` item applies only to the rules of some MeshHTTPRoutes.
pub(super) fn targets_routes((policy, item): &(&Policy, &Item)) -> bool {
    policy.top.kind == TargetKind::MeshHTTPRoute || item.target.kind == TargetKind::MeshHTTPRoute
}

/// The route policies for one service, by the `matches` of their rules in JSON.
pub(super) struct RuleIndex<'a>(BTreeMap<String, Vec<&'a Policy>>);

impl<'a> RuleIndex<'a> {
    pub(super) fn new(selection: &'a Selection, service: &str, cx: Context<'_>) -> Self {
        let mut index = BTreeMap::<String, Vec<_>>::new();
        for policy in selection.policies() {
            let to = policy.to.iter().filter(|item| is_for_service(&(policy, item), service, cx));
            for rule in to.flat_map(|item| items(&item.conf["rules"])) {
                index.entry(rule["matches"].to_string()).or_default().push(policy);
            }
        }
        Self(index)
    }

    /// Returns the policies that have a rule with the same `matches`.
    pub(super) fn policies_with(&self, rule: &RuleId) -> &[&'a Policy] {
        self.0.get(&rule.matches).map_or(&[], Vec::as_slice)
    }
}

/// Returns the layers for a rule that `routes` have, or `None` if no item targets it. As in Kuma, a `to`
/// item for a route builds on those for the mesh, and a top-level reference also on those for the service.
pub(super) fn route_layers<'a>(
    items: &[(&'a Policy, &'a Item)],
    rule: &RuleId,
    routes: &[&Policy],
    service: &str,
    cx: Context<'_>,
) -> Option<Vec<Layer<'a>>> {
    let winner = routes.iter().find(|route| route.id == rule.policy)?;
    let is_by_item = |(policy, item): &(&Policy, &Item)| {
        item.target.kind == TargetKind::MeshHTTPRoute
            && item.target.selects_resource(winner.named(), policy.namespace())
    };
    let is_by_top = |(policy, _): &(&Policy, &Item)| {
        policy.top.kind == TargetKind::MeshHTTPRoute
            && routes
                .iter()
                .any(|route| policy.top.selects_resource(route.named(), policy.namespace()))
    };

    let has_item = items.iter().any(is_by_item);
    if !has_item && !items.iter().any(is_by_top) {
        return None;
    }

    let mut layers = Vec::new();
    for entry @ (policy, item) in items {
        let is_inherited = is_for_service(entry, service, cx)
            && (!has_item || item.target.kind == TargetKind::Mesh);
        if is_inherited || is_by_item(entry) || is_by_top(entry) {
            layers.push((*policy, &item.conf));
        }
    }
    Some(layers)
}

/// Groups an inbound's items into the configurations to apply. Unless they add up, each distinct
/// matcher merges the items that cover it, and a narrower matcher outranks any policy.
pub(super) fn by_client<'a>(
    mut items: Vec<(&'a Client, Layer<'a>)>,
    is_additive: bool,
) -> Vec<(&'a Client, Vec<Layer<'a>>)> {
    if is_additive {
        return items.into_iter().map(|(client, layer)| (client, vec![layer])).collect();
    }
    items.sort_by_key(|(client, _)| client.specificity());
    let mut groups = Vec::<(&Client, Vec<Layer<'a>>)>::new();
    for &(client, _) in &items {
        if !groups.iter().any(|(known, _)| *known == client) {
            let covering = items.iter().filter(|(wider, _)| wider.includes(client));
            groups.push((client, covering.map(|(_, layer)| *layer).collect()));
        }
    }
    groups
}
