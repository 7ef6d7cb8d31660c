//! Sans-I/O state machine for one incremental (delta) ADS stream. It tracks subscriptions and ACKs,
//! and decides what to send next. See "Incremental xDS" in Envoy's `xds_protocol` documentation.
//!
//! - **Ordering.** A listener, route or filter is sent only after the client has its clusters and
//!   their endpoints. A cluster is removed only once unreferenced. Updates thus drop no requests.
//! - **NACKs.** A rejected response is bisected to find the invalid resource, which is not resent
//!   until it changes. The previous version and its clusters stay in effect.
//! - At most one response per type is in flight.
//!
//! The caller handles transport, authentication and timers.

mod client_state;
mod continuity;
mod order;
mod subscription;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse, Resource,
};

use crate::config::{Config, Encoded, NamedResource, ResourceType, ResourceUpdate, Resources};
use crate::world::Versions;
use subscription::{AckStatus, InFlight, Subscription};

pub use subscription::MAX_NAMES;
use subscription::MAX_NAMES_BYTES;

/// Maximum size of the resources in one response, well below the common 4 MiB gRPC limit. A larger
/// resource is sent alone.
pub const MAX_RESPONSE_BYTES: usize = 1024 * 1024;

/// An invalid discovery request. The caller should close the stream.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error(
        "resources of type {0:?} are not served: expected clusters, endpoints, listeners, \
         routes, filters or secrets"
    )]
    UnknownType(String),
    #[error(
        "subscription to {0:?} exceeds {MAX_NAMES} resource names or {MAX_NAMES_BYTES} \
         bytes of names"
    )]
    TooManyNames(String),
}

/// A resource that the client rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Nack {
    pub kind: ResourceType,
    pub name: Arc<str>,
    /// The rejected version. The previous version stays in effect.
    pub version: String,
    /// The error message from the client.
    pub error: String,
}

/// The protocol state of one client stream.
#[derive(Debug, Default)]
pub struct Session {
    target: Option<Target>,
    subscriptions: [Subscription; ResourceType::ALL.len()],
    acked: Option<Versions>,
    last_nonce: u64,
}

/// The desired configuration.
#[derive(Debug)]
struct Target {
    config: Config,
    versions: Versions,
    /// The desired listeners whose service has no endpoints.
    placeholders: Vec<Arc<Encoded>>,
}

impl Session {
    pub fn new() -> Self {
        Self::default()
    }

    /// Handles a request and returns the responses to send.
    pub fn on_request(
        &mut self,
        request: &DeltaDiscoveryRequest,
    ) -> Result<Vec<DeltaDiscoveryResponse>, RequestError> {
        let Some(kind) = ResourceType::from_url(&request.type_url) else {
            return Err(RequestError::UnknownType(request.type_url.chars().take(128).collect()));
        };
        let ack = self.subscription_mut(kind).handle_ack(request);
        self.on_ack(kind, &ack);
        let is_first = !self.subscription(kind).is_subscribed();
        let mut target = self.target.take();
        let empty = Resources::new();
        let resources = target.as_ref().map_or(&empty, |target| target.config.resources(kind));
        let within_limits = self.subscription_mut(kind).subscribe(kind, request, resources);
        if let Some(target) = &mut target {
            if is_first && kind == ResourceType::Listener {
                self.continue_listeners(&mut target.config.listeners, &empty);
            }
            if !request.resource_names_subscribe.is_empty() {
                self.add_standby(target);
            }
        }
        self.target = target;
        if !within_limits {
            return Err(RequestError::TooManyNames(kind.url()));
        }
        Ok(self.next_responses())
    }

    /// Sets the desired configuration and returns the responses to send.
    pub fn on_config(&mut self, config: Config, versions: Versions) -> Vec<DeltaDiscoveryResponse> {
        let before = self.target.take().map(|target| target.config).unwrap_or_default();
        let placeholders = config
            .listeners
            .values()
            .filter(|listener| listener.refs().is_placeholder)
            .cloned()
            .collect();
        let mut target = Target { config, versions, placeholders };
        self.continue_listeners(&mut target.config.listeners, &before.listeners);
        self.add_standby(&mut target);
        for kind in ResourceType::ALL {
            let (old, new) = (before.resources(kind), target.config.resources(kind));
            let subscription = self.subscription_mut(kind);
            subscription.prune_rejected(new);
            subscription.mark_dirty(changed_names(old, new));
        }
        self.target = Some(target);
        self.next_responses()
    }

    /// Replaces endpoints, routes or filters, like [`on_config`](Self::on_config). Ignores resources
    /// that are not in the configuration.
    pub fn on_update(
        &mut self,
        changed: impl IntoIterator<Item = ResourceUpdate>,
        versions: Versions,
    ) -> Vec<DeltaDiscoveryResponse> {
        let Some(mut target) = self.target.take() else { return Vec::new() };
        for (kind, (name, encoded)) in changed {
            if let Some(before) = target.config.resources_mut(kind).get_mut(&name)
                && *before != encoded
            {
                *before = encoded;
                self.subscription_mut(kind).mark_dirty([name]);
            }
        }
        target.versions = target.versions.max(versions);
        self.target = Some(target);
        self.next_responses()
    }

    /// Returns the latest fully acknowledged versions. A version that changes nothing for the
    /// client counts once all earlier versions are acknowledged.
    pub fn acked_version(&self) -> Option<Versions> {
        self.acked
    }

    /// Estimates the bytes held for client-supplied names and versions that are not part of the
    /// configuration. Takes time linear in the number of names.
    pub fn unmatched_bytes(&self) -> usize {
        let empty = Resources::new();
        let target =
            |kind| self.target.as_ref().map_or(&empty, |target| target.config.resources(kind));
        ResourceType::ALL
            .into_iter()
            .map(|kind| self.subscription(kind).unmatched_bytes(target(kind)))
            .sum()
    }

    /// Returns whether the client has acknowledged the entire desired configuration.
    pub fn is_current(&self) -> bool {
        self.target.as_ref().is_some_and(|target| self.acked == Some(target.versions))
    }

    /// Returns the rejected resources that have not changed since, ordered by type and name.
    pub fn nacks(&self) -> Vec<Nack> {
        let Some(Target { config, .. }) = &self.target else { return Vec::new() };
        let rejected = |kind: ResourceType| {
            self.subscription(kind).rejected(config.resources(kind)).map(
                move |(name, version, error)| Nack {
                    kind,
                    name: name.clone(),
                    version: version.to_owned(),
                    error: error.to_owned(),
                },
            )
        };
        ResourceType::ALL.into_iter().flat_map(rejected).collect()
    }

    fn subscription(&self, kind: ResourceType) -> &Subscription {
        &self.subscriptions[kind as usize]
    }

    fn subscription_mut(&mut self, kind: ResourceType) -> &mut Subscription {
        &mut self.subscriptions[kind as usize]
    }

    /// Applies the side effects of an ACK.
    fn on_ack(&mut self, kind: ResourceType, ack: &AckStatus) {
        // Removing a listener frees its address, so rejected listeners may now succeed.
        if kind == ResourceType::Listener && matches!(ack, AckStatus::Accepted { removed: true }) {
            self.subscription_mut(ResourceType::Listener).retry_rejected();
        }
    }

    /// Resends the endpoints of updated clusters and the routes of updated listeners. Envoy needs
    /// them to finish warming but does not request them, and acknowledges no clusters until then.
    fn resend_dependents(&mut self, kind: ResourceType, upserts: &[NamedResource]) {
        let updated = upserts.iter().filter(|(name, _)| self.subscription(kind).has(name));
        match kind {
            ResourceType::Cluster => {
                let names = updated.map(|(name, _)| name.clone()).collect();
                self.subscription_mut(ResourceType::Endpoints).mark_for_resend(names);
            }
            ResourceType::Listener => {
                let routes =
                    updated.flat_map(|(_, listener)| listener.refs().routes.clone()).collect();
                self.subscription_mut(ResourceType::Route).mark_for_resend(routes);
            }
            _ => {}
        }
    }

    /// Returns at most one response per type, in send order.
    fn next_responses(&mut self) -> Vec<DeltaDiscoveryResponse> {
        let Some(target) = self.target.take() else { return Vec::new() };
        let mut responses = Vec::new();
        for kind in ResourceType::ALL {
            responses.extend(self.next_response(kind, &target));
        }
        if order::is_synced(self, &target.config) {
            self.acked = Some(target.versions);
        }
        self.target = Some(target);
        responses
    }

    fn next_response(
        &mut self,
        kind: ResourceType,
        target: &Target,
    ) -> Option<DeltaDiscoveryResponse> {
        let Target { config, versions, .. } = target;
        if !self.subscription(kind).can_send() {
            return None;
        }
        let (upserts, removed) = match order::next_update(self, config, kind) {
            order::Update::Nothing => return None,
            order::Update::Upserts(upserts) => (upserts, Vec::new()),
            order::Update::Removed(names) => (Vec::new(), names),
        };
        self.last_nonce += 1;
        let nonce = self.last_nonce.to_string();
        let response = DeltaDiscoveryResponse {
            system_version_info: format!("{}/{}", versions.owner, versions.local),
            resources: upserts.iter().map(|(name, encoded)| resource(name, encoded)).collect(),
            type_url: kind.url(),
            removed_resources: removed.iter().map(ToString::to_string).collect(),
            nonce: nonce.clone(),
            ..Default::default()
        };
        self.resend_dependents(kind, &upserts);
        self.subscription_mut(kind).mark_sent(InFlight { nonce, upserts, removed });
        Some(response)
    }
}

/// Returns the names that were added, changed or removed between `old` and `new`.
fn changed_names(old: &Resources, new: &Resources) -> Vec<Arc<str>> {
    let is_unchanged = |(name, encoded): &(&Arc<str>, &Arc<Encoded>)| {
        old.get(*name).is_some_and(|old| Arc::ptr_eq(old, encoded) || old == *encoded)
    };
    let changed = new.iter().filter(|entry| !is_unchanged(entry)).map(|(name, _)| name);
    let removed = old.keys().filter(|name| !new.contains_key(*name));
    changed.chain(removed).cloned().collect()
}

fn resource(name: &str, encoded: &Encoded) -> Resource {
    Resource {
        name: name.to_owned(),
        version: encoded.version().to_owned(),
        resource: Some(encoded.any().clone()),
        ..Default::default()
    }
}
