//! More than a batch holds.

use super::*;

/// Names of which some thousands are more than a batch holds.
pub(super) fn long(numbers: std::ops::Range<usize>) -> Vec<String> {
    numbers.map(|n| format!("{n}-{}", "x".repeat(200))).collect()
}

#[tokio::test]
async fn one_version_that_is_more_than_a_batch_holds_stops_no_zone() {
    let mut tasks = JoinSet::new();
    let (global, _) = Store::new(global().now());
    let (west, _) = Store::new(zone().now());
    let node = Node::serve(&global, ANY).await;
    let mut states = follow(&mut tasks, &west, &[&node], no_reports());
    until_state(&mut states, |s| matches!(s, ClientState::Synced { .. })).await;
    let arrived = async |what: &str| {
        let wanted = view(&to_west(), &global.state.borrow());
        west.until(what, |west| copy(&to_west(), west) == wanted).await;
    };
    let change = |change: &dyn Fn(&mut History)| {
        global.state.send_modify(|state| {
            let mut history = History::continuing(state.clone());
            change(&mut history);
            *state = history.now();
        });
    };
    change(&|history| history.at_once(Kind::TrafficPermission, &Owner::Global, long(0..10_000)));
    arrived("all that one version wrote").await;
    // As a mesh is deleted with what is in it.
    change(&|history| history.delete_all(Kind::TrafficPermission));
    arrived("all that one version deleted").await;
    assert_eq!(copy(&to_west(), &west.state.borrow()).len(), 1, "the Mesh is left");
}

#[tokio::test]
async fn more_than_a_batch_holds_arrives_both_ways() {
    let mut tasks = JoinSet::new();
    let (mut large, mut site) = (global(), zone());
    for n in 0..6 {
        let names = long(n * 1000..(n + 1) * 1000);
        large.at_once(Kind::TrafficPermission, &Owner::Global, names.clone());
        site.at_once(Kind::Dataplane, &Owner::zone("west"), names);
    }
    // What was deleted before is not known any more, so that a list can't be gone on with as changes.
    large.pass_horizon();
    let (global, _) = Store::new(large.now());
    let (west, _) = Store::new(site.now());
    let node = Node::serve(&global, ANY).await;
    let mut states = follow(&mut tasks, &west, &[&node], no_reports());
    until_state(&mut states, |s| matches!(s, ClientState::Synced { .. })).await;
    let came = copy(&to_west(), &west.state.borrow()) == view(&to_west(), &large.now());
    assert!(came, "it is called up to date before it is");
    let own = view(&up(), &site.now());
    global.until("what the zone owns", |global| copy(&up(), global) == own).await;
}
