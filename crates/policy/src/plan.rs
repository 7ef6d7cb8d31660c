//! What a proxy does with its traffic, in plain values: no Envoy, and serviceable without any policy.

use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use crate::access::Access;

/// Names a policy.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PolicyName {
    pub kind: &'static str,
    /// The name that its owner gave it.
    pub name: Arc<str>,
}

/// Who set a value.
pub type By = Arc<PolicyName>;

/// A value, and the policy that set it. Equal are those that say the same, whoever set them, so that proxies with
/// equal settings share what is made of them.
#[derive(Debug, Clone)]
pub struct Value<T> {
    is: T,
    by: Option<By>,
}

impl<T> Value<T> {
    /// A value that holds without a policy.
    pub fn default(is: T) -> Self {
        Self { is, by: None }
    }

    pub(crate) fn of(is: T, by: &By) -> Self {
        Self { is, by: Some(by.clone()) }
    }

    pub(crate) fn set(&mut self, is: Option<T>, by: &By) {
        if let Some(is) = is {
            *self = Self { is, by: Some(by.clone()) };
        }
    }

    /// What follows from it, set by the same policy.
    pub fn map<U>(self, to: impl FnOnce(T) -> U) -> Value<U> {
        Value { is: to(self.is), by: self.by }
    }

    /// The policy that set it; none: nobody did.
    pub fn by(&self) -> Option<&PolicyName> {
        self.by.as_deref()
    }
}

impl<T> Deref for Value<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.is
    }
}

impl<T: PartialEq> PartialEq for Value<T> {
    fn eq(&self, other: &Self) -> bool {
        self.is == other.is
    }
}

impl<T: Eq> Eq for Value<T> {}

impl<T: Hash> Hash for Value<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.is.hash(state);
    }
}

/// How long something may take or last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Limit {
    After(Duration),
    Never,
}

impl Limit {
    /// 0 stands for no limit in manifests.
    pub(crate) fn of(duration: Duration) -> Self {
        if duration.is_zero() { Self::Never } else { Self::After(duration) }
    }
}

/// What a proxy does with the traffic of one inbound, or to one destination.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TrafficPlan {
    pub timeouts: Timeouts,
    /// Of inbounds.
    pub access: Access,
}

/// Times, most of them of HTTP.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Timeouts {
    /// To make a connection.
    pub connect: Value<Duration>,
    /// Of a connection without traffic.
    pub idle: Value<Limit>,
    /// Of a connection in all; requests under way end in order.
    pub connection: Value<Limit>,
    /// Until all headers of a request are there.
    pub request_headers: Value<Limit>,
    /// Of a request, from its end to the end of its answer, retries included.
    pub request: Value<Limit>,
    /// Of a request or an answer without traffic.
    pub stream_idle: Value<Limit>,
    /// Of a request with its answer in all.
    pub stream: Value<Limit>,
}

/// Kuma's; inbounds have twice as much.
const CONNECT: Duration = Duration::from_secs(5);
const IDLE: Duration = Duration::from_secs(3600);

impl TrafficPlan {
    /// Without a policy no answer is cut, however long it takes, and no plain connection for its silence.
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

    /// Of traffic from other proxies to the application.
    pub fn inbound(is_http: bool) -> Self {
        Self::new(2 * CONNECT, 2 * IDLE, is_http)
    }

    /// Of traffic from the application.
    pub fn outbound(is_http: bool) -> Self {
        Self::new(CONNECT, IDLE, is_http)
    }
}
