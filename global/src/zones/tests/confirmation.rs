//! The global reports only what a zone has confirmed.

use higuma_kds::inbox::Replica;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn verification_is_incomplete_while_a_replica_is_silent() {
    let global = Global::start().await;
    put(&global.store, Role::Global, "default", &higuma_model::spec::Mesh::default()).await;
    let site = Site::start(&global).await;
    let state = global.until("the Dataplane", |state| state.get(&web_key()).is_some()).await;
    let received = state.version();
    for silent in [true, false] {
        let replica = |id, silent: bool| Replica { id, silent, received, in_sync: !silent };
        let replicas = vec![replica(1, false), replica(2, silent)];
        let cluster_id = global.store.cluster_id().to_string();
        site.reports.send_replace(ZoneReport {
            cluster_id,
            received,
            replicas,
            ..Default::default()
        });
        let verify = || global.call("POST", "/zones/east/_verify");
        let reported = |answer: &Value| answer["replicas"][1]["silent"] == silent;
        let answer = poll_until("replica 2", PATIENCE, verify, reported).await.unwrap();
        assert_eq!(answer["complete"], !silent, "{answer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disconnected_zone_is_still_expected_to_confirm() {
    let global = Global::start().await;
    put(&global.store, Role::Global, "default", &higuma_model::spec::Mesh::default()).await;
    put(&global.store, Role::Global, "planned", &Zone::default()).await;
    let site = Site::start(&global).await;
    global.until("the Dataplane", |state| state.get(&web_key()).is_some()).await;
    drop(site.leave().await);
    let offline = |answer: &Value| answer["unreported"]["east"]["online"] == false;
    let answer = global.until_answer("/_progress", offline).await;
    assert_eq!(answer["unreported"]["east"]["excluded"], false, "{answer}");
    assert_eq!(answer["unreported"]["planned"]["excluded"], true, "{answer}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_of_a_zone_must_be_confirmed_by_the_other_zones() {
    let global = Global::start().await;
    put(&global.store, Role::Global, "default", &higuma_model::spec::Mesh::default()).await;
    put(&global.store, Role::Global, "west", &Zone::default()).await;
    let site = Site::start(&global).await;
    let state = global.until("the Dataplane", |state| state.get(&web_key()).is_some()).await;
    let (received, cluster_id) = (state.version(), state.cluster().to_string());
    site.reports.send_replace(ZoneReport {
        cluster_id,
        received,
        version: received,
        ..Default::default()
    });
    global.until_answer("/_progress", |answer| answer["zones"]["east"]["upToDate"] == true).await;

    let disabled = Zone { enabled: Some(false), ..Zone::default() };
    put(&global.store, Role::Global, "west", &disabled).await;
    assert_eq!(global.call("GET", "/_progress").await["zones"]["east"]["upToDate"], false);
    let edit = global.store.snapshot().get(&Key::new(Kind::Zone, "", "west")).unwrap().version;
    let stored = |state: &Arc<Snapshot>| state.upstream().is_some_and(|at| at.version >= edit);
    wait_for(&mut site.store.watch(), "a batch to confirm", PATIENCE, stored).await.unwrap();
}
