//! Readable messages for denied and failed calls. Envoy logs one line for each, in the format set
//! by the `xds` crate's `failures` module:
//!
//! ```text
//! [call][out] FLAGS  CODE  DETAILS  CLUSTER  HOST  TRANSPORT_FAILURE  PEER  LISTENER   (separated by tabs)
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

const PREFIX: &str = "[call][";
/// Minimum interval between identical messages.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Distinct messages per [`LOG_INTERVAL`]. Further ones are dropped.
const MAX_DISTINCT_MESSAGES: usize = 32;

/// A parsed access log line.
struct Call<'a> {
    is_outbound: bool,
    flags: &'a str,
    details: &'a str,
    cluster: &'a str,
    host: &'a str,
    transport: &'a str,
    peer: &'a str,
    listener: &'a str,
}

pub(super) fn is_call(line: &str) -> bool {
    line.starts_with(PREFIX)
}

/// Describes a failed call. Returns `None` if the response came from the application.
pub(super) fn describe(line: &str) -> Option<String> {
    let call = Call::parse(line)?;
    // A TCP client that is denied at its handshake gets no cluster.
    let is_denied_early =
        !call.is_outbound && call.flags == "NC" && !call.details.contains("cluster_not_found");
    if is_denied_early || call.details.contains("rbac_access_denied") {
        let (peer, listener) = (service(call.peer)?, call.listener);
        return Some(format!(
            "call from {peer} to {listener} was denied: no MeshTrafficPermission or \
             TrafficPermission allows it"
        ));
    }
    if let Some(reason) = refusal(&call) {
        return Some(format!("connection to {} was refused: {reason}", call.listener));
    }
    let reason = call.reason()?;
    let outcome =
        if call.flags.contains("UF") { "did not reach the application" } else { "failed" };
    Some(match (call.is_outbound, service(call.peer)) {
        (true, _) => format!("call to {} failed: {reason}", call.service()),
        (false, Some(peer)) => {
            format!("call from {peer} to {} {outcome}: {reason}", call.listener)
        }
        (false, None) => {
            format!("call to {} {outcome}: {reason}", call.listener)
        }
    })
}

impl<'a> Call<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (direction, fields) = line.strip_prefix(PREFIX)?.split_once("] ")?;
        let fields: Vec<&str> = fields.split('\t').collect();
        let [flags, _, details, cluster, host, transport, peer, listener] = fields[..] else {
            return None;
        };
        let is_outbound = direction == "out";
        Some(Self { is_outbound, flags, details, cluster, host, transport, peer, listener })
    }

    /// Returns the destination service, without the subset hash.
    fn service(&self) -> &str {
        // A request that cannot be parsed is never routed.
        if self.cluster == "-" {
            return self.listener;
        }
        self.cluster.split('|').next().unwrap_or(self.cluster)
    }

    fn reason(&self) -> Option<String> {
        let Self { flags, host, transport, details, .. } = self;
        let has = |flag: &str| flags.split(',').any(|set| set == flag);
        let reason = if has("UH") {
            "no healthy endpoints".to_owned()
        } else if let Some((_, sans)) = transport.split_once("certificate_SANs_are_") {
            let other = service(sans.trim_start_matches('[')).unwrap_or_else(|| sans.to_owned());
            format!("{host} presented the certificate of another service: {other}")
        } else if transport.contains("Connection_refused") {
            format!("connection refused by {host}")
        } else if has("UF") {
            let cause = if *transport == "-" { details } else { transport };
            format!("failed to connect to {host}: {}", cause.replace('_', " "))
        } else if has("UC") {
            format!("the connection to {host} was lost before the response was complete")
        } else if has("UO") {
            "a circuit breaker's limit on connections or requests was reached".to_owned()
        } else if ["UT", "SI", "UMSDR", "DT"].into_iter().any(has) {
            format!("a MeshTimeout limit was reached ({})", details.trim_end_matches('-'))
        } else if has("DPE") || has("UPE") {
            let message = if has("DPE") { "request" } else { "response" };
            format!(
                "the {message} is malformed or exceeds a limit ({})",
                details.trim_end_matches('-')
            )
        } else if has("URX") {
            format!("retries exhausted, last attempt to {host}")
        } else if *flags == "-" {
            return None;
        } else {
            format!("response flags {flags}, {details}")
        };
        Some(reason)
    }
}

/// Explains why a transparent proxy closed a connection.
fn refusal(call: &Call<'_>) -> Option<&'static str> {
    Some(match call.details {
        "not_reachable" => {
            "no reachable service has this address and port; check the port, the permissions and \
             reachableServices"
        }
        "passthrough_disabled" if call.cluster == "meshpassthrough" => {
            "no MeshPassthrough allows it"
        }
        "passthrough_disabled" => "the Mesh sets networking.outbound.passthrough to false",
        "undeclared_port" => {
            "mTLS is strict, and no inbound has this address and port; add one, or exclude \
             the port in `higuma install transparent-proxy`. For a pod, add the port to a Service or to the \
             annotation traffic.kuma.io/exclude-inbound-ports. The proxy's metrics port needs a MeshMetric"
        }
        _ => return None,
    })
}

/// Extracts the service from a certificate's SANs.
fn service(sans: &str) -> Option<String> {
    let (_, identity) = sans.split_once("spiffe://")?;
    let identity = identity.split([',', ']']).next()?;
    let (mesh, service) = identity.split_once('/')?;
    Some(format!("{service} (mesh {mesh})"))
}

/// Rate limiter for repeated messages.
#[derive(Debug, Default)]
pub(super) struct LogRateLimiter(BTreeMap<String, (Instant, u64)>);

impl LogRateLimiter {
    /// Returns the number of suppressed repeats if `text` should be logged now.
    pub(super) fn check(&mut self, text: &str, now: Instant) -> Option<u64> {
        if let Some((logged_at, suppressed)) = self.0.get_mut(text) {
            if now.duration_since(*logged_at) < LOG_INTERVAL {
                *suppressed += 1;
                return None;
            }
            *logged_at = now;
            return Some(std::mem::take(suppressed));
        }
        if self.0.len() >= MAX_DISTINCT_MESSAGES {
            self.0.retain(|_, (logged_at, _)| now.duration_since(*logged_at) < LOG_INTERVAL);
        }
        if self.0.len() >= MAX_DISTINCT_MESSAGES {
            return None;
        }
        self.0.insert(text.to_owned(), (now, 0));
        Some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lines were captured from Envoy 1.40.
    #[test]
    fn describes_failures() {
        const WEB: &str = "kuma://kuma.io/zone/east,spiffe://default/web";
        const REFUSED: &str = "delayed_connect_error:_Connection_refused";
        const OTHER: &str = "TLS_error:|268435581:SSL_routines:OPENSSL_internal:CERTIFICATE_VERIFY_FAILED:verify_cert_failed:_SAN_matcher,_certificate_SANs_are_[kuma://version/v1,_spiffe://default/backend]:TLS_error_end";
        let denied = "rbac_access_denied_matched_policy[none]-";
        let app = "application|10.1.0.3:8080|http";
        let outbound = "127.0.0.1:9000";
        for (direction, fields, expected) in [
            (
                "in",
                ["-", "403", denied, app, "-", "-", WEB, "10.1.0.3:80"],
                "call from web (mesh default) to 10.1.0.3:80 was denied: no MeshTrafficPermission \
                 or TrafficPermission allows it",
            ),
            (
                "in",
                ["-", "403", "via_upstream-", app, "10.1.0.3:8080", "-", WEB, "10.1.0.3:80"],
                "",
            ),
            (
                "in",
                ["UF", "503", "x", app, "10.1.0.3:8080", REFUSED, WEB, "10.1.0.3:80"],
                "call from web (mesh default) to 10.1.0.3:80 did not reach the application: \
                 connection refused by 10.1.0.3:8080",
            ),
            (
                "in",
                ["UF,URX", "0", "--", app, "10.1.0.3:8080", REFUSED, "-", "10.1.0.3:80"],
                "call to 10.1.0.3:80 did not reach the application: connection refused by \
                 10.1.0.3:8080",
            ),
            (
                "out",
                ["UH", "503", "no_healthy_upstream-", "api", "-", "-", "-", outbound],
                "call to api failed: no healthy endpoints",
            ),
            (
                "out",
                ["URX,UF", "503", "x", "api", "10.1.0.4:80", OTHER, "-", outbound],
                "call to api failed: 10.1.0.4:80 presented the certificate of another service: \
                 backend (mesh default)",
            ),
            (
                "out",
                ["URX", "503", "via_upstream-", "api|63acdb7e", "10.1.0.4:80", "-", "-", outbound],
                "call to api failed: retries exhausted, last attempt to 10.1.0.4:80",
            ),
            (
                "out",
                ["UF", "503", "connection_timeout", "api", "10.1.0.4:80", "-", "-", outbound],
                "call to api failed: failed to connect to 10.1.0.4:80: connection timeout",
            ),
        ] {
            let line = format!("[call][{direction}] {}", fields.join("\t"));
            assert_eq!(describe(&line).unwrap_or_default(), expected, "{line}");
        }
        assert_eq!(describe("[call][in] cut"), None);
    }

    #[test]
    fn names_exceeded_limit() {
        for (flags, details, expected) in [
            ("UO", "overflow-", "a circuit breaker's limit"),
            ("UT", "response_timeout-", "MeshTimeout limit was reached (response_timeout)"),
            ("DPE", "http1.too_many_headers-", "exceeds a limit (http1.too_many_headers)"),
        ] {
            let line = format!("[call][out] {flags}\t503\t{details}\tapi\t-\t-\t-\t127.0.0.1:1");
            assert!(describe(&line).unwrap().contains(expected), "{line}");
        }
    }

    #[test]
    fn suppresses_and_counts_repeats() {
        let (mut limiter, start) = (LogRateLimiter::default(), Instant::now());
        assert_eq!(limiter.check("a", start), Some(0));
        assert_eq!((limiter.check("a", start), limiter.check("a", start)), (None, None));
        assert_eq!(limiter.check("b", start), Some(0), "other messages are not suppressed");
        assert_eq!(limiter.check("a", start + LOG_INTERVAL), Some(2));
        let lines =
            (0..100).filter(|n| limiter.check(&n.to_string(), start + LOG_INTERVAL * 2).is_some());
        assert_eq!(lines.count(), MAX_DISTINCT_MESSAGES);
    }
}
