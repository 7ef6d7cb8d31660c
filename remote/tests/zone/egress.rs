//! The start of an egress or another proxy, and the label that marks it until it listens.

use higuma_testkit::{AdsClient, AdsStream, XdsType};
use tonic::transport::Endpoint;

use super::*;

fn egress_client() -> AdsClient {
    let document = json!({
        "type": "ZoneEgress",
        "name": "egress-1",
        "networking": {"address": "10.1.0.9", "port": 10002},
    });
    AdsClient::new(&[
        ("dataplane.resource", document.to_string()),
        ("higuma.instance", "a".to_owned()),
    ])
}

/// Opens a stream as an Envoy that has a cluster from an earlier stream.
async fn resume(zone: &Zone, client: &mut AdsClient) -> AdsStream {
    let mut requests = client.connect();
    requests[0].initial_resource_versions.insert("earlier".to_owned(), "1".to_owned());
    AdsStream::open(channel(zone).await, None, requests).await.unwrap()
}

async fn channel(zone: &Zone) -> tonic::transport::Channel {
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(&zone.ca_pem));
    let endpoint = Endpoint::from_shared(format!("https://{}", zone.address)).unwrap();
    let endpoint = endpoint.tls_config(tls).unwrap();
    let connect = async || endpoint.connect().await;
    poll_until("a connection", TIMEOUT, connect, Result::is_ok).await.unwrap().unwrap()
}

/// Waits until the zone has stored the effect of all streams that are open.
async fn wait_for_registrar(zone: &Zone) {
    let mut later = zone.connect("b", &web()).await.unwrap();
    let is_configured = |all: &higuma_testkit::Resources| all.contains_key("listener");
    wait_for(&mut later.resources, "a later proxy", TIMEOUT, is_configured).await.unwrap();
}

async fn is_starting(zone: &Zone) -> bool {
    let egress = zone.rest("/zoneegresses/egress-1").await;
    assert_eq!(egress["name"], "egress-1", "{egress}");
    egress["labels"]["higuma.io/starting"] == "true"
}

#[tokio::test(flavor = "multi_thread")]
async fn egress_is_starting_until_it_has_its_listener_even_if_it_reconnects() {
    let zone = Zone::start().await;
    let mut client = egress_client();
    let mut first = AdsStream::open(channel(&zone).await, None, client.connect()).await.unwrap();
    first.receive().await.unwrap();
    assert!(is_starting(&zone).await);

    let mut second = resume(&zone, &mut client).await;
    let mut response = second.receive().await.unwrap();
    wait_for_registrar(&zone).await;
    assert!(is_starting(&zone).await, "the egress has acknowledged nothing");

    let accept_all = async {
        loop {
            second.send(client.accept(&response).unwrap());
            response = second.receive().await.unwrap();
        }
    };
    let starting = async || is_starting(&zone).await;
    tokio::select! {
        () = accept_all => {}
        result = poll_until("the label's removal", TIMEOUT, starting, |starting| !starting) => {
            result.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn running_egress_is_not_starting_when_it_reconnects() {
    let zone = Zone::start().await;
    let mut stream = resume(&zone, &mut egress_client()).await;
    stream.receive().await.unwrap();

    assert!(!is_starting(&zone).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn egress_starts_although_a_mesh_adds_services_faster_than_it_loads_them() {
    let zone = Zone::start_in(tempfile::tempdir().unwrap(), Vec::new());
    let mtls = json!({"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]});
    let mesh = json!({"type": "Mesh", "name": "default", "mtls": mtls});
    assert_eq!(zone.put("/meshes/default", &mesh).await.0, 201);

    let rename_service = async |number: usize| {
        let service = json!({"type": "ExternalService", "mesh": "default", "name": "partner",
            "tags": {"kuma.io/service": format!("partner-{number}")}, "networking": {"address": "192.0.2.1:80"}});
        let (status, body) = zone.put("/meshes/default/external-services/partner", &service).await;
        assert!(status < 300, "{body}");
        wait_for_registrar(&zone).await;
    };
    rename_service(0).await;

    let mut client = egress_client();
    let mut stream = AdsStream::open(channel(&zone).await, None, client.connect()).await.unwrap();
    for number in 1..10 {
        let response = stream.receive().await.unwrap();
        if XdsType::from_url(&response.type_url) == Some(XdsType::Listener) {
            return;
        }
        rename_service(number).await;
        stream.send(client.accept(&response).unwrap());
    }
    panic!("the egress got no listener");
}

#[tokio::test(flavor = "multi_thread")]
async fn sidecar_and_ingress_are_starting_until_they_have_their_listeners() {
    let zone = Zone::start().await;
    let networking = json!({"address": "10.1.0.9", "port": 10001,
        "advertisedAddress": "10.1.0.9", "advertisedPort": 10001});
    let ingress = json!({"type": "ZoneIngress", "name": "ingress-1", "networking": networking});

    for (document, path) in [
        (web(), "/meshes/default/dataplanes/web-1/_overview"),
        (ingress, "/zoneingresses/ingress-1"),
    ] {
        let mut client = AdsClient::new(&[
            ("dataplane.resource", document.to_string()),
            ("higuma.instance", "a".to_owned()),
        ]);
        let mut stream =
            AdsStream::open(channel(&zone).await, None, client.connect()).await.unwrap();
        let mut response = stream.receive().await.unwrap();
        let starting = async || zone.rest(path).await["labels"]["higuma.io/starting"] == "true";
        assert!(starting().await, "{path}");

        let accept_all = async {
            loop {
                stream.send(client.accept(&response).unwrap());
                response = stream.receive().await.unwrap();
            }
        };
        tokio::select! {
            () = accept_all => {}
            result = poll_until("the label's removal", TIMEOUT, starting, |starting| !starting) => {
                result.unwrap();
            }
        }
    }
}
