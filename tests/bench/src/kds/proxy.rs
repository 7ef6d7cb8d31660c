//! A simulated Envoy that wants one answer.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde_json::json;
use tokio_stream::StreamExt as _;
use tonic::transport::{ClientTlsConfig, Endpoint};

use crate::zone::envoy::service::discovery::v3::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use crate::zone::envoy::service::discovery::v3::{DeltaDiscoveryRequest, Node, Struct, Value};

const CLUSTERS: &str = "type.googleapis.com/envoy.config.cluster.v3.Cluster";
const PATIENCE: Duration = Duration::from_secs(60);

/// Tries until a control plane answers the proxy of this number, and tells when.
pub(crate) async fn answered(
    at: SocketAddr,
    tls: &ClientTlsConfig,
    number: u8,
) -> anyhow::Result<Instant> {
    let end = Instant::now() + PATIENCE;
    loop {
        match ask(at, tls.clone(), number).await {
            Ok(()) => return Ok(Instant::now()),
            Err(why) if Instant::now() > end => return Err(why.context("no answer of xDS")),
            Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    }
}

async fn ask(at: SocketAddr, tls: ClientTlsConfig, number: u8) -> anyhow::Result<()> {
    let channel =
        Endpoint::from_shared(format!("https://{at}"))?.tls_config(tls)?.connect().await?;
    let name = format!("proxy-{number}");
    let document = json!({"type": "Dataplane", "mesh": "m-0", "name": name, "networking": {
        "address": format!("10.0.0.{number}"), "inbound": [{"port": 80, "servicePort": 8080, "serviceAddress": "127.0.0.1", "tags": {"kuma.io/service": "first"}}]}});
    let text = |text: String| Value { string_value: text };
    let fields = HashMap::from([
        ("dataplane.resource".to_owned(), text(document.to_string())),
        ("higuma.instance".to_owned(), text("bench".to_owned())),
    ]);
    let node =
        Node { id: format!("m-0.{name}"), metadata: Some(Struct { fields }), ..Node::default() };
    let type_url = CLUSTERS.to_owned();
    let first = DeltaDiscoveryRequest { node: Some(node), type_url, ..Default::default() };
    // The stream stays open until it is answered.
    let requests = tokio_stream::once(first).chain(tokio_stream::pending());
    let mut client = AggregatedDiscoveryServiceClient::new(channel);
    let mut responses = client.delta_aggregated_resources(requests).await?.into_inner();
    anyhow::ensure!(responses.message().await?.is_some(), "the stream ended");
    Ok(())
}
