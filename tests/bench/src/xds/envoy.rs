//! One simulated Envoy: a delta ADS client over a TLS connection of its own. It subscribes, follows names and
//! acknowledges as Envoy does, and runs nothing.

use std::collections::{HashMap, HashSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use hyper_util::rt::TokioIo;
use prost::Message as _;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Request;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::fleet::Fleet;

#[expect(unreachable_pub, unused_qualifications, reason = "generated")]
mod proto {
    tonic::include_proto!("envoy.service.discovery.v3");
}

#[expect(unreachable_pub, reason = "generated")]
mod config {
    tonic::include_proto!("config");
}

use proto::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use proto::{DeltaDiscoveryRequest, DeltaDiscoveryResponse, Node, Struct, Value};

const CLUSTERS: &str = "type.googleapis.com/envoy.config.cluster.v3.Cluster";
const ENDPOINTS: &str = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment";
const LISTENERS: &str = "type.googleapis.com/envoy.config.listener.v3.Listener";
const ROUTES: &str = "type.googleapis.com/envoy.config.route.v3.RouteConfiguration";
const SECRETS: &str = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret";

/// The type of a cluster whose endpoints come by EDS.
const EDS: u32 = 3;

/// As the bootstrap of `higuma dp run` has them.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const RECONNECT_BASE_MS: u64 = 200;
const RECONNECT_MAX_MS: u64 = 2_000;
/// Envoy's windows: a response never waits for them.
const WINDOW_BYTES: u32 = 16 << 20;
const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// What it has, by type and name: the version.
type Held = HashMap<&'static str, HashMap<String, String>>;

/// Connects, and connects again when the stream ends.
pub(crate) async fn run(fleet: Arc<Fleet>, number: usize) {
    let mut held = Held::new();
    let mut pause = RECONNECT_BASE_MS;
    loop {
        let ended = stream(&fleet, number, &mut held).await;
        fleet.disconnected(number, ended.err());
        // Some earlier, some later, as Envoy's jitter has it.
        let spread = (number as u64 * 7919) % pause;
        tokio::time::sleep(Duration::from_millis(pause / 2 + spread / 2)).await;
        pause = (pause * 2).min(RECONNECT_MAX_MS);
        if fleet.was_served(number) {
            pause = RECONNECT_BASE_MS;
        }
    }
}

async fn stream(fleet: &Arc<Fleet>, number: usize, held: &mut Held) -> anyhow::Result<()> {
    let channel = connect(fleet, number).await?;
    let client = AggregatedDiscoveryServiceClient::new(channel);
    let mut client = client.max_decoding_message_size(MAX_MESSAGE_BYTES);
    let (sender, requests) = mpsc::unbounded_channel();
    let mut envoy = Envoy { held, names: HashSet::new(), secrets: false, sender };
    let first = DeltaDiscoveryRequest {
        node: Some(node(fleet, number)),
        initial_resource_versions: envoy.versions(CLUSTERS),
        ..request(CLUSTERS)
    };
    envoy.sender.send(first)?;
    let mut requests = Request::new(UnboundedReceiverStream::new(requests));
    requests.metadata_mut().insert("authorization", fleet.token.clone());
    let responses = client.delta_aggregated_resources(requests);
    let mut responses = responses.await?.into_inner();
    let mut listens = false;
    while let Some(response) = responses.message().await? {
        let bytes = response.encoded_len();
        let is_first_listener = response.type_url == LISTENERS && !fleet.is_served(number);
        envoy.take(response)?;
        fleet.acknowledged(number, bytes, is_first_listener);
        if !std::mem::replace(&mut listens, true) {
            envoy.subscribe_all(LISTENERS)?;
        }
    }
    Ok(())
}

struct Envoy<'a> {
    held: &'a mut Held,
    /// What the stream has asked for by name.
    names: HashSet<(&'static str, String)>,
    secrets: bool,
    sender: mpsc::UnboundedSender<DeltaDiscoveryRequest>,
}

impl Envoy<'_> {
    /// Acknowledges a response, and asks for what it names.
    fn take(&mut self, response: DeltaDiscoveryResponse) -> anyhow::Result<()> {
        let all = [CLUSTERS, ENDPOINTS, LISTENERS, ROUTES, SECRETS];
        let kind = all.into_iter().find(|kind| *kind == response.type_url);
        let kind = kind.with_context(|| format!("a response of type {}", response.type_url))?;
        let (mut endpoints, mut routes) = (Vec::new(), Vec::new());
        for resource in response.resources {
            let value = resource.resource.unwrap_or_default().value;
            match kind {
                CLUSTERS => {
                    let cluster = config::Cluster::decode(&*value)?;
                    self.secrets |= cluster.transport_socket.is_some();
                    endpoints.extend((cluster.r#type == EDS).then(|| resource.name.clone()));
                }
                LISTENERS => routes.extend(routes_of(&value)?),
                _ => {}
            }
            self.held.entry(kind).or_default().insert(resource.name, resource.version);
        }
        for name in &response.removed_resources {
            self.held.entry(kind).or_default().remove(name);
        }
        let acknowledged =
            DeltaDiscoveryRequest { response_nonce: response.nonce, ..request(kind) };
        self.sender.send(acknowledged)?;
        self.subscribe(ENDPOINTS, endpoints)?;
        if self.secrets {
            let mesh = crate::zone::MESH;
            let names = [format!("identity_cert:secret:{mesh}"), format!("mesh_ca:secret:{mesh}")];
            self.subscribe(SECRETS, names.into())?;
        }
        self.subscribe(ROUTES, routes)
    }

    fn subscribe(&mut self, kind: &'static str, names: Vec<String>) -> anyhow::Result<()> {
        let first = !self.names.iter().any(|(asked, _)| *asked == kind);
        let new: Vec<String> =
            names.into_iter().filter(|name| self.names.insert((kind, name.clone()))).collect();
        if new.is_empty() {
            return Ok(());
        }
        let versions = if first { self.versions(kind) } else { HashMap::new() };
        Ok(self.sender.send(DeltaDiscoveryRequest {
            resource_names_subscribe: new,
            initial_resource_versions: versions,
            ..request(kind)
        })?)
    }

    fn subscribe_all(&mut self, kind: &'static str) -> anyhow::Result<()> {
        let initial_resource_versions = self.versions(kind);
        Ok(self
            .sender
            .send(DeltaDiscoveryRequest { initial_resource_versions, ..request(kind) })?)
    }

    fn versions(&self, kind: &'static str) -> HashMap<String, String> {
        self.held.get(kind).cloned().unwrap_or_default()
    }
}

fn routes_of(listener: &[u8]) -> anyhow::Result<Vec<String>> {
    let listener = config::Listener::decode(listener)?;
    let filters = listener.filter_chains.into_iter().flat_map(|chain| chain.filters);
    let configs = filters.filter_map(|filter| filter.typed_config);
    let managers = configs.filter(|config| config.type_url.ends_with(".HttpConnectionManager"));
    let names = managers.map(|manager| {
        let manager = config::HttpConnectionManager::decode(&*manager.value)?;
        Ok(manager.rds.map(|rds| rds.route_config_name))
    });
    names.filter_map(anyhow::Result::transpose).collect()
}

fn request(kind: &str) -> DeltaDiscoveryRequest {
    DeltaDiscoveryRequest { type_url: kind.to_owned(), ..Default::default() }
}

fn node(fleet: &Fleet, number: usize) -> Node {
    let text = |text: String| Value { string_value: text };
    let mut fields = HashMap::from([
        ("dataplane.resource".to_owned(), text(fleet.plan.document(number).to_string())),
        ("higuma.instance".to_owned(), text(format!("bench-{number}"))),
    ]);
    if fleet.plan.sees_all() {
        fields.insert("higuma.bind-outbounds".to_owned(), text("true".to_owned()));
    }
    Node {
        id: format!("{}.{}", crate::zone::MESH, fleet.plan.name(number)),
        cluster: "bench".to_owned(),
        metadata: Some(Struct { fields }),
    }
}

/// A connection from an address that few others have, as proxies on many hosts would make it.
async fn connect(fleet: &Arc<Fleet>, number: usize) -> anyhow::Result<Channel> {
    let part = |shift: usize| u8::try_from((number >> shift) & 0x7f).unwrap_or_default();
    let from = Ipv4Addr::new(127, 100, part(7), part(0) + 1);
    let to = fleet.control_plane;
    let endpoint = Endpoint::from_shared(format!("https://{to}"))?
        .tls_config(fleet.tls.clone())?
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES);
    let connector = tower::service_fn(move |_: Uri| async move {
        let socket = TcpSocket::new_v4()?;
        socket.bind((from, 0).into())?;
        let stream: TcpStream = socket.connect(to).await?;
        stream.set_nodelay(true)?;
        Ok::<_, std::io::Error>(TokioIo::new(stream))
    });
    Ok(endpoint.connect_with_connector(connector).await?)
}
