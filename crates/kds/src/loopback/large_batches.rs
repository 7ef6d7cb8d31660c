//! Tests of changes that exceed the batch size limit.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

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

#[tokio::test]
async fn zone_sends_backlog_in_growing_batches() {
    let mut history = zone();
    for name in long_names(0..1000) {
        history.put(Kind::Dataplane, &name, Owner::zone("west"), Audience::None);
    }
    let (global, _) = Store::new(global().latest());
    let (west, _) = Store::new(history.latest());
    let node = Node::serve(&global, ANY_PORT).await;

    let mut tasks = JoinSet::new();
    start_client(&mut tasks, &west, &[&node], no_reports());
    let owned = view(&up(), &history.latest());
    global.wait_until("the backlog", |global| copy(&up(), global) == owned).await;

    // Later sizes depend on how long the batches take.
    let lengths = global.batch_lengths.borrow().clone();
    assert!(lengths[0] < 150, "{lengths:?}");
    assert!(lengths[1] > lengths[0] * 3 / 2, "{lengths:?}");
}

/// Relays one connection to `target`, and passes on its responses at 8 kB/s.
async fn relay_slowly(listener: TcpListener, target: String) -> std::io::Result<()> {
    let (mut client, _) = listener.accept().await?;
    let mut server = TcpStream::connect(target).await?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();

    let responses = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(100));
        let mut buffer = [0; 800];
        loop {
            ticks.tick().await;
            let length = from_server.read(&mut buffer).await?;
            if length == 0 {
                return Ok(());
            }
            to_client.write_all(&buffer[..length]).await?;
        }
    };
    tokio::select! {
        result = tokio::io::copy(&mut from_client, &mut to_server) => result.map(drop),
        result = responses => result,
    }
}

#[tokio::test]
async fn connection_survives_pings_that_queue_behind_batch() {
    // These compress to over 50 kB, so a ping waits behind them for four seconds or more.
    let mut names = Vec::new();
    for _ in 0..500 {
        let mut random = [0; 100];
        getrandom::fill(&mut random).unwrap();
        names.push(hex::encode(random));
    }
    let mut history = global();
    history.put_all(Kind::TrafficPermission, &Owner::Global, names);
    let (global, _) = Store::new(history.latest());
    let (west, _) = Store::new(zone().latest());
    let node = Node::serve(&global, ANY_PORT).await;

    let relay = TcpListener::bind(ANY_PORT).await.unwrap();
    let globals = vec![relay.local_addr().unwrap().to_string()];
    let config = Client { globals, ..client_config(&west, &[], no_reports()) };
    let (adoption, task) = client(config).unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(task);

    let mut states = adoption.states();
    tokio::select! {
        result = relay_slowly(relay, node.address.clone()) => panic!("disconnected: {result:?}"),
        _ = wait_for_state(&mut states, |state| matches!(state, ClientState::Synced { .. })) => {}
    }
}
