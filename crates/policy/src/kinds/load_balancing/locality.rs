//! Affinity within a zone, and failover between zones.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::plan::{Failover, Locality};
use crate::schema::formats::Percent;
use crate::violation::Field;

const DEFAULT_THRESHOLD: u32 = 500_000;

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct LocalityAwareness {
    /// Sends traffic to all zones alike, unless localZone or crossZone is set.
    disabled: Option<bool>,
    /// Preferences within the client's zone. With this, other zones get traffic only by crossZone.failover.
    local_zone: Option<LocalZone>,
    /// The zones to use if the client's own has too few healthy instances.
    cross_zone: Option<CrossZone>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct LocalZone {
    /// Prefers the instances that have the client's value of a tag. The first match counts.
    #[schemars(length(max = 8))]
    affinity_tags: Option<Vec<AffinityTag>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct AffinityTag {
    /// The tag's name.
    #[schemars(length(min = 1, max = 253), extend("examples" = ["rack"]))]
    key: String,
    /// The weight of those instances; all others together have 1. Defaults to 9 for the last tag, 90 for
    /// the one before, and so on.
    #[schemars(range(min = 1))]
    weight: Option<u32>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct CrossZone {
    /// Groups of zones in order of preference. A zone that no rule matches gets no traffic.
    #[schemars(length(max = 32))]
    failover: Option<Vec<Rule>>,
    /// When to start using the next group.
    failover_threshold: Option<Threshold>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Threshold {
    /// Traffic spills over once a smaller percentage of instances is healthy. Defaults to 50.
    percentage: Percent,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Rule {
    /// The clients' zones. Defaults to all.
    from: Option<From>,
    /// The zones to use.
    to: To,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct From {
    /// The names of the zones.
    #[schemars(length(min = 1))]
    zones: Vec<Zone>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[schemars(extend("examples" = ["east"]))]
struct Zone(#[schemars(length(min = 1, max = 253))] String);

#[derive(Debug, Deserialize, JsonSchema)]
struct To {
    /// None matches no zone, and ends the list.
    r#type: ToType,
    /// The zones for Only and AnyExcept.
    #[serde(default)]
    zones: Vec<Zone>,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize, JsonSchema)]
enum ToType {
    None,
    Only,
    Any,
    AnyExcept,
}

fn names(zones: &[Zone]) -> Vec<String> {
    zones.iter().map(|zone| zone.0.clone()).collect()
}

impl LocalityAwareness {
    pub(super) fn is_empty(&self) -> bool {
        self.disabled.is_none() && self.local_zone.is_none() && self.cross_zone.is_none()
    }

    fn tags(&self) -> &[AffinityTag] {
        self.local_zone.as_ref().and_then(|zone| zone.affinity_tags.as_deref()).unwrap_or_default()
    }

    fn rules(&self) -> &[Rule] {
        self.cross_zone.as_ref().and_then(|zones| zones.failover.as_deref()).unwrap_or_default()
    }

    fn threshold(&self) -> u32 {
        let threshold =
            self.cross_zone.as_ref().and_then(|zones| zones.failover_threshold.as_ref());
        threshold.map_or(DEFAULT_THRESHOLD, |threshold| threshold.percentage.per_million())
    }

    pub(super) fn validate(&self, at: &Field<'_>) {
        let weights = self.tags().iter().filter(|tag| tag.weight.is_some()).count();
        let reason = "must have a weight for all tags or for none";
        at.ensure(weights == 0 || weights == self.tags().len(), "localZone.affinityTags", reason);
        at.ensure(
            self.threshold() > 0,
            "crossZone.failoverThreshold.percentage",
            "must be greater than zero",
        );
        for (at, Rule { to, .. }) in at.field("crossZone").each("failover", self.rules()) {
            at.union(&[(
                "to.zones",
                matches!(to.r#type, ToType::Only | ToType::AnyExcept),
                !to.zones.is_empty(),
            )]);
        }
    }

    pub(super) fn to_plan(&self) -> Locality {
        let defaults =
            std::iter::successors(Some(9), |weight: &u32| Some(weight.saturating_mul(10)));
        let tags = self.tags().iter().rev().zip(defaults);
        let mut affinity: Vec<_> =
            tags.map(|(tag, default)| (tag.key.clone(), tag.weight.unwrap_or(default))).collect();
        affinity.reverse();
        let rules = self.rules().iter().map(|Rule { from, to }| Failover {
            from: from.as_ref().map(|from| names(&from.zones)).unwrap_or_default(),
            only: (to.r#type == ToType::Only).then(|| names(&to.zones)),
            except: if to.r#type == ToType::AnyExcept { names(&to.zones) } else { Vec::new() },
            is_last: to.r#type == ToType::None,
        });
        let has_rules = self.local_zone.is_some() || self.cross_zone.is_some();
        let failover = if has_rules { rules.collect() } else { vec![Failover::default()] };
        Locality {
            is_disabled: self.disabled == Some(true) && !has_rules,
            affinity,
            failover,
            threshold: self.threshold(),
        }
    }
}
