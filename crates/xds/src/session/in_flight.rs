//! The response of one type that awaits an ACK or NACK.

use std::sync::Arc;

use crate::config::{Encoded, NamedResource};

/// A response that awaits an ACK or NACK. Both lists are sorted by name.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) nonce: String,
    pub(super) upserts: Vec<NamedResource>,
    pub(super) removed: Vec<Arc<str>>,
}

impl InFlight {
    pub(super) fn get(&self, name: &str) -> Option<&Arc<Encoded>> {
        let index = self.upserts.binary_search_by(|(sent, _)| (**sent).cmp(name)).ok()?;
        Some(&self.upserts[index].1)
    }

    pub(super) fn removes(&self, name: &str) -> bool {
        self.removed.binary_search_by(|removed| (**removed).cmp(name)).is_ok()
    }
}

/// The effect of a request on the in-flight response: `None` if its nonce is missing or stale.
pub(super) enum AckStatus {
    None,
    Accepted { removed: bool },
    Rejected,
}
