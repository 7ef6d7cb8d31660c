//! MeshTrafficPermission: access control for meshes with mTLS. `from` selects clients by tags, and
//! `rules` selects them by SPIFFE ID.

use schemars::JsonSchema;
use serde::Deserialize;

use super::Unused;
use crate::client_match::ClientMatch;
use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::plan::{Client, Decision, InboundPlan};
use crate::target::TargetKind::{
    Dataplane, Mesh, MeshExternalService, MeshService, MeshServiceSubset, MeshSubset,
};
use crate::violation::Field;

pub(super) struct MeshTrafficPermission;

/// The decision for these clients. Of the items that match a client, the last one decides.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct FromConf {
    /// `AllowWithShadowDeny` allows a call, and counts it as denied in Envoy's statistics.
    action: Action,
}

#[derive(Debug, Clone, Copy, Deserialize, JsonSchema)]
#[schemars(extend("x-aliases" = {
    "ALLOW": "Allow", "DENY": "Deny", "ALLOW_WITH_SHADOW_DENY": "AllowWithShadowDeny"
}))]
enum Action {
    Allow,
    Deny,
    AllowWithShadowDeny,
}

/// The clients to allow and deny. The entries of all policies count, and a denial always wins.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct RuleConf {
    /// Clients that are denied.
    #[serde(default)]
    deny: Vec<ClientMatch>,
    /// Clients that are allowed.
    #[serde(default)]
    allow: Vec<ClientMatch>,
    /// Clients that are allowed, and counted as denied in Envoy's statistics.
    #[serde(default)]
    allow_with_shadow_deny: Vec<ClientMatch>,
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub(super) enum InboundConf {
    From(FromConf),
    Rule(RuleConf),
}

impl RuleConf {
    fn lists(&self) -> [(&'static str, Decision, &[ClientMatch]); 3] {
        [
            ("deny", Decision::Deny, &self.deny),
            ("allow", Decision::Allow, &self.allow),
            ("allowWithShadowDeny", Decision::ShadowDeny, &self.allow_with_shadow_deny),
        ]
    }
}

impl Conf for FromConf {
    fn validate(&self, _: Usage, _: &Field<'_>) {}
}

impl Conf for RuleConf {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        let has_entry = self.lists().iter().any(|(_, _, list)| !list.is_empty());
        at.ensure(has_entry, "", "at least one of allow, deny or allowWithShadowDeny must be set");
        for (name, _, list) in self.lists() {
            at.each(name, list).for_each(|(at, entry)| entry.validate(&at));
        }
    }
}

impl PolicyType for MeshTrafficPermission {
    const NAME: &'static str = "MeshTrafficPermission";
    const ABOUT: &'static str =
        "Decides which clients may call an inbound. In a mesh with mTLS, all others are denied.";
    const SHAPE: Shape = Shape::TargetRef {
        top: &[Mesh, Dataplane, MeshSubset, MeshService, MeshServiceSubset, MeshExternalService],
        to: None,
        from: Some(Section::new::<FromConf>(&[Mesh, MeshSubset, MeshService, MeshServiceSubset])),
        rules: Some(Section::new::<RuleConf>(&[])),
    };
    const INBOUND_IS_ADDITIVE: bool = true;
    const FAIL_CLOSED: Option<fn(&mut InboundPlan)> =
        Some(|plan| plan.access.add_rule(Client::Any, Decision::Deny));

    type Outbound = Unused;
    type Inbound = InboundConf;

    fn inbound(
        conf: &InboundConf,
        client: &Client,
        _: &mut Apply<'_>,
        plan: &mut InboundPlan,
    ) -> Applied {
        match conf {
            InboundConf::From(FromConf { action }) => {
                let decision = match action {
                    Action::Allow => Decision::Allow,
                    Action::Deny => Decision::Deny,
                    Action::AllowWithShadowDeny => Decision::ShadowDeny,
                };
                plan.access.add_from_item(client.clone(), decision);
            }
            InboundConf::Rule(rule) => {
                for (_, decision, list) in rule.lists() {
                    for client in list.iter().filter_map(ClientMatch::client) {
                        plan.access.add_rule(client, decision);
                    }
                }
            }
        }
        Ok(())
    }
}
