//! Checks that control plane faults never fail application requests.

use std::collections::BTreeMap;

use super::path::{Exemptions, Topology};
use super::{RequestOp, Response};
use crate::history::Outcome;
use crate::run::FaultEvent;
use crate::verdict::{CheckResult, Verdict};

/// With fewer requests, the result is undecided.
const MIN_REQUESTS: usize = 100;

/// Further violations are only counted.
const MAX_REPORTED: usize = 10;

/// Checks all requests. `is_expected` accepts statuses other than 200, such as policy denials.
pub(crate) fn verdict(
    requests: &[RequestOp],
    topology: &Topology,
    faults: &[FaultEvent],
    is_expected: impl Fn(&RequestOp, &Response) -> bool,
) -> Verdict {
    let mut exemptions: BTreeMap<(&str, &str), Exemptions> = BTreeMap::new();
    let (mut failed, mut exempt) = (Vec::new(), 0);
    for request in requests {
        let Some(reason) = failure(request, &is_expected) else { continue };
        let pair = (request.node.as_str(), request.call.service.as_str());
        let exemptions = exemptions
            .entry(pair)
            .or_insert_with(|| topology.exemptions(&topology.request_path(pair.0, pair.1), faults));
        if exemptions.cover(request.start, request.end) {
            exempt += 1;
        } else {
            failed.push((request, reason));
        }
    }
    let result = match failed.as_slice() {
        [] if requests.len() < MIN_REQUESTS => {
            CheckResult::Undecided { reason: format!("only {} requests", requests.len()) }
        }
        [] => CheckResult::Held,
        [(first, reason), ..] => {
            let (from, to, count) = (&first.node, &first.call.service, failed.len());
            CheckResult::Violated {
                reason: format!(
                    "{count} requests failed with no fault on their path; first from {from} \
                     to {to} at {}: {reason}",
                    seconds(first.start)
                ),
                operations: failed.iter().map(|(op, _)| op.id).take(MAX_REPORTED).collect(),
            }
        }
    };
    let stats = vec![
        ("requests".to_owned(), requests.len().to_string()),
        ("failed".to_owned(), failed.len().to_string()),
        ("failed with a fault on their path".to_owned(), exempt.to_string()),
    ];
    Verdict { checker: "no failed requests".to_owned(), result, stats }
}

fn failure(
    request: &RequestOp,
    is_expected: &impl Fn(&RequestOp, &Response) -> bool,
) -> Option<String> {
    match &request.outcome {
        Outcome::Done { response } if response.status == 200 || is_expected(request, response) => {
            None
        }
        Outcome::Done { response } => Some(format!("status {}", response.status)),
        Outcome::Rejected { reason } | Outcome::Unknown { reason } => Some(reason.clone()),
    }
}

/// Formats microseconds as seconds.
pub(crate) fn seconds(micros: u64) -> String {
    format!("{}.{:03} s", micros / 1_000_000, micros % 1_000_000 / 1000)
}

#[cfg(test)]
mod tests {
    use super::super::path::tests::{both_zones, kill, partition, request};
    use super::*;

    fn check(requests: &[RequestOp], faults: &[FaultEvent]) -> CheckResult {
        verdict(requests, &both_zones(), faults, |_, response| response.status == 403).result
    }

    /// Returns enough successful requests for a verdict, followed by `extra`.
    fn with_baseline(extra: Vec<RequestOp>) -> Vec<RequestOp> {
        let good = (0..120).map(|n| request(n, "web", "billing", n * 100_000, 200));
        good.chain(extra).collect()
    }

    fn violates(result: &CheckResult, ids: &[u64]) -> bool {
        matches!(result, CheckResult::Violated { operations, .. } if operations == ids)
    }

    #[test]
    fn accepts_denials_and_requires_enough_requests() {
        let denied = request(900, "web", "billing", 5_000_000, 403);
        assert_eq!(check(&with_baseline(vec![denied]), &[]), CheckResult::Held);
        let single = vec![request(0, "web", "billing", 0, 200)];
        assert!(matches!(check(&single, &[]), CheckResult::Undecided { .. }));
    }

    #[test]
    fn reports_failed_request() {
        let failed = request(900, "web", "billing", 5_000_000, 503);
        assert!(violates(&check(&with_baseline(vec![failed]), &[]), &[900]));
        let mut reset = request(901, "web", "billing", 5_000_000, 200);
        reset.outcome = Outcome::Unknown { reason: "connection reset".to_owned() };
        assert!(violates(&check(&with_baseline(vec![reset]), &[]), &[901]));
    }

    #[test]
    fn only_faults_on_the_path_exempt_failures() {
        let failed = || with_baseline(vec![request(900, "web", "billing", 5_000_000, 503)]);
        for node in ["web", "west-ingress", "billing"] {
            assert_eq!(check(&failed(), &[kill(&[node], 4, 6)]), CheckResult::Held, "{node}");
        }
        for node in ["global-1", "east", "west", "east-ingress", "backend-v1"] {
            assert!(violates(&check(&failed(), &[kill(&[node], 4, 6)]), &[900]), "{node}");
        }
        let between = partition(&["web", "east-ingress"], &["billing", "west-ingress"], 4, 6);
        assert_eq!(check(&failed(), &[between]), CheckResult::Held);
        let from_global = partition(&["west"], &["global-1", "global-2", "global-3"], 4, 6);
        assert!(violates(&check(&failed(), &[from_global]), &[900]));
    }

    #[test]
    fn exemption_covers_only_fault_and_grace_period() {
        let at = |second: u64| {
            with_baseline(vec![request(900, "web", "billing", second * 1_000_000, 503)])
        };
        let fault = [kill(&["billing"], 4, 6)];
        assert!(violates(&check(&at(3), &fault), &[900]));
        assert_eq!(check(&at(15), &fault), CheckResult::Held);
        assert!(violates(&check(&at(17), &fault), &[900]));
    }

    #[test]
    fn exemption_extends_while_control_plane_is_down() {
        let at = |second: u64| {
            with_baseline(vec![request(900, "web", "billing", second * 1_000_000, 503)])
        };
        let faults = [kill(&["billing"], 4, 6), kill(&["west"], 5, 20)];
        assert_eq!(check(&at(29), &faults), CheckResult::Held);
        assert!(violates(&check(&at(31), &faults), &[900]));
    }
}
