//! Tests that the global reports only the progress that a zone has confirmed.

use higuma_kds::inbox::Replica;
use higuma_model::{Audience, Draft, Spec};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn verification_is_incomplete_while_a_replica_is_silent() {
    let global = Global::start().await;
    put(&global.store, Role::Global, "default", &higuma_model::spec::Mesh::default()).await;
    let zone_cp = TestZone::start(&global).await;
    let state = global.wait_until("the Dataplane", |state| state.get(&web_key()).is_some()).await;
    let received = state.version();
    for silent in [true, false] {
        let replica = |id, silent: bool| Replica { id, silent, received, in_sync: !silent };
        let replicas = vec![replica(1, false), replica(2, silent)];
        let cluster_id = global.store.cluster_id().to_string();
        zone_cp.reports.send_replace(ZoneReport {
            cluster_id,
            received,
            replicas,
            ..Default::default()
        });
        let verify = || global.call("POST", "/zones/east/_verify");
        let reported = |response: &Value| response["replicas"][1]["silent"] == silent;
        let response = poll_until("replica 2", TIMEOUT, verify, reported).await.unwrap();
        assert_eq!(response["complete"], !silent, "{response}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnected_zone_must_still_confirm() {
    let global = Global::start().await;
    put(&global.store, Role::Global, "default", &higuma_model::spec::Mesh::default()).await;
    put(&global.store, Role::Global, "planned", &Zone::default()).await;
    let zone_cp = TestZone::start(&global).await;
    global.wait_until("the Dataplane", |state| state.get(&web_key()).is_some()).await;
    drop(zone_cp.disconnect().await);
    let offline = |response: &Value| response["unreported"]["east"]["online"] == false;
    let response = global.wait_for_response("/_progress", offline).await;
    assert_eq!(response["unreported"]["east"]["excluded"], false, "{response}");
    assert_eq!(response["unreported"]["planned"]["excluded"], true, "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn other_zones_must_confirm_zone_edit() {
    let global = Global::start().await;
    put(&global.store, Role::Global, "default", &higuma_model::spec::Mesh::default()).await;
    put(&global.store, Role::Global, "west", &Zone::default()).await;
    let zone_cp = TestZone::start(&global).await;
    let state = global.wait_until("the Dataplane", |state| state.get(&web_key()).is_some()).await;
    let (received, cluster_id) = (state.version(), state.cluster().to_string());
    zone_cp.reports.send_replace(ZoneReport {
        cluster_id,
        received,
        version: received,
        ..Default::default()
    });
    global
        .wait_for_response("/_progress", |response| response["zones"]["east"]["upToDate"] == true)
        .await;

    let disabled = Zone { enabled: Some(false), ..Zone::default() };
    put(&global.store, Role::Global, "west", &disabled).await;
    assert_eq!(global.call("GET", "/_progress").await["zones"]["east"]["upToDate"], false);
    let edit = global.store.snapshot().get(&Key::new(Kind::Zone, "", "west")).unwrap().version;
    let stored = |state: &Arc<Snapshot>| state.upstream().is_some_and(|at| at.version >= edit);
    wait_for(&mut zone_cp.store.watch(), "a batch to confirm", TIMEOUT, stored).await.unwrap();
}

/// Writes at the global, makes the zone report the resulting batch as fully applied, and returns
/// the zone's progress.
async fn deliver(global: &Global, zone_cp: &TestZone, operation: Operation) -> Value {
    let transaction = compare_and_swap(&global.store.snapshot(), vec![operation]);
    let version = global.store.write(&transaction).await.unwrap();
    let stored = |state: &Arc<Snapshot>| state.upstream().is_some_and(|at| at.version >= version);
    let state = wait_for(&mut zone_cp.store.watch(), "a batch", TIMEOUT, stored).await.unwrap();
    let (received, cluster_id) =
        (state.upstream().unwrap().version, global.store.cluster_id().to_string());
    zone_cp.reports.send_replace(ZoneReport {
        cluster_id,
        received,
        version: received,
        mesh_versions: higuma_api::progress::MeshVersions::new(received).0,
        ..Default::default()
    });
    let reported = |all: &Value| all["zones"]["east"]["received"].as_u64() >= Some(version);
    global.wait_for_response("/_progress", reported).await["zones"]["east"].clone()
}

fn mesh(name: &str) -> Draft {
    Role::Global.draft("", name, &higuma_model::spec::Mesh::default()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_resource_blocks_delivery_until_fixed() {
    let global = Global::start().await;
    let zone_cp = TestZone::start(&global).await;
    let spec = Spec::Json(r#"{"mtls":{"backends":[{"name":"v","type":"vault"}]}}"#.into());
    let bad = Draft { spec, ..mesh("bad") };
    for (unrelated, remedy) in
        [("a", Operation::Delete(bad.key.clone())), ("b", Operation::Put(mesh("bad")))]
    {
        for draft in [bad.clone(), mesh(unrelated)] {
            let east = deliver(&global, &zone_cp, Operation::Put(draft)).await;
            assert!(east["rejected"].to_string().contains("rejected Mesh bad"), "{east}");
            assert!(east["version"] == 0 && east["upToDate"] == false, "{east}");
            assert_eq!(east["meshVersions"], json!({"": east["received"], "bad": 0}));
        }
        let east = deliver(&global, &zone_cp, remedy).await;
        assert!(east["rejected"].is_null() && east["version"] == east["received"], "{east}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn zone_confirms_removal_of_unsynced_resource() {
    let global = Global::start().await;
    let hidden = Draft { audience: Audience::None, ..mesh("hidden") };
    let put = compare_and_swap(&global.store.snapshot(), vec![Operation::Put(hidden.clone())]);
    global.store.write(&put).await.unwrap();
    let zone_cp = TestZone::start(&global).await;
    deliver(&global, &zone_cp, Operation::Put(mesh("default"))).await;
    deliver(&global, &zone_cp, Operation::Delete(hidden.key)).await;
}
