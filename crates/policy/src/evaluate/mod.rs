//! Evaluation: select, order, merge, then apply once.
//!
//! Everything that needs to know a policy's effect goes through here: Envoy's configuration,
//! `inspect`, and the warnings of `apply`.

mod layers;
mod merge;
mod policies;
mod report;
mod select;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use policies::Policies;
pub use report::{Effective, Note, Place, Report, Severity};
pub use select::{Selection, Selector};

use crate::destination::{Destination, Protocol};
use crate::kind::{Phase, PolicyKind};
use crate::kinds::Logging;
use crate::plan::{Client, ClusterSettings, InboundPlan, OutboundPlan, RoutePlan, RuleId};
use crate::policy::{Item, Order, Policy, PolicyName};
use crate::role::PolicyRole;
use crate::services::{ServiceId, ServicePort, ServiceRef};
use crate::target::{TargetKind, TargetRef};
use layers::{by_client, has_rule, is_for_service, service_layers};
use merge::{Layer, Origins};

/// The settings of a mesh that policies depend on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct MeshContext {
    pub logging: Option<Logging>,
}

/// The facts about a mesh's services that policies depend on.
pub trait Services {
    /// Returns the protocol of a service, or `None` if this zone can reach no instance of it.
    fn protocol(&self, service: &str) -> Option<Protocol>;

    /// Returns whether the service has an instance in any zone.
    fn exists(&self, service: &str) -> bool;

    /// Returns whether the service has an instance in `namespace`, in `zone` or else in any.
    fn runs_in(&self, service: &str, namespace: &str, zone: Option<&str>) -> bool;

    /// Returns whether the service has instances in this zone, and none of them is in `namespace`.
    fn runs_locally_outside(&self, service: &str, namespace: &str) -> bool;

    /// Returns the port that `service` stands for, unless it is a `kuma.io/service` tag.
    fn port(&self, _service: &str) -> Option<Arc<ServicePort>> {
        None
    }

    /// Returns the service name of the best match for a reference.
    fn resolve(&self, _reference: &ServiceRef) -> Option<Arc<str>> {
        None
    }
}

/// The inputs of an evaluation besides the policies.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub mesh: &'a MeshContext,
    pub services: &'a dyn Services,
}

/// The part of a plan that a configuration is applied to.
pub(crate) enum Target<'a> {
    Outbound(&'a mut OutboundPlan),
    Route(&'a mut RoutePlan),
    Cluster(&'a mut ClusterSettings),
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

    /// Returns whether a producer policy set `field`. Its author does not run the proxy.
    pub(crate) fn is_set_by_producer(&self, field: &str) -> bool {
        self.origin(field).role == PolicyRole::Producer
    }

    /// Returns whether the policy that set `field` may send traffic to `service`. A producer may use
    /// only its own services, or it could call any other with the identity of its clients.
    pub(crate) fn may_route(&self, field: &str, service: &str) -> bool {
        !self.is_set_by_producer(field)
            || select::owns(self.origin(field), service, self.cx.services)
    }

    /// Reports that `field` does not have its intended effect.
    pub(crate) fn note(&mut self, field: &str, severity: Severity, message: String) {
        self.notes.push((self.origin(field), severity, message));
    }
}

/// The evaluation of one inbound or outbound.
struct Evaluation<'a> {
    cx: Context<'a>,
    protocol: Protocol,
    route: RouteContext,
    /// Completes "not applied to" in messages.
    subject: String,
    report: &'a mut Report,
    /// A policy of each kind that has been applied.
    applied: BTreeMap<&'static str, &'a Policy>,
}

impl<'a> Evaluation<'a> {
    fn new(cx: Context<'a>, protocol: Protocol, subject: String, report: &'a mut Report) -> Self {
        let (route, applied) = Default::default();
        Self { cx, protocol, route, subject, report, applied }
    }

    /// Returns whether a successor of the policies' kind has been applied, and reports it.
    fn is_overridden(&mut self, layers: &[Layer<'a>]) -> bool {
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
    fn apply(&mut self, mut layers: Vec<Layer<'a>>, target: &mut Target<'_>, place: Option<Place>) {
        while let Some(&(winner, _)) = layers.last() {
            let (conf, origins) = merge::merge(&layers);
            let (cx, protocol, route, notes) = (self.cx, self.protocol, self.route, Vec::new());
            let mut apply =
                Apply { cx, protocol, route, conf: &conf, winner, origins: &origins, notes };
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

impl Selection {
    /// Returns the selected kinds in the order of application: by phase, then successors first.
    fn kinds(&self) -> Vec<&'static PolicyKind> {
        let mut kinds: Vec<_> = self.0.iter().map(|policy| policy.kind).collect();
        kinds.sort_by_key(|kind| (kind.phase, kind.overridden_by.len(), kind.name));
        kinds.dedup();
        kinds
    }

    /// Returns the items of a kind in ascending order of precedence.
    fn items<'a>(
        &'a self,
        kind: &PolicyKind,
        service: &str,
        section: fn(&Policy) -> &[Item],
    ) -> Vec<(&'a Policy, &'a Item)> {
        let policies = self.0.iter().filter(|policy| policy.kind == kind);
        let items =
            policies.flat_map(|policy| section(policy).iter().map(|item| (&**policy, item)));
        let mut items: Vec<_> = items.collect();
        let is_resource = ServiceId::parse(service).is_some();
        let is_named = |top: &TargetRef| top.kind == TargetKind::Dataplane && top.name.is_some();
        // Only for resources, so that an upgrade reorders no existing policies.
        let has_named_dataplane = is_resource && items.iter().any(|(by, _)| is_named(&by.top));
        let order = Order { is_resource, has_named_dataplane };
        // The sort is stable, so the later item of a policy wins.
        items.sort_by_key(|(policy, item)| policy.precedence(&item.target, order));
        items
    }

    /// Plans the inbound that this selection was made for.
    pub fn inbound(
        &self,
        service: &str,
        protocol: Protocol,
        cx: Context<'_>,
        report: &mut Report,
    ) -> InboundPlan {
        let mut plan = InboundPlan::new(protocol);
        let subject = format!("the inbound of {service:?}");
        let mut evaluation = Evaluation::new(cx, protocol, subject, report);
        for policy in self.0.iter().filter(|policy| policy.fails_closed) {
            policy.kind.fail_closed.inspect(|fail_closed| fail_closed(&mut plan));
            evaluation.applied.insert(policy.kind.name, policy);
        }
        for kind in self.kinds() {
            let items =
                self.items(
                    kind,
                    service,
                    |policy| if policy.fails_closed { &[] } else { &policy.inbound },
                );
            let all: Vec<_> = items.iter().map(|(policy, item)| (*policy, &item.conf)).collect();
            if evaluation.is_overridden(&all) {
                continue;
            }
            let items = items.into_iter().flat_map(|(policy, item)| {
                item.clients.iter().map(move |client| (client, (policy, &item.conf)))
            });
            for (client, layers) in by_client(items.collect(), kind.inbound_is_additive) {
                let place =
                    evaluation.report.effective.as_ref().map(|_| Place::Inbound(client.clone()));
                evaluation.apply(layers, &mut Target::Inbound(client, &mut plan), place);
            }
        }
        plan
    }

    /// Plans an outbound to `destination`, whose service this selection was made for.
    pub fn outbound(
        &self,
        destination: &Destination,
        cx: Context<'_>,
        report: &mut Report,
    ) -> OutboundPlan {
        let (mut plan, service) = (OutboundPlan::new(destination), &*destination.service);
        let subject = format!("traffic to {service:?}");
        let mut evaluation = Evaluation::new(cx, Protocol::Tcp, subject, report);
        let kinds = self.kinds();
        let (routes, settings) =
            kinds.split_at(kinds.partition_point(|k| k.phase == Phase::Routes));
        for kind in routes {
            let layers =
                service_layers(&self.items(kind, service, |policy| &policy.to), service, cx);
            if !evaluation.is_overridden(&layers) {
                evaluation.apply(layers, &mut Target::Outbound(&mut plan), Some(Place::Outbound));
            }
        }
        plan.finish_routes(|service| cx.services.protocol(service));
        // The routes of an outbound without instances serve only a listener that used to be HTTP.
        evaluation.protocol = plan.protocol.unwrap_or(Protocol::Http);
        for kind in settings {
            let items = self.items(kind, service, |policy| &policy.to);
            let common = service_layers(&items, service, cx);
            if evaluation.is_overridden(&common) {
                continue;
            }
            evaluation.apply(
                common.clone(),
                &mut Target::Outbound(&mut plan),
                Some(Place::Outbound),
            );
            let mut recorded = Vec::new();
            let count = if evaluation.protocol.is_http() { plan.routes.len() } else { 0 };
            for route in &mut plan.routes[..count] {
                let own = route
                    .rule
                    .clone()
                    .and_then(|rule| Some((self.route_layers(&items, &rule, service, cx)?, rule)));
                evaluation.route = RouteContext { is_targeted: own.is_some(), count };
                let place = own.as_ref().map(|(_, rule)| Place::Route(rule.clone()));
                let place = place.filter(|place| !recorded.contains(place));
                recorded.extend(place.clone());
                let layers = own.map_or_else(|| common.clone(), |(layers, _)| layers);
                evaluation.apply(layers, &mut Target::Route(route), place);
            }
        }
        plan.finish_logs();
        plan
    }

    /// Returns the settings of connections to `service`, which this selection was made for.
    pub fn cluster(&self, service: &str, cx: Context<'_>) -> ClusterSettings {
        let (mut settings, mut report) = (ClusterSettings::OUTBOUND, Report::default());
        let mut evaluation = Evaluation::new(cx, Protocol::Http, String::new(), &mut report);
        for kind in self.kinds().into_iter().filter(|kind| kind.phase == Phase::Settings) {
            let layers =
                service_layers(&self.items(kind, service, |policy| &policy.to), service, cx);
            if !evaluation.is_overridden(&layers) {
                evaluation.apply(layers, &mut Target::Cluster(&mut settings), None);
            }
        }
        settings
    }

    /// Returns the layers for a route's rule, or `None` if no item targets it. As in Kuma, a `to`
    /// item for a route builds on those for the mesh, and a top-level reference also on those for
    /// the service.
    fn route_layers<'a>(
        &self,
        items: &[(&'a Policy, &'a Item)],
        rule: &RuleId,
        service: &str,
        cx: Context<'_>,
    ) -> Option<Vec<Layer<'a>>> {
        let routes = || self.0.iter().filter(|policy| policy.kind.name == rule.policy.kind);
        let is_by_item = |(policy, item): &(&Policy, &Item)| {
            item.target.kind == TargetKind::MeshHTTPRoute
                && routes().any(|route| {
                    route.id == rule.policy
                        && item.target.selects_resource(route.named(), policy.namespace())
                })
        };
        let is_by_top = |(policy, _): &(&Policy, &Item)| {
            policy.top.kind == TargetKind::MeshHTTPRoute
                && routes().any(|route| {
                    policy.top.selects_resource(route.named(), policy.namespace())
                        && has_rule(route, rule, service, cx)
                })
        };
        let has_item = items.iter().any(is_by_item);
        (has_item || items.iter().any(is_by_top)).then(|| {
            let is_inherited = |entry: &(&Policy, &Item)| {
                is_for_service(entry, service, cx)
                    && (!has_item || entry.1.target.kind == TargetKind::Mesh)
            };
            let layers = items.iter().filter(|e| is_by_item(e) || is_by_top(e) || is_inherited(e));
            layers.map(|(policy, item)| (*policy, &item.conf)).collect()
        })
    }
}
