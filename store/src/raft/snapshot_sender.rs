//! Resumable, rate-limited snapshot transfer to a member that is behind the start of the log.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use openraft::alias::VoteOf;
use openraft::errors::{NetworkError, RPCError, Timeout};
use openraft::network::{RPCOption, RPCTypes};
use openraft::raft::SnapshotResponse;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use super::network::{PeerConnection, malformed, rpc_error};
use super::state_machine::SnapshotData;
use super::types::Types;
use crate::host::{self, Directory};
use crate::log::disk::{Disk, DiskFile as _};
use crate::proto;
use crate::snapshot::{MAX_CHUNK_BYTES, SnapshotFile};

/// Transfer rate limit. It sends 100,000 resources in under a second and uses less than half of a
/// gigabit link.
const MAX_BYTES_PER_SECOND: u64 = 50 << 20;
/// A slower transfer times out and is resumed from the receiver's offset.
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;
/// Chunks read ahead of the network.
const READ_AHEAD_CHUNKS: usize = 4;

type File = SnapshotFile<<Directory as Disk>::File>;

impl PeerConnection {
    /// Sends a snapshot and returns the receiver's response once it is installed.
    pub(super) async fn send_snapshot(
        &self,
        vote: VoteOf<Types>,
        snapshot: SnapshotData,
        option: &RPCOption,
    ) -> Result<SnapshotResponse<Types>, RPCError<Types>> {
        let SnapshotData::Stored(stored) = snapshot else {
            let reason = "cannot send a snapshot that is not stored yet";
            return Err(NetworkError::from_string(reason).into());
        };
        let offer = proto::SnapshotOffer {
            vote: Some(vote.into()),
            last: Some(stored.position.last),
            digest: Bytes::copy_from_slice(&stored.digest),
            bytes: stored.bytes,
        };
        let request = offer.clone();
        let resume = self
            .call(RPCTypes::InstallSnapshot, option, |mut client| async move {
                client.offer_snapshot(request).await
            })
            .await?;
        if resume.offset > stored.bytes {
            return Err(malformed("snapshot offset"));
        }
        let remaining = stored.bytes - resume.offset;
        tracing::info!(
            to = self.to,
            index = stored.position.last.index,
            remaining,
            "sending snapshot"
        );
        let timeout = option.hard_ttl() + Duration::from_secs(remaining / MIN_BYTES_PER_SECOND);
        let (chunks, stream) = mpsc::channel(READ_AHEAD_CHUNKS);
        let mut client = self.client.clone().map_err(NetworkError::from_string)?;
        let transfer = async {
            let read = read_chunks(offer, stored, resume.offset, chunks);
            let (read, reply) =
                tokio::join!(read, client.send_snapshot(ReceiverStream::new(stream)));
            read.map_err(|error| RPCError::from(NetworkError::new(&error)))?;
            reply.map_err(|status| rpc_error(&status))
        };
        let Ok(reply) = tokio::time::timeout(timeout, transfer).await else {
            let action = RPCTypes::InstallSnapshot;
            return Err(Timeout { action, id: self.from, target: self.to, timeout }.into());
        };
        let vote = reply?.into_inner().vote.ok_or_else(|| malformed("snapshot reply"))?;
        Ok(SnapshotResponse { vote: vote.into() })
    }
}

/// Reads the file from `offset` into `chunks` at the rate limit, until done or the channel closes.
async fn read_chunks(
    offer: proto::SnapshotOffer,
    stored: Arc<File>,
    offset: u64,
    chunks: mpsc::Sender<proto::SnapshotChunk>,
) -> std::io::Result<()> {
    let started = Instant::now();
    let (mut position, mut offer) = (offset, Some(offer));
    // Send a first chunk even if the receiver has all the data, because it carries the offer.
    while offer.is_some() || position < stored.bytes {
        let remaining = usize::try_from(stored.bytes - position).unwrap_or(MAX_CHUNK_BYTES);
        let mut data = BytesMut::zeroed(remaining.min(MAX_CHUNK_BYTES));
        let file = stored.clone();
        let read = host::spawn_blocking(move || {
            file.file.read_at(&mut data, position).map(|()| data.freeze())
        });
        let data = read.await.map_err(std::io::Error::other)??;
        let (crc, length) = (crc32fast::hash(&data), data.len() as u64);
        let chunk = proto::SnapshotChunk { offer: offer.take(), offset: position, crc, data };
        if chunks.send(chunk).await.is_err() {
            return Ok(());
        }
        position += length;
        let pace = Duration::from_millis((position - offset) * 1000 / MAX_BYTES_PER_SECOND);
        tokio::time::sleep_until(started + pace).await;
    }
    Ok(())
}
