//! Rejection of listeners whose port another proxy on this host uses.
//!
//! Envoy binds with `SO_REUSEPORT`, so it would silently share the connections. The agent sends the
//! NACK that Envoy sends when any other process uses the port.

use bytes::Bytes;
use prost::{DecodeError, Message};

use super::accepted::LISTENER;
use super::wire::{Request, Resource, Response};
use crate::ports::Ports;

/// `google.rpc.Status`
#[derive(Message)]
struct RpcStatus {
    #[prost(string, tag = "2")]
    message: String,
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
