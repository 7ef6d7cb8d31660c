//! MeshTrafficPermission: who may call, in meshes with mTLS. `from` names clients by their tags, `rules` by their
//! SPIFFE ids.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::access::{Client, Verdict};
use crate::document::{Conf, Findings, PolicyKind, Positions};
use crate::plan::{By, TrafficPlan};
use crate::target::{Takes, TargetKind, TargetRef};

pub const MESH_TRAFFIC_PERMISSION: PolicyKind = PolicyKind::of::<Permission>();

/// Of `from` the action, of `rules` the lists.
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

/// The names in capitals are of Kuma 2.0.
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
    how: How,
    value: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum How {
    Exact,
    Prefix,
}

const SPIFFE: &str = "spiffe://";

impl Match {
    fn check(&self, at: &str, findings: &mut Findings) {
        if self.sni.is_some() {
            findings.refuse(
                format!("{at}.sni"),
                "is for proxies of zones, and not in this version yet",
            );
        }
        match &self.spiffe_id {
            None if self.sni.is_none() => findings.refuse(at, "must name a client: spiffeID"),
            None => {}
            Some(SpiffeId { value, .. }) => {
                let path = value.strip_prefix(SPIFFE).unwrap_or_default();
                let plain = |c: u8| c.is_ascii_alphanumeric() || b"-._/:".contains(&c);
                if path.is_empty() || path.ends_with('/') || !path.bytes().all(plain) {
                    let reason = "must be a SPIFFE id without a slash at its end, such as spiffe://default/web";
                    findings.refuse(format!("{at}.spiffeID.value"), reason);
                }
            }
        }
    }

    fn client(&self) -> Option<Client> {
        let SpiffeId { how, value } = self.spiffe_id.clone()?;
        Some(Client::Spiffe { id: value, and_below: how == How::Prefix })
    }
}

impl Permission {
    fn lists(&self) -> [(&'static str, Verdict, &Vec<Match>); 3] {
        [
            ("deny", Verdict::Deny, &self.deny),
            ("allow", Verdict::Allow, &self.allow),
            ("allowWithShadowDeny", Verdict::AllowAndCount, &self.allow_with_shadow_deny),
        ]
    }
}

impl Conf for Permission {
    const NAME: &'static str = "MeshTrafficPermission";
    const POSITIONS: Positions = Positions {
        top: Takes {
            here: &[
                TargetKind::Mesh,
                TargetKind::Dataplane,
                TargetKind::MeshSubset,
                TargetKind::MeshService,
                TargetKind::MeshServiceSubset,
            ],
            not_yet: &[],
        },
        to: Takes { here: &[], not_yet: &[] },
        from: Takes {
            here: &[
                TargetKind::Mesh,
                TargetKind::MeshSubset,
                TargetKind::MeshService,
                TargetKind::MeshServiceSubset,
            ],
            not_yet: &[],
        },
    };

    fn check(&self, at: &str, findings: &mut Findings) {
        let has_lists = self.lists().iter().any(|(_, _, list)| !list.is_empty());
        if at.starts_with("rules") {
            if self.action.is_some() {
                let reason =
                    "is of 'from': a rule has the lists allow, deny and allowWithShadowDeny";
                findings.refuse(format!("{at}.action"), reason);
            }
            if !has_lists {
                findings.refuse(
                    at,
                    "at least one of allow, deny and allowWithShadowDeny has to be set",
                );
            }
        } else {
            if self.action.is_none() {
                findings
                    .refuse(format!("{at}.action"), "must be Allow, Deny or AllowWithShadowDeny");
            }
            if has_lists {
                findings.refuse(at, "has an action only: the lists allow, deny and allowWithShadowDeny are of 'rules'");
            }
        }
        for (name, _, list) in self.lists() {
            for (index, one) in list.iter().enumerate() {
                one.check(&format!("{at}.{name}[{index}]"), findings);
            }
        }
    }

    fn apply(&self, by: &By, from: &TargetRef, plan: &mut TrafficPlan) {
        let verdict = match self.action {
            None => None,
            Some(Action::Allow) => Some(Verdict::Allow),
            Some(Action::Deny) => Some(Verdict::Deny),
            Some(Action::AllowWithShadowDeny) => Some(Verdict::AllowAndCount),
        };
        if let Some(verdict) = verdict {
            plan.access.say_in_turn(from.client(), verdict, by);
        }
        for (_, verdict, list) in self.lists() {
            for client in list.iter().filter_map(Match::client) {
                plan.access.say(client, verdict, by);
            }
        }
    }
}

#[cfg(test)]
mod tests;
