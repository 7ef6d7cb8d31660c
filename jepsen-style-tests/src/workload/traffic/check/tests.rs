//! Handwritten histories, both valid and violating each rule.

use std::collections::BTreeMap;

use serde_json::Value;

use super::super::operator::{Action, PolicyState};
use super::*;
use crate::history::{Operation, Outcome};
use crate::nemesis::Fault;
use crate::workload::requests::ZoneProgress;
use crate::workload::requests::path::tests::{both_zones, event, request};

const SECOND: u64 = 1_000_000;

/// Builds an operator action that takes half a second.
fn action(id: u64, start: u64, call: Action, outcome: Outcome<PolicyState>) -> ActionOp {
    Operation {
        id,
        client: "operator".to_owned(),
        node: "global-1".to_owned(),
        class: "permission".to_owned(),
        start: start * SECOND,
        end: start * SECOND + SECOND / 2,
        call,
        outcome,
    }
}

fn change(id: u64, start: u64, seq: u64, policy: Policy) -> ActionOp {
    let state = PolicyState { seq, version: id };
    action(id, start, Action::Change { seq, policy }, Outcome::Done { response: state })
}

fn unknown(mut action: ActionOp) -> ActionOp {
    action.outcome = Outcome::Unknown { reason: "no response".to_owned() };
    action
}

fn only(service: &str) -> Policy {
    Policy::AllowOnly { service: service.to_owned() }
}

/// Builds a report that all proxies in `zones` have applied `version`.
fn report(id: u64, at: u64, version: u64, zones: &[&str]) -> ProgressOp {
    let progress = ZoneProgress { version, proxies: 3 };
    let response: BTreeMap<_, _> = zones.iter().map(|&zone| (zone.to_owned(), progress)).collect();
    Operation {
        id,
        client: "progress".to_owned(),
        node: "east".to_owned(),
        class: PROGRESS.to_owned(),
        start: at * SECOND,
        end: at * SECOND,
        call: Value::Null,
        outcome: Outcome::Done { response },
    }
}

fn request_at(id: u64, second: u64, service: &str, status: u16) -> RequestOp {
    request(id, "web", service, second * SECOND, status)
}

fn check_policies(
    requests: &[RequestOp],
    actions: &[ActionOp],
    reports: &[ProgressOp],
) -> CheckResult {
    policies(requests, actions, reports, &both_zones(), &[]).0.result
}

const BOTH: &[&str] = &["east", "west"];

/// Builds permission changes at 1, 5 and 9 s, each confirmed by both zones 2 s later.
fn three_changes() -> (Vec<ActionOp>, Vec<ProgressOp>) {
    let actions = vec![
        change(100, 1, 1, only("backend")),
        change(101, 5, 2, Policy::AllowAll),
        change(102, 9, 3, only("backend")),
    ];
    let reports =
        vec![report(200, 3, 100, BOTH), report(201, 7, 101, BOTH), report(202, 11, 102, BOTH)];
    (actions, reports)
}

fn operations(result: CheckResult) -> Vec<u64> {
    match result {
        CheckResult::Violated { operations, .. } => operations,
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_confirmed_changes_constrain_requests() {
    let (actions, reports) = three_changes();
    let requests = [
        request_at(0, 0, "billing", 200),
        // Either result is valid between a change and its confirmation.
        request_at(1, 2, "billing", 200),
        request_at(2, 2, "billing", 403),
        request_at(3, 4, "billing", 403),
        request_at(4, 4, "backend", 200),
        request_at(5, 6, "billing", 403),
        request_at(6, 8, "billing", 200),
        request_at(7, 12, "billing", 403),
    ];
    assert_eq!(check_policies(&requests, &actions, &reports), CheckResult::Held);
    assert!(matches!(
        check_policies(&requests[..1], &actions[..1], &reports),
        CheckResult::Undecided { .. }
    ));
}

#[test]
fn detects_wrongly_allowed_request() {
    let (actions, reports) = three_changes();
    let result = check_policies(&[request_at(9, 4, "billing", 200)], &actions, &reports);
    assert_eq!(operations(result), [9, 100, 200]);
}

#[test]
fn detects_wrongly_denied_request() {
    let (actions, reports) = three_changes();
    let result = check_policies(&[request_at(9, 8, "billing", 403)], &actions, &reports);
    assert_eq!(operations(result), [9, 101, 201]);
    let never_denied = check_policies(&[request_at(9, 4, "backend", 403)], &actions, &reports);
    assert_eq!(operations(never_denied), [9, 100, 200]);
}

#[test]
fn unconfirmed_zone_may_keep_old_policy() {
    let (actions, mut reports) = three_changes();
    reports.retain(|report| report.id == 201);
    reports.push(report(203, 11, 102, &["east"]));
    // billing runs in zone west, which may still allow the request.
    let requests = [request_at(9, 12, "billing", 200), request_at(10, 12, "billing", 403)];
    let result = check_policies(&requests, &actions, &reports);
    assert!(
        matches!(result, CheckResult::Undecided { .. }),
        "no request was constrained: {result:?}"
    );
}

#[test]
fn ignores_report_with_missing_proxy() {
    let (actions, mut reports) = three_changes();
    let Outcome::Done { response } = &mut reports[2].outcome else { panic!() };
    response.get_mut("west").unwrap().proxies = 2;
    let requests = [request_at(9, 12, "billing", 200), request_at(10, 4, "billing", 403)];
    assert_eq!(check_policies(&requests, &actions, &reports), CheckResult::Held);
}

#[test]
fn unknown_change_may_apply_until_ruled_out() {
    let (mut actions, reports) = three_changes();
    actions[2] = unknown(actions[2].clone());
    actions.push(change(103, 0, 4, Policy::AllowAll));
    let requests = [
        request_at(0, 12, "billing", 403),
        request_at(1, 12, "billing", 200),
        request_at(2, 4, "billing", 403),
    ];
    assert_eq!(check_policies(&requests, &actions, &reports), CheckResult::Held);
    let (mut actions, reports) = three_changes();
    actions[0] = unknown(actions[0].clone());
    let never_applied = check_policies(&[request_at(9, 4, "billing", 403)], &actions, &reports);
    assert_eq!(operations(never_applied), [9, 200]);
}

#[test]
fn read_resolves_unknown_change() {
    let (mut actions, reports) = three_changes();
    actions[0] = unknown(actions[0].clone());
    let state = PolicyState { seq: 1, version: 100 };
    let read = Action::Read { kind: Kind::Permission };
    actions.push(action(104, 2, read, Outcome::Done { response: state }));
    let result = check_policies(&[request_at(9, 4, "billing", 200)], &actions, &reports);
    assert_eq!(operations(result), [9, 100, 200]);
}

#[test]
fn detects_misrouted_request() {
    let actions = vec![
        change(100, 1, 1, Policy::ByVersion { v1: 100 }),
        change(101, 5, 2, Policy::ToZone { zone: "west".to_owned() }),
        change(102, 9, 3, Policy::ByVersion { v1: 30 }),
    ];
    let reports =
        vec![report(200, 3, 100, BOTH), report(201, 7, 101, BOTH), report(202, 11, 102, BOTH)];
    // All are served by v2 in zone west.
    let valid = [
        request_at(0, 2, "backend", 200),
        request_at(1, 8, "backend", 200),
        request_at(2, 12, "backend", 200),
    ];
    assert_eq!(check_policies(&valid, &actions, &reports), CheckResult::Held);
    let result = check_policies(&[request_at(9, 4, "backend", 200)], &actions, &reports);
    assert_eq!(operations(result), [9, 100, 200]);
}

#[test]
fn ignores_requests_after_history_loss() {
    let (actions, reports) = three_changes();
    let invalid = [request_at(9, 4, "billing", 200)];
    let empty = |from| event(Fault::Empty { nodes: vec!["global-1".to_owned()] }, from, from + 1);
    let check =
        |from| policies(&invalid, &actions, &reports, &both_zones(), &[empty(from)]).0.result;
    assert!(matches!(check(3), CheckResult::Undecided { .. }));
    assert!(matches!(check(6), CheckResult::Violated { .. }));
}

/// Versions restart after a history loss, so a later change must not look already confirmed.
#[test]
fn ignores_changes_after_history_loss() {
    let (mut actions, mut reports) = three_changes();
    reports.insert(0, report(199, 0, 99, BOTH));
    actions.push(change(50, 20, 4, only("backend")));
    let valid = [request_at(9, 8, "billing", 200)];
    let emptied = event(Fault::Empty { nodes: vec!["global-1".to_owned()] }, 15, 16);
    let result = policies(&valid, &actions, &reports, &both_zones(), &[emptied]).0.result;
    assert!(!matches!(result, CheckResult::Violated { .. }), "{result:?}");
}

#[test]
fn failure_is_excused_only_while_the_callers_zone_may_deny_it() {
    let (actions, reports) = three_changes();
    let failed = |id, at, service| RequestOp {
        outcome: Outcome::Rejected { reason: NXDOMAIN.to_owned() },
        ..request_at(id, at, service, 200)
    };
    let requests = [failed(10, 4, "billing"), failed(11, 8, "billing"), failed(12, 4, "backend")];
    assert_eq!(policies(&requests, &actions, &reports, &both_zones(), &[]).1, [10].into());
}
