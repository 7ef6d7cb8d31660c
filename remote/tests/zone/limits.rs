//! Tests that no client can exhaust the shared limits of the proxy port.

use envoy_types::pb::envoy::config::core::v3::Node;
use envoy_types::pb::envoy::service::discovery::v3::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse,
};
use envoy_types::pb::google::protobuf::{self, Struct, value::Kind};
use futures::{StreamExt as _, stream};
use higuma_model::message;
use higuma_serve::axum::body::Bytes;
use http_body_util::BodyExt as _;
use prost::Message as _;
use tonic::client::GrpcService;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::*;

/// Starts a standalone zone that has the mesh `default` and requires tokens.
pub(super) async fn zone(quota: u64) -> Zone {
    let zone = Zone::start_with(tempfile::tempdir().unwrap(), Vec::new(), |args| {
        (args.dataplane_auth, args.state_quota) = (DataplaneAuth::Required, quota);
    });
    assert_eq!(
        zone.put("/meshes/default", &json!({"type": "Mesh", "name": "default"})).await.0,
        201
    );
    zone
}

pub(super) async fn issue(zone: &Zone, kind: &str, claims: Value) -> String {
    zone.issue(kind, &claims).await
}

pub(super) async fn token(zone: &Zone, service: &str, valid_for: &str) -> String {
    let tags = json!({"kuma.io/service": [service]});
    issue(zone, "dataplane", json!({"mesh": "default", "tags": tags, "validFor": valid_for})).await
}

pub(super) fn proxy(service: &str, number: u16) -> Value {
    json!({"type": "Dataplane", "mesh": "default", "name": format!("{service}-{number}"),
        "networking": {"address": "127.0.0.1", "inbound": [
            {"port": 20_000 + number, "servicePort": 8080, "tags": {"kuma.io/service": service}}]}})
}

fn first_request(document: &Value, padding: [usize; 2]) -> DeltaDiscoveryRequest {
    let fields = [
        ("dataplane.resource", document.to_string()),
        ("higuma.instance", "a".to_owned()),
        ("padding", "x".repeat(padding[0])),
    ];
    let fields = fields.map(|(key, text)| {
        (key.to_owned(), message!(protobuf::Value { kind: Some(Kind::StringValue(text)) }))
    });
    message!(DeltaDiscoveryRequest {
        node: Some(message!(Node { metadata: Some(message!(Struct { fields: fields.into() })) })),
        type_url: "type.googleapis.com/envoy.config.cluster.v3.Cluster".to_owned(),
        resource_names_subscribe: vec!["*".to_owned(), "x".repeat(padding[1])],
    })
}

async fn connect(zone: &Zone) -> Channel {
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(&zone.ca_pem));
    let endpoint = tonic::transport::Endpoint::from_shared(format!("https://{}", zone.address));
    endpoint.unwrap().tls_config(tls).unwrap().connect().await.unwrap()
}

/// Opens an ADS stream and waits for its first response. `padding` is the size of an extra entry
/// of node metadata, and of an extra resource name.
pub(super) async fn open(
    zone: &Zone,
    token: &str,
    document: &Value,
    padding: [usize; 2],
) -> Result<Streaming<DeltaDiscoveryResponse>, Status> {
    let first = first_request(document, padding);
    let mut request = tonic::Request::new(stream::iter([first]).chain(stream::pending()));
    request.metadata_mut().insert("authorization", token.parse().unwrap());
    let mut client = AggregatedDiscoveryServiceClient::new(connect(zone).await);
    let mut responses = client.delta_aggregated_resources(request).await?.into_inner();
    tokio::time::timeout(TIMEOUT, responses.message()).await.unwrap()?.unwrap();
    Ok(responses)
}

/// Opens streams for the service `aaa` until one is rejected, and checks that `web` still connects.
async fn exhaust(zone: &Zone, padding: [usize; 2]) -> Status {
    let mut held = Vec::new();
    for number in 1..40 {
        // Use a new token each time, because the share is per service.
        match open(zone, &token(zone, "aaa", "1h").await, &proxy("aaa", number), padding).await {
            Ok(stream) => held.push(stream),
            Err(status) => {
                assert!(held.len() > 4, "{status}");
                open(zone, &token(zone, "web", "1h").await, &proxy("web", 0), padding)
                    .await
                    .unwrap();
                return status;
            }
        }
    }
    panic!("no stream was rejected");
}

#[tokio::test(flavor = "multi_thread")]
async fn ads_requests_are_limited_by_size_and_by_service() {
    let zone = zone(1 << 20).await;
    let token = token(&zone, "web", "1h").await;
    let large = open(&zone, &token, &web(), [4_000_000, 0]).await.unwrap_err();
    assert!(large.message().contains("the node has 4000"), "{large}");
    let anonymous = open(&zone, "a.b.c", &web(), [4_000_000, 0]).await.unwrap_err();
    assert_eq!(anonymous.code(), Code::Unauthenticated, "it is not read: {anonymous}");
    let status = exhaust(&zone, [0, 3_000_000]).await;
    assert!(status.message().contains("service/aaa or its mesh has used its share"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_of_one_mesh_leave_memory_for_another() {
    let zone = zone(1 << 20).await;
    let other = json!({"type": "Mesh", "name": "other"});
    assert_eq!(zone.put("/meshes/other", &other).await.0, 201);

    let padding = [0, 3_000_000];
    let mut held = Vec::new();
    for number in 1..30 {
        let service = format!("s{number}");
        let token = token(&zone, &service, "1h").await;
        held.push(open(&zone, &token, &proxy(&service, number), padding).await);
    }
    assert!(held.last().unwrap().is_err(), "the mesh is at its limit");

    let token = issue(&zone, "dataplane", json!({"mesh": "other", "validFor": "1h"})).await;
    let mut web = proxy("web", 0);
    web["mesh"] = "other".into();
    open(&zone, &token, &web, padding).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn leaving_proxies_are_charged_for_their_documents() {
    let zone = zone(1 << 30).await;
    let token = token(&zone, "aaa", "1h").await;

    // Unknown names take most of the client's memory, so that a few documents take the rest.
    let mut held = Vec::new();
    for padding in [3_000_000, 150_000] {
        while let Ok(stream) =
            open(&zone, &token, &proxy("aaa", u16::try_from(held.len()).unwrap()), [0, padding])
                .await
        {
            held.push(stream);
        }
    }

    let services = Vec::from_iter((0..1000).map(|number| format!("service-{number:0>90}")));
    let mut leaving = Vec::new();
    for number in 1000..1020 {
        let mut document = proxy("aaa", number);
        document["networking"]["transparentProxying"] = json!({
            "redirectPortInbound": 15006, "redirectPortOutbound": 15001, "reachableServices": services,
        });
        let leave = json!({"mesh": "default", "name": document["name"], "instance": "a"});
        zone.post_with(Some(&token), "/leave", &leave).await;
        leaving.push(zone.connect_with(Some(&token), "a", &document).await.unwrap());
    }

    let closed =
        futures::future::select_all(leaving.iter_mut().map(|envoy| Box::pin(envoy.closed())));
    let error = tokio::time::timeout(TIMEOUT, closed).await.unwrap().0.to_string();
    assert!(error.contains("its share of the memory"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_ends_a_stream_that_waits_for_its_client() {
    const ADS: &str =
        "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources";

    let zone = zone(1 << 20).await;
    let stolen = token(&zone, "web", "1h").await;
    let document = proxy("web", 0);

    // The response repeats the unknown name, which exceeds the client's window.
    let message = first_request(&document, [0, 3_900_000]).encode_to_vec();
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let frame = Bytes::from([&[0], &length[..], &message].concat());
    let frames =
        stream::iter([Ok::<_, Status>(http_body::Frame::data(frame))]).chain(stream::pending());
    let body = tonic::body::Body::new(http_body_util::StreamBody::new(frames));
    let request = higuma_serve::axum::http::Request::post(ADS).header("authorization", &stolen);

    let mut channel = connect(&zone).await;
    std::future::poll_fn(|cx| GrpcService::poll_ready(&mut channel, cx)).await.unwrap();
    let mut response = GrpcService::call(&mut channel, request.body(body).unwrap()).await.unwrap();
    assert!(response.frame().await.unwrap().unwrap().is_data());

    let fresh = token(&zone, "web", "1h").await;
    let request = json!({"instance": "b", "dataplane": document, "adminAddress": "127.0.0.1",
        "adminPort": 9901, "controlPlanes": ["127.0.0.1:5678"]});
    let bootstrap = async || zone.post_with(Some(&fresh), "/bootstrap", &request).await.0;
    assert_eq!(bootstrap().await, 409);

    let id = tokens::token_id(&stolen);
    let url = format!("http://{}/tokens/dataplane/default/revocations/{id}", zone.rest);
    assert_eq!(reqwest::Client::new().put(url).send().await.unwrap().status(), 200);
    // After 30 s, the unread response would close the connection too.
    poll_until("the name is free", Duration::from_secs(20), bootstrap, |status| *status == 200)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn one_service_cannot_use_up_the_state_quota() {
    let status = exhaust(&zone(24 << 10).await, [0, 0]).await;
    assert!(status.message().contains("its share of the zone's storage"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_bodies_are_rejected_before_they_are_buffered() {
    let zone = zone(1 << 20).await;
    let (greedy, web) = (token(&zone, "aaa", "1h").await, token(&zone, "web", "1h").await);
    let ca = reqwest::Certificate::from_pem(zone.ca_pem.as_bytes()).unwrap();
    let client = reqwest::Client::builder().tls_certs_only([ca]).build().unwrap();
    for (token, bytes, count, status) in
        [("", 2_000_000, 1, 401), ("", 100, 60, 401), (&greedy, 2_000_000, 32, 503)]
    {
        let requests = (0..count).map(|_| {
            let never = stream::pending::<std::io::Result<http_body::Frame<Bytes>>>();
            let body = reqwest::Body::wrap(http_body_util::StreamBody::new(never));
            let request = client.post(format!("https://{}/bootstrap", zone.address));
            let request =
                request.header("content-type", "application/json").header("content-length", bytes);
            Box::pin(request.bearer_auth(token).body(body).send())
        });
        let (first, _, _pending) = futures::future::select_all(requests).await;
        assert_eq!(first.unwrap().status(), status, "{count} of {bytes} bytes");
        let request = json!({"mesh": "default", "name": "web-1"});
        assert_eq!(zone.post_with(Some(&web), "/replicas", &request).await.0, 200);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn urgent_updates_reach_a_proxy_whose_outbounds_do_not_fit() {
    let zone = Zone::start_with(tempfile::tempdir().unwrap(), Vec::new(), |args| {
        args.quota.push("mesh.planning=192KiB".parse().unwrap());
    });
    let mtls = json!({"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]});
    let mut mesh = json!({"type": "Mesh", "name": "default", "mtls": mtls});
    assert_eq!(zone.put("/meshes/default", &mesh).await.0, 201);

    let deny = async |caller: &str| {
        let from = json!([
            {"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}},
            {"targetRef": {"kind": "MeshService", "name": caller}, "default": {"action": "Deny"}},
        ]);
        let permission = json!({"type": "MeshTrafficPermission", "mesh": "default", "name": "callers",
            "spec": {"from": from}});
        let (status, body) =
            zone.put("/meshes/default/meshtrafficpermissions/callers", &permission).await;
        assert!(status < 300, "{body}");
    };
    let mentions = |text: &'static str| {
        move |all: &higuma_testkit::Resources| {
            let mut resources = all.values().flat_map(|by_name| by_name.values());
            resources.any(|bytes| String::from_utf8_lossy(bytes).contains(text))
        }
    };

    deny("nobody").await;
    let instance = |number| {
        let mut api = proxy("api", number);
        api["networking"]["address"] = format!("10.0.1.{number}").into();
        api
    };
    let _first = zone.connect("c", &instance(2)).await.unwrap();
    let mut web = proxy("web", 0);
    web["networking"]["address"] = "10.0.0.1".into();
    web["networking"]["transparentProxying"] =
        json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});
    let mut envoy = zone.connect("a", &web).await.unwrap();
    wait_for(&mut envoy.resources, "the first rules", TIMEOUT, mentions("nobody")).await.unwrap();

    wait_for(&mut envoy.resources, "an endpoint", TIMEOUT, mentions("10.0.1.2")).await.unwrap();

    let mut wide = proxy("evil", 1);
    let inbound = |port| json!({"port": port, "servicePort": 8080, "tags": {"kuma.io/service": format!("s{port}")}});
    wide["networking"]["inbound"] = (1000..1128).map(inbound).collect();
    let _wide = zone.connect("b", &wide).await.unwrap();

    let status = async || zone.rest("/_progress").await.to_string();
    let is_frozen = |status: &String| status.matches("new configuration is rejected").count() >= 2;
    poll_until("the rejection of both plans", TIMEOUT, status, is_frozen).await.unwrap();

    let _second = zone.connect("d", &instance(3)).await.unwrap();
    wait_for(&mut envoy.resources, "a new endpoint", TIMEOUT, mentions("10.0.1.3")).await.unwrap();

    deny("intruder").await;
    wait_for(&mut envoy.resources, "the denial", TIMEOUT, mentions("intruder")).await.unwrap();
    wait_for(&mut envoy.resources, "a new filter chain", TIMEOUT, mentions("mtls-1"))
        .await
        .unwrap();

    let secrets = |all: &higuma_testkit::Resources| all["secret"].clone();
    let before = secrets(&envoy.resources.borrow());
    mesh["mtls"]["backends"][0]["dpCert"] = json!({"rotation": {"expiration": "2h"}});
    assert_eq!(zone.put("/meshes/default", &mesh).await.0, 200);
    wait_for(&mut envoy.resources, "a new certificate", TIMEOUT, |all| secrets(all) != before)
        .await
        .unwrap();
    assert!(is_frozen(&status().await));
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_cannot_accumulate_replaced_streams() {
    let zone = Zone::start().await;
    let mut open = Vec::new();
    for _ in 0..8 {
        let mut envoy = zone.connect("a", &web()).await.unwrap();
        let is_configured = |all: &higuma_testkit::Resources| all.contains_key("listener");
        wait_for(&mut envoy.resources, "a listener", TIMEOUT, is_configured).await.unwrap();
        open.push(envoy);
    }

    let error = zone.connect("a", &web()).await.unwrap().closed().await.to_string();
    assert!(error.contains("already has 8 ADS streams"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_limits_the_addresses_that_it_expands() {
    let request = json!({"instance": "a", "dataplane": web(), "adminAddress": "127.0.0.1", "adminPort": 9901,
        "controlPlanes": vec!["127.0.0.1:5678"; 65]});
    let (status, body) = Zone::start().await.post("/bootstrap", &request).await;
    assert_eq!(status, 400, "{body}");
}
