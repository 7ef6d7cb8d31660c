//! The revoked control plane certificates of a zone.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Audience, Draft, Key, Kind, Labels, SecretBytes, Snapshot, Spec};

/// The revoked control plane certificates of one zone.
///
/// The global control plane stores this separately, so that it survives changing or deleting the
/// Zone. The zone keeps a copy under the same key in its own store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneRevocations {
    /// The number of times the zone was revoked. Always 0 in the zone's copy.
    pub times: u64,
    /// Certificates issued before this time are revoked. Unix seconds.
    pub before: i64,
    /// Certificates revoked individually: hexadecimal serial number to the time of revocation in
    /// Unix seconds. Needed for issuers that do not backdate certificates.
    pub serials: BTreeMap<String, i64>,
}

impl ZoneRevocations {
    /// Seconds by which `higuma generate cluster-tls` backdates `notBefore`.
    pub const BACKDATING: i64 = 3600;

    /// Maximum size of `serials`. The list must fit in a gRPC header.
    pub const MAX_SERIALS: usize = 256;

    /// Returns the key of the GlobalSecret that holds the revocations of `zone`.
    pub fn key(zone: &str) -> Key {
        Key::new(Kind::GlobalSecret, "", &format!("zone-revocations-{zone}"))
    }

    /// Loads the revocations of `zone`, which are empty if it was never revoked.
    pub fn load(state: &Snapshot, zone: &str) -> Self {
        let stored = state.get(&Self::key(zone)).and_then(|stored| stored.secret());
        stored.and_then(|secret| serde_json::from_slice(&secret.bytes).ok()).unwrap_or_default()
    }

    /// Returns the earliest `notBefore` that is not revoked, in Unix seconds.
    pub fn min_not_before(&self) -> i64 {
        self.before.saturating_sub(Self::BACKDATING)
    }

    /// Returns whether the certificate with this hexadecimal serial number and `notBefore` (Unix
    /// seconds) is revoked.
    pub fn covers(&self, serial: &str, not_before: i64) -> bool {
        not_before < self.min_not_before() || self.serials.contains_key(serial)
    }

    /// Adds the revocations of `other`, and drops serial numbers that the date now covers.
    pub fn merge(&mut self, other: Self) {
        self.before = self.before.max(other.before);
        let covered = self.min_not_before();
        self.serials.retain(|_, revoked_at| *revoked_at >= covered);
        self.serials.extend(other.serials);
    }

    /// Builds the GlobalSecret to write for `zone`.
    pub fn draft(&self, zone: &str) -> Draft {
        let bytes = serde_json::to_vec(self).expect("invariant: numbers and strings serialize");
        Draft {
            key: Self::key(zone),
            labels: Labels::new(),
            audience: Audience::None,
            spec: Spec::Secret(SecretBytes::plain(&bytes)),
            status: None,
        }
    }
}

/// Extracts the zone from a certificate URI of the form `higuma://cluster/NAME/zone/ZONE`.
pub fn zone_from_uri(uri: &str) -> Option<&str> {
    let (_, path) = uri.strip_prefix("higuma://cluster/")?.split_once('/')?;
    path.strip_prefix("zone/")
}
