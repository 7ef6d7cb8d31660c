//! The label that marks an egress until it listens.

use higuma_testkit::{AdsClient, AdsStream};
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
