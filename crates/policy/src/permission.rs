//! MeshTrafficPermission: access control for meshes with mTLS. `from` selects clients by tags, and
//! `rules` selects them by SPIFFE ID.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::access::{Client, Decision};
use crate::document::{AllowedTargets, Conf, PolicyKind, Violations};
use crate::plan::{PolicyRef, TrafficPlan};
use crate::target::{AllowedKinds, TargetKind, TargetRef};

pub const MESH_TRAFFIC_PERMISSION: PolicyKind = PolicyKind::new::<Permission>();

/// A `default` block. `from` items use `action`, and `rules` use the three lists.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Permission {
    #[serde(skip_serializing_if = "Option::is_none")]
    action: Option<Action>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    deny: Vec<Match>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    allow: Vec<Match>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    allow_with_shadow_deny: Vec<Match>,
}

/// The action of a `from` item. The uppercase aliases are the Kuma 2.0 spelling.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Action {
    #[serde(alias = "ALLOW")]
    Allow,
    #[serde(alias = "DENY")]
    Deny,
    #[serde(alias = "ALLOW_WITH_SHADOW_DENY")]
    AllowWithShadowDeny,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Match {
    #[serde(rename = "spiffeID", skip_serializing_if = "Option::is_none")]
    spiffe_id: Option<SpiffeId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sni: Option<Value>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct SpiffeId {
    #[serde(rename = "type")]
    match_type: MatchType,
    value: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum MatchType {
    Exact,
    Prefix,
}

const SPIFFE_SCHEME: &str = "spiffe://";

impl Match {
    fn validate(&self, field: &str, violations: &mut Violations) {
        if self.sni.is_some() {
            violations
                .add(format!("{field}.sni"), "applies to zone proxies and is not supported yet");
        }
        match &self.spiffe_id {
            None if self.sni.is_none() => violations.add(field, "must specify spiffeID"),
            None => {}
            Some(SpiffeId { value, .. }) => {
                let path = value.strip_prefix(SPIFFE_SCHEME).unwrap_or_default();
                let is_valid_char = |c: u8| c.is_ascii_alphanumeric() || b"-._/:".contains(&c);
                if path.is_empty() || path.ends_with('/') || !path.bytes().all(is_valid_char) {
                    let reason = "must be a SPIFFE ID without a trailing slash, such as \
                         spiffe://default/web";
                    violations.add(format!("{field}.spiffeID.value"), reason);
                }
            }
        }
    }

    fn client(&self) -> Option<Client> {
        let SpiffeId { match_type, value } = self.spiffe_id.clone()?;
        Some(Client::Spiffe { id: value, is_prefix: match_type == MatchType::Prefix })
    }
}

impl Permission {
    fn lists(&self) -> [(&'static str, Decision, &Vec<Match>); 3] {
        [
            ("deny", Decision::Deny, &self.deny),
            ("allow", Decision::Allow, &self.allow),
            ("allowWithShadowDeny", Decision::ShadowDeny, &self.allow_with_shadow_deny),
        ]
    }
}

impl Conf for Permission {
    const NAME: &'static str = "MeshTrafficPermission";
    const TARGETS: AllowedTargets = AllowedTargets {
        top: AllowedKinds {
            supported: &[
                TargetKind::Mesh,
                TargetKind::Dataplane,
                TargetKind::MeshSubset,
                TargetKind::MeshService,
                TargetKind::MeshServiceSubset,
            ],
            unimplemented: &[],
        },
        to: AllowedKinds { supported: &[], unimplemented: &[] },
        from: AllowedKinds {
            supported: &[
                TargetKind::Mesh,
                TargetKind::MeshSubset,
                TargetKind::MeshService,
                TargetKind::MeshServiceSubset,
            ],
            unimplemented: &[],
        },
    };

    fn validate(&self, field: &str, violations: &mut Violations) {
        let has_lists = self.lists().iter().any(|(_, _, list)| !list.is_empty());
        if field.starts_with("rules") {
            if self.action.is_some() {
                let reason = "is only valid in 'from'; in 'rules', use allow, deny or \
                     allowWithShadowDeny";
                violations.add(format!("{field}.action"), reason);
            }
            if !has_lists {
                violations
                    .add(field, "at least one of allow, deny or allowWithShadowDeny must be set");
            }
        } else {
            if self.action.is_none() {
                violations
                    .add(format!("{field}.action"), "must be Allow, Deny or AllowWithShadowDeny");
            }
            if has_lists {
                violations.add(
                    field,
                    "allow, deny and allowWithShadowDeny are only valid in 'rules'; in \
                     'from', use action",
                );
            }
        }
        for (name, _, list) in self.lists() {
            for (index, matcher) in list.iter().enumerate() {
                matcher.validate(&format!("{field}.{name}[{index}]"), violations);
            }
        }
    }

    fn apply(&self, policy: &PolicyRef, from: &TargetRef, plan: &mut TrafficPlan) {
        let decision = match self.action {
            None => None,
            Some(Action::Allow) => Some(Decision::Allow),
            Some(Action::Deny) => Some(Decision::Deny),
            Some(Action::AllowWithShadowDeny) => Some(Decision::ShadowDeny),
        };
        if let Some(decision) = decision {
            plan.access.add_from_item(from.client(), decision, policy);
        }
        for (_, decision, list) in self.lists() {
            for client in list.iter().filter_map(Match::client) {
                plan.access.add_rule(client, decision, policy);
            }
        }
    }
}

#[cfg(test)]
mod tests;
