//! Selection of the items of policies whose configurations are merged.

use super::Context;
use super::merge::Layer;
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

/// Returns whether a MeshHTTPRoute has a rule with the same `matches` for `service`.
pub(super) fn has_rule(route: &Policy, rule: &RuleId, service: &str, cx: Context<'_>) -> bool {
    let to = route.to.iter().filter(|item| is_for_service(&(route, item), service, cx));
    let mut rules = to.flat_map(|item| items(&item.conf["rules"]));
    rules.any(|other| serde_json::to_string(&other["matches"]).is_ok_and(|m| m == rule.matches))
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
