//! Certificate verification between real Envoys.

use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::ads::{Authority, ControlPlane};
use crate::cases::state;
use crate::process::{Envoy, admin};
use crate::traffic::{ALLOW, Client, MESH, api, host, serve, web};

/// Returns the number of connections that an Envoy rejected for an untrusted certificate.
async fn verify_failures(host: &str) -> u64 {
    let stats = admin(host, "/stats?filter=ssl.fail_verify_error").await;
    let counts = stats.lines().filter_map(|line| line.split_once("ssl.fail_verify_error: "));
    counts.map(|(_, count)| count.parse::<u64>().unwrap()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inbound_rejects_certificate_of_another_mesh() {
    let authority = Arc::new(Authority::new());
    let mut foreign_ca = Authority::named("another mesh");
    // The caller trusts both CAs, so the rejection must come from the inbound.
    foreign_ca.trusted.push_str(&authority.pem);
    let foreign_ca = Arc::new(foreign_ca);
    let (api_host, web_host, foreign_host) = (host(), host(), host());
    let mut apps = JoinSet::new();
    serve(&mut apps, TcpListener::bind((api_host.as_str(), 18080)).await.unwrap(), "api");
    let api = api("api-1", &api_host);
    let local = state(1, "east", &[MESH, ALLOW, &web(&web_host), &api]);
    let local = ControlPlane::start("east", local, &authority).await;
    // The same identity, signed by another mesh's CA.
    let foreign = state(1, "east", &[MESH, ALLOW, &web(&foreign_host), &api]);
    let foreign = ControlPlane::start("east", foreign, &foreign_ca).await;
    let _envoys = [
        Envoy::start("default", "api-1", &api_host, &local, &authority.pem),
        Envoy::start("default", "web-1", &web_host, &local, &authority.pem),
        Envoy::start("default", "web-1", &foreign_host, &foreign, &foreign_ca.pem),
    ];
    local.wait_converged(&["default.api-1", "default.web-1"]).await;
    foreign.wait_converged(&["default.web-1"]).await;
    let mut web = Client::connect(&web_host, 9001).await;
    assert_eq!(web.get().await, (200, "api".to_owned()));
    assert_eq!(verify_failures(&api_host).await, 0);
    let mut foreign_client = Client::connect(&foreign_host, 9001).await;
    let (status, body) = foreign_client.get().await;
    assert_eq!(status, 503, "{body}");
    assert!(verify_failures(&api_host).await > 0, "the inbound rejects the certificate");
    assert_eq!(web.get().await, (200, "api".to_owned()), "trusted callers still work");
}

/// Each zone has its own intermediate CA, although the root has path length 0.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_certificate_of_revoked_zone_ca() {
    let root = Authority::new();
    let [mut east, west, north] = ["east", "west", "north"].map(|zone| root.zone_ca(zone));
    east.revoked = [root.revoke(&[&north]), east.revoke(&[]), west.revoke(&[])].concat();
    let hosts = [host(), host(), host()];
    let [api_host, west_host, north_host] = &hosts;
    let mut apps = JoinSet::new();
    serve(&mut apps, TcpListener::bind((api_host.as_str(), 18080)).await.unwrap(), "api");
    let api = api("api-1", api_host);
    let mut envoys = Vec::new();
    let mut planes = Vec::new();
    for (authority, host, name) in
        [(east, api_host, "api-1"), (west, west_host, "web-1"), (north, north_host, "web-1")]
    {
        let state = state(1, "east", &[MESH, ALLOW, &web(host), &api]);
        let plane = ControlPlane::start("east", state, &Arc::new(authority)).await;
        envoys.push(Envoy::start("default", name, host, &plane, &root.pem));
        plane.wait_converged(&[&format!("default.{name}")]).await;
        planes.push(plane);
    }
    assert_eq!(Client::connect(west_host, 9001).await.get().await, (200, "api".to_owned()));
    assert_eq!(verify_failures(api_host).await, 0);
    assert_eq!(Client::connect(north_host, 9001).await.get().await.0, 503);
    assert!(verify_failures(api_host).await > 0, "the inbound rejects the certificate");
}
