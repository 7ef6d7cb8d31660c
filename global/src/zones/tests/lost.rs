//! A zone's control plane loses its disk, is replaced, and comes back; a zone that is gone is deleted.

use super::*;

impl Site {
    /// A control plane with an empty folder.
    async fn empty(global: &Global) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let store = store(&folder).await;
        Self::run(global, folder, store)
    }

    async fn until_synced(&mut self) {
        let synced = |state: &ClientState| matches!(state, ClientState::Synced { .. });
        wait_for(&mut self.states, "synced", PATIENCE, synced).await.unwrap();
    }

    /// Ends, and is seen to have ended.
    async fn stop(self, global: &Global) -> (tempfile::TempDir, Store) {
        let left = self.leave().await;
        global.until("offline", |state| online(state) == Some(false)).await;
        left
    }
}

impl Global {
    /// What `higuma zone replace east` does.
    async fn replace(&self) -> Value {
        let owned = self.call("GET", "/zones/east/_owned").await;
        let body = json!({"store": owned["store"]}).to_string();
        self.send("POST", "/zones/east/_replace", body.into()).await
    }
}

fn speaks(state: &Snapshot, store: &Store) -> bool {
    state.cursor("east").is_some_and(|cursor| cursor.cluster == store.cluster_id())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_control_plane_takes_the_place_of_a_lost_one_and_gets_back_what_the_zone_owns() {
    let global = Global::start().await;
    let first = Site::start(&global).await;
    global.until("the Dataplane", |state| state.get(&web_key()).is_some()).await;
    global.until("online", |state| online(state) == Some(true)).await;
    let refused = global.replace().await;
    let reason = &refused["invalid_parameters"][0]["reason"];
    assert_eq!(reason, "its control plane is connected: stop that one first", "{refused}");
    let (first_folder, first) = first.stop(&global).await;

    // The start before the command.
    let mut second = Site::empty(&global).await;
    second.until_error("`higuma zone replace east` at the global").await;
    assert!(second.store.snapshot().is_empty(), "it got nothing");
    let owned = global.call("GET", "/zones/east/_owned").await;
    assert_eq!((&owned["total"], &owned["online"]), (&json!(1), &json!(false)), "{owned}");
    assert_eq!(owned["items"][0]["name"], "web-1", "{owned}");
    let replaced = global.replace().await;
    assert_eq!(replaced["replaced"], first.cluster_id().to_string(), "{replaced}");
    second.until_synced().await;
    let state = global.until("another speaks", |state| speaks(state, &second.store)).await;
    let own = second.store.snapshot();
    let web = own.get(&Key::new(Kind::Dataplane, "default", "web-1")).expect("it has it back");
    let before = first.snapshot();
    let before = before.get(&web.key).unwrap();
    assert_eq!((&web.owner, &web.labels), (&before.owner, &before.labels));
    assert_eq!((&web.spec, &web.audience), (&before.spec, &before.audience));
    assert!(state.get(&web_key()).is_some(), "and nothing was lost meanwhile");

    // The old one comes back.
    let mut back = Site::run(&global, first_folder, first);
    back.until_error("its data folder was given up by `higuma zone replace east`").await;
    drop(back.leave().await);

    // The command before the start, and the old one is there first.
    let (folder, second) = second.stop(&global).await;
    assert_eq!(global.replace().await["replaced"], second.cluster_id().to_string());
    let mut back = Site::run(&global, folder, second);
    back.until_error("its data folder was given up").await;
    let mut third = Site::empty(&global).await;
    third.until_synced().await;
    global.until("the third speaks", |state| speaks(state, &third.store)).await;
    drop((back.leave().await, third.leave().await));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zone_that_is_gone_is_deleted_with_what_it_owned_and_its_name_is_free() {
    let global = Global::start().await;
    let site = Site::start(&global).await;
    global.until("the Dataplane", |state| state.get(&web_key()).is_some()).await;
    global.until("online", |state| online(state) == Some(true)).await;
    let refused = global.call("DELETE", "/zones/east?cascade=true").await;
    assert!(refused.to_string().contains("still connected"), "{refused}");
    drop(site.stop(&global).await);

    let refused = global.call("DELETE", "/zones/east").await;
    assert!(refused.to_string().contains("1 resources of this zone are here"), "{refused}");
    assert!(global.store.snapshot().get(&web_key()).is_some());
    assert_eq!(global.call("DELETE", "/zones/east?cascade=true").await, json!({}));
    assert!(global.store.snapshot().is_empty(), "{:?}", global.store.snapshot());

    let mut anew = Site::empty(&global).await;
    anew.until_synced().await;
    global.until("another has the name", |state| speaks(state, &anew.store)).await;
    drop(anew.leave().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_folder_is_of_one_zone() {
    let global = Global::start().await;
    let site = Site::start(&global).await;
    global.until("it speaks", |state| speaks(state, &site.store)).await;
    let hello = Hello {
        zone: "renamed".into(),
        position: None,
        store: Some(site.store.cluster_id()),
        followed: None,
        version: String::new(),
        own_cas: true,
        certificate: None,
    };
    let denied = global.endpoint.admit(Flow::ToZone, &hello).await.unwrap_err();
    assert!(denied.why.contains("is that of zone east"), "{denied}");
    assert!(global.store.snapshot().get(&Key::new(Kind::Zone, "", "renamed")).is_none());
    drop(site.leave().await);
}
