//! TrafficRoute: weighted routing and load balancing of outbound traffic.

use schemars::JsonSchema;
use serde::Deserialize;

use super::route_http::HttpRule;
use crate::SERVICE_TAG;
use crate::destination::Destination;
use crate::evaluate::{Apply, Severity};
use crate::kind::{Applied, Conf, Phase, PolicyType, Section, Shape, Usage};
use crate::kinds::{Unused, backend};
use crate::plan::{Backend, LoadBalancer, OutboundPlan};
use crate::policy::References;
use crate::tags::Tags;
use crate::violation::Field;

/// Envoy's default bounds of a hash ring.
const MIN_RING_SIZE: u64 = 1024;
const MAX_RING_SIZE: u64 = 8_000_000;

/// Where traffic goes. Exactly one of `split` and `destination` must be set.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TrafficRoute {
    /// Splits the traffic across destinations by weight.
    #[serde(default)]
    split: Vec<Split>,
    /// The algorithm that selects an instance. Defaults to round robin.
    load_balancer: Option<Balancer>,
    /// The tags of the instances that get all traffic. A tag that is `*` or absent keeps the value
    /// of the outbound.
    #[serde(default)]
    #[schemars(extend("format" = "selector"))]
    destination: Tags,
    /// Rules for HTTP requests. The first match applies, and other requests follow `split` or
    /// `destination`.
    #[serde(default)]
    #[schemars(length(max = 512))]
    http: Vec<HttpRule>,
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct Split {
    /// The destination's share of the traffic, relative to the others.
    weight: Option<u32>,
    /// The tags of the instances. A tag that is `*` or absent keeps the value of the outbound.
    #[serde(default)]
    #[schemars(extend("format" = "selector"))]
    destination: Tags,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Balancer {
    /// Selects the instances in turn.
    round_robin: Option<Empty>,
    /// Selects the least busy of a few random instances.
    least_request: Option<LeastRequest>,
    /// Uses a hash ring. A TrafficRoute has nothing to hash, so the choice is random, as in Kuma.
    ring_hash: Option<RingHash>,
    /// Selects a random instance.
    random: Option<Empty>,
    /// Uses a Maglev table. A TrafficRoute has nothing to hash, so the choice is random, as in Kuma.
    maglev: Option<Empty>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Empty {}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct LeastRequest {
    /// The number of instances to compare, at least 2. Defaults to 2.
    #[serde(default)]
    #[schemars(range(max = 1000))]
    choice_count: u32,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct RingHash {
    /// The hash function.
    hash_function: HashFunction,
    /// The minimum number of entries. Defaults to 1024.
    #[serde(default)]
    #[schemars(range(max = 8_000_000))]
    min_ring_size: u64,
    /// The maximum number of entries. Defaults to 8000000.
    #[serde(default)]
    #[schemars(range(max = 8_000_000))]
    max_ring_size: u64,
}

#[derive(Debug, PartialEq, Deserialize, JsonSchema)]
enum HashFunction {
    #[serde(rename = "XX_HASH")]
    Xx,
    #[serde(rename = "MURMUR_HASH_2")]
    Murmur2,
}

impl Balancer {
    fn to_plan(&self) -> Result<LoadBalancer, Violation> {
        let least_request = self.least_request.as_ref().map(|conf| match conf.choice_count {
            1 => Err(("leastRequest.choiceCount", "must be at least 2")),
            count => Ok(LoadBalancer::LeastRequest { choices: count.max(2), bias: None }),
        });
        let chosen = [
            self.round_robin.as_ref().map(|_| Ok(LoadBalancer::RoundRobin)),
            least_request,
            self.ring_hash.as_ref().map(RingHash::to_plan),
            self.random.as_ref().map(|_| Ok(LoadBalancer::Random)),
            self.maglev.as_ref().map(|_| Ok(LoadBalancer::Maglev(None))),
        ];
        let mut chosen = chosen.into_iter().flatten();
        match (chosen.next(), chosen.next()) {
            (first, None) => first.unwrap_or(Ok(LoadBalancer::RoundRobin)),
            _ => Err(("", "must have only one algorithm")),
        }
    }
}

/// A relative path and a reason.
type Violation = (&'static str, &'static str);

impl RingHash {
    fn to_plan(&self) -> Result<LoadBalancer, Violation> {
        let max_size = if self.max_ring_size == 0 { MAX_RING_SIZE } else { self.max_ring_size };
        let min_size = match self.min_ring_size {
            0 => MIN_RING_SIZE.min(max_size),
            size if size > max_size => {
                return Err(("ringHash.minRingSize", "must not exceed maxRingSize"));
            }
            size => size,
        };
        let is_murmur = self.hash_function == HashFunction::Murmur2;
        Ok(LoadBalancer::RingHash { is_murmur, min_size, max_size })
    }
}

/// The `split` and `destination` of a route or of one of its HTTP rules.
#[derive(Clone, Copy)]
pub(super) struct Targets<'a>(pub(super) &'a [Split], pub(super) &'a Tags);

impl<'a> Targets<'a> {
    fn shares(self) -> impl Iterator<Item = (&'a Tags, u32)> + Clone {
        let single = (!self.1.is_empty()).then_some((self.1, 1));
        let split = self.0.iter().map(|entry| (&entry.destination, entry.weight.unwrap_or(0)));
        single.into_iter().chain(split)
    }

    fn total_weight(self) -> u64 {
        self.shares().map(|(_, weight)| u64::from(weight)).sum()
    }

    pub(super) fn validate(self, at: &Field<'_>) {
        let Self(split, destination) = self;
        let has_service = |tags: &Tags, at: &Field<'_>| {
            let at = at.field("destination");
            at.key(SERVICE_TAG).ensure(tags.contains_key(SERVICE_TAG), "", "tag has to exist");
        };
        match (split.is_empty(), destination.is_empty()) {
            (true, true) => return at.reject(r#"requires either "destination" or "split""#),
            (false, false) => at.reject(r#""destination" and "split" are mutually exclusive"#),
            _ => {}
        }
        if !destination.is_empty() {
            has_service(destination, at);
        }
        for (at, entry) in at.each("split", split) {
            at.ensure(entry.weight.is_some(), "weight", "has to be set");
            has_service(&entry.destination, &at);
        }
        let total = self.total_weight();
        at.ensure(total > 0, "split", "the weights have to add up to more than 0");
        if total > u64::from(u32::MAX) {
            let reason =
                format!("the weights add up to {total}; Envoy allows at most {}", u32::MAX);
            at.field("split").reject(reason);
        }
    }

    /// Returns the backends for an outbound to `own`, which fills in wildcard and missing tags.
    pub(super) fn backends(self, own: &Destination) -> Result<Vec<Backend>, String> {
        match self.total_weight() {
            0 => return Err("its weights are all 0".to_owned()),
            total if total > u64::from(u32::MAX) => {
                return Err("its weights add up to over 2^32 - 1".to_owned());
            }
            _ => {}
        }
        Ok(backend::combine(self.shares().map(|(tags, weight)| (Some(inherit(tags, own)), weight))))
    }

    pub(super) fn add_to(self, references: &mut References) {
        let any = Destination { service: "*".into(), tags: Tags::new() };
        self.shares().for_each(|(tags, _)| references.add(inherit(tags, &any)));
    }
}

fn inherit(selector: &Tags, own: &Destination) -> Destination {
    let mut destination = own.clone();
    for (key, value) in selector.iter().filter(|(_, value)| *value != "*") {
        match key.as_str() {
            SERVICE_TAG => destination.service = value.as_str().into(),
            _ => drop(destination.tags.insert(key.clone(), value.clone())),
        }
    }
    destination
}

impl Conf for TrafficRoute {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        Targets(&self.split, &self.destination).validate(at);
        if let Some(Err((name, reason))) = self.load_balancer.as_ref().map(Balancer::to_plan) {
            at.field("loadBalancer").field(name).reject(reason);
        }
        at.each("http", &self.http).for_each(|(at, rule)| rule.validate(&at));
    }
}

impl PolicyType for TrafficRoute {
    const NAME: &'static str = "TrafficRoute";
    const ABOUT: &'static str = "Routes outbound traffic by weight and by HTTP matches. Only the most \
        specific one applies, and none where a MeshHTTPRoute or MeshTCPRoute does.";
    const SHAPE: Shape = Shape::Legacy { conf: Some(Section::new::<Self>(&[])) };
    const PHASE: Phase = Phase::Routes;
    const OVERRIDDEN_BY: &'static [&'static str] = &["MeshHTTPRoute", "MeshTCPRoute"];

    type Outbound = Self;
    type Inbound = Unused;

    fn outbound(conf: &Self, cx: &mut Apply<'_>, plan: &mut OutboundPlan) -> Applied {
        let backends = Targets(&conf.split, &conf.destination).backends(&plan.destination)?;
        let balancer = conf.load_balancer.as_ref().map(Balancer::to_plan).transpose();
        let balancer =
            balancer.map_err(|(name, reason)| format!("loadBalancer.{name} {reason}"))?;
        let routes = conf.http.iter().map(|rule| rule.to_plan(&plan.destination));
        plan.routes = routes.collect::<Result<_, _>>()?;
        (plan.backends, plan.balancer) = (backends, balancer.unwrap_or_default());
        let backends = plan.backends.iter().filter_map(|backend| backend.destination.as_ref());
        let all = backends.chain(plan.routes.iter().flat_map(|route| route.destinations()));
        plan.protocol = all.filter_map(|backend| cx.cx.services.protocol(&backend.service)).min();
        if !conf.http.is_empty() && plan.protocol.is_some() && !plan.is_http() {
            let message = "conf.http is skipped, because a destination is not an HTTP service";
            cx.note("http", Severity::Incomplete, message.to_owned());
        }
        Ok(())
    }

    fn references(conf: &Self, references: &mut References) {
        Targets(&conf.split, &conf.destination).add_to(references);
        conf.http.iter().for_each(|rule| rule.targets().add_to(references));
    }
}
