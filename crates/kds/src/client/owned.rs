//! A control plane without any state takes back what its zone owns: another one had it, and is gone.

use std::sync::Arc;
use std::time::Duration;

use higuma_model::{ClusterId, Kind};
use tonic::Code;
use tonic::codec::CompressionEncoding;
use tonic::transport::Channel;

use super::Ended;
use crate::hello::Hello;
use crate::inbox::ZoneEnd;
use crate::proto::higuma::kds::v1::OwnedRequest;
use crate::proto::higuma::kds::v1::owned_client::OwnedClient;
use crate::server::MAX_MESSAGE_BYTES;
use crate::wire::{self, Direction};

/// How long one node may take for all of it: some 100 MB, with this end's disk.
const PATIENCE: Duration = Duration::from_secs(60);

pub(super) async fn take_back(
    zone: &Arc<str>,
    store: ClusterId,
    end: &dyn ZoneEnd,
    channel: Channel,
) -> Result<(), Ended> {
    let taken = tokio::time::timeout(PATIENCE, take(zone, store, end, channel)).await;
    taken.unwrap_or_else(|_| {
        let seconds = PATIENCE.as_secs();
        Err(Ended::Broken(format!("it did not give back what this zone owns within {seconds} s")))
    })
}

async fn take(
    zone: &Arc<str>,
    store: ClusterId,
    end: &dyn ZoneEnd,
    channel: Channel,
) -> Result<(), Ended> {
    let mut client = OwnedClient::new(channel)
        .accept_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(MAX_MESSAGE_BYTES);
    let mut call = tonic::Request::new(OwnedRequest {});
    Hello::write(zone, Some(store), None, call.metadata_mut());
    let answer = match client.list(call).await {
        // A global of an earlier version, which lets no store take the place of another.
        Err(status) if status.code() == Code::Unimplemented => return Ok(()),
        answer => answer?,
    };
    let (mut lists, mut taken) = (answer.into_inner(), 0);
    let direction = Direction::ToGlobal(zone.clone());
    while let Some(list) = lists.message().await? {
        let kind = list.type_url.parse::<Kind>().ok();
        let Some(kind) = kind.filter(|kind| direction.kinds().contains(kind)) else { continue };
        let mut owned = Vec::with_capacity(list.resources.len());
        for entry in &list.resources {
            match wire::decode(&direction, kind, entry) {
                Ok(resource) => owned.push(resource),
                Err(reason) => {
                    tracing::warn!(%kind, name = entry.name, reason, "it can't be taken back");
                }
            }
        }
        taken += owned.len();
        let written = end.take_back(owned).await;
        written.map_err(|error| Ended::Broken(error.to_string()))?;
    }
    if taken > 0 {
        tracing::info!(taken, "the global gave back what this zone owns");
    }
    Ok(())
}
