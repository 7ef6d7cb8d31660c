//! A compact tag map, and the syntax of tags.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, DerefMut};

use litemap::LiteMap;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};

use crate::SERVICE_TAG;
use crate::violation::{Violations, path};

/// Tags by key. Many sets hold a single tag, for which a sorted list needs a tenth of the memory of
/// a tree.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, JsonSchema)]
#[serde(from = "BTreeMap<String, String>")]
#[schemars(with = "BTreeMap<String, String>")]
pub struct Tags(LiteMap<String, String>);

impl Tags {
    pub const fn new() -> Self {
        Self(LiteMap::new_vec())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether all keys and values [have the syntax of names](has_name_syntax).
    pub fn is_well_formed(&self) -> bool {
        self.iter().all(|(key, value)| has_name_syntax(key) && has_name_syntax(value))
    }
}

/// Returns `tags` without the service tag.
pub fn subset_tags(tags: &Tags) -> Tags {
    let mut tags = tags.clone();
    tags.remove(SERVICE_TAG);
    tags
}

/// The context of a tag set, which determines the allowed values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TagContext {
    /// Tags that describe a proxy.
    Proxy,
    /// Tags that select proxies. Values may contain `/` or be the wildcard `*`.
    Selector,
}

/// Maximum length of a tag name or value. Both appear in certificates, SNIs and cluster names.
const MAX_TAG_BYTES: usize = 255;

/// Maximum number of tags per proxy or selector. A zone ingress has a filter chain for each.
const MAX_TAGS: usize = 64;

/// Returns whether `text` has only letters, digits and `. - _ : /`. SNIs and the names of Envoy's resources use
/// other characters as delimiters.
pub fn has_name_syntax(text: &str) -> bool {
    text.bytes().all(|c| c.is_ascii_alphanumeric() || b".-_:/".contains(&c))
}

/// Checks the number and syntax of tags.
pub fn check(tags: &Tags, context: TagContext, at: &str, violations: &mut Violations) {
    let common = |c: u8| c.is_ascii_alphanumeric() || b".-_:".contains(&c);
    if tags.len() > MAX_TAGS {
        violations.add(at, format!("has {} tags; at most {MAX_TAGS} are allowed", tags.len()));
    }
    for (key, value) in tags {
        let field = path::key(at, key);
        for (part, text) in [("name", key), ("value", value)] {
            if text.len() > MAX_TAG_BYTES {
                let len = text.len();
                let reason =
                    format!("tag {part} has {len} bytes; at most {MAX_TAG_BYTES} are allowed");
                violations.add(&field, reason);
            }
        }
        if key.is_empty() {
            violations.add(&field, "tag name cannot be empty");
        } else if !has_name_syntax(key) {
            violations.add(&field, "tag name may contain only letters, digits and . - _ : /");
        }
        let selector = context == TagContext::Selector;
        if value.is_empty() {
            violations.add(&field, "tag value cannot be empty");
        } else if selector && value != "*" && !has_name_syntax(value) {
            let reason = "tag value must be * or contain only letters, digits and . - _ : /";
            violations.add(&field, reason);
        } else if !selector && !value.bytes().all(common) {
            violations.add(&field, "tag value may contain only letters, digits and . - _ :");
        }
    }
}

impl Deref for Tags {
    type Target = LiteMap<String, String>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Tags {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl fmt::Debug for Tags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl Serialize for Tags {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // `LiteMap` would serialize an empty map as a list.
        serializer.collect_map(self)
    }
}

impl From<BTreeMap<String, String>> for Tags {
    fn from(tags: BTreeMap<String, String>) -> Self {
        // Allocate the exact size. A growing `Vec` reserves at least four elements.
        let mut sorted = Vec::with_capacity(tags.len());
        sorted.extend(tags);
        Self(LiteMap::from_sorted_store_unchecked(sorted))
    }
}

impl<const N: usize> From<[(String, String); N]> for Tags {
    fn from(tags: [(String, String); N]) -> Self {
        tags.into_iter().collect()
    }
}

impl FromIterator<(String, String)> for Tags {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(tags: I) -> Self {
        Self(tags.into_iter().collect())
    }
}

impl Extend<(String, String)> for Tags {
    fn extend<I: IntoIterator<Item = (String, String)>>(&mut self, tags: I) {
        self.0.extend(tags);
    }
}

impl IntoIterator for Tags {
    type Item = (String, String);
    type IntoIter = <LiteMap<String, String> as IntoIterator>::IntoIter;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<'a> IntoIterator for &'a Tags {
    type Item = (&'a String, &'a String);
    type IntoIter = <&'a LiteMap<String, String> as IntoIterator>::IntoIter;

    fn into_iter(self) -> Self::IntoIter {
        (&self.0).into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serializes_as_json_object() {
        let tags = |json: &str| serde_json::from_str::<Tags>(json);
        for json in ["{}", r#"{"a":"1","b":"2"}"#] {
            assert_eq!(serde_json::to_string(&tags(json).unwrap()).unwrap(), json);
        }
        assert_eq!(tags(r#"{"b":"2","a":"1"}"#).unwrap(), tags(r#"{"a":"1","b":"2"}"#).unwrap());
        assert!(tags(r#"[["a","1"]]"#).is_err());
    }
}
