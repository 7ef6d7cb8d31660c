//! Selects the filter chain for a new connection. Unlike a match inside a chain, a listener's matcher
//! can change without closing connections.

use envoy_types::pb::envoy::extensions::matching::common_inputs::network::v3::{
    ApplicationProtocolInput, ServerNameInput,
};
use envoy_types::pb::google::protobuf::{Any, StringValue};
use envoy_types::pb::xds::core::v3::TypedExtensionConfig;
use envoy_types::pb::xds::r#type::matcher::v3::matcher::matcher_list::predicate::{
    MatchType, SinglePredicate, single_predicate,
};
use envoy_types::pb::xds::r#type::matcher::v3::matcher::matcher_list::{FieldMatcher, Predicate};
use envoy_types::pb::xds::r#type::matcher::v3::matcher::{
    MatcherList, MatcherType, OnMatch, on_match,
};
use envoy_types::pb::xds::r#type::matcher::v3::string_matcher::MatchPattern;
use envoy_types::pb::xds::r#type::matcher::v3::{Matcher, StringMatcher};

use super::message::pack;
use super::tls;

/// With both chains, proxies are recognized by their ALPN. An application's own TLS counts as plaintext.
pub(super) fn sidecar(mtls: Option<String>, plaintext: Option<String>) -> Matcher {
    let matcher_type = mtls.clone().filter(|_| plaintext.is_some()).map(|mtls| {
        let alpn = MatchPattern::Contains(format!("'{}'", tls::CLIENT_ALPN));
        when(pack(ApplicationProtocolInput {}), alpn, mtls)
    });
    Matcher { matcher_type, on_no_match: plaintext.or(mtls).map(select).map(Box::new) }
}

/// Accepts only SNIs of services (`service{tags}`), so that a client cannot select a bootstrap cluster.
pub(super) fn ingress(chain: String) -> Matcher {
    let service = MatchPattern::Suffix("}".to_owned());
    Matcher {
        matcher_type: Some(when(pack(ServerNameInput {}), service, chain)),
        on_no_match: None,
    }
}

fn when(input: Any, pattern: MatchPattern, chain: String) -> MatcherType {
    let pattern = StringMatcher { match_pattern: Some(pattern), ignore_case: false };
    let predicate = SinglePredicate {
        input: Some(TypedExtensionConfig { name: "input".to_owned(), typed_config: Some(input) }),
        matcher: Some(single_predicate::Matcher::ValueMatch(pattern)),
    };
    let predicate = Some(Predicate { match_type: Some(MatchType::SinglePredicate(predicate)) });
    let matchers = vec![FieldMatcher { predicate, on_match: Some(select(chain)) }];
    MatcherType::MatcherList(MatcherList { matchers })
}

fn select(chain: String) -> OnMatch {
    let typed_config = Some(pack(StringValue { value: chain }));
    let action = TypedExtensionConfig { name: "chain".to_owned(), typed_config };
    OnMatch { on_match: Some(on_match::OnMatch::Action(action)), keep_matching: false }
}
