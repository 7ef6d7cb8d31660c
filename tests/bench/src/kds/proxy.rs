//! A simulated Envoy that waits for a single xDS response.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde_json::json;
use tokio_stream::StreamExt as _;
use tonic::transport::{ClientTlsConfig, Endpoint};

use crate::zone::envoy::service::discovery::v3::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use crate::zone::envoy::service::discovery::v3::{DeltaDiscoveryRequest, Node, Struct, Value};

const CLUSTERS: &str = "type.googleapis.com/envoy.config.cluster.v3.Cluster";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Retries until the control plane responds to proxy `id`, and returns the time of the response.
pub(crate) async fn first_response(
    address: SocketAddr,
    tls: &ClientTlsConfig,
    id: u8,
) -> anyhow::Result<Instant> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match request_clusters(address, tls.clone(), id).await {
            Ok(()) => return Ok(Instant::now()),
            Err(error) if Instant::now() > deadline => return Err(error.context("no xDS response")),
            Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    }
}

async fn request_clusters(address: SocketAddr, tls: ClientTlsConfig, id: u8) -> anyhow::Result<()> {
    let channel =
        Endpoint::from_shared(format!("https://{address}"))?.tls_config(tls)?.connect().await?;
    let name = format!("proxy-{id}");
    let document = json!({"type": "Dataplane", "mesh": "m-0", "name": name, "networking": {
        "address": format!("10.0.0.{id}"), "inbound": [{"port": 80, "servicePort": 8080, "serviceAddress": "127.0.0.1", "tags": {"kuma.io/service": "first"}}]}});
    let text = |text: String| Value { string_value: text };
    let fields = HashMap::from([
        ("dataplane.resource".to_owned(), text(document.to_string())),
        ("higuma.instance".to_owned(), text("bench".to_owned())),
    ]);
    let node =
        Node { id: format!("m-0.{name}"), metadata: Some(Struct { fields }), ..Node::default() };
    let type_url = CLUSTERS.to_owned();
    let first = DeltaDiscoveryRequest { node: Some(node), type_url, ..Default::default() };
    // Keep the stream open until the response arrives.
    let requests = tokio_stream::once(first).chain(tokio_stream::pending());
    let mut client = AggregatedDiscoveryServiceClient::new(channel);
    let mut responses = client.delta_aggregated_resources(requests).await?.into_inner();
    anyhow::ensure!(responses.message().await?.is_some(), "stream closed");
    Ok(())
}
