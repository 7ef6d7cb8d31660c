use higuma_model::{Audience, ClusterId, Owner};

use super::*;
use crate::testing::{CLUSTER, History, to_west};

fn history() -> History {
    let mut history = History::new(CLUSTER); // epoch 1 from version 1
    history.policy("a"); // version 2
    history.policy("b"); // version 3
    history.epoch(9); // epoch 9 from version 4
    history.policy("c"); // version 5
    history
}

fn at(version: u64, epoch: u64) -> Option<Position> {
    Some(Position { cluster: CLUSTER, epoch, version })
}

#[test]
fn resume_mode_depends_on_receiver_position() {
    struct Case {
        name: &'static str,
        peer: Option<Position>,
        read_index: Option<u64>,
        expected: Option<ResumeMode>,
    }
    let foreign = Position { cluster: ClusterId(1), epoch: 9, version: 5 };
    let case = |name, peer, read_index, expected| Case { name, peer, read_index, expected };
    for case in [
        case("a fresh receiver", None, None, Some(ResumeMode::List)),
        case("at the same version", at(5, 9), None, Some(ResumeMode::Resume)),
        case("in an earlier epoch", at(3, 1), None, Some(ResumeMode::Resume)),
        case("before the first write", at(0, 0), None, Some(ResumeMode::Resume)),
        case("another cluster", Some(foreign), None, Some(ResumeMode::Foreign)),
        case("another epoch at its version", at(5, 8), None, Some(ResumeMode::Foreign)),
        case("an epoch that began later", at(3, 9), None, Some(ResumeMode::Foreign)),
        case("ahead, same epoch: lagging", at(7, 9), None, None),
        case("ahead, unknown epoch: lagging", at(7, 77), None, None),
        case("ahead in an epoch that ended", at(7, 1), None, Some(ResumeMode::Foreign)),
        case("ahead of the read index", at(7, 9), Some(6), Some(ResumeMode::RolledBack)),
        case("confirmed by the read index", at(7, 9), Some(7), None),
    ] {
        let actual = resume_mode(&history().latest(), case.peer, case.read_index);
        assert_eq!(actual, case.expected, "{}", case.name);
    }
}

#[test]
fn requests_inventory_below_horizon() {
    let mut history = history();
    let at_five = at(5, 9);
    history.pass_horizon();
    assert!(history.latest().horizon() > 5);
    assert_eq!(resume_mode(&history.latest(), at_five, None), Some(ResumeMode::Inventory));
}

fn request(type_url: &str) -> Request {
    messages::subscription(&to_west(), type_url)
}

fn ack(response: &Response) -> Request {
    messages::ack(&to_west(), &response.type_url, &response.nonce)
}

/// Opens a stream subscribed to all kinds. Returns the sender and its first batch or mark.
fn open_sender(history: &History, peer: Option<Position>) -> (Sender, Vec<Response>) {
    let mut sender = Sender::new(to_west(), history.latest(), peer);
    for kind in to_west().kinds() {
        sender.receive(&request(kind.name())).unwrap();
    }
    let opening = sender.advance().unwrap();
    sender.receive(&ack(&opening[0])).unwrap();
    let first = sender.advance().unwrap();
    (sender, first)
}

fn summarize(responses: &[Response]) -> Vec<String> {
    let line = |response: &Response| match messages::decode_commit(response) {
        Some(commit) if response.type_url == Commit::TYPE => {
            format!("{:?} to {} from {}", commit.step(), commit.version, commit.from)
        }
        _ => format!(
            "{} +{} -{}",
            response.type_url,
            response.resources.len(),
            response.removed_resources.len()
        ),
    };
    responses.iter().map(line).collect()
}

#[test]
fn sends_list_then_incremental_changes() {
    let mut history = history();
    let (mut sender, first) = open_sender(&history, None);
    assert_eq!(summarize(&first), ["TrafficPermission +3 -0", "Batch to 5 from 0"]);

    history.policy("d");
    history.delete(Kind::TrafficPermission, "a");
    sender.update(history.latest()).unwrap();
    assert_eq!(sender.advance().unwrap(), [], "one batch in flight");
    sender.receive(&ack(&first[0])).unwrap();
    assert_eq!(sender.state(), StreamState::Sending, "only the commit ACK means applied");
    sender.receive(&ack(&first[1])).unwrap();
    assert_eq!(sender.state(), StreamState::Applied(5));
    let second = sender.advance().unwrap();
    assert_eq!(summarize(&second), ["TrafficPermission +1 -1", "Batch to 7 from 5"]);
}

#[test]
fn sends_marks_for_irrelevant_changes() {
    let mut history = history();
    let (mut sender, first) = open_sender(&history, at(5, 9));
    assert_eq!(
        summarize(&first),
        ["Mark to 5 from 0"],
        "the position is sent even without changes"
    );
    sender.receive(&ack(&first[0])).unwrap();
    assert_eq!(sender.advance().unwrap(), []);

    let mut step = |change: &dyn Fn(&mut History)| {
        change(&mut history);
        sender.update(history.latest()).unwrap();
        let sent = sender.advance().unwrap();
        sender.receive(&ack(sent.last().unwrap())).unwrap();
        summarize(&sent)
    };
    let east = || Owner::zone("east");
    let put = |h: &mut History, kind, audience| h.put(kind, "x", east(), audience);
    assert_eq!(step(&|h| put(h, Kind::Dataplane, Audience::None)), ["Mark to 6 from 0"]);
    assert_eq!(
        step(&|h| put(h, Kind::ZoneIngress, Audience::AllExcept(east()))),
        ["ZoneIngress +1 -0", "Batch to 7 from 5"].map(|s| s.replace("from 5", "from 6"))
    );
    assert_eq!(
        step(&|h| put(h, Kind::ZoneIngress, Audience::None)),
        ["ZoneIngress +0 -1", "Batch to 8 from 7"],
        "no longer for this zone"
    );
    assert_eq!(
        step(&|h| h.delete(Kind::ZoneIngress, "x")),
        ["Batch to 9 from 8"],
        "the global expects the zone to confirm a removal"
    );
    assert_eq!(
        step(&|h| h.put(Kind::ZoneIngress, "own", Owner::zone("west"), Audience::AllZones)),
        ["Mark to 10 from 0"],
        "never sent back to its owner"
    );
}

#[test]
fn lagging_node_holds_stream_until_caught_up() {
    let mut history = history();
    let behind = history.latest();
    history.policy("d");
    let mut sender = Sender::new(to_west(), behind, at(6, 9));
    assert_eq!((sender.advance().unwrap(), sender.state()), (vec![], StreamState::Held));
    assert!(sender.needs_read_index());
    sender.set_read_index(6);
    assert_eq!(sender.advance().unwrap(), []);
    sender.update(history.latest()).unwrap();
    assert_eq!(summarize(&sender.advance().unwrap()), ["Opening to 6 from 0"]);
}

#[test]
fn replaced_history_closes_stream() {
    let old = history();
    let (mut sender, _) = open_sender(&old, None);
    let mut other = History::new(CLUSTER);
    other.epoch(5);
    other.policy("a");
    other.policy("b");
    other.policy("c");
    assert_eq!(sender.update(other.latest()), Err(SendError::HistoryReplaced));
    assert_eq!(sender.update(History::new(ClusterId(4)).latest()), Err(SendError::HistoryReplaced));
}

#[test]
fn resource_that_keeps_changing_is_not_starved() {
    let mut history = history();
    let (sender, first) = open_sender(&history, at(5, 9));
    let mut sender = sender.with_batch_limit(300);
    sender.receive(&ack(first.last().unwrap())).unwrap();

    // More is written between two batches than one holds.
    let mut sent = BTreeSet::new();
    for round in 0..6 {
        for number in 0..3 {
            history.policy(&format!("other-{round}-{number}"));
        }
        history.delete(Kind::TrafficPermission, "a");
        history.policy("a");
        sender.update(history.latest()).unwrap();

        let batch = sender.advance().unwrap();
        sender.receive(&ack(batch.last().unwrap())).unwrap();
        for response in batch {
            sent.extend(response.resources.into_iter().map(|resource| resource.name));
        }
    }
    let was_sent = |prefix| sent.iter().any(|name: &String| name.starts_with(prefix));
    assert!(!was_sent("other-5-2-"), "the batches are too large: {sent:?}");
    assert!(was_sent("a-"), "{sent:?}");

    // The position has passed earlier edits of resources that are still in the backlog.
    assert!(matches!(sender.state(), StreamState::Applied(_)));
    assert_eq!(sender.complete_version(), None);
}

#[test]
fn splits_large_list_and_sends_mesh_first() {
    let mut history = history();
    history.put_all(Kind::TrafficPermission, &Owner::Global, vec!["e".into(), "f".into()]); // version 6
    history.put(Kind::Mesh, "default", Owner::Global, Audience::AllZones); // version 7
    let mut sender = Sender::new(to_west(), history.latest(), None).with_batch_limit(900);
    to_west().kinds().iter().for_each(|kind| sender.receive(&request(kind.name())).unwrap());
    let ack_and_advance = |sent: &[Response], sender: &mut Sender| {
        sender.receive(&ack(sent.last().unwrap())).unwrap();
        sender.advance().unwrap()
    };
    let opening = sender.advance().unwrap();
    let first = ack_and_advance(&opening, &mut sender);
    assert_eq!(summarize(&first), ["Mesh +1 -0", "TrafficPermission +2 -0", "Batch to 3 from 0"]);

    history.delete(Kind::TrafficPermission, "a"); // version 8
    sender.update(history.latest()).unwrap();
    let second = ack_and_advance(&first, &mut sender);
    assert_eq!(sender.state(), StreamState::Sending, "the list is incomplete");
    let expected = ["Mesh +1 -0", "TrafficPermission +1 -0", "Batch to 5 from 3"];
    assert_eq!(summarize(&second), expected);
    let third = ack_and_advance(&second, &mut sender);
    let expected = ["Mesh +1 -0", "TrafficPermission +2 -1", "Batch to 8 from 5"];
    assert_eq!(summarize(&third), expected, "a version is not split");
    assert_eq!(ack_and_advance(&third, &mut sender), []);
    assert_eq!(sender.state(), StreamState::Applied(8));
}

#[test]
fn rejects_oversized_version() {
    let mut history = history();
    let names = (0..6000).map(|n| format!("{n}-{}", "x".repeat(200))).collect();
    history.put_all(Kind::TrafficPermission, &Owner::Global, names);
    history.policy("last");
    let mut sender = Sender::new(to_west(), history.latest(), None);
    sender.receive(&request("TrafficPermission")).unwrap();
    let opening = sender.advance().unwrap();
    sender.receive(&ack(&opening[0])).unwrap();
    let before = sender.advance().unwrap();
    assert_eq!(summarize(&before), ["TrafficPermission +3 -0", "Batch to 5 from 0"]);
    sender.receive(&ack(&before[1])).unwrap();
    let error = sender.advance().unwrap_err();
    let SendError::TooLarge { version: 6, bytes, entries: 6000 } = error else { panic!("{error}") };
    assert!(bytes > MAX_BATCH_BYTES && error.to_string().contains(&bytes.to_string()));
}

#[test]
fn sends_nothing_to_fenced_receiver() {
    let mut history = history();
    let foreign = Position { cluster: ClusterId(1), epoch: 9, version: 5 };
    let mut sender = Sender::new(to_west(), history.latest(), Some(foreign));
    let opening = sender.advance().unwrap();
    let nack = messages::nack(ack(&opening[0]), FENCED, "another cluster".to_owned(), &[]);
    sender.receive(&nack).unwrap();
    assert_eq!(sender.state(), StreamState::Fenced("another cluster".to_owned()));
    history.policy("d");
    sender.update(history.latest()).unwrap();
    assert_eq!(sender.advance().unwrap(), []);
}

#[test]
fn never_sends_incompatible_history() {
    let foreign = Position { cluster: ClusterId(1), epoch: 9, version: 5 };
    let mut sender = Sender::new(to_west(), history().latest(), Some(foreign));
    let opening = sender.advance().unwrap();
    let error = sender.receive(&ack(&opening[0])).unwrap_err();
    assert!(matches!(error, SendError::Protocol(_)));
}
