//! MeshHTTPRoute: routing, rewriting, redirecting and mirroring of HTTP requests.

mod filter;

use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;

use super::backend::{self, BackendRef};
use super::http_match::Match;
use super::{PROXIES, SERVICES, Unused};
use crate::destination::{Destination, Protocol};
use crate::evaluate::{Apply, Severity};
use crate::kind::{Applied, Conf, Phase, PolicyType, Section, Shape, Usage};
use crate::plan::{
    Action, Backend, Forward, HostRewrite, Mirror, OutboundPlan, PathMatch, PathRewrite,
    RegexReplace, RequestMatch, RoutePlan, RuleId,
};
use crate::policy::References;
use crate::schema::Unsupported;
use crate::violation::Field;
use filter::{Filter, PathModifier};

/// Limits for one destination, across all policies. Every match repeats its rule in Envoy.
pub(super) const MAX_MATCHES: usize = 512;
const MAX_EXPANDED_BYTES: usize = 512 << 10;

#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct MeshHttpRoute {
    /// It applies to built-in gateways. Match on the host header instead.
    #[serde(rename = "hostnames")]
    _hostnames: Option<Unsupported>,
    /// The rules. The most specific match takes a request: by path (Exact, the longest PathPrefix,
    /// RegularExpression, none), then method, number of headers and number of query parameters. A
    /// request that matches none goes to the destination itself.
    #[schemars(length(min = 1, max = 256))]
    rules: Vec<Rule>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Rule {
    /// The requests that the rule applies to. Any entry may match. Rules of several policies that
    /// have identical matches merge.
    #[schemars(length(min = 1, max = 64))]
    matches: Vec<Match>,
    /// What happens to the requests.
    default: RuleConf,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct RuleConf {
    /// Changes to the request and response.
    #[schemars(length(max = 16))]
    filters: Option<Vec<Filter>>,
    /// The backends. Defaults to the destination itself. One that has no instances fails its share
    /// of the requests with status 500.
    #[schemars(length(max = 64))]
    backend_refs: Option<Vec<BackendRef>>,
}

impl Conf for MeshHttpRoute {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        let matches: usize = self.rules.iter().map(|rule| rule.matches.len()).sum();
        if matches > MAX_MATCHES {
            at.field("rules")
                .reject(format!("has {matches} matches; at most {MAX_MATCHES} are allowed"));
        }
        for (at, rule) in at.each("rules", &self.rules) {
            at.each("matches", &rule.matches).for_each(|(at, entry)| entry.validate(&at));
            let at = at.field("default");
            filter::validate(rule.filters(), rule.matches.iter().all(Match::is_prefix), &at);
            backend::validate(rule.backends(), &at);
        }
    }
}

impl Rule {
    fn filters(&self) -> &[Filter] {
        self.default.filters.as_deref().unwrap_or_default()
    }

    fn backends(&self) -> &[BackendRef] {
        self.default.backend_refs.as_deref().unwrap_or_default()
    }

    /// Returns the services of the backends. `field` is the path of their list.
    fn services(&self, field: &str, cx: &Apply<'_>) -> impl Iterator<Item = Arc<str>> {
        self.backends().iter().filter_map(|to| Some(to.destination(field, cx).ok()?.service))
    }

    /// Returns the filters, unless they are a producer's and another policy chose a backend that the
    /// producer does not own. It could otherwise rewrite calls that carry its clients' identity.
    fn permitted_filters(&self, at: &str, cx: &mut Apply<'_>) -> &[Filter] {
        let [filters, backends] = ["filters", "backendRefs"].map(|f| format!("{at}.default.{f}"));
        let foreign = self
            .services(&backends, cx)
            .find(|service| cx.may_route(&backends, service) && !cx.may_route(&filters, service));
        let Some(service) = foreign.filter(|_| !self.filters().is_empty()) else {
            return self.filters();
        };
        let message =
            format!("backend {service:?} {}, so the filters are skipped", backend::FOREIGN);
        cx.note(&filters, Severity::Incomplete, message);
        &[]
    }

    /// Builds the route for any request, without the change of its path. `at` is the rule's path.
    fn to_plan(
        &self,
        filters: &[Filter],
        own: &Destination,
        at: &str,
        cx: &mut Apply<'_>,
    ) -> RoutePlan {
        let redirect = filters.iter().find_map(|filter| filter.request_redirect.as_ref());
        let action = match redirect {
            Some(redirect) => Action::Redirect(redirect.to_plan()),
            None => Action::Forward(self.forward(filters, own, at, cx)),
        };
        let mut route = RoutePlan::new(RequestMatch::default(), action);
        for filter in filters {
            filter
                .request_header_modifier
                .iter()
                .for_each(|m| m.add_to(&mut route.request_headers));
            filter
                .response_header_modifier
                .iter()
                .for_each(|m| m.add_to(&mut route.response_headers));
        }
        route
    }

    fn forward(
        &self,
        filters: &[Filter],
        own: &Destination,
        at: &str,
        cx: &mut Apply<'_>,
    ) -> Forward {
        let mut resolve = |backend: &BackendRef, field: &str, effect: &str| {
            let field = format!("{at}.default.{field}");
            let destination = backend.destination(&field, cx).map_err(|reference| {
                let message = format!("backend {reference} does not exist, so {effect}");
                cx.note(&field, Severity::Incomplete, message);
            });
            let destination = destination.ok()?;
            let reason = match cx.cx.services.protocol(&destination.service) {
                Some(_) if !cx.may_route(&field, &destination.service) => backend::FOREIGN,
                Some(protocol) if protocol.is_http() => return Some(destination),
                Some(_) => "is not an HTTP service (see its kuma.io/protocol tag or appProtocol)",
                None => "has no instances",
            };
            let message = format!("backend {:?} {reason}, so {effect}", destination.service);
            cx.note(&field, Severity::Incomplete, message);
            None
        };
        let shares = self.backends().iter().filter(|backend| backend.weight() > 0).map(|backend| {
            (resolve(backend, "backendRefs", "its share of the requests fails"), backend.weight())
        });
        let mut forward = Forward::new(match self.backends() {
            [] => vec![Backend { destination: Some(own.clone()), weight: 1 }],
            _ => backend::combine(shares),
        });
        for filter in filters {
            let host = filter.url_rewrite.as_ref().and_then(|rewrite| rewrite.hostname.clone());
            forward.host = host.map(HostRewrite::Literal).or(forward.host);
            let Some(mirror) = &filter.request_mirror else { continue };
            let per_million = mirror.percentage.as_ref().map_or(1_000_000, |p| p.per_million());
            let destination = resolve(&mirror.backend_ref, "filters", "nothing is mirrored to it");
            forward
                .mirrors
                .extend(destination.map(|destination| Mirror { destination, per_million }));
        }
        forward
    }
}

fn path_modifier(filters: &[Filter]) -> Option<&PathModifier> {
    filters.iter().find_map(|filter| match &filter.request_redirect {
        Some(redirect) => redirect.path.as_ref(),
        None => filter.url_rewrite.as_ref()?.path.as_ref(),
    })
}

/// Returns the path conditions of the routes for one match, each with its change of the path.
fn paths(
    path: PathMatch,
    modifier: Option<&PathModifier>,
) -> Vec<(PathMatch, Option<PathRewrite>)> {
    let Some(replacement) = modifier.and_then(|modifier| modifier.replace_prefix_match.as_ref())
    else {
        let full = modifier.and_then(|modifier| modifier.replace_full_path.clone());
        let full =
            full.map(|substitution| RegexReplace { pattern: "^.*$".to_owned(), substitution });
        return vec![(path, full.map(PathRewrite::Regex))];
    };
    // Replacing the slash after the prefix as well keeps exactly one: /v1/a becomes /a or /new/a.
    let with_slash = Some(PathRewrite::Prefix(format!("{}/", replacement.trim_end_matches('/'))));
    match path {
        PathMatch::Segments(prefix) => vec![
            (PathMatch::Exact(prefix.clone()), Some(PathRewrite::Prefix(replacement.clone()))),
            (PathMatch::Prefix(format!("{prefix}/")), with_slash),
        ],
        any => vec![(any, with_slash)],
    }
}

impl MeshHttpRoute {
    /// Returns the protocol of the destination or, if it has no instances, of its HTTP backends.
    fn protocol(&self, own: &Destination, cx: &Apply<'_>) -> Result<Protocol, String> {
        let protocol_of = |service: &str| cx.cx.services.protocol(service);
        let backends = self.rules.iter().enumerate().flat_map(|(index, rule)| {
            Vec::from_iter(rule.services(&format!("rules[{index}].default.backendRefs"), cx))
        });
        let backends = backends.filter_map(|service| protocol_of(&service));
        match protocol_of(&own.service).or_else(|| backends.filter(|p| p.is_http()).min()) {
            Some(Protocol::Tcp) if cx.cx.services.port(&own.service).is_some() => {
                Err("the port is TCP: set its appProtocol, and the tag kuma.io/protocol on its \
                     inbounds"
                    .to_owned())
            }
            Some(Protocol::Tcp) => {
                Err("the service is TCP: set the tag kuma.io/protocol on its inbounds, or appProtocol on its port".to_owned())
            }
            protocol => Ok(protocol.unwrap_or(Protocol::Http)),
        }
    }

    fn check_size(&self, merged: &serde_json::Value) -> Applied {
        let (mut matches, mut bytes) = (0, 0);
        for (index, rule) in self.rules.iter().enumerate() {
            let json = &merged["rules"][index];
            matches += rule.matches.len();
            bytes += json["matches"].to_string().len()
                + rule.matches.len() * json["default"].to_string().len();
        }
        if matches > MAX_MATCHES || bytes > MAX_EXPANDED_BYTES {
            return Err(format!(
                "the rules of all policies have {matches} matches and expand to {bytes} bytes; at \
                 most {MAX_MATCHES} and {MAX_EXPANDED_BYTES} are allowed"
            ));
        }
        Ok(())
    }
}

impl PolicyType for MeshHttpRoute {
    const NAME: &'static str = "MeshHTTPRoute";
    const ABOUT: &'static str = "Routes HTTP requests by path, method, headers and query, and \
        splits, rewrites, redirects or mirrors them. It replaces any MeshTCPRoute or TrafficRoute.";
    const SHAPE: Shape = Shape::TargetRef {
        top: PROXIES,
        to: Some(Section::new::<Self>(SERVICES).inline()),
        from: None,
        rules: None,
    };
    const PHASE: Phase = Phase::Routes;

    type Outbound = Self;
    type Inbound = Unused;

    fn outbound(conf: &Self, cx: &mut Apply<'_>, plan: &mut OutboundPlan) -> Applied {
        conf.check_size(cx.conf)?;
        plan.protocol = Some(conf.protocol(&plan.destination, cx)?);
        let mut entries = Vec::new();
        for (index, rule) in conf.rules.iter().enumerate() {
            let at = format!("rules[{index}]");
            let filters = rule.permitted_filters(&at, cx);
            let mut route = rule.to_plan(filters, &plan.destination, &at, cx);
            let (policy, matches) =
                (cx.set_by(&format!("{at}.matches")), &cx.conf["rules"][index]["matches"]);
            route.rule =
                Some(Arc::new(RuleId { policy: policy.clone(), matches: matches.to_string() }));
            entries.extend(rule.matches.iter().map(|entry| (entry, index, filters, route.clone())));
        }
        entries.sort_by_key(|(entry, ..)| entry.order());
        for (entry, index, filters, route) in entries {
            if plan.routes.last().is_some_and(|last| last.matches == RequestMatch::default()) {
                let message = "a match is never reached, because one for all requests comes first: \
                    give it a path, such as the PathPrefix /";
                cx.note(
                    &format!("rules[{index}].matches"),
                    Severity::Overridden,
                    message.to_owned(),
                );
                continue;
            }
            let matches = entry.to_plan();
            for (path, rewrite) in paths(matches.path.clone(), path_modifier(filters)) {
                let mut route = RoutePlan {
                    matches: RequestMatch { path, ..matches.clone() },
                    ..route.clone()
                };
                match &mut route.action {
                    Action::Forward(forward) => forward.path = rewrite,
                    Action::Redirect(redirect) => redirect.path = rewrite,
                    Action::Respond(..) => {}
                }
                plan.routes.push(route);
            }
        }
        Ok(())
    }

    fn references(conf: &Self, references: &mut References) {
        for rule in &conf.rules {
            let mirrors = rule.filters().iter().filter_map(|filter| filter.request_mirror.as_ref());
            let backends = rule.backends().iter().chain(mirrors.map(|mirror| &mirror.backend_ref));
            backends.for_each(|backend| backend.add_to(references));
        }
    }
}
