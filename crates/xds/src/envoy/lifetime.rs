//! The lifetime of an HTTP connection with mTLS.
//!
//! Certificates are verified only in the handshake, so a connection must stop accepting requests after a while. But the
//! server's proxy must not be the one that closes it. The caller's proxy would discard the responses that it has
//! received in full, and that its application has yet to read.

use envoy_types::pb::envoy::config::rbac::v3 as rbac;
use envoy_types::pb::envoy::extensions::filters::common::set_filter_state::v3::FilterStateValue;
use envoy_types::pb::envoy::extensions::filters::common::set_filter_state::v3::filter_state_value::{
    Key, Value,
};
use envoy_types::pb::envoy::extensions::filters::http::rbac::v3::Rbac;
use envoy_types::pb::envoy::extensions::filters::http::set_filter_state::v3::Config as SetFilterState;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::{
    HttpConnectionManager, HttpFilter,
};
use envoy_types::pb::envoy::r#type::matcher::v3::{FilterStateMatcher, filter_state_matcher};

use super::http::http_filter;
use super::message::{pack, regex, seconds, text_format};
use crate::plan::Authorization;
use crate::proxy::ListenerRevision;

/// After this a connection asks its client to reconnect, while its open streams continue. Proxies reconnect sooner anyway.
const MAX_CONNECTION_SECS: i64 = 30;
/// Outlasts nearly every stream. An idle HTTP/1.1 connection closes only after it.
const DRAIN_SECS: i64 = 24 * 3600;

/// The filter state with a request's protocol and the age of its connection in milliseconds.
const AGE_KEY: &str = "higuma.connection_age";
const AGE_FORMAT: &str = "%PROTOCOL% %COMMON_DURATION(DS_CX_BEG:DS_RX_BEG:ms)%";
/// 35 seconds or more, which leaves the client Envoy's usual time to receive the GOAWAY. An HTTP/1.1 connection closes
/// after its next response.
const EXPIRED_AGE: &str = "HTTP/2 (3[5-9]|[4-9][0-9]|[0-9]{3,})[0-9]{3}";

/// Bounds how long a connection, and so a revoked certificate, can be used for new requests.
pub(super) fn limit(
    manager: &mut HttpConnectionManager,
    authorization: &Authorization,
    revision: ListenerRevision,
) {
    let options = manager.common_http_protocol_options.get_or_insert_default();
    options.max_connection_duration = seconds(MAX_CONNECTION_SECS);
    if revision < ListenerRevision::V2 {
        return;
    }

    // With direct access, the client is an application. Closing its idle connection would race with its next request.
    manager.http1_safe_max_connection_duration = true;

    // Older Envoys cannot format the age of a connection.
    if authorization.enforcement.checks_handshake() {
        manager.drain_timeout = seconds(DRAIN_SECS);
        manager.http_filters.splice(..0, [record_age(), deny_expired()]);
    }
}

fn record_age() -> HttpFilter {
    let age = FilterStateValue {
        key: Some(Key::ObjectKey(AGE_KEY.to_owned())),
        factory_key: "envoy.string".to_owned(),
        value: Some(Value::FormatString(text_format(AGE_FORMAT.to_owned()))),
        ..Default::default()
    };
    let config = SetFilterState { on_request_headers: vec![age], ..Default::default() };
    http_filter("envoy.filters.http.set_filter_state", pack(config))
}

/// Denies the requests of a client that ignores the GOAWAY.
fn deny_expired() -> HttpFilter {
    let is_expired = FilterStateMatcher {
        key: AGE_KEY.to_owned(),
        matcher: Some(filter_state_matcher::Matcher::StringMatch(regex(EXPIRED_AGE.to_owned()))),
    };
    let principal =
        rbac::Principal { identifier: Some(rbac::principal::Identifier::FilterState(is_expired)) };
    let rules =
        super::rbac::policy(rbac::rbac::Action::Deny, "expired-connection", vec![principal]);

    // The prefix keeps it out of the statistics of permissions.
    let config = Rbac {
        rules: Some(rules),
        rules_stat_prefix: "connection_age".to_owned(),
        ..Default::default()
    };
    http_filter("higuma.filters.http.connection_age", pack(config))
}
