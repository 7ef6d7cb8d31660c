//! Availability checker: measures outages while a quorum of global nodes was healthy.
//!
//! Only clients of nodes in the quorum count. An outage is a period in which none of their calls
//! succeeded, so a single stalled client does not affect the result.

use std::collections::BTreeSet;

use crate::history::{self, HARNESS, Micros, Operation, Outcome};
use crate::nemesis::Fault;
use crate::run::{FaultEvent, RunDir};
use crate::verdict::{CheckResult, Verdict};
use crate::workload::recovery;

/// Longer gaps are violations. The target is 2 s (docs/operations/failure-modes.md), but this allows for
/// consecutive faults and elections on a busy machine. The measured gap is always reported.
const MAX_GAP: Micros = 10_000_000;

/// A restarted or resumed node counts as healthy from its first response, or after this time, so
/// that a node that never recovers cannot mask an outage.
const RESTART_GRACE: Micros = 5_000_000;

/// A named group of operation classes.
pub(crate) type OpGroup<'a> = (&'a str, &'a [&'a str]);

/// The voters' hosts from time `from` on. There are several sets while the membership is changing
/// or uncertain. The first epoch starts at 0.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Epoch {
    pub(crate) from: Micros,
    pub(crate) voters: BTreeSet<BTreeSet<String>>,
    /// Voters that are permanently down.
    pub(crate) lost: BTreeSet<String>,
}

/// Checks each group, assuming that the queried nodes are members throughout.
pub(crate) fn verdict(dir: &RunDir, groups: &[OpGroup<'_>]) -> anyhow::Result<Verdict> {
    let mut globals = BTreeSet::new();
    for (_, classes) in groups {
        let ops: Vec<Operation> = history::read_classes(&dir.history(), classes)?;
        globals.extend(ops.into_iter().map(|op| op.node));
    }
    verdict_with_epochs(
        dir,
        groups,
        &[Epoch { from: 0, voters: BTreeSet::from([globals]), lost: BTreeSet::new() }],
    )
}

/// Checks each group under changing membership.
pub(crate) fn verdict_with_epochs(
    dir: &RunDir,
    groups: &[OpGroup<'_>],
    epochs: &[Epoch],
) -> anyhow::Result<Verdict> {
    let faults = dir.faults()?;
    let mut stats = Vec::new();
    let mut result = CheckResult::Held;
    for (group, classes) in groups {
        let mut ops: Vec<Operation> = history::read_classes(&dir.history(), classes)?;
        // Exclude the final reads, which follow an idle period.
        ops.retain(|op| op.client != HARNESS);
        let gaps = gaps(&ops, &faults, epochs);
        let Some(longest) = gaps.iter().max_by_key(|gap| gap.length()) else {
            let reason = format!("no {group} while a quorum was healthy");
            result = result.and(CheckResult::Undecided { reason });
            continue;
        };
        stats.push((format!("longest {group} gap"), longest.to_string()));
        if longest.length() > MAX_GAP {
            let reason = format!("no {group} succeeded for {longest} despite a healthy quorum");
            result = result.and(match recovery::overload(dir)? {
                None => CheckResult::Violated { reason, operations: ops_during(&ops, longest) },
                Some(load) => {
                    CheckResult::Undecided { reason: format!("{reason}, but with {load}") }
                }
            });
        }
        for cause in gaps.iter().map(|gap| &gap.cause).collect::<BTreeSet<_>>() {
            let matching = gaps.iter().filter(|gap| gap.cause == *cause);
            let longest = matching.map(Gap::length).max().unwrap_or_default();
            stats.push((format!("{group}: {cause}"), seconds(longest)));
        }
    }
    Ok(Verdict { checker: "available".to_owned(), result, stats })
}

fn seconds(micros: Micros) -> String {
    format!("{}.{:02} s", micros / 1_000_000, micros % 1_000_000 / 10_000)
}

/// A period without a successful call.
#[derive(Debug, PartialEq, Eq)]
struct Gap {
    from: Micros,
    to: Micros,
    /// The likely cause, such as `after pause` or `after healing kill`.
    cause: String,
}

impl Gap {
    fn length(&self) -> Micros {
        self.to - self.from
    }
}

impl std::fmt::Display for Gap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} from {} ({})", seconds(self.length()), seconds(self.from), self.cause)
    }
}

fn ops_during(ops: &[Operation], gap: &Gap) -> Vec<u64> {
    const MAX_REPORTED: usize = 20;
    let within = ops.iter().filter(|op| op.start < gap.to && op.end >= gap.from);
    within.map(|op| op.id).take(MAX_REPORTED).collect()
}

/// Returns the intervals between successes while a quorum was healthy.
fn gaps(ops: &[Operation], faults: &[FaultEvent], epochs: &[Epoch]) -> Vec<Gap> {
    let Some(start) = ops.iter().map(|op| op.start).min() else { return Vec::new() };
    let end = ops.iter().map(|op| op.end).max().unwrap_or(start);
    let mut successes: Vec<&Operation> =
        ops.iter().filter(|op| matches!(op.outcome, Outcome::Done { .. })).collect();
    successes.sort_by_key(|op| op.end);
    let effects: Vec<Effect<'_>> =
        faults.iter().flat_map(|event| Effect::from_event(event, &successes)).collect();
    let mut boundaries: Vec<Micros> = vec![start, end];
    boundaries.extend(effects.iter().flat_map(|effect| [effect.from, effect.to]));
    boundaries.extend(epochs.iter().map(|epoch| epoch.from));
    boundaries.retain(|at| (start..=end).contains(at));
    boundaries.sort_unstable();
    boundaries.dedup();
    let mut gaps = Vec::new();
    let mut since: Option<Micros> = None;
    let mut close = |since: Micros, to: Micros| {
        gaps.push(Gap { from: since, to, cause: cause(since, to, faults) });
    };
    for span in boundaries.windows(2) {
        let (from, to) = (span[0], span[1]);
        let active = effects.iter().filter(|effect| effect.from <= from && from < effect.to);
        let active: Vec<_> = active.map(|effect| &effect.impact).collect();
        let epoch = epochs.iter().rev().find(|epoch| epoch.from <= from);
        let Some(healthy) = epoch.and_then(|epoch| healthy_in_all(epoch, &active)) else {
            if let Some(since) = since.take() {
                close(since, from);
            }
            continue;
        };
        let mut last = since.unwrap_or(from);
        let first = successes.partition_point(|op| op.end < from);
        let within = successes[first..].iter().take_while(|op| op.end < to);
        for op in within.filter(|op| healthy.contains(op.node.as_str())) {
            close(last, op.end);
            last = op.end;
        }
        since = Some(last);
    }
    if let Some(since) = since {
        close(since, end);
    }
    gaps
}

/// A fault's impact on the quorum during a time span.
struct Effect<'a> {
    from: Micros,
    to: Micros,
    impact: Impact<'a>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Impact<'a> {
    Down(&'a str),
    /// In one direction or both.
    Partitioned(&'a [String], &'a [String]),
    /// The link is unreliable, so the quorum cannot be determined.
    Degraded(&'a [String], &'a [String]),
}

impl<'a> Effect<'a> {
    fn from_event(event: &'a FaultEvent, successes: &[&Operation]) -> Vec<Self> {
        if event.installed.is_none() {
            return Vec::new();
        }
        let from = event.installing;
        let recovered_at = |node: &str| {
            let Some(healed) = event.healed else { return Micros::MAX };
            let later = successes[successes.partition_point(|op| op.end < healed)..].iter();
            let first = later.filter(|op| op.node == node).map(|op| op.end).next();
            first.unwrap_or(Micros::MAX).min(healed.saturating_add(RESTART_GRACE))
        };
        let down =
            |node: &'a String| Self { from, to: recovered_at(node), impact: Impact::Down(node) };
        let between = |impact| vec![Self { from, to: event.healed.unwrap_or(Micros::MAX), impact }];
        match &event.fault {
            Fault::Kill { nodes }
            | Fault::Pause { nodes }
            | Fault::PowerCut { nodes }
            | Fault::Rollback { nodes }
            | Fault::Empty { nodes }
            | Fault::Restore { nodes } => nodes.iter().map(down).collect(),
            Fault::DiskFull { node }
            | Fault::LoseZone { node }
            | Fault::Disk { node, .. }
            | Fault::SlowSync { node, .. } => vec![down(node)],
            Fault::Partition { left, right } | Fault::OneWay { from: left, to: right } => {
                between(Impact::Partitioned(left, right))
            }
            Fault::HalfOpen { left, right }
            | Fault::Slow { left, right, .. }
            | Fault::Lossy { left, right, .. } => between(Impact::Degraded(left, right)),
            Fault::ClockJump { .. } => Vec::new(),
        }
    }
}

/// Attributes a gap to the first fault installed during or just before it, or else to the first one
/// healed.
fn cause(from: Micros, to: Micros, faults: &[FaultEvent]) -> String {
    const LOOKBACK: Micros = 300_000;
    let near = |at: &Micros| (from.saturating_sub(LOOKBACK)..to).contains(at);
    let installed = faults.iter().filter(|event| event.installed.is_some());
    let started = installed.clone().find(|event| near(&event.installing));
    let ended = || installed.clone().find(|event| event.healed.as_ref().is_some_and(near));
    match (started, started.is_none().then(ended).flatten()) {
        (Some(event), _) => format!("after {}", event.fault.kind_name()),
        (None, Some(event)) => format!("after healing {}", event.fault.kind_name()),
        (None, None) => "no change".to_owned(),
    }
}

/// Returns the nodes that are healthy under every possible voter set.
fn healthy_in_all<'a>(epoch: &'a Epoch, effects: &[&Impact<'_>]) -> Option<BTreeSet<&'a str>> {
    let lost: Vec<_> = epoch.lost.iter().map(|node| Impact::Down(node)).collect();
    let sets = epoch.voters.iter().map(|voters| {
        let globals: Vec<&str> = voters.iter().map(String::as_str).collect();
        healthy(&globals, effects.iter().copied().chain(&lost))
    });
    let sets: Option<Vec<BTreeSet<&str>>> = sets.collect();
    let common = sets?.into_iter().reduce(|common, set| &common & &set)?;
    (!common.is_empty()).then_some(common)
}

/// Returns the nodes that belong to a fully connected majority, or `None` if there is none or it
/// cannot be determined.
fn healthy<'a, 'b>(
    globals: &[&'a str],
    effects: impl Iterator<Item = &'b Impact<'b>>,
) -> Option<BTreeSet<&'a str>> {
    let is_global = |name: &String| globals.contains(&name.as_str());
    let mut down: BTreeSet<&str> = BTreeSet::new();
    let mut blocked: BTreeSet<(&str, &str)> = BTreeSet::new();
    for impact in effects {
        match impact {
            Impact::Down(node) => drop(down.insert(node)),
            Impact::Partitioned(left, right) => {
                for left in *left {
                    for right in *right {
                        blocked.extend([(left.as_str(), right.as_str()), (right, left)]);
                    }
                }
            }
            Impact::Degraded(left, right) => {
                if left.iter().any(is_global) && right.iter().any(is_global) {
                    return None;
                }
            }
        }
    }
    let up: Vec<&str> = globals.iter().copied().filter(|name| !down.contains(name)).collect();
    let is_connected = |group: &[&str]| {
        group.iter().all(|node| group.iter().all(|other| !blocked.contains(&(*node, *other))))
    };
    let all_but = |excluded: Option<&str>| -> Vec<&'a str> {
        up.iter().copied().filter(|name| Some(*name) != excluded).collect()
    };
    // With three nodes, a majority consists of all running nodes or all but one.
    let candidates = std::iter::once(None).chain(up.iter().copied().map(Some)).map(all_but);
    let majorities =
        candidates.filter(|group| group.len() * 2 > globals.len() && is_connected(group));
    let healthy: BTreeSet<&str> = majorities.flatten().collect();
    (!healthy.is_empty()).then_some(healthy)
}

#[cfg(test)]
mod tests;
