//! Tests of changes that exceed the batch size limit.

use super::*;

/// Returns names so long that a few thousand resources exceed one batch.
pub(super) fn long_names(numbers: std::ops::Range<usize>) -> Vec<String> {
    numbers.map(|n| format!("{n}-{}", "x".repeat(200))).collect()
}

#[tokio::test]
async fn splits_oversized_version() {
    let mut tasks = JoinSet::new();
    let (global, _) = Store::new(global().latest());
    let (west, _) = Store::new(zone().latest());
    let node = Node::serve(&global, ANY_PORT).await;
    let mut states = start_client(&mut tasks, &west, &[&node], no_reports());
    wait_for_state(&mut states, |s| matches!(s, ClientState::Synced { .. })).await;
    let wait_synced = async |description: &str| {
        let expected = view(&to_west(), &global.state.borrow());
        west.wait_until(description, |west| copy(&to_west(), west) == expected).await;
    };
    let change = |change: &dyn Fn(&mut History)| {
        global.state.send_modify(|state| {
            let mut history = History::from_state(state.clone());
            change(&mut history);
            *state = history.latest();
        });
    };
    change(&|history| {
        history.put_all(Kind::TrafficPermission, &Owner::Global, long_names(0..10_000))
    });
    wait_synced("bulk write").await;
    // Simulates the cascading deletion of a mesh.
    change(&|history| history.delete_all(Kind::TrafficPermission));
    wait_synced("bulk delete").await;
    assert_eq!(copy(&to_west(), &west.state.borrow()).len(), 1, "only the Mesh remains");
}

#[tokio::test]
async fn syncs_large_state_in_both_directions() {
    let mut tasks = JoinSet::new();
    let (mut global_history, mut zone_history) = (global(), zone());
    for n in 0..6 {
        let names = long_names(n * 1000..(n + 1) * 1000);
        global_history.put_all(Kind::TrafficPermission, &Owner::Global, names.clone());
        zone_history.put_all(Kind::Dataplane, &Owner::zone("west"), names);
    }
    // Drop old tombstones so that the list cannot continue as incremental changes.
    global_history.pass_horizon();
    let (global, _) = Store::new(global_history.latest());
    let (west, _) = Store::new(zone_history.latest());
    let node = Node::serve(&global, ANY_PORT).await;
    let mut states = start_client(&mut tasks, &west, &[&node], no_reports());
    wait_for_state(&mut states, |s| matches!(s, ClientState::Synced { .. })).await;
    let complete =
        copy(&to_west(), &west.state.borrow()) == view(&to_west(), &global_history.latest());
    assert!(complete, "zone reported Synced too early");
    let owned = view(&up(), &zone_history.latest());
    global.wait_until("zone-owned resources", |global| copy(&up(), global) == owned).await;
}
