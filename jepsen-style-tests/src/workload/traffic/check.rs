//! Checkers for the `traffic` workload.

use std::collections::BTreeSet;
use std::path::Path;

use super::operator::{self, ActionOp};
use super::policy::{Kind, Policy};
use super::timeline::Timeline;
use super::{PROGRESS, ProgressOp, names};
use crate::history::{self, Outcome};
use crate::run::{FaultEvent, RunDir, history_lost_at};
use crate::verdict::{CheckResult, Verdict};
use crate::workload::requests::check::{self, seconds};
use crate::workload::requests::path::Topology;
use crate::workload::requests::{self, RequestOp, Response, WORKLOADS};

/// With fewer acknowledged changes, the result is undecided.
const MIN_CHANGES: usize = 3;
/// Further violations are only counted.
const MAX_REPORTED: usize = 4;

const FORBIDDEN: u16 = 403;
const NXDOMAIN: &str = "(response code 3)";

pub(super) fn check(dir: &Path) -> anyhow::Result<Vec<Verdict>> {
    let dir = RunDir::open(dir);
    let path = dir.history();
    let faults = dir.faults()?;
    let topology = Topology::read(&dir)?;
    let mut requests: Vec<RequestOp> = history::read_classes(&path, &requests::classes())?;
    let actions: Vec<ActionOp> = history::read_classes(&path, &operator::classes())?;
    let progress: Vec<ProgressOp> = history::read_classes(&path, &[PROGRESS])?;
    let queries: Vec<names::QueryOp> = history::read_classes(&path, &names::CLASSES)?;
    let (verdict, out_of_scope) = policies(&requests, &actions, &progress, &topology, &faults);
    requests.retain(|request| !out_of_scope.contains(&request.id));
    Ok(vec![
        verdict,
        check::verdict(&requests, &topology, &faults, |_, response| response.status == FORBIDDEN),
        names::verdict(&queries, &topology, &faults),
    ])
}

/// Accumulated results of checking requests against policies.
#[derive(Default)]
struct PolicyChecker {
    violations: Vec<(String, Vec<u64>)>,
    allowed: usize,
    denied: usize,
    /// Requests that had to be denied or routed to a subset of instances.
    constrained: usize,
}

/// Also returns the IDs of the requests that failed because their proxy lacked a denied service.
fn policies(
    requests: &[RequestOp],
    actions: &[ActionOp],
    progress: &[ProgressOp],
    topology: &Topology,
    faults: &[FaultEvent],
) -> (Verdict, BTreeSet<u64>) {
    // Versions are not comparable once the global loses history, so stop there. Other checkers
    // cover fencing.
    let until = history_lost_at(faults);
    let actions: Vec<ActionOp> =
        actions.iter().filter(|action| action.start < until).cloned().collect();
    let progress: Vec<ProgressOp> =
        progress.iter().filter(|report| report.start < until).cloned().collect();
    let initial = Kind::ALL.map(Policy::permissive);
    let timeline = |index: usize| {
        Timeline::new(Kind::ALL[index], &initial[index], &actions, &progress, topology)
    };
    let (permissions, routes) = (timeline(0), timeline(1));
    let mut checker = PolicyChecker::default();
    let is_scoped = |node: &str| WORKLOADS.iter().any(|w| w.name == node && w.is_scoped());
    let out_of_scope = requests.iter().filter(|request| {
        let is_failure = request.outcome.response().is_none_or(|r| ![200, FORBIDDEN].contains(&r.status));
        let denies = |zone| {
            let effective = permissions.effective(zone, request.start, request.end);
            effective.policies.iter().any(|p| !p.allows(&request.call.service))
        };
        // After a loss of history, an unknown name goes unchecked like any other denial.
        let is_unchecked = request.end >= until
            && matches!(&request.outcome, Outcome::Rejected { reason } if reason.ends_with(NXDOMAIN));
        is_scoped(&request.node)
            && (is_unchecked || is_failure && topology.zone(&request.node).is_some_and(denies))
    });
    let out_of_scope: BTreeSet<_> = out_of_scope.map(|request| request.id).collect();
    checker.denied += out_of_scope.len();
    let within = requests.iter().filter(|request| request.end < until);
    for request in within {
        let Some(response) = request.outcome.response() else { continue };
        match response.status {
            200 => {
                checker.check_allowed(&permissions, request, response);
                checker.check_route(&routes, request, response, topology);
            }
            FORBIDDEN => checker.check_denied(&permissions, request, topology),
            _ => {}
        }
    }
    let changes = permissions.changes() + routes.changes();
    (checker.verdict(changes), out_of_scope)
}

impl PolicyChecker {
    /// Checks that some policy possibly in effect in the destination zone allows the request.
    fn check_allowed(
        &mut self,
        permissions: &Timeline<'_>,
        request: &RequestOp,
        response: &Response,
    ) {
        self.allowed += 1;
        let service = &request.call.service;
        let effective = permissions.effective(&response.zone, request.start, request.end);
        if !effective.policies.iter().any(|policy| policy.allows(service)) {
            self.constrained += 1;
            let reason = format!(
                "{} reached {service} in {} at {}, which {:?} denies",
                request.node,
                response.zone,
                seconds(request.start),
                effective.policies
            );
            self.add_violation(reason, effective.witnesses, request);
        }
    }

    /// Checks that some policy possibly in effect in any destination zone denies the request.
    fn check_denied(
        &mut self,
        permissions: &Timeline<'_>,
        request: &RequestOp,
        topology: &Topology,
    ) {
        self.denied += 1;
        let service = &request.call.service;
        let mut witnesses = Vec::new();
        for zone in topology.zones_of(service) {
            let effective = permissions.effective(zone, request.start, request.end);
            let denied = effective.policies.iter().filter(|policy| !policy.allows(service)).count();
            if denied == effective.policies.len() {
                self.constrained += 1;
            }
            if denied > 0 {
                return;
            }
            witnesses.extend(effective.witnesses);
        }
        let reason = format!(
            "{} was denied access to {service} at {}, but no policy in effect denies it",
            request.node,
            seconds(request.start)
        );
        self.add_violation(reason, witnesses, request);
    }

    /// Checks that some route possibly in effect in the caller's zone selects the instance.
    fn check_route(
        &mut self,
        routes: &Timeline<'_>,
        request: &RequestOp,
        response: &Response,
        topology: &Topology,
    ) {
        let Some(zone) = topology.zone(&request.node).filter(|_| request.call.service == "backend")
        else {
            return;
        };
        let effective = routes.effective(zone, request.start, request.end);
        let routes_here = |policy: &&Policy| policy.routes_to(&response.version, &response.zone);
        if !effective.policies.iter().any(routes_here) {
            let reason = format!(
                "{} was served by {} in {} at {}, which {:?} does not select",
                request.node,
                response.instance,
                response.zone,
                seconds(request.start),
                effective.policies
            );
            self.add_violation(reason, effective.witnesses, request);
        } else if !effective.policies.contains(&&Policy::Anywhere) {
            self.constrained += 1;
        }
    }

    fn add_violation(&mut self, reason: String, witnesses: Vec<u64>, request: &RequestOp) {
        let mut operations = witnesses;
        operations.push(request.id);
        operations.dedup();
        self.violations.push((reason, operations));
    }

    fn verdict(self, changes: usize) -> Verdict {
        let result = match self.violations.as_slice() {
            [(first, _), ..] => {
                let reported = self.violations.iter().take(MAX_REPORTED);
                let mut operations: Vec<u64> =
                    reported.flat_map(|(_, operations)| operations.iter().copied()).collect();
                operations.sort_unstable();
                operations.dedup();
                let reason =
                    format!("{} requests violated policy; first: {first}", self.violations.len());
                CheckResult::Violated { reason, operations }
            }
            [] if changes < MIN_CHANGES || self.constrained == 0 => CheckResult::Undecided {
                reason: format!(
                    "only {changes} changes and {} constrained requests",
                    self.constrained
                ),
            },
            [] => CheckResult::Held,
        };
        let stats = vec![
            ("acknowledged policy changes".to_owned(), changes.to_string()),
            ("requests allowed".to_owned(), self.allowed.to_string()),
            ("requests denied".to_owned(), self.denied.to_string()),
            ("requests constrained by policy".to_owned(), self.constrained.to_string()),
        ];
        Verdict { checker: "policies enforced".to_owned(), result, stats }
    }
}

#[cfg(test)]
mod tests;
