//! Zone CAs that were issued after the state from which this cluster was restored.
//!
//! The ledger lacks them, so any zone may hold one. The first few are the spare CAs of the restored
//! state. All of them stay trusted while the zones adopt the restored state, until the first revocation.
//! That one revokes the spares, including those that were assigned again, and distributes the revocation
//! lists, which makes Envoy reject every CA that has no list.

use higuma_model::{
    Audience, Draft, Key, Kind, Labels, Operation, SecretBytes, Spec, ZoneRevocations,
    ca_certificate_key,
};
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
    /// The version of the latest zone revocation that left the lost CAs valid. It must not be examined
    /// again, because its Zone may have been deleted since.
    examined: u64,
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

    /// Returns whether any zone may hold the CA with this serial number.
    pub(super) fn contains(&self, serial: &[u8]) -> bool {
        self.spares.iter().any(|spare| spare.serial == serial)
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
        || is_any_zone_revoked_or_deleted(input, root, restored, ledger.lost.examined)?;
    if !must_revoke {
        record_grants(input, root, &mut ledger.lost);
        for (_, revocations) in input.with_prefix(&ZoneRevocations::key("")) {
            ledger.lost.examined = ledger.lost.examined.max(revocations.modified_at);
        }
        return Ok(());
    }

    for spare in std::mem::take(&mut ledger.lost.spares) {
        ledger.issued.retain(|ca| ca.serial != spare.serial);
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
        if !ledger.lost.contains(&serial) && !ledger.revoked.contains(&serial) {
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

/// Returns whether a zone that may hold a lost CA was revoked or deleted. That can be any zone, because
/// the restored state may lack the zone, or its access to the mesh.
fn is_any_zone_revoked_or_deleted(
    input: &Input<'_>,
    root: &Root,
    restored: u64,
    examined: u64,
) -> Result<bool, IssueError> {
    let since = restored.max(generated_at(input, root)?);

    // Revocation lists make Envoy reject the CAs of a MeshTrust, so only its own zones affect such a
    // mesh. The grants cover their deletion.
    let has_trusts = !input.with_prefix(&Key::new(Kind::MeshTrust, &root.mesh, "")).is_empty();
    let last_deletion = input.last_zone_deletion().max(recorded_deletion(input));
    if !has_trusts && last_deletion.is_some_and(|version| version > since) {
        return Ok(true);
    }

    for (zone, revocations) in input.with_prefix(&ZoneRevocations::key("")) {
        let is_new = revocations.modified_at > examined;
        let affects_mesh = !has_trusts || (is_new && input.zone(zone).may_serve(&root.mesh));
        if affects_mesh && revocations.modified_at > since {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the write that remembers a Zone's deletion since the restore. Its tombstone does not last,
/// and a root that signed lost CAs can be provided again at any time.
pub(super) fn record_deletion(input: &Input<'_>) -> Option<Operation> {
    let restored = input.restored_version()?;
    let deleted = input.last_zone_deletion()?;
    if deleted <= restored || recorded_deletion(input) >= Some(deleted) {
        return None;
    }

    Some(Operation::Put(Draft {
        key: deletion_key(),
        labels: Labels::new(),
        audience: Audience::None,
        spec: Spec::Secret(SecretBytes::plain(deleted.to_string().as_bytes())),
        status: None,
    }))
}

fn recorded_deletion(input: &Input<'_>) -> Option<u64> {
    input.text(&deletion_key())?.parse().ok()
}

/// Returns the key of the GlobalSecret that holds the version of the last Zone deletion.
fn deletion_key() -> Key {
    Key::new(Kind::GlobalSecret, "", "zone-ca-last-deletion")
}

/// Returns the version at which the root was generated. It is 0 for a provided or imported root, which
/// may have signed CAs before it was stored.
fn generated_at(input: &Input<'_>, root: &Root) -> Result<u64, IssueError> {
    let key = ca_certificate_key(&root.mesh, &root.backend);
    let Some(stored) = input.get(&key) else { return Ok(0) };

    // Only generated roots are valid from the Unix epoch.
    let certificate = CertInfo::from_pem(input.text(&key).unwrap_or_default())?;
    Ok(if certificate.not_before == 0 { stored.modified_at } else { 0 })
}
