//! Adapts the desired listeners to what the client already runs, so that its connections stay open.

use std::sync::Arc;

use super::Session;
use crate::config::{Config, Encoded, ResourceType, Resources};
use crate::envoy::chains;
use crate::names;

impl Session {
    /// Replaces each listener with the successor of the previously desired one, or else the client's.
    pub(super) fn continue_listeners(&self, listeners: &mut Resources, has_previous: bool) {
        let client = self.subscription(ResourceType::Listener);
        if !client.is_subscribed() {
            return;
        }
        for (name, listener) in listeners {
            let client_version = client.version(name);
            let previous = client.table().get(name).filter(|_| has_previous);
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
    pub(super) fn add_standby(&self, config: &mut Config) {
        for (kind, (name, encoded)) in &self.standby {
            if self.subscription(*kind).wants(name) {
                config.resources_mut(*kind).entry(name.clone()).or_insert_with(|| encoded.clone());
            }
        }
    }

    /// Makes the standby resources follow the client's subscriptions since the last configuration.
    pub(super) fn update_standby(&mut self) {
        for (kind, (name, encoded)) in &self.standby {
            let subscription = &mut self.subscriptions[*kind as usize];
            if subscription.wants(name) && !subscription.table().is_desired(name) {
                subscription.set(name.clone(), encoded.clone());
            }
            // The client would never acknowledge it. In a sidecar, a new listener may be about to use it.
            if !subscription.wants(name) && names::is_at_egress(name) {
                subscription.unset(name);
            }
        }
    }
}

/// Stands in for a listener from an earlier stream. It has the client's version, so it is not sent.
fn relabeled(listener: &Encoded, version: &str) -> Arc<Encoded> {
    let (any, uses) = (listener.any(), listener.refs().clone());
    Encoded::with_version(any, version.to_owned(), uses)
}
