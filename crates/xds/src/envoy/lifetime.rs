//! The lifetime of an inbound HTTP connection.
//!
//! With mTLS, certificates are verified only in the handshake, so a connection must stop accepting requests after a while. But a
//! GOAWAY makes the caller's proxy close the connection soon after its last response, and discard what its application
//! has yet to read. So only a late request starts a drain. Proxies send none, because they reconnect sooner.

use higuma_model::message;
use envoy_types::pb::envoy::extensions::filters::common::set_filter_state::v3::FilterStateValue;
use envoy_types::pb::envoy::extensions::filters::common::set_filter_state::v3::filter_state_value::{
    Key, Value,
};
use envoy_types::pb::envoy::extensions::filters::http::lua::v3::Lua;
use envoy_types::pb::envoy::extensions::filters::http::set_filter_state::v3::Config as SetFilterState;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::{
    HttpConnectionManager, HttpFilter,
};

use super::http::http_filter;
use super::message::{inline_text, pack, seconds, text_format};
use crate::plan::Authorization;
use crate::proxy::ListenerRevision;

/// The age from which a connection asks its client to reconnect, while its open streams continue.
const RECONNECT_AGE_SECS: i64 = 30;
/// Drains a connection that no response has drained.
const MAX_AGE_SECS: i64 = 24 * 3600;
/// How long a drain accepts requests and leaves the connection open. It covers the default grace period of a pod.
const DRAIN_SECS: i64 = 30;
/// The caller's proxy accepts a body of this size even if its application does not read.
const SHORT_RESPONSE_BYTES: u32 = 64 << 10;
/// A new socket's send buffer takes a body of this size even if nothing reaches the client.
const SEND_BUFFER_BYTES: u32 = 8 << 10;

/// The filter state with the age of a request's connection, in milliseconds.
const AGE_KEY: &str = "higuma.connection_age";
const AGE_FORMAT: &str = "%COMMON_DURATION(DS_CX_BEG:DS_RX_BEG:ms)%";

/// Bounds how long a connection, and so a revoked certificate, can be used for new requests.
pub(super) fn limit(
    manager: &mut HttpConnectionManager,
    authorization: &Authorization,
    revision: ListenerRevision,
) {
    // With direct access, the client is an application. Closing its idle connection would race with its next request.
    manager.http1_safe_max_connection_duration = revision >= ListenerRevision::V2;

    // Older Envoys cannot format the age of a connection.
    let knows_age = authorization.enforcement.checks_handshake();
    let options = manager.common_http_protocol_options.get_or_insert_default();
    if revision >= ListenerRevision::V2 && knows_age {
        options.max_connection_duration = seconds(MAX_AGE_SECS);
        manager.drain_timeout = seconds(DRAIN_SECS);
        manager.http_filters.splice(..0, [record_age(), drain_old_connection()]);
    } else {
        options.max_connection_duration = seconds(RECONNECT_AGE_SECS);
    }
}

fn record_age() -> HttpFilter {
    let age = message!(FilterStateValue {
        key: Some(Key::ObjectKey(AGE_KEY.to_owned())),
        factory_key: "envoy.string".to_owned(),
        value: Some(Value::FormatString(text_format(AGE_FORMAT.to_owned()))),
    });
    let config = message!(SetFilterState { on_request_headers: vec![age] });
    http_filter("envoy.filters.http.set_filter_state", pack(config))
}

/// An HTTP/1.1 connection closes right after its last response, and Envoy discards the end of it if the client pauses for
/// a second. So that connection waits for a response that cannot be left in Envoy's buffer.
fn drain_old_connection() -> HttpFilter {
    let is_short = is_short_function(SHORT_RESPONSE_BYTES);
    let code = format!(
        r#"{is_short}
function envoy_on_response(response)
  local info = response:streamInfo()
  -- A request that an earlier filter has rejected has no age.
  local age = tonumber(info:filterState():get("{AGE_KEY}")) or 0
  if age < {RECONNECT_AGE_SECS} * 1000 then
    return
  end
  if info:protocol() == "HTTP/2" or is_short(response:headers()) then
    info:drainConnectionUponCompletion()
  end
end
"#
    );
    let lua = message!(Lua { default_source_code: Some(inline_text(code)) });
    http_filter("higuma.filters.http.connection_age", pack(lua))
}

/// Passes the `Connection: close` of an application on to a plaintext HTTP/1.1 client. An application that shuts down sends
/// that with its last response, and the client's next request would get a 503. As above, the response must be short.
pub(super) fn close_with_application() -> HttpFilter {
    let is_short = is_short_function(SEND_BUFFER_BYTES);
    let code = format!(
        r#"{is_short}
function envoy_on_response(response)
  local headers = response:headers()
  local closes = (headers:get("connection") or ""):lower() == "close"
  if closes and response:streamInfo():protocol() == "HTTP/1.1" and is_short(headers) then
    response:streamInfo():drainConnectionUponCompletion()
  end
end
"#
    );
    let lua = message!(Lua { default_source_code: Some(inline_text(code)) });
    http_filter("higuma.filters.http.connection_close", pack(lua))
}

/// Returns a Lua function that tells from its headers whether a response has at most `max_bytes`.
fn is_short_function(max_bytes: u32) -> String {
    format!(
        r#"local function is_short(headers)
  local status = headers:get(":status")
  local length = tonumber(headers:get("content-length"))
  return status == "204" or status == "304" or (length and length <= {max_bytes})
end
"#
    )
}
