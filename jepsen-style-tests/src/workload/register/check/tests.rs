use super::super::{Response, TaggedValue};
use super::*;

/// A handwritten history on one key.
struct History(Vec<Op>);

impl History {
    fn new() -> Self {
        Self(Vec::new())
    }

    fn with(mut self, (start, end): (u64, u64), call: Call, outcome: Outcome<Response>) -> Self {
        let id = self.0.len() as u64;
        let (client, node, class) =
            (format!("c{id}"), "global-1".to_owned(), call.class().to_owned());
        self.0.push(Op { id, client, node, class, start, end, call, outcome });
        self
    }

    fn writes(self, time: (u64, u64), value: &str, etag: u64) -> Self {
        let response = Response::Written { version: etag, etag };
        self.with(time, write(value), Outcome::Done { response })
    }

    fn maybe_writes(self, start: u64, value: &str) -> Self {
        self.with((start, start + 1), write(value), Outcome::Unknown { reason: "reset".to_owned() })
    }

    /// Adds a read whose version equals the ETag.
    fn reads(self, time: (u64, u64), found: Option<(&str, u64)>) -> Self {
        let version = found.map_or(0, |(_, etag)| etag);
        self.with(time, Call::Read { key: key() }, read_result(version, found))
    }

    fn swaps(
        self,
        time: (u64, u64),
        (from, etag): (&str, u64),
        value: &str,
        new_etag: u64,
    ) -> Self {
        let response = Response::Written { version: new_etag, etag: new_etag };
        self.with(time, swap(from, etag, value), Outcome::Done { response })
    }

    fn mismatches(self, time: (u64, u64), (from, etag): (&str, u64), value: &str) -> Self {
        self.with(time, swap(from, etag, value), Outcome::Done { response: Response::Mismatch })
    }

    fn search(&self) -> SearchResult {
        search(&self.0.iter().collect::<Vec<_>>(), Duration::from_secs(10))
    }

    fn shrunk(&self) -> Vec<u64> {
        let minimal = shrink(&self.0.iter().collect::<Vec<_>>(), Duration::from_secs(10));
        minimal.iter().map(|op| op.id).collect()
    }

    fn version_violations(&self) -> Vec<Vec<u64>> {
        versions::check(&self.0).into_iter().map(|violation| violation.operations).collect()
    }
}

fn key() -> String {
    "k".to_owned()
}

fn write(value: &str) -> Call {
    Call::Write { key: key(), value: value.to_owned() }
}

fn swap(from: &str, etag: u64, value: &str) -> Call {
    Call::Swap { key: key(), from: from.to_owned(), etag, value: value.to_owned() }
}

fn read_result(version: u64, found: Option<(&str, u64)>) -> Outcome<Response> {
    let found = found.map(|(value, etag)| TaggedValue { value: value.to_owned(), etag });
    Outcome::Done { response: Response::Value { version, found } }
}

#[test]
fn accepts_linearizable_history() {
    let history = History::new()
        .reads((0, 1), None)
        .writes((2, 9), "a", 5)
        // A concurrent read may or may not see the write.
        .reads((3, 4), None)
        .reads((5, 6), Some(("a", 5)))
        .swaps((10, 12), ("a", 5), "b", 6)
        .mismatches((13, 14), ("a", 5), "c")
        .maybe_writes(15, "d")
        .reads((20, 21), Some(("b", 6)))
        .reads((30, 31), Some(("d", 7)))
        .maybe_writes(32, "e")
        // Explained by the unobserved write of "e".
        .mismatches((40, 41), ("d", 7), "f");
    assert_eq!(history.search(), SearchResult::Linearizable);
    assert_eq!(history.version_violations(), Vec::<Vec<u64>>::new());
}

#[test]
fn detects_and_shrinks_stale_read() {
    let mut history = History::new();
    for n in 0..50 {
        let at = n * 10;
        history = history.writes((at, at + 1), &format!("v{n}"), n + 1);
        history = history.reads((at + 3, at + 4), Some((&format!("v{n}"), n + 1)));
    }
    // Operation 100 is stale; the next one is valid.
    history = history.reads((600, 601), Some(("v48", 49))).reads((610, 611), Some(("v49", 50)));
    assert_eq!(history.search(), SearchResult::NotLinearizable);
    assert_eq!(history.shrunk(), [96, 98, 100], "both writes and the read");
    assert_eq!(history.version_violations(), [vec![98, 100]]);
}

#[test]
fn detects_lost_write_and_invalid_swap() {
    let lost = History::new().writes((0, 1), "a", 5).reads((2, 3), None);
    assert_eq!(lost.search(), SearchResult::NotLinearizable);
    assert_eq!(lost.shrunk(), [0, 1]);
    assert_eq!(lost.version_violations(), [vec![0, 1]]);
    let both = History::new().writes((0, 1), "a", 5).swaps((2, 5), ("a", 5), "b", 6).swaps(
        (3, 6),
        ("a", 5),
        "c",
        7,
    );
    assert_eq!(both.search(), SearchResult::NotLinearizable);
    assert_eq!(both.version_violations(), [vec![1, 2]]);
    let mismatch = History::new().writes((0, 1), "a", 5).mismatches((2, 3), ("a", 5), "b");
    assert_eq!(mismatch.search(), SearchResult::NotLinearizable);
}

#[test]
fn detects_read_of_rejected_or_unwritten_value() {
    let rejected = Outcome::Rejected { reason: "no leader".to_owned() };
    let history = History::new().with((0, 1), write("a"), rejected).reads((2, 3), Some(("a", 5)));
    assert_eq!(history.version_violations(), [vec![0, 1]]);
    assert_eq!(history.search(), SearchResult::NotLinearizable);
    assert_eq!(History::new().reads((2, 3), Some(("x", 5))).version_violations(), [vec![0]]);
}

#[test]
fn observed_unknown_write_cannot_be_undone() {
    let history = History::new()
        .writes((0, 1), "a", 1)
        .maybe_writes(2, "b")
        .reads((10, 11), Some(("b", 2)))
        .reads((12, 13), Some(("a", 1)));
    assert_eq!(history.search(), SearchResult::NotLinearizable);
    assert_eq!(history.shrunk(), [0, 1, 2, 3]);
    assert_eq!(history.version_violations(), [vec![2, 3]]);
}

#[test]
fn checks_stale_and_min_version_reads() {
    let since = |version| Call::ReadSince { key: key(), version };
    let history = History::new()
        .writes((0, 1), "a", 5)
        .writes((2, 3), "b", 6)
        .with((4, 5), Call::StaleRead { key: key() }, read_result(5, Some(("a", 5))))
        .with((4, 5), since(5), read_result(5, Some(("a", 5))));
    assert_eq!(history.search(), SearchResult::Linearizable, "stale reads are excluded");
    assert_eq!(history.version_violations(), Vec::<Vec<u64>>::new());
    let late = History::new().writes((0, 1), "a", 5).with(
        (4, 5),
        since(6),
        read_result(5, Some(("a", 5))),
    );
    assert_eq!(late.version_violations(), [vec![1]]);
    let torn = History::new().writes((0, 1), "a", 5).writes((2, 3), "b", 6).with(
        (4, 5),
        Call::StaleRead { key: key() },
        read_result(7, Some(("a", 5))),
    );
    assert_eq!(torn.version_violations(), [vec![1, 2]]);
}

#[test]
fn etags_and_values_map_one_to_one() {
    let history = History::new().writes((0, 1), "a", 5).reads((0, 3), Some(("b", 5)));
    assert_eq!(history.version_violations(), [vec![0, 1]]);
    let twice = History::new().writes((0, 1), "a", 5).reads((2, 3), Some(("a", 8)));
    assert_eq!(twice.version_violations(), [vec![0, 1]]);
}

#[test]
fn short_history_or_timeout_is_undecided() {
    let history = History::new().writes((0, 1), "a", 5);
    assert!(matches!(
        linearizable(&history.0, SEARCH_TIMEOUT).result,
        CheckResult::Undecided { .. }
    ));
    // Overlapping writes that a late read contradicts: every order has to be tried.
    let mut hard = History::new();
    for n in 0..40 {
        hard = hard.writes((0, 1000), &format!("v{n}"), n + 1);
    }
    hard = hard.reads((2000, 2001), None);
    let verdict = linearizable(&hard.0, Duration::from_millis(50));
    assert!(matches!(verdict.result, CheckResult::Undecided { .. }), "{verdict:?}");
}
