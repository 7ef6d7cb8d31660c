use super::super::{Call, List};
use super::*;

/// A handwritten history over the lists [`A`] and [`B`].
#[derive(Default)]
struct History(Vec<Op>);

const A: &str = "s0-k0";
const B: &str = "s0-k1";

fn values(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// Builds a list access. The checker ignores the ETag.
fn list(key: &str, read: &str, appends: Option<&str>) -> List {
    let (key, appends) = (key.to_owned(), appends.map(str::to_owned));
    List { key, read: values(read), etag: Some(1), appends }
}

impl History {
    fn with(mut self, (start, end): (u64, u64), call: Call, outcome: Outcome<Response>) -> Self {
        let id = self.0.len() as u64;
        let (client, node, class) = ("c".to_owned(), "global-1".to_owned(), "any".to_owned());
        self.0.push(Op { id, client, node, class, start, end, call, outcome });
        self
    }

    fn commits(self, time: (u64, u64), lists: Vec<List>) -> Self {
        let response = Response::Applied { version: 1 };
        self.with(time, Call::Commit { lists }, Outcome::Done { response })
    }

    fn may_commit(self, time: (u64, u64), lists: Vec<List>) -> Self {
        self.with(time, Call::Commit { lists }, Outcome::Unknown { reason: "504".to_owned() })
    }

    fn reads(self, time: (u64, u64), stale: bool, a: &str, b: &str) -> Self {
        let lists = [(A.to_owned(), values(a)), (B.to_owned(), values(b))];
        let response = Response::Lists { version: 1, lists: lists.into() };
        self.with(time, Call::Read { set: 0, stale }, Outcome::Done { response })
    }

    /// Returns the first word of the violation's reason, and its operations.
    fn violation(&self) -> Option<(String, Vec<u64>)> {
        match serializable(&self.0).result {
            CheckResult::Violated { reason, mut operations } => {
                operations.sort_unstable();
                Some((reason.split([':', ' ']).next().unwrap_or_default().to_owned(), operations))
            }
            _ => None,
        }
    }
}

fn violation(name: &str, operations: &[u64]) -> Option<(String, Vec<u64>)> {
    Some((name.to_owned(), operations.to_vec()))
}

#[test]
fn accepts_serializable_history() {
    let history = History::default()
        .commits((0, 1), vec![list(A, "", Some("1")), list(B, "", Some("2"))])
        .commits((2, 5), vec![list(A, "1", Some("3")), list(B, "2", None)])
        // A concurrent read may or may not see the append.
        .reads((3, 4), false, "1", "2")
        .may_commit((6, 7), vec![list(B, "2", Some("4"))])
        .may_commit((6, 7), vec![list(A, "1 3", Some("lost"))])
        .reads((8, 9), false, "1 3", "2")
        .reads((10, 11), false, "1 3", "2 4")
        .reads((12, 13), true, "1", "2");
    assert_eq!(history.violation(), None);
    assert!(
        matches!(serializable(&history.0).result, CheckResult::Undecided { .. }),
        "too few operations"
    );
}

#[test]
fn detects_fractured_read() {
    // The read sees only one of the two appends.
    let history = History::default()
        .commits((0, 9), vec![list(A, "", Some("1")), list(B, "", Some("2"))])
        .reads((3, 4), true, "1", "");
    assert_eq!(history.violation(), violation("G-single", &[0, 1]));
}

#[test]
fn detects_write_skew() {
    let history = History::default()
        .commits((0, 9), vec![list(A, "", None), list(B, "", Some("2"))])
        .commits((0, 9), vec![list(B, "", None), list(A, "", Some("1"))]);
    assert_eq!(history.violation(), violation("G2", &[0, 1]));
}

#[test]
fn detects_circular_information_flow() {
    let history = History::default()
        .commits((0, 9), vec![list(A, "", Some("1")), list(B, "2", None)])
        .commits((0, 9), vec![list(B, "", Some("2")), list(A, "1", None)]);
    assert_eq!(history.violation(), violation("G1c", &[0, 1]));
}

#[test]
fn detects_stale_linearizable_read() {
    let history = |stale| {
        History::default()
            .commits((0, 1), vec![list(A, "", Some("1"))])
            .reads((2, 3), stale, "", "")
            .reads((4, 5), false, "1", "")
    };
    assert_eq!(history(true).violation(), None);
    assert_eq!(history(false).violation(), violation("G-single-realtime", &[0, 1]));
}

#[test]
fn detects_lost_append() {
    let replaced = History::default()
        .commits((0, 9), vec![list(A, "", Some("1"))])
        .commits((0, 9), vec![list(A, "", Some("2"))]);
    assert_eq!(replaced.violation(), violation(A, &[0, 1]), "two values at one position");
    let lost = History::default().commits((0, 1), vec![list(A, "", Some("1"))]).reads(
        (2, 3),
        false,
        "",
        "",
    );
    assert_eq!(lost.violation(), violation("G-single-realtime", &[0, 1]));
}

#[test]
fn detects_aborted_unwritten_and_duplicate_values() {
    let lists = vec![list(A, "", Some("1"))];
    let mismatch = Outcome::Done { response: Response::Mismatch };
    let rejected = History::default().with((0, 1), Call::Commit { lists }, mismatch);
    assert_eq!(rejected.reads((2, 3), false, "1", "").violation(), violation(A, &[0, 1]));
    let unwritten = History::default().reads((2, 3), false, "1", "");
    assert_eq!(unwritten.violation(), violation(A, &[0]));
    let duplicate = History::default().commits((0, 1), vec![list(A, "", Some("1"))]);
    assert_eq!(duplicate.reads((2, 3), false, "1 1", "").violation(), violation(A, &[0, 1]));
}
