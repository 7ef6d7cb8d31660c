//! MeshLoadBalancingStrategy: the choice of an instance and a zone.

mod hash;
mod locality;

use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use super::{ANY_DESTINATION, PROXIES_OR_ROUTE, Unused};
use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage, items};
use crate::plan::{ClusterSettings, LoadBalancer, OutboundPlan, RoutePlan};
use crate::role::PolicyRole;
use crate::schema::formats::Decimal;
use crate::violation::Field;
use hash::Hash;
use locality::LocalityAwareness;

/// Envoy's defaults.
const MIN_RING_SIZE: u64 = 1024;
const MAX_RING_SIZE: u64 = LoadBalancer::DEFAULT_MAX_RING_SIZE;
/// In a producer policy, the default maximum size of a ring as a multiple of its minimum. Envoy
/// grows a ring to its maximum if the weights of the instances differ enough.
const PRODUCER_RING_GROWTH: u64 = 4;

/// How a client chooses an instance.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct MeshLoadBalancingStrategy {
    /// The preferred instances and zones. With any policy of this kind, the client's own zone comes first.
    #[serde(default)]
    locality_awareness: LocalityAwareness,
    /// The algorithm. Defaults to RoundRobin.
    load_balancer: Option<Balancer>,
    /// The parts of a request that RingHash and Maglev hash. A request without them goes to any instance.
    #[schemars(length(max = 16))]
    hash_policies: Option<Vec<Hash>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Balancer {
    /// The algorithm. The field of the same name configures it.
    r#type: Algorithm,
    /// Takes the instances in turn.
    #[serde(rename = "roundRobin")]
    _round_robin: Option<Empty>,
    /// Takes the least busy of some random instances.
    #[serde(default)]
    least_request: LeastRequest,
    /// Consistent hashing on a ring.
    #[serde(default)]
    ring_hash: RingHash,
    /// Takes any instance.
    #[serde(rename = "random")]
    _random: Option<Empty>,
    /// Consistent hashing with a table, which is faster but moves more keys on a change.
    #[serde(default)]
    maglev: Maglev,
}

#[derive(Debug, Deserialize, JsonSchema)]
enum Algorithm {
    RoundRobin,
    LeastRequest,
    RingHash,
    Random,
    Maglev,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Empty {}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct LeastRequest {
    /// The number of instances to compare. Defaults to 2.
    #[schemars(range(min = 2, max = 1000))]
    choice_count: Option<u32>,
    /// How much active requests count if instances have different weights. Defaults to 1.
    active_request_bias: Option<Decimal>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct RingHash {
    /// Defaults to XXHash.
    hash_function: Option<HashFunction>,
    /// Defaults to 1024.
    #[schemars(range(min = 1, max = 8_000_000))]
    min_ring_size: Option<u64>,
    /// Defaults to 8388608, and in a producer policy to four times minRingSize.
    #[schemars(range(min = 1, max = 8_000_000))]
    max_ring_size: Option<u64>,
    /// An older place for the top-level hashPolicies.
    #[schemars(length(max = 16))]
    hash_policies: Option<Vec<Hash>>,
}

#[derive(Debug, PartialEq, Deserialize, JsonSchema)]
enum HashFunction {
    #[serde(rename = "XXHash")]
    Xx,
    MurmurHash2,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Maglev {
    /// A prime number. Defaults to 65537.
    #[schemars(range(min = 2, max = 5_000_011))]
    table_size: Option<u64>,
    /// An older place for the top-level hashPolicies.
    #[schemars(length(max = 16))]
    hash_policies: Option<Vec<Hash>>,
}

impl RingHash {
    fn max_size(&self, role: PolicyRole) -> u64 {
        if let Some(size) = self.max_ring_size {
            return size;
        }
        if role != PolicyRole::Producer {
            return MAX_RING_SIZE;
        }
        let min_size = self.min_ring_size.unwrap_or(MIN_RING_SIZE);
        (PRODUCER_RING_GROWTH * min_size).min(MAX_RING_SIZE)
    }
}

/// The memory that a producer policy's hash table takes in each client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HashTable {
    /// The path of the load balancer, relative to the spec.
    pub field: String,
    pub bytes: u64,
}

/// Returns the hash tables in the canonical spec of a producer MeshLoadBalancingStrategy.
pub fn hash_tables(spec: &Value) -> Vec<HashTable> {
    let mut tables = Vec::new();
    for (index, item) in items(&spec["to"]).iter().enumerate() {
        let Ok(balancer) = Balancer::deserialize(&item["default"]["loadBalancer"]) else {
            continue;
        };
        let Ok(plan) = balancer.to_plan(PolicyRole::Producer) else { continue };

        let field = format!("to[{index}].default.loadBalancer");
        tables.push(HashTable { field, bytes: plan.table_bytes() });
    }
    tables
}

impl Balancer {
    fn to_plan(&self, role: PolicyRole) -> Result<LoadBalancer, &'static str> {
        Ok(match self.r#type {
            Algorithm::RoundRobin => LoadBalancer::RoundRobin,
            Algorithm::Random => LoadBalancer::Random,
            Algorithm::LeastRequest => LoadBalancer::LeastRequest {
                choices: self.least_request.choice_count.unwrap_or(2),
                bias: self.least_request.active_request_bias.as_ref().map(Decimal::thousandths),
            },
            Algorithm::RingHash => {
                let max_size = self.ring_hash.max_size(role);
                let min_size =
                    self.ring_hash.min_ring_size.unwrap_or_else(|| MIN_RING_SIZE.min(max_size));
                if min_size > max_size {
                    return Err("ringHash.minRingSize must not exceed maxRingSize");
                }
                let is_murmur = self.ring_hash.hash_function == Some(HashFunction::MurmurHash2);
                LoadBalancer::RingHash { is_murmur, min_size, max_size }
            }
            Algorithm::Maglev => match self.maglev.table_size {
                Some(size) if (2..=size.isqrt()).any(|divisor| size % divisor == 0) => {
                    return Err("maglev.tableSize must be a prime number");
                }
                size => LoadBalancer::Maglev(size),
            },
        })
    }
}

impl Conf for MeshLoadBalancingStrategy {
    fn validate(&self, usage: Usage, at: &Field<'_>) {
        self.locality_awareness.validate(&at.field("localityAwareness"));
        at.each("hashPolicies", self.hash_policies.iter().flatten())
            .for_each(|(at, hash)| hash.validate(&at));
        let reason = "cannot be set for a route, because it applies to whole services";
        at.ensure(
            usage != Usage::Route || self.locality_awareness.is_empty(),
            "localityAwareness",
            reason,
        );
        let (at, Some(balancer)) = (at.field("loadBalancer"), &self.load_balancer) else { return };
        at.ensure(usage != Usage::Route, "", reason);
        if let Err(reason) = balancer.to_plan(PolicyRole::System) {
            at.reject(reason);
        }
        let nested = [
            ("ringHash", &balancer.ring_hash.hash_policies),
            ("maglev", &balancer.maglev.hash_policies),
        ];
        for (at, hashes) in nested.map(|(name, hashes)| (at.field(name), hashes)) {
            let reason = "cannot be combined with the top-level hashPolicies";
            at.ensure(hashes.is_none() || self.hash_policies.is_none(), "hashPolicies", reason);
            at.each("hashPolicies", hashes.iter().flatten())
                .for_each(|(at, hash)| hash.validate(&at));
        }
    }
}

impl PolicyType for MeshLoadBalancingStrategy {
    const NAME: &'static str = "MeshLoadBalancingStrategy";
    const ABOUT: &'static str =
        "Sets the load balancing algorithm, session affinity, and the order of zones for failover.";
    const SHAPE: Shape = Shape::TargetRef {
        top: PROXIES_OR_ROUTE,
        to: Some(Section::new::<Self>(ANY_DESTINATION)),
        from: None,
        rules: None,
    };

    type Outbound = Self;
    type Inbound = Unused;

    fn outbound(conf: &Self, cx: &mut Apply<'_>, _: &mut OutboundPlan) -> Applied {
        Self::cluster(conf, cx, &mut { ClusterSettings::OUTBOUND })
    }

    fn route(conf: &Self, _: &mut Apply<'_>, route: &mut RoutePlan) -> Applied {
        let nested = conf.load_balancer.as_ref().and_then(|balancer| match balancer.r#type {
            Algorithm::RingHash => balancer.ring_hash.hash_policies.as_ref(),
            Algorithm::Maglev => balancer.maglev.hash_policies.as_ref(),
            _ => None,
        });
        route.hashes = conf
            .hash_policies
            .as_ref()
            .or(nested)
            .into_iter()
            .flatten()
            .filter_map(Hash::to_plan)
            .collect();
        Ok(())
    }

    fn cluster(conf: &Self, cx: &mut Apply<'_>, cluster: &mut ClusterSettings) -> Applied {
        let locality = conf.locality_awareness.to_plan();
        let role = cx.role("loadBalancer.type");
        let balancer = conf.load_balancer.as_ref().map(|balancer| balancer.to_plan(role));
        cluster.balancer = match balancer.transpose()? {
            // Envoy's random choice ignores the weights that express affinity.
            Some(LoadBalancer::Random) if !locality.affinity.is_empty() => {
                Some(LoadBalancer::RoundRobin)
            }
            balancer => balancer,
        };
        cluster.locality = Some(Arc::new(locality));
        Ok(())
    }
}
