//! Handwritten histories, both valid and violating each rule.

use std::collections::BTreeSet;

use serde_json::Value;

use super::*;
use crate::history::{Operation, Outcome};
use crate::nemesis::Fault;
use crate::workload::requests::path::tests::{both_zones, event, kill, request};

const SECOND: Micros = 1_000_000;

fn operation<C, A>(id: u64, node: &str, at: (u64, u64), call: C, response: A) -> Operation<C, A> {
    Operation {
        id,
        client: node.to_owned(),
        node: node.to_owned(),
        class: String::new(),
        start: at.0 * SECOND,
        end: at.1 * SECOND,
        call,
        outcome: Outcome::Done { response },
    }
}

fn join(id: u64, workload: &str, second: u64) -> ChangeOp {
    operation(id, workload, (second, second + 1), true, Value::Null)
}

fn leave(id: u64, workload: &str, second: u64) -> ChangeOp {
    operation(id, workload, (second, second + 1), false, Value::Null)
}

fn names(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|&name| name.to_owned()).collect()
}

fn list(id: u64, node: &str, second: u64, listed: &[&str]) -> ListOp {
    operation(id, node, (second, second), None, names(listed))
}

fn served_by(id: u64, instance: &str, second: u64) -> RequestOp {
    let mut op = request(id, "web", "backend", second * SECOND, 200);
    if let Outcome::Done { response } = &mut op.outcome {
        response.instance = instance.to_owned();
    }
    op
}

/// Checks a history in which backend-v1-2 joins at 1 s, leaves at 20 s and rejoins at 60 s.
fn check_churn(requests: Vec<RequestOp>, lists: Vec<ListOp>, faults: &[FaultEvent]) -> CheckResult {
    let changes = [
        join(100, "backend-v1-2", 1),
        leave(101, "backend-v1-2", 20),
        join(102, "backend-v1-2", 60),
    ];
    let topology = both_zones();
    let end = list(999, "west", 100, &[]);
    let (requests, lists) = (requests, lists.into_iter().chain([end]).collect::<Vec<_>>());
    let observations =
        Observations { requests: &requests, lists: &lists, topology: &topology, faults };
    observations.verdict(&changes).result
}

/// Returns requests that meet the deadline of both joins.
fn timely_requests() -> Vec<RequestOp> {
    vec![served_by(1, "backend-v1-2", 4), served_by(2, "backend-v1-2", 62)]
}

fn violates(result: &CheckResult, ids: &[u64]) -> bool {
    matches!(result, CheckResult::Violated { operations, .. } if operations == ids)
}

#[test]
fn accepts_timely_join_and_leave() {
    let lists =
        vec![list(200, "east", 10, &["backend-v1-2"]), list(201, "east", 40, &["backend-v1"])];
    assert_eq!(check_churn(timely_requests(), lists, &[]), CheckResult::Held);
}

#[test]
fn detects_late_first_request() {
    let late = vec![served_by(1, "backend-v1-2", 18), served_by(2, "backend-v1-2", 62)];
    assert!(violates(&check_churn(late.clone(), vec![], &[]), &[100]));
    // A zone control plane outage exempts the join; a global outage does not.
    let globals = [kill(&["global-1", "global-2", "global-3"], 0, 15)];
    assert!(violates(&check_churn(late.clone(), vec![], &globals), &[100]));
    assert_eq!(check_churn(late, vec![], &[kill(&["east"], 0, 5)]), CheckResult::Held);
}

#[test]
fn detects_response_after_leave() {
    let mut requests = timely_requests();
    requests.push(served_by(3, "backend-v1-2", 30));
    assert!(violates(&check_churn(requests, vec![], &[]), &[101, 3]));
}

#[test]
fn detects_leftover_dataplane() {
    let zone = || vec![list(200, "east", 30, &["backend-v1", "backend-v1-2"])];
    assert!(violates(&check_churn(timely_requests(), zone(), &[]), &[101, 200]));
    assert!(violates(
        &check_churn(timely_requests(), zone(), &[kill(&["global-1"], 22, 25)]),
        &[101, 200]
    ));
    assert_eq!(
        check_churn(timely_requests(), zone(), &[kill(&["east"], 20, 25)]),
        CheckResult::Held
    );
    let global = || vec![list(200, "global-1", 30, &["backend-v1", "backend-v1-2"])];
    assert!(violates(&check_churn(timely_requests(), global(), &[]), &[101, 200]));
    assert_eq!(
        check_churn(timely_requests(), global(), &[kill(&["global-1"], 22, 25)]),
        CheckResult::Held
    );
    // After a rollback, zones are fenced but keep working locally.
    let all = ["global-1", "global-2", "global-3"].map(str::to_owned).to_vec();
    let rolled_back = [event(Fault::Rollback { nodes: all }, 5, 6)];
    assert_eq!(check_churn(timely_requests(), global(), &rolled_back), CheckResult::Held);
    assert!(violates(&check_churn(timely_requests(), zone(), &rolled_back), &[101, 200]));
    let soon = vec![list(200, "east", 24, &["backend-v1-2"])];
    assert_eq!(check_churn(timely_requests(), soon, &[]), CheckResult::Held);
}

#[test]
fn final_listing_must_match_running_proxies() {
    let at_end = |id, node, listed: &[&str]| {
        operation(id, node, (1, 1), Some(names(&["web", "backend-v1"])), names(listed))
    };
    let correct = at_end(1, "east", &["web", "backend-v1"]);
    assert_eq!(final_state(std::slice::from_ref(&correct)).result, CheckResult::Held);
    for incorrect in [&["web"][..], &["web", "backend-v1", "web-2"]] {
        let lists = [correct.clone(), at_end(2, "global-1", incorrect)];
        assert!(violates(&final_state(&lists).result, &[2]), "{incorrect:?}");
    }
    let mut unresponsive = correct;
    unresponsive.outcome = Outcome::Rejected { reason: "no response".to_owned() };
    assert!(matches!(final_state(&[unresponsive]).result, CheckResult::Undecided { .. }));
    assert!(matches!(final_state(&[]).result, CheckResult::Undecided { .. }));
}

#[test]
fn proxy_without_local_callers_is_checked_by_own_requests() {
    let topology = both_zones();
    let (changes, lists) = ([join(100, "billing-2", 1)], [list(999, "west", 100, &[])]);
    let check = |requests: &[RequestOp]| {
        let observations =
            Observations { requests, lists: &lists, topology: &topology, faults: &[] };
        observations.verdict(&changes).result
    };
    let own = request(1, "billing-2", "backend", 4 * SECOND, 200);
    assert!(matches!(check(&[own]), CheckResult::Undecided { .. }), "no proxy left");
    assert!(violates(&check(&[request(1, "web", "billing", 4 * SECOND, 200)]), &[100]));
}
