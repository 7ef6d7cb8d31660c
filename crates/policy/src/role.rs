//! Namespaces and policy roles, which limit the proxies that a policy reaches.

use serde_json::Value;

use crate::Labels;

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
