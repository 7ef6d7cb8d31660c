//! The end of a client's HTTP connection, which must not cut off a response that the client reads slowly.
//!
//! Envoy's defaults do that in two ways. When it closes a connection, it discards what it cannot write within a second.
//! And when its server closes an HTTP/2 connection, it discards the responses that it has yet to pass on.

use std::time::Duration;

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
use super::message::{duration, pack, regex, seconds, text_format};
use crate::plan::Authorization;
use crate::proxy::ListenerRevision;

/// After this a connection asks its client to reconnect, while its open streams continue. Proxies reconnect sooner anyway.
const MAX_CONNECTION_SECS: i64 = 30;
/// The drain of an mTLS connection, which outlasts nearly every stream. An idle HTTP/1.1 connection closes only after it.
const MTLS_DRAIN_SECS: i64 = 24 * 3600;
/// The drain of a plaintext connection. Any host can open those, so they close sooner.
const LONG_DRAIN: Duration = Duration::from_secs(3600);
/// Envoy's default.
const DEFAULT_DRAIN: Duration = Duration::from_secs(5);

/// The filter state with a request's protocol and the age of its connection in milliseconds.
const AGE_KEY: &str = "higuma.connection_age";
const AGE_FORMAT: &str = "%PROTOCOL% %COMMON_DURATION(DS_CX_BEG:DS_RX_BEG:ms)%";
/// 35 seconds or more, which leaves the client Envoy's usual time to receive the GOAWAY. An HTTP/1.1 connection closes
/// after its next response.
const EXPIRED_AGE: &str = "HTTP/2 (3[5-9]|[4-9][0-9]|[0-9]{3,})[0-9]{3}";

/// Makes a connection that is being closed wait until its client has read everything. Envoy has one setting for that wait
/// and for lingering after it, so the connection then closes at once.
pub(super) fn flush_before_closing(manager: &mut HttpConnectionManager) {
    manager.delayed_close_timeout = seconds(0);
}

/// Lets the client of a plaintext inbound close a connection that is draining.
pub(super) fn drain_slowly(manager: &mut HttpConnectionManager) {
    manager.drain_timeout = duration(LONG_DRAIN);
    flush_before_closing(manager);
}

/// Shortens the drain of [`drain_slowly`] for a short idle timeout, because an idle HTTP/1.1 connection closes only after its drain.
///
/// A retained filter chain is derived from the current one, so this also extends it again for a long one.
pub(super) fn fit_drain_to_idle_timeout(manager: &mut HttpConnectionManager, idle: Duration) {
    if ![duration(LONG_DRAIN), duration(DEFAULT_DRAIN)].contains(&manager.drain_timeout) {
        return;
    }

    let is_short = !idle.is_zero() && idle < LONG_DRAIN;
    manager.drain_timeout = duration(if is_short { DEFAULT_DRAIN } else { LONG_DRAIN });
}

pub(super) fn restore_defaults(manager: &mut HttpConnectionManager) {
    manager.drain_timeout = None;
    manager.delayed_close_timeout = None;
}

/// Bounds how long an mTLS connection can be used for new requests, because its certificate is verified only in the
/// handshake. Its client closes it.
pub(super) fn limit_age(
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
        manager.drain_timeout = seconds(MTLS_DRAIN_SECS);
        flush_before_closing(manager);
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
