//! An attacker with a valid credential obtains only the identities that it covers.

use std::time::{SystemTime, UNIX_EPOCH};

use envoy_types::pb::envoy::config::core::v3::Node;
use envoy_types::pb::envoy::service::discovery::v3::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse,
};
use envoy_types::pb::google::protobuf::{self, Struct, value::Kind};
use futures::channel::mpsc;
use futures::{StreamExt as _, stream};
use higuma_model::message;
use higuma_serve::pki::CertInfo;
use tonic::transport::Endpoint;
use tonic::{Code, Status, Streaming};

use super::*;

const PAY_1: &str = "/meshes/default/dataplanes/pay-1";

/// An open ADS stream and the first certificate sent on it.
#[derive(Debug)]
struct CertifiedStream {
    certificate: CertInfo,
    degraded: bool,
    stream: Streaming<DeltaDiscoveryResponse>,
    /// Dropping it closes the stream.
    _requests: mpsc::UnboundedSender<DeltaDiscoveryRequest>,
}

/// A simulated agent.
#[derive(Clone)]
struct Client {
    token: String,
    instance: String,
    document: Value,
    /// Offset of its clock in seconds; positive if ahead.
    skew: i64,
}

fn unix_time() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs().try_into().unwrap()
}

impl Client {
    /// Creates a client whose token is bound only to `service`.
    async fn new(zone: &Zone, name: &str, service: &str, port: u16) -> Self {
        let claims = json!({"mesh": "default", "tags": {"kuma.io/service": [service]}});
        let document = json!({"type": "Dataplane", "mesh": "default", "name": name, "networking": {
            "address": "127.0.0.1",
            "inbound": [{"port": port, "servicePort": 8080, "tags": {"kuma.io/service": service}}]}});
        Self {
            token: zone.token(&claims).await,
            instance: format!("process-{port}"),
            document,
            skew: 0,
        }
    }

    fn with_tag(&self, tag: &str, value: &str) -> Self {
        let mut changed = self.clone();
        changed.document["networking"]["inbound"][0]["tags"][tag] = json!(value);
        changed
    }

    async fn open(&self, zone: &Zone) -> Result<CertifiedStream, Status> {
        let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(&zone.ca_pem));
        let endpoint = Endpoint::from_shared(format!("https://{}", zone.address)).unwrap();
        let channel = endpoint.tls_config(tls).unwrap().connect_lazy();
        let fields = [
            ("dataplane.resource", self.document.to_string()),
            ("higuma.instance", self.instance.clone()),
        ];
        let fields = fields.map(|(key, text)| {
            (key.to_owned(), message!(protobuf::Value { kind: Some(Kind::StringValue(text)) }))
        });
        let first = message!(DeltaDiscoveryRequest {
            node: Some(message!(Node {
                metadata: Some(message!(Struct { fields: fields.into() })),
            })),
            type_url: higuma_xds::ResourceType::Secret.url(),
            resource_names_subscribe: vec!["identity_cert:secret:default".to_owned()],
        });
        let (requests, later) = mpsc::unbounded();
        let mut request = tonic::Request::new(stream::iter([first]).chain(later));
        request.metadata_mut().insert("authorization", self.token.parse().unwrap());
        request.metadata_mut().insert("higuma-time", ((unix_time() + self.skew) * 1000).into());
        let mut client = AggregatedDiscoveryServiceClient::new(channel);
        let response = client.delta_aggregated_resources(request).await?;
        let degraded = response.metadata().contains_key("higuma-degraded");
        let mut stream = response.into_inner();
        let response = tokio::time::timeout(TIMEOUT, stream.message()).await.unwrap()?.unwrap();
        let secret = response.resources.first().and_then(|secret| secret.resource.as_ref());
        let secret = secret.ok_or_else(|| Status::unavailable("no certificate yet"))?;
        let secret = String::from_utf8_lossy(&secret.value);
        let certificate =
            CertInfo::from_pem(&secret[secret.find("-----BEGIN").unwrap()..]).unwrap();
        Ok(CertifiedStream { certificate, degraded, stream, _requests: requests })
    }

    /// Retries while the replica is unavailable.
    async fn connect(&self, zone: &Zone) -> Result<CertifiedStream, Status> {
        let is_final = |result: &Result<_, Status>| !matches!(result, Err(status) if status.code() == Code::Unavailable);
        poll_until("a decision", TIMEOUT, async || self.open(zone).await, is_final).await.unwrap()
    }

    async fn assert_rejected(&self, zone: &Zone, reason: &str) {
        let status = self.connect(zone).await.unwrap_err();
        assert!(status.message().contains(reason), "{status}");
    }

    /// Returns the status of `POST /health` or `POST /leave`. Retries while the replica is
    /// unavailable.
    async fn post(&self, zone: &Zone, path: &str) -> u16 {
        let body = json!({"mesh": "default", "name": self.document["name"], "instance": self.instance, "inbounds": []});
        let post = async || zone.post_with(Some(&self.token), path, &body).await;
        poll_until(path, TIMEOUT, post, |(status, _)| *status != 503).await.unwrap().0
    }
}

fn mesh_with_mtls() -> Value {
    json!({"type": "Mesh", "name": "default", "mtls": {
        "enabledBackend": "ca-1", "backends": [{"name": "ca-1", "type": "builtin"}]}})
}

async fn zone() -> Zone {
    let directory = tempfile::tempdir().unwrap();
    let zone = Zone::start_with(directory, Vec::new(), |args| {
        args.dataplane_auth = DataplaneAuth::Required;
    });
    assert_eq!(zone.put("/meshes/default", &mesh_with_mtls()).await.0, 201);
    zone
}

async fn wait_for_overview(zone: &Zone, text: &str) {
    let overview = async || zone.rest(&format!("{PAY_1}/_overview")).await.to_string();
    poll_until(text, TIMEOUT, overview, |body| body.contains(text)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_name_requires_covering_credential() {
    let zone = zone().await;
    let pay = Client::new(&zone, "pay-1", "pay", 18001).await;
    let hostile = Client::new(&zone, "pay-1", "web", 18002).await;
    assert_eq!(zone.put(PAY_1, &pay.document).await.0, 201);
    hostile.assert_rejected(&zone, "does not cover").await;

    let running = pay.connect(&zone).await.unwrap();
    // Unlike the connect time, this comes from the stored insight. The client accepts no listener.
    wait_for_overview(&zone, "not ready: inbound").await;
    drop(running);
    wait_for_overview(&zone, "disconnectTime").await;
    hostile.assert_rejected(&zone, "does not cover").await;

    let uris = pay.with_tag("version", "v2").connect(&zone).await.unwrap().certificate.uris;
    assert_eq!(uris[0], "spiffe://default/pay");
    assert_eq!(uris.last().unwrap(), "kuma://version/v2", "from its document, not from the store");
}

#[tokio::test(flavor = "multi_thread")]
async fn closes_stream_when_name_is_reassigned() {
    let zone = zone().await;
    let mut squatter =
        Client::new(&zone, "pay-1", "web", 18002).await.connect(&zone).await.unwrap();
    let pay = Client::new(&zone, "pay-1", "pay", 18001).await;
    assert_eq!(zone.put(PAY_1, &pay.document).await.0, 200);
    let closed = tokio::time::timeout(TIMEOUT, squatter.stream.message()).await.unwrap();
    assert_eq!(closed.unwrap_err().code(), Code::AlreadyExists);
    poll_until("the owner", TIMEOUT, async || pay.open(&zone).await, Result::is_ok)
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn address_claim_does_not_lock_out_disconnected_proxy() {
    let zone = zone().await;
    let pay = Client::new(&zone, "pay-1", "pay", 18001).await;
    drop(pay.connect(&zone).await.unwrap());
    wait_for_overview(&zone, "disconnectTime").await;
    let _hostile = Client::new(&zone, "web-1", "web", 18001).await.connect(&zone).await;
    pay.connect(&zone).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn tags_and_labels_cannot_impersonate_another_proxy() {
    let zone = zone().await;
    let mut web = Client::new(&zone, "web-1", "web", 18001).await;
    web.with_tag("spiffe://default", "db").assert_rejected(&zone, "rename the tag").await;
    for label in ["kuma.io/display-name", "k8s.kuma.io/namespace", "higuma.io/mirror-of"] {
        let mut labeled = web.clone();
        labeled.document["labels"] = json!({label: "pay-1"});
        labeled.assert_rejected(&zone, "remove the label").await;
    }

    let tags = json!({"kuma.io/service": ["web"], "env": ["test"]});
    web.token = zone.token(&json!({"mesh": "default", "tags": tags, "strictTags": true})).await;
    let mut web = web.with_tag("env", "test").with_tag("kuma.io/protocol", "http");
    web.connect(&zone).await.unwrap();
    web.with_tag("team", "admin").assert_rejected(&zone, "does not list tag").await;
    let untagged = json!({"port": 18002, "servicePort": 8081, "tags": {"kuma.io/service": "web"}});
    web.document["networking"]["inbound"].as_array_mut().unwrap().push(untagged);
    web.assert_rejected(&zone, "on every inbound").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_advertises_only_the_addresses_of_its_token() {
    let zone = zone().await;
    let mut web = Client::new(&zone, "web-1", "web", 18001).await;
    web.token = zone
        .token(
            &json!({"mesh": "default", "name": "web-1", "addresses": ["10.1.0.3", "10.2.0.0/24"]}),
        )
        .await;
    web.document["networking"]["address"] = json!("10.1.0.3");

    for address in ["10.2.0.9", "::ffff:10.2.0.9", "etcd.internal"] {
        for field in ["address", "advertisedAddress"] {
            let mut hostile = web.clone();
            hostile.document["networking"][field] = json!(address);
            hostile.assert_rejected(&zone, "restricts the proxy's addresses").await;
        }
    }

    let mut hostile = web.clone();
    hostile.document["networking"]["inbound"][0]["address"] = json!("10.2.0.9");
    hostile.assert_rejected(&zone, "restricts the proxy's addresses").await;

    // Nobody connects to the address of a container behind NAT.
    web.document["networking"]["address"] = json!("172.17.0.2");
    web.document["networking"]["advertisedAddress"] = json!("10.1.0.3");
    web.connect(&zone).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn only_credential_assigns_namespace() {
    const NAMESPACE: &str = "k8s.kuma.io/namespace";
    let zone = zone().await;
    let unbound = Client::new(&zone, "web-1", "web", 18001).await;
    unbound.with_tag(NAMESPACE, "bank").assert_rejected(&zone, "not for namespace").await;
    let _unbound = unbound.connect(&zone).await.unwrap();
    let mut bound = Client::new(&zone, "pay-1", "pay", 18002).await.with_tag(NAMESPACE, "shop");
    bound.token = zone.token(&json!({"mesh": "default", "tags": {NAMESPACE: ["shop"]}})).await;
    let _bound = bound.connect(&zone).await.unwrap();
    for (name, expected) in [("web-1", None), ("pay-1", Some("shop"))] {
        let dataplane = zone.rest(&format!("/meshes/default/dataplanes/{name}")).await;
        assert_eq!(dataplane["name"], name);
        assert_eq!(dataplane["labels"][NAMESPACE].as_str(), expected, "{dataplane}");
    }
    bound.document["labels"] = json!({NAMESPACE: "bank"});
    bound.assert_rejected(&zone, "not for namespace").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clock_skew_is_reported_and_does_not_extend_a_certificate() {
    let zone = zone().await;
    let pay = Client { skew: 2 * 3600, ..Client::new(&zone, "pay-1", "pay", 18001).await };
    let connected = pay.connect(&zone).await.unwrap();
    assert!(connected.certificate.not_after <= unix_time() + 24 * 3600);
    wait_for_overview(&zone, "clock is 120 minutes ahead").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn process_id_grants_no_control_over_proxy() {
    let zones = replicas::start_three_with(DataplaneAuth::Required, &mesh_with_mtls()).await;
    let pay = Client::new(&zones[0], "pay-1", "pay", 18001).await;
    let _running = pay.connect(&zones[0]).await.unwrap();
    let hostile = Client::new(&zones[0], "pay-1", "web", 18001).await;
    assert_eq!(hostile.instance, pay.instance);
    for zone in &zones {
        hostile.assert_rejected(zone, "does not cover").await;
        assert_eq!(hostile.post(zone, "/health").await, 403);
        assert_eq!(hostile.post(zone, "/leave").await, 403);
    }
    // The published value is useless even to another holder of the same token.
    let presences = zones[0].rest("/presences").await;
    let instance = presences["items"][0]["process"].as_str().unwrap().to_owned();
    assert_eq!(Client { instance, ..pay.clone() }.post(&zones[0], "/leave").await, 400);
    assert_eq!(zones[0].dataplanes().await, ["pay-1"]);
    assert_eq!(pay.post(&zones[0], "/leave").await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn degraded_replica_issues_short_certs_to_registered_proxies() {
    let mut zones = replicas::start_three_with(DataplaneAuth::Required, &mesh_with_mtls()).await;
    let zone = zones.remove(0);
    let pay = Client::new(&zone, "pay-1", "pay", 18001).await;
    let unregistered = Client::new(&zone, "pay-2", "pay", 18002).await;
    let hostile = Client::new(&zone, "pay-1", "web", 18001).await;
    let url = format!("http://{}/ready", zone.diagnostics);
    let ready = async || reqwest::get(&url).await.unwrap().text().await.unwrap();
    // An election can make the replica degraded for a moment.
    let connect = async || pay.connect(&zone).await.unwrap();
    let full = |stream: &CertifiedStream| {
        !stream.degraded && stream.certificate.not_after > unix_time() + 3600
    };
    let _before = poll_until("a full lifetime", TIMEOUT, connect, full).await.unwrap();
    poll_until("a quorum", TIMEOUT, ready, |text| !text.contains("degraded")).await.unwrap();

    drop(zones);
    poll_until("no quorum", TIMEOUT, ready, |text| text.contains("degraded")).await.unwrap();
    let after = pay.connect(&zone).await.unwrap();
    assert!(after.degraded && after.certificate.not_after <= unix_time() + 3600);
    for client in [unregistered, hostile, pay.with_tag("team", "admin")] {
        let status = client.open(&zone).await.unwrap_err();
        assert!(
            status.code() == Code::Unavailable && status.message().contains("degraded"),
            "{status}"
        );
    }
    let ca = reqwest::Certificate::from_pem(zone.ca_pem.as_bytes()).unwrap();
    let client = reqwest::Client::builder().tls_certs_only([ca]).build().unwrap();
    for path in ["bootstrap", "health", "replicas"] {
        let response = client.post(format!("https://{}/{path}", zone.address)).send().await;
        assert_eq!(response.unwrap().headers()["higuma-degraded"], "true", "{path}");
    }
}
