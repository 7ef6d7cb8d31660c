//! Recovery of zone-owned resources from the global when a zone starts with an empty store.

use std::sync::Arc;
use std::time::Duration;

use higuma_model::{ClusterId, Kind, attribute_to_zone};
use tonic::Code;
use tonic::codec::CompressionEncoding;
use tonic::transport::Channel;

use super::Disconnect;
use crate::hello::Hello;
use crate::inbox::ClientInbox;
use crate::proto::higuma::kds::v1::OwnedRequest;
use crate::proto::higuma::kds::v1::owned_client::OwnedClient;
use crate::server::MAX_MESSAGE_BYTES;
use crate::wire::{self, Direction};

/// Time allowed for each response, which holds about 1 MiB.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

async fn with_timeout<T>(response: impl Future<Output = T>) -> Result<T, Disconnect> {
    tokio::time::timeout(RESPONSE_TIMEOUT, response).await.map_err(|_| {
        let seconds = RESPONSE_TIMEOUT.as_secs();
        Disconnect::Failed(format!("recovery of zone-owned resources timed out after {seconds} s"))
    })
}

pub(super) async fn recover(
    zone: &Arc<str>,
    store: ClusterId,
    inbox: &dyn ClientInbox,
    channel: Channel,
) -> Result<(), Disconnect> {
    let mut client = OwnedClient::new(channel)
        .accept_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(MAX_MESSAGE_BYTES);
    let mut call = tonic::Request::new(OwnedRequest {});
    Hello::write(zone, Some(store), None, call.metadata_mut());
    let response = match with_timeout(client.list(call)).await? {
        // Older global nodes do not support replacing a zone's store.
        Err(status) if status.code() == Code::Unimplemented => return Ok(()),
        response => response?,
    };
    let (mut lists, mut recovered) = (response.into_inner(), 0);
    let direction = Direction::ToGlobal(zone.clone());
    while let Some(list) = with_timeout(lists.message()).await?? {
        let kind = list.type_url.parse::<Kind>().ok();
        let Some(kind) = kind.filter(|kind| direction.kinds().contains(kind)) else { continue };
        let mut owned = Vec::with_capacity(list.resources.len());
        for entry in &list.resources {
            let decoded = wire::decode(&direction, kind, entry).and_then(|resource| {
                attribute_to_zone(resource, zone).map_err(|violation| violation.to_string())
            });
            match decoded {
                Ok(resource) => owned.push(resource),
                Err(reason) => {
                    tracing::warn!(%kind, name = entry.name, reason, "failed to recover resource");
                }
            }
        }
        recovered += owned.len();
        let result = inbox.recover_owned(owned).await;
        result.map_err(|error| Disconnect::Failed(error.to_string()))?;
    }
    if recovered > 0 {
        tracing::info!(recovered, "recovered zone-owned resources from the global");
    }
    Ok(())
}
