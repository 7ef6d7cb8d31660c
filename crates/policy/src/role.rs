//! Namespaces and policy roles, which limit the proxies that a policy reaches.

use std::time::Duration;

use serde_json::Value;

use crate::Labels;
use crate::capability::Requirement;
use crate::duration::parse_go;
use crate::kind::items;
use crate::plan::HealthCheck;
use crate::schema::{log_format, regex};
use crate::violation::Violation;

/// Each can expand to 60 KiB of headers, in every request of a client.
const MAX_PRODUCER_OPERATORS: usize = 32;

/// The durations in a `to` item that make a client work or wait, even if it never calls the service.
const TIMERS: [(&str, TimerLimit); 5] = [
    ("default.interval", MIN_INTERVAL),
    ("default.noTrafficInterval", MIN_INTERVAL),
    ("default.outlierDetection.interval", MIN_INTERVAL),
    ("default.timeout", TimerLimit::AtMost(HealthCheck::MAX_SHARED_TIMEOUT)),
    ("default.initialJitter", TimerLimit::AtMost(HealthCheck::MAX_SHARED_INITIAL_JITTER)),
];
const MIN_INTERVAL: TimerLimit = TimerLimit::AtLeast(Duration::from_secs(1));

/// The counts in a `to` item that multiply a client's connections and work for each call.
const COUNTS: [&str; 5] = [
    "default.http.numRetries",
    "default.http.hostSelectionMaxAttempts",
    "default.grpc.numRetries",
    "default.tcp.maxConnectAttempt",
    "default.loadBalancer.leastRequest.choiceCount",
];
const MAX_PRODUCER_COUNT: u64 = 20;

/// The matchers in a `to` item for headers that the producer can make long. A regular expression could take seconds.
const HEADER_MATCHERS: [&str; 2] =
    ["default.http.retriableRequestHeaders", "default.http.retriableResponseHeaders"];

enum TimerLimit {
    AtLeast(Duration),
    AtMost(Duration),
}

/// The label, or inbound tag, that holds a resource's Kubernetes namespace.
pub const NAMESPACE_LABEL: &str = "k8s.kuma.io/namespace";
/// The label that holds a policy's [`PolicyRole`].
pub const ROLE_LABEL: &str = "kuma.io/policy-role";
/// The label that holds a resource's user-assigned name.
pub(crate) const DISPLAY_NAME_LABEL: &str = "kuma.io/display-name";

/// Namespaces whose policies are not limited to the namespace.
pub const SYSTEM_NAMESPACES: [&str; 2] = ["higuma-system", "kuma-system"];

/// The relation of a policy's author to the traffic, in ascending order of precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PolicyRole {
    /// Reaches the whole mesh or, if a zone owns the policy, the whole zone.
    System,
    /// Reaches all clients, in all zones, of the services in the policy's namespace.
    Producer,
    /// Reaches the outbounds of the proxies in the policy's namespace.
    Consumer,
    /// Reaches the proxies in the policy's namespace.
    WorkloadOwner,
}

/// The reason that a policy has no valid role.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RoleError {
    #[error("must be system, producer, consumer or workload-owner")]
    UnknownRole,
    #[error("role {0} requires the label {NAMESPACE_LABEL}")]
    NoNamespace(&'static str),
    #[error("a policy in an application's namespace cannot have both 'to' and 'from': split it")]
    BothDirections,
    #[error(
        "a policy in an application's namespace cannot name both services of that namespace and \
         other destinations: split it"
    )]
    MixedDestinations,
    #[error(
        "a producer policy may only have 'to' items that name services or routes of its namespace"
    )]
    NotProducer,
}

impl PolicyRole {
    const ALL: [Self; 4] = [Self::System, Self::Producer, Self::Consumer, Self::WorkloadOwner];

    /// Returns the value of [`ROLE_LABEL`].
    pub fn as_str(self) -> &'static str {
        match self {
            Self::System => "system",
            Self::Producer => "producer",
            Self::Consumer => "consumer",
            Self::WorkloadOwner => "workload-owner",
        }
    }

    /// Returns the role of a targetRef policy: that of its label, or else the one that its namespace
    /// and `spec` imply.
    ///
    /// # Errors
    /// Fails if the label is invalid, or if the spec fits no single role.
    pub fn from_policy(labels: &Labels, spec: &Value) -> Result<Self, RoleError> {
        let namespace = labels.get(NAMESPACE_LABEL).filter(|namespace| !namespace.is_empty());
        let labeled = labels.get(ROLE_LABEL).map(|label| {
            Self::ALL.into_iter().find(|role| role.as_str() == label).ok_or(RoleError::UnknownRole)
        });
        match (labeled.transpose()?, namespace) {
            (Some(Self::System), _) | (None, None) => Ok(Self::System),
            (Some(role), None) => Err(RoleError::NoNamespace(role.as_str())),
            (Some(Self::Producer), Some(namespace)) => match Self::implied(namespace, spec) {
                Ok(Self::Producer) => Ok(Self::Producer),
                _ => Err(RoleError::NotProducer),
            },
            (Some(role), Some(_)) => Ok(role),
            (None, Some(namespace)) if SYSTEM_NAMESPACES.contains(&&**namespace) => {
                Ok(Self::System)
            }
            (None, Some(namespace)) => Self::implied(namespace, spec),
        }
    }

    /// Checks that a policy with this role stays within its reach. `requirements` are those of its
    /// canonical `spec`.
    ///
    /// # Errors
    /// Returns the first offending field, relative to the spec.
    pub fn check_scope(self, spec: &Value, requirements: &[Requirement]) -> Result<(), Violation> {
        if self != Self::System && spec["targetRef"]["kind"] == "MeshExternalService" {
            let reason = "a MeshExternalService belongs to no namespace, so only a policy in the \
                system namespace can select it";
            return Err(Violation::new("targetRef.kind", reason));
        }

        if self != Self::Producer {
            return Ok(());
        }

        if count_copying_operators(spec) > MAX_PRODUCER_OPERATORS {
            let reason = format!(
                "a producer policy can have at most {MAX_PRODUCER_OPERATORS} operators that copy \
                 data, such as %RESP(…)%, because they expand in the proxies of its clients"
            );
            return Err(Violation::new("to", reason));
        }

        check_client_work(spec)?;

        let Some(required) = requirements.first() else { return Ok(()) };
        let reason = format!(
            "{}, which a producer policy may not do, because it runs in the proxies of its \
             clients. Use a policy in the clients' namespace or in the system namespace",
            required.capability.effect()
        );
        Err(Violation::new(&required.field, reason))
    }

    fn implied(namespace: &str, spec: &Value) -> Result<Self, RoleError> {
        let items = |field: &str| spec[field].as_array().map_or(&[][..], Vec::as_slice);
        let to = items("to");
        if to.is_empty() {
            return Ok(Self::WorkloadOwner);
        }
        if !items("from").is_empty() || !items("rules").is_empty() {
            return Err(RoleError::BothDirections);
        }
        match to.iter().filter(|item| names_own(&item["targetRef"], namespace)).count() {
            0 => Ok(Self::Consumer),
            own if own == to.len() => Ok(Self::Producer),
            _ => Err(RoleError::MixedDestinations),
        }
    }
}

/// Checks the [`TIMERS`], [`COUNTS`] and [`HEADER_MATCHERS`] of a producer policy.
fn check_client_work(spec: &Value) -> Result<(), Violation> {
    for (index, item) in items(&spec["to"]).iter().enumerate() {
        let value = |field: &str| field.split('.').fold(item, |value, name| &value[name]);
        let must_be = |field: &str, bound: String| {
            let reason = format!(
                "must be {bound} in a producer policy, because it runs in the proxies of its clients"
            );
            Violation::new(format!("to[{index}].{field}"), reason)
        };

        for (timer, limit) in TIMERS {
            let Some(duration) = value(timer).as_str().and_then(parse_go) else { continue };
            let bound = match limit {
                TimerLimit::AtLeast(min) if duration < min => format!("at least {min:?}"),
                TimerLimit::AtMost(max) if duration > max => format!("at most {max:?}"),
                _ => continue,
            };
            return Err(must_be(timer, bound));
        }

        for field in HEADER_MATCHERS {
            if !regex::patterns(value(field)).is_empty() {
                return Err(must_be(field, "free of regular expressions".to_owned()));
            }
        }

        for field in COUNTS {
            if value(field).as_u64().is_some_and(|count| count > MAX_PRODUCER_COUNT) {
                return Err(must_be(field, format!("at most {MAX_PRODUCER_COUNT}")));
            }
        }
    }
    Ok(())
}

/// Returns whether a `to` reference names a service or route of `namespace`.
fn names_own(target: &Value, namespace: &str) -> bool {
    let Some(name) = target["name"].as_str() else { return false };
    let from_tag = split_service_tag(name).map(|(_, namespace)| namespace);
    let named = target["namespace"].as_str().filter(|text| !text.is_empty()).or(from_tag);
    matches!(target["kind"].as_str(), Some("MeshService" | "MeshHTTPRoute"))
        && named.is_none_or(|named| named == namespace)
}

/// Splits the `kuma.io/service` tag of a Kubernetes Service, `NAME_NAMESPACE_svc_PORT`, into its
/// name and namespace.
pub(crate) fn split_service_tag(tag: &str) -> Option<(&str, &str)> {
    let mut parts = tag.split('_');
    let (name, namespace) = (parts.next()?, parts.next()?);
    (parts.next()? == "svc" && parts.nth(1).is_none()).then_some((name, namespace))
}

fn count_copying_operators(value: &Value) -> usize {
    match value {
        Value::String(text) => log_format::copying_operators(text),
        Value::Array(items) => items.iter().map(count_copying_operators).sum(),
        Value::Object(fields) => fields.values().map(count_copying_operators).sum(),
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    }
}
