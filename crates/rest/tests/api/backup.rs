//! `GET /_backup`.

use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::http::Request;
use higuma_model::{Loopback, Role, Snapshot};
use higuma_rest::{Api, NoProgress, Slots, router};
use higuma_store::{Backup, BackupVerifier, SecretsKeys, SupportedVersions};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tower::ServiceExt;

use super::{FakeAuthority, PERMISSION, QUOTA, Server, from_localhost, mesh, permission};

async fn body(server: &Server, path: &str) -> (u16, u64, Bytes) {
    let request = Request::get(path).body(Body::empty()).unwrap();
    let response = server.router.clone().oneshot(from_localhost(request)).await.unwrap();
    let version = response.headers()["x-higuma-version"].to_str().unwrap().parse().unwrap();
    let status = response.status().as_u16();
    (status, version, response.into_body().collect().await.unwrap().to_bytes())
}

/// Builds a permission with `sources` sources of about 280 bytes each.
fn large_permission(sources: usize) -> Value {
    let mut permission = permission("web");
    let source = json!({"match": {"kuma.io/service": "x".repeat(250)}});
    permission["sources"] = vec![source; sources].into();
    permission
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_matches_state_at_its_version() {
    let server = Server::start().await;
    // Wait for the automatic cluster version upgrade, so that the state is stable during the test.
    let mut states = server.store.watch();
    let newest =
        |state: &Arc<Snapshot>| state.cluster_version() == SupportedVersions::CURRENT.newest;
    states.wait_for(newest).await.unwrap();
    server.put("/meshes/default", mesh()).await;
    for number in 0..200 {
        let path = format!("{PERMISSION}-{number}");
        let mut permission = large_permission(2 + number / 50);
        permission["name"] = format!("p-{number}").into();
        assert_eq!(server.put(&path, permission).await.status.as_u16(), 201);
    }
    for path in ["/_backup", "/_backup?consistency=stale", "/_backup?min-version=3"] {
        let (status, version, bytes) = body(&server, path).await;
        assert_eq!(status, 200, "{path}");
        let mut verifier = BackupVerifier::default();
        verifier.update(&bytes);
        assert!(verifier.is_valid(), "{path}");
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), &bytes).unwrap();
        let backup = Backup::read(file.path(), &SecretsKeys::default()).unwrap();
        assert_eq!(backup.state, *server.store.snapshot(), "{path}");
        assert_eq!((backup.state.version(), backup.metadata.node), (version, 1));
        assert_eq!(backup.metadata.binary_version, "0.0.0-test");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_invalid_backup_requests() {
    let server = Server::start().await;
    for (method, path, status, expected) in [
        ("POST", "/_backup", 405, "POST is not supported here; use GET"),
        ("GET", "/_backup?size=5", 400, "supports only `consistency` and `min-version`"),
        ("GET", "/_backup?colour=red", 400, "is not supported here"),
        ("GET", "/_backup?min-version=99999", 400, "99999"),
    ] {
        let response = server.call(method, path, &[], "").await;
        assert_eq!(response.status.as_u16(), status, "{path}: {}", response.body);
        assert!(response.body.to_string().contains(expected), "{path}: {}", response.body);
    }
    let api = Api {
        store: server.store.clone(),
        role: Role::Zone("east".into()),
        authority: Arc::new(FakeAuthority),
        progress: Arc::new(NoProgress),
        quotas: Arc::new(higuma_model::Quotas::new(QUOTA, Vec::new())),
        safe_mode: false,
        kubernetes: None,
        loopback: Loopback::Denied,
        localhost_is_admin: true,
        local_credential: None,
        roles: tokio::sync::watch::channel(Arc::default()).1,
        version: "0.0.0-test",
        mutant: None,
        slots: Slots::default(),
        credentials: Default::default(),
    };
    let router = router(Arc::new(api), axum::Router::new());
    let zone = Server { _dir: None, store: server.store.clone(), router };
    let response = zone.get("/_backup").await;
    assert_eq!(response.status.as_u16(), 405);
    assert!(response.body["detail"].as_str().unwrap().contains("back up the global"));
}

/// A client that disconnects releases its slot immediately.
#[tokio::test(flavor = "multi_thread")]
async fn limits_concurrent_backups() {
    let server = Server::start().await;
    server.put("/meshes/default", mesh()).await;
    for number in 0..60 {
        let path = format!("{PERMISSION}-{number}");
        let mut permission = large_permission(240);
        permission["name"] = format!("p-{number}").into();
        let put = server.put(&path, permission).await;
        assert_eq!(put.status.as_u16(), 201, "{}", put.body);
    }
    let start = async || {
        let request = Request::get("/_backup").body(Body::empty()).unwrap();
        server.router.clone().oneshot(from_localhost(request)).await.unwrap()
    };
    let (first, second) = (start().await, start().await);
    assert_eq!((first.status().as_u16(), second.status().as_u16()), (200, 200));
    assert_eq!(start().await.status().as_u16(), 503);
    drop(first);
    let limit = std::time::Duration::from_secs(20);
    let retried =
        higuma_testkit::poll_until("a free slot", limit, start, |r| r.status() == 200).await;
    drop((retried.unwrap(), second));
}
