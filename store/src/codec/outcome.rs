//! Encoding of transaction outcomes.

use higuma_model::{ApplyRejection, Outcome};

use super::{DecodeError, cluster_bytes, cluster_id, required_key};
use crate::proto;

impl From<&Outcome> for proto::Outcome {
    fn from(outcome: &Outcome) -> Self {
        use proto::outcome::rejected::Reason;
        use proto::outcome::{Foreign, Full, Kind as Wire, OtherStore, Precondition, Rejected};
        let rejected = |reason| Wire::Rejected(Rejected { reason: Some(reason) });
        let kind = match outcome {
            Outcome::Applied { version } => Wire::Done(*version),
            Outcome::Rejected(ApplyRejection::Precondition { key, current }) => {
                rejected(Reason::Precondition(Precondition {
                    key: Some(key.into()),
                    current: *current,
                }))
            }
            Outcome::Rejected(ApplyRejection::Stale { detail }) => {
                rejected(Reason::Stale(detail.clone()))
            }
            Outcome::Rejected(ApplyRejection::NotOwner { key, owner }) => {
                rejected(Reason::Foreign(Foreign {
                    key: Some(key.into()),
                    owner: Some(owner.into()),
                }))
            }
            Outcome::Rejected(ApplyRejection::StoreMismatch { sender, bound }) => {
                rejected(Reason::OtherStore(OtherStore {
                    sent: cluster_bytes(*sender),
                    bound: cluster_bytes(*bound),
                }))
            }
            Outcome::Rejected(ApplyRejection::Expired) => rejected(Reason::Expired(true)),
            Outcome::Rejected(ApplyRejection::KeyReused) => rejected(Reason::KeyReused(true)),
            Outcome::Rejected(ApplyRejection::QuotaExceeded { bytes, quota }) => {
                rejected(Reason::Full(Full { bytes: *bytes, quota: *quota }))
            }
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<proto::Outcome> for Outcome {
    type Error = DecodeError;

    fn try_from(wire: proto::Outcome) -> Result<Self, DecodeError> {
        use proto::outcome::Kind as Wire;
        use proto::outcome::rejected::Reason;
        let rejected = match wire.kind.ok_or(DecodeError::Unknown("outcome"))? {
            Wire::Done(version) => return Ok(Self::Applied { version }),
            Wire::Rejected(rejected) => rejected.reason.ok_or(DecodeError::Unknown("rejection"))?,
        };
        Ok(Self::Rejected(match rejected {
            Reason::Precondition(precondition) => ApplyRejection::Precondition {
                key: required_key(precondition.key)?,
                current: precondition.current,
            },
            Reason::Stale(detail) => ApplyRejection::Stale { detail },
            Reason::Foreign(foreign) => ApplyRejection::NotOwner {
                key: required_key(foreign.key)?,
                owner: foreign.owner.ok_or(DecodeError::Unknown("owner"))?.into(),
            },
            Reason::OtherStore(other) => ApplyRejection::StoreMismatch {
                sender: cluster_id(&other.sent)?,
                bound: cluster_id(&other.bound)?,
            },
            Reason::Expired(_) => ApplyRejection::Expired,
            Reason::KeyReused(_) => ApplyRejection::KeyReused,
            Reason::Full(full) => {
                ApplyRejection::QuotaExceeded { bytes: full.bytes, quota: full.quota }
            }
        }))
    }
}
