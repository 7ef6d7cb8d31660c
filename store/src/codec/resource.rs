//! Protobuf conversions for resources and synced batches.

use std::sync::Arc;

use bytes::Bytes;
use higuma_model::{
    Adoption, Audience, Ciphertext, Draft, ReencryptedSecret, ReplacedStore, Resource, SecretBytes,
    SecretsKeyId, Spec, SyncBatch, Timestamp, Upstream,
};

use super::{DecodeError, cluster_bytes, cluster_id, decode_all, required_key};
use crate::proto;

impl From<&SyncBatch> for proto::SyncBatch {
    fn from(received: &SyncBatch) -> Self {
        Self {
            zone: received.zone.as_ref().map_or_else(String::new, |zone| zone.to_string()),
            position: Some(received.position.into()),
            builds_on: received.base_version,
            upserts: received.upserts.iter().map(Into::into).collect(),
            removed: received.removed.iter().map(Into::into).collect(),
            partial: received.is_partial,
            adoption_part: received.adoption_part,
        }
    }
}

impl TryFrom<proto::SyncBatch> for SyncBatch {
    type Error = DecodeError;

    fn try_from(wire: proto::SyncBatch) -> Result<Self, DecodeError> {
        Ok(Self {
            zone: Some(wire.zone).filter(|zone| !zone.is_empty()).map(Into::into),
            position: required_position(wire.position)?,
            base_version: wire.builds_on,
            upserts: decode_all(wire.upserts)?,
            removed: decode_all(wire.removed)?,
            is_partial: wire.partial,
            adoption_part: wire.adoption_part,
        })
    }
}

impl From<&Adoption> for proto::Adoption {
    fn from(adopted: &Adoption) -> Self {
        Self { replaces: Some(adopted.replaces.into()), received: Some((&adopted.batch).into()) }
    }
}

impl TryFrom<proto::Adoption> for Adoption {
    type Error = DecodeError;

    fn try_from(wire: proto::Adoption) -> Result<Self, DecodeError> {
        let received = wire.received.ok_or(DecodeError::Unknown("received"))?;
        Ok(Self { replaces: required_position(wire.replaces)?, batch: received.try_into()? })
    }
}

impl From<&ReplacedStore> for proto::ReplacedStore {
    fn from(ReplacedStore { zone, store }: &ReplacedStore) -> Self {
        Self { zone: zone.to_string(), store: cluster_bytes(*store) }
    }
}

impl TryFrom<proto::ReplacedStore> for ReplacedStore {
    type Error = DecodeError;

    fn try_from(wire: proto::ReplacedStore) -> Result<Self, DecodeError> {
        Ok(Self { zone: wire.zone.into(), store: cluster_id(&wire.store)? })
    }
}

impl From<Upstream> for proto::Position {
    fn from(position: Upstream) -> Self {
        let Upstream { cluster, epoch, version } = position;
        Self { cluster: cluster_bytes(cluster), epoch, version }
    }
}

pub(crate) fn required_position(wire: Option<proto::Position>) -> Result<Upstream, DecodeError> {
    let position = wire.ok_or(DecodeError::Unknown("position"))?;
    Ok(Upstream {
        cluster: cluster_id(&position.cluster)?,
        epoch: position.epoch,
        version: position.version,
    })
}

impl From<&Resource> for proto::Resource {
    fn from(resource: &Resource) -> Self {
        let draft = Draft {
            key: resource.key.clone(),
            audience: resource.audience.clone(),
            labels: resource.labels.clone(),
            spec: resource.spec.clone(),
            status: resource.status.clone(),
        };
        Self {
            content: Some((&draft).into()),
            owner: Some((&resource.owner).into()),
            version: resource.version,
            modified_at: resource.modified_at,
            created_ms: resource.created.0,
            modified_ms: resource.modified.0,
        }
    }
}

impl TryFrom<proto::Resource> for Resource {
    type Error = DecodeError;

    fn try_from(wire: proto::Resource) -> Result<Self, DecodeError> {
        let content = wire.content.ok_or(DecodeError::Unknown("resource"))?;
        let Draft { key, audience, labels, spec, status } = content.try_into()?;
        Ok(Self {
            key,
            owner: wire.owner.ok_or(DecodeError::Unknown("owner"))?.into(),
            version: wire.version,
            modified_at: wire.modified_at,
            created: Timestamp(wire.created_ms),
            modified: Timestamp(wire.modified_ms),
            audience,
            labels,
            spec,
            status,
        })
    }
}

impl From<&Draft> for proto::Draft {
    fn from(draft: &Draft) -> Self {
        use proto::draft::Spec as Wire;
        let spec = match &draft.spec {
            Spec::Json(json) => Wire::Json(Bytes::copy_from_slice(json.as_bytes())),
            Spec::Secret(secret) => Wire::Secret(secret.into()),
        };
        let status = draft.status.as_ref().map(|json| Bytes::copy_from_slice(json.as_bytes()));
        Self {
            key: Some((&draft.key).into()),
            audience: Some((&draft.audience).into()),
            labels: draft.labels.clone(),
            spec: Some(spec),
            status,
        }
    }
}

impl TryFrom<proto::Draft> for Draft {
    type Error = DecodeError;

    fn try_from(wire: proto::Draft) -> Result<Self, DecodeError> {
        use proto::draft::Spec as Wire;
        let spec = match wire.spec.ok_or(DecodeError::Unknown("spec"))? {
            Wire::Json(json) => Spec::Json(decode_utf8(&json)?),
            Wire::Secret(secret) => Spec::Secret(secret.try_into()?),
        };
        Ok(Self {
            key: required_key(wire.key)?,
            audience: wire.audience.ok_or(DecodeError::Unknown("audience"))?.try_into()?,
            labels: wire.labels,
            spec,
            status: wire.status.map(|json| decode_utf8(&json)).transpose()?,
        })
    }
}

fn decode_utf8(bytes: &Bytes) -> Result<Arc<str>, DecodeError> {
    std::str::from_utf8(bytes).map(Into::into).map_err(|_| DecodeError::Unknown("JSON"))
}

impl From<&Audience> for proto::Audience {
    fn from(audience: &Audience) -> Self {
        use proto::audience::Kind as Wire;
        let (kind, except) = match audience {
            Audience::AllZones => (Wire::AllZones, None),
            Audience::AllExcept(owner) => (Wire::AllBut, Some(owner.into())),
            Audience::Only(_) => (Wire::Only, None),
            Audience::None => (Wire::None, None),
        };
        let zones = match audience {
            Audience::Only(zones) => zones.iter().map(ToString::to_string).collect(),
            _ => Vec::new(),
        };
        Self { kind: kind.into(), except, zones }
    }
}

impl TryFrom<proto::Audience> for Audience {
    type Error = DecodeError;

    fn try_from(wire: proto::Audience) -> Result<Self, DecodeError> {
        use proto::audience::Kind as Wire;
        match (wire.kind(), wire.except) {
            (Wire::AllZones, None) => Ok(Self::AllZones),
            (Wire::AllBut, Some(owner)) => Ok(Self::AllExcept(owner.into())),
            (Wire::None, None) => Ok(Self::None),
            (Wire::Only, None) => Ok(Self::Only(wire.zones.into_iter().map(Into::into).collect())),
            _ => Err(DecodeError::Unknown("audience")),
        }
    }
}

impl From<&SecretBytes> for proto::SecretBytes {
    fn from(secret: &SecretBytes) -> Self {
        match &secret.encrypted {
            Some(encrypted) => encrypted.into(),
            None => Self {
                scheme: proto::secret_bytes::Scheme::Plain.into(),
                key_id: String::new(),
                bytes: Bytes::copy_from_slice(&secret.bytes),
            },
        }
    }
}

impl From<&Ciphertext> for proto::SecretBytes {
    fn from(encrypted: &Ciphertext) -> Self {
        Self {
            scheme: proto::secret_bytes::Scheme::Aes256Gcm.into(),
            key_id: encrypted.key.to_string(),
            bytes: Bytes::copy_from_slice(&encrypted.bytes),
        }
    }
}

/// Leaves the plaintext of an encrypted secret empty; [`SecretsKeys`](crate::SecretsKeys) fills it.
impl TryFrom<proto::SecretBytes> for SecretBytes {
    type Error = DecodeError;

    fn try_from(wire: proto::SecretBytes) -> Result<Self, DecodeError> {
        match wire.scheme() {
            proto::secret_bytes::Scheme::Plain => Ok(Self::plain(&wire.bytes)),
            proto::secret_bytes::Scheme::Aes256Gcm => {
                Ok(Self { encrypted: Some(wire.try_into()?), ..Self::plain(&[]) })
            }
            proto::secret_bytes::Scheme::Unspecified => Err(DecodeError::Unknown("secret scheme")),
        }
    }
}

impl TryFrom<proto::SecretBytes> for Ciphertext {
    type Error = DecodeError;

    fn try_from(wire: proto::SecretBytes) -> Result<Self, DecodeError> {
        if wire.scheme() != proto::secret_bytes::Scheme::Aes256Gcm {
            return Err(DecodeError::Unknown("secret scheme"));
        }
        let key = u64::from_str_radix(&wire.key_id, 16);
        let key = SecretsKeyId(key.map_err(|_| DecodeError::Unknown("secrets key"))?);
        Ok(Self { key, bytes: wire.bytes.as_ref().into() })
    }
}

impl From<&ReencryptedSecret> for proto::Reencrypted {
    fn from(reencrypted: &ReencryptedSecret) -> Self {
        let ReencryptedSecret { key, modified_at, encrypted } = reencrypted;
        Self { key: Some(key.into()), modified_at: *modified_at, secret: Some(encrypted.into()) }
    }
}

impl TryFrom<proto::Reencrypted> for ReencryptedSecret {
    type Error = DecodeError;

    fn try_from(wire: proto::Reencrypted) -> Result<Self, DecodeError> {
        let encrypted = wire.secret.ok_or(DecodeError::Unknown("secret"))?.try_into()?;
        Ok(Self { key: required_key(wire.key)?, modified_at: wire.modified_at, encrypted })
    }
}
