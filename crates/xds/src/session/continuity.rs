//! Adapts the desired listeners to what the client already runs, so that its connections stay open.

use std::sync::Arc;

use super::{Session, Target};
use crate::config::{Encoded, ResourceType, Resources};
use crate::envoy::chains;

impl Session {
    /// Replaces each desired listener with the successor of the one in `previous`, or else the client's.
    pub(super) fn continue_listeners(&self, listeners: &mut Resources, previous: &Resources) {
        let client = self.of(ResourceType::Listener);
        if !client.is_asked() {
            return;
        }
        for (name, listener) in listeners {
            let had = client.version(name);
            let previous = previous.get(name);
            if !listener.uses().vacant {
                if let Some(earlier) = previous.map(|one| one.version()).or(had) {
                    *listener = chains::succeed(listener, earlier);
                }
            // A service without endpoints may still have connections: keep the listener as it is.
            } else if let Some(previous) = previous.filter(|one| !one.uses().vacant) {
                *listener = previous.clone();
            } else if let Some(version) = had.filter(|version| chains::has_history(version)) {
                *listener = relabeled(listener, version);
            }
        }
    }

    /// Adds the routes and filters that kept listeners subscribe to.
    pub(super) fn add_standby(&mut self, target: &mut Target) {
        for (kind, (name, encoded)) in target.vacant.iter().flat_map(|one| &one.uses().standby) {
            let resources = target.config.of_mut(*kind);
            if self.of(*kind).wants(name) && !resources.contains_key(name) {
                resources.insert(name.clone(), encoded.clone());
                self.of_mut(*kind).differs([name.clone()]);
            }
        }
    }
}

/// Stands in for a listener from an earlier stream. It has the client's version, so it is not sent.
fn relabeled(listener: &Encoded, version: &str) -> Arc<Encoded> {
    let (any, uses) = (listener.any().clone(), listener.uses().clone());
    Encoded::versioned(any, version.to_owned(), uses, chains::Variants::default())
}
