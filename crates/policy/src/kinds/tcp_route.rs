//! MeshTCPRoute: weighted routing of connections.

use schemars::JsonSchema;
use serde::Deserialize;

use super::backend::{self, BackendRef};
use super::{PROXIES, SERVICES, Unused};
use crate::destination::Protocol;
use crate::evaluate::{Apply, Severity};
use crate::kind::{Applied, Conf, Phase, PolicyType, Section, Shape, Usage};
use crate::plan::OutboundPlan;
use crate::policy::References;
use crate::violation::Field;

#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct MeshTcpRoute {
    /// The rule for all connections to the destination.
    #[schemars(length(min = 1, max = 1))]
    rules: Vec<Rule>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Rule {
    /// Where connections go.
    default: RuleConf,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct RuleConf {
    /// The backends. Connections to one that has no instances are closed.
    #[schemars(length(min = 1, max = 64))]
    backend_refs: Vec<BackendRef>,
}

impl MeshTcpRoute {
    fn backends(&self) -> impl Iterator<Item = &BackendRef> {
        self.rules.iter().flat_map(|rule| &rule.default.backend_refs)
    }
}

impl Conf for MeshTcpRoute {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        for (at, rule) in at.each("rules", &self.rules) {
            backend::validate(&rule.default.backend_refs, &at.field("default"));
        }
    }
}

impl PolicyType for MeshTcpRoute {
    const NAME: &'static str = "MeshTCPRoute";
    const ABOUT: &'static str = "Splits the connections to a service across backends by weight. It \
        makes an HTTP service plain TCP, unless a MeshHTTPRoute applies instead.";
    const SHAPE: Shape = Shape::TargetRef {
        top: PROXIES,
        to: Some(Section::new::<Self>(SERVICES).inline()),
        from: None,
        rules: None,
    };
    const PHASE: Phase = Phase::Routes;
    const OVERRIDDEN_BY: &'static [&'static str] = &["MeshHTTPRoute"];

    type Outbound = Self;
    type Inbound = Unused;

    fn outbound(conf: &Self, cx: &mut Apply<'_>, plan: &mut OutboundPlan) -> Applied {
        const FIELD: &str = "rules[0].default.backendRefs";
        let shares = conf.backends().filter(|backend| backend.weight() > 0).map(|backend| {
            let reason = match backend.destination(FIELD, cx) {
                Ok(to) if cx.may_route(FIELD, &to.service) => return (Some(to), backend.weight()),
                Ok(to) => format!("{:?} {}", to.service, backend::FOREIGN),
                Err(reference) => format!("{reference} does not exist"),
            };
            let message = format!("backend {reason}, so its connections are closed");
            cx.note(FIELD, Severity::Incomplete, message);
            (None, backend.weight())
        });
        plan.backends = backend::combine(shares);
        plan.protocol = Some(Protocol::Tcp);
        Ok(())
    }

    fn references(conf: &Self, references: &mut References) {
        conf.backends().for_each(|backend| backend.add_to(references));
    }
}
