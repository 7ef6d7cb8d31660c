use super::super::{ACCOUNTS, Call, INITIAL_BALANCE, INITIAL_TOKEN, Side, accounts, markers};
use super::*;

/// A handwritten history.
struct History(Vec<Op>);

/// The token and ETag read from each of two accounts.
type ReadSet<'a> = [(&'a str, u64); 2];

fn transfer(token: &str, read_set: ReadSet<'_>) -> Call {
    let side = |number: usize, balance| Side {
        account: format!("account-{number}"),
        replaces: read_set[number].0.to_owned(),
        etag: read_set[number].1,
        balance,
    };
    Call::Transfer {
        token: token.to_owned(),
        sides: [side(0, INITIAL_BALANCE - 10), side(1, INITIAL_BALANCE + 10)],
    }
}

fn stamp(token: &str) -> Call {
    Call::Stamp { token: token.to_owned() }
}

fn applied(version: u64, replayed: bool) -> Outcome<Response> {
    Outcome::Done { response: Response::Applied { version, replayed } }
}

fn unknown() -> Outcome<Response> {
    Outcome::Unknown { reason: "504".to_owned() }
}

/// Builds the initial state with the first two accounts and the markers overridden.
fn snapshot(version: u64, first: [(u64, &str); 2], tokens: [&str; 3]) -> Outcome<Response> {
    let mut balances: std::collections::BTreeMap<_, _> =
        accounts().map(|name| (name, (INITIAL_BALANCE, INITIAL_TOKEN.to_owned()))).collect();
    for (number, (balance, token)) in first.into_iter().enumerate() {
        balances.insert(format!("account-{number}"), (balance, token.to_owned()));
    }
    let markers = markers().zip(tokens).map(|(name, token)| (name, token.to_owned())).collect();
    Outcome::Done { response: Response::All { version, accounts: balances, markers } }
}

const INITIAL: [(u64, &str); 2] =
    [(INITIAL_BALANCE, INITIAL_TOKEN), (INITIAL_BALANCE, INITIAL_TOKEN)];
const UNSTAMPED: [&str; 3] = [INITIAL_TOKEN; 3];

impl History {
    /// Builds a history without concurrent operations.
    fn sequential(steps: Vec<(Call, Outcome<Response>)>) -> Self {
        let mut history = Self(Vec::new());
        for (call, outcome) in steps {
            let at = 10 * history.0.len() as u64;
            history = history.with((at, at + 5), call, outcome);
        }
        history
    }

    fn with(mut self, (start, end): (u64, u64), call: Call, outcome: Outcome<Response>) -> Self {
        let id = self.0.len() as u64;
        let (client, node, class) = ("c".to_owned(), "global-1".to_owned(), "any".to_owned());
        self.0.push(Op { id, client, node, class, start, end, call, outcome });
        self
    }

    /// Returns the failing checkers with their flagged operations.
    fn violations(&self) -> Vec<(String, Vec<u64>)> {
        let found = check_safety(&self.0).into_iter().filter_map(|verdict| match verdict.result {
            CheckResult::Violated { operations, .. } => Some((verdict.checker, operations)),
            _ => None,
        });
        found.collect()
    }
}

fn read_all() -> Call {
    Call::ReadAll { stale: false }
}

fn violation(checker: &str, operations: &[u64]) -> Vec<(String, Vec<u64>)> {
    vec![(checker.to_owned(), operations.to_vec())]
}

#[test]
fn accepts_valid_history() {
    let history = History::sequential(vec![
        (read_all(), snapshot(5, INITIAL, UNSTAMPED)),
        (transfer("t1", [(INITIAL_TOKEN, 1), (INITIAL_TOKEN, 2)]), applied(6, false)),
        (stamp("s1"), unknown()),
        (stamp("s1"), applied(7, true)),
        (read_all(), snapshot(7, [(990, "t1"), (1010, "t1")], ["s1"; 3])),
        (transfer("t1", [(INITIAL_TOKEN, 1), (INITIAL_TOKEN, 2)]), applied(6, true)),
        (
            transfer("t2", [(INITIAL_TOKEN, 1), (INITIAL_TOKEN, 2)]),
            Outcome::Done { response: Response::Mismatch },
        ),
        (transfer("t3", [("t1", 6), ("t1", 6)]), unknown()),
        (read_all(), snapshot(9, [(980, "t3"), (1020, "t3")], ["s1"; 3])),
        // A stale read may return any version.
        (Call::ReadAll { stale: true }, snapshot(5, INITIAL, UNSTAMPED)),
    ]);
    assert_eq!(history.violations(), []);
    let verdicts = check_safety(&history.0);
    assert!(matches!(verdicts[0].result, CheckResult::Undecided { .. }), "{:?}", verdicts[0]);
}

#[test]
fn detects_partial_transaction() {
    let history = History::sequential(vec![
        (transfer("t1", [(INITIAL_TOKEN, 1), (INITIAL_TOKEN, 2)]), unknown()),
        (read_all(), snapshot(6, [(990, "t1"), (INITIAL_BALANCE, INITIAL_TOKEN)], UNSTAMPED)),
    ]);
    let sum = violation("constant total", &[1]);
    assert_eq!(history.violations(), [violation("atomic", &[0, 1]), sum].concat());
    let markers = History::sequential(vec![
        (stamp("s1"), unknown()),
        (Call::ReadAll { stale: true }, snapshot(6, INITIAL, ["s1", INITIAL_TOKEN, INITIAL_TOKEN])),
    ]);
    assert_eq!(markers.violations(), violation("atomic", &[0, 1]));
    let rejected = Outcome::Rejected { reason: "503".to_owned() };
    let history = History::sequential(vec![
        (stamp("s1"), rejected),
        (read_all(), snapshot(6, INITIAL, ["s1"; 3])),
    ]);
    assert_eq!(history.violations(), violation("atomic", &[0, 1]));
}

#[test]
fn detects_key_applied_twice() {
    let twice = History::sequential(vec![
        (stamp("s1"), applied(6, false)),
        (stamp("s1"), applied(8, true)),
    ]);
    assert_eq!(twice.violations(), violation("applied once", &[0, 1]));
    let not_replayed = History::sequential(vec![
        (stamp("s1"), applied(6, false)),
        (stamp("s1"), applied(6, false)),
    ]);
    let real_time = violation("consistent versions", &[0, 1]);
    assert_eq!(not_replayed.violations(), [violation("applied once", &[0, 1]), real_time].concat());
    let t1 = || transfer("t1", [(INITIAL_TOKEN, 1), (INITIAL_TOKEN, 2)]);
    let reevaluated = History::sequential(vec![
        (t1(), applied(6, false)),
        (t1(), Outcome::Done { response: Response::Mismatch }),
    ]);
    let names: Vec<String> = reevaluated.violations().into_iter().map(|(name, _)| name).collect();
    assert_eq!(names, ["applied once"]);
    // The first commit was not acknowledged, but a read observed it.
    let unacknowledged = History::sequential(vec![
        (stamp("s1"), unknown()),
        (read_all(), snapshot(6, INITIAL, ["s1"; 3])),
        (stamp("s2"), applied(7, false)),
        (stamp("s1"), applied(8, false)),
    ]);
    assert_eq!(unacknowledged.violations(), violation("consistent versions", &[1]));
}

#[test]
fn detects_lost_transaction() {
    let t1 = transfer("t1", [(INITIAL_TOKEN, 1), (INITIAL_TOKEN, 2)]);
    let lost = History::sequential(vec![
        (t1, applied(6, false)),
        (read_all(), snapshot(7, INITIAL, UNSTAMPED)),
    ]);
    assert_eq!(lost.violations(), violation("consistent versions", &[0, 1]));
    let stale = History::sequential(vec![
        (stamp("s1"), applied(6, false)),
        (read_all(), snapshot(5, INITIAL, UNSTAMPED)),
    ]);
    assert_eq!(stale.violations(), violation("consistent versions", &[0, 1]));
    let both = History(Vec::new())
        .with((0, 9), transfer("t1", [(INITIAL_TOKEN, 1), (INITIAL_TOKEN, 2)]), applied(6, false))
        .with((0, 9), transfer("t2", [(INITIAL_TOKEN, 1), (INITIAL_TOKEN, 2)]), applied(7, false));
    assert_eq!(both.violations(), violation("consistent versions", &[0, 1]));
    assert_eq!(INITIAL_BALANCE * ACCOUNTS as u64, 6000);
}
