use super::*;

fn op(id: u64, call: Call, outcome: Outcome<Response>) -> Op {
    let (client, node) = ("c".to_owned(), "global-1".to_owned());
    Op { id, client, node, class: call.class().to_owned(), start: id, end: id, call, outcome }
}

fn done() -> Outcome<Response> {
    Outcome::Done { response: Response::Written { version: Some(1) } }
}

fn rejected() -> Outcome<Response> {
    Outcome::Rejected { reason: "no leader".to_owned() }
}

fn unknown() -> Outcome<Response> {
    Outcome::Unknown { reason: "reset".to_owned() }
}

fn add(element: &str) -> Call {
    Call::Add { element: element.to_owned() }
}

fn remove(element: &str) -> Call {
    Call::Remove { element: element.to_owned() }
}

/// Checks 100 acknowledged additions plus `extra` against a listing of those 100 plus `listed`.
fn check_history(extra: Vec<(Call, Outcome<Response>)>, listed: &[&str]) -> CheckResult {
    let base = (0..100).map(|n| (add(&format!("base-{n:02}")), done()));
    let mut ops: Vec<Op> = base.chain(extra).zip(0..).map(|((c, o), id)| op(id, c, o)).collect();
    let base = (0..100).map(|n| format!("base-{n:02}"));
    let elements = base.chain(listed.iter().map(|name| (*name).to_owned())).collect();
    let response = Outcome::Done { response: Response::Listed { elements } };
    ops.push(op(ops.len() as u64, Call::List, response));
    check_set(&ops).result
}

fn violated(result: &CheckResult) -> (&str, &[u64]) {
    match result {
        CheckResult::Violated { reason, operations } => (reason, operations),
        other => panic!("{other:?}"),
    }
}

#[test]
fn unknown_write_may_or_may_not_apply() {
    let extra = || vec![(add("x"), unknown()), (add("y"), done()), (remove("y"), unknown())];
    assert_eq!(check_history(extra(), &[]), CheckResult::Held);
    assert_eq!(check_history(extra(), &["x", "y"]), CheckResult::Held);
}

#[test]
fn reports_each_anomaly_with_its_operations() {
    let lost = check_history(vec![(add("x"), done())], &[]);
    assert_eq!(violated(&lost), ("global-1: x acknowledged but lost", &[100, 101][..]));
    let resurrected = check_history(vec![(add("x"), done()), (remove("x"), done())], &["x"]);
    assert_eq!(violated(&resurrected), ("global-1: x removed but present", &[101, 102][..]));
    let present = check_history(vec![(add("x"), rejected())], &["x"]);
    assert_eq!(violated(&present), ("global-1: x rejected but present", &[100, 101][..]));
    let unexpected = check_history(vec![], &["x"]);
    assert_eq!(violated(&unexpected), ("global-1: x present but never added", &[100][..]));
    let duplicate = check_history(vec![(add("x"), done())], &["x", "x"]);
    assert_eq!(violated(&duplicate), ("global-1: 1 duplicate elements", &[101][..]));
    // A rejected removal has no effect.
    let retained = vec![(add("x"), done()), (remove("x"), rejected())];
    assert!(matches!(check_history(retained, &[]), CheckResult::Violated { .. }));
}

#[test]
fn missing_listing_or_short_history_is_undecided() {
    let few = [op(0, add("x"), done())];
    assert!(matches!(check_set(&few).result, CheckResult::Undecided { .. }));
    let unlisted = [op(0, add("x"), done()), op(1, Call::List, rejected())];
    assert!(matches!(check_set(&unlisted).result, CheckResult::Undecided { .. }));
}
