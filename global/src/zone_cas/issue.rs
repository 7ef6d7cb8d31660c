//! A plan as a transaction: what is signed, and what it rests on.

use std::collections::{BTreeSet, VecDeque};

use higuma_model::{
    Audience, Draft, Key, Kind, Operation, Snapshot, Spec, Transaction, ZoneRevocations,
    ca_certificate_key, ca_private_key_key, ca_revocations_key, ca_secret, ca_spares_key,
    zone_ca_key,
};
use higuma_serve::pki::{Authority, PkiError, UnreadableCertificate, revocation_lists};

use super::LIFE;
use super::ledger::Ledger;
use super::plan::{AFTER_REVOCATIONS, MAX_CAS, Plan, Root};
use crate::zones::{as_seen, compare_and_swap, now, random};

/// CAs whose lists zones have before anybody has the CA: a zone that gets one is trusted also by zones that are cut off from
/// the global.
const SPARES: usize = 4;

/// Why CAs can't be made.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unissued {
    #[error(
        "the zone already has {MAX_CAS} unexpired CAs in mesh {mesh}: wait until one expires, or revoke \
         them all with `higuma zone revoke`"
    )]
    TooMany { mesh: String },
    #[error("the record of issued zone CAs is malformed: {0}")]
    Ledger(#[from] serde_json::Error),
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error(transparent)]
    Certificate(#[from] UnreadableCertificate),
}

/// Signs what the plan asks for.
///
/// # Errors
/// The root or a spare CA cannot sign.
pub(super) fn transaction(
    state: &Snapshot,
    root: &Root,
    plan: &Plan,
) -> Result<Transaction, Unissued> {
    let Root { mesh, backend } = root;
    let (mut spares, mut ledger) = (spares(state, root)?, plan.ledger.clone());
    let mut issued = Vec::new();
    for grant in &plan.new {
        let ca = match spares.pop_front() {
            Some(spare) => plan.authority.renew(&spare, LIFE)?,
            None => plan.authority.subordinate(&name(root), LIFE)?,
        };
        issued.push((grant, ca));
    }
    for grant in &plan.renew {
        issued.push((grant, plan.authority.renew(&plan.current[&grant.zone].authority, LIFE)?));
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
        while spares.len() < SPARES {
            spares.push_back(plan.authority.subordinate(&name(root), LIFE)?);
        }
        let bundles: String = spares.iter().map(Authority::bundle).collect();
        puts.push(ca_secret(ca_spares_key(mesh, backend), Audience::None, bundles.as_bytes()));
        let key = ca_revocations_key(mesh, backend);
        let new = issued.iter().take(plan.new.len()).map(|(_, ca)| ca);
        let lists = lists(plan, new.chain(&spares), text(state, &key).unwrap_or_default())?;
        puts.push(ca_secret(key, audience.clone(), lists.as_bytes()));
    }
    if let Some(audience) = &plan.audience {
        let key = ca_private_key_key(mesh, backend);
        let pem = text(state, &key).unwrap_or_default();
        puts.push(ca_secret(key, audience.clone(), pem.as_bytes()));
    }
    puts.push(ledger.draft(Ledger::key(&plan.authority.fingerprint()))?);
    let deletes =
        plan.revoke.iter().map(|zone| Operation::Delete(zone_ca_key(mesh, backend, zone)));
    let operations = puts.into_iter().map(Operation::Put).chain(deletes).collect();
    let mut transaction = compare_and_swap(state, operations);
    transaction.checks.extend(inputs.iter().map(|key| as_seen(state, key)));
    Ok(transaction)
}

/// The root's revocation list, followed by an empty one for each zone CA, as PEM. Once Envoy has
/// any list, it rejects a CA that has none.
fn lists<'a>(
    plan: &'a Plan,
    new: impl Iterator<Item = &'a Authority>,
    previous: &str,
) -> Result<String, Unissued> {
    let Ledger { issued, revoked, .. } = &plan.ledger;
    let mut lists = plan.authority.revocations(&Vec::from_iter(revoked.iter().cloned()))?;
    for ca in plan.current.values().map(|ca| &ca.authority).chain(new) {
        lists.push_str(&ca.revocations(&[])?);
    }
    let written: BTreeSet<_> = revocation_lists(&lists).map(|list| list.issuer).collect();
    let since = now().0 / 1000 - LIFE.as_secs().cast_signed();
    for list in revocation_lists(previous).filter(|list| !written.contains(&list.issuer)) {
        // A CA that was rotated before there was a ledger may belong to any zone. From the first
        // revocation on its list is left out, which makes Envoy reject it.
        let is_recorded = issued.iter().any(|ca| ca.subject == list.issuer);
        if is_recorded || (revoked.is_empty() && list.begins > since) {
            lists.push_str(list.pem);
        }
    }
    Ok(lists)
}

/// CAs that no zone has yet. Those of an earlier CA of the mesh are none.
fn spares(state: &Snapshot, root: &Root) -> Result<VecDeque<Authority>, Unissued> {
    let signer = state.get(&ca_certificate_key(&root.mesh, &root.backend));
    let stored = state.get(&ca_spares_key(&root.mesh, &root.backend));
    let stored =
        stored.filter(|stored| signer.is_some_and(|by| by.modified_at < stored.modified_at));
    let bundles = stored.and_then(|stored| secret_text(&stored.spec)).unwrap_or_default();
    Ok(Authority::from_bundles(bundles)?.into())
}

/// For people, and no other CA's: by it Envoy finds the list of what a CA revoked.
fn name(root: &Root) -> String {
    format!("{} {} {:016x}", root.mesh, root.backend, random())
}

fn text<'a>(state: &'a Snapshot, key: &Key) -> Option<&'a str> {
    secret_text(&state.get(key)?.spec)
}

fn secret_text(spec: &Spec) -> Option<&str> {
    match spec {
        Spec::Secret(secret) => std::str::from_utf8(&secret.bytes).ok(),
        Spec::Json(_) => None,
    }
}
