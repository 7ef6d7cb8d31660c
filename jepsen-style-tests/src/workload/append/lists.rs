//! Read and write sets of transactions, and the version order of each list.

use std::collections::{BTreeMap, BTreeSet};

use super::{Call, KEYS, Op, Response, key};
use crate::history::Outcome;
use crate::workload::Violation;

/// The key and observed values of a list.
pub(super) type Read<'a> = (String, &'a [String]);

/// A transaction that was acknowledged or whose writes were observed.
#[derive(Debug)]
pub(super) struct Committed<'a> {
    pub(super) op: &'a Op,
    pub(super) reads: Vec<Read<'a>>,
    /// Key and value.
    pub(super) appends: Vec<(&'a str, &'a str)>,
    /// If set, the transaction precedes all that start after its end.
    pub(super) acknowledged: bool,
    /// If set, the transaction sees all that were acknowledged before its start.
    pub(super) linearizable: bool,
}

/// The order of all appended values, by key.
pub(super) type Orders<'a> = BTreeMap<String, Vec<&'a str>>;

/// Returns the transactions known to have committed.
pub(super) fn committed(ops: &[Op]) -> Vec<Committed<'_>> {
    let lists = ops.iter().flat_map(reads);
    let seen: BTreeSet<&str> = lists.flat_map(|(_, values)| values).map(String::as_str).collect();
    let transactions = ops.iter().filter_map(|op| {
        let (acknowledged, linearizable) = match (&op.call, &op.outcome) {
            (Call::Read { stale, .. }, Outcome::Done { .. }) => (true, !stale),
            (_, Outcome::Done { response: Response::Applied { .. } }) => (true, true),
            (Call::Commit { lists }, Outcome::Unknown { .. }) => {
                let appended = lists.iter().filter_map(|list| list.appends.as_deref());
                // If it committed, its preconditions held, so its reads were current.
                if !appended.into_iter().any(|value| seen.contains(value)) {
                    return None;
                }
                (false, true)
            }
            _ => return None,
        };
        let appends = appends(op).collect();
        Some(Committed { op, reads: reads(op), appends, acknowledged, linearizable })
    });
    transactions.collect()
}

/// Returns the list contents that an operation observed.
fn reads(op: &Op) -> Vec<Read<'_>> {
    match (&op.call, op.outcome.response()) {
        // The values read before the commit.
        (Call::Commit { lists }, _) => {
            lists.iter().map(|list| (list.key.clone(), &*list.read)).collect()
        }
        (Call::Read { set, .. }, Some(Response::Lists { lists, .. })) => {
            let keys = (0..KEYS).map(|number| key(*set, number));
            keys.map(|key| {
                let values = lists.get(&key).map_or(&[][..], Vec::as_slice);
                (key, values)
            })
            .collect()
        }
        _ => Vec::new(),
    }
}

fn appends(op: &Op) -> impl Iterator<Item = (&str, &str)> {
    let lists = match &op.call {
        Call::Commit { lists } => &**lists,
        Call::Read { .. } => &[],
    };
    lists.iter().filter_map(|list| Some((&*list.key, list.appends.as_deref()?)))
}

/// Finds a value that was never appended, was rejected, or appears twice.
pub(super) fn find_invalid_value(ops: &[Op]) -> Option<Violation> {
    let writers: BTreeMap<(&str, &str), &Op> =
        ops.iter().flat_map(|op| appends(op).map(move |append| (append, op))).collect();
    for op in ops {
        for (key, values) in reads(op) {
            let mut seen = BTreeSet::new();
            for value in values {
                let writer = writers.get(&(&*key, value.as_str()));
                let reason = match writer.map(|writer| &writer.outcome) {
                    None => "was never appended to it".to_owned(),
                    Some(Outcome::Rejected { reason }) => format!("was rejected ({reason})"),
                    Some(Outcome::Done { response: Response::Mismatch }) => {
                        "was rejected (mismatch)".to_owned()
                    }
                    Some(_) if !seen.insert(value) => "appears twice".to_owned(),
                    Some(_) => continue,
                };
                let operations = writer.map(|writer| writer.id).into_iter().chain([op.id]);
                let reason = format!("{key} contains {value}, which {reason}");
                return Some(Violation { reason, operations: operations.collect() });
            }
        }
    }
    None
}

/// Infers the order of each list's values.
///
/// # Errors
/// Fails if neither of two observations of a list is a prefix of the other.
pub(super) fn orders<'a>(committed: &[Committed<'a>]) -> Result<Orders<'a>, Violation> {
    let mut longest: BTreeMap<&str, (Vec<&'a str>, u64)> = BTreeMap::new();
    for transaction in committed {
        for (key, read) in &transaction.reads {
            let appended = transaction.appends.iter().filter(|(to, _)| to == key);
            let values: Vec<&str> =
                read.iter().map(String::as_str).chain(appended.map(|(_, value)| *value)).collect();
            let id = transaction.op.id;
            let (known, witness) = longest.entry(key).or_insert_with(|| (values.clone(), id));
            let common = known.iter().zip(&values).take_while(|(a, b)| a == b).count();
            if common < known.len().min(values.len()) {
                let reason = format!(
                    "{key} has {} at position {} in one operation and {} in another",
                    known[common],
                    common + 1,
                    values[common]
                );
                return Err(Violation { reason, operations: vec![*witness, id] });
            }
            if values.len() > known.len() {
                (*known, *witness) = (values, id);
            }
        }
    }
    Ok(longest.into_iter().map(|(key, (values, _))| (key.to_owned(), values)).collect())
}
