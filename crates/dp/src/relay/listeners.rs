//! Checks of relayed listeners, which are rejected if another proxy on this host uses their port.
//!
//! Envoy binds with `SO_REUSEPORT`, so it would silently share the connections. The agent sends the
//! NACK that Envoy sends when any other process uses the port.

use std::collections::BTreeSet;

use bytes::Bytes;
use higuma_model::spec::Outbound;
use prost::{DecodeError, Message};

use super::wire::LISTENER;
use super::wire::{Request, Resource, Response};
use crate::bootstrap;
use crate::ports::Ports;

/// The filter of the listener that the zone sends for a service without instances.
const PLACEHOLDER: &[u8] = b"envoy.filters.network.direct_response";

/// `google.rpc.Status`
#[derive(Message)]
struct RpcStatus {
    #[prost(string, tag = "2")]
    message: String,
}

/// Logs each upstream that has a placeholder listener in `response` and is not yet in `logged`.
pub(super) fn log_missing(
    proxy: &bootstrap::Request,
    response: &Response,
    logged: &mut BTreeSet<String>,
) {
    let Some(dataplane) = &proxy.dataplane else { return };
    if response.type_url != LISTENER {
        return;
    }
    let placeholders: BTreeSet<String> = response
        .resources
        .iter()
        .filter(|bytes| bytes.windows(PLACEHOLDER.len()).any(|window| window == PLACEHOLDER))
        .filter_map(|bytes| Some(Resource::decode(bytes.clone()).ok()?.name))
        .collect();
    let outbounds: Vec<Outbound> =
        serde_json::from_value(dataplane["networking"]["outbound"].clone()).unwrap_or_default();
    for outbound in &outbounds {
        let name = format!("outbound:{}:{}", outbound.bind_address(), outbound.port);
        let by_name = outbound.backend_ref.as_ref().map(|backend| &*backend.name);
        let (service, mesh) = (by_name.unwrap_or_else(|| outbound.service()), &proxy.mesh);
        if placeholders.contains(&name) && logged.insert(service.to_owned()) {
            tracing::warn!(
                "upstream {service} has no instances in mesh {mesh}; check the name, or start it"
            );
        }
    }
}

/// Claims the ports of the listeners in `response`, and removes those listeners whose port is
/// taken. If there were any, returns an encoded NACK of the response.
pub(super) fn claim(ports: &Ports, response: &mut Response) -> Result<Option<Bytes>, DecodeError> {
    if response.type_url != LISTENER {
        return Ok(None);
    }
    let mut conflict = None;
    for resource in std::mem::take(&mut response.resources) {
        match ports.claim_listener(&Resource::decode(&*resource)?.name) {
            Ok(()) => response.resources.push(resource),
            Err(error) => conflict = Some(error.to_string()),
        }
    }
    let Some(message) = conflict else {
        response.removed.iter().for_each(|name| ports.release_listener(name));
        return Ok(None);
    };
    tracing::warn!("rejected a listener: {message}");
    let nack = Request {
        type_url: response.type_url.clone(),
        nonce: response.nonce.clone(),
        error: Some(RpcStatus { message }.encode_to_vec().into()),
        ..Request::default()
    };
    Ok(Some(nack.encode_to_vec().into()))
}
