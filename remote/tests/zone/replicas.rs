//! Three replicas of one zone.

use higuma_rest::MemberFlag;

use super::*;

/// Replicas 1 to 3 of a zone that is on its own, with a mesh.
pub(super) async fn three() -> Vec<Zone> {
    three_with(DataplaneAuth::None, &json!({"type": "Mesh", "name": "default"})).await
}

pub(super) async fn three_with(auth: DataplaneAuth, mesh: &Value) -> Vec<Zone> {
    higuma_serve::install_crypto_provider();
    let folder = tempfile::tempdir().unwrap();
    let addresses: Vec<SocketAddr> = (0..3).map(|_| free_addr()).collect();
    let trust = tls(folder.path(), addresses.iter().map(SocketAddr::ip).collect());
    // Read once, when a replica starts.
    std::mem::forget(folder);
    let members: Vec<MemberFlag> = (1..)
        .zip(&addresses)
        .map(|(id, at)| MemberFlag { id, address: free_port(at.ip()).to_string() })
        .collect();
    let start = |node: usize| {
        let replicas = ReplicaFlags {
            node_id: Some(members[node].id),
            members: members.clone(),
            raft_port: members[node].address.parse::<SocketAddr>().ok().map(|at| at.port()),
            ..ReplicaFlags::default()
        };
        let folder = tempfile::tempdir().unwrap();
        Zone::start_at(addresses[node], folder, vec![], trust.clone(), |args| {
            args.replicas = replicas;
            args.dataplane_auth = auth;
        })
    };
    let zones: Vec<Zone> = (0..3).map(start).collect();
    let written = async || zones[0].put("/meshes/default", mesh).await;
    let written = poll_until("a mesh", PATIENCE, written, |(status, _)| *status < 300).await;
    written.unwrap_or_else(|why| panic!("{why}: {:?}", zones[0].ended.get()));
    for zone in &zones {
        assert_eq!(zone.rest("/meshes/default").await["name"], "default");
        let url = format!("http://{}/ready", zone.diagnostics);
        let ready = async || zone.send(reqwest::Client::new().get(&url)).await.1;
        poll_until("a quorum", PATIENCE, ready, |text| !text.contains("degraded")).await.unwrap();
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
async fn any_replica_serves_any_proxy_and_one_of_them_speaks_for_it() {
    let zones = three().await;
    let mut held = Vec::new();
    for (zone, name) in zones.iter().zip(["a", "b", "c"]) {
        let port = 18000 + u16::from(name.as_bytes()[0]);
        held.push(zone.connect(name, &proxy(name, port)).await.unwrap());
    }
    for zone in &zones {
        let all = async || zone.dataplanes().await;
        poll_until("all proxies", PATIENCE, all, |all| *all == ["a", "b", "c"]).await.unwrap();
        // The leader has given them addresses.
        for name in ["a.mesh", "b.mesh", "c.mesh"] {
            let resolved = async || zone.resolve(name).await.unwrap();
            poll_until(name, PATIENCE, resolved, Option::is_some).await.unwrap();
        }
    }
    let mut other = zones[1].connect("x", &proxy("a", 18500)).await.unwrap();
    let refused = other.ended().await.to_string();
    assert!(refused.contains("held by another running proxy"), "{refused}");

    // Its Envoy moves on to another replica; the first one's stream ends later.
    let mut moved = zones[1].connect("a", &proxy("a", 18097)).await.unwrap();
    let any = |all: &higuma_testkit::Resources| all.contains_key("listener");
    wait_for(&mut moved.resources, "its listeners", PATIENCE, any).await.unwrap();
    drop(held.remove(0));
    let leave = json!({"mesh": "default", "name": "a", "instance": "a"});
    assert_eq!(zones[0].post("/leave", &leave).await.0, 404, "it is not there");
    assert_eq!(zones[1].post("/leave", &leave).await, (200, json!({"confirmed": true})));
    assert_eq!(zones[2].dataplanes().await, ["b", "c"]);
}
