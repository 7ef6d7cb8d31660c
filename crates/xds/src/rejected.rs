//! The external services that an egress rejects.
//!
//! All meshes share the egress. Its configuration leaves out what it has rejected, so that it can go on
//! confirming the changes of the others.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::config::Encoded;
use crate::{Nack, PlanState, Session, names};

const MAX_ERROR_CHARS: usize = 500;

/// The last rejection of the cluster or route table of each external service, by their common name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RejectedServices(BTreeMap<Arc<str>, Nack>);

impl RejectedServices {
    /// Takes in Envoy's responses to the configuration with this `state`. Returns whether the proxy must
    /// be configured again.
    pub(crate) fn update(&mut self, state: &PlanState, session: &Session) -> bool {
        // The others have changed or are gone.
        self.0.retain(|name, _| state.rejected.contains(name));

        let mut has_grown = false;
        for mut nack in session.nacks() {
            if names::is_at_egress(&nack.name) && !self.0.contains_key(&nack.name) {
                nack.error = nack.error.chars().take(MAX_ERROR_CHARS).collect();
                self.0.insert(nack.name.clone(), nack);
                has_grown = true;
            }
        }
        has_grown
    }

    /// Returns Envoy's error, if it has rejected one of the resources that `encode` returns for `name`.
    pub(crate) fn error(
        &self,
        name: &str,
        encode: impl FnOnce() -> Vec<Arc<Encoded>>,
    ) -> Option<&str> {
        let nack = self.0.get(name)?;
        let is_unchanged = encode().iter().any(|resource| resource.version() == nack.version);
        is_unchanged.then_some(&nack.error)
    }
}
