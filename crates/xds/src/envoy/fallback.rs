//! The filter chain with which an outbound treats the connections of other hosts as inbound ones.
//!
//! Envoy hands a redirected connection to the listener of its destination, whichever listener has accepted it. So an
//! outbound at one of the host's own addresses would let any host call that service with this proxy's identity.

use higuma_model::message;
use envoy_types::pb::envoy::config::listener::v3::listener_filter::ConfigType;
use envoy_types::pb::envoy::config::listener::v3::{FilterChain, Listener, ListenerFilter};
use envoy_types::pb::envoy::extensions::filters::common::set_filter_state::v3::FilterStateValue;
use envoy_types::pb::envoy::extensions::filters::common::set_filter_state::v3::filter_state_value::{
    Key, Value,
};
use envoy_types::pb::envoy::extensions::filters::listener::set_filter_state::v3::Config;
use envoy_types::pb::envoy::extensions::matching::common_inputs::network::v3::FilterStateInput;
use envoy_types::pb::xds::r#type::matcher::v3::matcher::MatcherType;
use envoy_types::pb::xds::r#type::matcher::v3::string_matcher::MatchPattern;

use super::matcher::{first_of, select, when};
use super::message::{pack, text_format};
use super::passthrough;
use crate::plan::ListenerPlan;

const CHAIN: &str = "inbound";
/// The filter state with the port that has accepted the connection.
const ACCEPTING_PORT: &str = "higuma.accepting_port";

/// A listener's fallback chain, and the rule that selects it.
pub(super) struct Fallback {
    chain: FilterChain,
    rule: MatcherType,
}

impl Fallback {
    /// Adds it to an outbound, whose matcher has no rules of its own.
    pub(super) fn insert_into(self, listener: &mut Listener) {
        listener.filter_chains.push(self.chain);
        listener.filter_chain_matcher.get_or_insert_default().matcher_type = Some(self.rule);
    }
}

/// Adds the fallback of `plan` to its listener, if it has one.
pub(super) fn add(listener: &mut Listener, plan: &ListenerPlan) {
    let Some(fallback) = &plan.inbound_fallback else { return };

    let port = message!(FilterStateValue {
        key: Some(Key::ObjectKey(ACCEPTING_PORT.to_owned())),
        factory_key: "envoy.string".to_owned(),
        value: Some(Value::FormatString(text_format("%DOWNSTREAM_DIRECT_LOCAL_PORT%".to_owned()))),
    });
    listener.listener_filters.push(message!(ListenerFilter {
        name: "envoy.filters.listener.set_filter_state".to_owned(),
        config_type: Some(ConfigType::TypedConfig(pack(message!(Config {
            on_accept: vec![port],
        })))),
        filter_disabled: None,
    }));

    let input = pack(message!(FilterStateInput { key: ACCEPTING_PORT.to_owned() }));
    let is_inbound = MatchPattern::Exact(fallback.redirect_port.to_string());
    let rule = first_of([when(input, is_inbound, select(CHAIN.to_owned()))]);
    let chain = message!(FilterChain {
        name: CHAIN.to_owned(),
        ..passthrough::tcp_chain(&fallback.cluster)
    });
    Fallback { chain, rule }.insert_into(listener);
}

/// Removes the fallback from a listener.
pub(super) fn take(listener: &mut Listener) -> Option<Fallback> {
    let position = listener.filter_chains.iter().position(|chain| chain.name == CHAIN)?;
    let rule = listener.filter_chain_matcher.as_mut()?.matcher_type.take()?;
    Some(Fallback { chain: listener.filter_chains.remove(position), rule })
}
