//! A compact tag map.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, DerefMut};

use litemap::LiteMap;
use serde::{Deserialize, Serialize, Serializer};

use crate::SERVICE_TAG;

/// Tags by key. Many sets hold a single tag, for which a sorted list needs a tenth of the memory of
/// a tree.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(from = "BTreeMap<String, String>")]
pub struct Tags(LiteMap<String, String>);

impl Tags {
    pub const fn new() -> Self {
        Self(LiteMap::new_vec())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Returns `tags` without the service tag.
pub fn subset_tags(tags: &Tags) -> Tags {
    let mut tags = tags.clone();
    tags.remove(SERVICE_TAG);
    tags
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
