//! The command that sets the encryption key for secrets.

use bytes::Bytes;
use higuma_model::{ReencryptedSecret, SecretsKeyId};

use super::{
    Command, DecodeError, EntryTooLarge, FRAME_HEADER_BYTES, decode_all, decode_command,
    encode_frame,
};
use crate::proto;

/// First protobuf tag of this command: field 5, length-delimited.
const ENCRYPT_TAG: u8 = 5 << 3 | 2;

/// A command that activates a secrets key and re-encrypts a batch of existing secrets with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Encrypt {
    pub(crate) key: SecretsKeyId,
    /// The expected current key (`None` for plaintext). On a mismatch the command is a no-op.
    pub(crate) replaces: Option<SecretsKeyId>,
    pub(crate) secrets: Vec<ReencryptedSecret>,
}

pub(crate) fn encode_encrypt(encrypt: &Encrypt) -> Result<Bytes, EntryTooLarge> {
    let kind = proto::command::Kind::Encrypt(proto::Encrypt {
        key: encrypt.key.0,
        replaces: encrypt.replaces.map(|key| key.0),
        secrets: encrypt.secrets.iter().map(Into::into).collect(),
    });
    encode_frame(&proto::Command { kind: Some(kind), origin: None })
}

/// Decodes `framed` if it is an [`Encrypt`] command. Other commands are not decoded.
pub(crate) fn peek_encrypt(framed: &Bytes) -> Option<Encrypt> {
    let first_tag = framed.get(FRAME_HEADER_BYTES).copied();
    match first_tag.filter(|tag| *tag == ENCRYPT_TAG).map(|_| decode_command(framed)) {
        Some(Ok(Command::Encrypt(encrypt))) => Some(encrypt),
        _ => None,
    }
}

impl TryFrom<proto::Encrypt> for Encrypt {
    type Error = DecodeError;

    fn try_from(wire: proto::Encrypt) -> Result<Self, DecodeError> {
        let replaces = wire.replaces.map(SecretsKeyId);
        Ok(Self { key: SecretsKeyId(wire.key), replaces, secrets: decode_all(wire.secrets)? })
    }
}
