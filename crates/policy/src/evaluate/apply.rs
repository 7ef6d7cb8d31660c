//! Application of merged configurations to a plan.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::merge::{self, Layer, Origins};
use super::work::{Work, max_steps, merge_steps};
use super::{Context, Effective, Place, Report, Severity, select};
use crate::destination::Protocol;
use crate::plan::{Client, ClusterSettings, InboundPlan, OutboundPlan, ProxySettings, RoutePlan};
use crate::policy::{Policy, PolicyName};
use crate::role::PolicyRole;
use crate::services::ServiceRef;

/// The part of a plan that a configuration is applied to.
pub(crate) enum Target<'a> {
    Outbound(&'a mut OutboundPlan),
    Route(&'a mut RoutePlan),
    Cluster(&'a mut ClusterSettings),
    Proxy(&'a mut ProxySettings),
    Inbound(&'a Client, &'a mut InboundPlan),
}

/// The route that a configuration is applied to, for [`Target::Route`].
#[derive(Clone, Copy, Default)]
pub(crate) struct RouteContext {
    /// Whether a policy of the kind targets the route itself.
    pub(crate) is_targeted: bool,
    /// The number of routes of the outbound.
    pub(crate) count: usize,
}

/// What a kind can know and report while it applies a merged configuration.
pub(crate) struct Apply<'a> {
    pub(crate) cx: Context<'a>,
    /// The protocol of the inbound or outbound. TCP until an outbound's routes are complete.
    pub(crate) protocol: Protocol,
    pub(crate) route: RouteContext,
    /// The merged configuration.
    pub(crate) conf: &'a serde_json::Value,
    layers: &'a [Layer<'a>],
    winner: &'a Policy,
    origins: &'a Origins<'a>,
    notes: Vec<(&'a Policy, Severity, String)>,
}

impl<'a> Apply<'a> {
    fn origin(&self, field: &str) -> &'a Policy {
        self.origins.get(field).copied().unwrap_or(self.winner)
    }

    /// Returns the policy that set `field`.
    pub(crate) fn set_by(&self, field: &str) -> &'a PolicyName {
        &self.origin(field).id
    }

    /// Resolves a reference in `field`, relative to the policy that set it.
    pub(crate) fn resolve(&self, field: &str, reference: ServiceRef) -> Option<Arc<str>> {
        self.cx.services.resolve(&self.origin(field).localize(reference))
    }

    /// Returns whether the configuration is an item of `from`, for a kind whose items add up.
    pub(crate) fn is_from_item(&self) -> bool {
        self.winner.uses_from
    }

    /// Returns the role of the policy that set `field`.
    pub(crate) fn role(&self, field: &str) -> PolicyRole {
        self.origin(field).role
    }

    /// Returns whether a producer policy is among the merged ones.
    pub(crate) fn has_producer(&self) -> bool {
        self.layers.iter().any(|(policy, _)| policy.role == PolicyRole::Producer)
    }

    /// Returns whether the policy that set `field` may send traffic to `service`. A producer may use
    /// only its own services, or it could call any other with the identity of its clients.
    pub(crate) fn may_route(&self, field: &str, service: &str) -> bool {
        let policy = self.origin(field);
        if policy.role != PolicyRole::Producer {
            return true;
        }

        let merged = self.layers.iter().map(|(merged, _)| *merged);
        select::owns(policy, service, self.cx.services)
            && select::dissenting_zone(policy, service, merged, self.cx.services).is_none()
    }

    /// Reports that `field` does not have its intended effect.
    pub(crate) fn note(&mut self, field: &str, severity: Severity, message: String) {
        self.notes.push((self.origin(field), severity, message));
    }
}

/// The evaluation of one inbound or outbound.
pub(super) struct Evaluation<'a> {
    cx: Context<'a>,
    pub(super) protocol: Protocol,
    pub(super) route: RouteContext,
    /// Completes "not applied to" in messages.
    subject: String,
    pub(super) report: &'a mut Report,
    /// A policy of each kind that has been applied.
    pub(super) applied: BTreeMap<&'static str, &'a Policy>,
    work: Work<'a>,
    /// The policies that were skipped because their owner has exceeded [`max_steps`].
    unaffordable: BTreeSet<&'a PolicyName>,
}

impl<'a> Evaluation<'a> {
    pub(super) fn new(
        cx: Context<'a>,
        protocol: Protocol,
        subject: String,
        report: &'a mut Report,
    ) -> Self {
        Self {
            cx,
            protocol,
            route: RouteContext::default(),
            subject,
            report,
            applied: BTreeMap::new(),
            work: Work::default(),
            unaffordable: BTreeSet::new(),
        }
    }

    /// Charges work to the owner of a policy. Returns false, and reports the policy, if that owner has
    /// none left. Permissions have their own limit, which fails closed.
    pub(super) fn charge(&mut self, policy: &'a Policy, steps: usize) -> bool {
        higuma_meter::charge(steps * higuma_meter::STEPS_PER_VALUE);
        if policy.kind.fail_closed.is_some() {
            return true;
        }

        self.work.add(policy, steps);
        let limit = max_steps(policy);
        if self.work.get(policy) <= limit {
            return true;
        }

        if self.unaffordable.insert(&policy.id) {
            let message = format!(
                "not fully applied to {}, because its owner's policies take more than {limit} \
                 steps to evaluate there: use fewer items, matches or routes",
                self.subject
            );
            self.report.note(&policy.id, Severity::Skipped, message);
        }
        false
    }

    /// Returns whether a successor of the policies' kind has been applied, and reports it.
    pub(super) fn is_overridden(&mut self, layers: &[Layer<'a>]) -> bool {
        let Some((first, _)) = layers.first() else { return false };
        let successor = first.kind.overridden_by.iter().find_map(|kind| self.applied.get(kind));
        let Some(successor) = successor else { return false };
        for (policy, _) in layers {
            let message = format!("ignored for {}, which {} selects", self.subject, successor.id);
            self.report.note(&policy.id, Severity::Overridden, message);
        }
        true
    }

    /// Merges `layers` and applies the result. If that fails, the winning policy is skipped, but
    /// producers go first: they must not be able to displace the policies of their clients.
    pub(super) fn apply(
        &mut self,
        mut layers: Vec<Layer<'a>>,
        target: &mut Target<'_>,
        place: Option<Place>,
    ) {
        loop {
            layers.retain(|(policy, conf)| self.charge(policy, merge_steps(conf)));
            let Some(&(winner, _)) = layers.last() else { return };

            let (conf, origins) = merge::merge(&layers);
            let (cx, protocol, route, notes) = (self.cx, self.protocol, self.route, Vec::new());
            let mut apply = Apply {
                cx,
                protocol,
                route,
                conf: &conf,
                layers: &layers,
                winner,
                origins: &origins,
                notes,
            };
            if let Err(reason) = (winner.kind.apply)(&conf, &mut apply, target) {
                let message = format!("not applied to {}: {reason}", self.subject);
                let producer = layers.iter().rfind(|(by, _)| by.role == PolicyRole::Producer);
                let skipped = producer.map_or(winner, |(policy, _)| policy);
                self.report.note(&skipped.id, Severity::Skipped, message);
                layers.retain(|(policy, _)| !std::ptr::eq(*policy, skipped));
                continue;
            }
            for (policy, severity, message) in apply.notes {
                self.report.note(&policy.id, severity, format!("{}: {message}", self.subject));
            }
            self.applied.insert(winner.kind.name, winner);
            if let (Some(effective), Some(place)) = (&mut self.report.effective, place) {
                let origins = origins.into_iter().map(|(path, by)| (path, by.id.clone())).collect();
                let mut policies: Vec<_> = layers.iter().map(|(by, _)| by.id.clone()).collect();
                policies.dedup();
                effective.push(Effective {
                    kind: winner.kind.name,
                    place,
                    conf,
                    origins,
                    policies,
                });
            }
            return;
        }
    }
}
