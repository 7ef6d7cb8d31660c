//! Snapshot reception: writes chunks to disk as they arrive, then installs the complete file.

use std::sync::Arc;

use bytes::Bytes;
use openraft::alias::SnapshotOf;
use tokio::sync::{OwnedMutexGuard, mpsc};
use tonic::{Status, Streaming};

use super::node::RaftNode;
use super::state_machine::{SnapshotData, SnapshotFiles, join_blocking};
use super::types::{Types, Vote};
use super::wire;
use crate::host::{self, Directory};
use crate::proto;
use crate::snapshot::{Digest, MAX_CHUNK_BYTES, MAX_SNAPSHOT_BYTES, PartialFile, SnapshotError};

/// Maximum number of chunks waiting to be written.
const MAX_QUEUED_CHUNKS: usize = 4;

/// The sender's description of a snapshot.
struct SnapshotOffer {
    vote: Vote,
    last: proto::LogId,
    digest: Digest,
    bytes: u64,
}

impl TryFrom<proto::SnapshotOffer> for SnapshotOffer {
    type Error = Status;

    fn try_from(wire: proto::SnapshotOffer) -> Result<Self, Status> {
        let malformed = |field: &str| Status::invalid_argument(format!("malformed {field}"));
        let vote: Vote = wire.vote.ok_or_else(|| malformed("vote"))?.into();
        let last = wire.last.ok_or_else(|| malformed("last entry"))?;
        if last.term > vote.leader_id.term {
            return Err(malformed("snapshot: its last term is higher than the sender's term"));
        }
        if wire.bytes > MAX_SNAPSHOT_BYTES {
            return Err(Status::resource_exhausted(format!(
                "a snapshot of {} bytes exceeds the limit of {MAX_SNAPSHOT_BYTES} bytes",
                wire.bytes
            )));
        }
        let digest = wire.digest.as_ref().try_into().map_err(|_| malformed("digest"))?;
        Ok(Self { vote, last, digest, bytes: wire.bytes })
    }
}

/// Returns how many bytes of the offered snapshot have already been received.
pub(super) async fn resume_offset(
    raft_node: &RaftNode,
    offer: proto::SnapshotOffer,
) -> Result<proto::SnapshotWanted, Status> {
    let offer = SnapshotOffer::try_from(offer)?;
    let partial = open_partial(&raft_node.files, &offer).await?;
    Ok(proto::SnapshotWanted { offset: partial.length() })
}

/// Receives a snapshot and installs it.
pub(super) async fn receive(
    raft_node: &RaftNode,
    mut stream: Streaming<proto::SnapshotChunk>,
) -> Result<proto::SnapshotReply, Status> {
    let first = stream.message().await?.ok_or_else(|| Status::invalid_argument("missing chunk"))?;
    let offer = first.offer.clone().ok_or_else(|| Status::invalid_argument("missing offer"))?;
    let offer = SnapshotOffer::try_from(offer)?;
    let partial = open_partial(&raft_node.files, &offer).await?;
    let mut offset = partial.length();
    let (chunk_tx, chunk_rx) = mpsc::channel(MAX_QUEUED_CHUNKS);
    // The writer holds the partial file until the channel closes, so chunks queued when a
    // connection fails are written before a retry requests the offset.
    let writer = host::spawn_blocking_consumer(partial, chunk_rx, |partial, bytes: Bytes| {
        partial.append(&bytes)
    });
    let mut next = Some(first);
    while let Some(chunk) = next {
        let length = chunk.data.len() as u64;
        validate_chunk(&chunk, offset, offer.bytes)?;
        // The writer exits early only on a disk error, which is reported below.
        if chunk_tx.send(chunk.data).await.is_err() {
            break;
        }
        offset += length;
        next = stream.message().await?;
    }
    drop(chunk_tx);
    let partial = writer.await.map_err(|error| Status::internal(error.to_string()))?;
    let partial = partial
        .map_err(|error| Status::internal(format!("failed to write the snapshot: {error}")))?;
    if partial.length() != offer.bytes {
        let (received, bytes) = (partial.length(), offer.bytes);
        return Err(Status::aborted(format!("received only {received} of {bytes} snapshot bytes")));
    }
    install(raft_node, offer, partial).await
}

fn validate_chunk(chunk: &proto::SnapshotChunk, offset: u64, bytes: u64) -> Result<(), Status> {
    let length = chunk.data.len();
    if chunk.offset != offset {
        return Err(Status::aborted(format!(
            "chunk at offset {}, expected offset {offset}",
            chunk.offset
        )));
    }
    if length > MAX_CHUNK_BYTES || offset + length as u64 > bytes {
        return Err(Status::invalid_argument("chunk is too large"));
    }
    if crc32fast::hash(&chunk.data) != chunk.crc {
        return Err(Status::data_loss(format!(
            "the chunk at offset {offset} was corrupted in transit"
        )));
    }
    Ok(())
}

/// Opens the partial file for an offer. Only one snapshot is received at a time.
async fn open_partial(
    files: &Arc<SnapshotFiles>,
    offer: &SnapshotOffer,
) -> Result<PartialFile<Directory>, Status> {
    let busy = || Status::aborted("another snapshot is being received");
    let guard: OwnedMutexGuard<()> =
        files.receive_lock.clone().try_lock_owned().map_err(|_| busy())?;
    let (files, digest, bytes) = (files.clone(), offer.digest, offer.bytes);
    let task = host::spawn_blocking(move || files.open_partial(guard, digest, bytes));
    join_blocking(task).await.map_err(|error| Status::internal(error.to_string()))
}

async fn install(
    raft_node: &RaftNode,
    offer: SnapshotOffer,
    partial: PartialFile<Directory>,
) -> Result<proto::SnapshotReply, Status> {
    let files = raft_node.files.clone();
    let task = host::spawn_blocking(move || files.verify(partial));
    let received = match join_blocking(task).await {
        Ok(received) => received,
        Err(error @ SnapshotError::Corrupt { .. }) => {
            return Err(Status::data_loss(format!("the received snapshot is corrupt: {error}")));
        }
        Err(error) => {
            if matches!(error, SnapshotError::Secret { .. }) {
                // Fatal, because a retransmission would fail to decrypt too.
                raft_node.fatal.raise(&error.to_string());
            }
            return Err(Status::internal(error.to_string()));
        }
    };
    if received.state.position.last != offer.last {
        return Err(Status::invalid_argument("the snapshot's last entry does not match the offer"));
    }
    let meta = wire::snapshot_meta(received.state.position.clone());
    let meta = meta.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let snapshot = SnapshotData::Received(Box::new(received));
    let snapshot = SnapshotOf::<Types, SnapshotData> { meta, snapshot };
    let response = raft_node.raft.install_full_snapshot(offer.vote, snapshot).await;
    let response = response.map_err(|error| Status::internal(error.to_string()))?;
    Ok(proto::SnapshotReply { vote: Some(response.vote.into()) })
}
