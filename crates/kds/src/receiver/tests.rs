use std::sync::Arc;

use higuma_model::{Audience, ClusterId, Kind, Owner};

use super::*;
use crate::testing::{CLUSTER, History, copy, key, to_west, upgraded, view, write};
use crate::{SendError, Sender, StreamState};

/// A directly connected sender and receiver.
struct Link {
    sender: Sender,
    receiver: Receiver,
    local: Arc<Snapshot>,
    fenced: Option<Fence>,
    batches: Vec<Batch>,
}

impl Link {
    fn open(global: &History, local: Arc<Snapshot>) -> Self {
        let position = local.resume_position();
        let sender = Sender::new(to_west(), global.latest(), position);
        let receiver = Receiver::new(to_west(), position, None);
        let mut link = Self { sender, receiver, local, fenced: None, batches: Vec::new() };
        for request in link.receiver.subscriptions() {
            link.sender.receive(&request).unwrap();
        }
        link
    }

    /// Exchanges messages until both sides are idle.
    fn settle(&mut self) -> Result<(), SendError> {
        loop {
            let responses = self.sender.advance()?;
            if responses.is_empty() {
                return Ok(());
            }
            for response in responses {
                self.deliver(response);
            }
        }
    }

    fn deliver(&mut self, response: Response) {
        let actions = self.receiver.receive(response, &self.local).unwrap();
        for action in actions {
            match action {
                Action::Reply(request) => self.sender.receive(&request).unwrap(),
                Action::Apply(batch) => {
                    self.local = Arc::new(write(&self.local, &batch));
                    self.batches.push(batch);
                    let reply = self.receiver.applied().unwrap();
                    self.sender.receive(&reply).unwrap();
                }
                Action::Fenced(fence) => self.fenced = Some(fence),
                Action::Accepted | Action::Advanced(_) => {}
            }
        }
    }
}

fn fresh() -> Arc<Snapshot> {
    Arc::new(Snapshot::new(ClusterId(0xfee1)))
}

fn global() -> History {
    let mut global = History::new(CLUSTER);
    global.policy("a");
    global.put(Kind::Mesh, "default", Owner::Global, Audience::AllZones);
    global
}

/// Returns a zone that is synced with `global`.
fn synced(global: &History) -> Arc<Snapshot> {
    let mut link = Link::open(global, fresh());
    link.settle().unwrap();
    assert_eq!(copy(&to_west(), &link.local), view(&to_west(), &global.latest()));
    link.local
}

#[test]
fn new_zone_trusts_first_global() {
    let zone = synced(&global());
    assert_eq!(zone.upstream(), Some(crate::batch::position_of(&global().latest())));
}

#[test]
fn resume_sends_only_changes_and_removals() {
    let mut global = global();
    let zone = synced(&global);
    global.policy("b");
    global.delete(Kind::TrafficPermission, "a");
    let mut link = Link::open(&global, zone);
    link.settle().unwrap();
    let [batch] = link.batches.as_slice() else { panic!("{:?}", link.batches) };
    assert_eq!((batch.upserts.len(), batch.removed.len()), (1, 1), "{batch:?}");
    assert_eq!(copy(&to_west(), &link.local), view(&to_west(), &global.latest()));
}

#[test]
fn owner_cannot_mark_its_resource_as_retained() {
    let mut global = global();
    let north = Owner::zone("north");
    global.put(Kind::ZoneIngress, "north-1", north.clone(), Audience::AllExcept(north));
    let ingress = key(Kind::ZoneIngress, "north-1");
    global.change(|state| {
        let mut forged = higuma_model::Resource::clone(state.get(&ingress).unwrap());
        forged.labels.insert(higuma_model::labels::RETAINED.into(), "true".into());
        state.put(Arc::new(forged));
    });

    let zone = synced(&global);
    assert!(!crate::adoption::is_retained(zone.get(&ingress).unwrap()));
}

#[test]
fn changes_during_comparison_are_not_differences() {
    let mut global = global();
    let mut link = Link::open(&global, synced(&global));
    link.settle().unwrap();

    link.sender.compare();
    global.policy("b");
    global.delete(Kind::TrafficPermission, "a");
    link.sender.update(global.latest()).unwrap();
    link.settle().unwrap();

    assert_eq!(link.sender.take_comparison().unwrap().differing, 0);
    assert_eq!(copy(&to_west(), &link.local), view(&to_west(), &global.latest()));
}

#[test]
fn global_rejects_large_commit() {
    let direction = Direction::ToGlobal("west".into());
    let position = crate::batch::position_of(&global().latest());
    let restrictions = vec![Default::default(); MAX_ZONE_COMMIT_BYTES];
    let commit = Commit { restrictions, ..Commit::at(position, CommitStep::Opening) };
    let response = messages::commit_response(&direction, &commit, "1".to_owned());

    let result = Receiver::new(direction, None, None).receive(response, &fresh());
    assert_eq!(result, Err(ReceiveError::Protocol("commit is too large")));
}

#[test]
fn position_within_backlog_is_not_caught_up() {
    let mut global = global();
    let mut link = Link::open(&global, synced(&global));
    link.settle().unwrap();
    link.sender.set_batch_target(1);

    // The first batch passes the creation of "b", but holds only "c".
    global.policy("b");
    global.policy("c");
    global.delete(Kind::TrafficPermission, "b");
    global.policy("b");
    link.sender.update(global.latest()).unwrap();
    for response in link.sender.advance().unwrap() {
        link.deliver(response);
    }
    assert_eq!(link.batches.len(), 1);
    assert!(!link.receiver.is_caught_up());

    link.settle().unwrap();
    assert!(link.receiver.is_caught_up());
}

#[test]
fn mark_publishes_interrupted_backlog() {
    let mut global = global();
    let mut link = Link::open(&global, Arc::new(upgraded(&synced(&global))));
    link.settle().unwrap();
    global.policy("b");
    link.sender.update(global.latest()).unwrap();
    link.settle().unwrap();

    // The same batch is staged, as a part that nothing follows.
    let complete = link.batches.pop().unwrap();
    let first = upgraded(&synced(&self::global()));
    let zone = write(&first, &Batch { is_partial: true, ..complete });
    assert_eq!(copy(&to_west(), &zone), copy(&to_west(), &first));

    let mut link = Link::open(&global, Arc::new(zone));
    link.settle().unwrap();
    assert_eq!(copy(&to_west(), &link.local), view(&to_west(), &global.latest()));
    assert_eq!(link.local.upstream(), Some(crate::batch::position_of(&global.latest())));
}

#[test]
fn different_history_fences_without_changes() {
    let zone = synced(&global());
    let mut other_epoch = History::new(CLUSTER);
    other_epoch.epoch(66);
    other_epoch.policy("z");
    let mut cases = vec![
        ("another cluster", History::new(ClusterId(4)), "is cluster 0000"),
        ("an empty cluster with the same ID", History::new(CLUSTER), ""),
        ("another epoch", other_epoch, "restored or recreated"),
    ];
    for (case, other, text) in &mut cases {
        other.policy("x");
        other.policy("y");
        if *case == "an empty cluster with the same ID" {
            *other = History::new(CLUSTER);
        }
        let mut link = Link::open(other, zone.clone());
        link.settle().unwrap();
        if link.sender.needs_read_index() {
            link.sender.set_read_index(other.latest().version());
            link.settle().unwrap();
            *text = "rolled back";
        }
        let fence = link.fenced.unwrap_or_else(|| panic!("{case}: not fenced"));
        assert!(fence.to_string().contains(*text), "{case}: {fence}");
        assert_eq!(link.local, zone, "{case}: nothing changed");
        assert_eq!(
            link.sender.state(),
            StreamState::Fenced(fence.to_string()),
            "{case}: sender state"
        );
    }
}

#[test]
fn accepts_only_pinned_cluster() {
    let mut link = Link::open(&global(), fresh());
    link.receiver = Receiver::new(to_west(), None, Some(ClusterId(4)));
    link.settle().unwrap();
    assert!(matches!(link.fenced, Some(Fence::PinMismatch { .. })), "{:?}", link.fenced);
}

#[test]
fn empty_list_deletes_nothing() {
    let zone = synced(&global());
    // The zone has discarded its position, and the new global is empty.
    let mut link = Link::open(&History::new(ClusterId(4)), zone.clone());
    link.receiver = Receiver::new(to_west(), None, None);
    link.sender = Sender::new(to_west(), History::new(ClusterId(4)).latest(), None);
    link.receiver.subscriptions().iter().for_each(|r| link.sender.receive(r).unwrap());
    link.settle().unwrap();
    assert_eq!(copy(&to_west(), &link.local), copy(&to_west(), &zone));
    assert_eq!(link.local.upstream().unwrap().cluster, ClusterId(4));
}

#[test]
fn full_list_replaces_only_listed_kinds() {
    let zone = synced(&global());
    let mut other = History::new(ClusterId(4));
    other.policy("b");
    let mut link = Link::open(&other, zone);
    link.receiver = Receiver::new(to_west(), None, None);
    link.sender = Sender::new(to_west(), other.latest(), None);
    link.receiver.subscriptions().iter().for_each(|r| link.sender.receive(r).unwrap());
    link.settle().unwrap();
    let mut expected = view(&to_west(), &other.latest());
    expected.insert(key(Kind::Mesh, "default"), 3);
    assert_eq!(copy(&to_west(), &link.local), expected, "no mesh was listed, so none is deleted");
}

#[test]
fn invalid_resource_does_not_block_batch() {
    let mut global = global();
    let zone = synced(&global);
    global.put_invalid_mesh("default");
    global.policy("b");
    let mut link = Link::open(&global, zone.clone());
    link.settle().unwrap();
    let [verdict] = link.sender.verdicts() else { panic!("{:?}", link.sender.verdicts()) };
    assert_eq!((verdict.r#type.as_str(), verdict.name.as_str()), ("Mesh", "default"));
    assert!(verdict.reason.contains("mtls.backends[0].type"), "{verdict:?}");
    let mesh = key(Kind::Mesh, "default");
    assert_eq!(link.local.get(&mesh), zone.get(&mesh), "the last accepted value stays");
    assert_eq!(link.local.len(), zone.len() + 1, "the other resources are applied");
    assert_eq!(link.local.upstream().unwrap().version, global.latest().version());

    global.put(Kind::Mesh, "default", Owner::Global, Audience::AllZones);
    link.sender.update(global.latest()).unwrap();
    link.settle().unwrap();
    assert_eq!(link.sender.verdicts(), [], "fixed");
    assert_eq!(copy(&to_west(), &link.local), view(&to_west(), &global.latest()));
}

#[test]
fn protects_resources_of_other_owners() {
    let mut zone = History::new(ClusterId(0xfee1));
    zone.put(Kind::Mesh, "default", Owner::zone("west"), Audience::None);
    let mut link = Link::open(&global(), zone.latest());
    link.settle().unwrap();
    let [verdict] = link.sender.verdicts() else { panic!("{:?}", link.sender.verdicts()) };
    assert_eq!(verdict.reason, "name conflicts with a resource owned by zone west");
    assert_eq!(link.local.get(&key(Kind::Mesh, "default")).unwrap().owner, Owner::zone("west"));
}

#[test]
fn inventory_sync_adds_and_removes_resources() {
    let mut global = global();
    global.policy("gone");
    let zone = synced(&global);
    global.delete(Kind::TrafficPermission, "gone");
    global.policy("b");
    global.pass_horizon();
    let mut link = Link::open(&global, zone);
    link.settle().unwrap();
    let [batch] = link.batches.as_slice() else { panic!("{:?}", link.batches) };
    assert_eq!((batch.upserts.len(), batch.removed.len()), (1, 1), "{batch:?}");
    assert_eq!(copy(&to_west(), &link.local), view(&to_west(), &global.latest()));
}

#[test]
fn inventory_sync_fences_on_mass_removal() {
    let mut global = global();
    (0..60).for_each(|n| global.policy(&format!("p{n}")));
    let zone = synced(&global);
    (0..51).for_each(|n| global.delete(Kind::TrafficPermission, &format!("p{n}")));
    let mut incremental = Link::open(&global, zone.clone());
    incremental.settle().unwrap();
    assert_eq!(incremental.fenced, None, "deletions with tombstones never fence");
    assert_eq!(copy(&to_west(), &incremental.local), view(&to_west(), &global.latest()));

    global.pass_horizon();
    let mut link = Link::open(&global, zone.clone());
    link.settle().unwrap();
    let fence = link.fenced.unwrap().to_string();
    assert!(fence.contains("remove 51 of 61 TrafficPermission"), "{fence}");
    assert_eq!(link.local, zone);
}

#[test]
fn removals_that_spare_a_mesh_do_not_fence() {
    let mut global = global();
    for number in 0..60 {
        global.policy(&format!("p{number}"));
    }
    global.put(Kind::Mesh, "other", Owner::Global, Audience::AllZones);
    global.change(|state| {
        let mut policy =
            higuma_model::Resource::clone(state.of_kind(Kind::TrafficPermission).next().unwrap());
        policy.key = higuma_model::Key::new(Kind::TrafficPermission, "other", "spared");
        policy.modified_at = state.version();
        state.put(policy.into());
    });
    let zone = synced(&global);

    for number in 0..60 {
        global.delete(Kind::TrafficPermission, &format!("p{number}"));
    }
    global.pass_horizon();
    let mut link = Link::open(&global, zone);
    link.settle().unwrap();
    assert_eq!(link.fenced, None);
    assert_eq!(copy(&to_west(), &link.local), view(&to_west(), &global.latest()));
}

#[test]
fn removals_of_another_zone_do_not_fence() {
    let mut global = global();
    let names = Vec::from_iter((0..60).map(|number| format!("ingress-{number}")));
    global.put_all(Kind::ZoneIngress, &Owner::zone("north"), names);
    let zone = synced(&global);

    global.delete_all(Kind::ZoneIngress);
    global.pass_horizon();
    let mut link = Link::open(&global, zone);
    link.settle().unwrap();
    assert_eq!(link.fenced, None);
    assert_eq!(link.local.of_kind(Kind::ZoneIngress).count(), 0);
}

#[test]
fn removals_beyond_the_tombstones_do_not_fence_a_connected_zone() {
    let mut global = global();
    for number in 0..60 {
        global.policy(&format!("p{number}"));
    }
    let mut link = Link::open(&global, fresh());
    link.settle().unwrap();

    global.delete_all(Kind::TrafficPermission);
    global.pass_horizon();
    link.sender.update(global.latest()).unwrap();
    link.settle().unwrap();
    assert_eq!(link.fenced, None);
    assert_eq!(link.local.of_kind(Kind::TrafficPermission).count(), 0);
}

#[test]
fn rejects_protocol_violations() {
    use crate::batch::position_of;
    use crate::proto::higuma::commit::Step;
    let state = global().latest();
    let zone = synced(&global());
    let at = position_of(&state);
    let send = |receiver: &mut Receiver, commit: Commit| {
        let response = messages::commit_response(&to_west(), &commit, "1".to_owned());
        receiver.receive(response, &zone).map(drop)
    };
    let opened = || {
        let mut receiver = Receiver::new(to_west(), Some(at), None);
        let mut opening = Commit::at(at, Step::Opening);
        opening.mode = ResumeMode::Resume.into();
        send(&mut receiver, opening).unwrap();
        receiver
    };
    let batch = |version, from, entries| {
        let position = Position { version, ..at };
        Commit { from, entries, ..Commit::at(position, Step::Batch) }
    };
    let older = Position { version: at.version - 1, ..at };
    for (case, commit) in [
        ("batch with the wrong base", batch(at.version + 2, at.version + 1, 0)),
        ("batch that moves backward", batch(at.version - 1, at.version, 0)),
        ("batch with a missing entry", batch(at.version + 1, at.version, 1)),
        ("mark that moves backward", Commit::at(older, Step::Mark)),
        ("unknown step", Commit { step: 77, ..Commit::at(at, Step::Mark) }),
        ("invalid cluster ID", Commit { cluster_id: "x".to_owned(), ..Commit::at(at, Step::Mark) }),
    ] {
        let error = send(&mut opened(), commit).unwrap_err();
        assert!(matches!(error, ReceiveError::Protocol(_)), "{case}: {error}");
    }
    for mode in [ResumeMode::Resume, ResumeMode::Inventory, ResumeMode::None] {
        let mut opening = Commit::at(older, Step::Opening);
        opening.mode = mode.into();
        let mut receiver = Receiver::new(to_west(), Some(at), None);
        assert!(send(&mut receiver, opening.clone()).is_err(), "{mode:?} at an older version");
        let mut receiver = Receiver::new(to_west(), None, None);
        assert!(send(&mut receiver, opening).is_err(), "{mode:?} without a position");
    }
    let mut receiver = Receiver::new(to_west(), Some(at), None);
    assert!(send(&mut receiver, batch(at.version + 1, at.version, 0)).is_err(), "not opened");
    send(&mut opened(), batch(at.version + 1, at.version, 0)).unwrap();
}

/// Returns cluster 4, a successor of `global` at its current version.
fn successor(global: &History) -> History {
    let mut next = History::from_state(global.latest());
    next.change(|state| *state = state.to_successor(ClusterId(4)));
    next
}

#[test]
fn zone_syncs_from_successor_cluster() {
    let mut global = global();
    let behind = synced(&global);
    global.policy("b");
    global.delete(Kind::TrafficPermission, "a");
    let current = synced(&global);
    let mut next = successor(&global);
    next.epoch(44);
    for zone in [&behind, &current] {
        // The second zone has no changes to write, so a mark advances its position.
        let mut link = Link::open(&next, zone.clone());
        link.settle().unwrap();
        assert_eq!(link.fenced, None);
        assert_eq!(copy(&to_west(), &link.local), view(&to_west(), &next.latest()));
        assert_eq!(link.receiver.position().map(|at| at.cluster), Some(ClusterId(4)));
    }
    next.policy("c");
    for zone in [behind, current] {
        let upstream = zone.upstream();
        let mut link = Link::open(&next, zone);
        link.settle().unwrap();
        let [batch] = link.batches.as_slice() else { panic!("{:?}", link.batches) };
        assert_eq!(batch.replaces, upstream, "the batch replaces the old position");
        assert_eq!(link.local.upstream(), Some(crate::batch::position_of(&next.latest())));
        assert_eq!(copy(&to_west(), &link.local), view(&to_west(), &next.latest()));
        let mut reopened = Link::open(&next, link.local);
        reopened.settle().unwrap();
        assert_eq!((reopened.fenced, reopened.batches), (None, vec![]));
    }
}

#[test]
fn zone_ahead_of_successor_fences() {
    let mut global = global();
    let mut next = successor(&global);
    next.epoch(44);
    (0..9).for_each(|n| next.policy(&format!("n{n}")));
    let mut fork = global.clone();
    fork.epoch(9);
    fork.policy("f");
    global.policy("lost");
    global.policy("lost-too");
    let second_successor = {
        let mut other = successor(&global);
        other.change(|state| *state = state.to_successor(ClusterId(5)));
        other
    };
    for (case, next, zone, expected) in [
        ("ahead of the successor", &next, synced(&global), "restored from a backup at version 3"),
        ("different epoch", &second_successor, synced(&fork), "differs from the synced history"),
    ] {
        let mut link = Link::open(next, zone.clone());
        link.settle().unwrap();
        let fence = link.fenced.expect(case);
        assert!(fence.to_string().contains(expected), "{case}: {fence}");
        assert_eq!((link.local, link.batches), (zone, vec![]), "{case}");
    }
}

#[test]
fn successor_fails_pin_check_and_waits_for_state() {
    let global = global();
    let zone = synced(&global);
    let next = successor(&global);
    let mut link = Link::open(&next, zone.clone());
    link.receiver = Receiver::new(to_west(), zone.upstream(), Some(CLUSTER));
    link.settle().unwrap();
    assert!(matches!(link.fenced, Some(Fence::PinMismatch { .. })), "{:?}", link.fenced);

    // A successor node that has not received the state yet.
    let mut sender = Sender::new(to_west(), Snapshot::new(ClusterId(4)).into(), zone.upstream());
    assert_eq!(sender.advance().unwrap(), vec![]);
    assert_eq!(sender.state(), StreamState::Held);
    sender.update(next.latest()).unwrap();
    assert_eq!(sender.advance().unwrap().len(), 1);
}
