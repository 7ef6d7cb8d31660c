//! The policies that the operator applies, and a model of their effect.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::rng::Rng;
use crate::workload::requests::MESH;

/// The policy kinds under test, with one resource each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Kind {
    Permission,
    Route,
}

impl Kind {
    pub(super) const ALL: [Self; 2] = [Self::Permission, Self::Route];

    /// Returns the operation class for changes of this kind.
    pub(super) fn class(self) -> &'static str {
        match self {
            Self::Permission => "permission",
            Self::Route => "route",
        }
    }

    pub(super) fn path(self) -> String {
        match self {
            Self::Permission => format!("/meshes/{MESH}/traffic-permissions/who-may-call"),
            Self::Route => format!("/meshes/{MESH}/traffic-routes/backend"),
        }
    }
}

/// The content of a policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
pub(super) enum Policy {
    /// Allows all traffic.
    AllowAll,
    /// Allows traffic to this service only.
    AllowOnly { service: String },
    /// Balances across all backend instances.
    Anywhere,
    /// Routes `v1` percent of backend requests to v1 and the rest to v2.
    ByVersion { v1: u8 },
    /// Routes all backend requests to one zone.
    ToZone { zone: String },
}

const ZONES: [&str; 2] = ["east", "west"];
const SERVICES: [&str; 2] = ["backend", "billing"];

impl Policy {
    pub(super) fn kind(&self) -> Kind {
        match self {
            Self::AllowAll | Self::AllowOnly { .. } => Kind::Permission,
            Self::Anywhere | Self::ByVersion { .. } | Self::ToZone { .. } => Kind::Route,
        }
    }

    /// Returns the policy used at the start and end of a run.
    pub(super) fn permissive(kind: Kind) -> Self {
        match kind {
            Kind::Permission => Self::AllowAll,
            Kind::Route => Self::Anywhere,
        }
    }

    pub(super) fn random(kind: Kind, rng: &mut Rng) -> Self {
        let pick = |rng: &mut Rng, names: &[&str]| {
            rng.choose(names).map_or_else(String::new, |&name| name.to_owned())
        };
        match kind {
            Kind::Permission if rng.percent(40) => Self::AllowAll,
            Kind::Permission => Self::AllowOnly { service: pick(rng, &SERVICES) },
            Kind::Route => match rng.below(4) {
                0 => Self::Anywhere,
                1 => Self::ToZone { zone: pick(rng, &ZONES) },
                _ => Self::ByVersion { v1: *rng.choose(&[0, 30, 100]).unwrap_or(&0) },
            },
        }
    }

    /// Returns whether requests to `target` are allowed.
    pub(super) fn allows(&self, target: &str) -> bool {
        match self {
            Self::AllowOnly { service } => service == target,
            _ => true,
        }
    }

    /// Returns whether a backend request may reach an instance with this version and zone.
    pub(super) fn routes_to(&self, version: &str, in_zone: &str) -> bool {
        match self {
            Self::ByVersion { v1: 0 } => version != "v1",
            Self::ByVersion { v1: 100 } => version != "v2",
            Self::ToZone { zone } => zone == in_zone,
            _ => true,
        }
    }

    /// Builds the resource. `seq` is stored as a source that matches no proxy, making each change
    /// unique.
    pub(super) fn resource(&self, seq: u64) -> Value {
        let selector = |service: &str| json!({"match": {"kuma.io/service": service}});
        let sources = json!([selector("*"), selector(&format!("{SEQ_PREFIX}{seq}"))]);
        let permission = |service: &str| {
            json!({
                "type": "TrafficPermission", "mesh": MESH, "name": "who-may-call",
                "sources": sources, "destinations": [selector(service)],
            })
        };
        let route = |split: Value| {
            json!({
                "type": "TrafficRoute", "mesh": MESH, "name": "backend", "sources": sources,
                "destinations": [selector("backend")], "conf": {"split": split},
            })
        };
        match self {
            Self::AllowAll => permission("*"),
            Self::AllowOnly { service } => permission(service),
            Self::Anywhere => {
                route(json!([{"weight": 100, "destination": {"kuma.io/service": "backend"}}]))
            }
            Self::ByVersion { v1 } => route(json!([
                {"weight": v1, "destination": {"kuma.io/service": "backend", "version": "v1"}},
                {"weight": 100 - v1, "destination": {"kuma.io/service": "backend", "version": "v2"}},
            ])),
            Self::ToZone { zone } => route(json!([
                {"weight": 100, "destination": {"kuma.io/service": "backend", "kuma.io/zone": zone}},
            ])),
        }
    }
}

const SEQ_PREFIX: &str = "number-";

/// Returns the sequence number stored by [`Policy::resource`].
pub(super) fn parse_seq(resource: &Value) -> Option<u64> {
    let sources = resource["sources"].as_array()?.iter();
    let services = sources.filter_map(|source| source["match"]["kuma.io/service"].as_str());
    services
        .filter_map(|service| service.strip_prefix(SEQ_PREFIX))
        .find_map(|text| text.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn models_permissions_and_routes() {
        let only = Policy::AllowOnly { service: "backend".to_owned() };
        assert!(only.allows("backend") && !only.allows("billing"));
        assert!(Policy::AllowAll.allows("billing"));
        let all_v2 = Policy::ByVersion { v1: 0 };
        assert!(all_v2.routes_to("v2", "west") && !all_v2.routes_to("v1", "east"));
        assert!(Policy::ByVersion { v1: 30 }.routes_to("v1", "east"));
        let west = Policy::ToZone { zone: "west".to_owned() };
        assert!(west.routes_to("v2", "west") && !west.routes_to("v1", "east"));
    }

    #[test]
    fn random_policies_keep_kind_and_sequence_number() {
        let mut rng = Rng::new(3, "policies");
        for kind in Kind::ALL {
            for n in 0..50 {
                let policy = Policy::random(kind, &mut rng);
                assert_eq!(policy.kind(), kind);
                assert_eq!(parse_seq(&policy.resource(n)), Some(n));
            }
        }
        assert_eq!(parse_seq(&json!({"type": "TrafficRoute"})), None);
    }
}
