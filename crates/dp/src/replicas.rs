//! `POST /replicas`: discovers the zone's replicas and its revoked certificates.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{ControlPlane, ProxyDocument};

/// Membership changes are rare. This is also how long a revocation may go unnoticed.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Replicas {
    control_planes: Vec<SocketAddr>,
    /// Whether the list contains every replica.
    complete: bool,
    /// Whether the zone mirrors its proxies to Kuma.
    #[serde(default)]
    mirrored: bool,
}

/// Keeps the addresses of `control_plane` up to date.
pub(crate) async fn discover(control_plane: &ControlPlane, document: &ProxyDocument) -> Infallible {
    let body = json!({"mesh": document.mesh, "name": document.name});
    loop {
        // Query all replicas, because a compromised one would not report its own revocation.
        let addresses = control_plane.resolve().await;
        let lists = join_all(addresses.iter().map(|addr| fetch(control_plane, addr, &body))).await;
        let lists: Vec<_> = lists.into_iter().flatten().collect();
        if !lists.is_empty() {
            control_plane.set_mirrored(lists.iter().any(|list| list.mirrored));
        }
        let complete = lists.iter().any(|list| list.complete);
        let lists = lists.into_iter().filter(|list| list.complete == complete);
        let mut found: Vec<_> = lists.flat_map(|list| list.control_planes).collect();
        if !complete {
            found.extend(control_plane.discovered());
        }
        control_plane.set_discovered(found);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn fetch(control_plane: &ControlPlane, address: &str, body: &Value) -> Option<Replicas> {
    let connection = control_plane.connect(address).await.ok()?;
    let response = connection.post("/replicas", body).await.ok()?;
    let mut replicas: Replicas = serde_json::from_slice(&response.body).ok()?;
    replicas.complete &= !connection.is_degraded();
    Some(replicas)
}
