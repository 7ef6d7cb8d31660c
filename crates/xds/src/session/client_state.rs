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

    /// Returns whether the client has exactly this resource. A placeholder may have the client's
    /// version without its content.
    pub(super) fn matches(&self, encoded: &Encoded) -> bool {
        self.version() == encoded.version()
            && (self.encoded().is_some() || !encoded.refs().is_placeholder)
    }

    pub(super) fn encoded(&self) -> Option<&Arc<Encoded>> {
        match self {
            Self::Bytes(encoded) => Some(encoded),
            Self::Version(_) => None,
        }
    }
}
