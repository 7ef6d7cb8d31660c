//! Tests of per-zone resource limits.

use higuma_kds::proto::kuma::mesh::v1alpha1::kds_sync_service_client::KdsSyncServiceClient;

use super::*;
use crate::kds::MAX_CALLS;

#[tokio::test(flavor = "multi_thread")]
async fn streams_are_limited_per_zone_across_connections() {
    let global = Global::start().await;
    let open = async |zone: &str| {
        let client = KdsSyncServiceClient::connect(format!("http://{}", global.address)).await;
        let (sender, requests) = futures::channel::mpsc::channel(1);
        let mut call = tonic::Request::new(requests);
        call.metadata_mut().insert("client-id", zone.parse().unwrap());
        call.metadata_mut().insert("features", "higuma-commit".parse().unwrap());
        client.unwrap().global_to_zone_sync(call).await.map(|responses| (sender, responses))
    };
    let mut streams = Vec::new();
    for _ in 0..MAX_CALLS {
        streams.push(open("east").await.unwrap());
    }
    assert_eq!(open("east").await.unwrap_err().code(), tonic::Code::ResourceExhausted);
    open("west").await.unwrap();
    streams.pop();
    poll_until("a free slot", TIMEOUT, || open("east"), Result::is_ok).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn zone_is_limited_to_half_of_quota() {
    let mut global = Global::start().await;
    let batch = |zone: &str, name: &str, version: u64| Batch {
        direction: Direction::ToGlobal(zone.into()),
        position: Upstream { cluster: ClusterId(zone.as_bytes()[0].into()), epoch: 1, version },
        from: None,
        replaces: None,
        upserts: vec![testing::dataplane(name).inbound(80).resource(Owner::zone(zone), version)],
        removed: vec![],
        rejected: vec![],
        is_partial: false,
        adoption_part: None,
    };
    global.registry.quota = 3 * batch("east", "a", 1).upserts[0].size() as u64;
    for (zone, name) in [("east", "a"), ("west", "b")] {
        put(&global.store, Role::Global, zone, &Zone::default()).await;
        global.registry.apply(batch(zone, name, 1)).await.unwrap();
    }
    let error = global.registry.apply(batch("east", "c", 2)).await.unwrap_err();
    assert!(error.to_string().contains("--state-quota"), "{error}");
    global.registry.apply(batch("east", "a", 2)).await.expect("an update that does not grow");
}

#[tokio::test(flavor = "multi_thread")]
async fn staged_changes_count_toward_quota() {
    let mut global = Global::start().await;
    let part = |name: &str, version: u64| Batch {
        direction: Direction::ToGlobal("east".into()),
        position: Upstream { cluster: ClusterId(7), epoch: 1, version },
        from: None,
        replaces: None,
        upserts: vec![testing::dataplane(name).inbound(80).resource(Owner::zone("east"), version)],
        removed: vec![],
        rejected: vec![],
        is_partial: true,
        adoption_part: None,
    };
    global.registry.quota = 3 * part("a", 1).upserts[0].size() as u64;
    put(&global.store, Role::Global, "east", &Zone::default()).await;

    global.registry.apply(part("a", 1)).await.unwrap();
    let error = global.registry.apply(part("b", 2)).await.unwrap_err();
    assert!(error.to_string().contains("--state-quota"), "{error}");
}
