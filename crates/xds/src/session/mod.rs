//! Sans-I/O state machine for one incremental (delta) ADS stream. It tracks subscriptions and ACKs,
//! and decides what to send next. See "Incremental xDS" in Envoy's `xds_protocol` documentation.
//!
//! - **Ordering.** A listener, route or filter is sent only after the client has its clusters and
//!   their endpoints. A cluster is removed only once unreferenced. Updates thus drop no requests.
//! - **NACKs.** A rejected response is bisected to find the invalid resource, which is not resent
//!   until it changes. The previous version and its clusters stay in effect.
//! - At most one response per type is in flight, except while Envoy withholds an ACK until health checks end.
//!
//! The caller handles transport, authentication and timers.

mod client_state;
mod continuity;
mod handshakes;
mod in_flight;
mod order;
mod partial;
mod rejection;
mod resumed_moves;
mod subscription;
mod table;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse, Resource,
};
use higuma_model::message;

use crate::config::{Config, Encoded, NamedResource, ResourceType, ResourceUpdate, Resources};
use crate::dependencies::PlanState;
use crate::envoy::chains;
use crate::names;
use crate::plan::InboundLayout;
use crate::world::Versions;
use handshakes::StaleHandshakes;
use in_flight::{AckStatus, InFlight};
use subscription::Subscription;

pub use rejection::Certainty;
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
    pub certainty: Certainty,
}

/// The protocol state of one client stream.
#[derive(Debug, Default)]
pub struct Session {
    /// The versions of the desired configuration, once there is one.
    target: Option<Versions>,
    /// The routes and filters that earlier versions of the desired listeners may subscribe to.
    standby: Vec<(ResourceType, NamedResource)>,
    subscriptions: [Subscription; ResourceType::ALL.len()],
    acked: Option<Versions>,
    last_nonce: u64,
    drained_outbounds: usize,
    removed_outbounds: usize,
    started_health_checks: bool,
    /// What each owner has changed since the last whole configuration.
    partial_changes: BTreeMap<Arc<str>, usize>,
    /// The meshes that have started health checks at an egress since then.
    checking_meshes: BTreeSet<Arc<str>>,
    /// The names of the clusters in [`resumed_moves`].
    resumed_moves: BTreeSet<Arc<str>>,
    /// By the name of their cluster.
    stale_handshakes: BTreeMap<Arc<str>, StaleHandshakes>,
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
        let within_limits = self.subscription_mut(kind).subscribe(kind, request);
        if is_first && kind == ResourceType::Listener {
            let desired = self.subscription(kind).table().desired();
            let mut listeners: Resources =
                desired.map(|(name, listener)| (name.clone(), listener.clone())).collect();
            self.continue_listeners(&mut listeners, false);
            self.subscription_mut(kind).replace(listeners);
        }
        if !request.resource_names_subscribe.is_empty()
            || !request.resource_names_unsubscribe.is_empty()
        {
            self.update_standby();
        }
        if !within_limits {
            return Err(RequestError::TooManyNames(kind.url()));
        }
        Ok(self.next_responses())
    }

    /// Sets the desired configuration and returns the responses to send.
    pub fn on_config(
        &mut self,
        mut config: Config,
        versions: Versions,
    ) -> Vec<DeltaDiscoveryResponse> {
        let standby = config.listeners.values().flat_map(|listener| &listener.refs().standby);
        self.standby = standby.cloned().collect();
        self.track_handshakes(&config.listeners);
        self.continue_listeners(&mut config.listeners, true);
        self.add_standby(&mut config);
        for kind in ResourceType::ALL {
            self.subscription_mut(kind).replace(std::mem::take(config.resources_mut(kind)));
        }
        self.partial_changes.clear();
        self.checking_meshes.clear();
        self.target = Some(versions);
        self.next_responses()
    }

    /// Replaces some resources, like [`on_config`](Self::on_config). Ignores resources
    /// that are not in the configuration or, before there is one, that the client does not have.
    pub fn on_update(
        &mut self,
        changed: impl IntoIterator<Item = ResourceUpdate>,
        versions: Versions,
    ) -> Vec<DeltaDiscoveryResponse> {
        let Some(target) = self.target else { return self.update_resumed(changed) };
        for (kind, (name, encoded)) in changed {
            let Some(previous) = self.subscription(kind).table().get(&name) else { continue };
            let encoded = match kind {
                ResourceType::Listener => chains::successor(&encoded, previous.version()),
                _ => encoded,
            };
            self.subscription_mut(kind).set(name, encoded);
        }
        self.target = Some(target.max(versions));
        self.next_responses()
    }

    /// Replaces resources that the client has from an earlier stream.
    fn update_resumed(
        &mut self,
        changed: impl IntoIterator<Item = ResourceUpdate>,
    ) -> Vec<DeltaDiscoveryResponse> {
        // A client without certificates would reject all calls if it got rules that require mTLS.
        if self.subscription(ResourceType::Secret).table().acked().next().is_none() {
            return Vec::new();
        }

        for (kind, (name, mut encoded)) in changed {
            let subscription = self.subscription_mut(kind);
            let Some(client_version) = subscription.version(&name) else { continue };
            if kind == ResourceType::Listener {
                let previous = subscription.table().get(&name).map(|listener| listener.version());
                encoded = chains::successor(&encoded, previous.unwrap_or(client_version));
            }
            subscription.set(name, encoded);
        }
        self.next_responses()
    }

    /// Returns the latest fully acknowledged versions. A version that changes nothing for the
    /// client counts once all earlier versions are acknowledged.
    pub fn acked_version(&self) -> Option<Versions> {
        self.acked
    }

    /// Returns how many outbound listeners the responses have replaced or removed since the last call.
    pub fn take_drained_outbounds(&mut self) -> usize {
        std::mem::take(&mut self.drained_outbounds)
    }

    /// Returns how many outbound listeners the responses have removed since the last call.
    pub fn take_removed_outbounds(&mut self) -> usize {
        std::mem::take(&mut self.removed_outbounds)
    }

    /// Returns how many outbound listeners the client has or is loading that are no longer desired. Removals come last,
    /// so these accumulate while newer configurations arrive faster than the client loads them.
    pub fn obsolete_outbounds(&self) -> usize {
        let listeners = self.subscription(ResourceType::Listener);
        let mut obsolete = BTreeSet::from_iter(listeners.stale());
        for (name, _) in listeners.in_flight() {
            if !listeners.table().is_desired(name) {
                obsolete.insert(name.clone());
            }
        }
        obsolete.iter().filter(|name| names::is_outbound_listener(name)).count()
    }

    /// Returns whether the responses since the last call have clusters that warm until their first health check.
    pub fn take_started_health_checks(&mut self) -> bool {
        std::mem::take(&mut self.started_health_checks)
    }

    /// Returns whether parts of a rejected response are still to be sent again, to find the invalid resources.
    pub fn is_bisecting(&self) -> bool {
        ResourceType::ALL.into_iter().any(|kind| self.subscription(kind).is_bisecting())
    }

    /// Returns whether the client is working through its configuration, and needs no newer one to finish.
    pub fn is_warming(&self) -> bool {
        order::is_warming(self)
    }

    /// Like [`is_warming`](Self::is_warming), but false if the client has been sent nothing that it has yet to load, or
    /// if it listens and only waits for health checks.
    pub fn is_loading(&self) -> bool {
        order::is_loading(self)
    }

    /// Estimates the bytes held for client-supplied names and versions that are not part of the
    /// configuration. Takes time linear in the number of names.
    pub fn unmatched_bytes(&self) -> usize {
        self.subscriptions.iter().map(Subscription::unmatched_bytes).sum()
    }

    /// Returns whether the client has acknowledged the entire desired configuration.
    pub fn is_current(&self) -> bool {
        self.target.is_some() && self.acked == self.target
    }

    /// Like [`is_current`](Self::is_current), but also false after a change within the same versions.
    pub(crate) fn is_synced(&self) -> bool {
        self.target.is_some() && order::is_synced(self)
    }

    /// Returns whether the client has responded to its listeners, and to their routes, filters and
    /// secrets. A new Envoy starts listening before it sends the last of these responses.
    pub fn are_listeners_warm(&self) -> bool {
        order::are_listeners_warm(self)
    }

    /// Returns whether a new Envoy accepts calls. A sidecar also needs its certificate, and the listener of at least
    /// one of the inbounds in `plan`.
    pub fn accepts_calls(&self, plan: &PlanState) -> bool {
        if !self.are_listeners_warm() {
            return false;
        }

        // A patch can replace a listener by one with another name.
        let listeners = self.subscription(ResourceType::Listener);
        let is_open = |name: Arc<str>| listeners.has(&name) || !listeners.table().is_desired(&name);
        let has_inbound = plan.inbounds.iter().map(InboundLayout::listener_name).any(is_open);

        let secrets = self.subscription(ResourceType::Secret);
        let has_certificates = secrets.table().subscribed().all(|name| secrets.has(name));
        plan.inbounds.is_empty() || (has_inbound && has_certificates)
    }

    /// Returns the rejected resources that have not changed since, ordered by type and name.
    pub fn nacks(&self) -> Vec<Nack> {
        let rejected = |kind: ResourceType| {
            self.subscription(kind).rejected().map(move |(name, version, rejection)| Nack {
                kind,
                name: name.clone(),
                version: version.to_owned(),
                error: rejection.reason.clone(),
                certainty: rejection.certainty,
            })
        };
        ResourceType::ALL.into_iter().flat_map(rejected).collect()
    }

    /// Returns whether a response of this type is in flight.
    pub(crate) fn awaits_ack(&self, kind: ResourceType) -> bool {
        self.subscription(kind).awaits_ack()
    }

    /// Returns whether the client has the desired version of a resource, and no response of its type is in flight.
    pub(crate) fn has_accepted(&self, kind: ResourceType, name: &Arc<str>) -> bool {
        let subscription = self.subscription(kind);
        subscription.can_send() && subscription.is_in_sync(name)
    }

    /// Returns whether the client has acknowledged this version of a cluster, and no other is on its way.
    pub(crate) fn has_only_cluster(&self, name: &Arc<str>, cluster: &Encoded) -> bool {
        let clusters = self.subscription(ResourceType::Cluster);
        clusters.has_version(name, cluster.version())
            && clusters.is_in_sync(name)
            && !clusters.is_in_flight(name)
    }

    pub(crate) fn desired_cluster(&self, name: &str) -> Option<&Arc<Encoded>> {
        self.subscription(ResourceType::Cluster).table().get(name)
    }

    pub(crate) fn desired_clusters(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<Encoded>)> {
        self.subscription(ResourceType::Cluster).table().desired()
    }

    /// Returns whether the client has or should have any version of a cluster.
    pub(crate) fn knows_cluster(&self, name: &str) -> bool {
        let clusters = self.subscription(ResourceType::Cluster);
        clusters.has(name) || clusters.is_in_flight(name) || clusters.table().is_desired(name)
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
        self.track_resumed_moves();

        let mut responses = Vec::new();
        for kind in ResourceType::ALL {
            responses.extend(self.next_response(kind));
            if kind == ResourceType::Cluster {
                responses.extend(std::iter::from_fn(|| self.overtaking_response()));
            }
        }
        if self.is_synced() {
            self.acked = self.target;
        }
        responses
    }

    fn is_listening(&self) -> bool {
        self.subscription(ResourceType::Listener).table().acked().next().is_some()
    }

    /// Returns the clusters whose first health check the client may be waiting for.
    fn warming_clusters(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<Encoded>)> {
        self.subscription(ResourceType::Cluster)
            .in_flight()
            .filter(|(_, cluster)| cluster.refs().has_health_check)
    }

    /// Returns further changes of clusters while the client waits for health checks. It applies them at once, but
    /// acknowledges them only afterwards, which is ignored.
    fn overtaking_response(&mut self) -> Option<DeltaDiscoveryResponse> {
        if self.warming_clusters().next().is_none() || !self.is_listening() {
            return None;
        }

        let upserts = order::overtaking_clusters(self);
        let mut removed =
            self.target.map(|_| order::stale(self, ResourceType::Cluster)).unwrap_or_default();
        self.resend_dependents(ResourceType::Cluster, &upserts);

        let clusters = self.subscription_mut(ResourceType::Cluster);
        for (name, cluster) in &upserts {
            clusters.mark_sent_early(name, cluster);
        }
        removed.retain(|name| clusters.mark_removed_early(name));
        if upserts.is_empty() && removed.is_empty() {
            return None;
        }
        Some(self.response(ResourceType::Cluster, &upserts, &removed))
    }

    fn next_response(&mut self, kind: ResourceType) -> Option<DeltaDiscoveryResponse> {
        if !self.subscription(kind).can_send() {
            return None;
        }
        let (upserts, removed) = match order::next_update(self, kind) {
            order::Update::Nothing => return None,
            order::Update::Upserts(upserts) => (upserts, Vec::new()),
            order::Update::Removed(names) => (Vec::new(), names),
        };
        if kind == ResourceType::Listener {
            let changed = upserts.iter().map(|(name, _)| name).chain(&removed);
            let drained = changed.filter(|name| {
                names::is_outbound_listener(name) && self.subscription(kind).has(name)
            });
            self.drained_outbounds += drained.count();
            self.removed_outbounds +=
                removed.iter().filter(|name| names::is_outbound_listener(name)).count();
        }

        let response = self.response(kind, &upserts, &removed);
        let nonce = response.nonce.clone();
        self.resend_dependents(kind, &upserts);
        self.subscription_mut(kind).mark_sent(InFlight { nonce, upserts, removed });
        Some(response)
    }

    fn response(
        &mut self,
        kind: ResourceType,
        upserts: &[NamedResource],
        removed: &[Arc<str>],
    ) -> DeltaDiscoveryResponse {
        self.started_health_checks |=
            upserts.iter().any(|(_, resource)| resource.refs().has_health_check);
        self.last_nonce += 1;
        let versions = self.target.unwrap_or_default();
        message!(DeltaDiscoveryResponse {
            system_version_info: format!("{}/{}", versions.owner, versions.local),
            resources: upserts.iter().map(|(name, encoded)| resource(name, encoded)).collect(),
            type_url: kind.url(),
            removed_resources: removed.iter().map(ToString::to_string).collect(),
            nonce: self.last_nonce.to_string(),
        })
    }
}

fn resource(name: &str, encoded: &Encoded) -> Resource {
    message!(Resource {
        name: name.to_owned(),
        version: encoded.version().to_owned(),
        resource: Some(encoded.any()),
    })
}
