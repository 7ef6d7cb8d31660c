//! Evaluation: select, order, merge, then apply once.
//!
//! Everything that needs to know a policy's effect goes through here: Envoy's configuration,
//! `inspect`, and the warnings of `apply`.

mod apply;
mod destinations;
mod layers;
mod merge;
mod policies;
mod report;
mod select;
mod targets;
#[cfg(test)]
mod tests;
mod work;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use policies::Policies;
pub use report::{Effective, Note, Place, Report, Severity};
pub use select::{Selection, Selector};

use crate::destination::{Destination, Protocol};
use crate::kind::{Phase, PolicyKind};
use crate::kinds::{Logging, MeshTracing};
use crate::plan::{
    Access, Client, ClusterSettings, Collector, InboundPlan, OutboundPlan, ProxySettings, RetryRule,
};
use crate::policy::{Item, Order, Policy, PolicyName, UNCHARGED_BYTES};
use crate::role::PolicyRole;
use crate::schema::regex;
use crate::services::{ServiceId, ServicePort, ServiceRef};
use crate::target::{Labels, TargetKind, TargetRef};
pub(crate) use apply::{Apply, Target};
use apply::{Evaluation, RouteContext};
use layers::{RuleIndex, by_client, is_for_service, route_layers, service_layers, targets_routes};
use work::{COMPARISONS_PER_STEP, Work};

/// The most that the routes, or the rate limits, of one inbound may take.
const MAX_CLIENT_MATCHERS: usize = 1 << 17;

/// The most that the permissions of one inbound may take, which is about 2,500 callers.
const MAX_PERMISSION_BYTES: usize = 256 << 10;
const MAX_PERMISSION_MATCHERS: usize = 65_536;

/// The targetRef kinds that were supported before MeshService.
const FIRST_KINDS: [&str; 6] = [
    "MeshAccessLog",
    "MeshHTTPRoute",
    "MeshRetry",
    "MeshTCPRoute",
    "MeshTimeout",
    "MeshTrafficPermission",
];

/// The settings of a mesh that policies depend on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct MeshContext {
    pub logging: Option<Logging>,
    pub tracing: Option<MeshTracing>,
    /// The MeshOpenTelemetryBackends with their labels, the oldest first.
    pub collectors: Vec<(Labels, Collector)>,
    /// Whether only a policy may retry a request that the application may have received.
    pub skips_default_retries: bool,
}

/// The facts about a mesh's services that policies depend on.
pub trait Services {
    /// Returns the protocol of a service, or `None` if this zone can reach no instance of it.
    fn protocol(&self, service: &str) -> Option<Protocol>;

    /// Returns whether the service has an instance in any zone.
    fn exists(&self, service: &str) -> bool;

    /// Returns whether the service has an instance in `namespace`, in `zone` or else in any.
    fn runs_in(&self, service: &str, namespace: &str, zone: Option<&str>) -> bool;

    /// Returns the namespaces in which the service has instances.
    fn namespaces(&self, service: &str) -> BTreeSet<String>;

    /// Returns whether the service has instances in this zone, and none of them is in `namespace`.
    fn runs_locally_outside(&self, service: &str, namespace: &str) -> bool;

    /// Returns the zones besides `zone` that run the service, or none if `zone` is this one.
    fn other_zones(&self, _service: &str, _zone: &str) -> Vec<Arc<str>> {
        Vec::new()
    }

    /// Returns the port that `service` stands for, unless it is a `kuma.io/service` tag.
    fn port(&self, _service: &str) -> Option<Arc<ServicePort>> {
        None
    }

    /// Returns the service name of the best match for a reference.
    fn resolve(&self, _reference: &ServiceRef) -> Option<Arc<str>> {
        None
    }
}

/// The items of one charged policy for one service.
#[derive(Debug, Clone, Copy)]
pub struct ChargedItems<'a> {
    pub policy: &'a Policy,
    /// The size of their configurations in JSON.
    pub bytes: u64,
    /// The memory that their regular expressions take in Envoy.
    pub regex_bytes: u64,
    /// Whether they define routes, as opposed to settings that each route and cluster repeats.
    pub is_route: bool,
}

/// The inputs of an evaluation besides the policies.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub mesh: &'a MeshContext,
    pub services: &'a dyn Services,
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
        // An upgrade must not reorder the policies that earlier releases had.
        let is_new = is_resource || !FIRST_KINDS.contains(&kind.name);
        let has_named_dataplane = is_new && items.iter().any(|(by, _)| is_named(&by.top));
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
        let initial_report = report.clone();
        let mut selection = self.clone();
        let mut skipped = BTreeSet::new();

        let plan = loop {
            let plan = selection.apply_to_inbound(service, protocol, cx, report);
            let excess = selection.excess_policies(&plan);
            if excess.is_empty() {
                break plan;
            }

            skipped.extend(excess);
            selection = self.without(|policy| skipped.contains(&policy.id));
            report.clone_from(&initial_report);
        };

        for name in &skipped {
            let message = format!(
                "not applied to the inbound of {service:?}, which would need more than \
                 {MAX_CLIENT_MATCHERS} matchers to tell its clients apart: select fewer clients"
            );
            report.note(name, Severity::Skipped, message);
        }
        plan
    }

    fn apply_to_inbound(
        &self,
        service: &str,
        protocol: Protocol,
        cx: Context<'_>,
        report: &mut Report,
    ) -> InboundPlan {
        let mut plan = InboundPlan::new(protocol);
        if cx.mesh.skips_default_retries {
            plan.retries = RetryRule::undelivered_only(&plan.retries);
        }
        let subject = format!("the inbound of {service:?}");
        let mut evaluation = Evaluation::new(cx, protocol, subject, report);
        for policy in self.0.iter().filter(|policy| policy.fails_closed) {
            policy.kind.fail_closed.inspect(|fail_closed| fail_closed(&mut plan));
            evaluation.applied.insert(policy.kind.name, policy);
        }

        let is_too_large = self.permission_bytes() > MAX_PERMISSION_BYTES;
        for kind in self.kinds() {
            if is_too_large && kind.fail_closed.is_some() {
                continue;
            }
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
            let mut items = Vec::from_iter(items);

            // Each client is compared with the earlier ones.
            let mut earlier = Work::default();
            items.retain(|(_, (policy, _))| {
                earlier.add(policy, 1);
                evaluation.charge(policy, earlier.get(policy) / COMPARISONS_PER_STEP)
            });

            for (client, layers) in by_client(items, kind.inbound_is_additive) {
                let place =
                    evaluation.report.effective.as_ref().map(|_| Place::Inbound(client.clone()));
                evaluation.apply(layers, &mut Target::Inbound(client, &mut plan), place);
            }
        }

        if is_too_large || plan.access.matchers() > MAX_PERMISSION_MATCHERS {
            plan.access = Access::default();
            let message = format!(
                "all calls to {service:?} are denied, because its permissions exceed \
                 {MAX_PERMISSION_BYTES} bytes or expand to more than {MAX_PERMISSION_MATCHERS} \
                 matchers: select callers by a common tag, or use fewer Deny items in from"
            );

            // A namespace that overloads its own inbound must not fail an administrator's wait.
            let namespaced = self.without(|policy| policy.role == PolicyRole::System);
            let is_cause = 2 * namespaced.permission_bytes() > self.permission_bytes();
            let causes = if is_cause { &namespaced } else { self };

            let mut names = Vec::from_iter(causes.permissions().map(Policy::name));
            names.sort();
            for name in names {
                report.note(name, Severity::Skipped, message.clone());
            }
        }
        plan
    }

    /// Returns the policies to skip next if `plan` distinguishes too many clients: those of a namespace
    /// before the system's, and faults before timeouts.
    fn excess_policies(&self, plan: &InboundPlan) -> Vec<PolicyName> {
        let kinds: &[&str] = if plan.route_matchers() > MAX_CLIENT_MATCHERS {
            &["MeshFaultInjection", "FaultInjection", "MeshTimeout"]
        } else if plan.limit_matchers() > MAX_CLIENT_MATCHERS {
            &["MeshRateLimit", "RateLimit"]
        } else {
            return Vec::new();
        };

        let mut by_priority = BTreeMap::<_, Vec<_>>::new();
        for policy in self.policies() {
            let Some(position) = kinds.iter().position(|kind| *kind == policy.kind.name) else {
                continue;
            };
            let mut clients = policy.inbound.iter().flat_map(|item| &item.clients);
            let is_for_all = clients.all(|client| *client == Client::Any);

            let priority = (is_for_all, policy.role == PolicyRole::System, position);
            by_priority.entry(priority).or_default().push(policy.id.clone());
        }
        by_priority.into_values().next().unwrap_or_default()
    }

    /// Returns who may call the inbound that this selection was made for. Only permissions are evaluated.
    pub fn access(&self, service: &str, cx: Context<'_>, report: &mut Report) -> Access {
        self.only_permissions().inbound(service, Protocol::Tcp, cx, report).access
    }

    /// Returns the policies that decide who may call.
    #[must_use]
    pub fn only_permissions(&self) -> Self {
        self.without(|policy| policy.kind.fail_closed.is_none())
    }

    fn permissions(&self) -> impl Iterator<Item = &Policy> {
        self.policies().filter(|policy| policy.kind.fail_closed.is_some())
    }

    /// Returns the total size of the permissions, which determines the cost of evaluating them.
    pub fn permission_bytes(&self) -> usize {
        self.permissions().map(Policy::bytes).sum()
    }

    /// Plans an outbound to `destination`, whose service this selection was made for.
    pub fn outbound(
        &self,
        destination: &Destination,
        cx: Context<'_>,
        report: &mut Report,
    ) -> OutboundPlan {
        let agreed = self.agreed(&destination.service, cx.services, report);
        agreed.apply_to_outbound(destination, cx, report)
    }

    fn apply_to_outbound(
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
        for route in plan.routes.iter_mut().filter(|_| cx.mesh.skips_default_retries) {
            route.retries = RetryRule::undelivered_only(&route.retries).into();
        }
        // The routes of an outbound without instances serve only a listener that used to be HTTP.
        evaluation.protocol = plan.protocol.unwrap_or(Protocol::Http);
        let rules = LazyCell::new(|| RuleIndex::new(self, service, cx));
        for kind in settings {
            let mut items = self.items(kind, service, |policy| &policy.to);
            items.retain(|item| targets_routes(item) || is_for_service(item, service, cx));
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
                let mut own = None;
                if let Some(rule) = &route.rule
                    && items.iter().any(targets_routes)
                {
                    let routes = rules.policies_with(rule);
                    let steps = 1 + routes.len() / COMPARISONS_PER_STEP;
                    items.retain(|(policy, _)| evaluation.charge(policy, steps));

                    let layers = route_layers(&items, rule, routes, service, cx);
                    own = layers.map(|layers| (layers, rule.clone()));
                }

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
        let mut settings = ClusterSettings::OUTBOUND;
        let mut report = Report::default();
        let agreed = self.agreed(service, cx.services, &mut report);

        let protocol = cx.services.protocol(service).unwrap_or(Protocol::Tcp);
        let mut evaluation = Evaluation::new(cx, protocol, String::new(), &mut report);
        for kind in agreed.kinds().into_iter().filter(|kind| kind.phase == Phase::Settings) {
            let layers =
                service_layers(&agreed.items(kind, service, |policy| &policy.to), service, cx);
            if !evaluation.is_overridden(&layers) {
                evaluation.apply(layers, &mut Target::Cluster(&mut settings), None);
            }
        }
        settings
    }

    /// Returns the total size of the policies in JSON.
    pub fn bytes(&self) -> usize {
        self.policies().map(Policy::bytes).sum()
    }

    /// Estimates the work of evaluating traffic to `service`, in merged values, without doing it.
    pub fn outbound_steps(&self, service: &str, cx: Context<'_>) -> usize {
        let items =
            self.policies().flat_map(|policy| policy.to.iter().map(move |item| (policy, item)));
        let items = items.filter(|item| is_for_service(item, service, cx));
        items.map(|(_, item)| work::merge_steps(&item.conf)).sum()
    }

    /// Returns the policies that [`cluster`](Self::cluster) applies.
    #[must_use]
    pub fn without_routes(&self) -> Self {
        self.without(|policy| policy.kind.phase == Phase::Routes)
    }

    /// Returns the size of what each [charged](Policy::is_charged) policy says about `service`.
    pub fn charged_items(&self, service: &str, cx: Context<'_>) -> Vec<ChargedItems<'_>> {
        // By zone, because a zone can invent any number of namespaces for one service.
        let mut producers = BTreeMap::<_, regex::UntrustedPatterns>::new();
        let mut all = Vec::new();
        for policy in self.policies().filter(|policy| policy.is_charged()) {
            let applies = |item: &&Item| {
                targets_routes(&(policy, item)) || is_for_service(&(policy, item), service, cx)
            };
            let is_route = policy.kind.phase == Phase::Routes;
            let mut items = ChargedItems { policy, bytes: 0, regex_bytes: 0, is_route };
            for item in policy.to.iter().filter(applies) {
                items.bytes += item.conf.to_string().len() as u64;
                for pattern in regex::patterns(&item.conf) {
                    items.regex_bytes += match policy.role {
                        // A server chooses its clients' next path with a redirect.
                        PolicyRole::Producer => producers
                            .entry(policy.name().origin.zone())
                            .or_default()
                            .charge(pattern),
                        _ => regex::compiled_bytes(pattern),
                    };
                }
            }
            if policy.role == PolicyRole::Producer || items.bytes > UNCHARGED_BYTES as u64 {
                all.push(items);
            }
        }
        all
    }

    /// Returns the settings of the proxy that this selection was made for.
    pub fn proxy(&self, cx: Context<'_>, report: &mut Report) -> ProxySettings {
        let mut settings = ProxySettings::default();
        let mut evaluation = Evaluation::new(cx, Protocol::Http, "the proxy".to_owned(), report);
        for kind in self.kinds() {
            let items = self.items(kind, "", |policy| &policy.whole);
            let layers: Vec<_> = items.iter().map(|(policy, item)| (*policy, &item.conf)).collect();
            if !evaluation.is_overridden(&layers) {
                evaluation.apply(layers, &mut Target::Proxy(&mut settings), Some(Place::Proxy));
            }
        }
        settings
    }
}
