use super::super::Member;
use super::*;

/// A sequence of operator actions, one per second.
struct History(Vec<Op>);

impl History {
    fn new() -> Self {
        Self(Vec::new())
    }

    fn with(mut self, call: Call, outcome: Outcome<Response>) -> Self {
        let id = self.0.len() as u64;
        let (start, end) = (id * 1_000_000, id * 1_000_000 + 500_000);
        let (client, node) = ("operator".to_owned(), "global-1".to_owned());
        self.0.push(Op {
            id,
            client,
            node,
            class: call.class().to_owned(),
            start,
            end,
            call,
            outcome,
        });
        self
    }

    fn done(self, call: Call) -> Self {
        self.with(call, Outcome::Done { response: Response::Applied })
    }

    fn unknown(self, call: Call) -> Self {
        self.with(call, Outcome::Unknown { reason: "reset".to_owned() })
    }

    fn reports(self, members: &[(u64, bool, &str)]) -> Self {
        let member = |(id, is_voter, hash): &(u64, bool, &str)| {
            let (version, hash) = (Some(9), Some((*hash).to_owned()));
            Member { id: *id, is_voter: *is_voter, version, hash }
        };
        let members = members.iter().map(member).collect();
        self.with(Call::Members, Outcome::Done { response: Response::Members { members } })
    }

    fn verdict(&self) -> CheckResult {
        check_members(&self.0, &model::replay(&self.0)).result
    }

    /// Returns the violation's reason. Panics if there is none.
    fn violation(&self) -> String {
        match self.verdict() {
            CheckResult::Violated { reason, .. } => reason,
            other => panic!("{other:?}"),
        }
    }
}

fn add(id: u64) -> Call {
    Call::Add { id, host: format!("global-{id}"), replaces: None }
}

fn promote(id: u64, replaces: Option<u64>) -> Call {
    Call::Promote { id, replaces }
}

const HASH: &str = "abc";

#[test]
fn members_must_match_acknowledged_changes() {
    let replaced = || History::new().done(add(4)).done(promote(4, Some(2)));
    let after = [(1, true, HASH), (3, true, HASH), (4, true, HASH)];
    assert_eq!(replaced().reports(&after).verdict(), CheckResult::Held);
    // Changes are idempotent.
    assert_eq!(replaced().done(promote(4, Some(2))).reports(&after).verdict(), CheckResult::Held);
    let not_removed = [(1, true, HASH), (2, true, HASH), (3, true, HASH), (4, true, HASH)];
    assert!(replaced().reports(&not_removed).violation().contains("reports members"));
    let not_promoted = [(1, true, HASH), (3, true, HASH), (4, false, HASH)];
    assert!(replaced().reports(&not_promoted).violation().contains("reports members"));
    assert!(matches!(replaced().verdict(), CheckResult::Undecided { .. }), "no final member list");
}

#[test]
fn unknown_change_may_or_may_not_apply() {
    let removed =
        || History::new().done(add(4)).done(promote(4, None)).unknown(Call::Remove { id: 1 });
    let all = [(1, true, HASH), (2, true, HASH), (3, true, HASH), (4, true, HASH)];
    assert_eq!(removed().reports(&all).verdict(), CheckResult::Held);
    assert_eq!(removed().reports(&all[1..]).verdict(), CheckResult::Held);
    assert!(removed().reports(&all[..3]).violation().contains("reports members"));
    // An internal retry may be rejected because the first attempt succeeded.
    let reason = "409 node 1 is not a member; members are 2, 3, 4".to_owned();
    let history = removed().with(Call::Remove { id: 1 }, Outcome::Rejected { reason });
    assert_eq!(history.reports(&all[1..]).verdict(), CheckResult::Held);
}

#[test]
fn detects_reused_or_unknown_node_id() {
    let reused = History::new().done(Call::Remove { id: 3 }).done(add(3));
    assert!(reused.violation().contains("node IDs cannot be reused"), "{}", reused.violation());
    let non_member = History::new().done(promote(7, None));
    assert!(non_member.violation().contains("is impossible"), "{}", non_member.violation());
}

#[test]
fn detects_diverged_or_unresponsive_member() {
    let replaced = || History::new().done(add(4)).done(promote(4, Some(3)));
    let diverged = [(1, true, HASH), (2, true, "abd"), (4, true, HASH)];
    assert!(replaced().reports(&diverged).violation().contains("node 2 has abd at version 9"));
    let mut unresponsive = replaced().reports(&[(1, true, HASH), (2, true, HASH), (4, true, HASH)]);
    let Some(Outcome::Done { response: Response::Members { members } }) =
        unresponsive.0.last_mut().map(|op| &mut op.outcome)
    else {
        unreachable!()
    };
    members[1].hash = None;
    assert!(unresponsive.violation().contains("node 2 did not respond"));
}

#[test]
fn epochs_track_voter_changes() {
    let lost =
        History::new().done(Call::LoseDisk { id: 3 }).done(add(4)).unknown(promote(4, Some(3)));
    let replay = model::replay(&lost.0);
    let voters = |at: usize| -> Vec<Vec<&str>> {
        let sets = replay.epochs[at].voters.iter();
        sets.map(|set| set.iter().map(String::as_str).collect()).collect()
    };
    let dead = "node 3 (lost)";
    assert_eq!(voters(0), [["global-1", "global-2", "global-3"]]);
    assert_eq!(voters(1), [["global-1", "global-2", dead]]);
    assert!(replay.epochs[1].lost.contains(dead));
    let last = replay.epochs.len() - 1;
    assert_eq!(
        voters(last),
        [["global-1", "global-2", "global-4"], ["global-1", "global-2", dead]]
    );
}

#[test]
fn removed_node_must_exit_and_log_reason() {
    let check = |outcome| {
        let history = History::new().with(Call::Exit { id: 2 }, outcome);
        check_exits(&history.0).result
    };
    let exited = |log_tail: &str| Outcome::Done {
        response: Response::Exited { log_tail: log_tail.to_owned() },
    };
    assert_eq!(check(exited("node 2 was removed from cluster 7: delete it")), CheckResult::Held);
    assert!(matches!(check(exited("killed")), CheckResult::Violated { .. }));
    let still_running = Outcome::Rejected { reason: "still running".to_owned() };
    assert!(matches!(check(still_running), CheckResult::Violated { .. }));
}
