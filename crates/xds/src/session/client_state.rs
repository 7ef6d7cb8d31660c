//! The client's copy of a resource.

use std::sync::Arc;

use crate::config::Encoded;

/// The acknowledged resource, or only its version after a reconnect.
#[derive(Debug)]
pub(super) enum ClientState {
    Bytes(Arc<Encoded>),
    Version(Box<str>),
}

impl ClientState {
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
