//! TrafficPermission: access control for meshes with mTLS.

use serde::Deserialize;

use crate::evaluate::Apply;
use crate::kind::{Applied, PolicyType, Shape};
use crate::kinds::Unused;
use crate::plan::{Client, Decision, InboundPlan};
use crate::selector::TagSelector;

#[derive(Debug, Deserialize)]
pub(crate) struct TrafficPermission {
    sources: Vec<TagSelector>,
}

impl PolicyType for TrafficPermission {
    const NAME: &'static str = "TrafficPermission";
    const ABOUT: &'static str = "Allows the sources to call the destinations. Only the most specific \
        one applies to an inbound, and none where a MeshTrafficPermission does.";
    const SHAPE: Shape = Shape::Legacy { conf: None };
    const OVERRIDDEN_BY: &'static [&'static str] = &["MeshTrafficPermission"];
    // An inbound without rules denies everyone.
    const FAIL_CLOSED: Option<fn(&mut InboundPlan)> = Some(|_| {});

    type Outbound = Unused;
    type Inbound = Self;

    fn inbound(conf: &Self, _: &Client, cx: &mut Apply<'_>, plan: &mut InboundPlan) -> Applied {
        for source in &conf.sources {
            plan.access.add_from_item(Client::Tagged(source.tags.clone().into()), Decision::Allow);
        }
        plan.access.legacy = Some(cx.set_by("sources").clone());
        Ok(())
    }
}
