//! Checks on reads: transactions appear atomically and the total balance is constant.

use std::collections::{BTreeMap, BTreeSet};

use super::outcomes::TxnRecords;
use super::{ACCOUNTS, Call, INITIAL_BALANCE, INITIAL_TOKEN, Op, Response, accounts, markers};
use crate::workload::Violation;
use crate::workload::order::{self, VersionedOp};

/// All resources as read at one version.
struct View<'a> {
    op: &'a Op,
    version: u64,
    accounts: &'a BTreeMap<String, (u64, String)>,
    markers: &'a BTreeMap<String, String>,
}

fn views(ops: &[Op]) -> impl Iterator<Item = View<'_>> {
    ops.iter().filter_map(|op| match op.outcome.response()? {
        Response::All { version, accounts, markers } => {
            Some(View { op, version: *version, accounts, markers })
        }
        _ => None,
    })
}

/// Finds a missing resource or a changed total.
pub(super) fn check_total(ops: &[Op]) -> Option<Violation> {
    views(ops).find_map(|view| {
        let violation = |reason: String| Some(Violation { reason, operations: vec![view.op.id] });
        let (node, version) = (&view.op.node, view.version);
        let exists =
            |name: &String| view.accounts.contains_key(name) || view.markers.contains_key(name);
        if let Some(name) = accounts().chain(markers()).find(|name| !exists(name)) {
            return violation(format!("{name} is missing at version {version} ({node})"));
        }
        let sum: u64 = view.accounts.values().map(|(balance, _)| balance).sum();
        let expected = INITIAL_BALANCE * ACCOUNTS as u64;
        if sum != expected {
            return violation(format!(
                "total balance is {sum}, expected {expected}, at version {version} ({node})"
            ));
        }
        None
    })
}

/// The number of transfers applied to an account, by (account, token).
struct Depths<'a>(BTreeMap<(&'a str, &'a str), u64>);

impl<'a> Depths<'a> {
    /// Processes transfers in ETag order, so that each predecessor's depth is already known.
    fn new(txns: &'a TxnRecords<'a>) -> Self {
        let sides = txns.iter().flat_map(|(token, txn)| {
            let possible = txn.abort_reason().is_none();
            let sides = txn.call.sides().iter().filter(move |_| possible);
            sides
                .map(move |side| (side.etag, side.account.as_str(), side.replaces.as_str(), *token))
        });
        let mut sides: Vec<_> = sides.collect();
        sides.sort_unstable();
        let mut depths = BTreeMap::new();
        for (_, account, replaces, token) in sides {
            let before = if replaces == INITIAL_TOKEN {
                Some(0)
            } else {
                depths.get(&(account, replaces)).copied()
            };
            depths.extend(before.map(|before| ((account, token), before + 1)));
        }
        Self(depths)
    }

    fn get(&self, account: &str, token: &str) -> Option<u64> {
        if token == INITIAL_TOKEN { Some(0) } else { self.0.get(&(account, token)).copied() }
    }
}

/// Finds a partially visible transaction.
pub(super) fn check_atomicity(ops: &[Op], txns: &TxnRecords<'_>) -> Option<Violation> {
    let depths = Depths::new(txns);
    views(ops).find_map(|view| {
        partial_transfer(&view, txns, &depths).or_else(|| partial_stamp(&view, txns))
    })
}

fn partial_transfer(
    view: &View<'_>,
    txns: &TxnRecords<'_>,
    depths: &Depths<'_>,
) -> Option<Violation> {
    for (account, (_, token)) in view.accounts {
        let Some(txn) = txns.get(token.as_str()) else { continue };
        for side in txn.call.sides().iter().filter(|side| side.account != *account) {
            let Some((_, observed)) = view.accounts.get(&side.account) else { continue };
            let (actual, required) =
                (depths.get(&side.account, observed), depths.get(&side.account, token));
            if let (Some(actual), Some(required)) = (actual, required)
                && actual < required
            {
                let other = &side.account;
                let reason = format!(
                    "{token} is visible on {account} but {other} still has {observed} at \
                     version {} ({})",
                    view.version, view.op.node
                );
                return Some(Violation {
                    reason,
                    operations: vec![txn.first_attempt(), view.op.id],
                });
            }
        }
    }
    None
}

fn partial_stamp(view: &View<'_>, txns: &TxnRecords<'_>) -> Option<Violation> {
    let tokens: BTreeSet<&String> = view.markers.values().collect();
    if tokens.len() < 2 {
        return None;
    }
    let names: Vec<&str> = tokens.iter().map(|token| token.as_str()).collect();
    let reason = format!(
        "markers differ: {} at version {} ({})",
        names.join(" and "),
        view.version,
        view.op.node
    );
    let writers = names.iter().filter_map(|token| txns.get(token)).map(|txn| txn.first_attempt());
    Some(Violation { reason, operations: writers.chain([view.op.id]).collect() })
}

/// Returns every observed (operation, version, resource, token).
fn observations(ops: &[Op]) -> impl Iterator<Item = (&Op, u64, &str, &str)> {
    let all = views(ops).flat_map(|view| {
        let (op, version) = (view.op, view.version);
        let accounts = view.accounts.iter().map(|(name, (_, token))| (name, token));
        let both = accounts.chain(view.markers);
        both.map(move |(name, token)| (op, version, name.as_str(), token.as_str()))
    });
    let single = ops.iter().filter_map(|op| match (&op.call, op.outcome.response()?) {
        (Call::Read { account }, Response::Account { version, token, .. }) => {
            Some((op, *version, account.as_str(), token.as_str()))
        }
        _ => None,
    });
    all.chain(single)
}

/// Finds a token that was never sent, or whose transaction was rejected.
pub(super) fn invalid_read(ops: &[Op], txns: &TxnRecords<'_>) -> Option<Violation> {
    observations(ops).filter(|(_, _, _, token)| *token != INITIAL_TOKEN).find_map(
        |(op, _, name, token)| {
            let Some(txn) = txns.get(token) else {
                let reason = format!("{name} has {token}, which was never sent");
                return Some(Violation { reason, operations: vec![op.id] });
            };
            let (cause, id) = txn.abort_reason()?;
            let reason = format!("{name} has {token}, which was {cause}");
            Some(Violation { reason, operations: vec![id, op.id] })
        },
    )
}

/// Checks that each read reflects the last acknowledged transaction up to its version.
pub(super) fn lost_write(ops: &[Op], txns: &TxnRecords<'_>) -> Option<Violation> {
    let markers: Vec<String> = markers().collect();
    let mut written: BTreeMap<&str, BTreeMap<u64, (&str, u64)>> = BTreeMap::new();
    for (token, txn) in txns {
        let Some((version, ack_id)) = txn.applied else { continue };
        let stamped = markers.iter().filter(|_| matches!(txn.call, Call::Stamp { .. }));
        let names = txn.call.sides().iter().map(|side| &side.account).chain(stamped);
        for name in names {
            written.entry(name).or_default().insert(version, (token, ack_id));
        }
    }
    observations(ops).find_map(|(op, version, name, token)| {
        let versions = written.get(name)?;
        let committed_at = match txns.get(token) {
            Some(txn) => txn.applied?.0,
            None => 0,
        };
        if committed_at > version {
            let reason = format!(
                "{name} has {token} at version {version}, but it committed at {committed_at}"
            );
            return Some(Violation { reason, operations: vec![op.id] });
        }
        let (between, (missed, ack_id)) =
            versions.range(committed_at + 1..).next().filter(|(at, _)| **at <= version)?;
        let reason = format!(
            "{name} has {token} from version {committed_at} at version {version} ({}), but \
             {missed} was acknowledged at {between}",
            op.node
        );
        Some(Violation { reason, operations: vec![*ack_id, op.id] })
    })
}

/// Finds two transfers that replaced the same value.
pub(super) fn lost_update(txns: &TxnRecords<'_>) -> Option<Violation> {
    let mut replaced: BTreeMap<(&str, &str), (&str, u64)> = BTreeMap::new();
    for (token, txn) in txns {
        let Some((_, ack_id)) = txn.applied else { continue };
        for side in accounts().filter_map(|account| txn.side(&account)) {
            let key = (side.account.as_str(), side.replaces.as_str());
            if let Some((other, witness)) = replaced.insert(key, (token, ack_id)) {
                let reason = format!("{other} and {token} both replaced {} on {}", key.1, key.0);
                return Some(Violation { reason, operations: vec![witness, ack_id] });
            }
        }
    }
    None
}

/// Checks the real-time order of versions.
pub(super) fn version_regression(ops: &[Op]) -> Option<Violation> {
    let versioned = ops.iter().filter_map(|op| {
        let (version, is_write) = match (&op.call, op.outcome.response()?) {
            (Call::ReadAll { stale: false }, Response::All { version, .. })
            | (Call::Read { .. }, Response::Account { version, .. }) => (*version, false),
            (_, Response::Applied { version, replayed: false }) => (*version, true),
            _ => return None,
        };
        Some(VersionedOp { id: op.id, start: op.start, end: op.end, version, is_write })
    });
    let (before, after) = order::find_regression(&versioned.collect::<Vec<_>>())?;
    let reason = format!(
        "an operation returned version {} but started after version {} was acknowledged",
        after.version, before.version
    );
    Some(Violation { reason, operations: vec![before.id, after.id] })
}
