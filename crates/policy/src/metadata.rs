//! The name and origin of a policy.

use std::fmt;
use std::sync::Arc;

use crate::Labels;

/// The identity of a policy.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PolicyName {
    pub kind: &'static str,
    /// The name at the policy's owner, which is the same in every zone.
    pub name: Arc<str>,
    pub origin: Origin,
    /// The name in this control plane's store. A synced copy's has a hash suffix.
    pub stored_name: Arc<str>,
}

impl fmt::Display for PolicyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.name)
    }
}

/// The control plane on which a policy was created.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Origin {
    Global,
    Zone(Arc<str>),
}

impl Origin {
    pub fn zone(&self) -> Option<&Arc<str>> {
        match self {
            Self::Global => None,
            Self::Zone(zone) => Some(zone),
        }
    }
}

/// The metadata of a stored policy.
#[derive(Debug, Clone)]
pub struct Metadata<'a> {
    /// See [`PolicyName`].
    pub name: &'a str,
    pub stored_name: &'a str,
    pub origin: Origin,
    pub labels: &'a Labels,
    /// The creation time in Unix milliseconds, which breaks ties between legacy policies.
    pub created: i64,
}
