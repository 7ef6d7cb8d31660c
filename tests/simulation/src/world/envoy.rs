//! A simulated Envoy: a client of delta ADS that subscribes, follows names and acknowledges as Envoy does,
//! and runs nothing. Some routes it refuses: then it goes on with those that it has.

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

/// Between two attempts, in milliseconds.
const PAUSE_MS: std::ops::Range<u64> = 200..1500;
/// Shorter than Envoy's own: what the simulated network loses, nobody sends again.
const PING_INTERVAL: Duration = Duration::from_secs(1);
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// One of so many versions of routes is refused.
const REFUSED_OF: u8 = 8;

/// A resource that an Envoy runs.
#[derive(Debug, Default)]
pub(crate) struct Has {
    pub(crate) version: String,
    /// The global's version that it was generated from.
    pub(crate) global_version: u64,
    /// The endpoints of a cluster, the routes of a listener, the clusters of a route.
    names: Vec<String>,
}

/// What an Envoy runs, whoever it is connected to.
#[derive(Debug, Default)]
pub(crate) struct Held {
    pub(crate) resources: BTreeMap<ResourceType, BTreeMap<String, Has>>,
    /// Versions that it refused: name and version.
    pub(crate) refused: BTreeSet<(String, String)>,
}

/// Runs for ever.
pub(crate) async fn run(zone: &str, name: &str, control_plane: &str, shared: &Shared) {
    loop {
        let ended = connected(zone, name, control_plane, shared).await;
        if let Err(why) = ended {
            let said = format!("{zone}/{name} lost its control plane: {why:#}");
            shared.borrow_mut().tell(&said);
        }
        tokio::time::sleep(Duration::from_millis(rand::random_range(PAUSE_MS))).await;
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

async fn connected(
    zone: &str,
    name: &str,
    control_plane: &str,
    shared: &Shared,
) -> anyhow::Result<()> {
    let mut client = AggregatedDiscoveryServiceClient::new(channel(control_plane).await?);
    let (requests, sent) = mpsc::unbounded_channel();
    let of = (zone.to_owned(), name.to_owned());
    let mut stream = Stream { of, shared, requests, asked: BTreeSet::new() };
    stream.send(DeltaDiscoveryRequest {
        node: Some(node(zone, name)),
        initial_resource_versions: stream.versions(ResourceType::Cluster),
        ..request(ResourceType::Cluster)
    })?;
    let sent = authenticated(UnboundedReceiverStream::new(sent), MESH, name)?;
    let responses = client.delta_aggregated_resources(sent).await?;
    let mut responses = responses.into_inner();
    // One that runs already asks for all that it has at once.
    let mut listens = stream.runs();
    if listens {
        stream.follow(ResourceType::Cluster)?;
        stream.subscribe(ResourceType::Listener, Vec::new())?;
        stream.follow(ResourceType::Listener)?;
    }
    while let Some(response) = responses.message().await? {
        stream.take(response)?;
        if !std::mem::replace(&mut listens, true) {
            stream.subscribe(ResourceType::Listener, Vec::new())?;
        }
    }
    Ok(())
}

/// One stream of an Envoy.
struct Stream<'a> {
    of: (String, String),
    shared: &'a Shared,
    requests: mpsc::UnboundedSender<DeltaDiscoveryRequest>,
    /// What it has asked for by name.
    asked: BTreeSet<(ResourceType, String)>,
}

impl Stream<'_> {
    fn send(&self, request: DeltaDiscoveryRequest) -> anyhow::Result<()> {
        self.requests.send(request).context("the stream is closed")
    }

    /// What it has of a type, as a new stream says it first.
    fn versions(&self, kind: ResourceType) -> HashMap<String, String> {
        let record = self.shared.borrow();
        let held = record.proxies.get(&self.of).and_then(|held| held.resources.get(&kind));
        let held = held.into_iter().flatten();
        held.map(|(name, has)| (name.clone(), has.version.clone())).collect()
    }

    fn runs(&self) -> bool {
        let record = self.shared.borrow();
        record.proxies.get(&self.of).is_some_and(|held| {
            held.resources.get(&ResourceType::Listener).is_some_and(|has| !has.is_empty())
        })
    }

    /// Asks for what its clusters or its listeners name.
    fn follow(&mut self, kind: ResourceType) -> anyhow::Result<()> {
        let named = match kind {
            ResourceType::Cluster => ResourceType::Endpoints,
            ResourceType::Listener => ResourceType::Route,
            _ => return Ok(()),
        };
        let names: Vec<String> = {
            let record = self.shared.borrow();
            let held = record.proxies.get(&self.of).and_then(|held| held.resources.get(&kind));
            held.into_iter().flatten().flat_map(|(_, has)| has.names.clone()).collect()
        };
        if names.is_empty() { Ok(()) } else { self.subscribe(named, names) }
    }

    /// Asks for names that were not asked for yet; for all of a type where there are none.
    fn subscribe(&mut self, kind: ResourceType, names: Vec<String>) -> anyhow::Result<()> {
        let first = !self.asked.iter().any(|(asked, _)| *asked == kind);
        let all = names.is_empty();
        let new: Vec<String> =
            names.into_iter().filter(|name| self.asked.insert((kind, name.clone()))).collect();
        if new.is_empty() && !all {
            return Ok(());
        }
        let versions = if first { self.versions(kind) } else { HashMap::new() };
        self.send(DeltaDiscoveryRequest {
            resource_names_subscribe: new,
            initial_resource_versions: versions,
            ..request(kind)
        })
    }

    /// Takes a response as a whole, or refuses it as a whole.
    fn take(&mut self, response: DeltaDiscoveryResponse) -> anyhow::Result<()> {
        let kind = ResourceType::from_url(&response.type_url).context("an unknown type")?;
        let answer =
            DeltaDiscoveryRequest { response_nonce: response.nonce.clone(), ..request(kind) };
        let refused = self.refused(kind, &response.resources);
        if !refused.is_empty() {
            let message = format!("it does not like {}", refused.join(", "));
            let error_detail = Some(Status { message, ..Default::default() });
            return self.send(DeltaDiscoveryRequest { error_detail, ..answer });
        }
        let versions = response.system_version_info.split_once('/');
        let global_version = versions.context("malformed system version")?.0.parse()?;
        for resource in response.resources {
            let value = resource.resource.unwrap_or_default().value;
            let names = match kind {
                ResourceType::Cluster => {
                    let cluster = Cluster::decode(&*value)?;
                    cluster.eds_cluster_config.map(|_| cluster.name).into_iter().collect()
                }
                ResourceType::Listener => routes_of(&Listener::decode(&*value)?)?,
                ResourceType::Route => clusters_of(RouteConfiguration::decode(&*value)?),
                ResourceType::Endpoints | ResourceType::Secret | ResourceType::Filter => Vec::new(),
            };
            self.put(kind, resource.name, Has { version: resource.version, global_version, names });
        }
        for name in &response.removed_resources {
            self.remove(kind, name);
        }
        self.send(answer)?;
        if kind == ResourceType::Listener {
            self.drop_unused_routes()?;
        }
        self.follow(kind)
    }

    /// The routes among them that it refuses. It has others in their place.
    fn refused(&self, kind: ResourceType, resources: &[Resource]) -> Vec<String> {
        let mut record = self.shared.borrow_mut();
        let held = record.proxies.entry(self.of.clone()).or_default();
        let has = held.resources.entry(kind).or_default();
        let is_refused = |resource: &&Resource| {
            let differs =
                has.get(&resource.name).is_some_and(|has| has.version != resource.version);
            let sum = resource.version.bytes().fold(0_u8, u8::wrapping_add);
            kind == ResourceType::Route && differs && sum.is_multiple_of(REFUSED_OF)
        };
        let refused: Vec<&Resource> = resources.iter().filter(is_refused).collect();
        held.refused.extend(refused.iter().map(|r| (r.name.clone(), r.version.clone())));
        refused.into_iter().map(|resource| resource.name.clone()).collect()
    }

    /// An Envoy drops routes that no listener names.
    fn drop_unused_routes(&mut self) -> anyhow::Result<()> {
        let mut record = self.shared.borrow_mut();
        let held = record.proxies.entry(self.of.clone()).or_default();
        let listeners = held.resources.entry(ResourceType::Listener).or_default();
        let used: BTreeSet<String> =
            listeners.values().flat_map(|has| has.names.iter().cloned()).collect();
        let routes = held.resources.entry(ResourceType::Route).or_default();
        routes.retain(|name, _| used.contains(name));
        drop(record);
        let unused = |asked: &(ResourceType, String)| {
            asked.0 == ResourceType::Route && !used.contains(&asked.1)
        };
        let gone: Vec<_> = self.asked.extract_if(.., unused).map(|(_, name)| name).collect();
        if gone.is_empty() {
            return Ok(());
        }
        let unsubscribed = request(ResourceType::Route);
        self.send(DeltaDiscoveryRequest { resource_names_unsubscribe: gone, ..unsubscribed })
    }

    fn put(&self, kind: ResourceType, name: String, has: Has) {
        let mut record = self.shared.borrow_mut();
        let said = format!("{}/{} runs {kind:?} {name} {}", self.of.0, self.of.1, has.version);
        record.tell(&said);
        let held = record.proxies.entry(self.of.clone()).or_default();
        let clusters = held.resources.entry(ResourceType::Cluster).or_default();
        let lacks = has.names.iter().find(|name| !clusters.contains_key(*name));
        if let Some(cluster) = lacks.filter(|_| kind == ResourceType::Route) {
            let why = format!("{:?} got route {name} before its cluster {cluster}", self.of);
            record.wrong.get_or_insert(why);
            return;
        }
        held.resources.entry(kind).or_default().insert(name, has);
    }

    fn remove(&self, kind: ResourceType, name: &String) {
        let mut record = self.shared.borrow_mut();
        let held = record.proxies.entry(self.of.clone()).or_default();
        held.resources.entry(kind).or_default().remove(name);
        let routes = held.resources.entry(ResourceType::Route).or_default();
        let user = routes.iter().find(|(_, has)| has.names.contains(name));
        if let Some((route, _)) = user.filter(|_| kind == ResourceType::Cluster) {
            let why = format!("{:?} lost cluster {name}, which route {route} names", self.of);
            record.wrong.get_or_insert(why);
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

/// The route configurations that a listener asks for.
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

/// The clusters that routes lead to.
fn clusters_of(routes: RouteConfiguration) -> Vec<String> {
    let routes = routes.virtual_hosts.into_iter().flat_map(|host| host.routes);
    let leads = routes.filter_map(|route| match route.action {
        Some(route::Action::Route(action)) => action.cluster_specifier,
        _ => None,
    });
    leads
        .flat_map(|leads| match leads {
            route_action::ClusterSpecifier::Cluster(name) => vec![name],
            route_action::ClusterSpecifier::WeightedClusters(all) => {
                all.clusters.into_iter().map(|cluster| cluster.name).collect()
            }
            _ => Vec::new(),
        })
        .collect()
}
