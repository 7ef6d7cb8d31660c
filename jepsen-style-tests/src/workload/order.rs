//! Real-time order of versions across all keys: an operation never sees an older version than one
//! acknowledged before it started. Checked in O(n log n).

use std::collections::BTreeMap;

use crate::history::Micros;

/// A successful linearizable operation with its time span and version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct VersionedOp {
    pub(super) id: u64,
    pub(super) start: Micros,
    pub(super) end: Micros,
    pub(super) version: u64,
    /// A write creates its version, which must therefore be strictly newer.
    pub(super) is_write: bool,
}

/// Returns the first (earlier, later) pair of operations that violates real-time order.
pub(super) fn find_regression(ops: &[VersionedOp]) -> Option<(VersionedOp, VersionedOp)> {
    // Events are (time, is_end, op). Starts sort first, so equal times count as concurrent.
    let starts = ops.iter().map(|op| (op.start, false, *op));
    let ends = ops.iter().map(|op| (op.end, true, *op));
    let mut events: Vec<(Micros, bool, VersionedOp)> = starts.chain(ends).collect();
    events.sort_by_key(|(time, ends, op)| (*time, *ends, op.id));
    let mut newest: Option<VersionedOp> = None;
    let mut at_start: BTreeMap<u64, VersionedOp> = BTreeMap::new();
    for (_, ends, op) in events {
        if !ends {
            at_start.extend(newest.map(|newest| (op.id, newest)));
            continue;
        }
        if let Some(before) = at_start.remove(&op.id) {
            let reused_version = op.is_write && op.version == before.version;
            if op.version < before.version || reused_version {
                return Some((before, op));
            }
        }
        if newest.is_none_or(|newest| newest.version < op.version) {
            newest = Some(op);
        }
    }
    None
}
