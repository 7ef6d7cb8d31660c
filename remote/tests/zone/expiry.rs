//! Tests of advance warnings for expiring credentials.

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine as _};

use super::limits::{issue, open, proxy, token, zone};
use super::*;

const METRIC: &str = "higuma_credential_expiry_timestamp_seconds";
const ALERTS: &str = include_str!("../../../deploy/prometheus/alerts.yml");

async fn notices(zone: &Zone, until: impl Fn(&String) -> bool) -> String {
    let list = async || zone.rest("/_credentials").await.to_string();
    poll_until("the notices", TIMEOUT, list, until).await.unwrap()
}

/// Stores a CA in Secrets, and returns a Mesh that uses it.
async fn provide_ca(zone: &Zone, validity: Duration) -> Value {
    let ca = Authority::generate("own", validity).unwrap();
    for (name, pem) in [("cert", ca.certificate_pem()), ("key", &ca.key_pem())] {
        let data = BASE64_STANDARD.encode(pem);
        let secret = json!({"type": "Secret", "mesh": "default", "name": name, "data": data});
        assert_eq!(zone.put(&format!("/meshes/default/secrets/{name}"), &secret).await.0, 201);
    }
    json!({"type": "Mesh", "name": "default", "mtls": {"enabledBackend": "own", "backends": [
        {"name": "own", "type": "provided", "conf": {"cert": {"secret": "cert"}, "key": {"secret": "key"}}}]}})
}

#[tokio::test(flavor = "multi_thread")]
async fn every_credential_has_metric_alert_and_warning() {
    let (zone, http) = (zone(1 << 20).await, reqwest::Client::new());
    let mesh = provide_ca(&zone, 29 * DAY).await;
    let preview = http.post(format!("http://{}/_transactions?dry-run=true", zone.rest));
    let preview = preview.json(&json!({"operations": [{"put": mesh}]})).send().await.unwrap();
    for response in
        [preview.text().await.unwrap(), zone.put("/meshes/default", &mesh).await.1.to_string()]
    {
        assert!(response.contains("the mesh CA default/own expires at"), "{response}");
    }
    let user = issue(&zone, "user", json!({"name": "a\"nn", "validFor": "6d"})).await;
    http.get(format!("http://{}/who-am-i", zone.rest)).bearer_auth(user).send().await.unwrap();
    let _later =
        open(&zone, &token(&zone, "api", "8d").await, &proxy("api", 1), [0, 0]).await.unwrap();
    let _soon = open(&zone, &token(&zone, "web", "6d").await, &web(), [0, 0]).await.unwrap();
    let ingress = json!({"type": "ZoneIngress", "name": "in", "networking": {"address": "127.0.0.1",
        "port": 10001, "advertisedAddress": "127.0.0.1", "advertisedPort": 10001}});
    let token = issue(&zone, "zone", json!({"scope": ["ingress"], "validFor": "6d"})).await;
    let mut ingress = zone.connect_with(Some(&token), "i", &ingress).await.unwrap();

    let warnings = tokio::select! {
        all = notices(&zone, |all| all.contains("zone token")) => all.to_lowercase(),
        error = ingress.closed() => panic!("the ingress was disconnected: {error:#}"),
    };
    assert!(!warnings.contains("service/api"), "{warnings}");
    let metrics = http.get(format!("http://{}/metrics", zone.diagnostics)).send().await.unwrap();
    let metrics = metrics.text().await.unwrap();
    let rules: Vec<_> =
        ALERTS.lines().filter_map(|line| line.trim().strip_prefix("expr: ")).collect();
    for rule in &rules {
        let name = rule.split([' ', '{']).next().unwrap();
        assert!(metrics.contains(&format!("# TYPE {name} gauge")), "{name} is not exported");
    }
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    for (kind, name, days_left, days_ahead) in [
        ("mesh_ca", "default/own", 29, 30),
        ("control_plane_ca", "/", 1, 30),
        ("control_plane_certificate", "/", 1, 7),
        ("user_token", "a_nn", 6, 7),
        ("dataplane_token", "default/service/web", 6, 7),
        ("zone_token", "ingress/", 6, 7),
    ] {
        assert!(
            warnings.contains(&format!("the {} ", kind.replace('_', " "))),
            "{kind}: {warnings}"
        );
        let series = format!("{METRIC}{{kind=\"{kind}\",name=\"{name}");
        let line = metrics.lines().find(|line| line.starts_with(&series)).expect(&series);
        let expires: u64 = line.rsplit(' ').next().unwrap().parse().unwrap();
        assert!(expires.abs_diff(now + days_left * DAY.as_secs()) < 600, "{line}");
        let rule = rules.iter().find(|rule| rule.split(['"', '|']).any(|word| word == kind));
        assert!(
            rule.expect(kind).ends_with(&format!("- time() < {days_ahead} * 86400")),
            "{rule:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_expired_mesh_ca_with_remedy() {
    let zone = zone(1 << 20).await;
    let token = token(&zone, "web", "30d").await;
    let mesh = provide_ca(&zone, Duration::from_secs(5)).await;
    assert_eq!(zone.put("/meshes/default", &mesh).await.0, 200);
    notices(&zone, |all| all.contains("the mesh CA default/own expired at")).await;
    let _envoy = zone.connect_with(Some(&token), "a", &web()).await.unwrap();
    let overview = async || zone.rest("/meshes/default/dataplanes/_overview").await.to_string();
    poll_until("the reason", TIMEOUT, overview, |text| text.contains("replace the CA"))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_rejected_proxy_only_for_its_own_token() {
    let zone = zone(1 << 20).await;
    let (expired, revoked) = (token(&zone, "api", "1s").await, token(&zone, "web", "30d").await);
    let valid = token(&zone, "web", "30d").await;
    let _first = open(&zone, &revoked, &proxy("web", 1), [0, 0]).await.unwrap();
    let _second = open(&zone, &valid, &proxy("web", 2), [0, 0]).await.unwrap();
    let claims = BASE64_URL_SAFE_NO_PAD.decode(revoked.split('.').nth(1).unwrap()).unwrap();
    let claims: Value = serde_json::from_slice(&claims).unwrap();
    let path = format!("/tokens/dataplane/default/revocations/{}", claims["jti"].as_str().unwrap());
    assert_eq!(zone.put(&path, &json!({})).await.0, 200);
    notices(&zone, |all| all.contains("web-1") && all.contains("is revoked")).await;

    let (signed, signature) =
        (revoked.rsplit_once('.').unwrap().0, valid.rsplit_once('.').unwrap().1);
    let forged = format!("{signed}.{signature}");
    for (token, document) in
        [(&forged, proxy("web", 3)), (&revoked, proxy("pay", 4)), (&revoked, proxy("web", 2))]
    {
        open(&zone, token, &document, [0, 0]).await.unwrap_err();
    }
    let bootstrap = json!({"instance": "a", "dataplane": proxy("api", 5), "adminAddress": "127.0.0.1",
        "adminPort": 9901, "controlPlanes": ["127.0.0.1:5678"]});
    let status = async || zone.post_with(Some(&expired), "/bootstrap", &bootstrap).await.0;
    poll_until("the token expires", TIMEOUT, status, |status| *status == 401).await.unwrap();
    assert_eq!(status().await, 401);
    let all = notices(&zone, |all| all.contains("api-5") && all.contains("expired at")).await;
    assert_eq!(all.matches("\"rejected\":true").count(), 2, "{all}");

    let _renewed = open(&zone, &valid, &proxy("web", 1), [0, 0]).await.unwrap();
    notices(&zone, |all| !all.contains("web-1")).await;
}
