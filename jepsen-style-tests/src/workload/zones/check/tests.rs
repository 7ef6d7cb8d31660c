use std::collections::BTreeMap;

use super::*;
use crate::nemesis::Fault;

/// A handwritten, sequential history.
struct History(Vec<Op>);

impl History {
    fn with(mut self, call: Call, outcome: Outcome<Response>) -> Self {
        let id = self.0.len() as u64;
        let class = call.class().to_owned();
        let (client, node) = ("client".to_owned(), "node".to_owned());
        let (start, end) = (id * 1000, id * 1000 + 500);
        self.0.push(Op { id, client, node, class, start, end, call, outcome });
        self
    }

    fn put(self, key: &str, value: u64) -> Self {
        let response = Response::Written { version: None };
        self.with(Call::Put { key: key.to_owned(), value }, Outcome::Done { response })
    }

    fn view(self, version: u64, changed: &[(&str, u64)], missing: &[&str]) -> Self {
        let changed = changed.iter().map(|(key, value)| ((*key).to_owned(), *value)).collect();
        let missing = missing.iter().map(|key| (*key).to_owned()).collect();
        let response = Response::Viewed { version, changed, missing };
        self.with(Call::View { zone: "east".to_owned() }, Outcome::Done { response })
    }

    fn delete(self, key: &str, outcome: Outcome<Response>) -> Self {
        self.with(Call::Delete { key: key.to_owned() }, outcome)
    }
}

fn rejected() -> Outcome<Response> {
    Outcome::Rejected { reason: "503 no leader".to_owned() }
}

fn unknown() -> Outcome<Response> {
    Outcome::Unknown { reason: "504".to_owned() }
}

/// Returns enough writes and matching views for a verdict.
fn baseline() -> History {
    (1..=20).fold(History(Vec::new()), |history, value| {
        history.put("a", value).view(value, &[("a", value)], &[])
    })
}

#[test]
fn accepts_valid_views() {
    let cases = [
        baseline().view(21, &[], &[]),
        // Intermediate values may be skipped.
        baseline().put("a", 21).put("a", 22).view(21, &[("a", 22)], &[]),
        baseline()
            .delete("a", Outcome::Done { response: Response::Written { version: None } })
            .view(21, &[], &["a"]),
        baseline().delete("a", unknown()).view(21, &[], &["a"]),
        baseline().with(Call::Put { key: "a".to_owned(), value: 21 }, unknown()).view(
            21,
            &[("a", 21)],
            &[],
        ),
    ];
    for (index, history) in cases.iter().enumerate() {
        assert_eq!(check_views(&history.0).result, CheckResult::Held, "case {index}");
    }
}

#[test]
fn reports_invalid_views_with_their_operations() {
    let cases: [(&str, History, &[u64]); 6] = [
        ("disappeared without a delete", baseline().view(21, &[], &["a"]), &[39, 40]),
        (
            "disappeared without a delete",
            baseline().delete("a", rejected()).view(21, &[], &["a"]),
            &[39, 41],
        ),
        ("regressed from 20 to 19", baseline().view(21, &[("a", 19)], &[]), &[36, 39, 40]),
        ("regressed from version 20 to 3", baseline().view(3, &[], &[]), &[39, 40]),
        ("which was never written", baseline().view(21, &[("b", 1)], &[]), &[40]),
        (
            "reappeared after deletion",
            baseline().delete("a", unknown()).view(21, &[], &["a"]).view(22, &[("a", 20)], &[]),
            &[38, 41, 42],
        ),
    ];
    for (expected, history, ids) in cases {
        match check_views(&history.0).result {
            CheckResult::Violated { reason, operations } => {
                assert!(reason.contains(expected) && reason.starts_with("east: "), "{reason}");
                assert_eq!(operations, ids, "{reason}");
            }
            other => panic!("{expected}: {other:?}"),
        }
    }
    let rejected = baseline().with(Call::Put { key: "a".to_owned(), value: 21 }, rejected()).view(
        21,
        &[("a", 21)],
        &[],
    );
    assert!(
        matches!(check_views(&rejected.0).result, CheckResult::Violated { reason, .. } if reason.contains("rejected"))
    );
    let short = History(Vec::new()).put("a", 1).view(1, &[("a", 1)], &[]);
    assert!(matches!(check_views(&short.0).result, CheckResult::Undecided { .. }));
}

fn compared(differences: &[&str]) -> Op {
    let differences = differences.iter().map(|text| (*text).to_owned()).collect();
    let response = Response::Compared { resources: 3, differences };
    let call = Call::Compare { zone: "east".to_owned() };
    History(Vec::new()).with(call, Outcome::Done { response }).0.remove(0)
}

#[test]
fn detects_diverged_zone() {
    assert_eq!(check_convergence(&[compared(&[]), compared(&[])]).result, CheckResult::Held);
    for ops in [
        [compared(&["a: global has 1, zone has 2"]), compared(&[])],
        [compared(&[]), compared(&["a: global has 1, zone has 2"])],
    ] {
        assert!(matches!(check_convergence(&ops).result, CheckResult::Violated { .. }));
    }
    assert!(matches!(check_convergence(&[]).result, CheckResult::Undecided { .. }));
}

#[test]
fn fencing_requires_history_loss() {
    let nodes = vec!["global-1".to_owned()];
    let event = |fault| FaultEvent {
        fault,
        installing: 0,
        installed: Some(1),
        healing: None,
        healed: None,
        failure: None,
        fail_stop: None,
    };
    let (lost, killed) =
        (event(Fault::Rollback { nodes: nodes.clone() }), event(Fault::Kill { nodes }));
    let call = Call::Adopt { zone: "east".to_owned(), reason: "rolled back".to_owned() };
    let adopted = Outcome::Done { response: Response::Adopted };
    let done = History(Vec::new()).with(call.clone(), adopted).0;
    let failed = History(Vec::new()).with(call, rejected()).0;
    assert_eq!(check_fencing(&done, std::slice::from_ref(&lost)).result, CheckResult::Held);
    assert_eq!(check_fencing(&[], std::slice::from_ref(&lost)).result, CheckResult::Held);
    assert!(matches!(check_fencing(&done, &[killed]).result, CheckResult::Violated { .. }));
    assert!(matches!(check_fencing(&failed, &[lost]).result, CheckResult::Violated { .. }));
}

#[test]
fn operation_round_trips() {
    let changed = BTreeMap::from([("a".to_owned(), 1)]);
    let response = Response::Viewed { version: 7, changed, missing: vec!["b".to_owned()] };
    let call = Call::View { zone: "east".to_owned() };
    let op = History(Vec::new()).with(call, Outcome::Done { response }).0.remove(0);
    let text = serde_json::to_string(&op).expect("JSON");
    assert_eq!(serde_json::from_str::<Op>(&text).expect("valid operation"), op);
}

#[test]
fn failed_comparison_does_not_hide_divergence() {
    let compare = |zone: &str| Call::Compare { zone: zone.to_owned() };
    let response = Response::Compared { resources: 1, differences: vec!["a is missing".into()] };
    let History(mut ops) = History(Vec::new())
        .with(compare("east"), Outcome::Done { response })
        .with(compare("west"), rejected());
    assert!(matches!(check_convergence(&ops[1..]).result, CheckResult::Undecided { .. }));
    for _ in 0..2 {
        assert!(matches!(check_convergence(&ops).result, CheckResult::Violated { .. }));
        ops.reverse();
    }
}
