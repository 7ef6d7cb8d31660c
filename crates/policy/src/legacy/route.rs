//! TrafficRoute: where the traffic to a service goes.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Legacy, Selector, best, ruling};
use crate::SERVICE_TAG;
use crate::plan::Value;
use crate::tags::{Tags, narrowing};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TrafficRoute {
    pub sources: Vec<Selector>,
    /// The services whose traffic it is about: exactly a `kuma.io/service`, or `*`.
    pub destinations: Vec<Selector>,
    pub conf: RouteConf,
}

/// Where the traffic goes: one destination, or several by weight. Exactly one of the two is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RouteConf {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub split: Vec<SplitEntry>,
    #[serde(skip_serializing_if = "Tags::is_empty")]
    pub destination: Tags,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SplitEntry {
    pub weight: u32,
    pub destination: Tags,
}

/// Instances of a service, and their share of an outbound's traffic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    pub service: Arc<str>,
    /// What the instances have beside the service's own tag.
    pub tags: Tags,
    /// At least 1; all of an outbound together fit 32 bits.
    pub weight: u32,
}

/// Why a route rules nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnusableShares {
    #[error("its weights are all 0")]
    None,
    #[error("its weights add up to over 2^32 - 1")]
    TooMany,
}

/// The one route that rules what a proxy with these tag sets sends to a service.
pub fn ruling_route<'a, K>(
    routes: impl Iterator<Item = (K, &'a Legacy<TrafficRoute>)>,
    sources: &[&Tags],
    service: &str,
) -> Option<(K, &'a Legacy<TrafficRoute>)> {
    let destination = Tags::from([(SERVICE_TAG.to_owned(), service.to_owned())]);
    let ranked = routes.filter_map(|(key, policy)| {
        let source = best(&policy.spec.sources, sources)?;
        let rank = best(&policy.spec.destinations, &[&destination])?;
        Some((rank.plus(source), key, policy))
    });
    ruling(ranked)
}

/// What an outbound with these tags names itself: there its traffic goes where no route rules it.
pub fn named_by(outbound: &Tags) -> Value<Vec<Destination>> {
    Value::default(vec![Destination { weight: 1, ..Destination::of(outbound) }])
}

impl Destination {
    fn of(tags: &Tags) -> Self {
        let service = tags.get(SERVICE_TAG).map_or("", String::as_str).into();
        Self { service, tags: narrowing(tags), weight: 0 }
    }
}

impl Legacy<TrafficRoute> {
    /// Where it sends the traffic of an outbound with these tags, by service and tags.
    ///
    /// # Errors
    /// Its weights are no shares.
    pub fn destinations(&self, outbound: &Tags) -> Result<Value<Vec<Destination>>, UnusableShares> {
        let conf = &self.spec.conf;
        let single = (!conf.destination.is_empty()).then_some((&conf.destination, 1));
        let split = conf.split.iter().map(|entry| (&entry.destination, entry.weight));
        let mut shares = BTreeMap::<(Arc<str>, Tags), u32>::new();
        let mut sum = 0_u32;
        for (named, weight) in single.into_iter().chain(split).filter(|(_, weight)| *weight > 0) {
            sum = sum.checked_add(weight).ok_or(UnusableShares::TooMany)?;
            let to = Destination::of(&filled(named, outbound));
            *shares.entry((to.service, to.tags)).or_default() += weight;
        }
        if sum == 0 {
            return Err(UnusableShares::None);
        }
        let all = shares.into_iter();
        let all = all.map(|((service, tags), weight)| Destination { service, tags, weight });
        let mut destinations = Value::default(Vec::new());
        destinations.set(Some(all.collect()), &self.by);
        Ok(destinations)
    }
}

/// Wildcards and what a destination does not name come from the outbound.
fn filled(destination: &Tags, outbound: &Tags) -> Tags {
    let exact = destination.iter().filter(|(_, value)| *value != "*");
    let mut tags = outbound.clone();
    tags.extend(exact.map(|(key, value)| (key.clone(), value.clone())));
    tags
}
