//! Changes of request headers that belong to a connection manager, not to a route.

use envoy_types::pb::envoy::config::common::mutation_rules::v3::HeaderMutation;
use envoy_types::pb::envoy::config::common::mutation_rules::v3::header_mutation::Action;
use envoy_types::pb::envoy::config::core::v3::TypedExtensionConfig;
use envoy_types::pb::envoy::extensions::filters::http::header_mutation::v3 as filter;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::HttpFilter;
use envoy_types::pb::envoy::extensions::http::early_header_mutation::header_mutation::v3 as early;
use higuma_model::message;

use super::http::http_filter;
use super::message::{header, pack};

/// Sets a header, unless the format string `value` expands to nothing.
pub(super) fn set(name: &str, value: &str) -> HeaderMutation {
    message!(HeaderMutation { action: Some(Action::Append(header(name, value, false))) })
}

pub(super) fn remove(name: &str) -> HeaderMutation {
    message!(HeaderMutation { action: Some(Action::Remove(name.to_owned())) })
}

/// Renames a header, if the request has it.
pub(super) fn rename(from: &str, to: &str) -> Vec<HeaderMutation> {
    vec![set(to, &format!("%REQ({from})%")), remove(from)]
}

/// Returns an extension that applies mutations before Envoy samples and routes a request.
pub(super) fn early(mutations: Vec<HeaderMutation>) -> TypedExtensionConfig {
    message!(TypedExtensionConfig {
        name: "envoy.http.early_header_mutation.header_mutation".to_owned(),
        typed_config: Some(pack(message!(early::HeaderMutation { mutations }))),
    })
}

/// Returns a filter that applies mutations after Envoy has selected a route.
pub(super) fn filter(name: &str, request_mutations: Vec<HeaderMutation>) -> HttpFilter {
    let mutations = Some(message!(filter::Mutations { request_mutations }));
    http_filter(name, pack(message!(filter::HeaderMutation { mutations })))
}
