//! FaultInjection: the predecessor of MeshFaultInjection.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::kinds::Unused;
use crate::kinds::fault::{Faults, add_faults};
use crate::plan::{Client, InboundPlan};
use crate::schema::formats;
use crate::violation::Field;

/// The faults for HTTP requests.
#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct FaultInjection(Faults<Percentage>);

#[derive(Debug, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [50]))]
struct Percentage(#[schemars(range(max = 100))] f64);

impl Conf for FaultInjection {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        self.0.validate(at);
    }
}

impl PolicyType for FaultInjection {
    const NAME: &'static str = "FaultInjection";
    const ABOUT: &'static str = "Delays or fails the sources' HTTP requests to the destinations. Every match \
        applies, and none where a MeshFaultInjection does.";
    const SHAPE: Shape = Shape::LegacyInbound { conf: Section::new::<Self>(&[]) };
    const OVERRIDDEN_BY: &'static [&'static str] = &["MeshFaultInjection"];
    const INBOUND_IS_ADDITIVE: bool = true;

    type Outbound = Unused;
    type Inbound = Self;

    fn inbound(
        conf: &Self,
        client: &Client,
        cx: &mut Apply<'_>,
        plan: &mut InboundPlan,
    ) -> Applied {
        add_faults(
            vec![conf.0.to_plan(|percent| formats::per_million(percent.0))],
            client,
            cx,
            plan,
        )
    }
}
