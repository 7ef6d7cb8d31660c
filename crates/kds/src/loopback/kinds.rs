//! Tests of upgrades that add resource kinds or fields.

use super::large_batches::long_names;
use super::*;

/// Returns a zone that is at the global's version but lacks `kinds`.
fn synced_without(kinds: &[Kind], global: &Snapshot) -> Snapshot {
    let mut state = (*zone().latest()).clone();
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
async fn backfills_newly_supported_kinds() {
    let mut before = global();
    before.put(Kind::TrafficRoute, "old", Owner::Global, Audience::AllZones);
    // Larger than one batch, and older than the zone's position.
    before.put_all(Kind::TrafficRoute, &Owner::Global, long_names(0..6000));
    before.policy("last");
    let incomplete = synced_without(&[Kind::TrafficRoute], &before.latest());
    let expected = view(&to_west(), &before.latest());
    assert_eq!(expected.len(), copy(&to_west(), &incomplete).len() + 6001);

    for changed in [false, true] {
        let mut tasks = JoinSet::new();
        let (global, _) = Store::new(before.latest());
        if changed {
            global.put(Kind::TrafficPermission, "new", Owner::Global, Audience::AllZones);
        }
        let (west, _) = Store::new(Arc::new(incomplete.clone()));
        let node = Node::serve(&global, ANY_PORT).await;
        let mut states = start_client(&mut tasks, &west, &[&node], no_reports());
        wait_for_state(&mut states, |s| matches!(s, ClientState::Synced { .. })).await;
        let expected = view(&to_west(), &global.state.borrow());
        assert_eq!(copy(&to_west(), &west.state.borrow()), expected, "changed since: {changed}");
    }
}

#[tokio::test]
async fn restarted_zone_refetches_resources_with_missing_fields() {
    let mut before = global();
    before.policy("newer");
    let mut state = synced_without(&[], &before.latest());
    let complete = state.of_kind(Kind::TrafficPermission).next().unwrap().clone();
    let spec = higuma_model::Spec::Json(r#"{"sources":[]}"#.into());
    state.put(Arc::new(higuma_model::Resource { spec, ..(*complete).clone() }));

    let mut tasks = JoinSet::new();
    let (global, _) = Store::new(before.latest());
    let (west, _) = Store::new(Arc::new(state));
    let node = Node::serve(&global, ANY_PORT).await;
    start_client(&mut tasks, &west, &[&node], no_reports());
    let repaired = |state: &Snapshot| state.get(&complete.key).unwrap().spec == complete.spec;
    west.wait_until("the complete spec", repaired).await;
}

#[tokio::test]
async fn reports_rejection_again_to_next_node() {
    let mut history = global();
    history.put_invalid_mesh("bad");
    let mut tasks = JoinSet::new();
    let (west, _) = Store::new(zone().latest());
    let mut address = ANY_PORT.to_owned();
    for _ in 0..2 {
        let (global, mut events) = Store::new(history.latest());
        let node = Node::serve(&global, &address).await;
        if tasks.is_empty() {
            start_client(&mut tasks, &west, &[&node], no_reports());
        }
        let mut rejected = Vec::new();
        loop {
            match tokio::time::timeout(TIMEOUT, events.recv()).await.unwrap().unwrap().kind {
                StreamEvent::Rejected(verdicts) => rejected = verdicts,
                StreamEvent::Acknowledged(_) => break,
                _ => {}
            }
        }
        assert_eq!(rejected.iter().map(|verdict| &*verdict.name).collect::<Vec<_>>(), ["bad"]);
        address = node.stop().await;
        history = History::from_state(global.state.borrow().clone());
    }
}
