//! Proxies prove who they are: a zone on its own, which issues the tokens itself.

use super::*;

async fn zone(auth: DataplaneAuth) -> Zone {
    let folder = tempfile::tempdir().unwrap();
    let zone = Zone::start_with(folder, Vec::new(), |args| args.dataplane_auth = auth);
    for mesh in ["default", "other"] {
        let body = json!({"type": "Mesh", "name": mesh});
        assert_eq!(zone.put(&format!("/meshes/{mesh}"), &body).await.0, 201);
    }
    zone
}

impl Zone {
    pub(super) async fn token(&self, wanted: &Value) -> String {
        self.issue("dataplane", wanted).await
    }

    async fn refused(&self, token: Option<&str>, document: &Value) -> String {
        let mut envoy = self.connect_with(token, "x", document).await.unwrap();
        envoy.ended().await.to_string()
    }
}

fn for_web() -> Value {
    json!({"mesh": "default", "name": "web-1", "tags": {"kuma.io/service": ["web"]}, "validFor": "1h"})
}

fn bootstrap() -> Value {
    json!({"instance": "a", "dataplane": web(), "adminAddress": "127.0.0.1", "adminPort": 9901,
        "controlPlanes": ["127.0.0.1:5678"]})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_gets_nothing_before_it_proves_who_it_is() {
    let zone = zone(DataplaneAuth::Required).await;
    let good = zone.token(&for_web()).await;
    let mut other = for_web();
    for (field, value, says) in [
        ("mesh", json!("other"), "signing key"),
        ("name", json!("web-2"), "for proxy"),
        ("tags", json!({"kuma.io/service": ["api"]}), "and this proxy has"),
        ("workload", json!("pay"), "for workload"),
    ] {
        let before = std::mem::replace(&mut other[field], value);
        let why = zone.refused(Some(&zone.token(&other).await), &web()).await;
        assert!(why.contains(says) && why.contains("generate dataplane-token"), "{field}: {why}");
        other[field] = before;
    }
    let user = json!({"name": "web-1", "validFor": "1h"});
    let user = zone.issue("user", &user).await;
    for token in [None, Some(&*user), Some("a.b.c")] {
        let why = zone.refused(token, &web()).await;
        assert!(why.contains("--dataplane-token-file"), "{why}");
        assert_eq!(zone.post_with(token, "/bootstrap", &bootstrap()).await.0, 401);
        let leave = json!({"mesh": "default", "name": "web-1", "instance": "a"});
        assert_eq!(zone.post_with(token, "/leave", &leave).await.0, 401);
        let health = json!({"mesh": "default", "name": "web-1", "instance": "a", "inbounds": []});
        assert_eq!(zone.post_with(token, "/health", &health).await.0, 401);
    }
    assert!(zone.dataplanes().await.is_empty(), "nobody was registered");

    let (status, config) = zone.post_with(Some(&good), "/bootstrap", &bootstrap()).await;
    assert_eq!(status, 200, "{config}");
    assert!(config.to_string().contains(&format!("Bearer {good}")), "Envoy's streams carry it");
    let mut envoy = zone.connect_with(Some(&good), "a", &web()).await.unwrap();
    let any = |all: &higuma_testkit::Resources| all.contains_key("listener");
    wait_for(&mut envoy.resources, "a listener", PATIENCE, any).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_that_is_revoked_ends_its_stream_and_a_new_key_ends_none() {
    let zone = zone(DataplaneAuth::Required).await;
    let token = zone.token(&for_web()).await;
    let mut envoy = zone.connect_with(Some(&token), "a", &web()).await.unwrap();
    let any = |all: &higuma_testkit::Resources| all.contains_key("listener");
    wait_for(&mut envoy.resources, "a listener", PATIENCE, any).await.unwrap();

    let tokens = format!("http://{}/tokens/dataplane/default", zone.rest);
    let client = reqwest::Client::new();
    let made = client.post(format!("{tokens}/signing-keys")).send().await.unwrap();
    assert_eq!(made.status(), 201);
    let again = zone.token(&for_web()).await;
    let connected = zone.connect_with(Some(&token), "a", &web()).await.unwrap();
    drop(connected);

    let claims = token.split('.').nth(1).unwrap();
    let claims = base64::Engine::decode(&base64::prelude::BASE64_URL_SAFE_NO_PAD, claims).unwrap();
    let claims: Value = serde_json::from_slice(&claims).unwrap();
    let id = claims["jti"].as_str().unwrap();
    let mut envoy = zone.connect_with(Some(&token), "a", &web()).await.unwrap();
    wait_for(&mut envoy.resources, "a listener", PATIENCE, any).await.unwrap();
    let revoked = client.put(format!("{tokens}/revocations/{id}")).send().await.unwrap();
    assert_eq!(revoked.status(), 200);
    let why = tokio::time::timeout(PATIENCE, envoy.ended()).await.unwrap().to_string();
    assert!(why.contains("the token is revoked"), "{why}");
    let mut envoy = zone.connect_with(Some(&again), "a", &web()).await.unwrap();
    wait_for(&mut envoy.resources, "a listener", PATIENCE, any).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn who_has_no_token_is_shown_before_tokens_are_required() {
    let zone = zone(DataplaneAuth::Optional).await;
    let mut envoy = zone.connect("a", &web()).await.unwrap();
    let any = |all: &higuma_testkit::Resources| all.contains_key("listener");
    wait_for(&mut envoy.resources, "a listener", PATIENCE, any).await.unwrap();
    let shown = async || zone.rest("/meshes/default/dataplanes/_overview").await.to_string();
    let told = |text: &String| text.contains("it shows no token");
    poll_until("the proxy is named", PATIENCE, shown, told).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ingress_proves_that_it_is_of_this_zone() {
    let zone = zone(DataplaneAuth::Required).await;
    let ingress = json!({"type": "ZoneIngress", "name": "ingress-1", "networking": {
        "address": "127.0.0.1", "port": 10001,
        "advertisedAddress": "127.0.0.1", "advertisedPort": 10001}});
    let ask = async |wanted: &Value| {
        let url = format!("http://{}/tokens/zone", zone.rest);
        let answer = reqwest::Client::new().post(url).json(wanted).send().await.unwrap();
        (answer.status().as_u16(), answer.text().await.unwrap())
    };
    let wanted = json!({"zone": "east", "scope": ["ingress"], "validFor": "1h"});
    let (status, token) = ask(&wanted).await;
    assert_eq!(status, 200, "{token}");
    for wrong in [
        json!({"zone": "west", "scope": ["ingress"], "validFor": "1h"}),
        json!({"scope": ["egress"], "validFor": "1h"}),
        json!({"validFor": "1h"}),
    ] {
        assert_eq!(ask(&wrong).await.0, 400, "{wrong}");
    }
    let of_a_proxy = zone.token(&for_web()).await;
    for token in [None, Some(&*of_a_proxy)] {
        let why = zone.refused(token, &ingress).await;
        assert!(why.contains("higuma generate zone-token"), "{why}");
    }
    let why = zone.refused(Some(&token), &web()).await;
    assert!(why.contains("higuma generate dataplane-token"), "{why}");
    let _connected = zone.connect_with(Some(&token), "i", &ingress).await.unwrap();
    let listed = async || zone.rest("/zoneingresses").await["total"].clone();
    poll_until("it is registered", PATIENCE, listed, |total| *total == 1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_that_ended_lets_nobody_in_and_nobody_stay() {
    let zone = zone(DataplaneAuth::Required).await;
    let mut short = for_web();
    short["validFor"] = json!("6s");
    let token = zone.token(&short).await;
    let mut envoy = zone.connect_with(Some(&token), "a", &web()).await.unwrap();
    let any = |all: &higuma_testkit::Resources| all.contains_key("listener");
    wait_for(&mut envoy.resources, "a listener", PATIENCE, any).await.unwrap();
    let ask = async || zone.post_with(Some(&token), "/bootstrap", &bootstrap()).await;
    poll_until("it ends", PATIENCE, ask, |(status, _)| *status == 401).await.unwrap();
    // A change of the mesh's secrets has its streams look again at once.
    let keys = format!("http://{}/tokens/dataplane/default/signing-keys", zone.rest);
    assert_eq!(reqwest::Client::new().post(keys).send().await.unwrap().status(), 201);
    let why = tokio::time::timeout(PATIENCE, envoy.ended()).await.unwrap().to_string();
    assert!(why.contains("the token ended at"), "{why}");
}
