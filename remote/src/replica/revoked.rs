//! The zone's revoked control plane certificates, for its Raft port and its proxies.
//!
//! The global revokes by issue date. To tell proxies serial numbers too, every replica records the
//! certificates that it presents, including those that the global never sees.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use higuma_model::{
    Audience, Check, Draft, Key, Kind, Labels, Operation, Role, SecretBytes, Snapshot, Spec,
    ZoneRevocations,
};
use higuma_serve::Transport;
use higuma_serve::pki::CertInfo;
use higuma_store::WriteError;
use serde_json::json;

use crate::zone::Zone;

/// Recorded certificates. Beyond this the oldest are dropped; the date still covers them.
const MAX_CERTIFICATES: usize = 256;

/// Interval between checks that this replica's certificate is recorded. Shorter than the reload
/// interval.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);

/// Hexadecimal serial number to `notBefore` in Unix seconds.
type Certificates = BTreeMap<String, i64>;

fn certificates_key() -> Key {
    Key::new(Kind::GlobalSecret, "", "replica-certificates")
}

fn certificates(state: &Snapshot) -> Certificates {
    let stored = state.get(&certificates_key()).and_then(|stored| stored.secret());
    stored.and_then(|secret| serde_json::from_slice(&secret.bytes).ok()).unwrap_or_default()
}

/// Adds revocations from the global to the stored ones. A restored global cannot undo any.
pub(crate) async fn store(zone: &Zone, new: ZoneRevocations) -> Result<(), WriteError> {
    let state = zone.store.snapshot();
    let stored = ZoneRevocations::load(&state, &zone.name);
    let mut merged = stored.clone();
    merged.merge(new);
    if merged != stored {
        replace(zone, &state, merged.draft(&zone.name)).await?;
        tracing::warn!(
            issued_before = merged.before,
            "the zone's earlier certificates are revoked: replicas that still use one are rejected"
        );
    }
    Ok(())
}

/// Returns the hexadecimal serial numbers of the known revoked certificates.
pub(super) fn serials(zone: &Zone) -> BTreeSet<String> {
    let state = zone.store.snapshot();
    let (revoked, mut known) = (ZoneRevocations::load(&state, &zone.name), certificates(&state));
    known.retain(|serial, not_before| revoked.covers(serial, *not_before));
    known.into_keys().chain(revoked.serials.into_keys()).collect()
}

/// Returns the cutoff in Unix seconds. Every certificate with an earlier `notBefore` is revoked.
pub(super) fn before(zone: &Zone) -> i64 {
    ZoneRevocations::load(&zone.store.snapshot(), &zone.name).min_not_before().max(0)
}

/// Records this replica's certificates until the zone stops.
pub(crate) async fn record_certificates(
    zone: Arc<Zone>,
    transport: Transport,
) -> anyhow::Result<()> {
    let run = async {
        let mut pending = Certificates::new();
        loop {
            let own = CertInfo::from_der(&transport.certificate())?;
            pending.insert(own.serial_hex(), own.not_before);
            // Only the global control plane revokes certificates.
            if matches!(zone.role, Role::Zone(_)) && zone.start.is_open() {
                match record(&zone, &pending).await {
                    Ok(()) => pending.clear(),
                    Err(error) => tracing::debug!(%error, "failed to record the certificate"),
                }
            }
            tokio::time::sleep(RECORD_INTERVAL).await;
        }
    };
    zone.stop.run_until_cancelled(run).await.unwrap_or(Ok(()))
}

async fn record(zone: &Zone, own: &Certificates) -> Result<(), WriteError> {
    let state = zone.store.snapshot();
    let stored = certificates(&state);
    let by_age: BTreeSet<_> = stored.iter().chain(own).map(|(serial, at)| (at, serial)).collect();
    let newest = by_age.into_iter().rev().take(MAX_CERTIFICATES);
    let wanted: Certificates = newest.map(|(at, serial)| (serial.clone(), *at)).collect();
    if wanted == stored {
        return Ok(());
    }
    let draft = Draft {
        key: certificates_key(),
        labels: Labels::new(),
        audience: Audience::None,
        spec: Spec::Secret(SecretBytes::plain(json!(wanted).to_string().as_bytes())),
        status: None,
    };
    replace(zone, &state, draft).await
}

/// Writes `draft` unless the resource has changed since `state`.
async fn replace(zone: &Zone, state: &Snapshot, draft: Draft) -> Result<(), WriteError> {
    let key = draft.key.clone();
    let check = match state.get(&key) {
        Some(stored) => Check::Unchanged { key, modified_at: stored.modified_at },
        None => Check::Absent(key),
    };
    zone.write(vec![check], vec![Operation::Put(draft)]).await.map(drop)
}
