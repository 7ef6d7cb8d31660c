//! Tests of proxy authentication in a standalone zone, which issues its own tokens.

use super::*;

async fn zone(auth: DataplaneAuth) -> Zone {
    let dir = tempfile::tempdir().unwrap();
    let zone = Zone::start_with(dir, Vec::new(), |args| args.dataplane_auth = auth);
    for mesh in ["default", "other"] {
        let body = json!({"type": "Mesh", "name": mesh});
        assert_eq!(zone.put(&format!("/meshes/{mesh}"), &body).await.0, 201);
    }
    zone
}

impl Zone {
    pub(super) async fn token(&self, claims: &Value) -> String {
        self.issue("dataplane", claims).await
    }

    async fn rejection(&self, token: Option<&str>, document: &Value) -> String {
        let mut envoy = self.connect_with(token, "x", document).await.unwrap();
        envoy.closed().await.to_string()
    }
}

pub(super) fn token_id(token: &str) -> String {
    let claims = token.split('.').nth(1).unwrap();
    let claims = base64::Engine::decode(&base64::prelude::BASE64_URL_SAFE_NO_PAD, claims).unwrap();
    let claims: Value = serde_json::from_slice(&claims).unwrap();
    claims["jti"].as_str().unwrap().to_owned()
}

fn web_claims() -> Value {
    json!({"mesh": "default", "name": "web-1", "tags": {"kuma.io/service": ["web"]}, "validFor": "1h"})
}

fn bootstrap() -> Value {
    json!({"instance": "a", "dataplane": web(), "adminAddress": "127.0.0.1", "adminPort": 9901,
        "controlPlanes": ["127.0.0.1:5678"]})
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_unauthenticated_proxy() {
    let zone = zone(DataplaneAuth::Required).await;
    let valid = zone.token(&web_claims()).await;
    let mut other = web_claims();
    for (field, value, expected) in [
        ("mesh", json!("other"), "invalid token signature"),
        ("name", json!("web-2"), "for proxy"),
        ("tags", json!({"kuma.io/service": ["api"]}), "but the proxy has"),
        ("workload", json!("pay"), "for workload"),
    ] {
        let before = std::mem::replace(&mut other[field], value);
        let error = zone.rejection(Some(&zone.token(&other).await), &web()).await;
        assert!(
            error.contains(expected) && error.contains("generate dataplane-token"),
            "{field}: {error}"
        );
        other[field] = before;
    }
    let user = json!({"name": "web-1", "validFor": "1h"});
    let user = zone.issue("user", &user).await;
    for token in [None, Some(&*user), Some("a.b.c")] {
        let error = zone.rejection(token, &web()).await;
        assert!(error.contains("--dataplane-token-file"), "{error}");
        assert!(error.contains("--tag kuma.io/service="), "an unbound token covers every service");
        assert_eq!(zone.post_with(token, "/bootstrap", &bootstrap()).await.0, 401);
        let leave = json!({"mesh": "default", "name": "web-1", "instance": "a"});
        assert_eq!(zone.post_with(token, "/leave", &leave).await.0, 401);
        let health = json!({"mesh": "default", "name": "web-1", "instance": "a", "inbounds": []});
        assert_eq!(zone.post_with(token, "/health", &health).await.0, 401);
    }
    assert!(zone.dataplanes().await.is_empty(), "no proxy was registered");

    let (status, config) = zone.post_with(Some(&valid), "/bootstrap", &bootstrap()).await;
    assert_eq!(status, 200, "{config}");
    assert!(config.to_string().contains(&format!("Bearer {valid}")), "Envoy's streams carry it");
    let mut envoy = zone.connect_with(Some(&valid), "a", &web()).await.unwrap();
    let has_listener = |all: &higuma_testkit::Resources| all.contains_key("listener");
    wait_for(&mut envoy.resources, "a listener", TIMEOUT, has_listener).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_closes_stream_but_rotation_does_not() {
    let zone = zone(DataplaneAuth::Required).await;
    let token = zone.token(&web_claims()).await;
    let mut envoy = zone.connect_with(Some(&token), "a", &web()).await.unwrap();
    let has_listener = |all: &higuma_testkit::Resources| all.contains_key("listener");
    wait_for(&mut envoy.resources, "a listener", TIMEOUT, has_listener).await.unwrap();

    let tokens = format!("http://{}/tokens/dataplane/default", zone.rest);
    let client = reqwest::Client::new();
    let created = client.post(format!("{tokens}/signing-keys")).send().await.unwrap();
    assert_eq!(created.status(), 201);
    let new_token = zone.token(&web_claims()).await;
    let connected = zone.connect_with(Some(&token), "a", &web()).await.unwrap();
    drop(connected);

    let id = token_id(&token);
    let mut envoy = zone.connect_with(Some(&token), "a", &web()).await.unwrap();
    wait_for(&mut envoy.resources, "a listener", TIMEOUT, has_listener).await.unwrap();
    let revoked = client.put(format!("{tokens}/revocations/{id}")).send().await.unwrap();
    assert_eq!(revoked.status(), 200);
    let error = tokio::time::timeout(TIMEOUT, envoy.closed()).await.unwrap().to_string();
    assert!(error.contains("the token is revoked"), "{error}");
    let mut envoy = zone.connect_with(Some(&new_token), "a", &web()).await.unwrap();
    wait_for(&mut envoy.resources, "a listener", TIMEOUT, has_listener).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn optional_auth_flags_proxy_without_token() {
    let zone = zone(DataplaneAuth::Optional).await;
    let mut envoy = zone.connect("a", &web()).await.unwrap();
    let has_listener = |all: &higuma_testkit::Resources| all.contains_key("listener");
    wait_for(&mut envoy.resources, "a listener", TIMEOUT, has_listener).await.unwrap();
    let overview = async || zone.rest("/meshes/default/dataplanes/_overview").await.to_string();
    let is_flagged = |text: &String| text.contains("no token or proxy certificate");
    poll_until("the proxy is flagged", TIMEOUT, overview, is_flagged).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn ingress_requires_unrevoked_zone_token() {
    let zone = zone(DataplaneAuth::Required).await;
    let ingress = json!({"type": "ZoneIngress", "name": "ingress-1", "networking": {
        "address": "127.0.0.1", "port": 10001,
        "advertisedAddress": "127.0.0.1", "advertisedPort": 10001}});
    let send = async |claims: &Value| {
        let url = format!("http://{}/tokens/zone", zone.rest);
        let response = reqwest::Client::new().post(url).json(claims).send().await.unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    };
    let claims = json!({"zone": "east", "scope": ["ingress"], "validFor": "1h"});
    let (status, token) = send(&claims).await;
    assert_eq!(status, 200, "{token}");
    for invalid in [
        json!({"zone": "west", "scope": ["ingress"], "validFor": "1h"}),
        json!({"scope": ["cp"], "validFor": "1h"}),
        json!({"validFor": "1h"}),
    ] {
        assert_eq!(send(&invalid).await.0, 400, "{invalid}");
    }
    let dataplane_token = zone.token(&web_claims()).await;
    for token in [None, Some(&*dataplane_token)] {
        let error = zone.rejection(token, &ingress).await;
        assert!(error.contains("higuma generate zone-token"), "{error}");
    }
    let error = zone.rejection(Some(&token), &web()).await;
    assert!(error.contains("higuma generate dataplane-token"), "{error}");
    let mut envoy = zone.connect_with(Some(&token), "i", &ingress).await.unwrap();
    let listed = async || zone.rest("/zoneingresses").await["total"].clone();
    poll_until("registration", TIMEOUT, listed, |total| *total == 1).await.unwrap();
    let is_configured = |status: &Value| status["items"][0]["higuma"]["upToDate"] == true;
    let overview = async || zone.rest("/zoneingresses/_overview").await;
    poll_until("the first configuration", TIMEOUT, overview, is_configured).await.unwrap();

    let url = format!("http://{}/tokens/zone/revocations/{}", zone.rest, token_id(&token));
    assert_eq!(reqwest::Client::new().put(url).send().await.unwrap().status(), 200);
    // After 30 s, the periodic check would close the stream too.
    let closed = tokio::time::timeout(Duration::from_secs(20), envoy.closed());
    let error = closed.await.expect("the stream closes at once").to_string();
    assert!(error.contains("is revoked"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_token_is_rejected_and_closes_stream() {
    let zone = zone(DataplaneAuth::Required).await;
    let mut short = web_claims();
    short["validFor"] = json!("6s");
    let token = zone.token(&short).await;
    let mut envoy = zone.connect_with(Some(&token), "a", &web()).await.unwrap();
    let has_listener = |all: &higuma_testkit::Resources| all.contains_key("listener");
    wait_for(&mut envoy.resources, "a listener", TIMEOUT, has_listener).await.unwrap();
    let send = async || zone.post_with(Some(&token), "/bootstrap", &bootstrap()).await;
    poll_until("token expiry", TIMEOUT, send, |(status, _)| *status == 401).await.unwrap();
    // Changing the mesh's secrets makes its streams reauthenticate immediately.
    let keys = format!("http://{}/tokens/dataplane/default/signing-keys", zone.rest);
    assert_eq!(reqwest::Client::new().post(keys).send().await.unwrap().status(), 201);
    let error = tokio::time::timeout(TIMEOUT, envoy.closed()).await.unwrap().to_string();
    assert!(error.contains("token expired at"), "{error}");
}
