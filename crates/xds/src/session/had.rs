//! What a client has of a resource.

use std::sync::Arc;

use crate::config::Encoded;

/// The bytes, or from a reconnect only their version.
#[derive(Debug)]
pub(super) enum Had {
    Bytes(Arc<Encoded>),
    Version(Box<str>),
}

impl Had {
    pub(super) fn version(&self) -> &str {
        match self {
            Self::Bytes(encoded) => encoded.version(),
            Self::Version(version) => version,
        }
    }

    pub(super) fn encoded(&self) -> Option<&Arc<Encoded>> {
        match self {
            Self::Bytes(encoded) => Some(encoded),
            Self::Version(_) => None,
        }
    }
}
