use super::super::{Call, Edit, WatchEvent};
use super::*;
use crate::history::Outcome;

/// A handwritten history.
#[derive(Default)]
struct History(Vec<Op>);

fn edit(key: &str, value: Option<&str>, previous: Option<(&str, u64)>) -> Edit {
    let operation = match (value, previous) {
        (None, _) => "deleted",
        (_, None) => "created",
        _ => "updated",
    };
    Edit {
        key: key.to_owned(),
        operation: operation.to_owned(),
        value: value.map(str::to_owned),
        previous: previous.map(|(value, _)| value.to_owned()),
        previous_version: previous.map(|(_, version)| version),
    }
}

fn change(version: u64, edits: Vec<Edit>) -> WatchEvent {
    WatchEvent::Change { version, at: 0, edits }
}

fn put(key: &str, value: &str) -> Call {
    Call::Put { key: key.to_owned(), value: value.to_owned() }
}

/// Returns events in which `a` is 1 at version 5, 2 at version 7, and deleted at version 9.
fn events_for_a() -> [WatchEvent; 3] {
    [
        change(5, vec![edit("a", Some("1"), None)]),
        change(7, vec![edit("a", Some("2"), Some(("1", 5)))]),
        change(9, vec![edit("a", None, Some(("2", 7)))]),
    ]
}

impl History {
    /// Appends an operation that starts after the previous one ends.
    fn with(mut self, client: &str, call: Call, outcome: Outcome<Response>) -> Self {
        let id = self.0.len() as u64;
        let (client, node, class) = (client.to_owned(), "global-1".to_owned(), "any".to_owned());
        let (start, end) = (10 * id, 10 * id + 5);
        self.0.push(Op { id, client, node, class, start, end, call, outcome });
        self
    }

    fn wrote(self, call: Call, version: u64) -> Self {
        self.with("w", call, Outcome::Done { response: Response::Written { version } })
    }

    fn received(self, watch: &str, from: u64, events: Vec<WatchEvent>) -> Self {
        let response = Response::Events { events, close_reason: None };
        self.with(watch, Call::Watch { from }, Outcome::Done { response })
    }

    /// Builds the acknowledged writes behind [`events_for_a`].
    fn writes_to_a() -> Self {
        let delete = Call::Delete { key: "a".to_owned() };
        Self::default().wrote(put("a", "1"), 5).wrote(put("a", "2"), 7).wrote(delete, 9)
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

fn violation(checker: &str, operations: &[u64]) -> Vec<(String, Vec<u64>)> {
    vec![(checker.to_owned(), operations.to_vec())]
}

const ORDER: &str = "ordered, unique, reliable";

#[test]
fn accepts_valid_streams() {
    let [first, second, third] = events_for_a();
    let unknown = Outcome::Unknown { reason: "504".to_owned() };
    let history = History::writes_to_a()
        .with("w", put("b", "9"), unknown)
        .received("one", 2, vec![first, WatchEvent::Progress { version: 6 }])
        .with("one", Call::Watch { from: 6 }, Outcome::Rejected { reason: "down".to_owned() })
        .received("one", 6, vec![second.clone(), third.clone()])
        .received("one", 9, vec![change(11, vec![edit("b", Some("9"), None)])])
        // This watcher starts later and misses the compacted versions.
        .received("two", 5, vec![second, WatchEvent::Compacted { version: 9 }])
        .received("two", 9, vec![change(11, vec![edit("b", Some("9"), None)])])
        .with("h", Call::List, {
            let values = [("b".to_owned(), "9".to_owned())].into();
            Outcome::Done { response: Response::Listed { version: 11, values } }
        });
    assert_eq!(history.violations(), []);
    assert!(
        matches!(check_safety(&history.0)[0].result, CheckResult::Undecided { .. }),
        "too few operations"
    );
}

#[test]
fn detects_skipped_repeated_and_reordered_versions() {
    let [first, second, third] = events_for_a();
    let skips = History::writes_to_a().received(
        "one",
        2,
        vec![first.clone(), WatchEvent::Progress { version: 8 }],
    );
    assert_eq!(skips.violations(), violation(ORDER, &[1, 3]));
    let repeats = History::writes_to_a().received("one", 2, vec![first.clone(), second.clone()]);
    let repeats = repeats.received("one", 7, vec![second.clone(), third.clone()]);
    assert_eq!(repeats.violations()[0], violation(ORDER, &[3, 4])[0]);
    let out_of_order =
        History::writes_to_a().received("one", 2, vec![second.clone(), first.clone()]);
    assert_eq!(out_of_order.violations()[0].0, ORDER);
    let lost = History::writes_to_a().received(
        "one",
        2,
        vec![first.clone(), second.clone(), third.clone()],
    );
    let deleted = Call::Delete { key: "a".to_owned() };
    assert_eq!(lost.wrote(deleted, 12).violations(), [], "already deleted");
    let lost = History::writes_to_a().received("one", 2, vec![first.clone(), second.clone()]);
    assert_eq!(lost.violations(), violation(ORDER, &[1, 2]));
    // The write was not acknowledged, but another watcher received it.
    let unknown = Outcome::Unknown { reason: "504".to_owned() };
    let other = History::default()
        .with("w", put("a", "1"), unknown)
        .received("one", 2, vec![first, WatchEvent::Progress { version: 6 }])
        .received("two", 2, vec![WatchEvent::Progress { version: 6 }]);
    assert_eq!(other.violations(), violation(ORDER, &[1, 2]));
}

#[test]
fn detects_split_version() {
    let values = [("a".to_owned(), "1".to_owned()), ("b".to_owned(), "2".to_owned())];
    let partial = History::default().wrote(Call::PutAll { values: values.into() }, 5).received(
        "one",
        2,
        vec![change(5, vec![edit("a", Some("1"), None)])],
    );
    assert_eq!(partial.violations(), violation("atomic", &[0, 1]));
}

#[test]
fn detects_wrong_previous_value_and_operation() {
    let [first, _, third] = events_for_a();
    let invalid = change(7, vec![edit("a", Some("2"), Some(("0", 5)))]);
    let history =
        History::writes_to_a().received("one", 2, vec![first.clone(), invalid, third.clone()]);
    assert_eq!(history.violations(), violation("previous values", &[3]));
    let created = change(7, vec![edit("a", Some("2"), None)]);
    let history = History::writes_to_a().received("one", 2, vec![first, created, third]);
    assert_eq!(history.violations(), violation("previous values", &[3]));
}

#[test]
fn detects_unwritten_value_and_final_mismatch() {
    let [first, ..] = events_for_a();
    let rejected = Outcome::Rejected { reason: "503".to_owned() };
    let checker = "events match writes and final state";
    let history = History::default().with("w", put("a", "1"), rejected).received(
        "one",
        2,
        vec![first.clone()],
    );
    assert_eq!(history.violations(), violation(checker, &[0, 1]));
    let other = vec![change(5, vec![edit("Mesh//default", Some("x"), None)])];
    assert_eq!(History::default().received("one", 2, other).violations(), violation(checker, &[0]));
    let response = Response::Listed { version: 5, values: [].into() };
    let end = History::default().wrote(put("a", "1"), 5).received("one", 2, vec![first]).with(
        "h",
        Call::List,
        Outcome::Done { response },
    );
    assert_eq!(end.violations(), violation(checker, &[1, 2]));
}
