//! Version consistency: writes are totally ordered, and every read agrees with that order. Checked
//! in O(n log n).

use std::collections::BTreeMap;
use std::ops::Bound;

use super::{Call, Op, Response, TaggedValue};
use crate::history::Outcome;
use crate::workload::Violation;
use crate::workload::order::{self, VersionedOp};

/// The observed values of one key by ETag, each with the ID of an operation that saw it.
type Values<'a> = BTreeMap<u64, (&'a str, u64)>;

/// Returns the ETag, value and witness of the first value after `etag`.
fn first_after<'a>(values: &Values<'a>, etag: u64) -> Option<(u64, &'a str, u64)> {
    let later = values.range((Bound::Excluded(etag), Bound::Unbounded)).next();
    later.map(|(at, (value, witness))| (*at, *value, *witness))
}

/// Returns the first violation of each rule.
pub(super) fn check(ops: &[Op]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let values = match values(ops) {
        Ok(values) => values,
        Err(violation) => return vec![violation],
    };
    violations.extend(invalid_read(ops));
    violations.extend(ops.iter().find_map(|op| inconsistent_read(op, values.get(op.call.key()))));
    violations.extend(ops.iter().find_map(|op| stale_swap(op, values.get(op.call.key()))));
    violations.extend(ops.iter().find_map(below_min_version));
    violations.extend(version_regression(ops));
    violations
}

fn read_value(op: &Op) -> Option<(&TaggedValue, u64)> {
    match op.outcome.response()? {
        Response::Value { version, found } => Some((found.as_ref()?, *version)),
        Response::Written { .. } | Response::Mismatch => None,
    }
}

/// Returns the ETag and value that an operation read or wrote.
fn observed(op: &Op) -> Option<(u64, &str)> {
    if let Some((found, _)) = read_value(op) {
        return Some((found.etag, &found.value));
    }
    match op.outcome.response()? {
        Response::Written { etag, .. } => Some((*etag, op.call.value()?)),
        Response::Value { .. } | Response::Mismatch => None,
    }
}

/// Collects values by key. Fails unless ETags and values map one to one.
fn values(ops: &[Op]) -> Result<BTreeMap<&str, Values<'_>>, Violation> {
    let mut values: BTreeMap<&str, Values<'_>> = BTreeMap::new();
    let mut etags: BTreeMap<(&str, &str), (u64, u64)> = BTreeMap::new();
    for op in ops {
        let (key, Some((etag, value))) = (op.call.key(), observed(op)) else { continue };
        let (known, first) = *values.entry(key).or_default().entry(etag).or_insert((value, op.id));
        if known != value {
            let reason = format!("{key}: ETag {etag} was observed with both {known} and {value}");
            return Err(Violation { reason, operations: vec![first, op.id] });
        }
        let (known, first) = *etags.entry((key, value)).or_insert((etag, op.id));
        if known != etag {
            let reason =
                format!("{key}: {value} was written once but has ETags {known} and {etag}");
            return Err(Violation { reason, operations: vec![first, op.id] });
        }
    }
    Ok(values)
}

/// Finds a read of a value that was never written or was rejected.
fn invalid_read(ops: &[Op]) -> Option<Violation> {
    let written: BTreeMap<(&str, &str), &Op> =
        ops.iter().filter_map(|op| Some(((op.call.key(), op.call.value()?), op))).collect();
    ops.iter().find_map(|op| {
        let (found, _) = read_value(op)?;
        let key = op.call.key();
        let Some(write) = written.get(&(key, found.value.as_str())) else {
            let reason = format!("{key}: {} was read but never written", found.value);
            return Some(Violation { reason, operations: vec![op.id] });
        };
        let reason = match &write.outcome {
            Outcome::Rejected { reason } => format!("rejected ({reason})"),
            Outcome::Done { response: Response::Mismatch } => "rejected (mismatch)".to_owned(),
            _ if write.start > op.end => "started after the read".to_owned(),
            _ => return None,
        };
        let reason = format!("{key}: {} was read, but its write was {reason}", found.value);
        Some(Violation { reason, operations: vec![write.id, op.id] })
    })
}

/// Checks that any read at version V returns the last value written up to V.
fn inconsistent_read(op: &Op, values: Option<&Values<'_>>) -> Option<Violation> {
    let Some(Response::Value { version, found }) = op.outcome.response() else { return None };
    let key = op.call.key();
    let etag = found.as_ref().map_or(0, |found| found.etag);
    if etag > *version {
        let reason = format!("{key}: read at version {version} with the later ETag {etag}");
        return Some(Violation { reason, operations: vec![op.id] });
    }
    let (between, value, witness) = first_after(values?, etag).filter(|(at, ..)| at <= version)?;
    let seen = found.as_ref().map_or("nothing", |found| &found.value);
    let reason =
        format!("{key}: read {seen} at version {version}, but {value} was written at {between}");
    Some(Violation { reason, operations: vec![witness, op.id] })
}

/// Checks that a swap replaced the expected value.
fn stale_swap(op: &Op, values: Option<&Values<'_>>) -> Option<Violation> {
    let Call::Swap { key, etag: from, .. } = &op.call else { return None };
    let Some(Response::Written { etag, .. }) = op.outcome.response() else { return None };
    if etag <= from {
        let reason = format!("{key}: swap of ETag {from} returned the earlier ETag {etag}");
        return Some(Violation { reason, operations: vec![op.id] });
    }
    let (between, value, witness) = first_after(values?, *from).filter(|(at, ..)| at < etag)?;
    let reason = format!(
        "{key}: ETag {from} was swapped at {etag}, although {value} had replaced it at {between}"
    );
    Some(Violation { reason, operations: vec![witness, op.id] })
}

/// Checks that a read honors its `min-version`.
fn below_min_version(op: &Op) -> Option<Violation> {
    let Call::ReadSince { key, version: requested } = &op.call else { return None };
    let Some(Response::Value { version, .. }) = op.outcome.response() else { return None };
    (version < requested).then(|| {
        let reason = format!("{key}: requested at least version {requested}, got {version}");
        Violation { reason, operations: vec![op.id] }
    })
}

/// Checks the real-time order of versions across all keys.
fn version_regression(ops: &[Op]) -> Option<Violation> {
    let to_versioned = |op: &Op| {
        let version = match (&op.call, op.outcome.response()?) {
            (Call::Read { .. }, Response::Value { version, .. }) => *version,
            (_, Response::Written { etag, .. }) => *etag,
            _ => return None,
        };
        let is_write = op.call.value().is_some();
        Some(VersionedOp { id: op.id, start: op.start, end: op.end, version, is_write })
    };
    let versioned: Vec<VersionedOp> = ops.iter().filter_map(to_versioned).collect();
    let (before, after) = order::find_regression(&versioned)?;
    let by_id = |id| ops.iter().find(|op| op.id == id);
    let (witness, op) = (by_id(before.id)?, by_id(after.id)?);
    let reason = format!(
        "{}: {} on {} returned version {}, but started after version {} was acknowledged by {}",
        op.call.key(),
        op.call.class(),
        op.node,
        after.version,
        before.version,
        witness.node,
    );
    Some(Violation { reason, operations: vec![witness.id, op.id] })
}
