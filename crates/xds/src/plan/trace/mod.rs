//! Follows one call through the plans that configure the proxies on its path, for `higuma diagnose`.
//!
//! The caller's zone [traces](World::trace) the call to its backends. Each backend's zone then evaluates
//! how its instances [receive](World::receive) it.

mod name;
mod obstacles;
mod permission;
mod receive;
mod request;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use higuma_api::PolicyRef;
use higuma_api::diagnose::{Cause, Hop, Step};
use higuma_api::query::{Arrival, Backend, Call, RemoteZone, Trace};
use higuma_model::{Key, Kind};
use higuma_policy::plan::{self, Action, Fault, Limit, RequestTimeouts};
use higuma_policy::{Destination, Protocol, Report, Severity, Tags};

use super::{ClusterPlan, Outbound, Sidecar, UnmeshedAccess, find};
use crate::names;
use crate::proxy::Proxy;
use crate::rules::{applied, policy_ref};
use crate::world::{EndpointChoice, Service, Takeover, World, includes, remote_endpoints};

const ROUTE_KINDS: [Kind; 3] = [Kind::MeshHTTPRoute, Kind::MeshTCPRoute, Kind::TrafficRoute];

fn is_route(kind: &str) -> bool {
    ROUTE_KINDS.iter().any(|route| route.name() == kind)
}

impl World {
    /// Returns what the Dataplane stored under `key` does with a call. If it has no outbound for the
    /// call, the trace continues as if it had one, so that the cause can be found further along.
    pub fn trace(&self, key: &Key, call: &Call) -> Trace {
        let proxy = Proxy {
            bind_outbounds: call.binds_outbounds == Some(true),
            system_roots: Some("".into()),
            ..Proxy::new(key.clone(), self.zone().into())
        };
        let mut trace = Trace::default();
        let (mesh, dataplane) = match find(self, &proxy) {
            Ok(found) => found,
            Err(problem) => {
                trace.steps.push(Step::unknown(Hop::Source, problem.to_string()));
                return trace;
            }
        };
        let target = mesh.proxy(self.zone(), key, dataplane);
        let policies = mesh.policies.outbound_selector(&target);
        let sidecar = Sidecar::new(self, &proxy, (mesh, dataplane), (&target, policies));
        if let Some(destination) = sidecar.resolve_call(call, &mut trace) {
            sidecar.route_call(&destination, call, &mut trace);
        }
        trace
    }
}

impl Sidecar<'_> {
    fn route_call(&self, destination: &Destination, call: &Call, trace: &mut Trace) {
        let (outbound, mut report) = (self.outbound(destination), Report::detailed());
        let selection = self.policies.outbound(&destination.service, self.mesh);
        selection.outbound(destination, self.context(), &mut report);
        let skipped = report.notes.iter().filter(|note| note.severity != Severity::Overridden);
        trace.steps.extend(skipped.map(|note| {
            Step::warning(Hop::Route, &note.message).by(Some(policy_ref(&note.policy)))
        }));
        trace.resources.push(outbound.route.name.to_string());
        // A MeshHTTPRoute decides only the requests that match one of its rules.
        let others = applied(&report)
            .iter()
            .filter(|it| is_route(it.kind) && it.kind != Kind::MeshHTTPRoute.name());
        let mut policy = others.filter_map(|it| it.policies.last()).next_back().map(policy_ref);
        let mut routes = outbound.route.routes.iter();
        let route = routes.find(|route| request::matches(&route.matches, call));
        // Without instances the protocol is unknown, but the routes may be the reason for that.
        let route = route.filter(|_| outbound.plan.protocol != Some(Protocol::Tcp));
        let backends = match route {
            None => &outbound.plan.backends,
            Some(route) => {
                policy = route.rule.as_ref().map(|rule| policy_ref(&rule.policy)).or(policy);
                match &route.action {
                    Action::Forward(forward) => &forward.backends,
                    action => return trace.steps.push(answered(action).by(policy)),
                }
            }
        };
        let is_request = call.path != "/" || !call.headers.is_empty();
        if is_request && outbound.plan.protocol == Some(Protocol::Tcp) {
            let message =
                format!("{destination} is a TCP service, so the path and headers do not matter");
            let fix = "if it speaks HTTP, tag all of its inbounds with kuma.io/protocol: http";
            let step = Step::fail(Hop::Route, Cause::WrongProtocol, message, fix);
            trace.steps.push(Step { status: higuma_api::check::Status::Warning, ..step });
        }
        trace.steps.push(split(backends).by(policy.clone()));
        let timeout = route.and_then(|route| timeout(route.timeouts));
        let faults = route.iter().flat_map(|route| &route.faults);
        let faults =
            faults.filter(|(headers, _)| request::has_headers(headers, call)).map(|(_, it)| it);
        let injector =
            applied(&report).iter().filter(|it| it.kind == Kind::MeshFaultInjection.name());
        let injector = injector.filter_map(|it| it.policies.last()).next_back().map(policy_ref);
        // The caller's own delay precedes the request timeout.
        trace
            .steps
            .extend(faults.flat_map(|it| injected(it, None)).map(|it| it.by(injector.clone())));
        for to in backends.iter().filter_map(|backend| backend.destination.as_ref()) {
            trace.resources.push(names::backend(Some(to)));
            let mut backend = self.backend(&outbound, to, timeout, &mut trace.steps);
            backend.policy.clone_from(&policy);

            let has_unmeshed = self.trace_unmeshed(to, &mut trace.steps);
            if !has_unmeshed || backend.is_local || !backend.zones.is_empty() {
                trace.backends.push(backend);
            }
        }
    }

    /// Adds a step if a destination has unmeshed endpoints, and returns whether they get calls.
    fn trace_unmeshed(&self, to: &Destination, steps: &mut Vec<Step>) -> bool {
        let Some(service) = self.mesh.service(&to.service) else { return false };
        if service.unmeshed_subset(&to.tags).is_empty() {
            return false;
        }

        let is_allowed = self.unmeshed_access(&service.facts) == UnmeshedAccess::Allowed;
        let subject = format!("{to} has endpoints without a sidecar");
        if is_allowed {
            let message = format!("{subject}, which are called in plaintext and are not checked");
            steps.push(Step::unknown(Hop::Route, message));
        } else {
            let message =
                format!("{subject}, which get no calls: allow the Service in a MeshPassthrough");
            steps.push(Step::warning(Hop::Route, message));
        }
        is_allowed
    }

    fn backend(
        &self,
        outbound: &Outbound,
        to: &Destination,
        timeout: Option<Duration>,
        steps: &mut Vec<Step>,
    ) -> Backend {
        let cluster = outbound.clusters.iter().find(|(own, _)| own == to).map(|(_, it)| &**it);
        let mut backend = Backend {
            arrival: Arrival {
                mesh: self.mesh_name.to_string(),
                service: to.service.to_string(),
                tags: to.tags.iter().map(|(key, value)| (key.clone(), value.clone())).collect(),
                from: self.mesh.caller_name(&self.proxy.key).to_owned(),
                caller: self.mesh.caller(self.world.zone(), &self.proxy.key, self.dataplane),
                is_tls: self.mesh.mtls.sends_tls,
                is_http: outbound.plan.is_http(),
                timeout,
            },
            cluster: cluster.map(|it| it.stat_name.clone()).unwrap_or_default(),
            ..Backend::default()
        };
        match self.mesh.service(&to.service).zip(cluster) {
            None => backend.suggestion = self.similar_service(&to.service),
            Some((service, cluster)) => {
                self.add_servers(service, cluster, &mut backend, steps);
                if backend.servers.is_empty() {
                    self.add_endpoints(service, cluster, &mut backend, steps);
                }
            }
        }
        backend
    }

    /// Adds the external servers, unless the destination has instances in the mesh.
    fn add_servers(
        &self,
        service: &Service,
        cluster: &ClusterPlan,
        backend: &mut Backend,
        steps: &mut Vec<Step>,
    ) {
        let tags = &subset(&backend.arrival);
        let takeover = service.takeover(tags, cluster.locality.as_deref());
        let calls_instances = cluster.uses_eds() && takeover == Takeover::Complete;
        let (servers, _) = service.facts.servers(tags);
        let Some(first) = servers.first().filter(|_| !calls_instances) else {
            return;
        };
        let mut report = Report::detailed();
        first.selection.inbound(&service.name, first.protocol, self.context(), &mut report);
        steps.push(permission::explain(first.access.get(self.mesh), &report, &backend.arrival));
        steps.extend(match &first.tls {
            Ok(None) => None,
            Ok(Some(_)) => Some(Step::unknown(
                Hop::Mtls,
                "the TLS handshake with the external server was not tried",
            )),
            Err(problem) => {
                let fix = "correct the certificate or key that it refers to";
                Some(Step::fail(Hop::Mtls, Cause::NoCertificate, problem.to_string(), fix))
            }
        });
        let endpoints = servers.iter().flat_map(|server| &server.endpoints);
        let address = |host: &str, port| match host.parse() {
            Ok(ip) => SocketAddr::new(ip, port).to_string(),
            Err(_) => format!("{host}:{port}"),
        };
        backend.servers = endpoints.map(|it| address(&it.address, it.port)).collect();
        self.add_egresses(service, backend, steps);
    }

    fn add_endpoints(
        &self,
        service: &Service,
        cluster: &ClusterPlan,
        backend: &mut Backend,
        steps: &mut Vec<Step>,
    ) {
        let (tags, preference) = (&subset(&backend.arrival), cluster.preference(self.dataplane));
        let choice = EndpointChoice { preference: preference.clone(), ..EndpointChoice::default() };
        let endpoints = service.subset(tags).endpoints_for(service, choice);
        let mut preferred = endpoints.localities.keys().filter(|(priority, _)| *priority == 0);
        let is_own = |zone: &Arc<str>| **zone == *self.world.zone();
        let has_only_egresses =
            !service.facts.servers(tags).0.is_empty() && !service.has_local_takeover(tags);
        backend.is_local = !has_only_egresses && preferred.clone().any(|(_, zone)| is_own(zone));
        if backend.is_local && preferred.all(|(_, zone)| is_own(zone)) {
            return;
        }
        let mut zones = BTreeMap::new();
        for ((priority, zone), ingresses) in remote_endpoints(service, tags, preference.as_ref()) {
            let addresses = ingresses.iter().map(|it| SocketAddr::new(it.address, it.port));
            zones.extend((priority == 0).then(|| (zone, addresses.collect::<Vec<_>>())));
        }
        for (name, ingresses) in zones {
            let remotes = || service.remotes().filter(|remote| remote.zone == name);
            let sets = remotes().flat_map(|remote| &remote.sets).map(|(set, _)| &**set);
            let sets = sets.filter(|set| includes(set, tags));
            let has_own_permissions = remotes().any(|remote| !remote.callers.is_empty());
            backend.zones.push(RemoteZone {
                name: name.to_string(),
                is_offline: remotes().any(|remote| remote.status.offline),
                ingresses,
                predicted: match has_own_permissions {
                    true => Vec::new(),
                    false => receive::predict(self.mesh, sets, &backend.arrival),
                },
            });
        }
        if !backend.zones.is_empty() {
            self.add_egresses(service, backend, steps);
        }
    }

    fn add_egresses(&self, service: &Service, backend: &mut Backend, steps: &mut Vec<Step>) {
        if !service.settings.uses_egress {
            return;
        }
        let egresses = self.world.egresses().iter();
        backend.egresses =
            egresses.map(|it| (it.key.name().to_owned(), it.address.into())).collect();
        if backend.egresses.is_empty() {
            let message =
                format!("the mesh requires a zone egress, but zone {} has none", self.world.zone());
            let fix =
                "run `higuma egress run` in the zone, or unset routing.zoneEgress in the Mesh";
            let mesh = PolicyRef {
                r#type: Kind::Mesh.to_string(),
                name: self.mesh_name.to_string(),
                zone: None,
            };
            steps.push(Step::fail(Hop::Egress, Cause::NoEgress, message, fix).by(Some(mesh)));
        }
    }
}

/// Returns the longest time that a request waits for a response.
fn timeout(RequestTimeouts { request, stream_idle, stream }: RequestTimeouts) -> Option<Duration> {
    let finite = |limit| if let Limit::After(duration) = limit { Some(duration) } else { None };
    [request, stream_idle, stream].into_iter().filter_map(finite).min()
}

/// Describes an injected fault, for a caller that waits up to `timeout`.
fn injected(fault: &Fault, timeout: Option<Duration>) -> impl Iterator<Item = Step> {
    let share = |per_million: u32| format!("{}% of the requests", f64::from(per_million) / 1e4);
    let fail = |message| {
        Step::fail(
            Hop::Limits,
            Cause::FaultInjected,
            message,
            "delete the policy when the test is over",
        )
    };
    let abort = fault.abort.filter(|(_, part)| *part > 0);
    let abort = abort
        .map(|(status, part)| fail(format!("{} are aborted with status {status}", share(part))));
    let delay = fault.delay.filter(|(_, part)| *part > 0).map(|(delay, part)| {
        let message = format!("{} are delayed by {delay:?}", share(part));
        match timeout.filter(|timeout| *timeout <= delay) {
            Some(timeout) => fail(format!("{message}, and time out after {timeout:?}")),
            None => Step::warning(Hop::Limits, message),
        }
    });
    abort.into_iter().chain(delay)
}

/// Describes a route that answers without forwarding.
fn answered(action: &Action) -> Step {
    match action {
        Action::Respond(status, body) if *status >= 400 => {
            let message = format!("the proxy answers with status {status}: {}", body.trim());
            Step::fail(
                Hop::Route,
                Cause::DirectResponse,
                message,
                "change the request or the route",
            )
        }
        Action::Redirect(to) => {
            Step::pass(Hop::Route, format!("the proxy redirects with status {}", to.status))
        }
        _ => Step::pass(Hop::Route, "the proxy answers the request itself"),
    }
}

fn split(backends: &[plan::Backend]) -> Step {
    let total: f64 = backends.iter().map(|backend| f64::from(backend.weight)).sum();
    let percent = |weight: f64| format!("{}%", (1000.0 * weight / total).round() / 10.0);
    let missing = backends.iter().filter(|backend| backend.destination.is_none());
    let missing: f64 = missing.map(|backend| f64::from(backend.weight)).sum();
    if missing > 0.0 {
        let message = format!("{} of the calls have no backend", percent(missing));
        let fix = "refer to a service that exists in the route's backends, with a weight above 0";
        return Step::fail(Hop::Route, Cause::NoBackend, message, fix);
    }
    let shares = backends.iter().filter_map(|backend| {
        Some(format!("{} to {}", percent(backend.weight.into()), backend.destination.as_ref()?))
    });
    Step::pass(Hop::Route, shares.collect::<Vec<_>>().join(", "))
}

/// Returns the tags that select the instances for a call.
fn subset(arrival: &Arrival) -> Tags {
    arrival.tags.clone().into_iter().collect()
}
