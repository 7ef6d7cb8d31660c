//! Checks the permissions of a TCP client at the end of its TLS handshake.
//!
//! Envoy's RBAC filter waits for the first byte. Until then, a denied client would hold a connection to the server and
//! receive what it sends. The same rules therefore also become a CEL expression, which gives that client's TCP proxy a
//! cluster that does not exist. The RBAC filter stays, so this check can only deny.

use higuma_model::message;
use envoy_types::pb::envoy::config::core::v3 as core;
use envoy_types::pb::envoy::config::rbac::v3::Principal;
use envoy_types::pb::envoy::config::rbac::v3::principal::Identifier;
use envoy_types::pb::envoy::extensions::filters::common::set_filter_state::v3::FilterStateValue;
use envoy_types::pb::envoy::extensions::filters::common::set_filter_state::v3::filter_state_value::{Key, Value};
use envoy_types::pb::envoy::extensions::filters::network::set_filter_state::v3::Config;
use envoy_types::pb::envoy::extensions::formatter::cel::v3::Cel;
use envoy_types::pb::envoy::r#type::matcher::v3::string_matcher::MatchPattern;
use envoy_types::pb::google::protobuf::Any;

use super::message::{pack, text_format};
use super::rbac;
use crate::names;
use crate::plan::Authorization;

/// The filter state with the client's URI SANs, each between two commas.
const URIS: &str = "higuma_uris";
/// About 700 URIs, each of which takes 2 KB in Envoy. CEL's own limit is 100,000.
const MAX_EXPRESSION_BYTES: usize = 64 << 10;
/// Envoy limits the program of a regular expression in CEL to 100 instructions, of which a tag's value takes about 20.
const MAX_REGEX_BYTES: usize = 72;

/// Returns the configuration of a `set_filter_state` filter. It does nothing if the rules are too large.
pub(super) fn check(authorization: &Authorization) -> Any {
    let policies = rbac::build_rules(authorization).rules.policies.into_values();
    let callers = Vec::from_iter(policies.flat_map(|policy| policy.principals));
    let is_allowed = match &callers[..] {
        [] => Some("false".to_owned()),
        callers => join(callers, "||"),
    };

    let mut config = Config::default();
    if let Some(is_allowed) = is_allowed
        && is_allowed != "true"
        && is_allowed.len() <= MAX_EXPRESSION_BYTES
    {
        config.on_downstream_tls_handshake = vec![client_uris(), no_cluster_unless(&is_allowed)];
    }
    pack(config)
}

/// CEL's own attribute has only the first URI.
fn client_uris() -> FilterStateValue {
    message!(FilterStateValue {
        key: Some(Key::ObjectKey(URIS.to_owned())),
        factory_key: "envoy.string".to_owned(),
        value: Some(Value::FormatString(text_format(",%DOWNSTREAM_PEER_URI_SAN%,".to_owned()))),
    })
}

fn no_cluster_unless(is_allowed: &str) -> FilterStateValue {
    let options = message!(core::CelExpressionConfig { enable_string_conversion: true });
    let formatter = message!(core::TypedExtensionConfig {
        name: "envoy.formatter.cel".to_owned(),
        typed_config: Some(pack(message!(Cel { cel_config: Some(options) }))),
    });
    let cluster = message!(core::SubstitutionFormatString {
        omit_empty_values: true,
        formatters: vec![formatter],
        ..text_format(format!("%CEL({is_allowed}?'':'{}')%", names::NO_BACKEND))
    });
    message!(FilterStateValue {
        key: Some(Key::ObjectKey("envoy.tcp_proxy.cluster".to_owned())),
        value: Some(Value::FormatString(cluster)),
        skip_if_empty: true,
    })
}

fn join(principals: &[Principal], operator: &str) -> Option<String> {
    if let [only] = principals {
        return expression(only);
    }

    let operands: Vec<_> = principals.iter().map(expression).collect::<Option<_>>()?;
    Some(format!("({})", operands.join(operator)))
}

fn expression(principal: &Principal) -> Option<String> {
    match principal.identifier.as_ref()? {
        Identifier::Any(_) => Some("true".to_owned()),
        Identifier::AndIds(set) => join(&set.ids, "&&"),
        Identifier::OrIds(set) => join(&set.ids, "||"),
        Identifier::NotId(excluded) => Some(format!("!{}", expression(excluded)?)),
        Identifier::Authenticated(client) => {
            has_uri(client.principal_name.as_ref()?.match_pattern.as_ref()?)
        }
        _ => None,
    }
}

fn has_uri(pattern: &MatchPattern) -> Option<String> {
    let call = match pattern {
        MatchPattern::Exact(uri) => format!("contains(',{},')", escape(uri)),
        MatchPattern::Prefix(prefix) => format!("contains(',{}')", escape(prefix)),
        MatchPattern::SafeRegex(any_value) => {
            let tag = rbac::wildcard_prefix(&any_value.regex)
                .filter(|tag| tag.len() <= MAX_REGEX_BYTES)?;
            format!("matches(',{}[^/,]+,')", escape(tag))
        }
        _ => return None,
    };
    Some(format!("string(filter_state.{URIS}).{call}"))
}

/// Escapes the content of a CEL string, including what would end the enclosing `%CEL(…)%`.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if character.is_ascii_alphanumeric() || "-_.:/".contains(character) {
            escaped.push(character);
        } else {
            escaped += &format!("\\U{:08x}", u32::from(character));
        }
    }
    escaped
}
