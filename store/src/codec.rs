//! Encoding of transactions and outcomes: protobuf, framed with a format byte and a CRC.

mod encryption;
mod outcome;
mod request;
mod resource;

pub(crate) use encryption::{Encrypt, encode_encrypt, peek_encrypt};
pub(crate) use request::{digest, digest_bytes};
pub(crate) use resource::required_position;

use bytes::{BufMut, Bytes, BytesMut};
use higuma_model::{
    Check, ClusterId, ClusterVersion, Key, Kind, MAX_ENTRY_BYTES, Operation, Origin, Owner,
    RequestId, Timestamp, Transaction, WriteOptions,
};
use prost::Message;

use crate::proto;
use crate::secrets::DecryptError;

/// Format version of a framed command. Nodes reject unknown formats.
const FORMAT: u8 = 1;

/// First protobuf tag of an upgrade command: field 4, length-delimited.
const UPGRADE_TAG: u8 = 4 << 3 | 2;

/// Format byte, then the CRC-32 (IEEE, little-endian) of the body.
const FRAME_HEADER_BYTES: usize = 5;

/// A transaction that is too large for one entry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the change is {bytes} bytes, which exceeds the transaction limit of {MAX_ENTRY_BYTES} \
     bytes; split it"
)]
pub struct EntryTooLarge {
    pub bytes: usize,
}

/// An error decoding a command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("unsupported format {0}; upgrade this node")]
    Format(u8),
    #[error("checksum mismatch: the data is corrupt")]
    Corrupt,
    #[error("unknown command or field value ({0}); upgrade this node")]
    Unknown(&'static str),
    #[error(transparent)]
    Secret(#[from] DecryptError),
}

/// The command in a log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Command {
    Transaction(Box<Transaction>, Origin),
    /// Discards the history before this version.
    Compact(u64),
    Encrypt(Encrypt),
    /// Raises the cluster version to one that every member supports.
    Upgrade(ClusterVersion),
}

/// Encodes a transaction and its origin.
pub(crate) fn encode_with_origin(
    transaction: &Transaction,
    origin: &Origin,
) -> Result<Bytes, EntryTooLarge> {
    let kind = proto::command::Kind::Transaction(transaction.into());
    let known_origin = (*origin != Origin::default()).then(|| origin.into());
    encode_frame(&proto::Command { kind: Some(kind), origin: known_origin })
}

pub(crate) fn encode_compact(version: u64) -> Result<Bytes, EntryTooLarge> {
    let kind = proto::command::Kind::Compact(proto::Compact { version });
    encode_frame(&proto::Command { kind: Some(kind), origin: None })
}

pub(crate) fn encode_upgrade(to: ClusterVersion) -> Result<Bytes, EntryTooLarge> {
    let kind = proto::command::Kind::Upgrade(proto::Upgrade { cluster_version: to.0 });
    encode_frame(&proto::Command { kind: Some(kind), origin: None })
}

/// Returns the target cluster version of an upgrade command. Other commands are not decoded.
pub(crate) fn peek_upgrade(framed: &Bytes) -> Option<ClusterVersion> {
    let first_tag = framed.get(FRAME_HEADER_BYTES).copied();
    match first_tag.filter(|tag| *tag == UPGRADE_TAG).map(|_| decode_command(framed)) {
        Some(Ok(Command::Upgrade(to))) => Some(to),
        _ => None,
    }
}

fn encode_frame(command: &proto::Command) -> Result<Bytes, EntryTooLarge> {
    let length = command.encoded_len();
    if length > MAX_ENTRY_BYTES {
        return Err(EntryTooLarge { bytes: length });
    }
    let body = command.encode_to_vec();
    let mut framed = BytesMut::with_capacity(FRAME_HEADER_BYTES + length);
    framed.put_u8(FORMAT);
    framed.put_u32_le(crc32fast::hash(&body));
    framed.put_slice(&body);
    Ok(framed.freeze())
}

/// Encodes a transaction with an unknown origin.
#[cfg(test)]
pub(crate) fn encode(transaction: &Transaction) -> Result<Bytes, EntryTooLarge> {
    encode_with_origin(transaction, &Origin::default())
}

/// Decodes a command that must be a transaction.
#[cfg(test)]
pub(crate) fn decode(framed: &Bytes) -> Result<Transaction, DecodeError> {
    match decode_command(framed)? {
        Command::Transaction(transaction, _) => Ok(*transaction),
        Command::Compact(_) | Command::Upgrade(_) | Command::Encrypt(_) => {
            Err(DecodeError::Unknown("transaction"))
        }
    }
}

/// Verifies the format, size and checksum of a framed command.
pub(crate) fn verify_frame(framed: &Bytes) -> Result<(), DecodeError> {
    match framed.first() {
        Some(&FORMAT) if framed.len() >= FRAME_HEADER_BYTES => {}
        Some(&format) if format != FORMAT => return Err(DecodeError::Format(format)),
        _ => return Err(DecodeError::Corrupt),
    }
    let (header, body) = framed.split_at(FRAME_HEADER_BYTES);
    if body.len() > MAX_ENTRY_BYTES || crc32fast::hash(body).to_le_bytes() != header[1..] {
        return Err(DecodeError::Corrupt);
    }
    Ok(())
}

pub(crate) fn decode_command(framed: &Bytes) -> Result<Command, DecodeError> {
    verify_frame(framed)?;
    let body = framed.slice(FRAME_HEADER_BYTES..);
    let command = proto::Command::decode(body).map_err(|_| DecodeError::Unknown("message"))?;
    match command.kind {
        Some(proto::command::Kind::Transaction(transaction)) => {
            let origin = command.origin.map(Into::into).unwrap_or_default();
            Ok(Command::Transaction(Box::new(transaction.try_into()?), origin))
        }
        Some(proto::command::Kind::Compact(compact)) => Ok(Command::Compact(compact.version)),
        Some(proto::command::Kind::Encrypt(encrypt)) => Ok(Command::Encrypt(encrypt.try_into()?)),
        Some(proto::command::Kind::Upgrade(upgrade)) => {
            Ok(Command::Upgrade(ClusterVersion(upgrade.cluster_version)))
        }
        None => Err(DecodeError::Unknown("command")),
    }
}

/// Returns whether a command frees space or uses almost none, so a nearly full disk can accept it.
pub(crate) fn is_allowed_on_low_disk(framed: &Bytes) -> bool {
    let transaction = match decode_command(framed) {
        Ok(Command::Transaction(transaction, _)) => transaction,
        Ok(Command::Compact(_) | Command::Upgrade(_)) => return true,
        Ok(Command::Encrypt(_)) | Err(_) => return false,
    };
    transaction.operations.iter().all(|operation| match operation {
        Operation::Delete(_)
        | Operation::DeleteMesh(_)
        | Operation::DeleteZone(_)
        | Operation::ReplaceStore(_) => true,
        Operation::Receive(received) => received.upserts.is_empty(),
        Operation::Put(_) | Operation::Adopt(_) => false,
    })
}

/// Encodes a cluster ID for storage and transport: 16 bytes, big-endian.
pub(crate) fn cluster_bytes(cluster: ClusterId) -> Bytes {
    Bytes::copy_from_slice(&cluster.0.to_be_bytes())
}

pub(crate) fn cluster_id(bytes: &Bytes) -> Result<ClusterId, DecodeError> {
    let bytes = bytes.as_ref().try_into().map_err(|_| DecodeError::Unknown("cluster id"))?;
    Ok(ClusterId(u128::from_be_bytes(bytes)))
}

impl From<&Transaction> for proto::Transaction {
    fn from(transaction: &Transaction) -> Self {
        Self {
            id: Some((&transaction.id).into()),
            at_ms: transaction.at.0,
            writer: Some((&transaction.writer).into()),
            preconditions: transaction.preconditions.iter().map(Into::into).collect(),
            checks: transaction.checks.iter().map(Into::into).collect(),
            operations: transaction.operations.iter().map(Into::into).collect(),
            idempotency: transaction.options.idempotency.as_ref().map(Into::into),
            quota: transaction.options.quota,
        }
    }
}

impl TryFrom<proto::Transaction> for Transaction {
    type Error = DecodeError;

    fn try_from(wire: proto::Transaction) -> Result<Self, DecodeError> {
        Ok(Self {
            id: request_id(wire.id)?,
            at: Timestamp(wire.at_ms),
            writer: wire.writer.ok_or(DecodeError::Unknown("writer"))?.into(),
            preconditions: decode_all(wire.preconditions)?,
            checks: decode_all(wire.checks)?,
            operations: decode_all(wire.operations)?,
            options: WriteOptions {
                idempotency: wire.idempotency.map(TryInto::try_into).transpose()?,
                quota: wire.quota,
            },
        })
    }
}

impl From<&RequestId> for proto::RequestId {
    fn from(id: &RequestId) -> Self {
        Self { at_ms: id.at.0, random: id.random }
    }
}

pub(crate) fn request_id(wire: Option<proto::RequestId>) -> Result<RequestId, DecodeError> {
    let id = wire.ok_or(DecodeError::Unknown("request id"))?;
    Ok(RequestId { at: Timestamp(id.at_ms), random: id.random })
}

pub(crate) fn decode_all<W, T: TryFrom<W, Error = DecodeError>>(
    wire: Vec<W>,
) -> Result<Vec<T>, DecodeError> {
    wire.into_iter().map(T::try_from).collect()
}

impl From<&Key> for proto::Key {
    fn from(key: &Key) -> Self {
        Self {
            kind: key.kind().name().to_owned(),
            mesh: key.mesh().to_owned(),
            name: key.name().to_owned(),
        }
    }
}

impl TryFrom<proto::Key> for Key {
    type Error = DecodeError;

    fn try_from(wire: proto::Key) -> Result<Self, DecodeError> {
        Ok(Self::new(parse_kind(&wire.kind)?, &wire.mesh, &wire.name))
    }
}

pub(crate) fn parse_kind(name: &str) -> Result<Kind, DecodeError> {
    name.parse().map_err(|_| DecodeError::Unknown("kind"))
}

impl From<&Owner> for proto::Owner {
    fn from(owner: &Owner) -> Self {
        let zone = match owner {
            Owner::Global => String::new(),
            Owner::Zone(name) => name.to_string(),
        };
        Self { zone }
    }
}

impl From<proto::Owner> for Owner {
    fn from(wire: proto::Owner) -> Self {
        if wire.zone.is_empty() { Self::Global } else { Self::Zone(wire.zone.into()) }
    }
}

impl From<&Check> for proto::Check {
    fn from(check: &Check) -> Self {
        use proto::check::{CreatedAt, Empty, Kind as Wire, ListUnchanged, Unchanged};
        let kind = match check {
            Check::Unchanged { key, modified_at } => {
                Wire::Unchanged(Unchanged { key: Some(key.into()), modified_at: *modified_at })
            }
            Check::Absent(key) => Wire::Absent(key.into()),
            Check::Exists(key) => Wire::Exists(key.into()),
            Check::Empty { kind, mesh } => {
                Wire::Empty(Empty { kind: kind.name().to_owned(), mesh: mesh.to_string() })
            }
            Check::Epoch(epoch) => Wire::Epoch(*epoch),
            Check::CreatedAt { key, created } => {
                Wire::CreatedAt(CreatedAt { key: Some(key.into()), created: created.0 })
            }
            Check::ListUnchanged { kind, mesh, count, version } => {
                Wire::ListUnchanged(ListUnchanged {
                    kind: kind.name().to_owned(),
                    mesh: mesh.to_string(),
                    count: *count,
                    version: *version,
                })
            }
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<proto::Check> for Check {
    type Error = DecodeError;

    fn try_from(wire: proto::Check) -> Result<Self, DecodeError> {
        use proto::check::Kind as Wire;
        Ok(match wire.kind.ok_or(DecodeError::Unknown("check"))? {
            Wire::Unchanged(unchanged) => Self::Unchanged {
                key: required_key(unchanged.key)?,
                modified_at: unchanged.modified_at,
            },
            Wire::Absent(key) => Self::Absent(key.try_into()?),
            Wire::Exists(key) => Self::Exists(key.try_into()?),
            Wire::Empty(empty) => {
                Self::Empty { kind: parse_kind(&empty.kind)?, mesh: empty.mesh.into() }
            }
            Wire::Epoch(epoch) => Self::Epoch(epoch),
            Wire::CreatedAt(check) => {
                Self::CreatedAt { key: required_key(check.key)?, created: Timestamp(check.created) }
            }
            Wire::ListUnchanged(list) => Self::ListUnchanged {
                kind: parse_kind(&list.kind)?,
                mesh: list.mesh.into(),
                count: list.count,
                version: list.version,
            },
        })
    }
}

fn required_key(wire: Option<proto::Key>) -> Result<Key, DecodeError> {
    wire.ok_or(DecodeError::Unknown("key"))?.try_into()
}

impl From<&Operation> for proto::Operation {
    fn from(operation: &Operation) -> Self {
        use proto::operation::Kind as Wire;
        let kind = match operation {
            Operation::Put(draft) => Wire::Put(draft.into()),
            Operation::Delete(key) => Wire::Delete(key.into()),
            Operation::DeleteMesh(mesh) => Wire::DeleteMesh(mesh.to_string()),
            Operation::Receive(received) => Wire::Receive(received.into()),
            Operation::Adopt(adopted) => Wire::Adopt(adopted.into()),
            Operation::DeleteZone(zone) => Wire::DeleteZone(zone.to_string()),
            Operation::ReplaceStore(replaced) => Wire::ReplaceStore(replaced.into()),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<proto::Operation> for Operation {
    type Error = DecodeError;

    fn try_from(wire: proto::Operation) -> Result<Self, DecodeError> {
        use proto::operation::Kind as Wire;
        Ok(match wire.kind.ok_or(DecodeError::Unknown("operation"))? {
            Wire::Put(draft) => Self::Put(draft.try_into()?),
            Wire::Delete(key) => Self::Delete(key.try_into()?),
            Wire::DeleteMesh(mesh) => Self::DeleteMesh(mesh.into()),
            Wire::Receive(received) => Self::Receive(received.try_into()?),
            Wire::Adopt(adopted) => Self::Adopt(adopted.try_into()?),
            Wire::DeleteZone(zone) => Self::DeleteZone(zone.into()),
            Wire::ReplaceStore(replaced) => Self::ReplaceStore(replaced.try_into()?),
        })
    }
}
