//! Reassembly and validation of each watcher's event stream.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::{Call, Edit, HARNESS_PREFIX, Op, Response, WatchEvent};
use crate::history::{Micros, Outcome};
use crate::workload::Violation;

/// One watcher's events, each with the operation that recorded it.
pub(super) type Stream<'a> = Vec<(&'a WatchEvent, &'a Op)>;

/// Returns the start version and stream of each watcher, by name.
pub(super) fn streams(ops: &[Op]) -> BTreeMap<&str, (u64, Stream<'_>)> {
    let mut batches: Vec<&Op> =
        ops.iter().filter(|op| matches!(op.call, Call::Watch { .. })).collect();
    batches.sort_by_key(|op| (op.start, op.id));
    let mut streams: BTreeMap<&str, (u64, Stream<'_>)> = BTreeMap::new();
    for op in batches {
        let Call::Watch { from } = op.call else { continue };
        let (_, stream) = streams.entry(&op.client).or_insert((from, Vec::new()));
        if let Some(Response::Events { events, .. }) = op.outcome.response() {
            stream.extend(events.iter().map(|event| (event, op)));
        }
    }
    streams
}

/// The sorted edits of each version, with the ID of an operation that observed them.
pub(super) type ChangeLog<'a> = BTreeMap<u64, (Vec<(&'a str, Option<&'a str>)>, u64)>;

/// Merges acknowledged writes and watch events. Acknowledged deletes are left to [`lost_delete`],
/// because a no-op delete returns the current version.
///
/// # Errors
/// Fails if two observations of a version disagree.
pub(super) fn change_log<'a>(
    ops: &'a [Op],
    streams: &BTreeMap<&'a str, (u64, Stream<'a>)>,
) -> Result<ChangeLog<'a>, Violation> {
    let mut log = ChangeLog::new();
    for op in ops {
        let Some(Response::Written { version }) = op.outcome.response() else { continue };
        if matches!(op.call, Call::Delete { .. } | Call::PutUnwatched { .. }) {
            continue;
        }
        let mut edits = op.call.edits();
        edits.sort_unstable();
        if let Some((_, witness)) = log.insert(*version, (edits, op.id)) {
            let reason = format!("two writes were acknowledged with version {version}");
            return Err(Violation { reason, operations: vec![witness, op.id] });
        }
    }
    for (name, (_, stream)) in streams {
        for (event, op) in stream {
            let WatchEvent::Change { version, edits, .. } = event else { continue };
            let mut seen: Vec<_> =
                edits.iter().map(|edit| (&*edit.key, edit.value.as_deref())).collect();
            seen.sort_unstable();
            let (expected, witness) = log.entry(*version).or_insert_with(|| (seen.clone(), op.id));
            if *expected != seen {
                let reason = format!(
                    "version {version} contains {}, but {name} received {}",
                    format_edits(expected),
                    format_edits(&seen)
                );
                return Err(Violation { reason, operations: vec![*witness, op.id] });
            }
        }
    }
    Ok(log)
}

/// Finds a delete that was acknowledged at a version in which the resource still exists.
pub(super) fn lost_delete(ops: &[Op], log: &ChangeLog<'_>) -> Option<Violation> {
    let mut values: BTreeMap<&str, BTreeMap<u64, (Option<&str>, u64)>> = BTreeMap::new();
    for (version, (edits, witness)) in log {
        for (key, value) in edits {
            values.entry(key).or_default().insert(*version, (*value, *witness));
        }
    }
    ops.iter().find_map(|op| {
        let Call::Delete { key } = &op.call else { return None };
        let Some(Response::Written { version }) = op.outcome.response() else { return None };
        let (at, (value, witness)) = values.get(key.as_str())?.range(..=version).next_back()?;
        let value = (*value)?;
        let reason = format!(
            "no watcher saw the deletion of {key} at version {version}; it has been {value} \
             since {at}"
        );
        Some(Violation { reason, operations: vec![*witness, op.id] })
    })
}

fn format_edits(edits: &[(&str, Option<&str>)]) -> String {
    let entry =
        |(key, value): &(&str, Option<&str>)| format!("{key} = {}", value.unwrap_or("deleted"));
    edits.iter().map(entry).collect::<Vec<_>>().join(", ")
}

/// Checks that the stream contains every version exactly once and in order.
pub(super) fn check_order(
    name: &str,
    from: u64,
    stream: &Stream<'_>,
    log: &ChangeLog<'_>,
) -> Option<Violation> {
    let mut last = from;
    let mut before: Option<&Op> = None;
    for (event, op) in stream {
        let version = event.version();
        let violation = |reason: String, witness: Option<u64>| {
            let before = witness.or_else(|| before.map(|op| op.id));
            let mut operations: Vec<u64> = before.into_iter().chain([op.id]).collect();
            operations.dedup();
            Some(Violation { reason: format!("{name} ({}): {reason}", op.node), operations })
        };
        if version <= last {
            return violation(format!("version {version} came after version {last}"), None);
        }
        let upto = match event {
            WatchEvent::Change { .. } => Bound::Excluded(version),
            WatchEvent::Progress { .. } => Bound::Included(version),
            // Compacted versions cannot be delivered.
            WatchEvent::Compacted { .. } => Bound::Included(last),
        };
        let missed = log.range((Bound::Excluded(last), upto)).next();
        if !matches!(event, WatchEvent::Compacted { .. })
            && let Some((missed, (edits, witness))) = missed
        {
            let reason = format!(
                "version {missed} ({}) was skipped between {last} and {version}",
                format_edits(edits)
            );
            return violation(reason, Some(*witness));
        }
        (last, before) = (version, Some(*op));
    }
    None
}

/// Checks that each edit's previous value matches the preceding edit of its key.
pub(super) fn check_previous_values(name: &str, stream: &Stream<'_>) -> Option<Violation> {
    let mut state: BTreeMap<&str, (Option<&str>, u64, u64)> = BTreeMap::new();
    for (event, op) in stream {
        let (version, edits) = match event {
            WatchEvent::Change { version, edits, .. } => (*version, edits),
            WatchEvent::Progress { .. } => continue,
            WatchEvent::Compacted { .. } => {
                state.clear();
                continue;
            }
        };
        for edit in edits {
            let key = edit.key.as_str();
            let before = state.insert(key, (edit.value.as_deref(), version, op.id));
            let (value, at, witness) = match before {
                // The state before the watch started is unknown.
                None => (edit.previous.as_deref(), edit.previous_version.unwrap_or(0), op.id),
                Some(before) => before,
            };
            let Some(reason) = check_edit(edit, value, at) else { continue };
            let reason = format!("{name}: {key} at version {version}: {reason}");
            let mut operations = vec![witness, op.id];
            operations.dedup();
            return Some(Violation { reason, operations });
        }
    }
    None
}

/// Checks an edit against the key's previous `value`, written at version `at`.
fn check_edit(edit: &Edit, value: Option<&str>, at: u64) -> Option<String> {
    let expected = match (value, &edit.value) {
        (None, Some(_)) => "created",
        (Some(_), Some(_)) => "updated",
        (_, None) => "deleted",
    };
    if edit.operation != expected {
        return Some(format!("operation is {}, expected {expected}", edit.operation));
    }
    let previous_version = value.map(|_| at);
    if edit.previous.as_deref() != value || edit.previous_version != previous_version {
        return Some(format!(
            "previous value is {:?} at {:?}, expected {value:?} at {previous_version:?}",
            edit.previous, edit.previous_version
        ));
    }
    None
}

/// Finds an event for a write that was never sent or was rejected.
pub(super) fn invalid_event(
    ops: &[Op],
    streams: &BTreeMap<&str, (u64, Stream<'_>)>,
) -> Option<Violation> {
    let mut written: BTreeMap<(&str, Option<&str>), Vec<&Op>> = BTreeMap::new();
    for op in ops {
        for edit in op.call.edits() {
            written.entry(edit).or_default().push(op);
        }
    }
    let event = streams
        .iter()
        .flat_map(|(name, (_, stream))| stream.iter().map(move |entry| (name, entry)));
    for (name, (event, op)) in event {
        let WatchEvent::Change { version, edits, .. } = event else { continue };
        for edit in edits.iter().filter(|edit| !edit.key.starts_with(HARNESS_PREFIX)) {
            let change = (edit.key.as_str(), edit.value.as_deref());
            let writers = written.get(&change).map(Vec::as_slice).unwrap_or_default();
            let is_rejected = |op: &&Op| matches!(op.outcome, Outcome::Rejected { .. });
            if writers.iter().all(is_rejected) {
                let cause = if writers.is_empty() { "was never written" } else { "was rejected" };
                let reason = format!(
                    "{name} received {} at version {version}, which {cause}",
                    format_edits(&[change])
                );
                let ids = writers.iter().take(1).map(|op| op.id);
                return Some(Violation { reason, operations: ids.chain([op.id]).collect() });
            }
        }
    }
    None
}

/// Checks that replaying the stream yields the final listings.
pub(super) fn check_final_state(ops: &[Op], name: &str, stream: &Stream<'_>) -> Option<Violation> {
    if stream.iter().any(|(event, _)| matches!(event, WatchEvent::Compacted { .. })) {
        return None;
    }
    let mut state: BTreeMap<&str, &str> = BTreeMap::new();
    for (event, _) in stream {
        let WatchEvent::Change { edits, .. } = event else { continue };
        for edit in edits {
            match &edit.value {
                Some(value) => drop(state.insert(&edit.key, value)),
                None => drop(state.remove(edit.key.as_str())),
            }
        }
    }
    let last = stream.last().map(|(_, op)| op.id);
    ops.iter().find_map(|op| {
        let Some(Response::Listed { values, .. }) = op.outcome.response() else { return None };
        let listed: BTreeMap<&str, &str> =
            values.iter().map(|(key, value)| (&**key, &**value)).collect();
        let keys =
            listed.keys().chain(state.keys()).find(|key| listed.get(*key) != state.get(*key));
        let key = keys?;
        let reason = format!(
            "{name}: replayed value of {key} is {:?}, but {} lists {:?}",
            state.get(key),
            op.node,
            listed.get(key)
        );
        Some(Violation { reason, operations: last.into_iter().chain([op.id]).collect() })
    })
}

/// Returns the latency from each acknowledgment to its delivery to each watcher.
pub(super) fn delays(ops: &[Op], streams: &BTreeMap<&str, (u64, Stream<'_>)>) -> Vec<Micros> {
    let acknowledged: BTreeMap<u64, Micros> = ops
        .iter()
        .filter_map(|op| match op.outcome.response()? {
            Response::Written { version } => Some((*version, op.end)),
            _ => None,
        })
        .collect();
    let event = streams.values().flat_map(|(_, stream)| stream);
    let delay = |(event, _): &(&WatchEvent, &Op)| match event {
        WatchEvent::Change { version, at, .. } => {
            Some(at.saturating_sub(*acknowledged.get(version)?))
        }
        _ => None,
    };
    event.filter_map(delay).collect()
}
