//! Tests of zones that the global rejects.

use std::time::Duration;

use super::*;

#[tokio::test]
async fn rejects_different_store_of_known_zone() {
    let mut tasks = JoinSet::new();
    let mut bound = global();
    bound.change(|state| {
        let other = Position { cluster: ClusterId(9), epoch: 1, version: 1 };
        state.set_cursor("west".into(), other, state.version() + 1);
    });
    let (global, _) = Store::new(bound.latest());
    let (west, _) = Store::new(zone().latest());
    let node = Node::serve(&global, ANY_PORT).await;
    let mut states = start_client(&mut tasks, &west, &[&node], no_reports());
    let fenced = wait_for_state(&mut states, |s| matches!(s, ClientState::Fenced { .. })).await;
    assert!(format!("{fenced:?}").contains("rejects updates from this zone"), "{fenced:?}");
    assert_eq!(copy(&up(), &global.state.borrow()).len(), 0);
}

#[tokio::test]
async fn rejected_zone_receives_reason() {
    let mut tasks = JoinSet::new();
    let denying = Arc::into_inner(Store::new(global().latest()).0).unwrap();
    let denying = Arc::new(Store { denied_flows: &[Flow::ToZone], ..denying });
    let (west, _) = Store::new(zone().latest());
    let node = Node::serve(&denying, ANY_PORT).await;
    let mut states = start_client(&mut tasks, &west, &[&node], no_reports());
    let reason = "zone west rejected: disabled";
    wait_for_state(
        &mut states,
        |state| matches!(state, ClientState::Connecting { last_error: Some(e) } if e.contains(reason)),
    )
    .await;
}

/// A working global-to-zone stream alone must not reset the backoff.
#[tokio::test]
async fn backs_off_when_only_upload_is_rejected() {
    let mut tasks = JoinSet::new();
    let (global, mut events) = Store::new(global().latest());
    let global = Arc::into_inner(global).unwrap();
    let global = Arc::new(Store { denied_flows: &[Flow::ToGlobal], ..global });
    let (west, _) = Store::new(zone().latest());
    let node = Node::serve(&global, ANY_PORT).await;
    start_client(&mut tasks, &west, &[&node], no_reports());
    let mut opened = Vec::new();
    while opened.len() < 7 {
        let event = tokio::time::timeout(TIMEOUT, events.recv()).await.unwrap().unwrap();
        if matches!(event.kind, StreamEvent::Opened(_)) {
            opened.push(tokio::time::Instant::now());
        }
    }
    // At least half the sum of 100, 200, 400, 800, 1600 and 3200 ms.
    let elapsed = opened[6] - opened[0];
    assert!(elapsed >= Duration::from_millis(3100), "seven connections in {elapsed:?}");
}
