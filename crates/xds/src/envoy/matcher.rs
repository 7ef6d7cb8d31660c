//! Selects the filter chain for a new connection. Unlike a match inside a chain, a listener's matcher
//! can change without closing connections.

use std::sync::Arc;

use envoy_types::pb::envoy::extensions::matching::common_inputs::network::v3::{
    ApplicationProtocolInput, ServerNameInput, SourceTypeInput,
};
use envoy_types::pb::google::protobuf::{Any, StringValue};
use envoy_types::pb::xds::core::v3::TypedExtensionConfig;
use envoy_types::pb::xds::r#type::matcher::v3::matcher::matcher_list::predicate::{
    MatchType, PredicateList, SinglePredicate, single_predicate,
};
use envoy_types::pb::xds::r#type::matcher::v3::matcher::matcher_list::{FieldMatcher, Predicate};
use envoy_types::pb::xds::r#type::matcher::v3::matcher::{
    MatcherList, MatcherType, OnMatch, on_match,
};
use envoy_types::pb::xds::r#type::matcher::v3::regex_matcher::{EngineType, GoogleRe2};
use envoy_types::pb::xds::r#type::matcher::v3::string_matcher::MatchPattern;
use envoy_types::pb::xds::r#type::matcher::v3::{Matcher, RegexMatcher, StringMatcher};
use higuma_model::message;

use super::message::pack;
use super::tls;
use crate::names::{self, ZonalSni};
use crate::plan::{EgressChain, SniPattern};
use crate::world::Fallback;

/// With both chains, proxies are recognized by their ALPN. An application's own TLS counts as plaintext.
pub(super) fn sidecar(mtls: Option<String>, plaintext: Option<String>) -> Matcher {
    let if_both = mtls.clone().filter(|_| plaintext.is_some());
    let matcher_type = if_both.map(|mtls| from_proxies(select(mtls)));
    message!(Matcher { matcher_type, on_no_match: plaintext.or(mtls).map(select).map(Box::new) })
}

/// Matches the handshakes for which an inbound requires a certificate of the mesh.
fn from_proxies(on_match: OnMatch) -> MatcherType {
    let alpn = MatchPattern::Contains(format!("'{}'", tls::CLIENT_ALPN));
    first_of([when(pack(ApplicationProtocolInput::default()), alpn, on_match)])
}

/// Applies `matcher` to the clients on the proxy's own host, and closes the connections of all others.
pub(super) fn for_local_clients(matcher: Matcher) -> Matcher {
    let is_local = MatchPattern::Exact("local".to_owned());
    let rule = when(pack(SourceTypeInput::default()), is_local, nested(matcher));
    message!(Matcher { matcher_type: Some(first_of([rule])), on_no_match: None })
}

/// Accepts only the handshakes of proxies. A permissive inbound would pass any other to an application that has TLS of its own.
pub(super) fn ingress(chain: &str, clusters: &[(Arc<str>, Option<Fallback>)]) -> Matcher {
    let matcher_type = from_proxies(nested(by_service(chain, clusters)));
    message!(Matcher { matcher_type: Some(matcher_type), on_no_match: None })
}

/// Accepts only SNIs of services, so that a client cannot select a bootstrap cluster.
/// Selects `chain`, unless the SNI has no cluster but matches a fallback. `clusters` must be sorted.
fn by_service(chain: &str, clusters: &[(Arc<str>, Option<Fallback>)]) -> Matcher {
    let on_sni = |pattern, on_match| when(pack(ServerNameInput::default()), pattern, on_match);
    let services = clusters.chunk_by(|a, b| service_prefix(&a.0) == service_prefix(&b.0));
    let services = services.filter(|snis| snis.iter().any(|(_, fallback)| fallback.is_some()));
    let services = services.map(|snis| {
        let exact = |(sni, _): &(Arc<str>, _)| {
            on_sni(MatchPattern::Exact(sni.to_string()), select(chain.to_owned()))
        };
        let mut fallbacks: Vec<_> =
            snis.iter().filter_map(|(sni, fallback)| Some((sni, fallback.as_ref()?))).collect();
        fallbacks.sort_by_key(|(_, fallback)| fallback.rank);
        let fallbacks = fallbacks
            .into_iter()
            .map(|(sni, fallback)| on_sni(regex(&fallback.pattern), select(sni.to_string())));
        let matcher_type = Some(first_of(snis.iter().map(exact).chain(fallbacks)));
        let prefix = MatchPattern::Prefix(service_prefix(&snis[0].0).to_owned());
        on_sni(prefix, nested(message!(Matcher { matcher_type, on_no_match: None })))
    });
    let zonal = clusters.iter().filter_map(|(cluster, _)| by_zone(cluster));
    let others = ["}", ".ms", ".mzms"]
        .map(|suffix| on_sni(MatchPattern::Suffix(suffix.to_owned()), select(chain.to_owned())));
    message!(Matcher {
        matcher_type: Some(first_of(services.chain(zonal).chain(others))),
        on_no_match: None,
    })
}

/// Selects the chain of a cluster, if its name is a [`ZonalSni`].
fn by_zone(cluster: &str) -> Option<FieldMatcher> {
    let ZonalSni { sni, zone } = ZonalSni::parse(cluster)?;
    let alpn = format!("'{}'", names::zone_alpn(zone));
    let predicate = vec![
        is(pack(ServerNameInput::default()), MatchPattern::Exact(sni.to_owned())),
        is(pack(ApplicationProtocolInput::default()), MatchPattern::Contains(alpn)),
    ];
    let both = message!(Predicate {
        match_type: Some(MatchType::AndMatcher(message!(PredicateList { predicate }))),
    });
    Some(message!(FieldMatcher {
        predicate: Some(both),
        on_match: Some(select(cluster.to_owned())),
    }))
}

/// Selects one of an egress's own chains, or else passes the connection to `others`.
pub(super) fn egress(chains: &[EgressChain], others: Matcher) -> Matcher {
    let chains = Vec::from_iter(chains.iter().filter(|chain| !chain.is_replaced));
    if chains.is_empty() {
        return others;
    }

    let mut matchers = Vec::new();
    for chain in &chains {
        let exact = MatchPattern::Exact(chain.sni.to_string());
        matchers.push(when(pack(ServerNameInput::default()), exact, select(chain_name(chain))));
    }
    for chain in chains {
        let Some(pattern) = &chain.pattern else { continue };
        matchers.push(message!(FieldMatcher {
            predicate: Some(sni_matches(pattern)),
            on_match: Some(select(chain_name(chain))),
        }));
    }
    message!(Matcher {
        matcher_type: Some(first_of(matchers)),
        on_no_match: Some(Box::new(nested(others))),
    })
}

fn sni_matches(pattern: &SniPattern) -> Predicate {
    let matches = |expression: &str| is(pack(ServerNameInput::default()), regex(expression));
    if pattern.excluded.is_empty() {
        return matches(&pattern.included);
    }

    let mut predicate = vec![matches(&pattern.included)];
    for excluded in &pattern.excluded {
        let negation = MatchType::NotMatcher(Box::new(matches(excluded)));
        predicate.push(message!(Predicate { match_type: Some(negation) }));
    }
    message!(Predicate {
        match_type: Some(MatchType::AndMatcher(message!(PredicateList { predicate }))),
    })
}

pub(super) fn chain_name(chain: &EgressChain) -> String {
    format!("external|{}", chain.sni)
}

fn regex(pattern: &str) -> MatchPattern {
    /// Matches no part of an SNI. It keeps RE2 from building a one-pass table, so a long pattern takes 7 KB instead of 47.
    const AMBIGUOUS_START: &str = r"(?:.\x00)?";

    MatchPattern::SafeRegex(message!(RegexMatcher {
        regex: format!("{AMBIGUOUS_START}{pattern}"),
        engine_type: Some(EngineType::GoogleRe2(GoogleRe2::default())),
    }))
}

fn nested(matcher: Matcher) -> OnMatch {
    message!(OnMatch {
        on_match: Some(on_match::OnMatch::Matcher(matcher.into())),
        keep_matching: false,
    })
}

/// Returns the `service{` of an SNI.
fn service_prefix(sni: &str) -> &str {
    sni.split_inclusive('{').next().unwrap_or_default()
}

pub(super) fn first_of(matchers: impl IntoIterator<Item = FieldMatcher>) -> MatcherType {
    MatcherType::MatcherList(message!(MatcherList { matchers: matchers.into_iter().collect() }))
}

pub(super) fn when(input: Any, pattern: MatchPattern, on_match: OnMatch) -> FieldMatcher {
    message!(FieldMatcher { predicate: Some(is(input, pattern)), on_match: Some(on_match) })
}

pub(super) fn is(input: Any, pattern: MatchPattern) -> Predicate {
    let pattern = message!(StringMatcher { match_pattern: Some(pattern), ignore_case: false });
    predicate(input, single_predicate::Matcher::ValueMatch(pattern))
}

pub(super) fn predicate(input: Any, matcher: single_predicate::Matcher) -> Predicate {
    let input = Some(message!(TypedExtensionConfig {
        name: "input".to_owned(),
        typed_config: Some(input),
    }));
    message!(Predicate {
        match_type: Some(MatchType::SinglePredicate(message!(SinglePredicate {
            input,
            matcher: Some(matcher),
        }))),
    })
}

pub(super) fn select(chain: String) -> OnMatch {
    let typed_config = Some(pack(message!(StringValue { value: chain })));
    let action = message!(TypedExtensionConfig { name: "chain".to_owned(), typed_config });
    message!(OnMatch { on_match: Some(on_match::OnMatch::Action(action)), keep_matching: false })
}
