//! A zone whose program, or whose global, did not know all kinds so far.

use super::parts::long;
use super::*;

/// A zone that has followed the global to its version, but not these kinds.
fn without(kinds: &[Kind], global: &Snapshot) -> Snapshot {
    let mut state = (*zone().now()).clone();
    let at = state.version() + 1;
    for resource in global.iter().filter(|r| !kinds.contains(&r.key.kind())) {
        let entry = crate::wire::encode(&to_west(), resource).unwrap();
        let copy = crate::wire::decode(&to_west(), resource.key.kind(), &entry).unwrap();
        state.put(Arc::new(higuma_model::Resource { modified_at: at, ..copy }));
    }
    state.set_upstream(crate::batch::position_of(global), at);
    state
}

#[tokio::test]
async fn a_zone_that_learns_kinds_gets_what_there_was_of_them() {
    let mut before = global();
    before.put(Kind::TrafficRoute, "old", Owner::Global, Audience::AllZones);
    // More than a batch holds, and older than where the zone stands.
    before.at_once(Kind::TrafficRoute, &Owner::Global, long(0..6000));
    before.policy("last");
    let lacks = without(&[Kind::TrafficRoute], &before.now());
    let wanted = view(&to_west(), &before.now());
    assert_eq!(wanted.len(), copy(&to_west(), &lacks).len() + 6001);

    for changed in [false, true] {
        let mut tasks = JoinSet::new();
        let (global, _) = Store::new(before.now());
        if changed {
            global.put(Kind::TrafficPermission, "new", Owner::Global, Audience::AllZones);
        }
        let (west, _) = Store::new(Arc::new(lacks.clone()));
        let node = Node::serve(&global, ANY).await;
        let mut states = follow(&mut tasks, &west, &[&node], no_reports());
        until_state(&mut states, |s| matches!(s, ClientState::Synced { .. })).await;
        let wanted = view(&to_west(), &global.state.borrow());
        assert_eq!(copy(&to_west(), &west.state.borrow()), wanted, "changed since: {changed}");
    }
}

#[tokio::test]
async fn a_restarted_zone_refetches_resources_stored_with_missing_fields() {
    let mut before = global();
    before.policy("newer");
    let mut state = without(&[], &before.now());
    let complete = state.of_kind(Kind::TrafficPermission).next().unwrap().clone();
    let spec = higuma_model::Spec::Json(r#"{"sources":[]}"#.into());
    state.put(Arc::new(higuma_model::Resource { spec, ..(*complete).clone() }));

    let mut tasks = JoinSet::new();
    let (global, _) = Store::new(before.now());
    let (west, _) = Store::new(Arc::new(state));
    let node = Node::serve(&global, ANY).await;
    follow(&mut tasks, &west, &[&node], no_reports());
    let repaired = |state: &Snapshot| state.get(&complete.key).unwrap().spec == complete.spec;
    west.until("the complete spec", repaired).await;
}

#[tokio::test]
async fn a_rejection_is_repeated_to_the_next_node() {
    let mut history = global();
    history.bad_mesh("bad");
    let mut tasks = JoinSet::new();
    let (west, _) = Store::new(zone().now());
    let mut address = ANY.to_owned();
    for _ in 0..2 {
        let (global, mut events) = Store::new(history.now());
        let node = Node::serve(&global, &address).await;
        if tasks.is_empty() {
            follow(&mut tasks, &west, &[&node], no_reports());
        }
        let mut rejected = Vec::new();
        loop {
            match tokio::time::timeout(PATIENCE, events.recv()).await.unwrap().unwrap().what {
                ZoneStream::Refused(verdicts) => rejected = verdicts,
                ZoneStream::Acknowledged(_) => break,
                _ => {}
            }
        }
        assert_eq!(rejected.iter().map(|one| &*one.name).collect::<Vec<_>>(), ["bad"]);
        address = node.stop().await;
        history = History::continuing(global.state.borrow().clone());
    }
}
