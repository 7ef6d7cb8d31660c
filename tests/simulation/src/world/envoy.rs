//! Fake Envoys on the simulated network. They reject some route updates.

use std::collections::BTreeSet;
use std::time::Duration;

use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse, Resource,
};
use higuma_testkit::{AdsClient, AdsStream, XdsType};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tonic::transport::{Channel, Endpoint};

use crate::identity::token;
use crate::network::dial;
use crate::operator::MESH;
use crate::record::Shared;

const RECONNECT_DELAY_MS: std::ops::Range<u64> = 200..1500;
/// Shorter than Envoy's, because the simulated network does not retransmit lost packets.
const PING_INTERVAL: Duration = Duration::from_secs(1);
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// The proxy rejects one in this many route versions.
const REJECT_ONE_IN: u8 = 8;

/// A proxy's configuration, which persists across connections.
#[derive(Debug)]
pub(crate) struct ProxyConfig {
    pub(crate) client: AdsClient,
    /// Rejected resources, as name and version.
    pub(crate) rejected: BTreeSet<(String, String)>,
}

impl ProxyConfig {
    /// ACKs or NACKs an entire response. Only updates of existing routes are rejected.
    fn handle(
        &mut self,
        response: &DeltaDiscoveryResponse,
    ) -> anyhow::Result<Vec<DeltaDiscoveryRequest>> {
        let routes = self.client.resources(XdsType::Route);
        let is_rejected = |Resource { name, version, .. }: &&Resource| {
            XdsType::from_url(&response.type_url) == Some(XdsType::Route)
                && routes.get(name).is_some_and(|applied| applied.version != *version)
                && version.bytes().fold(0_u8, u8::wrapping_add).is_multiple_of(REJECT_ONE_IN)
        };
        let rejected: Vec<_> = response.resources.iter().filter(is_rejected).collect();
        self.rejected.extend(rejected.iter().map(|r| (r.name.clone(), r.version.clone())));
        match rejected.first() {
            Some(r) => self.client.reject(response, format!("simulated rejection of {}", r.name)),
            None => self.client.accept(response),
        }
    }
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
    let channel = channel(control_plane).await?;
    let (key, create) = (|| (zone.to_owned(), name.to_owned()), || new_proxy(zone, name));
    let initial = shared.borrow_mut().proxies.entry(key()).or_insert_with(create).client.connect();
    let mut stream = AdsStream::open(channel, Some(&token(MESH, name)?), initial).await?;
    loop {
        let response = stream.receive().await?;
        let mut record = shared.borrow_mut();
        let result = record.proxies.entry(key()).or_insert_with(create).handle(&response);
        let requests = result.inspect_err(|error| {
            record.violation.get_or_insert_with(|| format!("{zone}/{name}: {error}"));
        })?;
        let is_nack = requests.iter().any(|request| request.error_detail.is_some());
        let action = if is_nack { "rejected" } else { "applied" };
        let kind = response.type_url.rsplit('.').next().unwrap_or_default();
        for Resource { name: resource, version, .. } in &response.resources {
            record.log(&format!("{zone}/{name} {action} {kind} {resource} {version}"));
        }
        stream.send(requests);
    }
}

fn new_proxy(zone: &str, name: &str) -> ProxyConfig {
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
    let metadata = [
        // The checker expects the latest revision.
        (higuma_xds::ListenerRevision::KEY, u32::MAX.to_string()),
        ("dataplane.resource", document.to_string()),
        ("higuma.instance", format!("{zone}-{name}")),
    ];
    ProxyConfig { client: AdsClient::new(&metadata), rejected: BTreeSet::new() }
}
