//! A deterministic, sans-IO model of Envoy's delta ADS client.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use envoy_types::pb::envoy::config::core::v3::Node;
use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest as Request, DeltaDiscoveryResponse as Response, Resource,
};
use envoy_types::pb::google::protobuf::{Struct, Value, value::Kind};
use envoy_types::pb::google::rpc::Status;
use higuma_model::message;

use super::references::references;
use XdsType::{Cluster, Endpoints, Filter, Listener, Route, Secret};

/// An xDS resource type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum XdsType {
    /// SDS.
    Secret,
    /// CDS.
    Cluster,
    /// EDS.
    Endpoints,
    /// LDS.
    Listener,
    /// RDS.
    Route,
    /// ECDS.
    Filter,
}

const URL_PREFIX: &str = "type.googleapis.com/envoy.";

impl XdsType {
    const ALL: [Self; 6] = [Secret, Cluster, Endpoints, Listener, Route, Filter];

    /// Parses a type URL.
    pub fn from_url(url: &str) -> Option<Self> {
        let name = url.strip_prefix(URL_PREFIX)?;
        Self::ALL.into_iter().find(|kind| kind.message_name() == name)
    }

    fn message_name(self) -> &'static str {
        match self {
            Secret => "extensions.transport_sockets.tls.v3.Secret",
            Cluster => "config.cluster.v3.Cluster",
            Endpoints => "config.endpoint.v3.ClusterLoadAssignment",
            Listener => "config.listener.v3.Listener",
            Route => "config.route.v3.RouteConfiguration",
            Filter => "config.core.v3.TypedExtensionConfig",
        }
    }

    fn is_wildcard(self) -> bool {
        matches!(self, Cluster | Listener)
    }

    fn request(self) -> Request {
        message!(Request { type_url: [URL_PREFIX, self.message_name()].concat() })
    }
}

/// The metadata of an accepted resource.
#[derive(Debug)]
pub struct AppliedResource {
    /// The resource's version.
    pub version: String,
    /// The `system_version_info` of the response that delivered it.
    pub system_version: Arc<str>,
    references: Vec<(XdsType, Arc<str>)>,
}

#[derive(Debug, Default)]
struct TypeState {
    resources: BTreeMap<String, AppliedResource>,
    /// Reference counts. Except for wildcard types, the keys are the subscribed names.
    referenced: BTreeMap<Arc<str>, usize>,
    /// Subscriptions that have not been sent yet.
    subscribe: Vec<String>,
    unsubscribe: Vec<String>,
    /// Names and versions that were rejected individually on this stream.
    rejected: BTreeSet<(String, String)>,
}

/// A proxy's xDS state, which persists across streams. Each input returns the requests to send.
///
/// The client subscribes to all clusters and listeners and to the resources they refer to.
/// Handling a response takes time proportional to its size.
#[derive(Debug, Default)]
pub struct AdsClient {
    node: Node,
    types: [TypeState; 6],
    warming: BTreeSet<String>,
    streams: u64,
    responses: u64,
}

impl AdsClient {
    /// Creates a client with the given node metadata and no resources.
    pub fn new(metadata: &[(&str, String)]) -> Self {
        let value = |text: &str| message!(Value { kind: Some(Kind::StringValue(text.to_owned())) });
        let fields = metadata.iter().map(|(key, text)| ((*key).to_owned(), value(text)));
        let metadata = Some(message!(Struct { fields: fields.collect() }));
        Self { node: message!(Node { id: "fake".into(), metadata }), ..Self::default() }
    }

    /// Returns the accepted resources of a type by name.
    pub fn resources(&self, kind: XdsType) -> &BTreeMap<String, AppliedResource> {
        &self.types[kind as usize].resources
    }

    /// Returns the new or changed clusters that are waiting for endpoints.
    pub fn warming(&self) -> &BTreeSet<String> {
        &self.warming
    }

    /// Subscribes to a resource even if no other resource refers to it.
    pub fn subscribe(&mut self, kind: XdsType, name: &str) {
        self.retain(kind, name);
    }

    /// Starts a stream, restoring all subscriptions and reporting the current versions.
    pub fn connect(&mut self) -> Vec<Request> {
        self.streams += 1;
        // After a timeout, Envoy finishes warming a cluster with its previous endpoints.
        self.warming.retain(|name| !self.types[Endpoints as usize].resources.contains_key(name));
        let (mut requests, mut node) = (Vec::new(), Some(self.node.clone()));
        for (kind, state) in XdsType::ALL.into_iter().zip(&mut self.types) {
            (state.subscribe, state.unsubscribe, state.rejected) = Default::default();
            let names = match kind {
                // A starting Envoy requests listeners only after its first response.
                Listener if self.streams == 1 => continue,
                Cluster | Listener => Vec::new(),
                _ if state.referenced.is_empty() => continue,
                _ => state.referenced.keys().map(ToString::to_string).collect(),
            };
            let versions = state.resources.iter().map(|(n, r)| (n.clone(), r.version.clone()));
            requests.push(message!(Request {
                node: node.take(),
                resource_names_subscribe: names,
                initial_resource_versions: versions.collect(),
                ..kind.request()
            }));
        }
        requests
    }

    /// Applies and ACKs a response.
    ///
    /// # Errors
    /// The response is malformed, or it would make Envoy drop requests: it refers to a cluster that
    /// is missing or not warm, or removes a cluster that is in use.
    pub fn accept(&mut self, response: &Response) -> Result<Vec<Request>> {
        let (kind, system_version) = (type_of(response)?, (*response.system_version_info).into());
        let mut obsolete = Vec::new();
        for resource in &response.resources {
            // Ignore resources that arrive after an unsubscribe.
            if kind.is_wildcard() || self.state(kind).referenced.contains_key(&*resource.name) {
                obsolete.extend(self.insert(kind, resource, &system_version)?);
            }
        }
        // Other types are dropped with their last reference.
        for name in response.removed_resources.iter().filter(|_| kind.is_wildcard()) {
            let state = self.state(kind);
            ensure!(!state.referenced.contains_key(&**name), "{name} was removed while in use");
            obsolete.extend(state.resources.remove(name));
            if kind == Listener {
                // A rejected listener may have conflicted with this one's address.
                state.rejected.clear();
            } else {
                self.warming.remove(name);
            }
        }
        obsolete.into_iter().for_each(|resource| self.release(resource));
        Ok(self
            .reply(message!(Request { response_nonce: response.nonce.clone(), ..kind.request() })))
    }

    /// NACKs a response with `message` and keeps the previous configuration.
    ///
    /// # Errors
    /// The response has an unknown type, or resends a resource that was rejected on its own.
    pub fn reject(&mut self, response: &Response, message: String) -> Result<Vec<Request>> {
        let kind = type_of(response)?;
        if let [Resource { name, version, .. }] = &*response.resources {
            let is_new = self.state(kind).rejected.insert((name.clone(), version.clone()));
            ensure!(is_new, "rejected {kind:?} {name} was resent");
        }
        let error_detail = Some(message!(Status { message }));
        let response_nonce = response.nonce.clone();
        Ok(self.reply(message!(Request { response_nonce, error_detail, ..kind.request() })))
    }

    /// Combines an ACK or NACK with the pending subscription changes.
    fn reply(&mut self, ack: Request) -> Vec<Request> {
        let (mut requests, mut unsubscribes) = (Vec::new(), Vec::new());
        for (kind, state) in XdsType::ALL.into_iter().zip(&mut self.types) {
            if !state.subscribe.is_empty() {
                let resource_names_subscribe = std::mem::take(&mut state.subscribe);
                requests.push(message!(Request { resource_names_subscribe, ..kind.request() }));
            }
            if !state.unsubscribe.is_empty() {
                let resource_names_unsubscribe = std::mem::take(&mut state.unsubscribe);
                unsubscribes
                    .push(message!(Request { resource_names_unsubscribe, ..kind.request() }));
            }
        }
        self.responses += 1;
        // The protocol allows subscribing before or after the ACK, so alternate between the two.
        requests.insert(if self.responses.is_multiple_of(2) { 0 } else { requests.len() }, ack);
        requests.extend(unsubscribes);
        requests.extend((self.streams == 1 && self.responses == 1).then(|| Listener.request()));
        requests
    }

    /// Stores a resource and returns the one it replaces.
    fn insert(
        &mut self,
        kind: XdsType,
        Resource { name, version, resource, .. }: &Resource,
        system_version: &Arc<str>,
    ) -> Result<Option<AppliedResource>> {
        let body = resource.as_ref().with_context(|| format!("{kind:?} {name} has no body"))?;
        let (version, system_version) = (version.clone(), system_version.clone());
        let mut applied = AppliedResource { version, system_version, references: Vec::new() };
        if matches!(kind, Cluster | Endpoints) {
            self.warming.remove(name);
        }
        for (target_kind, target) in references(kind, name, &body.value)? {
            if target_kind == Cluster {
                let exists = self.resources(Cluster).contains_key(target);
                ensure!(exists, "{kind:?} {name} refers to missing cluster {target}");
                // While a cluster warms again, its previous version serves.
                let is_warm = !self.warming.contains(target)
                    || self.resources(Endpoints).contains_key(target);
                ensure!(is_warm, "{kind:?} {name} refers to cluster {target}, which is not warm");
            } else if target_kind == Endpoints {
                self.warming.insert(name.clone());
            }
            applied.references.push((target_kind, self.retain(target_kind, target)));
        }
        Ok(self.state(kind).resources.insert(name.clone(), applied))
    }

    /// Adds a reference and returns the interned name.
    fn retain(&mut self, kind: XdsType, name: &str) -> Arc<str> {
        let state = self.state(kind);
        let entry = state.referenced.entry(name.into());
        let interned = entry.key().clone();
        if *entry.and_modify(|count| *count += 1).or_insert(1) == 1 && !kind.is_wildcard() {
            state.subscribe.push(name.to_owned());
        }
        interned
    }

    /// Removes a resource's references, and drops the resources that only it referred to.
    fn release(&mut self, resource: AppliedResource) {
        for (kind, name) in resource.references {
            let state = self.state(kind);
            if let Some(count @ 2..) = state.referenced.get_mut(&name) {
                *count -= 1;
            } else if state.referenced.remove(&name).is_some() && !kind.is_wildcard() {
                state.unsubscribe.push(name.to_string());
                if let Some(unused) = state.resources.remove(&*name) {
                    self.release(unused);
                }
            }
        }
    }

    fn state(&mut self, kind: XdsType) -> &mut TypeState {
        &mut self.types[kind as usize]
    }
}

fn type_of(Response { type_url, .. }: &Response) -> Result<XdsType> {
    XdsType::from_url(type_url).with_context(|| format!("unknown resource type {type_url}"))
}
