//! Retries. By default they cover requests that no application received, and safe requests whose
//! connection was lost before the response began.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use super::{HeaderMatch, ValueMatch};
use crate::destination::Protocol;
use crate::tags::Tags;

/// Set by an inbound on local replies to requests that never reached the application, so the
/// caller's Envoy can retry on another instance. Applications can neither set nor see it.
pub const UNDELIVERED_HEADER: &str = "x-higuma-undelivered";
/// Marks a request whose retries a policy controls. The inbound then repeats it only if the
/// application did not receive it, so that the attempts of the two proxies do not multiply.
pub const RETRY_POLICY_HEADER: &str = "x-higuma-retry-policy";

/// Envoy's conditions for a request that no application received.
const UNDELIVERED: [&str; 4] =
    ["connect-failure", "refused-stream", "reset-before-request", "retriable-headers"];
/// gRPC's default message limit. A caller's proxy holds up to this much of each pending request.
const MAX_BODY_BYTES: u64 = 4 << 20;
/// RFC 9110, section 9.2.1.
const SAFE_METHODS: &str = "GET|HEAD|OPTIONS|TRACE";

/// The retries of the requests that have certain headers.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RetryRule {
    /// Conditions that must all hold.
    pub when: Vec<HeaderMatch>,
    pub retry: Retry,
    /// Whether requests get the [`RETRY_POLICY_HEADER`].
    pub is_from_policy: bool,
}

/// When and how a request is retried.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Retry {
    /// Envoy's names of the conditions.
    pub conditions: Vec<&'static str>,
    /// For the condition `retriable-status-codes`.
    pub status_codes: Vec<u32>,
    /// For the condition `retriable-headers`. Any may match.
    pub response_headers: Vec<HeaderMatch>,
    pub max_retries: u32,
    /// The largest request body that is kept for a retry. `None` selects Envoy's default.
    pub max_body_bytes: Option<u64>,
    pub per_try_timeout: Option<Duration>,
    /// The bounds of the exponential back-off. The maximum defaults to ten times the base.
    pub base_interval: Duration,
    pub max_interval: Option<Duration>,
    pub rate_limited: Option<RateLimitedBackOff>,
    pub hosts: HostSelection,
}

/// A back-off that the server chooses.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RateLimitedBackOff {
    /// Response headers, in order of preference.
    pub headers: Vec<(String, ResetFormat)>,
    /// A longer wait is ignored.
    pub max_interval: Duration,
}

/// The meaning of a header that says when to retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Deserialize, schemars::JsonSchema)]
pub enum ResetFormat {
    Seconds,
    UnixTimestamp,
}

/// The instances that a retry avoids.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct HostSelection {
    pub omits_previous: bool,
    /// Instances that have all tags of any of these sets.
    pub omitted_tags: Vec<Tags>,
    /// Failed attempts before a retry moves to the next priority, if it does.
    pub attempts_per_priority: Option<u32>,
    /// Attempts to select an acceptable instance. 0 selects Envoy's default.
    pub max_attempts: u32,
}

impl HeaderMatch {
    /// Matches the requests that may be repeated even if a server has received them.
    pub fn safe_method() -> Self {
        Self::new(":method", ValueMatch::Regex(SAFE_METHODS.to_owned()))
    }
}

impl Retry {
    /// Retries undelivered requests on other instances, and finally on another priority.
    pub fn undelivered() -> Self {
        Self {
            conditions: UNDELIVERED.into(),
            status_codes: Vec::new(),
            response_headers: vec![HeaderMatch::new(UNDELIVERED_HEADER, ValueMatch::Present)],
            // Kuma's default.
            max_retries: 5,
            max_body_bytes: Some(MAX_BODY_BYTES),
            per_try_timeout: None,
            // The retries span about a second, longer than with Kuma's 25 and 250 ms. If one endpoint
            // is ejected and the only other is not listening yet, they must continue until Envoy
            // ejects that one too and enters panic mode (0.3 s observed under load).
            base_interval: Duration::from_millis(50),
            max_interval: Some(Duration::from_secs(1)),
            rate_limited: None,
            hosts: HostSelection {
                omits_previous: true,
                omitted_tags: Vec::new(),
                attempts_per_priority: Some(2),
                max_attempts: 5,
            },
        }
    }

    /// Envoy fills a new HTTP/2 connection before it knows the server's limit on streams, so each attempt of a burst can
    /// be refused again. Other failures are left to the caller, which can choose another instance.
    fn outlast_refused_streams(&mut self) {
        self.conditions = vec!["refused-stream"];
        self.max_retries = 20;
        self.max_interval = Some(Duration::from_millis(500));
    }

    pub(crate) fn add_condition(&mut self, condition: &'static str) {
        if !self.conditions.contains(&condition) {
            self.conditions.push(condition);
        }
    }
}

impl RetryRule {
    pub(super) fn outbound() -> Arc<[Self]> {
        static RULES: LazyLock<Arc<[RetryRule]>> =
            LazyLock::new(|| RetryRule::defaults(Retry::undelivered(), None).into());
        RULES.clone()
    }

    /// Retries on another connection, because an application may close an idle one just as the
    /// inbound reuses it.
    pub(super) fn inbound(protocol: Protocol) -> Vec<Self> {
        let retry = Retry {
            conditions: vec!["refused-stream", "reset-before-request"],
            response_headers: Vec::new(),
            max_retries: 2,
            max_body_bytes: None,
            base_interval: Duration::from_millis(5),
            max_interval: None,
            hosts: HostSelection::default(),
            ..Retry::undelivered()
        };
        let has_no_policy = HeaderMatch::new(RETRY_POLICY_HEADER, ValueMatch::Absent);
        let mut rules = Self::defaults(retry, Some(has_no_policy));

        if matches!(protocol, Protocol::Http2 | Protocol::Grpc) {
            for rule in rules.iter_mut().filter(|rule| rule.when.is_empty()) {
                rule.retry.outlast_refused_streams();
            }
        }
        rules
    }

    /// Removes the rule for safe methods from the default rules.
    pub(crate) fn undelivered_only(defaults: &[Self]) -> Vec<Self> {
        defaults.iter().filter(|rule| rule.when.is_empty()).cloned().collect()
    }

    /// Extends `retry` for safe methods, which are retried even if they may have been received.
    fn defaults(retry: Retry, condition: Option<HeaderMatch>) -> Vec<Self> {
        let mut safe = retry.clone();
        safe.add_condition("reset");
        vec![
            Self {
                when: [HeaderMatch::safe_method()].into_iter().chain(condition).collect(),
                retry: safe,
                is_from_policy: false,
            },
            Self { when: Vec::new(), retry, is_from_policy: false },
        ]
    }
}
