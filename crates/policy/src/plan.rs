//! The effective traffic settings of a proxy, independent of Envoy. Every setting has a default.

use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use crate::access::Access;

/// The kind and name of a policy.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PolicyName {
    pub kind: &'static str,
    /// The policy's name at its owner.
    pub name: Arc<str>,
}

/// A shared reference to the policy that set a value.
pub type PolicyRef = Arc<PolicyName>;

/// A value and the policy that set it. Equality ignores the policy, so that proxies with equal
/// settings can share generated configuration.
#[derive(Debug, Clone)]
pub struct Value<T> {
    value: T,
    policy: Option<PolicyRef>,
}

impl<T> Value<T> {
    /// Creates a default value, which no policy set.
    pub fn default(value: T) -> Self {
        Self { value, policy: None }
    }

    pub(crate) fn from_policy(value: T, policy: &PolicyRef) -> Self {
        Self { value, policy: Some(policy.clone()) }
    }

    pub(crate) fn set(&mut self, value: Option<T>, policy: &PolicyRef) {
        if let Some(value) = value {
            *self = Self { value, policy: Some(policy.clone()) };
        }
    }

    /// Transforms the value and keeps its policy.
    pub fn map<U>(self, f: impl FnOnce(T) -> U) -> Value<U> {
        Value { value: f(self.value), policy: self.policy }
    }

    /// Returns the policy that set the value, or `None` for a default.
    pub fn policy(&self) -> Option<&PolicyName> {
        self.policy.as_deref()
    }
}

impl<T> Deref for Value<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: PartialEq> PartialEq for Value<T> {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl<T: Eq> Eq for Value<T> {}

impl<T: Hash> Hash for Value<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.value.hash(state);
    }
}

/// An optional time limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Limit {
    After(Duration),
    Never,
}

impl Limit {
    /// Converts a duration from a manifest, where zero means no limit.
    pub(crate) fn from_duration(duration: Duration) -> Self {
        if duration.is_zero() { Self::Never } else { Self::After(duration) }
    }
}

/// The settings for one inbound or one destination.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TrafficPlan {
    pub timeouts: Timeouts,
    /// Used only for inbounds.
    pub access: Access,
}

/// Connection and HTTP timeouts.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Timeouts {
    /// Timeout for establishing a connection.
    pub connect: Value<Duration>,
    /// Idle timeout of a connection.
    pub idle: Value<Limit>,
    /// Maximum duration of a connection. In-flight requests are drained.
    pub connection: Value<Limit>,
    /// Timeout for receiving all request headers.
    pub request_headers: Value<Limit>,
    /// Timeout from the end of the request to the end of the response, including retries.
    pub request: Value<Limit>,
    /// Idle timeout of a stream.
    pub stream_idle: Value<Limit>,
    /// Maximum duration of a stream.
    pub stream: Value<Limit>,
}

/// Kuma's defaults for outbounds. Inbounds use twice these values.
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

impl TrafficPlan {
    /// Creates a plan with no request timeouts and, for TCP, no idle timeout.
    fn new(connect: Duration, idle: Duration, is_http: bool) -> Self {
        let never = || Value::default(Limit::Never);
        let idle = if is_http { Limit::After(idle) } else { Limit::Never };
        Self {
            access: Access::default(),
            timeouts: Timeouts {
                connect: Value::default(connect),
                idle: Value::default(idle),
                connection: never(),
                request_headers: never(),
                request: never(),
                stream_idle: never(),
                stream: never(),
            },
        }
    }

    /// Returns the default plan for an inbound.
    pub fn inbound(is_http: bool) -> Self {
        Self::new(2 * DEFAULT_CONNECT_TIMEOUT, 2 * DEFAULT_IDLE_TIMEOUT, is_http)
    }

    /// Returns the default plan for an outbound.
    pub fn outbound(is_http: bool) -> Self {
        Self::new(DEFAULT_CONNECT_TIMEOUT, DEFAULT_IDLE_TIMEOUT, is_http)
    }
}
