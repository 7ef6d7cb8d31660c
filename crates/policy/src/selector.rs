//! The tag selectors of Kuma's legacy policies, of which only the most specific match applies.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::SERVICE_TAG;
use crate::tags::Tags;

/// A tag selector.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
pub struct TagSelector {
    /// The tags that must all match. The value `*` matches any value of a tag that is present.
    #[serde(rename = "match", default)]
    #[schemars(extend("format" = "selector"))]
    pub tags: Tags,
}

impl TagSelector {
    pub fn matches(&self, tags: &Tags) -> bool {
        higuma_meter::charge(1 + self.tags.len());
        self.tags.iter().all(|(key, expected)| {
            tags.get(key).is_some_and(|value| expected == "*" || expected == value)
        })
    }

    /// Returns whether the selector matches a destination, whose only tag is its service.
    pub(crate) fn matches_service(&self, service: &str) -> bool {
        higuma_meter::charge(1);
        self.tags
            .iter()
            .all(|(key, value)| key == SERVICE_TAG && (value == "*" || value == service))
    }

    /// Returns whether both can match the same tags with equal rank, so that the newer policy wins.
    pub fn ties_with(&self, other: &Self) -> bool {
        let compatible = |(key, value): (&String, &String)| {
            other.tags.get(key).is_none_or(|other_value| {
                other_value == value || other_value == "*" || value == "*"
            })
        };
        self.rank() == other.rank() && self.tags.iter().all(compatible)
    }

    fn rank(&self) -> Rank {
        Rank { tags: self.tags.len(), exact: self.tags.values().filter(|tag| *tag != "*").count() }
    }
}

/// The specificity of a selector: its number of tags, then its number of exact values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    tags: usize,
    exact: usize,
}

impl Rank {
    /// Returns the highest rank among the selectors that satisfy `matches`.
    pub(crate) fn best(
        selectors: &[TagSelector],
        matches: impl Fn(&TagSelector) -> bool,
    ) -> Option<Self> {
        selectors.iter().filter(|selector| matches(selector)).map(TagSelector::rank).max()
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        Self { tags: self.tags + other.tags, exact: self.exact + other.exact }
    }
}
