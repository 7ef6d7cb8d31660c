//! Transaction preconditions. A transaction has no effect if any of them fails.

use higuma_model::{ApplyRejection, Check, Key, Snapshot, Transaction};

/// Verifies the caller's preconditions and the checks added by the server.
pub(super) fn check_preconditions(
    before: &Snapshot,
    transaction: &Transaction,
) -> Result<(), ApplyRejection> {
    for precondition in &transaction.preconditions {
        check(before, precondition).map_err(|failure| match failure.key {
            Some((key, current)) => ApplyRejection::Precondition { key, current },
            None => ApplyRejection::Stale { detail: failure.reason },
        })?;
    }
    for condition in &transaction.checks {
        check(before, condition)
            .map_err(|failure| ApplyRejection::Stale { detail: failure.reason })?;
    }
    Ok(())
}

struct FailedCheck {
    /// The affected key and its current `modified_at`.
    key: Option<(Key, Option<u64>)>,
    /// A description of the failure.
    reason: String,
}

fn check(snapshot: &Snapshot, check: &Check) -> Result<(), FailedCheck> {
    let current = |key: &Key| snapshot.get(key).map(|resource| resource.modified_at);
    let (key, current, reason) = match check {
        Check::Unchanged { key, modified_at } => match current(key) {
            Some(version) if version == *modified_at => return Ok(()),
            Some(version) => (key, Some(version), format!("{key} is at version {version}")),
            None => (key, None, format!("{key} does not exist")),
        },
        Check::Absent(key) => match current(key) {
            None => return Ok(()),
            version => (key, version, format!("{key} exists")),
        },
        Check::Exists(key) => match current(key) {
            Some(_) => return Ok(()),
            None => (key, None, format!("{key} does not exist")),
        },
        Check::Empty { kind, mesh } => match snapshot.in_mesh(*kind, mesh).next() {
            None => return Ok(()),
            Some(first) => (&first.key, Some(first.modified_at), format!("{} exists", first.key)),
        },
        Check::CreatedAt { key, created } => match snapshot.get(key) {
            Some(resource) if resource.created == *created => return Ok(()),
            _ => (key, current(key), format!("{key} was deleted")),
        },
        Check::ListUnchanged { kind, mesh, count, version } => {
            let mut found = 0;
            let mut newest = 0;
            for resource in snapshot.in_mesh(*kind, mesh) {
                found += 1;
                newest = newest.max(resource.modified_at);
            }
            if found == *count && newest <= *version {
                return Ok(());
            }
            let reason = format!("a {kind} has changed since version {version}");
            return Err(FailedCheck { key: None, reason });
        }
        Check::Epoch(epoch) => match snapshot.epochs().next_back() {
            Some(latest) if latest.nonce == *epoch => return Ok(()),
            _ => {
                return Err(FailedCheck { key: None, reason: "the leader has changed".to_owned() });
            }
        },
    };
    Err(FailedCheck { key: Some((key.clone(), current)), reason })
}
