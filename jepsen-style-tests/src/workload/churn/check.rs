//! Checkers for the `churn` workload.

use std::collections::BTreeMap;
use std::path::Path;

use super::{CHANGE_CLASSES, ChangeOp, FINAL_LIST, LIST, ListOp};
use crate::history::{self, Micros};
use crate::run::{FaultEvent, RunDir, history_lost_at};
use crate::verdict::{CheckResult, Verdict};
use crate::workload::requests::check::{self, seconds};
use crate::workload::requests::path::{Exemptions, Topology};
use crate::workload::requests::{self, RequestOp, WORKLOADS};

/// Time for a new proxy to receive a request from its zone or, if it has no local callers, to
/// complete one itself. Dominated by Envoy's startup on a busy machine.
pub(super) const JOIN_DEADLINE: Micros = 15_000_000;

/// Time for the Dataplane of a stopped proxy to be deleted.
pub(super) const LEAVE_DEADLINE: Micros = 5_000_000;

/// Further violations are only counted.
const MAX_REPORTED: usize = 4;

pub(super) fn check(dir: &Path) -> anyhow::Result<Vec<Verdict>> {
    let dir = RunDir::open(dir);
    let path = dir.history();
    let faults = dir.faults()?;
    let topology = Topology::read(&dir)?;
    let requests: Vec<RequestOp> = history::read_classes(&path, &requests::classes())?;
    let changes: Vec<ChangeOp> = history::read_classes(&path, &CHANGE_CLASSES)?;
    let lists: Vec<ListOp> = history::read_classes(&path, &[LIST])?;
    let final_lists: Vec<ListOp> = history::read_classes(&path, &[FINAL_LIST])?;
    let observations =
        Observations { requests: &requests, lists: &lists, topology: &topology, faults: &faults };
    Ok(vec![
        check::verdict(&requests, &topology, &faults, |_, _| false),
        observations.verdict(&changes),
        final_state(&final_lists),
    ])
}

/// A reason and the operations that demonstrate it.
type Violation = (String, Vec<u64>);

/// The history against which joins and leaves are checked.
struct Observations<'a> {
    requests: &'a [RequestOp],
    lists: &'a [ListOp],
    topology: &'a Topology,
    faults: &'a [FaultEvent],
}

impl Observations<'_> {
    fn verdict(&self, changes: &[ChangeOp]) -> Verdict {
        let mut by_workload: BTreeMap<&str, Vec<&ChangeOp>> = BTreeMap::new();
        for change in changes {
            by_workload.entry(&change.node).or_default().push(change);
        }
        let mut violations: Vec<Violation> = Vec::new();
        let (mut join_latencies, mut leaves) = (Vec::new(), 0);
        for changes in by_workload.values_mut() {
            changes.sort_by_key(|change| change.start);
            for (index, change) in changes.iter().enumerate() {
                let until = changes.get(index + 1).map_or(Micros::MAX, |next| next.start);
                if change.call {
                    match self.check_join(change, until) {
                        Ok(latency) => join_latencies.extend(latency),
                        Err(reason) => violations.push(reason),
                    }
                } else {
                    leaves += 1;
                    violations.extend(self.check_leave(change, until));
                }
            }
        }
        join_latencies.sort_unstable();
        let result = match violations.as_slice() {
            [(first, _), ..] => {
                let reported = violations.iter().take(MAX_REPORTED);
                let reason = format!("{} violations; first: {first}", violations.len());
                let operations = reported.flat_map(|(_, ids)| ids.iter().copied()).collect();
                CheckResult::Violated { reason, operations }
            }
            [] if join_latencies.is_empty() || leaves == 0 => {
                let joined = join_latencies.len();
                CheckResult::Undecided {
                    reason: format!("only {joined} joins with traffic and {leaves} leaves"),
                }
            }
            [] => CheckResult::Held,
        };
        let mut stats = vec![
            ("joins with traffic".to_owned(), join_latencies.len().to_string()),
            ("leaves".to_owned(), leaves.to_string()),
        ];
        if let (Some(median), Some(longest)) =
            (join_latencies.get(join_latencies.len() / 2), join_latencies.last())
        {
            stats.push(("median time to first request".to_owned(), seconds(*median)));
            stats.push(("max time to first request".to_owned(), seconds(*longest)));
        }
        Verdict { checker: "proxies join and leave".to_owned(), result, stats }
    }

    /// Returns the time until a new proxy handled a request, or `None` if it ran too briefly or a
    /// fault exempts it.
    fn check_join(&self, join: &ChangeOp, until: Micros) -> Result<Option<Micros>, Violation> {
        let workload = join.node.as_str();
        let is_called = !self.callers(workload).is_empty();
        let involves_workload = |request: &&RequestOp| {
            let response = request.outcome.response().filter(|response| response.status == 200);
            let from_workload = response.is_some_and(|response| response.instance == workload);
            from_workload || (!is_called && response.is_some() && request.node == workload)
        };
        let within = self.requests.iter().filter(|r| r.start >= join.start && r.end <= until);
        let first = within.filter(involves_workload).map(|request| request.end).min();
        let deadline = join.end + JOIN_DEADLINE;
        match first {
            Some(first) if first <= deadline => Ok(Some(first.saturating_sub(join.end))),
            _ if until < deadline || self.end_time() < deadline => Ok(None),
            _ if self.join_exemptions(workload).cover(join.start, deadline) => Ok(None),
            _ => {
                let (bound, at) = (JOIN_DEADLINE / 1_000_000, seconds(join.start));
                let reason = format!("{workload} joined at {at} and served nothing for {bound} s");
                Err((reason, vec![join.id]))
            }
        }
    }

    fn end_time(&self) -> Micros {
        self.lists.iter().map(|list| list.end).max().unwrap_or(0)
    }

    /// Returns the callers of a workload's service in its own zone. Other zones go through the zone
    /// ingress, which balances connections rather than requests, so they may never reach a new
    /// instance.
    fn callers(&self, workload: &str) -> Vec<&'static str> {
        let zone = self.topology.zone(workload);
        let local = WORKLOADS.iter().filter(|w| !w.spare && self.topology.zone(w.name) == zone);
        let calls = local.filter(|w| w.calls.iter().any(|to| *to == service(workload)));
        calls.map(|w| w.name).collect()
    }

    /// A join needs the zone control plane and the request paths to and from the proxy.
    fn join_exemptions(&self, workload: &str) -> Exemptions {
        let mut path = self.topology.control_path(workload);
        for caller in self.callers(workload) {
            path = path.merge(self.topology.request_path(caller, service(workload)));
        }
        for called in WORKLOADS.iter().filter(|w| w.name == workload).flat_map(|w| w.calls) {
            path = path.merge(self.topology.request_path(workload, called));
        }
        self.topology.exemptions(&path, self.faults)
    }

    /// Checks the period between a leave and the next join.
    fn check_leave(&self, leave: &ChangeOp, until: Micros) -> Option<Violation> {
        let workload = leave.node.as_str();
        let late_request = self.requests.iter().find(|request| {
            let response = request.outcome.response();
            let from_workload = response.is_some_and(|response| response.instance == workload);
            from_workload && request.start > leave.end && request.end < until
        });
        if let Some(request) = late_request {
            let reason =
                format!("{workload} responded at {} after leaving", seconds(request.start));
            return Some((reason, vec![leave.id, request.id]));
        }
        let control_path = self.topology.control_path(workload);
        let zone = self.topology.zone(workload).unwrap_or_default();
        let in_zone = self.topology.exemptions(&control_path, self.faults);
        let in_global = self
            .topology
            .exemptions(&control_path.merge(self.topology.global_path(zone)), self.faults);
        // Fenced zones do not sync to the global.
        let fenced_at = history_lost_at(self.faults);
        let late = self.lists.iter().find(|list| {
            let is_zone = self.topology.zone(&list.node).is_some();
            let exemptions = if is_zone { &in_zone } else { &in_global };
            let names = list.outcome.response();
            list.start > leave.end + LEAVE_DEADLINE
                && list.end < until
                && names.is_some_and(|names| names.contains(workload))
                && (is_zone || list.end < fenced_at)
                && !exemptions.cover(leave.start, list.end)
        })?;
        let reason = format!(
            "{workload} left at {}, but {} still had its Dataplane at {}",
            seconds(leave.end),
            late.node,
            seconds(late.start)
        );
        Some((reason, vec![leave.id, late.id]))
    }
}

fn service(workload: &str) -> &'static str {
    WORKLOADS.iter().find(|w| w.name == workload).map_or("", |w| w.service)
}

/// Checks that each control plane ends with exactly the Dataplanes of the running proxies.
fn final_state(lists: &[ListOp]) -> Verdict {
    let mut violations: Vec<Violation> = Vec::new();
    let mut unresponsive = Vec::new();
    for list in lists {
        match (&list.call, list.outcome.response()) {
            (Some(expected), Some(names)) if expected != names => {
                let extra: Vec<_> = names.difference(expected).collect();
                let missing: Vec<_> = expected.difference(names).collect();
                let node = &list.node;
                let reason = format!("{node} has unexpected {extra:?} and is missing {missing:?}");
                violations.push((reason, vec![list.id]));
            }
            (Some(_), Some(_)) => {}
            _ => unresponsive.push(list.node.as_str()),
        }
    }
    let result = if let Some((reason, operations)) = violations.first() {
        CheckResult::Violated { reason: reason.clone(), operations: operations.clone() }
    } else if lists.is_empty() || !unresponsive.is_empty() {
        let reason =
            format!("{} listings; no response from: {}", lists.len(), unresponsive.join(", "));
        CheckResult::Undecided { reason }
    } else {
        CheckResult::Held
    };
    let stats = vec![("control planes queried".to_owned(), lists.len().to_string())];
    Verdict { checker: "Dataplanes match running proxies".to_owned(), result, stats }
}

#[cfg(test)]
mod tests;
