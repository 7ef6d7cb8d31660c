//! Zones that the global does not let in, or of which it takes nothing.

use std::time::Duration;

use super::*;

#[tokio::test]
async fn another_store_of_a_zone_is_not_taken() {
    let mut tasks = JoinSet::new();
    let mut bound = global();
    bound.change(|state| {
        let other = Position { cluster: ClusterId(9), epoch: 1, version: 1 };
        state.set_cursor("west".into(), other, state.version() + 1);
    });
    let (global, _) = Store::new(bound.now());
    let (west, _) = Store::new(zone().now());
    let node = Node::serve(&global, ANY).await;
    let mut states = follow(&mut tasks, &west, &[&node], no_reports());
    let fenced = until_state(&mut states, |s| matches!(s, ClientState::Fenced { .. })).await;
    assert!(format!("{fenced:?}").contains("the global takes nothing from here"), "{fenced:?}");
    assert_eq!(copy(&up(), &global.state.borrow()).len(), 0);
}

#[tokio::test]
async fn a_zone_that_is_not_let_in_is_told_why() {
    let mut tasks = JoinSet::new();
    let denying = Arc::into_inner(Store::new(global().now()).0).unwrap();
    let denying = Arc::new(Store { denies: &[Flow::ToZone], ..denying });
    let (west, _) = Store::new(zone().now());
    let node = Node::serve(&denying, ANY).await;
    let mut states = follow(&mut tasks, &west, &[&node], no_reports());
    let why = "zone west is not let in: it is disabled";
    until_state(
        &mut states,
        |state| matches!(state, ClientState::Connecting { last_error: Some(e) } if e.contains(why)),
    )
    .await;
}

/// What comes down is fine each time, and it still does not come back ten times a second.
#[tokio::test]
async fn a_zone_of_which_nothing_is_taken_comes_back_ever_more_slowly() {
    let mut tasks = JoinSet::new();
    let (global, mut events) = Store::new(global().now());
    let global = Arc::into_inner(global).unwrap();
    let global = Arc::new(Store { denies: &[Flow::ToGlobal], ..global });
    let (west, _) = Store::new(zone().now());
    let node = Node::serve(&global, ANY).await;
    follow(&mut tasks, &west, &[&node], no_reports());
    let mut opened = Vec::new();
    while opened.len() < 7 {
        let event = tokio::time::timeout(PATIENCE, events.recv()).await.unwrap().unwrap();
        if matches!(event.what, ZoneStream::Opened(_)) {
            opened.push(tokio::time::Instant::now());
        }
    }
    // Half of 100, 200, 400, 800, 1600 and 3200 ms at least.
    let took = opened[6] - opened[0];
    assert!(took >= Duration::from_millis(3100), "seven connections in {took:?}");
}
