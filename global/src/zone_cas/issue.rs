//! Signing of planned CAs and construction of the transaction that stores them.

use std::collections::{BTreeSet, VecDeque};

use higuma_model::{
    Audience, Draft, Key, Kind, Operation, Snapshot, Spec, Transaction, ZoneRevocations,
    ca_certificate_key, ca_private_key_key, ca_revocations_key, ca_secret, ca_spares_key,
    zone_ca_key,
};
use higuma_serve::pki::{Authority, CertInfo, CertParseError, PkiError, revocation_lists};

use super::CA_VALIDITY;
use super::input::Input;
use super::ledger::Ledger;
use super::plan::{AFTER_REVOCATIONS, MAX_CAS, Plan, Root};
use crate::zones::{compare_and_swap, now, random, unchanged_check};

/// Number of pregenerated CAs. Their revocation lists are distributed in advance, so that zones
/// partitioned from the global still trust a newly assigned CA.
const SPARE_CAS: usize = 4;

/// An error from issuing zone CAs.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IssueError {
    #[error(
        "the zone already has {MAX_CAS} unexpired CAs in mesh {mesh}: wait until one expires, or \
         revoke them all with `higuma zone revoke`"
    )]
    TooMany { mesh: String },
    #[error("the record of issued zone CAs is malformed: {0}")]
    Ledger(#[from] serde_json::Error),
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error(transparent)]
    Certificate(#[from] CertParseError),
}

/// Signs the planned CAs and revocation lists, and returns the transaction that stores them.
///
/// # Errors
/// Fails if the root or a spare CA cannot sign.
pub(super) fn transaction(
    state: &Snapshot,
    root: &Root,
    plan: &Plan,
) -> Result<Transaction, IssueError> {
    let Root { mesh, backend } = root;
    let mut spares = assignable_spares(state, root, plan)?;
    let mut ledger = plan.ledger.clone();
    let mut issued = Vec::new();
    for grant in &plan.new {
        let ca = match spares.pop_front() {
            Some(spare) => plan.authority.renew(&spare, CA_VALIDITY)?,
            None => plan.authority.subordinate(&subject_name(root), CA_VALIDITY)?,
        };
        issued.push((grant, ca));
    }
    for grant in &plan.renew {
        issued.push((
            grant,
            plan.authority.renew(&plan.current[&grant.zone].authority, CA_VALIDITY)?,
        ));
    }
    let mut puts: Vec<Draft> = Vec::new();
    let mut inputs = vec![ca_certificate_key(mesh, backend)];
    for (grant, ca) in &issued {
        let zone = grant.zone.as_str();
        ledger.record(ca, (*grant).clone())?;
        inputs.extend([Key::new(Kind::Zone, "", zone), ZoneRevocations::key(zone)]);
        let audience = Audience::Only([zone.into()].into());
        let mut draft =
            ca_secret(zone_ca_key(mesh, backend, zone), audience, ca.bundle().as_bytes());
        draft.labels.insert(AFTER_REVOCATIONS.to_owned(), grant.revocations.to_string());
        puts.push(draft);
    }
    if let Some(audience) = &plan.lists {
        while spares.len() < SPARE_CAS {
            spares.push_back(plan.authority.subordinate(&subject_name(root), CA_VALIDITY)?);
        }
        let bundles: String = spares.iter().map(Authority::bundle).collect();
        puts.push(ca_secret(ca_spares_key(mesh, backend), Audience::None, bundles.as_bytes()));
        let key = ca_revocations_key(mesh, backend);
        let new = issued.iter().take(plan.new.len()).map(|(_, ca)| ca);
        let lists = build_crls(plan, new.chain(&spares), text(state, &key).unwrap_or_default())?;
        puts.push(ca_secret(key, audience.clone(), lists.as_bytes()));
    }
    if let Some(audience) = &plan.audience {
        let key = ca_private_key_key(mesh, backend);
        let pem = text(state, &key).unwrap_or_default();
        puts.push(ca_secret(key, audience.clone(), pem.as_bytes()));
    }
    puts.push(ledger.draft(Ledger::key(&plan.authority.fingerprint()), mesh)?);
    let deletes =
        plan.revoke.iter().map(|zone| Operation::Delete(zone_ca_key(mesh, backend, zone)));
    let operations = puts.into_iter().map(Operation::Put).chain(deletes).collect();
    let mut transaction = compare_and_swap(state, operations);
    transaction.checks.extend(inputs.iter().map(|key| unchanged_check(state, key)));
    Ok(transaction)
}

/// Returns the root's revocation list and an empty one for each zone CA, as PEM. Once Envoy has any
/// list, it rejects CAs without one.
fn build_crls<'a>(
    plan: &'a Plan,
    new: impl Iterator<Item = &'a Authority>,
    previous: &str,
) -> Result<String, IssueError> {
    let revoked = &plan.ledger.revoked;
    let mut lists = plan.authority.sign_crl(&Vec::from_iter(revoked.iter().cloned()))?;
    for ca in plan.current.values().map(|ca| &ca.authority).chain(new) {
        lists.push_str(&ca.sign_crl(&[])?);
    }
    let written: BTreeSet<_> = revocation_lists(&lists).map(|list| list.issuer).collect();
    let since = now().0 / 1000 - CA_VALIDITY.as_secs().cast_signed();
    for list in revocation_lists(previous).filter(|list| !written.contains(&list.issuer)) {
        // A CA that was rotated before the ledger existed may belong to any zone. After the first
        // revocation, omit its list so that Envoy rejects it.
        let is_recorded = plan.ledger.is_valid(&list.issuer);
        if is_recorded || (revoked.is_empty() && list.this_update > since) {
            lists.push_str(list.pem);
        }
    }
    Ok(lists)
}

/// Returns the spare CAs that can be assigned.
///
/// A spare from before a restore may already belong to a zone. It is used only if revocation lists are in
/// use, because a fenced zone then rejects any newer CA.
fn assignable_spares(
    state: &Snapshot,
    root: &Root,
    plan: &Plan,
) -> Result<VecDeque<Authority>, IssueError> {
    let are_lists_in_use = plan.lists == Some(Audience::AllZones);

    let mut assignable = VecDeque::new();
    for spare in root.spares(&Input::new(state), ..)? {
        let serial = CertInfo::from_pem(spare.certificate_pem())?.serial;
        let is_revoked = plan.ledger.revoked.contains(&serial);
        if !is_revoked && (are_lists_in_use || !plan.ledger.lost.contains(&serial)) {
            assignable.push_back(spare);
        }
    }
    Ok(assignable)
}

/// Returns a readable, unique subject name. Envoy matches revocation lists to CAs by this name.
fn subject_name(root: &Root) -> String {
    format!("{} {} {:016x}", root.mesh, root.backend, random())
}

fn text<'a>(state: &'a Snapshot, key: &Key) -> Option<&'a str> {
    match &state.get(key)?.spec {
        Spec::Secret(secret) => std::str::from_utf8(&secret.bytes).ok(),
        Spec::Json(_) => None,
    }
}
