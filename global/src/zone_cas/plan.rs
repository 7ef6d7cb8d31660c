//! Planning of the zone CAs to issue, renew and revoke under one root.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;
use std::sync::Arc;

use higuma_model::spec::{Identities, Mesh};
use higuma_model::{
    Audience, Key, Kind, Resource, Timestamp, ca_certificate_key, ca_private_key_key,
    ca_revocations_key, ca_spares_key, zone_ca_key,
};
use higuma_serve::pki::{Authority, CLOCK_SKEW, CertInfo, revocation_lists};

use super::input::Input;
use super::issue::IssueError;
use super::ledger::{Grant, Ledger};
use super::lost;

/// Zone CA label that holds the zone's revocation count at issuance. Versions without a ledger rely
/// on it.
pub(super) const AFTER_REVOCATIONS: &str = "higuma.io/after-revocations";

/// Age at which a zone CA is renewed. At a third of its validity, a zone that loses the global
/// still has two thirds left.
const RENEW_AFTER_MS: i64 = 122 * 24 * 60 * 60 * 1000;

/// Limit on issued CAs, and separately on renewed CAs. The rest go in the next transaction.
const MAX_CAS_PER_TRANSACTION: usize = 30;

/// Maximum unexpired CAs per zone and mesh. It keeps rotation from growing the ledger and the
/// revocation lists until a revocation no longer fits in a transaction.
pub(super) const MAX_CAS: usize = 64;

/// A root CA of a mesh.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Root {
    pub(super) mesh: String,
    pub(super) backend: String,
}

/// Returns the stored roots of all meshes, including backends that the Mesh no longer lists.
/// Proxies may still trust those, and they can be listed again.
pub(super) fn roots(input: &Input<'_>) -> Vec<Root> {
    let mesh_roots = |(mesh, _): (&str, _)| {
        let stored = input.with_prefix(&ca_certificate_key(mesh, "")).into_iter();
        stored
            .map(|(backend, _)| Root { mesh: mesh.to_owned(), backend: backend.to_owned() })
            .collect::<Vec<_>>()
    };
    input.all(Kind::Mesh).into_iter().flat_map(mesh_roots).collect()
}

impl Root {
    pub(super) fn authority(&self, input: &Input<'_>) -> Result<Authority, IssueError> {
        let [certificate, key] = [ca_certificate_key, ca_private_key_key]
            .map(|key| input.text(&key(&self.mesh, &self.backend)).unwrap_or_default());
        Ok(Authority::from_pem(certificate, key)?)
    }

    /// Returns the spare CAs if they were stored at one of the `versions`, and signed by this root.
    pub(super) fn spares(
        &self,
        input: &Input<'_>,
        versions: impl RangeBounds<u64>,
    ) -> Result<Vec<Authority>, IssueError> {
        let key = ca_spares_key(&self.mesh, &self.backend);
        let signer = input.get(&ca_certificate_key(&self.mesh, &self.backend));
        if let Some(signer) = signer
            && let Some(stored) = input.get(&key)
            && signer.modified_at < stored.modified_at
            && versions.contains(&stored.modified_at)
        {
            return Ok(Authority::from_bundles(input.text(&key).unwrap_or_default())?);
        }
        Ok(Vec::new())
    }

    pub(super) fn is_listed(&self, input: &Input<'_>) -> bool {
        let mesh = input.get(&Key::mesh_resource(&self.mesh));
        let mtls = mesh.and_then(|mesh| mesh.decode::<Mesh>().ok()?.mtls);
        let identities = input.with_prefix(&Key::new(Kind::MeshIdentity, &self.mesh, ""));
        mtls.is_some_and(|mtls| mtls.backends.iter().any(|listed| listed.name == self.backend))
            || identities.iter().any(|(name, _)| Identities::backend(name) == self.backend)
    }
}

/// The CAs to issue, in addition to the revocations that every plan includes.
#[derive(Clone, Copy)]
pub(super) enum Goal<'a> {
    RevokeOnly,
    /// These connected zones each need a CA that is not due for renewal.
    Serve(&'a BTreeSet<Arc<str>>),
    /// This zone's CA gets a new key.
    Rotate(&'a str),
}

/// The changes under one root.
pub(super) struct Plan {
    pub(super) authority: Authority,
    /// The ledger, including new revocations but not yet the CAs in `new`.
    pub(super) ledger: Ledger,
    /// The stored CAs that are not revoked, by zone.
    pub(super) current: BTreeMap<String, ZoneCa>,
    /// Zones that get a CA with a new key.
    pub(super) new: Vec<Grant>,
    /// Zones whose CA gets a later expiry and keeps its key.
    pub(super) renew: Vec<Grant>,
    /// Zones whose stored CA is revoked, and is deleted.
    pub(super) revoke: Vec<String>,
    /// The zones that keep the root key, if that changes.
    pub(super) audience: Option<Audience>,
    /// The audience of the revocation lists, if they must be rewritten.
    pub(super) lists: Option<Audience>,
}

pub(super) struct ZoneCa {
    pub(super) authority: Authority,
    serial: Vec<u8>,
    resource: Arc<Resource>,
}

/// Returns `None` if nothing has to change.
///
/// # Errors
/// A stored CA or the ledger is unreadable, or a rotation exceeds [`MAX_CAS`].
pub(super) fn plan(
    input: &Input<'_>,
    root: &Root,
    goal: Goal<'_>,
    now: Timestamp,
) -> Result<Option<Plan>, IssueError> {
    let Root { mesh, backend } = root;
    let Some(signer) = input.get(&ca_certificate_key(mesh, backend)) else { return Ok(None) };
    let authority = root.authority(input)?;
    let stored = Ledger::read(input, &Ledger::key(&authority.fingerprint()))?;
    let lists = input.text(&ca_revocations_key(mesh, backend)).unwrap_or_default();
    let published: BTreeSet<_> =
        revocation_lists(lists).take(1).flat_map(|list| list.serials).collect();

    let mut ledger = stored.clone();
    ledger.revoked.extend(published.iter().cloned());
    let mut current = stored_cas(input, root, &mut ledger)?;
    ledger.revoke_outdated(input);
    let outdated = ledger.revoked.clone();
    lost::reconcile(input, root, &stored, &mut ledger)?;

    // A zone that keeps its rights gets another CA in the transaction that revokes the lost ones.
    let mut replaced = Vec::new();
    for (zone, ca) in &current {
        let is_lost = ledger.revoked.contains(&ca.serial) && !outdated.contains(&ca.serial);
        if is_lost && root.is_listed(input) {
            replaced.extend(Grant::current(input, zone, mesh));
        }
    }
    current.retain(|zone, _| !replaced.iter().any(|grant| grant.zone == *zone));

    let expired = now.0 / 1000 - CLOCK_SKEW.as_secs().cast_signed();
    ledger.issued.retain(|ca| ca.expires > expired);
    let revoke = current.iter().filter(|(_, ca)| ledger.revoked.contains(&ca.serial));
    let revoke: Vec<_> = revoke.map(|(zone, _)| zone.clone()).collect();
    // A CA that is older than the root was signed by an earlier root.
    current
        .retain(|zone, ca| !revoke.contains(zone) && signer.modified_at < ca.resource.modified_at);

    let mut plan = Plan {
        authority,
        ledger,
        current,
        new: replaced,
        renew: Vec::new(),
        revoke,
        audience: None,
        lists: None,
    };
    if root.is_listed(input) {
        plan.issue(input, mesh, goal, now)?;
    }
    plan.withdraw_root_key(input, root);

    // Once Envoy has any list, it needs one for every root that it trusts.
    let mut sent = input.with_prefix(&ca_revocations_key(mesh, ""));
    sent.retain(|(_, lists)| lists.audience == Audience::AllZones);
    let send =
        !sent.is_empty() || !plan.ledger.revoked.is_empty() || plan.ledger.lost.were_revoked();
    let unsent = send && !sent.iter().any(|(name, _)| name == backend);
    let revoked = &plan.ledger.revoked;
    if unsent || !plan.new.is_empty() || *revoked != published || *revoked != stored.revoked {
        plan.lists = Some(if send { Audience::AllZones } else { Audience::None });
    }
    let unchanged = plan.lists.is_none()
        && plan.audience.is_none()
        && plan.renew.is_empty()
        && plan.revoke.is_empty()
        && plan.ledger == stored;
    Ok((!unchanged).then_some(plan))
}

/// Reads the zones' CAs, and adds those that an earlier version issued to the ledger.
fn stored_cas(
    input: &Input<'_>,
    root: &Root,
    ledger: &mut Ledger,
) -> Result<BTreeMap<String, ZoneCa>, IssueError> {
    let mut cas = BTreeMap::new();
    let stored = input.with_prefix(&zone_ca_key(&root.mesh, &root.backend, ""));
    // Zone names have no dots. These belong to a backend whose name starts with this one's.
    for (zone, resource) in stored.into_iter().filter(|(zone, _)| !zone.contains('.')) {
        let authority = Authority::from_bundle(input.text(&resource.key).unwrap_or_default())?;
        let serial = CertInfo::from_pem(authority.certificate_pem())?.serial;
        let revocations = resource.labels.get(AFTER_REVOCATIONS).and_then(|n| n.parse().ok());
        match Grant::current(input, zone, &root.mesh) {
            Some(grant) if Some(grant.revocations) == revocations => {
                ledger.record(&authority, grant)?
            }
            _ => drop(ledger.revoked.insert(serial.clone())),
        }
        cas.insert(zone.to_owned(), ZoneCa { authority, serial, resource: resource.clone() });
    }
    Ok(cas)
}

impl Plan {
    fn issue(
        &mut self,
        input: &Input<'_>,
        mesh: &str,
        goal: Goal<'_>,
        now: Timestamp,
    ) -> Result<(), IssueError> {
        match goal {
            Goal::Serve(zones) => {
                for grant in zones.iter().filter_map(|zone| Grant::current(input, zone, mesh)) {
                    match self.current.get(&grant.zone) {
                        None if self.new.contains(&grant) => {}
                        None => self.new.push(grant),
                        Some(ca) if now.0 - ca.resource.modified.0 > RENEW_AFTER_MS => {
                            self.renew.push(grant)
                        }
                        Some(_) => {}
                    }
                }
                // A zone that is being revoked may still count as connected.
                self.new.retain(|grant| !self.revoke.contains(&grant.zone));
                self.new.truncate(MAX_CAS_PER_TRANSACTION);
                self.renew.truncate(MAX_CAS_PER_TRANSACTION);
            }
            Goal::Rotate(zone) if self.current.contains_key(zone) => {
                self.new.extend(Grant::current(input, zone, mesh));
                let unexpired = self.ledger.issued.iter().filter(|ca| self.new.contains(&ca.grant));
                if unexpired.count() >= MAX_CAS {
                    return Err(IssueError::TooMany { mesh: mesh.to_owned() });
                }
            }
            Goal::Rotate(_) | Goal::RevokeOnly => {}
        }
        Ok(())
    }

    /// Zones that got the root key from an earlier version keep it until they have their own CA.
    /// No zone is ever added.
    fn withdraw_root_key(&mut self, input: &Input<'_>, root: &Root) {
        let key = input.get(&ca_private_key_key(&root.mesh, &root.backend));
        let Some(key) = key.filter(|key| key.audience != Audience::None) else { return };
        let mut keep = BTreeSet::new();
        let zones = input.all(Kind::Zone).into_iter();
        for (zone, _) in zones.filter(|(zone, _)| key.audience.includes(zone)) {
            self.ledger.key_holders.insert(zone.to_owned());
            let has_ca =
                self.current.contains_key(zone) || self.new.iter().any(|new| new.zone == zone);
            if !has_ca && root.is_listed(input) && Grant::current(input, zone, &root.mesh).is_some()
            {
                keep.insert(Arc::from(zone));
            }
        }
        let desired = if keep.is_empty() { Audience::None } else { Audience::Only(keep) };
        self.audience = (desired != key.audience).then_some(desired);
    }
}

#[cfg(test)]
mod tests;
