//! The incremental (delta) variant of the aggregated discovery service, without IO: what one stream
//! has asked for, what it has acknowledged, and what to send it next (Envoy, `xds_protocol`, "Incremental xDS").
//!
//! - **Order.** A listener, route or filter is sent only once the client has every cluster that it names, endpoints included;
//!   a cluster is removed only once nothing that the client has names it. So a change drops no request.
//! - **Refusals.** Of a response that is refused, the guilty resource is found by halving, and not sent again until
//!   its bytes change. What the client had stays in force, with the clusters that it names.
//! - One response of each type is in flight at most.
//!
//! Not here: the stream, authentication, and time.

mod continuity;
mod had;
mod order;
mod subscription;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse, Resource,
};

use crate::config::{Config, Encoded, Named, ResourceType, Resources};
use crate::world::Versions;
use subscription::{Answer, Flight, Subscription};

pub use subscription::MAX_NAMES;
use subscription::MAX_NAMES_BYTES;

/// Bytes of resources in one response: well below the 4 MiB that gRPC clients commonly take. A single larger
/// resource goes alone.
pub const MAX_RESPONSE_BYTES: usize = 1024 * 1024;

/// Why a request cannot be served; the stream should end with it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error(
        "resources of type {0:?} are not served; a proxy of this mesh asks for clusters, endpoints, listeners, routes, filters and secrets"
    )]
    UnknownType(String),
    #[error(
        "over {MAX_NAMES} resources of type {0:?} asked for by name, or over {MAX_NAMES_BYTES} bytes of names"
    )]
    TooManyNames(String),
}

/// A resource that the client refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Nack {
    pub kind: ResourceType,
    pub name: Arc<str>,
    /// The version that was refused; what the client had before is in force.
    pub version: String,
    /// The client's words.
    pub error: String,
}

/// One client's stream.
#[derive(Debug, Default)]
pub struct Session {
    target: Option<Target>,
    types: [Subscription; ResourceType::ALL.len()],
    acked: Option<Versions>,
    nonces: u64,
}

/// What the client is to run.
#[derive(Debug)]
struct Target {
    config: Config,
    versions: Versions,
    /// The desired listeners whose service has no endpoints.
    vacant: Vec<Arc<Encoded>>,
}

impl Session {
    pub fn new() -> Self {
        Self::default()
    }

    /// Takes in a request, and gives what is to be sent next.
    pub fn on_request(
        &mut self,
        request: &DeltaDiscoveryRequest,
    ) -> Result<Vec<DeltaDiscoveryResponse>, RequestError> {
        let Some(kind) = ResourceType::from_url(&request.type_url) else {
            return Err(RequestError::UnknownType(request.type_url.chars().take(128).collect()));
        };
        let answer = self.of_mut(kind).answered(request);
        self.learn(kind, &answer);
        let is_first = !self.of(kind).is_asked();
        let mut target = self.target.take();
        let nothing = Resources::new();
        let resources = target.as_ref().map_or(&nothing, |target| target.config.of(kind));
        let taken = self.of_mut(kind).subscribe(kind, request, resources);
        if let Some(target) = &mut target {
            if is_first && kind == ResourceType::Listener {
                self.continue_listeners(&mut target.config.listeners, &nothing);
            }
            if !request.resource_names_subscribe.is_empty() {
                self.add_standby(target);
            }
        }
        self.target = target;
        if !taken {
            return Err(RequestError::TooManyNames(kind.url()));
        }
        Ok(self.next())
    }

    /// Sets what the client is to run, and gives what is to be sent next.
    pub fn on_config(&mut self, config: Config, versions: Versions) -> Vec<DeltaDiscoveryResponse> {
        let before = self.target.take().map(|target| target.config).unwrap_or_default();
        let vacant = config.listeners.values().filter(|one| one.uses().vacant).cloned().collect();
        let mut target = Target { config, versions, vacant };
        self.continue_listeners(&mut target.config.listeners, &before.listeners);
        self.add_standby(&mut target);
        for kind in ResourceType::ALL {
            let (old, new) = (before.of(kind), target.config.of(kind));
            let subscription = self.of_mut(kind);
            subscription.forgive(new);
            subscription.differs(differences(old, new));
        }
        self.target = Some(target);
        self.next()
    }

    /// As [`on_config`](Self::on_config), where nothing but these endpoints changed. Those that the client has no
    /// cluster for are left out.
    pub fn on_endpoints(
        &mut self,
        changed: impl IntoIterator<Item = (Arc<str>, Arc<Encoded>)>,
        versions: Versions,
    ) -> Vec<DeltaDiscoveryResponse> {
        let Some(mut target) = self.target.take() else { return Vec::new() };
        for (name, encoded) in changed {
            if let Some(before) = target.config.endpoints.get_mut(&name)
                && *before != encoded
            {
                *before = encoded;
                self.of_mut(ResourceType::Endpoints).differs([name]);
            }
        }
        target.versions = target.versions.max(versions);
        self.target = Some(target);
        self.next()
    }

    /// The last versions that the client runs in full. Versions that changed nothing for it
    /// count as soon as all before them do.
    pub fn acked_version(&self) -> Option<Versions> {
        self.acked
    }

    /// Approximate bytes held for names and versions that the client sent and that are not part of
    /// its configuration. Takes time linear in the number of names.
    pub fn unmatched_bytes(&self) -> usize {
        let nothing = Resources::new();
        let target = |kind| self.target.as_ref().map_or(&nothing, |target| target.config.of(kind));
        ResourceType::ALL.into_iter().map(|kind| self.of(kind).unmatched_bytes(target(kind))).sum()
    }

    /// Whether the client runs in full what it was last given.
    pub fn is_current(&self) -> bool {
        self.target.as_ref().is_some_and(|target| self.acked == Some(target.versions))
    }

    /// What the client refused and has not been given anew, by type and name.
    pub fn nacks(&self) -> Vec<Nack> {
        let Some(Target { config, .. }) = &self.target else { return Vec::new() };
        let refused = |kind: ResourceType| {
            self.of(kind).refused(config.of(kind)).map(move |(name, version, error)| Nack {
                kind,
                name: name.clone(),
                version: version.to_owned(),
                error: error.to_owned(),
            })
        };
        ResourceType::ALL.into_iter().flat_map(refused).collect()
    }

    fn of(&self, kind: ResourceType) -> &Subscription {
        &self.types[kind as usize]
    }

    fn of_mut(&mut self, kind: ResourceType) -> &mut Subscription {
        &mut self.types[kind as usize]
    }

    /// What an answer to one type means for others.
    fn learn(&mut self, kind: ResourceType, answer: &Answer) {
        // An address that a removed listener had is free: what was refused for it may fit now.
        if kind == ResourceType::Listener && matches!(answer, Answer::Accepted { removed: true }) {
            self.of_mut(ResourceType::Listener).retry_refused();
        }
    }

    /// What a client needs again with what is sent. Envoy warms a changed cluster with endpoints that come after it,
    /// a changed listener with its routes, and asks for neither. Until then it acknowledges no clusters.
    fn send_with(&mut self, kind: ResourceType, upserts: &[Named]) {
        let held = upserts.iter().filter(|(name, _)| self.of(kind).has(name));
        match kind {
            ResourceType::Cluster => {
                let names = held.map(|(name, _)| name.clone()).collect();
                self.of_mut(ResourceType::Endpoints).send_again(names);
            }
            ResourceType::Listener => {
                let routes =
                    held.flat_map(|(_, listener)| listener.uses().routes.clone()).collect();
                self.of_mut(ResourceType::Route).send_again(routes);
            }
            _ => {}
        }
    }

    /// At most one response of each type, in the order in which they go out.
    fn next(&mut self) -> Vec<DeltaDiscoveryResponse> {
        let Some(target) = self.target.take() else { return Vec::new() };
        let mut responses = Vec::new();
        for kind in ResourceType::ALL {
            responses.extend(self.next_of(kind, &target));
        }
        if order::runs(self, &target.config) {
            self.acked = Some(target.versions);
        }
        self.target = Some(target);
        responses
    }

    fn next_of(&mut self, kind: ResourceType, target: &Target) -> Option<DeltaDiscoveryResponse> {
        let Target { config, versions, .. } = target;
        if !self.of(kind).may_send() {
            return None;
        }
        let (upserts, removed) = match order::due(self, config, kind) {
            order::Due::Nothing => return None,
            order::Due::Upserts(upserts) => (upserts, Vec::new()),
            order::Due::Removed(names) => (Vec::new(), names),
        };
        self.nonces += 1;
        let nonce = self.nonces.to_string();
        let response = DeltaDiscoveryResponse {
            system_version_info: format!("{}/{}", versions.owner, versions.local),
            resources: upserts.iter().map(|(name, encoded)| resource(name, encoded)).collect(),
            type_url: kind.url(),
            removed_resources: removed.iter().map(ToString::to_string).collect(),
            nonce: nonce.clone(),
            ..Default::default()
        };
        self.send_with(kind, &upserts);
        self.of_mut(kind).sent(Flight { nonce, upserts, removed });
        Some(response)
    }
}

/// The names that stand for something else in `new` than in `old`.
fn differences(old: &Resources, new: &Resources) -> Vec<Arc<str>> {
    let same = |(name, encoded): &(&Arc<str>, &Arc<Encoded>)| {
        old.get(*name).is_some_and(|old| Arc::ptr_eq(old, encoded) || old == *encoded)
    };
    let changed = new.iter().filter(|one| !same(one)).map(|(name, _)| name);
    let gone = old.keys().filter(|name| !new.contains_key(*name));
    changed.chain(gone).cloned().collect()
}

fn resource(name: &str, encoded: &Encoded) -> Resource {
    Resource {
        name: name.to_owned(),
        version: encoded.version().to_owned(),
        resource: Some(encoded.any().clone()),
        ..Default::default()
    }
}
