//! Forwarding of a redirected connection to an [internal listener], together with its original destination.
//!
//! [internal listener]: https://www.envoyproxy.io/docs/envoy/latest/configuration/other_features/internal_listener

use higuma_model::message;
use envoy_types::pb::envoy::config::core::v3 as core;
use envoy_types::pb::envoy::config::core::v3::envoy_internal_address::AddressNameSpecifier;
use envoy_types::pb::envoy::config::endpoint::v3 as eds;
use envoy_types::pb::envoy::config::listener::v3::Filter;
use envoy_types::pb::envoy::extensions::filters::common::set_filter_state::v3::FilterStateValue;
use envoy_types::pb::envoy::extensions::filters::common::set_filter_state::v3::filter_state_value::{
    Key, SharedWithUpstream, Value,
};
use envoy_types::pb::envoy::extensions::filters::network::set_filter_state::v3::Config;
use envoy_types::pb::envoy::extensions::transport_sockets::internal_upstream::v3::InternalUpstreamTransport;
use envoy_types::pb::envoy::extensions::transport_sockets::raw_buffer::v3::RawBuffer;
use envoy_types::pb::google::protobuf::Any;

use super::filter;
use super::message::{pack, text_format};

/// Returns the filter that saves the destination, where the internal listener's `original_dst` filter finds it.
pub(super) fn save_destination() -> Filter {
    let destination = message!(FilterStateValue {
        key: Some(Key::ObjectKey("envoy.filters.listener.original_dst.local_ip".to_owned())),
        value: Some(Value::FormatString(text_format("%DOWNSTREAM_LOCAL_ADDRESS%".to_owned()))),
        shared_with_upstream: SharedWithUpstream::Once.into(),
    });
    let config = message!(Config { on_new_connection: vec![destination] });
    filter::inline("envoy.filters.network.set_filter_state", pack(config))
}

/// Returns the transport socket that passes the saved destination on.
pub(super) fn transport_socket() -> core::TransportSocket {
    let socket = |name: &str, config: Any| {
        message!(core::TransportSocket {
            name: format!("envoy.transport_sockets.{name}"),
            config_type: Some(core::transport_socket::ConfigType::TypedConfig(config)),
        })
    };
    let transport = message!(InternalUpstreamTransport {
        transport_socket: Some(socket("raw_buffer", pack(RawBuffer::default()))),
    });
    socket("internal_upstream", pack(transport))
}

/// Returns the endpoint of the internal listener with this name.
pub(super) fn endpoint(listener: &str) -> eds::LbEndpoint {
    let address =
        core::address::Address::EnvoyInternalAddress(message!(core::EnvoyInternalAddress {
            address_name_specifier: Some(AddressNameSpecifier::ServerListenerName(
                listener.to_owned()
            )),
        }));
    let host = message!(eds::Endpoint {
        address: Some(message!(core::Address { address: Some(address) })),
    });
    message!(eds::LbEndpoint {
        host_identifier: Some(eds::lb_endpoint::HostIdentifier::Endpoint(host)),
    })
}
