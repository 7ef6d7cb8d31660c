//! Tests of authorization and limits for open watches.

use std::time::Duration;

use axum::body::Body;
use http_body_util::BodyExt;
use serde_json::json;
use tower::ServiceExt;

use crate::Server;
use crate::tokens::{id, remote_request};

/// Longer than the heartbeat interval.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Reads a watch until it contains `needle` or closes.
async fn read_until(watch: &mut Body, needle: &str) -> String {
    let mut text = String::new();
    while !text.contains(needle) {
        match tokio::time::timeout(TIMEOUT, watch.frame()).await.expect("an event or heartbeat") {
            Some(frame) => {
                text += std::str::from_utf8(&frame.unwrap().into_data().unwrap()).unwrap();
            }
            None => return text + "(end)",
        }
    }
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_token_closes_watch() {
    let server = Server::start().await;
    let token = server.token("ann", &["mesh-system:admin"]).await;
    let request = remote_request("GET", "/_watch", Some(&token), "");
    let mut watch = server.router.clone().oneshot(request).await.unwrap().into_body();
    server.put("/meshes/before", json!({"type": "Mesh", "name": "before"})).await;
    read_until(&mut watch, "\"before\"").await;

    let revoked = format!("/tokens/user/revocations/{}", id(&token));
    assert_eq!(server.call("PUT", &revoked, &[], "").await.status, 200);
    server.put("/meshes/after", json!({"type": "Mesh", "name": "after"})).await;
    let rest = read_until(&mut watch, "(end)").await;
    assert!(rest.contains("event: ended\ndata: {\"reason\":\"the token is revoked\"}"), "{rest}");
    assert!(rest.ends_with("(end)") && !rest.contains("after"), "{rest}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_user_cannot_take_all_watches_or_request_memory() {
    let server = Server::start().await;
    let ann = server.token("ann", &["mesh-system:admin"]).await;
    let bob = server.token("bob", &["mesh-system:admin"]).await;
    let watch =
        |token| server.router.clone().oneshot(remote_request("GET", "/_watch", Some(token), ""));
    let mut watches = Vec::new();
    for _ in 0..512 {
        watches.push(watch(&ann).await.unwrap());
    }
    assert_eq!(watch(&ann).await.unwrap().status(), 503);
    assert_eq!(watch(&bob).await.unwrap().status(), 200);

    let unfinished = (0..50).map(|_| {
        let body = Body::from_stream(futures::stream::pending::<std::io::Result<String>>());
        let request = remote_request("PUT", "/meshes/a", Some(&ann), "").map(|_| body);
        Box::pin(server.router.clone().oneshot(request))
    });
    let (first, _, _pending) = futures::future::select_all(unfinished).await;
    assert_eq!(first.unwrap().status(), 503);
    let put = remote_request("PUT", "/meshes/b", Some(&bob), r#"{"type":"Mesh","name":"b"}"#);
    assert_eq!(server.head(put).await.0, 201);
}
