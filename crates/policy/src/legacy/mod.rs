//! Kuma's legacy policies. They select sources and destinations by tags, and only the most specific
//! match applies.

mod permission;
mod route;

use std::cmp::Reverse;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use permission::{TrafficPermission, callers};
pub use route::{
    Destination, InvalidWeights, RouteConf, SplitEntry, TrafficRoute, default_destinations,
    select_route,
};

use crate::plan::{PolicyName, PolicyRef};
use crate::tags::Tags;

/// A tag selector. All tags must match, and `*` matches any value of a tag that is present.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Selector {
    #[serde(rename = "match")]
    pub tags: Tags,
}

impl Selector {
    /// Returns whether both can match the same tags with equal rank, so that the newer policy wins.
    pub fn ties_with(&self, other: &Self) -> bool {
        let compatible = |(key, value): (&String, &String)| {
            other.tags.get(key).is_none_or(|other_value| {
                other_value == value || other_value == "*" || value == "*"
            })
        };
        Rank::new(self) == Rank::new(other) && self.tags.iter().all(compatible)
    }

    pub fn matches(&self, tags: &Tags) -> bool {
        self.tags.iter().all(|(key, expected)| match tags.get(key) {
            Some(value) => expected == "*" || expected == value,
            None => false,
        })
    }
}

/// A legacy policy with the metadata that breaks ties between equally specific matches.
#[derive(Debug, PartialEq)]
pub struct Legacy<S> {
    name: PolicyRef,
    created: i64,
    pub spec: S,
}

impl<S> Legacy<S> {
    /// Creates a policy. `name` is the name at its owner, which is the same in every zone.
    /// `created` is in Unix milliseconds.
    pub fn new(kind: &'static str, name: &str, created: i64, spec: S) -> Self {
        Self { name: Arc::new(PolicyName { kind, name: name.into() }), created, spec }
    }
}

/// The specificity of a selector: its number of tags, then its number of exact values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    tags: usize,
    exact: usize,
}

impl Rank {
    fn new(selector: &Selector) -> Self {
        let exact = selector.tags.values().filter(|value| *value != "*").count();
        Self { tags: selector.tags.len(), exact }
    }

    fn plus(self, other: Self) -> Self {
        Self { tags: self.tags + other.tags, exact: self.exact + other.exact }
    }
}

/// Returns the highest rank among the selectors that match any of the tag sets.
fn best_rank(selectors: &[Selector], tags: &[&Tags]) -> Option<Rank> {
    let matching = selectors.iter().filter(|s| tags.iter().any(|tags| s.matches(tags)));
    matching.map(Rank::new).max()
}

/// Returns the most specific policy. Ties go to the newest, then by name, then by input order.
fn most_specific<'a, K, S>(
    ranked: impl Iterator<Item = (Rank, K, &'a Legacy<S>)>,
) -> Option<(K, &'a Legacy<S>)> {
    let sort_key = |(rank, _, policy): &(Rank, K, &'a Legacy<S>)| {
        Reverse((*rank, policy.created, Reverse(&*policy.name.name)))
    };
    ranked.min_by(|a, b| sort_key(a).cmp(&sort_key(b))).map(|(_, key, policy)| (key, policy))
}

#[cfg(test)]
mod tests;
