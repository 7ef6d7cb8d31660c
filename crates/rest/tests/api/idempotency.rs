//! Tests of `Idempotency-Key` across nodes, leader changes and full restarts.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use higuma_store::{Consistency, Options, SecretsKeys, Store, Timers};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::{PERMISSION, Server, TestResponse, mesh, permission};

/// Far longer than an election with the default timers on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

fn is_same(left: &TestResponse, right: &TestResponse) -> bool {
    let fields = |a: &TestResponse| (a.status, a.etag.clone(), a.version, a.body.clone());
    fields(left) == fields(right)
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_replays_first_response() {
    let server = Server::start().await;
    server.put("/meshes/default", mesh()).await;
    let (text, other) = (permission("backend").to_string(), permission("billing").to_string());
    let put = |key: &'static str, body: &str| {
        let body = body.to_owned();
        let server = &server;
        async move { server.call("PUT", PERMISSION, &[("idempotency-key", key)], &body).await }
    };
    let first = put("one", &text).await;
    assert_eq!((first.status.as_u16(), first.replayed), (201, false));
    assert_eq!(first.etag, Some(format!("\"{}\"", first.version)));
    let retry = put("one", &text).await;
    assert!(retry.replayed && is_same(&first, &retry), "{}", retry.body);

    let unchanged = put("same", &text).await;
    assert_eq!((unchanged.status.as_u16(), &unchanged.etag), (200, &first.etag));
    let changed = server.call("PUT", PERMISSION, &[], &other).await;
    for (key, earlier) in [("one", &first), ("same", &unchanged)] {
        let retried = put(key, &text).await;
        assert!(
            retried.replayed && is_same(earlier, &retried),
            "{key}: a retry must not undo the change"
        );
    }
    let now = server.get(PERMISSION).await;
    assert_eq!(now.etag, changed.etag);

    let reused = put("one", &other).await;
    assert_eq!(reused.status, 422, "{}", reused.body);
    assert!(reused.body["detail"].as_str().unwrap().contains("use a new key"));
    let method = server.call("DELETE", PERMISSION, &[("idempotency-key", "one")], "").await;
    assert_eq!(method.status, 422);
    assert_eq!(put("a b", &text).await.status, 400);

    let delete = || server.call("DELETE", PERMISSION, &[("idempotency-key", "gone")], "");
    let deleted = delete().await;
    assert_eq!(deleted.status, 200);
    let retry = delete().await;
    assert!(retry.replayed && is_same(&deleted, &retry), "a retried delete must not return 404");

    // Rejected requests are not recorded.
    let key = [("idempotency-key", "later"), ("if-match", "*")];
    assert_eq!(server.call("PUT", PERMISSION, &key, &text).await.status, 412);
    server.put(PERMISSION, permission("billing")).await;
    let later = server.call("PUT", PERMISSION, &key, &text).await;
    assert_eq!((later.status.as_u16(), later.replayed), (200, false));
    let retry = server.call("PUT", PERMISSION, &key, &text).await;
    assert!(retry.replayed && is_same(&later, &retry));
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_retries_apply_once() {
    let server = Server::start().await;
    server.put("/meshes/default", mesh()).await;
    let body =
        json!({"operations": [{"put": permission("backend"), "ifAbsent": true}]}).to_string();
    let post = || server.call("POST", "/_transactions", &[("idempotency-key", "k")], &body);
    let responses = post_concurrently(post).await;
    let (first, replayed): (Vec<_>, Vec<_>) = responses.iter().partition(|a| !a.replayed);
    assert_eq!((first.len(), replayed.len()), (1, 3));
    assert!(replayed.iter().all(|response| is_same(first[0], response)));
    assert_eq!(first[0].body["operations"][0]["result"], "created");
}

async fn post_concurrently<F: Future<Output = TestResponse>>(
    post: impl Fn() -> F,
) -> [TestResponse; 4] {
    let (a, b, c, d) = tokio::join!(post(), post(), post(), post());
    [a, b, c, d]
}

/// A global cluster in one process.
struct Nodes {
    dir: tempfile::TempDir,
    members: BTreeMap<u64, String>,
}

impl Nodes {
    async fn new() -> Self {
        let mut members = BTreeMap::new();
        for id in 1..=3 {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            members.insert(id, listener.local_addr().unwrap().to_string());
        }
        Self { dir: tempfile::tempdir().unwrap(), members }
    }

    async fn open(&self, id: u64) -> Server {
        let path: &Path = self.dir.path();
        let address = &self.members[&id];
        let bind = async || TcpListener::bind(address).await;
        let listener = higuma_testkit::poll_until("a listener", TIMEOUT, bind, Result::is_ok);
        let store = Store::open(Options {
            data_dir: path.join(id.to_string()),
            node: id,
            members: self.members.clone(),
            listener: Some(listener.await.unwrap().unwrap()),
            tls: None,
            timers: Timers::default(),
            secrets_keys: SecretsKeys::default(),
            mutant: None,
        });
        Server::from_store(store.await.unwrap(), None)
    }

    async fn open_all(&self) -> BTreeMap<u64, Server> {
        let (a, b, c) = tokio::join!(self.open(1), self.open(2), self.open(3));
        let nodes = BTreeMap::from([(1, a), (2, b), (3, c)]);
        leader(&nodes).await;
        nodes
    }
}

async fn leader(nodes: &BTreeMap<u64, Server>) -> u64 {
    let find_leader = async || {
        let node = nodes.values().next()?;
        node.store.read(Consistency::Linearizable).await.ok()?;
        node.store.leader().filter(|leader| nodes.contains_key(leader))
    };
    higuma_testkit::poll_until("a leader", TIMEOUT, find_leader, Option::is_some)
        .await
        .unwrap()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_applies_once_across_nodes_and_leaders() {
    let lab = Nodes::new().await;
    let mut nodes = lab.open_all().await;
    let body = json!({"operations": [{"put": mesh()}, {"put": permission("backend")}]}).to_string();
    let send = async |server: &Server| -> TestResponse {
        let key = [("idempotency-key", "4f1d5a0e-transfer")];
        let sent = async || server.call("POST", "/_transactions", &key, &body).await;
        // Clients retry 503 and 504 with the same key.
        let done = |response: &TestResponse| response.status.is_success();
        higuma_testkit::poll_until("a response", TIMEOUT, sent, done).await.unwrap()
    };
    let first = send(&nodes[&1]).await;
    assert!(!first.replayed);
    for server in nodes.values() {
        let retry = send(server).await;
        assert!(retry.replayed && is_same(&first, &retry), "{}", retry.body);
    }
    let old_leader = leader(&nodes).await;
    nodes.remove(&old_leader).unwrap().store.shutdown().await;
    let change = permission("billing").to_string();
    let survivor = nodes.values().next().unwrap();
    let changed = async || survivor.call("PUT", PERMISSION, &[], &change).await.status;
    higuma_testkit::poll_until("a write", TIMEOUT, changed, |s| s.is_success()).await.unwrap();
    for server in nodes.values() {
        let retry = send(server).await;
        assert!(retry.replayed && is_same(&first, &retry), "under a new leader: {}", retry.body);
    }
    for server in nodes.values() {
        server.store.shutdown().await;
    }
    drop(nodes);

    let nodes = lab.open_all().await;
    for server in nodes.values() {
        let retry = send(server).await;
        assert!(retry.replayed && is_same(&first, &retry), "after a restart: {}", retry.body);
        let stored: Value = server.get(PERMISSION).await.body;
        let service = &stored["destinations"][0]["match"]["kuma.io/service"];
        assert_eq!(service, "billing", "the retry undid nothing");
    }
    for server in nodes.values() {
        server.store.shutdown().await;
    }
}
