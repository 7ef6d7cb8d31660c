//! Bootstrap settings that depend on this host, or that xDS cannot carry (`docs/reference/envoy-defaults.md`).

use std::path::Path;

use higuma_api::enforcement::{ENFORCEMENT_KEY, Enforcement};
use serde_json::{Value, json};

const IPPROTO_TCP: u32 = 6;
/// Caps the retransmission timeout (Linux 6.15). With a cap of two seconds, a connection whose data is
/// not acknowledged fails after 27 s rather than 15 minutes. `TCP_USER_TIMEOUT` is no substitute: it also
/// aborts connections to a live application that pauses reading.
const TCP_RTO_MAX_MS: u32 = 44;
const RTO_MAX_MS: u32 = 2_000;

/// Returns whether the kernel has `TCP_RTO_MAX_MS`. An unknown socket option fails all of Envoy's
/// connections.
pub(super) fn kernel_caps_rto() -> bool {
    Path::new("/proc/sys/net/ipv4/tcp_rto_max_ms").exists()
}

/// Returns the settings as a partial bootstrap, which Envoy merges into the main one.
pub(super) fn overlay(caps_rto: bool, enforcement: Enforcement) -> Value {
    // By default Envoy closes a connection, with all its streams, once half of 500 requests were cancelled early.
    let mut runtime = json!({
        "overload.premature_reset_total_stream_count": i32::MAX,
        // The default of 100 rejects ordinary expressions in routes. Admission limits their size.
        "re2.max_program_size.error_level": 100_000,
    });
    if enforcement.checks_handshake() {
        // A TCP proxy that awaits the handshake then selects its cluster afterwards.
        runtime["envoy.reloadable_features.tcp_proxy_delay_route_selection"] = true.into();
        // In the same versions, an internal listener that closes a connection would reset it and discard unread data.
        runtime["envoy.reloadable_features.enable_send_rst_on_user_space_socket"] = false.into();
        // So would passing on the reset with which a client closes a connection that has unread data.
        runtime["envoy.reloadable_features.propagate_downstream_rst_to_upstream"] = false.into();
    }

    let layers =
        json!([{"name": "higuma", "staticLayer": runtime}, {"name": "admin", "adminLayer": {}}]);
    let mut overlay = json!({
        "layeredRuntime": {"layers": layers},
        "node": {"metadata": {ENFORCEMENT_KEY: enforcement.name()}},
    });
    if caps_rto {
        let option = json!({"level": IPPROTO_TCP, "name": TCP_RTO_MAX_MS, "intValue": RTO_MAX_MS});
        overlay["clusterManager"] = json!({"upstreamBindConfig": {"socketOptions": [option]}});
    }
    overlay
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_socket_option_only_if_supported() {
        for caps_rto in [false, true] {
            assert_eq!(
                overlay(caps_rto, Enforcement::Handshake).to_string().contains("socketOptions"),
                caps_rto
            );
        }
    }
}
