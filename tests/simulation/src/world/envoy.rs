//! A simulated Envoy: a delta ADS client that subscribes and ACKs like Envoy but proxies no
//! traffic. It rejects some route updates and keeps its previous routes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use anyhow::Context as _;
use envoy_types::pb::envoy::config::cluster::v3::Cluster;
use envoy_types::pb::envoy::config::core::v3::Node;
use envoy_types::pb::envoy::config::listener::v3::{Listener, filter};
use envoy_types::pb::envoy::config::route::v3::{RouteConfiguration, route, route_action};
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::{
    HttpConnectionManager, http_connection_manager::RouteSpecifier,
};
use envoy_types::pb::envoy::service::discovery::v3::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse, Resource,
};
use envoy_types::pb::google::protobuf::{Struct, Value, value};
use envoy_types::pb::google::rpc::Status;
use higuma_xds::ResourceType;
use hyper_util::rt::TokioIo;
use prost::Message as _;
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::{Channel, Endpoint};

use crate::identity::authenticated;
use crate::network::dial;
use crate::operator::MESH;
use crate::record::Shared;

const RECONNECT_DELAY_MS: std::ops::Range<u64> = 200..1500;
/// Shorter than Envoy's, because the simulated network does not retransmit lost packets.
const PING_INTERVAL: Duration = Duration::from_secs(1);
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// The proxy rejects one in this many route versions.
const REJECT_ONE_IN: u8 = 8;

/// A resource that a proxy has accepted.
#[derive(Debug, Default)]
pub(crate) struct AppliedResource {
    pub(crate) version: String,
    /// The global version that the resource was generated from.
    pub(crate) global_version: u64,
    /// Referenced resources: a cluster's endpoints, a listener's routes or a route's clusters.
    references: Vec<String>,
}

/// A proxy's configuration, which persists across connections.
#[derive(Debug, Default)]
pub(crate) struct ProxyConfig {
    pub(crate) resources: BTreeMap<ResourceType, BTreeMap<String, AppliedResource>>,
    /// Rejected resources, as name and version.
    pub(crate) rejected: BTreeSet<(String, String)>,
}

/// Runs the proxy, reconnecting forever.
pub(crate) async fn run(zone: &str, name: &str, control_plane: &str, shared: &Shared) {
    loop {
        let result = run_stream(zone, name, control_plane, shared).await;
        if let Err(error) = result {
            let event = format!("{zone}/{name} disconnected: {error:#}");
            shared.borrow_mut().log(&event);
        }
        tokio::time::sleep(Duration::from_millis(rand::random_range(RECONNECT_DELAY_MS))).await;
    }
}

/// Connects to a zone over the simulated network.
pub(crate) async fn channel(control_plane: &str) -> anyhow::Result<Channel> {
    let endpoint = Endpoint::from_shared(control_plane.to_owned())?
        .connect_timeout(Duration::from_secs(1))
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    let connect =
        tower::service_fn(async |uri| Ok::<_, std::io::Error>(TokioIo::new(dial(uri).await?)));
    Ok(endpoint.connect_with_connector(connect).await?)
}

async fn run_stream(
    zone: &str,
    name: &str,
    control_plane: &str,
    shared: &Shared,
) -> anyhow::Result<()> {
    let mut client = AggregatedDiscoveryServiceClient::new(channel(control_plane).await?);
    let (requests, outgoing) = mpsc::unbounded_channel();
    let proxy = (zone.to_owned(), name.to_owned());
    let mut stream = Stream { proxy, shared, requests, subscribed: BTreeSet::new() };
    stream.send(DeltaDiscoveryRequest {
        node: Some(node(zone, name)),
        initial_resource_versions: stream.versions(ResourceType::Cluster),
        ..request(ResourceType::Cluster)
    })?;
    let outgoing = authenticated(UnboundedReceiverStream::new(outgoing), MESH, name)?;
    let responses = client.delta_aggregated_resources(outgoing).await?;
    let mut responses = responses.into_inner();
    // A reconnecting proxy resubscribes to all its resources immediately.
    let mut lds_subscribed = stream.has_listeners();
    if lds_subscribed {
        stream.subscribe_references(ResourceType::Cluster)?;
        stream.subscribe(ResourceType::Listener, Vec::new())?;
        stream.subscribe_references(ResourceType::Listener)?;
    }
    while let Some(response) = responses.message().await? {
        stream.on_response(response)?;
        if !std::mem::replace(&mut lds_subscribed, true) {
            stream.subscribe(ResourceType::Listener, Vec::new())?;
        }
    }
    Ok(())
}

/// One ADS stream.
struct Stream<'a> {
    proxy: (String, String),
    shared: &'a Shared,
    requests: mpsc::UnboundedSender<DeltaDiscoveryRequest>,
    /// Explicit (non-wildcard) subscriptions.
    subscribed: BTreeSet<(ResourceType, String)>,
}

impl Stream<'_> {
    fn send(&self, request: DeltaDiscoveryRequest) -> anyhow::Result<()> {
        self.requests.send(request).context("the stream is closed")
    }

    /// Returns the `initial_resource_versions` for a type.
    fn versions(&self, kind: ResourceType) -> HashMap<String, String> {
        let record = self.shared.borrow();
        let config = record.proxies.get(&self.proxy).and_then(|config| config.resources.get(&kind));
        let config = config.into_iter().flatten();
        config.map(|(name, applied)| (name.clone(), applied.version.clone())).collect()
    }

    fn has_listeners(&self) -> bool {
        let record = self.shared.borrow();
        record.proxies.get(&self.proxy).is_some_and(|config| {
            config.resources.get(&ResourceType::Listener).is_some_and(|applied| !applied.is_empty())
        })
    }

    /// Subscribes to the resources referenced by the clusters or listeners.
    fn subscribe_references(&mut self, kind: ResourceType) -> anyhow::Result<()> {
        let referenced = match kind {
            ResourceType::Cluster => ResourceType::Endpoints,
            ResourceType::Listener => ResourceType::Route,
            _ => return Ok(()),
        };
        let names: Vec<String> = {
            let record = self.shared.borrow();
            let config =
                record.proxies.get(&self.proxy).and_then(|config| config.resources.get(&kind));
            config
                .into_iter()
                .flatten()
                .flat_map(|(_, applied)| applied.references.clone())
                .collect()
        };
        if names.is_empty() { Ok(()) } else { self.subscribe(referenced, names) }
    }

    /// Subscribes to new names. An empty list means a wildcard subscription.
    fn subscribe(&mut self, kind: ResourceType, names: Vec<String>) -> anyhow::Result<()> {
        let first = !self.subscribed.iter().any(|(subscribed, _)| *subscribed == kind);
        let wildcard = names.is_empty();
        let new: Vec<String> =
            names.into_iter().filter(|name| self.subscribed.insert((kind, name.clone()))).collect();
        if new.is_empty() && !wildcard {
            return Ok(());
        }
        let versions = if first { self.versions(kind) } else { HashMap::new() };
        self.send(DeltaDiscoveryRequest {
            resource_names_subscribe: new,
            initial_resource_versions: versions,
            ..request(kind)
        })
    }

    /// ACKs or NACKs an entire response.
    fn on_response(&mut self, response: DeltaDiscoveryResponse) -> anyhow::Result<()> {
        let kind = ResourceType::from_url(&response.type_url).context("unknown resource type")?;
        let ack = DeltaDiscoveryRequest { response_nonce: response.nonce.clone(), ..request(kind) };
        let rejected = self.pick_rejections(kind, &response.resources);
        if !rejected.is_empty() {
            let message = format!("simulated rejection of {}", rejected.join(", "));
            let error_detail = Some(Status { message, ..Default::default() });
            return self.send(DeltaDiscoveryRequest { error_detail, ..ack });
        }
        let versions = response.system_version_info.split_once('/');
        let global_version = versions.context("malformed system version")?.0.parse()?;
        for resource in response.resources {
            let value = resource.resource.unwrap_or_default().value;
            let references = match kind {
                ResourceType::Cluster => {
                    let cluster = Cluster::decode(&*value)?;
                    cluster.eds_cluster_config.map(|_| cluster.name).into_iter().collect()
                }
                ResourceType::Listener => routes_of(&Listener::decode(&*value)?)?,
                ResourceType::Route => clusters_of(RouteConfiguration::decode(&*value)?),
                ResourceType::Endpoints | ResourceType::Secret | ResourceType::Filter => Vec::new(),
            };
            self.put(
                kind,
                resource.name,
                AppliedResource { version: resource.version, global_version, references },
            );
        }
        for name in &response.removed_resources {
            self.remove(kind, name);
        }
        self.send(ack)?;
        if kind == ResourceType::Listener {
            self.drop_unused_routes()?;
        }
        self.subscribe_references(kind)
    }

    /// Selects and records the routes to reject. Only updates of existing routes are rejected.
    fn pick_rejections(&self, kind: ResourceType, resources: &[Resource]) -> Vec<String> {
        let mut record = self.shared.borrow_mut();
        let config = record.proxies.entry(self.proxy.clone()).or_default();
        let applied = config.resources.entry(kind).or_default();
        let is_rejected = |resource: &&Resource| {
            let differs = applied
                .get(&resource.name)
                .is_some_and(|applied| applied.version != resource.version);
            let sum = resource.version.bytes().fold(0_u8, u8::wrapping_add);
            kind == ResourceType::Route && differs && sum.is_multiple_of(REJECT_ONE_IN)
        };
        let rejected: Vec<&Resource> = resources.iter().filter(is_rejected).collect();
        config.rejected.extend(rejected.iter().map(|r| (r.name.clone(), r.version.clone())));
        rejected.into_iter().map(|resource| resource.name.clone()).collect()
    }

    /// Drops routes that no listener references, as Envoy does.
    fn drop_unused_routes(&mut self) -> anyhow::Result<()> {
        let mut record = self.shared.borrow_mut();
        let config = record.proxies.entry(self.proxy.clone()).or_default();
        let listeners = config.resources.entry(ResourceType::Listener).or_default();
        let used: BTreeSet<String> =
            listeners.values().flat_map(|applied| applied.references.iter().cloned()).collect();
        let routes = config.resources.entry(ResourceType::Route).or_default();
        routes.retain(|name, _| used.contains(name));
        drop(record);
        let unused = |subscribed: &(ResourceType, String)| {
            subscribed.0 == ResourceType::Route && !used.contains(&subscribed.1)
        };
        let dropped: Vec<_> =
            self.subscribed.extract_if(.., unused).map(|(_, name)| name).collect();
        if dropped.is_empty() {
            return Ok(());
        }
        let unsubscribed = request(ResourceType::Route);
        self.send(DeltaDiscoveryRequest { resource_names_unsubscribe: dropped, ..unsubscribed })
    }

    fn put(&self, kind: ResourceType, name: String, applied: AppliedResource) {
        let mut record = self.shared.borrow_mut();
        let event = format!(
            "{}/{} applied {kind:?} {name} {}",
            self.proxy.0, self.proxy.1, applied.version
        );
        record.log(&event);
        let config = record.proxies.entry(self.proxy.clone()).or_default();
        let clusters = config.resources.entry(ResourceType::Cluster).or_default();
        let missing = applied.references.iter().find(|name| !clusters.contains_key(*name));
        if let Some(cluster) = missing.filter(|_| kind == ResourceType::Route) {
            let error = format!("{:?} got route {name} before its cluster {cluster}", self.proxy);
            record.violation.get_or_insert(error);
            return;
        }
        config.resources.entry(kind).or_default().insert(name, applied);
    }

    fn remove(&self, kind: ResourceType, name: &String) {
        let mut record = self.shared.borrow_mut();
        let config = record.proxies.entry(self.proxy.clone()).or_default();
        config.resources.entry(kind).or_default().remove(name);
        let routes = config.resources.entry(ResourceType::Route).or_default();
        let user = routes.iter().find(|(_, applied)| applied.references.contains(name));
        if let Some((route, _)) = user.filter(|_| kind == ResourceType::Cluster) {
            let error =
                format!("{:?} lost cluster {name}, which route {route} references", self.proxy);
            record.violation.get_or_insert(error);
        }
    }
}

fn request(kind: ResourceType) -> DeltaDiscoveryRequest {
    DeltaDiscoveryRequest { type_url: kind.url(), ..Default::default() }
}

fn node(zone: &str, name: &str) -> Node {
    let address = if name == "web" { "10.0.0.1" } else { "10.0.0.2" };
    let outbound = if name == "web" {
        json!([{ "port": 9001, "tags": { "kuma.io/service": "api" } }])
    } else {
        json!([])
    };
    let document = json!({
        "type": "Dataplane",
        "name": name,
        "mesh": MESH,
        "networking": {
            "address": address,
            "inbound": [{
                "port": 8080,
                "tags": { "kuma.io/service": name, "kuma.io/protocol": "http" },
            }],
            "outbound": outbound,
        },
    });
    let text = |text: String| Value { kind: Some(value::Kind::StringValue(text)) };
    let fields = HashMap::from([
        ("dataplane.resource".to_owned(), text(document.to_string())),
        ("higuma.instance".to_owned(), text(format!("{zone}-{name}"))),
    ]);
    Node { id: format!("{MESH}.{name}"), metadata: Some(Struct { fields }), ..Default::default() }
}

/// Returns the route configurations that a listener references.
fn routes_of(listener: &Listener) -> anyhow::Result<Vec<String>> {
    let filters = listener.filter_chains.iter().flat_map(|chain| &chain.filters);
    let configs = filters.filter_map(|filter| match &filter.config_type {
        Some(filter::ConfigType::TypedConfig(config)) => Some(config),
        _ => None,
    });
    let managers = configs.filter(|config| config.type_url.ends_with(".HttpConnectionManager"));
    let mut names = Vec::new();
    for manager in managers {
        let manager = HttpConnectionManager::decode(&*manager.value)?;
        if let Some(RouteSpecifier::Rds(rds)) = manager.route_specifier {
            names.push(rds.route_config_name);
        }
    }
    Ok(names)
}

/// Returns the clusters that the routes reference.
fn clusters_of(routes: RouteConfiguration) -> Vec<String> {
    let routes = routes.virtual_hosts.into_iter().flat_map(|host| host.routes);
    let targets = routes.filter_map(|route| match route.action {
        Some(route::Action::Route(action)) => action.cluster_specifier,
        _ => None,
    });
    targets
        .flat_map(|targets| match targets {
            route_action::ClusterSpecifier::Cluster(name) => vec![name],
            route_action::ClusterSpecifier::WeightedClusters(weighted) => {
                weighted.clusters.into_iter().map(|cluster| cluster.name).collect()
            }
            _ => Vec::new(),
        })
        .collect()
}
