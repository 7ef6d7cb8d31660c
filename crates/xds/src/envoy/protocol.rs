//! HTTP and TCP protocol options. Envoy's defaults protect an edge from untrusted clients. In a
//! mesh both ends are workloads, and anything that works without proxies must also work with them.

use envoy_types::pb::envoy::config::core::v3 as pb;
use envoy_types::pb::google::protobuf::UInt64Value;
use higuma_model::message;

use super::message::{boolean, regex, seconds, uint32};
use crate::proxy::ListenerRevision;

/// Header count and size limits per message, matching the most permissive servers (Go allows 1
/// MiB). Envoy's defaults of 100 and 60 KiB are lower than those of common servers.
pub(super) const MAX_HEADERS: u32 = 1_000;
pub(super) const MAX_HEADERS_KIB: u32 = 1_024;
/// One compressed HTTP/2 header: the most that Envoy accepts (default: 64).
const MAX_HEADER_FIELD_KIB: u32 = 256;
/// The largest count that HTTP/2 and Envoy's circuit breakers can express.
pub(super) const UNLIMITED: u32 = (1 << 31) - 1;
/// What an HTTP/2 stream can have in flight, and what a proxy buffers for a reader that has stalled (default: 16 MiB).
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// Frames queued for a slow reader. Envoy disconnects at 10,000, which small gRPC messages reach long
/// before the 1 MiB buffer applies backpressure.
const MAX_QUEUED_FRAMES: u32 = 1_000_000;
/// Streams that a client may cancel at once, and per second, on one connection (default: 1,000 and 33).
const MAX_CANCELLATIONS: u32 = 100_000;
/// Control frames queued for a server on another host, which can cause them with pings. Each takes about 70 bytes.
pub(super) const MAX_REMOTE_CONTROL_FRAMES: u32 = 5_000;
/// Requests on one connection to such a server. Each can be cancelled with a control frame, and exceeding their limit
/// would close the connection with the streams of all callers.
pub(super) const MAX_REMOTE_REQUESTS: u32 = 4_000;
/// Streams on one connection to the application. Envoy fills a new connection before it knows the server's limit, which
/// RFC 9113 recommends to be no lower than this. nginx closes a connection that exceeds its limit by far.
pub(super) const MAX_APPLICATION_STREAMS: u32 = 100;
/// HTTP/2 keepalive between proxies. Requests have no default timeout, so pings must detect a dead
/// host.
const PING_INTERVAL_SECS: i64 = 3;
const PING_TIMEOUT_SECS: i64 = 7;

/// Allowed HTTP/1.1 upgrades: WebSocket and the protocols of container runtimes. Envoy forwards
/// only upgrades that are listed by name.
pub(super) const UPGRADES: [&str; 3] = ["websocket", "tcp", "SPDY/3.1"];
/// Upgrades stripped from requests: TLS, and any whose first letter matches no allowed upgrade.
/// Servers may ignore upgrades (RFC 9110, section 7.8), and nearly all do. Envoy rejects the rest
/// with 403.
const IGNORED_UPGRADES: &str = "(?i)tls/.*|[^stw].*";

/// Returns HTTP/1 options. `service` is the default host for HTTP/1.0 requests.
pub(super) fn http1(service: &str) -> pb::Http1ProtocolOptions {
    message!(pb::Http1ProtocolOptions {
        accept_http_10: true,
        default_host_for_http_10: service.to_owned(),
        enable_trailers: true,
        ignore_http_11_upgrade: vec![regex(IGNORED_UPGRADES.to_owned())],
    })
}

/// Returns HTTP/2 options. HTTP/1.1 upgrades are tunneled as extended CONNECT (RFC 8441).
pub(super) fn http2() -> pb::Http2ProtocolOptions {
    message!(pb::Http2ProtocolOptions {
        allow_connect: true,
        max_header_field_size_kb: uint32(MAX_HEADER_FIELD_KIB),
        max_outbound_frames: uint32(MAX_QUEUED_FRAMES),
        max_outbound_control_frames: uint32(MAX_CANCELLATIONS),
        // One malformed message must not end the other streams of its connection.
        override_stream_error_on_invalid_http_message: boolean(true),
    })
}

/// Keeps stalled streams from blocking the others of their connection.
///
/// Unread data counts against the connection's window too. Envoy's default of 24 MiB is used up by two streams.
pub(super) fn isolate_streams(options: &mut pb::Http2ProtocolOptions) {
    options.initial_stream_window_size = uint32(STREAM_WINDOW_BYTES);
    options.initial_connection_window_size = uint32(UNLIMITED);
}

/// Returns HTTP/2 listener options. A gRPC client uses one connection, and would queue calls above
/// a stream limit.
pub(super) fn http2_server(revision: ListenerRevision) -> pb::Http2ProtocolOptions {
    let cancellations = Some(message!(UInt64Value { value: MAX_CANCELLATIONS.into() }));
    let mut options = message!(pb::Http2ProtocolOptions {
        max_concurrent_streams: uint32(UNLIMITED),
        stream_reset_burst: cancellations,
        stream_reset_rate: cancellations,
        ..http2()
    });
    if revision >= ListenerRevision::V2 {
        isolate_streams(&mut options);
    }
    options
}

/// Returns HTTP/2 client options, with pings to detect a dead peer.
///
/// After a GOAWAY and its last response, nghttp2 sends no more pings, so their timeout closes the connection. The codec
/// oghttp2 does send them, but in Envoy 1.40 the server of a mirror can crash it.
pub(super) fn http2_client() -> pb::Http2ProtocolOptions {
    let pings = message!(pb::KeepaliveSettings {
        interval: seconds(PING_INTERVAL_SECS),
        timeout: seconds(PING_TIMEOUT_SECS),
    });
    message!(pb::Http2ProtocolOptions { connection_keepalive: Some(pings), ..http2() })
}

/// Returns the options shared by all HTTP versions.
pub(super) fn common() -> pb::HttpProtocolOptions {
    message!(pb::HttpProtocolOptions { max_headers_count: uint32(MAX_HEADERS) })
}

/// Returns the [`common`] options plus a size limit for response headers.
pub(super) fn common_client() -> pb::HttpProtocolOptions {
    message!(pb::HttpProtocolOptions {
        max_headers_count: uint32(MAX_HEADERS),
        max_response_headers_kb: uint32(MAX_HEADERS_KIB),
    })
}

/// The TCP keepalive of a connection. It survives an outage for as long as the probes take.
#[derive(Debug, Clone, Copy)]
pub(super) struct Keepalive {
    idle_seconds: u32,
    interval_seconds: u32,
    probes: u32,
}

impl Keepalive {
    /// For the instances of a service. A caller's own probes reach only the proxy, and it may be waiting for a dead host.
    pub(super) const INSTANCE: Self = Self { idle_seconds: 5, interval_seconds: 2, probes: 15 };
    /// For clients, and for servers outside the mesh. It keeps a connection open through a NAT gateway. After an
    /// outage, it soon finds that the peer has given up, so that a database can release that session's locks.
    pub(super) const PEER: Self = Self { idle_seconds: 30, interval_seconds: 30, probes: 11 };
    /// For the application, and for the clients of earlier listener revisions.
    pub(super) const SLOW: Self = Self { idle_seconds: 300, interval_seconds: 30, probes: 4 };

    pub(super) fn encode(self) -> pb::TcpKeepalive {
        message!(pb::TcpKeepalive {
            keepalive_time: uint32(self.idle_seconds),
            keepalive_interval: uint32(self.interval_seconds),
            keepalive_probes: uint32(self.probes),
        })
    }
}
