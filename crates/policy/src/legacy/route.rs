//! TrafficRoute: weighted routing of outbound traffic.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Legacy, Selector, best_rank, most_specific};
use crate::SERVICE_TAG;
use crate::plan::Value;
use crate::tags::{Tags, subset_tags};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TrafficRoute {
    pub sources: Vec<Selector>,
    /// The services to route. Each selector has only a `kuma.io/service` tag, which may be `*`.
    pub destinations: Vec<Selector>,
    pub conf: RouteConf,
}

/// A single destination or a weighted split. Exactly one of the two is set.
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

/// A weighted subset of a service's instances.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    pub service: Arc<str>,
    /// The subset's tags, excluding the service tag.
    pub tags: Tags,
    /// At least 1. The weights of one outbound add up to at most `u32::MAX`.
    pub weight: u32,
}

/// An error in a route's weights that prevents it from being applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidWeights {
    #[error("its weights are all 0")]
    AllZero,
    #[error("its weights add up to over 2^32 - 1")]
    Overflow,
}

/// Selects the route for traffic from a proxy with the tag sets `sources` to `service`.
pub fn select_route<'a, K>(
    routes: impl Iterator<Item = (K, &'a Legacy<TrafficRoute>)>,
    sources: &[&Tags],
    service: &str,
) -> Option<(K, &'a Legacy<TrafficRoute>)> {
    let destination = Tags::from([(SERVICE_TAG.to_owned(), service.to_owned())]);
    let ranked = routes.filter_map(|(key, policy)| {
        let source = best_rank(&policy.spec.sources, sources)?;
        let rank = best_rank(&policy.spec.destinations, &[&destination])?;
        Some((rank.plus(source), key, policy))
    });
    most_specific(ranked)
}

/// Returns the destination of an outbound that no route matches.
pub fn default_destinations(outbound: &Tags) -> Value<Vec<Destination>> {
    Value::default(vec![Destination { weight: 1, ..Destination::from_tags(outbound) }])
}

impl Destination {
    fn from_tags(tags: &Tags) -> Self {
        let service = tags.get(SERVICE_TAG).map_or("", String::as_str).into();
        Self { service, tags: subset_tags(tags), weight: 0 }
    }
}

impl Legacy<TrafficRoute> {
    /// Returns the weighted destinations of an outbound, sorted by service and tags.
    ///
    /// # Errors
    /// Fails if the weights are all zero or their sum overflows.
    pub fn destinations(&self, outbound: &Tags) -> Result<Value<Vec<Destination>>, InvalidWeights> {
        let conf = &self.spec.conf;
        let single = (!conf.destination.is_empty()).then_some((&conf.destination, 1));
        let split = conf.split.iter().map(|entry| (&entry.destination, entry.weight));
        let mut weights = BTreeMap::<(Arc<str>, Tags), u32>::new();
        let mut sum = 0_u32;
        for (selector, weight) in single.into_iter().chain(split).filter(|(_, weight)| *weight > 0)
        {
            sum = sum.checked_add(weight).ok_or(InvalidWeights::Overflow)?;
            let to = Destination::from_tags(&inherit_tags(selector, outbound));
            *weights.entry((to.service, to.tags)).or_default() += weight;
        }
        if sum == 0 {
            return Err(InvalidWeights::AllZero);
        }
        let all = weights.into_iter();
        let all = all.map(|((service, tags), weight)| Destination { service, tags, weight });
        let mut destinations = Value::default(Vec::new());
        destinations.set(Some(all.collect()), &self.name);
        Ok(destinations)
    }
}

/// Fills in wildcard and missing tags of `destination` from `outbound`.
fn inherit_tags(destination: &Tags, outbound: &Tags) -> Tags {
    let exact = destination.iter().filter(|(_, value)| *value != "*");
    let mut tags = outbound.clone();
    tags.extend(exact.map(|(key, value)| (key.clone(), value.clone())));
    tags
}
