//! A simulated Envoy that panics on any update that would drop a request.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use envoy_types::pb::envoy::config::cluster::v3::Cluster;
use envoy_types::pb::envoy::config::listener::v3::Listener;
use envoy_types::pb::envoy::config::route::v3::RouteConfiguration;
use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse,
};
use prost::Message;

use super::{Cds, Eds, Lds, Rds, ack, nack, subscribe};
use crate::config::{Config, ResourceType};
use crate::session::Session;

#[derive(Debug, Default)]
pub(super) struct Client {
    /// Versions by name. Listeners and routes also list their references.
    clusters: BTreeMap<String, String>,
    endpoints: BTreeMap<String, String>,
    listeners: BTreeMap<String, (String, Vec<String>)>,
    routes: BTreeMap<String, (String, Vec<String>)>,
    subscribed_routes: BTreeSet<String>,
    /// New or changed clusters that are waiting for endpoints.
    warming: BTreeSet<String>,
    to_server: VecDeque<DeltaDiscoveryRequest>,
    to_client: VecDeque<DeltaDiscoveryResponse>,
    /// Individually rejected resources, which must not be resent.
    rejected: BTreeSet<(ResourceType, String, String)>,
}

impl Client {
    pub(super) fn new() -> Self {
        Self::default()
    }

    /// Opens a stream and reports the initial resource versions.
    pub(super) fn connect(&mut self) {
        self.to_server.clear();
        self.to_client.clear();
        self.rejected.clear();
        // After a timeout, Envoy finishes warming a cluster with its previous endpoints.
        self.warming.retain(|name| !self.endpoints.contains_key(name));
        let versions = |map: &BTreeMap<String, (String, Vec<String>)>| -> HashMap<String, String> {
            map.iter().map(|(name, (version, _))| (name.clone(), version.clone())).collect()
        };
        let to_versions = |map: &BTreeMap<String, String>| map.clone().into_iter().collect();
        let first = |kind, names: &[&str], known: HashMap<String, String>| DeltaDiscoveryRequest {
            initial_resource_versions: known,
            ..subscribe(kind, names)
        };
        let clusters: Vec<&str> = self.clusters.keys().map(String::as_str).collect();
        let routes: Vec<&str> = self.subscribed_routes.iter().map(String::as_str).collect();
        let mut requests = vec![first(Cds, &[], to_versions(&self.clusters))];
        if !clusters.is_empty() {
            requests.push(first(Eds, &clusters, to_versions(&self.endpoints)));
        }
        requests.push(first(Lds, &[], versions(&self.listeners)));
        if !routes.is_empty() {
            requests.push(first(Rds, &routes, versions(&self.routes)));
        }
        self.to_server.extend(requests);
    }

    pub(super) fn enqueue(&mut self, responses: Vec<DeltaDiscoveryResponse>) {
        self.to_client.extend(responses);
    }

    /// Delivers one message, preferring the direction `to_server`. Returns false if both queues are
    /// empty.
    pub(super) fn step(&mut self, session: &mut Session, to_server: bool) -> bool {
        if (to_server || self.to_client.is_empty())
            && let Some(request) = self.to_server.pop_front()
        {
            let responses = session.on_request(&request).expect("valid request");
            self.enqueue(responses);
            return true;
        }
        match self.to_client.pop_front() {
            Some(response) => {
                self.receive(&response);
                true
            }
            None => false,
        }
    }

    pub(super) fn run_until_idle(&mut self, session: &mut Session) {
        // Every step makes progress, so reaching the bound indicates a loop.
        for _ in 0..10_000 {
            if !self.step(session, true) {
                return;
            }
        }
        panic!("failed to converge: {self:#?}");
    }

    fn receive(&mut self, response: &DeltaDiscoveryResponse) {
        let kind = ResourceType::from_url(&response.type_url).unwrap();
        let bad: Vec<&str> = response
            .resources
            .iter()
            .filter(|resource| has_marker(resource.resource.as_ref().unwrap(), kind, "bad"))
            .map(|resource| resource.name.as_str())
            .collect();
        if !bad.is_empty() {
            if let [only] = &*response.resources {
                let is_new = self.rejected.insert((kind, only.name.clone(), only.version.clone()));
                assert!(is_new, "rejected resource was resent: {kind:?} {}", only.name);
            }
            return self.to_server.push_back(nack(response, &bad.join(", ")));
        }
        let reply = ack(response);
        for resource in &response.resources {
            let any = resource.resource.as_ref().unwrap();
            let version = resource.version.clone();
            self.put(kind, &resource.name, version, &any.value);
        }
        for name in &response.removed_resources {
            self.remove(kind, name);
        }
        self.to_server.push_back(reply);
        if kind == Lds {
            self.drop_unused_routes();
        }
    }

    fn put(&mut self, kind: ResourceType, name: &str, version: String, bytes: &[u8]) {
        // Ignore resources that arrive after an unsubscribe.
        let unwanted = match kind {
            Eds => !self.clusters.contains_key(name),
            Rds => !self.subscribed_routes.contains(name),
            _ => false,
        };
        if unwanted {
            return;
        }
        match kind {
            Cds => {
                self.warming.insert(name.to_owned());
                if self.clusters.insert(name.to_owned(), version).is_none() {
                    self.to_server.push_back(subscribe(Eds, &[name]));
                }
            }
            Eds => {
                self.endpoints.insert(name.to_owned(), version);
                self.warming.remove(name);
            }
            Lds => {
                let listener = Listener::decode(bytes).unwrap();
                let refs = parse_refs(&listener.stat_prefix);
                for name in &refs {
                    match name.strip_prefix('/') {
                        Some(route) if self.subscribed_routes.insert(route.to_owned()) => {
                            self.to_server.push_back(subscribe(Rds, &[route]));
                        }
                        Some(_) => {}
                        None => self.assert_serves(name, &listener.name),
                    }
                }
                self.listeners.insert(name.to_owned(), (version, refs));
            }
            Rds => {
                let route = RouteConfiguration::decode(bytes).unwrap();
                let refs = parse_refs(&route.vhost_header);
                refs.iter().for_each(|cluster| self.assert_serves(cluster, &route.name));
                self.routes.insert(name.to_owned(), (version, refs));
            }
            ResourceType::Secret | ResourceType::Filter => {}
        }
    }

    fn remove(&mut self, kind: ResourceType, name: &str) {
        match kind {
            Cds => {
                let users = self.listeners.iter().chain(&self.routes);
                for (user, (_, refs)) in users {
                    assert!(
                        !refs.contains(&name.to_owned()),
                        "{user} uses {name}, which is removed"
                    );
                }
                self.clusters.remove(name);
                self.endpoints.remove(name);
                self.warming.remove(name);
                self.unsubscribe(Eds, name);
            }
            Lds => {
                // A rejected listener may have conflicted with this one's address.
                self.rejected.retain(|(kind, _, _)| *kind != Lds);
                self.listeners.remove(name);
            }
            _ => {}
        }
    }

    fn drop_unused_routes(&mut self) {
        let refs: BTreeSet<String> = self
            .listeners
            .values()
            .flat_map(|(_, refs)| refs.iter().filter_map(|name| name.strip_prefix('/')))
            .map(str::to_owned)
            .collect();
        for name in self.subscribed_routes.clone().into_iter().filter(|name| !refs.contains(name)) {
            self.subscribed_routes.remove(&name);
            self.routes.remove(&name);
            self.unsubscribe(Rds, &name);
        }
    }

    fn unsubscribe(&mut self, kind: ResourceType, name: &str) {
        let mut request = subscribe(kind, &[]);
        request.resource_names_unsubscribe = vec![name.to_owned()];
        self.to_server.push_back(request);
    }

    /// Asserts that a cluster can serve. While it warms again, its previous version serves.
    fn assert_serves(&self, cluster: &str, user: &str) {
        assert!(self.clusters.contains_key(cluster), "{user} refers to missing cluster {cluster}");
        assert!(
            self.endpoints.contains_key(cluster),
            "{user} refers to cluster {cluster}, which is not warm"
        );
    }

    pub(super) fn assert_has_config(&self, config: &Config) {
        let versions = |kind: ResourceType| -> BTreeMap<String, String> {
            let version =
                |(name, encoded): (&std::sync::Arc<str>, &std::sync::Arc<crate::Encoded>)| {
                    (name.to_string(), encoded.version().to_owned())
                };
            config.resources(kind).iter().map(version).collect()
        };
        let to_versions =
            |map: &BTreeMap<String, (String, Vec<String>)>| -> BTreeMap<String, String> {
                map.iter().map(|(name, (version, _))| (name.clone(), version.clone())).collect()
            };
        assert_eq!(self.clusters, versions(Cds));
        assert_eq!(self.endpoints, versions(Eds));
        assert_eq!(to_versions(&self.listeners), versions(Lds));
        assert_eq!(to_versions(&self.routes), versions(Rds));
        assert!(self.warming.is_empty(), "still warming: {:?}", self.warming);
    }
}

/// Parses the references of a test listener or route from `content>name,name`.
fn parse_refs(text: &str) -> Vec<String> {
    let (_, refs) = text.split_once('>').unwrap_or((text, ""));
    refs.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

fn has_marker(
    any: &envoy_types::pb::google::protobuf::Any,
    kind: ResourceType,
    marker: &str,
) -> bool {
    let bytes = &*any.value;
    match kind {
        Cds => Cluster::decode(bytes).unwrap().alt_stat_name == marker,
        Lds => Listener::decode(bytes).unwrap().stat_prefix.starts_with(marker),
        Rds => RouteConfiguration::decode(bytes).unwrap().vhost_header.starts_with(marker),
        _ => false,
    }
}
