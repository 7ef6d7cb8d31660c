//! Adapts the desired listeners to what the client already runs, so that its connections stay open.

use std::sync::Arc;

use super::{Session, Target};
use crate::config::{Encoded, ResourceType, Resources};
use crate::envoy::chains;

impl Session {
    /// Replaces each desired listener with the successor of the one in `previous`, or else the client's.
    pub(super) fn continue_listeners(&self, listeners: &mut Resources, previous: &Resources) {
        let client = self.subscription(ResourceType::Listener);
        if !client.is_subscribed() {
            return;
        }
        for (name, listener) in listeners {
            let client_version = client.version(name);
            let previous = previous.get(name);
            if !listener.refs().is_placeholder {
                if let Some(earlier) =
                    previous.map(|listener| listener.version()).or(client_version)
                {
                    *listener = chains::successor(listener, earlier);
                }
            // A service without endpoints may still have connections: keep the listener as it is.
            } else if let Some(previous) =
                previous.filter(|listener| !listener.refs().is_placeholder)
            {
                *listener = previous.clone();
            } else if let Some(version) =
                client_version.filter(|version| chains::has_history(version))
            {
                *listener = relabeled(listener, version);
            }
        }
    }

    /// Adds the routes and filters that retained listeners subscribe to.
    pub(super) fn add_standby(&mut self, target: &mut Target) {
        for (kind, (name, encoded)) in
            target.placeholders.iter().flat_map(|listener| &listener.refs().standby)
        {
            let resources = target.config.resources_mut(*kind);
            if self.subscription(*kind).wants(name) && !resources.contains_key(name) {
                resources.insert(name.clone(), encoded.clone());
                self.subscription_mut(*kind).mark_dirty([name.clone()]);
            }
        }
    }
}

/// Stands in for a listener from an earlier stream. It has the client's version, so it is not sent.
fn relabeled(listener: &Encoded, version: &str) -> Arc<Encoded> {
    let (any, uses) = (listener.any().clone(), listener.refs().clone());
    Encoded::with_version(any, version.to_owned(), uses)
}
