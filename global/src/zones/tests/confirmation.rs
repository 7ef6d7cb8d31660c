//! The global reports only what a zone has confirmed.

use higuma_kds::inbox::Replica;
use higuma_model::{Audience, Draft, Spec};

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

/// Writes at the global, has the zone report the batch that follows as running everywhere, and returns the
/// zone's progress.
async fn deliver(global: &Global, site: &Site, operation: Operation) -> Value {
    let transaction = compare_and_swap(&global.store.snapshot(), vec![operation]);
    let version = global.store.write(&transaction).await.unwrap();
    let stored = |state: &Arc<Snapshot>| state.upstream().is_some_and(|at| at.version >= version);
    let state = wait_for(&mut site.store.watch(), "a batch", PATIENCE, stored).await.unwrap();
    let (received, cluster_id) =
        (state.upstream().unwrap().version, global.store.cluster_id().to_string());
    site.reports.send_replace(ZoneReport {
        cluster_id,
        received,
        version: received,
        ..Default::default()
    });
    let reported = |all: &Value| all["zones"]["east"]["received"].as_u64() >= Some(version);
    global.until_answer("/_progress", reported).await["zones"]["east"].clone()
}

fn mesh(name: &str) -> Draft {
    Role::Global.draft("", name, &higuma_model::spec::Mesh::default()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_delivered_until_a_rejected_resource_is_fixed_or_deleted() {
    let global = Global::start().await;
    let site = Site::start(&global).await;
    let spec = Spec::Json(r#"{"mtls":{"backends":[{"name":"v","type":"vault"}]}}"#.into());
    let bad = Draft { spec, ..mesh("bad") };
    for (unrelated, remedy) in
        [("a", Operation::Delete(bad.key.clone())), ("b", Operation::Put(mesh("bad")))]
    {
        for draft in [bad.clone(), mesh(unrelated)] {
            let east = deliver(&global, &site, Operation::Put(draft)).await;
            assert!(east["rejected"].to_string().contains("rejected Mesh bad"), "{east}");
            assert!(east["version"] == 0 && east["upToDate"] == false, "{east}");
        }
        let east = deliver(&global, &site, remedy).await;
        assert!(east["rejected"].is_null() && east["version"] == east["received"], "{east}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zone_confirms_the_removal_of_a_resource_that_it_never_had() {
    let global = Global::start().await;
    let hidden = Draft { audience: Audience::None, ..mesh("hidden") };
    let put = compare_and_swap(&global.store.snapshot(), vec![Operation::Put(hidden.clone())]);
    global.store.write(&put).await.unwrap();
    let site = Site::start(&global).await;
    deliver(&global, &site, Operation::Put(mesh("default"))).await;
    deliver(&global, &site, Operation::Delete(hidden.key)).await;
}
