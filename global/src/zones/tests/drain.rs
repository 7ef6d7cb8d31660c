//! Tests of zone draining.

use higuma_model::spec::ZoneStatus;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn drain_and_undrain_sync_to_zones() {
    let global = Global::start().await;
    let since = Kind::ZoneStatus.info().since;
    global.wait_until("the cluster version", |state| state.cluster_version() >= since).await;
    let zone_cp = TestZone::start(&global).await;
    let missing = global.call("POST", "/zones/west/_drain").await;
    assert_eq!(missing["status"], 404, "{missing}");
    put(&global.store, Role::Global, "west", &Zone::default()).await;

    let mut snapshots = zone_cp.store.watch();
    for (path, draining, changed) in [
        ("/zones/west/_drain", true, true),
        ("/zones/west/_drain", true, false),
        ("/zones/west/_undrain", false, true),
        ("/zones/west/_undrain", false, false),
    ] {
        let response = global.call("POST", path).await;
        let actual = (&response["draining"], &response["changed"], &response["onlyHere"]);
        assert_eq!(actual, (&json!(draining), &json!(changed), &json!([])), "{response}");
        let version = response["version"].as_u64().expect("a version");
        assert!(global.store.snapshot().version() >= version);
        let expected = ZoneStatus { offline: false, draining };
        let is_synced = |state: &Arc<Snapshot>| state.zone_status("west") == expected;
        wait_for(&mut snapshots, path, TIMEOUT, is_synced).await.unwrap();
    }

    global.call("POST", "/zones/west/_drain").await;
    global.call("DELETE", "/zones/west").await;
    let leftover = global.store.snapshot().get(&ZoneStatus::key("west")).cloned();
    assert_eq!(leftover, None, "the status is deleted with its zone");
}

#[tokio::test(flavor = "multi_thread")]
async fn late_copy_of_request_does_not_undo_later_change() {
    let global = Global::start().await;
    let since = Kind::ZoneStatus.info().since;
    global.wait_until("the cluster version", |state| state.cluster_version() >= since).await;
    put(&global.store, Role::Global, "west", &Zone::default()).await;
    let is_draining = || global.store.snapshot().zone_status("west").draining;

    let unchanged = global.post_with_key("/zones/west/_undrain", "first").await;
    assert_eq!(unchanged["changed"], false, "{unchanged}");
    global.post_with_key("/zones/west/_drain", "second").await;

    let replayed = global.post_with_key("/zones/west/_undrain", "first").await;
    assert!(is_draining());
    assert_eq!(replayed["changed"], false, "{replayed}");

    global.call("POST", "/zones/west/_undrain").await;
    let replayed = global.post_with_key("/zones/west/_drain", "second").await;
    assert!(!is_draining());
    assert_eq!(replayed["changed"], true, "{replayed}");

    let reused = global.post_with_key("/zones/west/_drain", "first").await;
    assert_eq!(reused["status"], 422, "{reused}");
}
