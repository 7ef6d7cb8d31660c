//! A zone reports a change as delivered only when it is in effect at every registered proxy.

use super::*;

/// Waits until `/_progress` satisfies a condition, and returns the zone's part.
async fn progress(zone: &Zone, description: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let progress = async || zone.rest("/_progress").await["zones"]["east"].clone();
    poll_until(description, TIMEOUT, progress, condition).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnected_proxy_is_silent_on_every_replica() {
    let zones = replicas::start_three().await;
    let mut mirror = web();
    (mirror["name"], mirror["networking"]["address"]) = (json!("mirror"), json!("10.0.0.9"));
    assert_eq!(zones[0].put("/meshes/default/dataplanes/mirror", &mirror).await.0, 201);
    for replica in &zones[..2] {
        let envoy = replica.connect("a", &web()).await.unwrap();
        for zone in &zones {
            let delivered = |east: &Value| east["proxies"] == 1 && east["upToDate"] == true;
            progress(zone, "delivery, ignoring the mirror", delivered).await;
        }
        drop(envoy);
        for zone in &zones {
            let east = progress(zone, "the disconnect", |east| east["proxies"] == 0).await;
            assert!(east["upToDate"] == false && east["silent"] == 1, "{east}");
            assert_eq!(east["laggards"][0]["name"], "web-1", "{east}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mtls_change_is_delivered_after_last_step() {
    let zone = Zone::start_in(tempfile::tempdir().unwrap(), Vec::new());
    let mut mesh = json!({"type": "Mesh", "name": "default"});
    assert_eq!(zone.put("/meshes/default", &mesh).await.0, 201);
    let step = async || zone.rest("/meshes/default/mtls-progress/default").await;
    poll_until("the first record", TIMEOUT, step, |step| step["takesPlain"] == true).await.unwrap();
    mesh["mtls"] = json!({"enabledBackend": "ca",
        "backends": [{"name": "ca", "type": "builtin", "mode": "PERMISSIVE"}]});
    assert_eq!(zone.put("/meshes/default", &mesh).await.0, 200);
    let version = zone.rest("/_progress").await["version"].as_u64();
    progress(&zone, "delivery", |east| east["version"].as_u64() >= version).await;
    assert_eq!(step().await["sendsTls"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn local_writes_are_reported_in_local_versions() {
    let zone = Zone::start().await;
    assert_eq!(zone.put("/meshes/default/dataplanes/web-1", &web()).await.0, 201);
    let version = zone.rest("/_progress").await["version"].as_u64();
    progress(&zone, "delivery", |east| east["localVersion"].as_u64() >= version).await;
}
