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
