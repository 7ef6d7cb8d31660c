//! Tests of replacing a zone's lost store and of deleting a zone.

use super::*;

impl TestZone {
    /// Starts a zone with an empty data directory.
    async fn empty(global: &Global) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = store(&dir).await;
        Self::run(global, dir, store)
    }

    async fn wait_synced(&mut self) {
        let synced = |state: &ClientState| matches!(state, ClientState::Synced { .. });
        wait_for(&mut self.states, "synced", TIMEOUT, synced).await.unwrap();
    }

    /// Disconnects and waits until the global marks the zone offline.
    async fn stop(self, global: &Global) -> (tempfile::TempDir, Store) {
        let data = self.disconnect().await;
        global.wait_until("offline", |state| online(state) == Some(false)).await;
        data
    }
}

impl Global {
    /// Makes the same requests as `higuma zone replace east`.
    async fn replace(&self) -> Value {
        let owned = self.call("GET", "/zones/east/_owned").await;
        let body = json!({"store": owned["store"]}).to_string();
        self.send("POST", "/zones/east/_replace", body.into()).await
    }
}

fn is_bound_to(state: &Snapshot, store: &Store) -> bool {
    state.cursor("east").is_some_and(|cursor| cursor.cluster == store.cluster_id())
}

#[tokio::test(flavor = "multi_thread")]
async fn replacement_store_recovers_zone_resources() {
    let global = Global::start().await;
    let first = TestZone::start(&global).await;
    global.wait_until("the Dataplane", |state| state.get(&web_key()).is_some()).await;
    global.wait_until("online", |state| online(state) == Some(true)).await;
    let rejection = global.replace().await;
    let reason = &rejection["invalid_parameters"][0]["reason"];
    assert_eq!(reason, "its control plane is connected; stop it first", "{rejection}");
    let (first_dir, first) = first.stop(&global).await;

    // Start the replacement before running the command.
    let mut second = TestZone::empty(&global).await;
    second.wait_for_error("run `higuma zone replace east`").await;
    assert!(second.store.snapshot().is_empty(), "nothing was synced");
    let owned = global.call("GET", "/zones/east/_owned").await;
    assert_eq!((&owned["total"], &owned["online"]), (&json!(1), &json!(false)), "{owned}");
    assert_eq!(owned["items"][0]["name"], "web-1", "{owned}");
    let replaced = global.replace().await;
    assert_eq!(replaced["replaced"], first.cluster_id().to_string(), "{replaced}");
    second.wait_synced().await;
    let state = global
        .wait_until("the second store is bound", |state| is_bound_to(state, &second.store))
        .await;
    let recovered = second.store.snapshot();
    let web = recovered
        .get(&Key::new(Kind::Dataplane, "default", "web-1"))
        .expect("the Dataplane should be recovered");
    let before = first.snapshot();
    let before = before.get(&web.key).unwrap();
    assert_eq!((&web.owner, &web.labels), (&before.owner, &before.labels));
    assert_eq!((&web.spec, &web.audience), (&before.spec, &before.audience));
    assert!(state.get(&web_key()).is_some(), "the global still has the Dataplane");

    // The retired store reconnects.
    let mut retired = TestZone::run(&global, first_dir, first);
    retired.wait_for_error("its data directory was retired by `higuma zone replace east`").await;
    drop(retired.disconnect().await);

    // Run the command first, and let the retired store connect before its replacement.
    let (dir, second) = second.stop(&global).await;
    assert_eq!(global.replace().await["replaced"], second.cluster_id().to_string());
    let mut retired = TestZone::run(&global, dir, second);
    retired.wait_for_error("its data directory was retired").await;
    let mut third = TestZone::empty(&global).await;
    third.wait_synced().await;
    global.wait_until("the third store is bound", |state| is_bound_to(state, &third.store)).await;
    drop((retired.disconnect().await, third.disconnect().await));
}

#[tokio::test(flavor = "multi_thread")]
async fn cascading_delete_removes_resources_and_frees_name() {
    let global = Global::start().await;
    let zone_cp = TestZone::start(&global).await;
    global.wait_until("the Dataplane", |state| state.get(&web_key()).is_some()).await;
    global.wait_until("online", |state| online(state) == Some(true)).await;
    let rejection = global.call("DELETE", "/zones/east?cascade=true").await;
    assert!(rejection.to_string().contains("still connected"), "{rejection}");
    drop(zone_cp.stop(&global).await);

    let rejection = global.call("DELETE", "/zones/east").await;
    assert!(rejection.to_string().contains("would also delete 1 resource"), "{rejection}");
    assert!(global.store.snapshot().get(&web_key()).is_some());
    assert_eq!(global.call("DELETE", "/zones/east?cascade=true").await, json!({}));
    assert!(global.store.snapshot().is_empty(), "{:?}", global.store.snapshot());

    let mut recreated = TestZone::empty(&global).await;
    recreated.wait_synced().await;
    global.wait_until("the new store is bound", |state| is_bound_to(state, &recreated.store)).await;
    drop(recreated.disconnect().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_zone_registers_again_with_the_same_meshes() {
    let global = Global::start().await;
    for meshes in [vec!["default".to_owned()], Vec::new()] {
        let zone = Zone { meshes: meshes.clone(), ..Zone::default() };
        put(&global.store, Role::Global, "east", &zone).await;
        assert_eq!(global.call("DELETE", "/zones/east?cascade=true").await, json!({}));

        let mut zone_cp = TestZone::empty(&global).await;
        zone_cp.wait_synced().await;
        global.wait_until("online", |state| online(state) == Some(true)).await;
        assert_eq!(global.store.snapshot().zone("east").meshes, meshes);
        drop(zone_cp.stop(&global).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_data_dir_of_another_zone() {
    let global = Global::start().await;
    let zone_cp = TestZone::start(&global).await;
    global.wait_until("the store is bound", |state| is_bound_to(state, &zone_cp.store)).await;
    let hello = Hello {
        zone: "renamed".into(),
        position: None,
        store: Some(zone_cp.store.cluster_id()),
        synced_kinds: None,
        version: String::new(),
        supports_zone_cas: true,
        supports_zone_policies: true,
        is_preview: false,
        certificate: None,
    };
    let denied = global.registry.admit(Flow::ToZone, &hello).await.unwrap_err();
    assert!(denied.reason.contains("belongs to zone east"), "{denied}");
    assert!(global.store.snapshot().get(&Key::new(Kind::Zone, "", "renamed")).is_none());
    drop(zone_cp.disconnect().await);
}
