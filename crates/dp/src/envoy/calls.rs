//! Calls that Envoy refused or could not deliver, in words. Envoy writes a line for each (`xds`, `failures`):
//!
//! ```text
//! [call][out] FLAGS  CODE  DETAILS  CLUSTER  HOST  TRANSPORT_FAILURE  PEER  LISTENER   (separated by tabs)
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

const PREFIX: &str = "[call][";
/// Between two lines that say the same.
const PERIOD: Duration = Duration::from_secs(10);
/// Different ones in a [`PERIOD`]; a proxy that fails in more ways has said enough.
const MAX_DIFFERENT: usize = 32;

/// What Envoy says of a call.
struct Call<'a> {
    is_ours: bool,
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

/// What became of a call and why; none: the application itself has answered.
pub(super) fn describe(line: &str) -> Option<String> {
    let call = Call::parse(line)?;
    if call.details.contains("rbac_access_denied") {
        let (peer, listener) = (service(call.peer)?, call.listener);
        return Some(format!(
            "a call by {peer} to {listener} was denied: no TrafficPermission allows it"
        ));
    }
    let why = call.why()?;
    let outcome =
        if call.flags.contains("UF") { "did not reach the application" } else { "failed" };
    Some(match (call.is_ours, service(call.peer)) {
        (true, _) => format!("a call to {} failed: {why}", call.service()),
        (false, Some(peer)) => {
            format!("a call by {peer} to {} {outcome}: {why}", call.listener)
        }
        (false, None) => {
            format!("a call to {} {outcome}: {why}", call.listener)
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
        let is_ours = direction == "out";
        Some(Self { is_ours, flags, details, cluster, host, transport, peer, listener })
    }

    /// What was called, without the hash of the tags that were asked for.
    fn service(&self) -> &str {
        // A request that cannot be parsed is never routed.
        if self.cluster == "-" {
            return self.listener;
        }
        self.cluster.split('|').next().unwrap_or(self.cluster)
    }

    fn why(&self) -> Option<String> {
        let Self { flags, host, transport, details, .. } = self;
        let has = |flag: &str| flags.split(',').any(|one| one == flag);
        let why = if has("UH") {
            "it has no healthy endpoint".to_owned()
        } else if let Some((_, names)) = transport.split_once("certificate_SANs_are_") {
            let other = service(names.trim_start_matches('[')).unwrap_or_else(|| names.to_owned());
            format!("{host} has the certificate of another service, {other}")
        } else if transport.contains("Connection_refused") {
            format!("connection refused by {host}")
        } else if has("UF") {
            let reason = if *transport == "-" { details } else { transport };
            format!("no connection to {host}: {}", reason.replace('_', " "))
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
            format!("{host} could not deliver it, and neither could others")
        } else if *flags == "-" {
            return None;
        } else {
            format!("Envoy says {flags}, {details}")
        };
        Some(why)
    }
}

/// The service of a certificate with these names.
fn service(names: &str) -> Option<String> {
    let (_, identity) = names.split_once("spiffe://")?;
    let identity = identity.split([',', ']']).next()?;
    let (mesh, service) = identity.split_once('/')?;
    Some(format!("{service} of mesh {mesh}"))
}

/// Which lines were said lately.
#[derive(Debug, Default)]
pub(super) struct Said(BTreeMap<String, (Instant, u64)>);

impl Said {
    /// Whether to say it now, with how often it was left out since the last time.
    pub(super) fn due(&mut self, text: &str, now: Instant) -> Option<u64> {
        if let Some((at, left_out)) = self.0.get_mut(text) {
            if now.duration_since(*at) < PERIOD {
                *left_out += 1;
                return None;
            }
            *at = now;
            return Some(std::mem::take(left_out));
        }
        if self.0.len() >= MAX_DIFFERENT {
            self.0.retain(|_, (at, _)| now.duration_since(*at) < PERIOD);
        }
        if self.0.len() >= MAX_DIFFERENT {
            return None;
        }
        self.0.insert(text.to_owned(), (now, 0));
        Some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As Envoy 1.40 wrote them.
    #[test]
    fn each_failure_has_its_reason() {
        const WEB: &str = "kuma://kuma.io/zone/east,spiffe://default/web";
        const REFUSED: &str = "delayed_connect_error:_Connection_refused";
        const OTHER: &str = "TLS_error:|268435581:SSL_routines:OPENSSL_internal:CERTIFICATE_VERIFY_FAILED:verify_cert_failed:_SAN_matcher,_certificate_SANs_are_[kuma://version/v1,_spiffe://default/backend]:TLS_error_end";
        let denied = "rbac_access_denied_matched_policy[none]-";
        let app = "application|10.1.0.3:8080|http";
        for (direction, fields, expected) in [
            (
                "in",
                ["-", "403", denied, app, "-", "-", WEB, "10.1.0.3:80"],
                "a call by web of mesh default to 10.1.0.3:80 was denied: no TrafficPermission allows it",
            ),
            (
                "in",
                ["-", "403", "via_upstream-", app, "10.1.0.3:8080", "-", WEB, "10.1.0.3:80"],
                "",
            ),
            (
                "in",
                ["UF", "503", "x", app, "10.1.0.3:8080", REFUSED, WEB, "10.1.0.3:80"],
                "a call by web of mesh default to 10.1.0.3:80 did not reach the application: connection refused by 10.1.0.3:8080",
            ),
            (
                "in",
                ["UF,URX", "0", "--", app, "10.1.0.3:8080", REFUSED, "-", "10.1.0.3:80"],
                "a call to 10.1.0.3:80 did not reach the application: connection refused by 10.1.0.3:8080",
            ),
            (
                "out",
                ["UH", "503", "no_healthy_upstream-", "api", "-", "-", "-", "127.0.0.1:9000"],
                "a call to api failed: it has no healthy endpoint",
            ),
            (
                "out",
                ["URX,UF", "503", "x", "api", "10.1.0.4:80", OTHER, "-", "127.0.0.1:9000"],
                "a call to api failed: 10.1.0.4:80 has the certificate of another service, backend of mesh default",
            ),
            (
                "out",
                [
                    "URX",
                    "503",
                    "via_upstream-",
                    "api|63acdb7e",
                    "10.1.0.4:80",
                    "-",
                    "-",
                    "127.0.0.1:9000",
                ],
                "a call to api failed: 10.1.0.4:80 could not deliver it, and neither could others",
            ),
            (
                "out",
                [
                    "UF",
                    "503",
                    "connection_timeout",
                    "api",
                    "10.1.0.4:80",
                    "-",
                    "-",
                    "127.0.0.1:9000",
                ],
                "a call to api failed: no connection to 10.1.0.4:80: connection timeout",
            ),
        ] {
            let line = format!("[call][{direction}] {}", fields.join("\t"));
            assert_eq!(describe(&line).unwrap_or_default(), expected, "{line}");
        }
        assert_eq!(describe("[call][in] cut"), None);
    }

    #[test]
    fn a_limit_that_is_reached_is_named() {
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
    fn the_same_is_said_seldom_and_counted() {
        let (mut said, start) = (Said::default(), Instant::now());
        assert_eq!(said.due("a", start), Some(0));
        assert_eq!((said.due("a", start), said.due("a", start)), (None, None));
        assert_eq!(said.due("b", start), Some(0), "another reason is not hidden");
        assert_eq!(said.due("a", start + PERIOD), Some(2));
        let lines = (0..100).filter(|n| said.due(&n.to_string(), start + PERIOD * 2).is_some());
        assert_eq!(lines.count(), MAX_DIFFERENT);
    }
}
