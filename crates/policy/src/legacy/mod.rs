//! Policies of Kuma's older generation: they name sources and destinations by tags, and of those that match, one
//! rules alone.

mod permission;
mod route;

use std::cmp::Reverse;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use permission::{TrafficPermission, callers};
pub use route::{
    Destination, RouteConf, SplitEntry, TrafficRoute, UnusableShares, named_by, ruling_route,
};

use crate::plan::{By, PolicyName};
use crate::tags::Tags;

/// What proxies a policy is about: all tags match, `*` matches any value that is there.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Selector {
    #[serde(rename = "match")]
    pub tags: Tags,
}

impl Selector {
    /// Whether both can match the same tags with equal rank, so that the newer policy wins.
    pub fn ties_with(&self, other: &Self) -> bool {
        let compatible = |(key, value): (&String, &String)| {
            other.tags.get(key).is_none_or(|its| its == value || its == "*" || value == "*")
        };
        Rank::of(self) == Rank::of(other) && self.tags.iter().all(compatible)
    }

    pub fn matches(&self, tags: &Tags) -> bool {
        self.tags.iter().all(|(key, wanted)| match tags.get(key) {
            Some(value) => wanted == "*" || wanted == value,
            None => false,
        })
    }
}

/// A policy that is in force, with what decides between equally specific ones.
#[derive(Debug, PartialEq)]
pub struct Legacy<S> {
    by: By,
    created: i64,
    pub spec: S,
}

impl<S> Legacy<S> {
    /// `name` is the one that its owner gave it, equal in every zone; `created` in milliseconds since 1970.
    pub fn new(kind: &'static str, name: &str, created: i64, spec: S) -> Self {
        Self { by: Arc::new(PolicyName { kind, name: name.into() }), created, spec }
    }
}

/// How specific a match is: all tags count first, then those that ask for an exact value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    tags: usize,
    exact: usize,
}

impl Rank {
    fn of(selector: &Selector) -> Self {
        let exact = selector.tags.values().filter(|value| *value != "*").count();
        Self { tags: selector.tags.len(), exact }
    }

    fn plus(self, other: Self) -> Self {
        Self { tags: self.tags + other.tags, exact: self.exact + other.exact }
    }
}

/// The best selector that matches any of the tag sets.
fn best(selectors: &[Selector], tags: &[&Tags]) -> Option<Rank> {
    let matching = selectors.iter().filter(|s| tags.iter().any(|tags| s.matches(tags)));
    matching.map(Rank::of).max()
}

/// The most specific policy, then the youngest, then the first by name, then the first that is given.
fn ruling<'a, K, S>(
    ranked: impl Iterator<Item = (Rank, K, &'a Legacy<S>)>,
) -> Option<(K, &'a Legacy<S>)> {
    let weight = |(rank, _, policy): &(Rank, K, &'a Legacy<S>)| {
        Reverse((*rank, policy.created, Reverse(&*policy.by.name)))
    };
    ranked.min_by(|a, b| weight(a).cmp(&weight(b))).map(|(_, key, policy)| (key, policy))
}

#[cfg(test)]
mod tests;
