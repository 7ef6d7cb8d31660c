//! A simulated Envoy: a delta ADS client with its own TLS connection. It subscribes and ACKs like
//! Envoy but proxies no traffic.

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

/// The EDS cluster discovery type.
const EDS: u32 = 3;

/// These timers match the bootstrap configuration of `higuma dp run`.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const RECONNECT_BASE_MS: u64 = 200;
const RECONNECT_MAX_MS: u64 = 2_000;
/// Envoy's HTTP/2 window size, large enough that flow control never delays a response.
const WINDOW_BYTES: u32 = 16 << 20;
const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// Resource versions by type and name.
type ResourceVersions = HashMap<&'static str, HashMap<String, String>>;

/// Runs the proxy, reconnecting forever.
pub(crate) async fn run(fleet: Arc<Fleet>, id: usize) {
    let mut applied = ResourceVersions::new();
    let mut backoff_ms = RECONNECT_BASE_MS;
    loop {
        let result = stream(&fleet, id, &mut applied).await;
        fleet.disconnected(id, result.err());
        // Approximate Envoy's jitter deterministically.
        let jitter = (id as u64 * 7919) % backoff_ms;
        tokio::time::sleep(Duration::from_millis(backoff_ms / 2 + jitter / 2)).await;
        backoff_ms = (backoff_ms * 2).min(RECONNECT_MAX_MS);
        if fleet.was_served(id) {
            backoff_ms = RECONNECT_BASE_MS;
        }
    }
}

async fn stream(
    fleet: &Arc<Fleet>,
    id: usize,
    applied: &mut ResourceVersions,
) -> anyhow::Result<()> {
    let channel = connect(fleet, id).await?;
    let client = AggregatedDiscoveryServiceClient::new(channel);
    let mut client = client.max_decoding_message_size(MAX_MESSAGE_BYTES);
    let (sender, requests) = mpsc::unbounded_channel();
    let mut envoy = Envoy { applied, names: HashSet::new(), secrets: false, sender };
    let first = DeltaDiscoveryRequest {
        node: Some(node(fleet, id)),
        initial_resource_versions: envoy.versions(CLUSTERS),
        ..request(CLUSTERS)
    };
    envoy.sender.send(first)?;
    let mut requests = Request::new(UnboundedReceiverStream::new(requests));
    requests.metadata_mut().insert("authorization", fleet.token.clone());
    let responses = client.delta_aggregated_resources(requests);
    let mut responses = responses.await?.into_inner();
    let mut lds_subscribed = false;
    while let Some(response) = responses.message().await? {
        let bytes = response.encoded_len();
        let is_first_listener = response.type_url == LISTENERS && !fleet.is_served(id);
        envoy.on_response(response)?;
        fleet.acknowledged(id, bytes, is_first_listener);
        if !std::mem::replace(&mut lds_subscribed, true) {
            envoy.subscribe_all(LISTENERS)?;
        }
    }
    Ok(())
}

struct Envoy<'a> {
    applied: &'a mut ResourceVersions,
    /// Explicit (non-wildcard) subscriptions.
    names: HashSet<(&'static str, String)>,
    secrets: bool,
    sender: mpsc::UnboundedSender<DeltaDiscoveryRequest>,
}

impl Envoy<'_> {
    /// ACKs a response and subscribes to the resources it references.
    fn on_response(&mut self, response: DeltaDiscoveryResponse) -> anyhow::Result<()> {
        let all = [CLUSTERS, ENDPOINTS, LISTENERS, ROUTES, SECRETS];
        let kind = all.into_iter().find(|kind| *kind == response.type_url);
        let kind =
            kind.with_context(|| format!("unexpected response type {}", response.type_url))?;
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
            self.applied.entry(kind).or_default().insert(resource.name, resource.version);
        }
        for name in &response.removed_resources {
            self.applied.entry(kind).or_default().remove(name);
        }
        let ack = DeltaDiscoveryRequest { response_nonce: response.nonce, ..request(kind) };
        self.sender.send(ack)?;
        self.subscribe(ENDPOINTS, endpoints)?;
        if self.secrets {
            let mesh = crate::zone::MESH;
            let names = [format!("identity_cert:secret:{mesh}"), format!("mesh_ca:secret:{mesh}")];
            self.subscribe(SECRETS, names.into())?;
        }
        self.subscribe(ROUTES, routes)
    }

    fn subscribe(&mut self, kind: &'static str, names: Vec<String>) -> anyhow::Result<()> {
        let first = !self.names.iter().any(|(subscribed, _)| *subscribed == kind);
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
        self.applied.get(kind).cloned().unwrap_or_default()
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

fn node(fleet: &Fleet, id: usize) -> Node {
    let text = |text: String| Value { string_value: text };
    let mut fields = HashMap::from([
        ("dataplane.resource".to_owned(), text(fleet.topology.document(id).to_string())),
        ("higuma.instance".to_owned(), text(format!("bench-{id}"))),
    ]);
    if fleet.topology.calls_all() {
        fields.insert("higuma.bind-outbounds".to_owned(), text("true".to_owned()));
    }
    Node {
        id: format!("{}.{}", crate::zone::MESH, fleet.topology.name(id)),
        cluster: "bench".to_owned(),
        metadata: Some(Struct { fields }),
    }
}

/// Connects from a per-proxy source address, to emulate proxies on many hosts.
async fn connect(fleet: &Arc<Fleet>, id: usize) -> anyhow::Result<Channel> {
    let part = |shift: usize| u8::try_from((id >> shift) & 0x7f).unwrap_or_default();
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
