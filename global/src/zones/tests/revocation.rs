//! Revocation through the REST API and the reconciler.

use std::collections::BTreeSet;

use higuma_kds::Certificate;
use higuma_model::{
    Audience, Draft, Spec, ZoneRevocations, ca_private_key_key, ca_revocations_key, zone_ca_key,
};
use higuma_serve::pki::{CertInfo, revocation_lists};

use super::*;

fn text<'a>(state: &'a Snapshot, key: &Key) -> Option<&'a str> {
    std::str::from_utf8(&state.get(key)?.secret()?.bytes).ok()
}

fn serial(state: &Snapshot) -> Option<Vec<u8>> {
    Some(CertInfo::from_pem(text(state, &zone_ca_key("shop", "ca-1", "east"))?).unwrap().serial)
}

fn revoked(state: &Snapshot) -> BTreeSet<Vec<u8>> {
    let lists = text(state, &ca_revocations_key("shop", "ca-1")).unwrap();
    revocation_lists(lists).flat_map(|list| list.serials).collect()
}

/// Returns a global and its reconciler after zone `east` received a CA and disconnected. The Mesh
/// is written immediately, without waiting for the cluster version upgrade.
async fn with_offline_zone() -> (Global, JoinSet<anyhow::Result<()>>) {
    let (global, mut reconciler) = (Global::start().await, JoinSet::new());
    reconciler.spawn(crate::zone_cas::run(global.registry.clone(), CancellationToken::new()));
    let mesh = json!({"type": "Mesh", "name": "shop", "mtls": {
        "enabledBackend": "ca-1", "backends": [{"name": "ca-1", "type": "builtin"}]}});
    global.send("PUT", "/meshes/shop", mesh.to_string().into()).await;
    let zone_cp = TestZone::start(&global).await;
    global.wait_until("a CA", |state| serial(state).is_some() && online(state) == Some(true)).await;
    zone_cp.disconnect().await;
    global.wait_until("offline", |state| online(state) == Some(false)).await;
    (global, reconciler)
}

#[tokio::test(flavor = "multi_thread")]
async fn request_returns_after_all_zone_cas_are_revoked() {
    let run = async |method: &str, path: &str, body: Value| {
        let (global, mut reconciler) = with_offline_zone().await;
        reconciler.shutdown().await;
        let first = serial(&global.store.snapshot()).unwrap();
        global.call("POST", "/zones/east/_rotate-cas").await;
        let second = serial(&global.store.snapshot()).unwrap();
        assert!(first != second && revoked(&global.store.snapshot()).is_empty());
        let response = global.send(method, path, body.to_string().into()).await;
        assert_eq!(revoked(&global.store.snapshot()), [first, second].into(), "{path}: {response}");
    };
    tokio::join!(
        run("POST", "/zones/east/_revoke", json!({})),
        run("DELETE", "/zones/east?cascade=true", json!({})),
        run("PUT", "/zones/east", json!({"type": "Zone", "name": "east", "meshes": ["other"]})),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn reconciler_finishes_interrupted_revocation() {
    let (global, _reconciler) = with_offline_zone().await;
    let state = global.store.snapshot();
    global.store.write(&revoke(&state, "east", None, now()).unwrap()).await.unwrap();
    global.wait_until("the list", |now| revoked(now).contains(&serial(&state).unwrap())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_ca_is_rejected_and_removed_from_stored_zones() {
    let (global, _reconciler) = with_offline_zone().await;
    let zone = json!({"type": "Zone", "name": "east", "sharedCA": true});
    let response = global.send("PUT", "/zones/east?strict=true", zone.to_string().into()).await;
    assert!(response["status"] == 400 && response.to_string().contains("sharedCA"), "{response}");

    let draft = Role::Global.draft("", "east", &Zone::default()).unwrap();
    let (key, spec) =
        (draft.key.clone(), Spec::Json(r#"{"meshes":["shop"],"sharedCA":true}"#.into()));
    let put = vec![Operation::Put(Draft { spec, ..draft })];
    global.store.write(&compare_and_swap(&global.store.snapshot(), put)).await.unwrap();
    let cleaned = Spec::Json(r#"{"meshes":["shop"]}"#.into());
    let state =
        global.wait_until("cleanup", |state| state.get(&key).unwrap().spec == cleaned).await;
    assert_eq!(state.get(&ca_private_key_key("shop", "ca-1")).unwrap().audience, Audience::None);
    assert!(serial(&state).is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_revoked_certificate_under_another_zone_name() {
    let global = Global::start().await;
    let state = global.store.snapshot();
    let state =
        higuma_store::preview(&state, &revoke(&state, "east", None, now()).unwrap()).unwrap();
    for (issued_to, accepted) in [("east", false), ("west", true)] {
        let zones = vec![issued_to.to_owned()];
        let hello = Hello {
            zone: "west".into(),
            position: None,
            store: None,
            synced_kinds: None,
            version: String::new(),
            supports_zone_cas: true,
            supports_zone_policies: true,
            is_preview: false,
            certificate: Some(Certificate { serial: "0a".to_owned(), not_before: 1, zones }),
        };
        assert_eq!(global.registry.check_admitted(&hello, &state).is_ok(), accepted, "{issued_to}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn late_copy_of_request_does_not_revoke_new_certificates() {
    let (global, _reconciler) = with_offline_zone().await;

    let first = global.post_with_key("/zones/east/_revoke", "key").await;
    assert!(first["validFrom"].is_i64(), "{first}");
    let revocations = ZoneRevocations::load(&global.store.snapshot(), "east");

    let replayed = global.post_with_key("/zones/east/_revoke", "key").await;
    assert_eq!(replayed["validFrom"], first["validFrom"]);
    assert_eq!(ZoneRevocations::load(&global.store.snapshot(), "east"), revocations);
}
