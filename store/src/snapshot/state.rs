//! Conversion between the state machine and the sections of a snapshot file.

use std::sync::Arc;

use bytes::Bytes;
use higuma_model::{
    ClusterId, ClusterVersion, Contents, Encryption, Epoch, Key, KeyedRequest, Outcome, RequestId,
    Resource, SecretsKeyId, Snapshot, SyncBatch, Timestamp, Tombstone, Upstream,
};
use prost::Message;

use super::error::FormatError;
use super::frame::{Digest, Header, Reader, Sink, Writer};
use crate::codec::{
    cluster_bytes, cluster_id, decode_all, digest, digest_bytes, request_id, required_position,
};
use crate::machine::Machine;
use crate::proto;
use crate::secrets::SecretsKeys;

/// Known section kinds. Numbers are never reused.
mod section {
    pub(super) const STATE: u32 = 1;
    pub(super) const EPOCHS: u32 = 2;
    pub(super) const CURSORS: u32 = 3;
    pub(super) const RESOURCES: u32 = 4;
    pub(super) const TOMBSTONES: u32 = 5;
    pub(super) const RESULTS: u32 = 6;
    pub(super) const KEYED: u32 = 7;
    pub(super) const PREDECESSORS: u32 = 8;
    pub(super) const UPGRADED: u32 = 9;
    pub(super) const ENCRYPTION: u32 = 10;
    pub(super) const REPLACED: u32 = 11;
    pub(super) const STAGED: u32 = 12;

    pub(super) const ALL: [u32; 12] = [
        STATE,
        EPOCHS,
        CURSORS,
        RESOURCES,
        TOMBSTONES,
        RESULTS,
        KEYED,
        PREDECESSORS,
        UPGRADED,
        ENCRYPTION,
        REPLACED,
        STAGED,
    ];
}

/// A snapshot's log position and the membership at that position.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct SnapshotPosition {
    pub(crate) last: proto::LogId,
    pub(crate) membership_at: Option<proto::LogId>,
    pub(crate) membership: proto::Membership,
}

/// Everything a node needs to resume from a log entry.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct State {
    pub(crate) position: SnapshotPosition,
    pub(crate) machine: Machine,
}

impl State {
    /// Streams the snapshot file to `sink`. The encoding is deterministic.
    pub(super) fn encode<'a>(&self, sink: &'a mut Sink<'a>) -> std::io::Result<Digest> {
        let mut out = Writer::new(sink, &self.header())?;
        write(self.machine.snapshot(), &mut out)?;
        out.finish()
    }

    fn header(&self) -> proto::SnapshotHeader {
        let snapshot = self.machine.snapshot();
        proto::SnapshotHeader {
            cluster: cluster_bytes(snapshot.cluster()),
            last: Some(self.position.last),
            membership_at: self.position.membership_at,
            membership: Some(self.position.membership.clone()),
            base: self.machine.base(),
            epoch_term: self.machine.epoch_term(),
            compacted: self.machine.compacted(),
            sections: sections(snapshot),
        }
    }

    /// Decodes and verifies a snapshot of `cluster`, and returns it with its digest.
    pub(super) fn decode(
        bytes: Bytes,
        cluster: ClusterId,
        keys: &SecretsKeys,
    ) -> Result<(Self, Digest), FormatError> {
        let DecodedSnapshot { header, position, mut contents, digest } =
            DecodedSnapshot::decode(bytes, cluster)?;
        keys.decrypt_contents(&mut contents).map_err(FormatError::Secret)?;
        let machine = Machine::from_snapshot(contents.into(), header.base, header.epoch_term)
            .with_compacted(header.compacted)
            .with_keys(keys.clone());
        Ok((Self { position, machine }, digest))
    }
}

/// A decoded and verified snapshot whose secrets have not been decrypted yet.
pub(super) struct DecodedSnapshot {
    header: proto::SnapshotHeader,
    pub(super) position: SnapshotPosition,
    contents: Contents,
    pub(super) digest: Digest,
}

impl DecodedSnapshot {
    pub(super) fn decode(bytes: Bytes, cluster: ClusterId) -> Result<Self, FormatError> {
        let (reader, position) = open(bytes, cluster)?;
        let header = reader.header.clone();
        let (contents, digest) = read(reader, cluster)?;
        Ok(Self { header, position, contents, digest })
    }
}

/// Verifies a file like [`DecodedSnapshot::decode`], without keeping the records in memory.
pub(super) fn verify(
    bytes: Bytes,
    cluster: ClusterId,
) -> Result<(SnapshotPosition, Digest), FormatError> {
    let (reader, position) = open(bytes, cluster)?;
    let digest =
        reader.read(&mut |kind, record| read_record(&mut Contents::new(cluster), kind, record))?;
    Ok((position, digest))
}

fn open(
    bytes: Bytes,
    cluster: ClusterId,
) -> Result<(Reader<proto::SnapshotHeader>, SnapshotPosition), FormatError> {
    let reader = Reader::<proto::SnapshotHeader>::open(bytes)?;
    let header = &reader.header;
    let found = decode_cluster_id(&header.cluster)?;
    if found != cluster {
        return Err(FormatError::WrongCluster { found, expected: cluster });
    }
    let missing_last = || FormatError::Unsupported("missing last entry in header".to_owned());
    let position = SnapshotPosition {
        last: header.last.ok_or_else(missing_last)?,
        membership_at: header.membership_at,
        membership: header.membership.clone().unwrap_or_default(),
    };
    Ok((reader, position))
}

/// Writes a snapshot's records in the order listed by [`sections`].
pub(super) fn write(snapshot: &Snapshot, out: &mut Writer<'_>) -> std::io::Result<()> {
    let state = proto::SnapshotState {
        version: snapshot.version(),
        horizon: snapshot.horizon(),
        upstream: snapshot.upstream().map(Into::into),
        results_horizon_ms: snapshot.results_horizon().0,
    };
    out.record(section::STATE, &state)?;
    for Epoch { nonce, since } in snapshot.epochs().copied() {
        out.record(section::EPOCHS, &proto::SnapshotEpoch { nonce, since })?;
    }
    for (zone, position) in snapshot.cursors() {
        let (zone, position) = (zone.to_string(), Some((*position).into()));
        out.record(section::CURSORS, &proto::SnapshotCursor { zone, position })?;
    }
    for resource in snapshot.iter() {
        out.record(section::RESOURCES, &proto::Resource::from(&**resource))?;
    }
    for (key, Tombstone { owner, version }) in snapshot.tombstones() {
        let (key, owner) = (Some(key.into()), Some(owner.into()));
        let record = proto::SnapshotTombstone { key, owner, version: *version };
        out.record(section::TOMBSTONES, &record)?;
    }
    for (id, outcome) in snapshot.results() {
        let (id, outcome) = (Some(id.into()), Some(outcome.into()));
        out.record(section::RESULTS, &proto::SnapshotResult { id, outcome })?;
    }
    for (key, first) in snapshot.keyed_requests() {
        let record = proto::SnapshotKeyed {
            key: digest_bytes(*key),
            id: Some((&first.id).into()),
            request: digest_bytes(first.request),
            version: first.version,
            effects: first.effects.iter().map(Into::into).collect(),
        };
        out.record(section::KEYED, &record)?;
    }
    for position in snapshot.predecessors() {
        out.record(section::PREDECESSORS, &proto::Position::from(*position))?;
    }
    if snapshot.cluster_version() > ClusterVersion::FIRST {
        let cluster_version = snapshot.cluster_version().0;
        out.record(section::UPGRADED, &proto::SnapshotUpgraded { cluster_version })?;
    }
    if let Some(Encryption { key, since }) = snapshot.encryption() {
        out.record(section::ENCRYPTION, &proto::SnapshotEncryption { key: key.0, since })?;
    }
    for (zone, stores) in snapshot.replaced() {
        let stores = stores.iter().map(|store| cluster_bytes(*store)).collect();
        out.record(section::REPLACED, &proto::SnapshotReplaced { zone: zone.to_string(), stores })?;
    }
    for batch in snapshot.staged_batches() {
        write_staged(&batch, out)?;
    }
    Ok(())
}

/// Writes a record for the position and one for each change, because a record's size is limited.
fn write_staged(batch: &SyncBatch, out: &mut Writer<'_>) -> std::io::Result<()> {
    let mut empty = proto::SyncBatch::from(batch);
    let upserts = std::mem::take(&mut empty.upserts);
    let removed = std::mem::take(&mut empty.removed);
    out.record(section::STAGED, &empty)?;

    for resource in upserts {
        let record = proto::SyncBatch { upserts: vec![resource], ..empty.clone() };
        out.record(section::STAGED, &record)?;
    }
    for key in removed {
        out.record(section::STAGED, &proto::SyncBatch { removed: vec![key], ..empty.clone() })?;
    }
    Ok(())
}

pub(super) fn sections(snapshot: &Snapshot) -> Vec<proto::SnapshotSection> {
    let mut counts = vec![
        (section::STATE, 1),
        (section::EPOCHS, snapshot.epochs().count()),
        (section::CURSORS, snapshot.cursors().len()),
        (section::RESOURCES, snapshot.len()),
        (section::TOMBSTONES, snapshot.tombstones().len()),
        (section::RESULTS, snapshot.results().len()),
        (section::KEYED, snapshot.keyed_requests().len()),
    ];
    // Omit these sections when empty, so that older releases can still read the file.
    let predecessors = snapshot.predecessors().len();
    counts.extend((predecessors > 0).then_some((section::PREDECESSORS, predecessors)));
    let is_upgraded = snapshot.cluster_version() > ClusterVersion::FIRST;
    counts.extend(is_upgraded.then_some((section::UPGRADED, 1)));
    counts.extend(snapshot.encryption().map(|_| (section::ENCRYPTION, 1)));
    let replaced = snapshot.replaced().len();
    counts.extend((replaced > 0).then_some((section::REPLACED, replaced)));
    let batches = snapshot.staged_batches();
    let staged = batches.iter().map(|batch| 1 + batch.upserts.len() + batch.removed.len()).sum();
    counts.extend((staged > 0).then_some((section::STAGED, staged)));
    let section = |(kind, records)| proto::SnapshotSection { kind, records: records as u64 };
    counts.into_iter().map(section).collect()
}

/// Reads all sections and returns the contents and the file's digest. Does not decrypt secrets.
pub(super) fn read<H: Header>(
    reader: Reader<H>,
    cluster: ClusterId,
) -> Result<(Contents, Digest), FormatError> {
    let unknown = reader.header.sections().iter().find(|s| !section::ALL.contains(&s.kind));
    if let Some(unknown) = unknown {
        return Err(FormatError::Section(unknown.kind));
    }
    let mut contents = Contents::new(cluster);
    let digest = reader.read(&mut |kind, record| {
        read_record(&mut contents, kind, record)
            .map_err(|reason| format!("{reason} in section {kind}"))
    })?;
    Ok((contents, digest))
}

pub(super) fn decode_cluster_id(bytes: &Bytes) -> Result<ClusterId, FormatError> {
    cluster_id(bytes)
        .map_err(|_| FormatError::Unsupported("invalid cluster ID in header".to_owned()))
}

/// Decodes one record into `contents`.
fn read_record(contents: &mut Contents, kind: u32, record: Bytes) -> Result<(), String> {
    match kind {
        section::STATE => {
            let state: proto::SnapshotState = decode_message(record)?;
            contents.version = state.version;
            contents.horizon = state.horizon;
            contents.upstream =
                state.upstream.map(|upstream| decode_position(Some(upstream))).transpose()?;
            contents.results_horizon = Timestamp(state.results_horizon_ms);
        }
        section::EPOCHS => {
            let proto::SnapshotEpoch { nonce, since } = decode_message(record)?;
            contents.epochs.push(Epoch { nonce, since });
        }
        section::CURSORS => {
            let cursor: proto::SnapshotCursor = decode_message(record)?;
            contents.cursors.push((cursor.zone.into(), decode_position(cursor.position)?));
        }
        section::RESOURCES => {
            let resource: proto::Resource = decode_message(record)?;
            let resource = Resource::try_from(resource).map_err(|e| e.to_string())?;
            contents.resources.push(Arc::new(resource));
        }
        section::TOMBSTONES => {
            let tombstone: proto::SnapshotTombstone = decode_message(record)?;
            let key: Key = tombstone.key.ok_or("missing key")?.try_into().map_err(describe)?;
            let owner = tombstone.owner.ok_or("missing owner")?.into();
            contents.tombstones.push((key, Tombstone { owner, version: tombstone.version }));
        }
        section::RESULTS => {
            let result: proto::SnapshotResult = decode_message(record)?;
            let id: RequestId = request_id(result.id).map_err(describe)?;
            let outcome: Outcome =
                result.outcome.ok_or("missing outcome")?.try_into().map_err(describe)?;
            contents.results.push((id, outcome));
        }
        section::KEYED => {
            let keyed: proto::SnapshotKeyed = decode_message(record)?;
            let first = KeyedRequest {
                id: request_id(keyed.id).map_err(describe)?,
                request: digest(&keyed.request).map_err(describe)?,
                version: keyed.version,
                effects: decode_all(keyed.effects).map_err(describe)?.into(),
            };
            contents.keyed.push((digest(&keyed.key).map_err(describe)?, first));
        }
        section::PREDECESSORS => {
            let predecessor: proto::Position = decode_message(record)?;
            contents.predecessors.push(decode_position(Some(predecessor))?);
        }
        section::ENCRYPTION => {
            let proto::SnapshotEncryption { key, since } = decode_message(record)?;
            contents.encryption = Some(Encryption { key: SecretsKeyId(key), since });
        }
        section::REPLACED => {
            let proto::SnapshotReplaced { zone, stores } = decode_message(record)?;
            let stores: Result<_, _> = stores.iter().map(cluster_id).collect();
            contents.replaced.push((zone.into(), stores.map_err(describe)?));
        }
        section::STAGED => {
            let batch: proto::SyncBatch = decode_message(record)?;
            contents.staged.push(batch.try_into().map_err(describe)?);
        }
        section::UPGRADED => {
            let upgraded: proto::SnapshotUpgraded = decode_message(record)?;
            contents.cluster_version = ClusterVersion(upgraded.cluster_version);
        }
        unknown => return Err(format!("unknown record kind {unknown}")),
    }
    Ok(())
}

fn decode_message<M: Message + Default>(record: Bytes) -> Result<M, String> {
    M::decode(record).map_err(|error| error.to_string())
}

fn decode_position(wire: Option<proto::Position>) -> Result<Upstream, String> {
    required_position(wire).map_err(describe)
}

fn describe(error: impl std::fmt::Display) -> String {
    error.to_string()
}
