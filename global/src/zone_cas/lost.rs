//! Zone CAs that were issued after the state from which this cluster was restored.
//!
//! The ledger lacks them, so any zone may hold one. The first few are the spare CAs of the restored
//! state, which are therefore never assigned again. All of them stay trusted while the zones adopt the
//! restored state, until the first revocation. That one revokes the spares, and distributes the
//! revocation lists, which makes Envoy reject every CA that has no list.

use higuma_model::{Key, Kind, ZoneRevocations, ca_certificate_key};
use higuma_serve::pki::CertInfo;
use serde::{Deserialize, Serialize};

use super::input::Input;
use super::issue::IssueError;
use super::ledger::{Grant, Ledger, subject_of};
use super::plan::Root;

/// The part of a ledger that covers the CAs of a lost history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LostCas {
    /// The spare CAs of the restored state that are not revoked yet.
    pub(super) spares: Vec<Spare>,
    /// Grants whose end revokes the lost CAs, although the ledger may have no CA for them.
    grants: Vec<Grant>,
    /// The version of the last restored state whose lost CAs were revoked.
    revoked_after: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Spare {
    serial: Vec<u8>,
    /// The distinguished name, as it appears in the CA's own revocation list.
    pub(super) subject: String,
}

impl LostCas {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether proxies must reject the CAs that the ledger does not list.
    pub(super) fn were_revoked(&self) -> bool {
        self.revoked_after.is_some()
    }
}

/// Records the lost CAs in `ledger`, and revokes them if a zone has lost its rights since the restore.
/// `stored` is the ledger without the revocations of the current plan.
///
/// # Errors
/// A spare CA is unreadable.
pub(super) fn reconcile(
    input: &Input<'_>,
    root: &Root,
    stored: &Ledger,
    ledger: &mut Ledger,
) -> Result<(), IssueError> {
    let Some(restored) = input.restored_version() else { return Ok(()) };
    record_spares(input, root, restored, ledger)?;

    let has_ended =
        |grant: &Grant| Grant::current(input, &grant.zone, &grant.mesh).as_ref() != Some(grant);
    let must_revoke = ledger.lost.revoked_after == Some(restored)
        || ledger.revoked != stored.revoked
        || ledger.lost.grants.iter().any(has_ended)
        || is_any_zone_revoked(input, root, restored);
    if !must_revoke {
        record_grants(input, root, &mut ledger.lost);
        return Ok(());
    }

    for spare in std::mem::take(&mut ledger.lost.spares) {
        ledger.revoked.insert(spare.serial);
    }
    ledger.lost.grants.clear();
    ledger.lost.revoked_after = Some(restored);
    Ok(())
}

fn record_spares(
    input: &Input<'_>,
    root: &Root,
    restored: u64,
    ledger: &mut Ledger,
) -> Result<(), IssueError> {
    for ca in root.spares(input, ..=restored)? {
        let serial = CertInfo::from_pem(ca.certificate_pem())?.serial;
        let is_recorded = ledger.lost.spares.iter().any(|spare| spare.serial == serial);
        if !is_recorded && !ledger.revoked.contains(&serial) {
            ledger.lost.spares.push(Spare { serial, subject: subject_of(&ca)? });
        }
    }
    Ok(())
}

fn record_grants(input: &Input<'_>, root: &Root, lost: &mut LostCas) {
    for (zone, _) in input.all(Kind::Zone) {
        if let Some(grant) = Grant::current(input, zone, &root.mesh)
            && !lost.grants.contains(&grant)
        {
            lost.grants.push(grant);
        }
    }
}

/// Returns whether a zone was revoked since the restore. The restored state may lack that zone, or its
/// access to the mesh.
fn is_any_zone_revoked(input: &Input<'_>, root: &Root, restored: u64) -> bool {
    let certificate = input.get(&ca_certificate_key(&root.mesh, &root.backend));
    let since = restored.max(certificate.map_or(0, |certificate| certificate.modified_at));

    // Revocation lists make Envoy reject the CAs of a MeshTrust, so a zone that is excluded from such a
    // mesh does not affect it.
    let trusts = input.with_prefix(&Key::new(Kind::MeshTrust, &root.mesh, ""));
    let affects_mesh = |zone: &str| trusts.is_empty() || input.zone(zone).may_serve(&root.mesh);

    let revocations = input.with_prefix(&ZoneRevocations::key(""));
    revocations.iter().any(|(zone, resource)| resource.modified_at > since && affects_mesh(zone))
}
