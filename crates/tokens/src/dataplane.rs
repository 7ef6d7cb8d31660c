//! Tokens of proxies: what they let a proxy be.

use std::collections::{BTreeMap, BTreeSet};

use higuma_model::spec::{Dataplane, PROTOCOL_TAG, ZONE_TAG};
use higuma_model::{Key, Labels};
use serde::{Deserialize, Deserializer, Serialize};

use crate::jwt::Claims;
use crate::term::Term;

/// Names what several proxies do the same; Kuma's label.
const WORKLOAD: &str = "kuma.io/workload";
/// What a token may be for; empty is the same.
const DATAPLANE: &str = "dataplane";
/// Tags that a strict token need not list: the control plane sets the zone, and the protocol identifies no one.
const IMPLICIT_TAGS: [&str; 2] = [ZONE_TAG, PROTOCOL_TAG];

/// What a dataplane token says; Kuma's names. What is empty is not asked for, but for the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataplaneClaims {
    #[serde(rename = "Name", default)]
    pub name: String,
    #[serde(rename = "Mesh")]
    pub mesh: String,
    /// The values that a proxy may have, by tag.
    #[serde(rename = "Tags", default, deserialize_with = "or_null")]
    pub tags: BTreeMap<String, Vec<String>>,
    /// Requires every tag in `tags` on every inbound, and forbids all others except zone and protocol. Not in Kuma.
    #[serde(rename = "StrictTags", default, skip_serializing_if = "std::ops::Not::not")]
    pub strict_tags: bool,
    #[serde(rename = "Type", default)]
    pub kind: String,
    #[serde(rename = "Workload", default)]
    pub workload: String,
    #[serde(flatten)]
    pub term: Term,
}

impl Claims for DataplaneClaims {
    const STRANGE: &'static str = "its claims are not those of a dataplane token";

    fn term(&self) -> &Term {
        &self.term
    }
}

/// What a proxy is that its token or certificate does not let it be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotItsToken {
    #[error("its credential is for proxies of mesh {0:?}, and this one is in mesh {1:?}")]
    Mesh(String, String),
    #[error("its credential is for proxy {0:?}, and this one is {1:?}")]
    Name(String, String),
    #[error("its credential is for a {0:?}, and this is a dataplane")]
    Type(String),
    #[error("its credential is for proxies with tag {0:?}, and this one has none")]
    Untagged(String),
    #[error("its credential lets {tag:?} be {allowed:?}, and this proxy has {has:?}")]
    Tag { tag: String, allowed: Vec<String>, has: String },
    #[error("its credential has strict tags and does not list tag {0:?}")]
    UnlistedTag(String),
    #[error("its credential has strict tags and requires tag {0:?} on every inbound")]
    PartlyTagged(String),
    #[error("its credential is for zone {0:?}, and this is zone {1:?}")]
    Zone(String, String),
    #[error("its credential is for {0:?}, and this is an ingress")]
    Scope(Vec<String>),
    #[error("its credential is for workload {0:?}, and this proxy's label {WORKLOAD} says {1:?}")]
    Workload(String, String),
}

impl DataplaneClaims {
    /// Whether the token is for a proxy of this name.
    ///
    /// # Errors
    /// It is for another one.
    pub fn names(&self, key: &Key) -> Result<(), NotItsToken> {
        if self.mesh != key.mesh() {
            return Err(NotItsToken::Mesh(self.mesh.clone(), key.mesh().to_owned()));
        }
        if !self.name.is_empty() && self.name != key.name() {
            return Err(NotItsToken::Name(self.name.clone(), key.name().to_owned()));
        }
        if !self.kind.is_empty() && self.kind != DATAPLANE {
            return Err(NotItsToken::Type(self.kind.clone()));
        }
        Ok(())
    }

    /// Whether a proxy may be what its document says.
    ///
    /// # Errors
    /// The first thing that it may not be.
    pub fn cover(
        &self,
        key: &Key,
        labels: &Labels,
        dataplane: &Dataplane,
    ) -> Result<(), NotItsToken> {
        self.names(key)?;
        let networking = &dataplane.networking;
        let inbounds = networking.inbound.iter().map(|inbound| &inbound.tags);
        let all: Vec<_> = inbounds.chain(networking.gateway.iter().map(|one| &one.tags)).collect();
        for (tag, allowed) in &self.tags {
            let has: BTreeSet<_> = all.iter().filter_map(|tags| tags.get(tag)).collect();
            if has.is_empty() {
                return Err(NotItsToken::Untagged(tag.clone()));
            }
            if let Some(has) = has.into_iter().find(|value| !allowed.contains(value)) {
                let (tag, allowed, has) = (tag.clone(), allowed.clone(), has.clone());
                return Err(NotItsToken::Tag { tag, allowed, has });
            }
        }
        for tags in all.iter().filter(|_| self.strict_tags) {
            let allowed = |tag: &str| self.tags.contains_key(tag) || IMPLICIT_TAGS.contains(&tag);
            if let Some(tag) = tags.keys().find(|tag| !allowed(tag)) {
                return Err(NotItsToken::UnlistedTag(tag.clone()));
            }
            if let Some(tag) = self.tags.keys().find(|tag| !tags.contains_key(*tag)) {
                return Err(NotItsToken::PartlyTagged(tag.clone()));
            }
        }
        let workload = labels.get(WORKLOAD).map_or("", String::as_str);
        if !self.workload.is_empty() && self.workload != workload {
            return Err(NotItsToken::Workload(self.workload.clone(), workload.to_owned()));
        }
        Ok(())
    }
}

/// Kuma writes no tags as null.
fn or_null<'de, T: Default + Deserialize<'de>, D: Deserializer<'de>>(
    from: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use higuma_model::Timestamp;
    use higuma_model::testing::dataplane;

    use super::*;

    fn token(change: impl Fn(&mut DataplaneClaims)) -> DataplaneClaims {
        let mut claims = DataplaneClaims {
            name: String::new(),
            mesh: "default".to_owned(),
            tags: BTreeMap::new(),
            strict_tags: false,
            kind: String::new(),
            workload: String::new(),
            term: Term::new(Timestamp(0), 60).unwrap(),
        };
        change(&mut claims);
        claims
    }

    #[test]
    fn a_token_lets_a_proxy_be_what_it_names_and_nothing_else() {
        let web = dataplane("web-1").tag("kuma.io/service", "web").tag("team", "shop").inbound(80);
        let document = web.document();
        let spec = serde_json::Value::Object(document.spec.clone());
        let spec: Dataplane = serde_json::from_value(spec).unwrap();
        let mut labels = Labels::from([(WORKLOAD.to_owned(), "shop".to_owned())]);
        let says = |claims: &DataplaneClaims, labels: &Labels| {
            claims.cover(&document.key(), labels, &spec).map_err(|why| why.to_string())
        };
        let tag = |tag: &'static str, allowed: &'static [&'static str]| {
            token(|claims| {
                let allowed = allowed.iter().map(|&one| one.to_owned()).collect();
                claims.tags.insert(tag.to_owned(), allowed);
            })
        };
        for (claims, refused) in [
            (token(|_| {}), ""),
            (token(|claims| claims.name = "web-1".to_owned()), ""),
            (token(|claims| claims.kind = "dataplane".to_owned()), ""),
            (token(|claims| claims.workload = "shop".to_owned()), ""),
            (tag("kuma.io/service", &["api", "web"]), ""),
            (token(|claims| claims.mesh = "other".to_owned()), "of mesh \"other\""),
            (token(|claims| claims.name = "web-2".to_owned()), "proxy \"web-2\""),
            (token(|claims| claims.kind = "ingress".to_owned()), "a \"ingress\""),
            (token(|claims| claims.workload = "pay".to_owned()), "workload \"pay\""),
            (tag("kuma.io/service", &["api"]), "has \"web\""),
            (tag("version", &["v1"]), "has none"),
            (tag("team", &[]), "has \"shop\""),
        ] {
            match says(&claims, &labels) {
                Ok(()) => assert_eq!(refused, "", "{claims:?}"),
                Err(why) => assert!(!refused.is_empty() && why.contains(refused), "{why}"),
            }
        }
        labels.clear();
        assert!(says(&token(|claims| claims.workload = "shop".to_owned()), &labels).is_err());
    }
}
