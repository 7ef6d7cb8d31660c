//! Three replicas of one zone.

use higuma_rest::MemberFlag;

use super::*;

/// Starts a standalone zone with three replicas and a mesh.
pub(super) async fn start_three() -> Vec<Zone> {
    start_three_with(DataplaneAuth::None, &json!({"type": "Mesh", "name": "default"})).await
}

pub(super) async fn start_three_with(auth: DataplaneAuth, mesh: &Value) -> Vec<Zone> {
    higuma_serve::install_crypto_provider();
    let dir = tempfile::tempdir().unwrap();
    let addresses: Vec<SocketAddr> = (0..3).map(|_| free_addr()).collect();
    let trust = tls(dir.path(), addresses.iter().map(SocketAddr::ip).collect());
    // The replicas read these files at startup.
    std::mem::forget(dir);
    let members: Vec<MemberFlag> = (1..)
        .zip(&addresses)
        .map(|(id, address)| MemberFlag { id, address: free_port(address.ip()).to_string() })
        .collect();
    let start = |node: usize| {
        let replicas = ReplicaFlags {
            node_id: Some(members[node].id),
            members: members.clone(),
            raft_port: members[node]
                .address
                .parse::<SocketAddr>()
                .ok()
                .map(|address| address.port()),
            ..ReplicaFlags::default()
        };
        let dir = tempfile::tempdir().unwrap();
        Zone::start_at(addresses[node], dir, vec![], trust.clone(), |args| {
            args.replicas = replicas;
            args.dataplane_auth = auth;
        })
    };
    let zones: Vec<Zone> = (0..3).map(start).collect();
    let written = async || zones[0].put("/meshes/default", mesh).await;
    let written = poll_until("a mesh", TIMEOUT, written, |(status, _)| *status < 300).await;
    written.unwrap_or_else(|error| panic!("{error}: {:?}", zones[0].exit.get()));
    for zone in &zones {
        assert_eq!(zone.rest("/meshes/default").await["name"], "default");
        let url = format!("http://{}/ready", zone.diagnostics);
        let ready = async || zone.send(reqwest::Client::new().get(&url)).await.1;
        poll_until("a quorum", TIMEOUT, ready, |text| !text.contains("degraded")).await.unwrap();

        // A replica lets new proxies take the names of a peer that it has yet to hear from.
        let replicas = async || zone.rest("/_progress").await["zones"]["east"]["replicas"].take();
        let all_respond = |replicas: &Value| {
            replicas.as_array().is_some_and(|all| {
                all.len() == 3 && all.iter().all(|replica| replica["silent"] != true)
            })
        };
        poll_until("all peers", TIMEOUT, replicas, all_respond).await.unwrap();
    }
    zones
}

fn proxy(name: &str, port: u16) -> Value {
    json!({"type": "Dataplane", "mesh": "default", "name": name, "networking": {
        "address": "127.0.0.1",
        "inbound": [{"port": port, "servicePort": port + 1,
            "tags": {"kuma.io/service": name, "kuma.io/protocol": "http"}}]}})
}

#[tokio::test(flavor = "multi_thread")]
async fn any_replica_serves_proxy_and_one_owns_it() {
    let zones = start_three().await;
    let mut envoys = Vec::new();
    for (zone, name) in zones.iter().zip(["a", "b", "c"]) {
        let port = 18000 + u16::from(name.as_bytes()[0]);
        envoys.push(zone.connect(name, &proxy(name, port)).await.unwrap());
    }
    for zone in &zones {
        let all = async || zone.dataplanes().await;
        poll_until("all proxies", TIMEOUT, all, |all| *all == ["a", "b", "c"]).await.unwrap();
        // The leader has allocated their VIPs.
        for name in ["a.mesh", "b.mesh", "c.mesh"] {
            let resolved = async || zone.resolve(name).await.unwrap();
            poll_until(name, TIMEOUT, resolved, Option::is_some).await.unwrap();
        }
    }
    let mut other = zones[1].connect("x", &proxy("a", 18500)).await.unwrap();
    let error = other.closed().await.to_string();
    assert!(error.contains("held by another running proxy"), "{error}");

    // Envoy moves to another replica before its first stream closes.
    let mut moved = zones[1].connect("a", &proxy("a", 18097)).await.unwrap();
    let has_listener = |all: &higuma_testkit::Resources| all.contains_key("listener");
    wait_for(&mut moved.resources, "its listeners", TIMEOUT, has_listener).await.unwrap();
    drop(envoys.remove(0));
    let url = format!("http://{}/metrics", zones[0].diagnostics);
    let metrics = async || zones[0].send(reqwest::Client::new().get(&url)).await.1;
    let has_no_proxies = |text: &String| text.lines().any(|line| line == "higuma_xds_proxies 0");
    poll_until("the end of the first stream", TIMEOUT, metrics, has_no_proxies).await.unwrap();

    let leave = json!({"mesh": "default", "name": "a", "instance": "a"});
    assert_eq!(zones[0].post("/leave", &leave).await.0, 404, "the proxy has moved");
    assert_eq!(
        zones[1].post("/leave", &leave).await,
        (200, json!({"confirmed": true, "pending": false, "mirrored": false}))
    );
    assert_eq!(zones[2].dataplanes().await, ["b", "c"]);
}
