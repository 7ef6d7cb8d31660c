//! Real Envoys and the certificates that they show each other.

use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::ads::{Authority, ControlPlane};
use crate::cases::state;
use crate::running::{Envoy, admin};
use crate::traffic::{ALLOW, Client, MESH, api, host, serve, web};

/// How many connections an Envoy refused since their certificate was not of a CA that it trusts.
async fn certificates_refused(host: &str) -> u64 {
    let answer = admin(host, "/stats?filter=ssl.fail_verify_error").await;
    let counts = answer.lines().filter_map(|line| line.split_once("ssl.fail_verify_error: "));
    counts.map(|(_, count)| count.parse::<u64>().unwrap()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_inbound_takes_only_certificates_of_its_own_mesh() {
    let authority = Arc::new(Authority::new());
    let mut another = Authority::named("another mesh");
    // The caller would take either: it is the inbound that has to refuse.
    another.trusted.push_str(&authority.pem);
    let another = Arc::new(another);
    let (api_host, web_host, stranger_host) = (host(), host(), host());
    let mut apps = JoinSet::new();
    serve(&mut apps, TcpListener::bind((api_host.as_str(), 18080)).await.unwrap(), "api");
    let api = api("api-1", &api_host);
    let own = state(1, "east", &[MESH, ALLOW, &web(&web_host), &api]);
    let own = ControlPlane::start("east", own, &authority).await;
    // The same names in all it says of itself, and signed by another mesh's CA.
    let foreign = state(1, "east", &[MESH, ALLOW, &web(&stranger_host), &api]);
    let foreign = ControlPlane::start("east", foreign, &another).await;
    let _envoys = [
        Envoy::start("default", "api-1", &api_host, &own, &authority.pem),
        Envoy::start("default", "web-1", &web_host, &own, &authority.pem),
        Envoy::start("default", "web-1", &stranger_host, &foreign, &another.pem),
    ];
    own.converged(&["default.api-1", "default.web-1"]).await;
    foreign.converged(&["default.web-1"]).await;
    let mut web = Client::connect(&web_host, 9001).await;
    assert_eq!(web.get().await, (200, "api".to_owned()));
    assert_eq!(certificates_refused(&api_host).await, 0);
    let mut stranger = Client::connect(&stranger_host, 9001).await;
    let (status, body) = stranger.get().await;
    assert_eq!(status, 503, "{body}");
    assert!(certificates_refused(&api_host).await > 0, "by the inbound, for the certificate");
    assert_eq!(web.get().await, (200, "api".to_owned()), "and goes on with its own");
}

/// Each zone signs with a CA of its own, below a root that by its letter has none below it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_of_a_zone_are_good_until_its_ca_is_revoked() {
    let root = Authority::new();
    let [mut east, west, north] = ["east", "west", "north"].map(|zone| root.of_zone(zone));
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
        plane.converged(&[&format!("default.{name}")]).await;
        planes.push(plane);
    }
    assert_eq!(Client::connect(west_host, 9001).await.get().await, (200, "api".to_owned()));
    assert_eq!(certificates_refused(api_host).await, 0);
    assert_eq!(Client::connect(north_host, 9001).await.get().await.0, 503);
    assert!(certificates_refused(api_host).await > 0, "by the inbound, for the certificate");
}
