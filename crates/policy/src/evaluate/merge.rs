//! Merging of configurations, with the origin of each field.
//!
//! Configurations are JSON merge patches (RFC 7396): objects merge by key, and anything else is
//! replaced. The exceptions are lists whose names start with `append`, which are concatenated, and the
//! list `rules` of a route, whose entries merge by their `matches`.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::kind::items;
use crate::policy::Policy;
use crate::violation::path;

/// A configuration and the policy that it is from.
pub(super) type Layer<'a> = (&'a Policy, &'a Value);

/// The policy that set each field, by its path.
pub(super) type Origins<'a> = BTreeMap<String, &'a Policy>;

const RULES: &str = "rules";

/// Merges `layers`, of which later ones take precedence.
pub(super) fn merge<'a>(layers: &[Layer<'a>]) -> (Value, Origins<'a>) {
    let mut origins = Origins::new();
    (merge_at("", layers, &mut origins), origins)
}

fn merge_at<'a>(at: &str, layers: &[Layer<'a>], origins: &mut Origins<'a>) -> Value {
    let Some(&(policy, last)) = layers.last() else { return Value::Null };
    if at == RULES {
        return merge_rules(layers, origins);
    }
    if at.rsplit('.').next().is_some_and(|name| name.starts_with("append")) && last.is_array() {
        let all = layers
            .iter()
            .flat_map(|&(policy, list)| items(list).iter().map(move |it| (policy, it)));
        let all = all.enumerate().map(|(index, (policy, item))| {
            origins.insert(path::index(at, index), policy);
            item.clone()
        });
        return all.collect();
    }
    // An OpenTelemetry body is within a list, so every object here has a fixed set of fields.
    if !last.is_object() {
        origins.insert(at.to_owned(), policy);
        return last.clone();
    }
    let mut merged = Map::new();
    for key in layers.iter().filter_map(|(_, value)| value.as_object()).flat_map(Map::keys) {
        if !merged.contains_key(key) {
            let field =
                layers.iter().filter_map(|&(policy, value)| Some((policy, value.get(key)?)));
            let field = merge_at(&path::join(at, key), &field.collect::<Vec<_>>(), origins);
            merged.insert(key.clone(), field);
        }
    }
    if merged.is_empty() {
        origins.insert(at.to_owned(), policy);
    }
    Value::Object(merged)
}

/// Lists the rules of the winning layer first. Rules with equal `matches` become one.
fn merge_rules<'a>(layers: &[Layer<'a>], origins: &mut Origins<'a>) -> Value {
    let mut groups = Vec::<Vec<Layer<'a>>>::new();
    let mut positions = BTreeMap::new();
    for &(policy, rules) in layers.iter().rev() {
        for rule in items(rules) {
            let position = *positions.entry(rule["matches"].to_string()).or_insert(groups.len());
            groups.resize_with(groups.len().max(position + 1), Vec::new);
            groups[position].push((policy, rule));
        }
    }
    let rules = groups.into_iter().enumerate().map(|(index, mut group)| {
        group.reverse();
        merge_at(&path::index(RULES, index), &group, origins)
    });
    rules.collect()
}
