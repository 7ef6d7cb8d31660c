//! How Envoy reads and writes HTTP: as an application that talks to an application would meet it.
//! Envoy's defaults are an edge's, which protects what is behind it from everybody; here both ends
//! are workloads, and what works without a proxy works with two.

use envoy_types::pb::envoy::config::core::v3 as pb;
use envoy_types::pb::google::protobuf::UInt64Value;

use super::message::{number, regex, seconds, truth};

/// Headers of one request or answer, and their bytes: what servers with the widest limits take
/// (1 MiB is Go's). Envoy's own, 100 and 60 KiB, are below what common servers take.
pub(super) const MAX_HEADERS: u32 = 1_000;
pub(super) const MAX_HEADERS_KIB: u32 = 1_024;
/// One compressed HTTP/2 header: the most that Envoy accepts (default: 64).
const MAX_HEADER_FIELD_KIB: u32 = 256;
/// The largest count that HTTP/2 and Envoy's circuit breakers can express.
pub(super) const UNLIMITED: u32 = (1 << 31) - 1;
/// Frames queued for a slow reader. Envoy disconnects at 10,000, which small gRPC messages reach long
/// before the 1 MiB buffer applies backpressure.
const MAX_QUEUED_FRAMES: u32 = 1_000_000;
/// Streams that a client may cancel at once, and per second, on one connection (default: 1,000 and 33).
const MAX_CANCELLATIONS: u32 = 100_000;
/// Between two proxies: how often an idle connection is tried, and how long its answer may take. A
/// request has no time limit, so a host that is gone without a word must be found out.
const PING_SECONDS: i64 = 3;
const PING_ANSWER_SECONDS: i64 = 7;
/// The same for idle TCP connections to another proxy, by the kernel: 11 s in total.
const PROXY_IDLE_SECONDS: u32 = 5;
const PROXY_PROBE_SECONDS: u32 = 1;
const PROXY_PROBES: u32 = 6;
/// For other connections, which no caller is waiting on.
const KEEPALIVE_IDLE_SECONDS: u32 = 300;
const KEEPALIVE_PROBE_SECONDS: u32 = 30;
const KEEPALIVE_PROBES: u32 = 4;

/// Protocols that a client may upgrade an HTTP/1.1 connection to, beside WebSocket those of
/// container runtimes. Envoy can't pass on what it has no name for.
pub(super) const UPGRADES: [&str; 3] = ["websocket", "tcp", "SPDY/3.1"];
/// Other offers are left out of the request, as a server may ignore them (RFC 9110, section 7.8) and
/// nearly all do: those of TLS, and what begins unlike any of the above. Envoy answers the rest
/// with 403.
const IGNORED_UPGRADES: &str = "(?i)tls/.*|[^stw].*";

/// HTTP/1. A request of HTTP/1.0 may lack a host; it is then for `service`.
pub(super) fn http1(service: &str) -> pb::Http1ProtocolOptions {
    pb::Http1ProtocolOptions {
        accept_http_10: true,
        default_host_for_http_10: service.to_owned(),
        enable_trailers: true,
        ignore_http_11_upgrade: vec![regex(IGNORED_UPGRADES.to_owned())],
        ..Default::default()
    }
}

/// HTTP/2. Upgrades of HTTP/1.1 travel in it as extended CONNECT (RFC 8441).
pub(super) fn http2() -> pb::Http2ProtocolOptions {
    pb::Http2ProtocolOptions {
        allow_connect: true,
        max_header_field_size_kb: number(MAX_HEADER_FIELD_KIB),
        max_outbound_frames: number(MAX_QUEUED_FRAMES),
        max_outbound_control_frames: number(MAX_CANCELLATIONS),
        // One malformed message must not end the other streams of its connection.
        override_stream_error_on_invalid_http_message: truth(true),
        ..Default::default()
    }
}

/// HTTP/2 of a listener. A gRPC client uses one connection, and would queue calls above a stream limit.
pub(super) fn http2_server() -> pb::Http2ProtocolOptions {
    let cancellations = Some(UInt64Value { value: MAX_CANCELLATIONS.into() });
    pb::Http2ProtocolOptions {
        max_concurrent_streams: number(UNLIMITED),
        stream_reset_burst: cancellations,
        stream_reset_rate: cancellations,
        ..http2()
    }
}

/// HTTP/2 of a client, which finds out that the other side is gone.
pub(super) fn http2_client() -> pb::Http2ProtocolOptions {
    let pings = pb::KeepaliveSettings {
        interval: seconds(PING_SECONDS),
        timeout: seconds(PING_ANSWER_SECONDS),
        ..Default::default()
    };
    pb::Http2ProtocolOptions { connection_keepalive: Some(pings), ..http2() }
}

/// What all versions have in common.
pub(super) fn common() -> pb::HttpProtocolOptions {
    pb::HttpProtocolOptions { max_headers_count: number(MAX_HEADERS), ..Default::default() }
}

/// As [`common`], for a client: answers have headers too.
pub(super) fn common_client() -> pb::HttpProtocolOptions {
    pb::HttpProtocolOptions {
        max_headers_count: number(MAX_HEADERS),
        max_response_headers_kb: number(MAX_HEADERS_KIB),
        ..Default::default()
    }
}

/// Connections may idle for ever; those whose other end is gone are closed by the kernel.
pub(super) fn keepalive() -> Option<pb::TcpKeepalive> {
    Some(pb::TcpKeepalive {
        keepalive_time: number(KEEPALIVE_IDLE_SECONDS),
        keepalive_interval: number(KEEPALIVE_PROBE_SECONDS),
        keepalive_probes: number(KEEPALIVE_PROBES),
    })
}

/// Detects a proxy whose host stopped responding while a caller waits for data.
pub(super) fn proxy_keepalive() -> Option<pb::TcpKeepalive> {
    Some(pb::TcpKeepalive {
        keepalive_time: number(PROXY_IDLE_SECONDS),
        keepalive_interval: number(PROXY_PROBE_SECONDS),
        keepalive_probes: number(PROXY_PROBES),
    })
}
