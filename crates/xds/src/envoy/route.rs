//! HTTP route configurations, which are delivered through RDS.

use std::sync::Arc;
use std::time::Duration;

use envoy_types::pb::envoy::config::core::v3 as core;
use envoy_types::pb::envoy::config::route::v3 as pb;
use envoy_types::pb::envoy::extensions::filters::http::rbac::v3::{Rbac, RbacPerRoute};
use envoy_types::pb::envoy::r#type::matcher::v3::{RegexMatchAndSubstitute, RegexMatcher};
use envoy_types::pb::google::protobuf::{Any, BoolValue, UInt64Value};
use higuma_model::message;
use higuma_policy::Destination;
use higuma_policy::plan::{
    Action, Backend, Forward, HashPolicy, HashSource, HeaderMatch, HostRewrite, Limit, Mirror,
    PathMatch, PathRewrite, RETRY_POLICY_HEADER, Redirect, RegexReplace, RequestMatch,
    RequestTimeouts, RetryRule, RoutePlan, ValueMatch,
};
use prost::Message as _;

use super::http::{self, RBAC_FILTER};
use super::message::{
    duration, field, header, header_matcher, headers, inline_text, map_field, pack, string_matcher,
    uint32, unless_default,
};
use super::rbac::{self, RbacRules};
use super::{health, limits, retries, tracing};
use crate::config::{Encoded, NamedResource, References, digest};
use crate::names;
use crate::plan::{RouteAccess, RouteTable};

/// Envoy's default.
const DEFAULT_TIMEOUT: Limit = Limit::After(Duration::from_secs(15));
/// The numbers of protobuf fields.
const VIRTUAL_HOSTS: u32 = 2;
const ROUTES: u32 = 3;
const HOST_FILTERS: u32 = 15;
const ROUTE_FILTERS: u32 = 13;

pub(super) fn encode(plan: &RouteTable) -> NamedResource {
    let names = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();
    let mut configuration = pack(message!(pb::RouteConfiguration {
        name: plan.name.to_string(),
        request_headers_to_add: headers(plan.add_to_requests.as_slice()),
        request_headers_to_remove: names(plan.remove_from_requests),
        response_headers_to_remove: names(plan.remove_from_responses),
    }));
    configuration.value.extend(field(VIRTUAL_HOSTS, &virtual_host(plan)));
    let destinations = plan.routes.iter().flat_map(RoutePlan::destinations);
    let clusters = destinations.map(|destination| names::backend(Some(destination)));
    let mirrors = plan.routes.iter().flat_map(RoutePlan::mirrors).map(mirror_cluster);
    let clusters = clusters.chain(mirrors).map(Arc::from);
    let version = digest(&configuration.value);
    (
        plan.name.clone(),
        Encoded::with_version(configuration, version, References::clusters(clusters)),
    )
}

/// Encodes the virtual host field by field, because it and its routes may configure several filters.
fn virtual_host(plan: &RouteTable) -> Vec<u8> {
    let all = plan.routes.iter().flat_map(|plan| {
        routes(plan)
            .into_iter()
            .flat_map(tracing::match_client_request_id)
            .map(move |route| (route, plan))
    });
    let (mut routes, plans): (Vec<_>, Vec<_>) = all.unzip();
    for route in routes.iter_mut().filter(|_| plan.rewrites_host) {
        if let Some(pb::route::Action::Route(action)) = &mut route.action {
            let automatic =
                pb::route_action::HostRewriteSpecifier::AutoHostRewrite(message!(BoolValue {
                    value: true,
                }));
            action.host_rewrite_specifier.get_or_insert(automatic);
        }
    }
    let host = message!(pb::VirtualHost {
        name: plan.host.to_string(),
        routes: Vec::from_iter(plan.forwards_to_proxies.then(reject_invalid_host)),
        domains: vec!["*".to_owned()],
        retry_policy: take_common_retries(&mut routes),
    });
    let mut filters = limits::requests(&plan.limits, plan.access.has_mtls(), None);
    let mut health_checks = Vec::new();
    if let Some(default) = routes.last()
        && (!filters.is_empty() || plan.routes.iter().any(|route| !route.faults.is_empty()))
    {
        health_checks = health_check_routes(default, plan);
    }
    filters.extend(http::for_availability(plan.availability));
    if let Some(rules) = rbac_override(&plan.access) {
        filters.push((RBAC_FILTER.to_owned(), pack(rules)));
    }
    let routes = routes.iter().zip(plans).flat_map(|(route, plan)| {
        field(
            ROUTES,
            &[route.encode_to_vec(), map_field(ROUTE_FILTERS, &limits::faults(&plan.faults))]
                .concat(),
        )
    });
    [host.encode_to_vec(), health_checks, routes.collect(), map_field(HOST_FILTERS, &filters)]
        .concat()
}

/// Returns what replaces the rules of the RBAC filter, which deny everything.
fn rbac_override(access: &RouteAccess) -> Option<RbacPerRoute> {
    match access {
        RouteAccess::NotApplicable => None,
        RouteAccess::Open => Some(message!(RbacPerRoute { rbac: None })),
        RouteAccess::Restricted(authorization) => {
            let RbacRules { rules, shadow } = rbac::build_rules(authorization);
            let rbac = message!(Rbac { rules: Some(rules), shadow_rules: shadow });
            Some(message!(RbacPerRoute { rbac: Some(rbac) }))
        }
    }
}

/// Rejects a host that is empty or names a user. The next proxy would reset the stream, which counts as a failure of
/// its instance, so a client could have all of them ejected.
fn reject_invalid_host() -> pb::Route {
    const BAD_REQUEST: u32 = 400;

    let is_invalid = HeaderMatch::new(":authority", ValueMatch::Regex("|.*@.*".to_owned()));
    let response = message!(pb::DirectResponseAction { status: BAD_REQUEST });
    message!(pb::Route {
        name: names::INVALID_HOST_ROUTE.to_owned(),
        r#match: Some(message!(pb::RouteMatch {
            path_specifier: Some(pb::route_match::PathSpecifier::Prefix("/".to_owned())),
            headers: vec![header_matcher(&is_invalid)],
        })),
        action: Some(pb::route::Action::DirectResponse(response)),
    })
}

/// Encodes copies of the default route for health checks. They have no faults, and their own token buckets, so that
/// checks and calls cannot use up each other's rate limits. Exempting all checks would let a client that forges them
/// evade the limits. A gRPC check is exempt, because it has a fixed path, and needs the server's own response.
fn health_check_routes(default: &pb::Route, plan: &RouteTable) -> Vec<u8> {
    let mut route = default.clone();
    let is_check = HeaderMatch::new(names::HEALTH_CHECK_HEADER, ValueMatch::Present);
    route.r#match.get_or_insert_default().headers.push(header_matcher(&is_check));

    let status = Some(health::SKIPPED_CHECK_STATUS);
    let rate_limits = limits::requests(&plan.limits, plan.access.has_mtls(), status);
    let encode = |route: &pb::Route, filters: &[(String, Any)]| {
        let mut encoded = route.encode_to_vec();
        encoded.extend(map_field(ROUTE_FILTERS, filters));
        field(ROUTES, &encoded)
    };

    let mut encoded = Vec::new();
    if plan.serves_grpc && !rate_limits.is_empty() {
        let mut grpc = route.clone();
        let path = pb::route_match::PathSpecifier::Path(health::GRPC_CHECK_PATH.to_owned());
        grpc.r#match.get_or_insert_default().path_specifier = Some(path);
        encoded = encode(&grpc, &limits::exempt_from(&rate_limits));
    }
    encoded.extend(encode(&route, &rate_limits));
    encoded
}

/// Removes and returns the retry policy of several routes, if all have the same. It is most of a
/// route's size, and routes inherit it from their virtual host.
fn take_common_retries(routes: &mut [pb::Route]) -> Option<pb::RetryPolicy> {
    let policies = routes.iter_mut().filter_map(|route| match &mut route.action {
        Some(pb::route::Action::Route(action)) => Some(&mut action.retry_policy),
        _ => None,
    });
    let policies: Vec<_> = policies.collect();
    let is_common = policies.len() > 1 && policies.iter().all(|policy| *policy == policies[0]);
    policies.into_iter().filter(|_| is_common).filter_map(Option::take).last()
}

/// Builds one Envoy route for each retry rule of `plan`.
fn routes(plan: &RoutePlan) -> Vec<pb::Route> {
    let route = message!(pb::Route {
        name: plan.name().unwrap_or_default(),
        r#match: Some(route_match(&plan.matches)),
        action: Some(action(plan)),
        request_headers_to_add: headers(&plan.request_headers.update),
        request_headers_to_remove: plan.request_headers.remove.clone(),
        response_headers_to_add: headers(&plan.response_headers.update),
        response_headers_to_remove: plan.response_headers.remove.clone(),
    });
    if plan.retries.is_empty() || !matches!(plan.action, Action::Forward(_)) {
        return vec![route];
    }
    let with_retries = |RetryRule { when, retry, is_from_policy }: &RetryRule| {
        let mut route = route.clone();
        route.r#match.get_or_insert_default().headers.extend(when.iter().map(header_matcher));
        route
            .request_headers_to_add
            .extend(is_from_policy.then(|| header(RETRY_POLICY_HEADER, "true", false)));
        route.request_body_buffer_limit =
            retry.max_body_bytes.map(|value| message!(UInt64Value { value }));
        if let Some(pb::route::Action::Route(action)) = &mut route.action {
            action.retry_policy = Some(retries::policy(retry));
        }
        route
    };
    plan.retries.iter().map(with_retries).collect()
}

fn route_match(RequestMatch { path, headers, query }: &RequestMatch) -> pb::RouteMatch {
    higuma_meter::checkpoint();
    use pb::query_parameter_matcher::QueryParameterMatchSpecifier;
    use pb::route_match::PathSpecifier;
    let path = match path.clone() {
        PathMatch::Any => PathSpecifier::Prefix("/".to_owned()),
        PathMatch::Exact(path) => PathSpecifier::Path(path),
        PathMatch::Prefix(prefix) => PathSpecifier::Prefix(prefix),
        PathMatch::Segments(prefix) => PathSpecifier::PathSeparatedPrefix(prefix),
        PathMatch::Regex(regex) => PathSpecifier::SafeRegex(message!(RegexMatcher { regex })),
    };
    let query = query.iter().map(|(name, value)| {
        message!(pb::QueryParameterMatcher {
            name: name.clone(),
            query_parameter_match_specifier: string_matcher(value)
                .map(QueryParameterMatchSpecifier::StringMatch),
        })
    });
    message!(pb::RouteMatch {
        path_specifier: Some(path),
        headers: headers.iter().map(header_matcher).collect(),
        query_parameters: query.collect(),
    })
}

fn action(plan: &RoutePlan) -> pb::route::Action {
    match &plan.action {
        Action::Forward(conf) => pb::route::Action::Route(message!(pb::RouteAction {
            hash_policy: plan.hashes.iter().map(hash).collect(),
            ..forward(conf, &plan.timeouts)
        })),
        Action::Redirect(conf) => pb::route::Action::Redirect(redirect(conf)),
        Action::Respond(status, body) => {
            pb::route::Action::DirectResponse(message!(pb::DirectResponseAction {
                status: u32::from(*status),
                body: Some(inline_text(body.clone())),
            }))
        }
    }
}

/// Request timeouts are set on the route, so that changes also apply to open connections.
fn forward(plan: &Forward, timeouts: &RequestTimeouts) -> pb::RouteAction {
    use pb::route_action::{ClusterNotFoundResponseCode, HostRewriteSpecifier, MaxStreamDuration};
    let max_duration = unless_default(timeouts.stream, Limit::Never);
    let mut action = message!(pb::RouteAction {
        cluster_specifier: Some(clusters(&plan.backends)),
        timeout: unless_default(timeouts.request, DEFAULT_TIMEOUT),
        idle_timeout: unless_default(timeouts.stream_idle, Limit::Never),
        max_stream_duration: max_duration
            .map(|time| message!(MaxStreamDuration { max_stream_duration: Some(time) })),
        host_rewrite_specifier: plan.host.as_ref().map(|host| match host {
            HostRewrite::Literal(host) => HostRewriteSpecifier::HostRewriteLiteral(host.clone()),
            HostRewrite::FromPath(regex) => {
                HostRewriteSpecifier::HostRewritePathRegex(substitute(regex))
            }
        }),
        request_mirror_policies: plan.mirrors.iter().map(mirror).collect(),
    });
    if plan.backends.iter().any(|backend| backend.destination.is_none()) {
        action.cluster_not_found_response_code =
            ClusterNotFoundResponseCode::InternalServerError.into();
    }
    match &plan.path {
        Some(PathRewrite::Prefix(prefix)) => action.prefix_rewrite.clone_from(prefix),
        Some(PathRewrite::Regex(regex)) => action.regex_rewrite = Some(substitute(regex)),
        None => {}
    }
    action
}

fn hash(HashPolicy { source, is_terminal }: &HashPolicy) -> pb::route_action::HashPolicy {
    use pb::route_action::hash_policy::{self as hash, PolicySpecifier};
    let specifier = match source.clone() {
        HashSource::Header(header_name) => {
            PolicySpecifier::Header(message!(hash::Header { header_name, regex_rewrite: None }))
        }
        HashSource::Cookie { name, ttl, path } => PolicySpecifier::Cookie(message!(hash::Cookie {
            name,
            ttl: ttl.and_then(duration),
            path,
            attributes: Vec::new(),
        })),
        HashSource::SourceIp => {
            PolicySpecifier::ConnectionProperties(message!(hash::ConnectionProperties {
                source_ip: true,
            }))
        }
        HashSource::QueryParameter(name) => {
            PolicySpecifier::QueryParameter(message!(hash::QueryParameter { name }))
        }
        HashSource::FilterState(key) => {
            PolicySpecifier::FilterState(message!(hash::FilterState { key }))
        }
    };
    message!(pb::route_action::HashPolicy {
        policy_specifier: Some(specifier),
        terminal: *is_terminal,
    })
}

fn clusters(backends: &[Backend]) -> pb::route_action::ClusterSpecifier {
    use pb::route_action::ClusterSpecifier;
    let weight = |backend: &Backend| {
        message!(pb::weighted_cluster::ClusterWeight {
            name: names::backend(backend.destination.as_ref()),
            weight: uint32(backend.weight),
        })
    };
    match backends {
        [only] => ClusterSpecifier::Cluster(names::backend(only.destination.as_ref())),
        several => ClusterSpecifier::WeightedClusters(message!(pb::WeightedCluster {
            clusters: several.iter().map(weight).collect(),
        })),
    }
}

fn mirror_cluster(destination: &Destination) -> String {
    names::mirror(&names::backend(Some(destination)))
}

fn mirror(Mirror { destination, per_million }: &Mirror) -> pb::route_action::RequestMirrorPolicy {
    message!(pb::route_action::RequestMirrorPolicy {
        cluster: mirror_cluster(destination),
        runtime_fraction: Some(message!(core::RuntimeFractionalPercent {
            default_value: super::message::per_million(*per_million),
        })),
    })
}

fn redirect(plan: &Redirect) -> pb::RedirectAction {
    use pb::redirect_action::{PathRewriteSpecifier, RedirectResponseCode, SchemeRewriteSpecifier};
    let code = match plan.status {
        301 => RedirectResponseCode::MovedPermanently,
        303 => RedirectResponseCode::SeeOther,
        307 => RedirectResponseCode::TemporaryRedirect,
        308 => RedirectResponseCode::PermanentRedirect,
        _ => RedirectResponseCode::Found,
    };
    message!(pb::RedirectAction {
        scheme_rewrite_specifier: plan
            .scheme
            .map(|scheme| SchemeRewriteSpecifier::SchemeRedirect(scheme.to_owned())),
        host_redirect: plan.host.clone().unwrap_or_default(),
        port_redirect: plan.port.map_or(0, u32::from),
        path_rewrite_specifier: plan.path.as_ref().map(|path| match path {
            PathRewrite::Prefix(prefix) => PathRewriteSpecifier::PrefixRewrite(prefix.clone()),
            PathRewrite::Regex(regex) => PathRewriteSpecifier::RegexRewrite(substitute(regex)),
        }),
        response_code: code.into(),
    })
}

fn substitute(RegexReplace { pattern, substitution }: &RegexReplace) -> RegexMatchAndSubstitute {
    let pattern = Some(message!(RegexMatcher { regex: pattern.clone() }));
    message!(RegexMatchAndSubstitute { pattern, substitution: substitution.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moves_retry_policy_only_if_all_routes_have_it() {
        let policy = |count| Some(message!(pb::RetryPolicy { num_retries: uint32(count) }));
        let route = |retry_policy| {
            message!(pb::Route {
                action: Some(pb::route::Action::Route(message!(pb::RouteAction { retry_policy }))),
            })
        };
        let mut equal = [route(policy(2)), pb::Route::default(), route(policy(2))];
        assert_eq!(take_common_retries(&mut equal), policy(2));
        assert_eq!(equal, [route(None), pb::Route::default(), route(None)]);
        for other in [policy(3), None] {
            let mut mixed = [route(policy(2)), route(other)];
            let before = mixed.clone();
            assert_eq!((take_common_retries(&mut mixed), mixed), (None, before));
        }
    }
}
