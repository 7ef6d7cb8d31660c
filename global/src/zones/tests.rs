//! Tests with a single-node global on loopback and a zone with its own store.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use higuma_kds::inbox::{ClientInbox, Laggard, ZoneReport};
use higuma_kds::wire::Direction;
use higuma_kds::{Client, ClientState, client};
use higuma_model::spec::ZoneInsight;
use higuma_model::{ClusterId, KindSpec, Loopback, Resource, Upstream, hashed_name, testing};
use higuma_rest::{Api, BuiltinAuthority, Slots};
use higuma_serve::Peer;
use higuma_serve::axum::body::Body;
use higuma_serve::axum::http::{Request, request};
use higuma_store::{Options, SecretsKeys, Timers};
use higuma_testkit::{poll_until, wait_for};
use http_body_util::BodyExt;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::*;

mod confirmation;
mod drain;
mod limits;
mod replacement;
mod revocation;

/// A generous timeout that allows for busy machines.
const TIMEOUT: Duration = Duration::from_secs(30);

async fn store(dir: &tempfile::TempDir) -> Store {
    let store = Store::open(Options {
        data_dir: dir.path().to_owned(),
        node: 1,
        members: BTreeMap::from([(1, "127.0.0.1:1".to_owned())]),
        listener: None,
        tls: None,
        timers: Timers::default(),
        secrets_keys: SecretsKeys::default(),
        mutant: None,
    })
    .await
    .unwrap();
    store.read(Consistency::Linearizable).await.unwrap();

    // A new cluster raises its version in the background, which changes how writes are applied.
    let newest = higuma_store::SupportedVersions::CURRENT.newest;
    let is_upgraded = |state: &Arc<Snapshot>| state.cluster_version() == newest;
    wait_for(&mut store.watch(), "the cluster version", TIMEOUT, is_upgraded).await.unwrap();
    store
}

async fn put<T: KindSpec + serde::Serialize>(store: &Store, role: Role, name: &str, spec: &T) {
    let mesh = if T::KIND == Kind::Dataplane { "default" } else { "" };
    let draft = role.draft(mesh, name, spec).unwrap();
    let (id, at) = request_id(&store.snapshot());
    let (preconditions, checks, operations) = (vec![], vec![], vec![Operation::Put(draft)]);
    let options = WriteOptions::default();
    let writer = role.owner();
    let put = Transaction { id, at, writer, preconditions, checks, operations, options };
    store.write(&put).await.unwrap();
}

/// A global node.
struct Global {
    _dir: tempfile::TempDir,
    store: Store,
    registry: ZoneRegistry,
    address: SocketAddr,
    rest: higuma_serve::axum::Router,
    _tasks: JoinSet<anyhow::Result<()>>,
}

impl Global {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = store(&dir).await;
        let registry = ZoneRegistry::new(store.clone());
        let (mut tasks, stop) = (JoinSet::new(), CancellationToken::new());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let routes = higuma_kds::server(store.watch(), Arc::new(registry.clone()), stop.clone());
        tasks.spawn(crate::kds::serve(
            listener,
            routes,
            registry.clone(),
            None,
            None,
            stop.clone(),
        ));
        tasks.spawn(run_insights(registry.clone(), stop));
        let api = Arc::new(Api {
            store: store.clone(),
            role: Role::Global,
            authority: Arc::new(BuiltinAuthority),
            progress: Arc::new(registry.reports.clone()),
            quotas: Arc::default(),
            safe_mode: false,
            kubernetes: None,
            loopback: Loopback::Denied,
            localhost_is_admin: true,
            local_credential: None,
            roles: watch::channel(Arc::default()).1,
            version: "0.0.0-test",
            mutant: None,
            slots: Slots::default(),
            credentials: Default::default(),
        });
        let rest = router(api, registry.clone());
        Self { _dir: dir, store, registry, address, rest, _tasks: tasks }
    }

    async fn call(&self, method: &str, path: &str) -> Value {
        self.send(method, path, Body::empty()).await
    }

    async fn send(&self, method: &str, path: &str, body: Body) -> Value {
        self.respond(Request::builder().method(method).uri(path), body).await
    }

    /// Posts an empty object with an `Idempotency-Key`.
    async fn post_with_key(&self, path: &str, key: &str) -> Value {
        self.respond(Request::post(path).header("idempotency-key", key), "{}".into()).await
    }

    async fn respond(&self, request: request::Builder, body: Body) -> Value {
        let peer = Peer { addr: "127.0.0.1:9".parse().unwrap(), tls: false, certificate: None };
        let request = request.extension(peer).header("content-type", "application/json");
        let request = request.body(body).unwrap();
        let response = self.rest.clone().oneshot(request).await.unwrap();
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        serde_json::from_slice(&bytes).unwrap()
    }

    async fn wait_until(
        &self,
        description: &str,
        predicate: impl Fn(&Snapshot) -> bool,
    ) -> Arc<Snapshot> {
        let mut states = self.store.watch();
        wait_for(&mut states, description, TIMEOUT, |state| predicate(state)).await.unwrap()
    }

    async fn wait_for_response(&self, path: &str, predicate: impl Fn(&Value) -> bool) -> Value {
        let probe = || self.call("GET", path);
        poll_until(path, TIMEOUT, probe, |response| predicate(response)).await.unwrap()
    }
}

/// A minimal zone control plane: a store and a KDS client.
struct TestZone {
    dir: tempfile::TempDir,
    store: Store,
    states: watch::Receiver<ClientState>,
    reports: watch::Sender<ZoneReport>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

struct TestInbox(Store);

#[tonic::async_trait]
impl Inbox for TestInbox {
    async fn apply(&self, batch: Batch) -> Result<(), InboxError> {
        let (received, _) = batch.into_received();
        let (id, at) = request_id(&self.0.snapshot());
        let (preconditions, checks, options) = (vec![], vec![], WriteOptions::default());
        let operations = vec![Operation::Receive(received)];
        let writer = Owner::zone("east");
        let receive = Transaction { id, at, writer, preconditions, checks, operations, options };
        self.0.write(&receive).await.map(drop).map_err(|e| InboxError::Rejected(e.to_string()))
    }

    async fn read_index(&self) -> Option<u64> {
        Some(self.0.snapshot().version())
    }
}

#[tonic::async_trait]
impl ClientInbox for TestInbox {
    async fn revoke(&self, _: ZoneRevocations) -> Result<(), InboxError> {
        Ok(())
    }

    async fn recover_owned(&self, owned: Vec<Resource>) -> Result<(), InboxError> {
        let (id, at) = request_id(&self.0.snapshot());
        let operations = owned.into_iter().map(|resource| {
            let Resource { key, audience, labels, spec, status, .. } = resource;
            Operation::Put(higuma_model::Draft { key, audience, labels, spec, status })
        });
        let (operations, writer) = (operations.collect(), Owner::zone("east"));
        let (preconditions, checks, options) = (vec![], vec![], WriteOptions::default());
        let put = Transaction { id, at, writer, preconditions, checks, operations, options };
        self.0.write(&put).await.map(drop).map_err(|e| InboxError::Rejected(e.to_string()))
    }
}

impl TestZone {
    async fn start(global: &Global) -> Self {
        Self::start_at(global, None).await
    }

    /// Starts a zone that has already synced up to `position`.
    async fn start_at(global: &Global, position: Option<Upstream>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = store(&dir).await;
        if let Some(position) = position {
            let batch = Batch {
                direction: Direction::ToZone("east".into()),
                position,
                from: None,
                replaces: None,
                upserts: vec![],
                removed: vec![],
                rejected: vec![],
                is_partial: false,
                adoption_part: None,
            };
            TestInbox(store.clone()).apply(batch).await.unwrap();
        }
        let spec: higuma_model::spec::Dataplane = testing::dataplane("web-1")
            .tag("kuma.io/service", "web")
            .inbound(8080)
            .resource(Owner::zone("east"), 1)
            .decode()
            .unwrap();
        put(&store, Role::Zone("east".into()), "web-1", &spec).await;
        Self::run(global, dir, store)
    }

    /// Starts a zone from an existing store.
    fn run(global: &Global, dir: tempfile::TempDir, store: Store) -> Self {
        let (reports, received) = watch::channel(ZoneReport::default());
        let stop = CancellationToken::new();
        let (adoption, task) = client(Client {
            zone: "east".into(),
            globals: vec![global.address.to_string()],
            tls: None,
            pinned: None,
            snapshots: store.watch(),
            inbox: Arc::new(TestInbox(store.clone())),
            reports: received,
            mutant: None,
            stop: stop.clone(),
        })
        .unwrap();
        let states = adoption.states();
        let mut tasks = JoinSet::new();
        tasks.spawn(task);
        Self { dir, store, states, reports, stop, tasks }
    }

    async fn disconnect(mut self) -> (tempfile::TempDir, Store) {
        self.stop.cancel();
        self.tasks.join_next().await.unwrap().unwrap();
        (self.dir, self.store)
    }

    async fn wait_for_error(&mut self, text: &str) {
        let has_error = |state: &ClientState| format!("{state:?}").contains(text);
        wait_for(&mut self.states, text, TIMEOUT, has_error).await.unwrap();
    }
}

fn online(state: &Snapshot) -> Option<bool> {
    let insight = state.get(&Key::new(Kind::ZoneInsight, "", "east"))?;
    Some(insight.decode::<ZoneInsight>().unwrap().is_online())
}

fn web_key() -> Key {
    let labels = [("kuma.io/zone".to_owned(), "east".to_owned())].into();
    Key::new(Kind::Dataplane, "default", &hashed_name("default", "web-1", &labels))
}

#[tokio::test(flavor = "multi_thread")]
async fn tracks_zone_connect_and_disconnect() {
    let global = Global::start().await;
    let zone_cp = TestZone::start(&global).await;
    global.wait_until("online", |state| online(state) == Some(true)).await;
    let state = global.wait_until("the Dataplane", |state| state.get(&web_key()).is_some()).await;
    let web = state.get(&web_key()).unwrap();
    assert_eq!((&web.owner, web.display_name()), (&Owner::zone("east"), "web-1"));
    let bound = state.cursor("east").unwrap();
    assert_eq!(bound.cluster, zone_cp.store.cluster_id());

    let rejection = global.call("DELETE", "/zones/east").await;
    let reason = "unable to delete Zone, Zone CP is still connected, please shut it down first";
    assert_eq!(rejection["invalid_parameters"], json!([{"field": "zone", "reason": reason}]));
    let zone = global.call("GET", "/zones/east/_overview").await;
    assert_eq!((&zone["type"], &zone["zone"]["enabled"]), (&json!("ZoneOverview"), &json!(true)));
    assert_eq!(zone["higuma"]["status"], "Online", "{zone}");
    let subscription = &zone["zoneInsight"]["subscriptions"][0];
    assert_eq!(subscription["globalInstanceId"], "1", "{zone}");
    assert!(subscription["version"]["kumaCp"]["version"].is_string(), "{zone}");

    drop(zone_cp.disconnect().await);
    global.wait_until("offline", |state| online(state) == Some(false)).await;
    let list = global.call("GET", "/zones/_overview").await;
    assert_eq!(
        (&list["total"], &list["items"][0]["higuma"]["status"]),
        (&json!(1), &json!("Offline"))
    );
    let error = global.call("DELETE", "/zones/east").await.to_string();
    assert!(error.contains("would also delete 1 resource"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_reflects_reports_and_skips_irrelevant_changes() {
    let global = Global::start().await;
    put(&global.store, Role::Global, "default", &higuma_model::spec::Mesh::default()).await;
    let zone_cp = TestZone::start(&global).await;
    global.wait_until("the Dataplane", |state| state.get(&web_key()).is_some()).await;
    let mut snapshots = zone_cp.store.watch();
    let has_mesh = |state: &Arc<Snapshot>| state.upstream().is_some();
    let synced = wait_for(&mut snapshots, "the mesh", TIMEOUT, has_mesh).await.unwrap();
    let received = synced.upstream().unwrap().version;
    let cluster_id = global.store.cluster_id().to_string();
    let healthy =
        ZoneReport { cluster_id, received, version: received, proxies: 1, ..Default::default() };
    zone_cp.reports.send_replace(healthy.clone());

    let proxies = |response: &Value| response["zones"]["east"]["proxies"] == 1;
    let all = global.wait_for_response("/_progress", proxies).await;
    let east = &all["zones"]["east"];
    assert!(all["version"].as_u64() > Some(received), "insights and Dataplanes are newer: {all}");
    assert_eq!(east["received"], all["version"], "they affect no proxy: {all}");
    assert_eq!((&east["version"], &east["upToDate"]), (&all["version"], &json!(true)), "{all}");
    assert!(east["ageMs"].is_u64(), "{all}");

    let notice = higuma_kds::inbox::CredentialNotice { rejected: true, ..Default::default() };
    zone_cp.reports.send_replace(ZoneReport { credentials: vec![notice], ..healthy.clone() });
    let rejected = |response: &Value| response["items"][0]["rejected"] == true;
    assert_eq!(
        global.wait_for_response("/_credentials", rejected).await["items"][0]["zone"],
        "east"
    );

    let behind = Laggard {
        mesh: "default".to_owned(),
        name: "web-1".to_owned(),
        version: received - 1,
        reason: "rejected a cluster".to_owned(),
    };
    let warning = "the SNI is too long";
    let current = Laggard { version: received, reason: warning.to_owned(), ..behind.clone() };
    zone_cp.reports.send_replace(ZoneReport { laggards: vec![current], ..healthy.clone() });
    let has_warning =
        |response: &Value| response["zones"]["east"]["laggards"][0]["reason"] == warning;
    global.wait_for_response("/_progress", has_warning).await;
    let proxy =
        higuma_rest::Progress::proxies(&global.registry.reports, "east").unwrap()(&web_key())
            .unwrap();
    assert_eq!((proxy.up_to_date, proxy.reason.as_deref()), (true, Some(warning)));

    let lagging = ZoneReport { version: received - 1, laggards: vec![behind.clone()], ..healthy };
    zone_cp.reports.send_replace(lagging);
    let has_laggard =
        |response: &Value| response["zones"]["east"]["laggards"][0]["reason"] == behind.reason;
    let all = global.wait_for_response("/_progress", has_laggard).await;
    assert_eq!(all["zones"]["east"]["version"], received - 1, "{all}");
    assert_eq!(
        all["zones"]["east"]["laggards"],
        json!([{"mesh": "default", "name": "web-1", "version": received - 1, "reason": behind.reason}])
    );
    let proxy =
        higuma_rest::Progress::proxies(&global.registry.reports, "east").unwrap()(&web_key())
            .unwrap();
    let rejection = Some("rejected a cluster".to_owned());
    assert_eq!((proxy.version, proxy.up_to_date, proxy.reason), (received - 1, false, rejection));
    let zone = global.call("GET", "/zones/east/_overview").await;
    assert_eq!(zone["higuma"]["upToDate"], false, "{zone}");

    drop(zone_cp.disconnect().await);
    let no_zones = |response: &Value| response["zones"] == json!({});
    global.wait_for_response("/_progress", no_zones).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_fenced_zone_with_reason() {
    let global = Global::start().await;
    let other = Upstream { cluster: ClusterId(9), epoch: 1, version: 700 };
    let zone_cp = TestZone::start_at(&global, Some(other)).await;
    let fenced = |zone: &Value| zone["higuma"]["status"] == "Fenced";
    let zone = global.wait_for_response("/zones/east/_overview", fenced).await;
    let reason = zone["higuma"]["reason"].as_str().unwrap();
    assert!(reason.contains("came from cluster 0000") && reason.contains("adopt"), "{zone}");
    assert_eq!(zone["higuma"]["upToDate"], false, "{zone}");
    let progress = global.call("GET", "/_progress").await;
    assert!(progress["zones"]["east"]["fenced"].is_string(), "{progress}");
    drop(zone_cp.disconnect().await);
    let no_zones = |response: &Value| response["zones"] == json!({});
    global.wait_for_response("/_progress", no_zones).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ignores_replay_and_rejects_other_store() {
    let global = Global::start().await;
    put(&global.store, Role::Global, "east", &Zone { enabled: Some(true), ..Zone::default() })
        .await;
    let batch = |cluster, from, version| {
        let web = testing::dataplane("web-1").inbound(8080);
        let web = web.resource(Owner::zone("east"), version);
        Batch {
            direction: Direction::ToGlobal("east".into()),
            position: Upstream { cluster: ClusterId(cluster), epoch: 1, version },
            from,
            replaces: None,
            upserts: vec![web],
            removed: vec![],
            rejected: vec![],
            is_partial: false,
            adoption_part: None,
        }
    };
    global.registry.apply(batch(9, None, 5)).await.unwrap();
    let written = global.store.snapshot();
    assert_eq!(written.cursor("east").map(|cursor| cursor.version), Some(5));

    // Only an earlier position is a replay, because the parts of a large version share theirs.
    global.registry.apply(batch(9, None, 4)).await.unwrap();
    assert_eq!(global.store.snapshot().version(), written.version(), "a replay");

    for (description, batch, text) in [
        ("another store", batch(8, Some(5), 9), "is bound to another store"),
        (
            "a gap",
            batch(9, Some(7), 9),
            "the batch builds on version 7, but the stored version is 5",
        ),
    ] {
        let error = global.registry.apply(batch).await.unwrap_err();
        assert!(matches!(error, InboxError::Rejected(_)), "{description}: {error:?}");
        assert!(error.to_string().contains(text), "{description}: {error}");
        assert_eq!(global.store.snapshot().version(), written.version(), "{description}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_zones_receive_reason() {
    let global = Global::start().await;
    put(&global.store, Role::Global, "east", &Zone { enabled: Some(false), ..Zone::default() })
        .await;
    let mut zone_cp = TestZone::start(&global).await;
    zone_cp.wait_for_error("the zone is disabled; apply Zone east with `enabled: true`").await;
    assert_eq!(online(&global.store.snapshot()), None);

    put(&global.store, Role::Global, "east", &Zone { enabled: Some(true), ..Zone::default() })
        .await;
    global.wait_until("online", |state| online(state) == Some(true)).await;
    global.wait_until("the Dataplane", |state| state.get(&web_key()).is_some()).await;

    put(&global.store, Role::Global, "east", &Zone { enabled: Some(false), ..Zone::default() })
        .await;
    zone_cp.wait_for_error("the zone is disabled").await;
    global.wait_until("disconnected", |state| online(state) == Some(false)).await;
    put(&global.store, Role::Global, "east", &Zone { enabled: Some(true), ..Zone::default() })
        .await;
    global.wait_until("online again", |state| online(state) == Some(true)).await;

    drop(zone_cp.disconnect().await);
    let before = global.wait_until("offline", |state| online(state) == Some(false)).await.version();
    let mut wiped = TestZone::start(&global).await;
    for _ in 0..3 {
        wiped.wait_for_error("is bound to another store").await;
        wiped.states.changed().await.unwrap();
    }
    assert_eq!(global.store.snapshot().version(), before, "a rejected zone writes nothing");
    let progress = global.call("GET", "/_progress").await;
    assert_eq!(progress["zones"], json!({}), "a rejected zone reports nothing");

    let denied = global.registry.admit(Flow::ToZone, &new_zone_hello("-")).await.unwrap_err();
    assert!(denied.reason.contains("name"), "{denied}");
}

fn new_zone_hello(zone: &str) -> Hello {
    Hello {
        zone: zone.into(),
        position: None,
        store: None,
        synced_kinds: None,
        version: String::new(),
        supports_zone_cas: true,
        supports_zone_policies: true,
        is_preview: false,
        certificate: None,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ignores_reports_of_unknown_or_disconnected_zones() {
    let global = Global::start().await;
    put(&global.store, Role::Global, "east", &Zone { enabled: Some(true), ..Zone::default() })
        .await;
    let local_id = global.store.cluster_id().to_string();
    let other = ClusterId(4).to_string();
    for (description, zone, cluster_id, received, is_open, accepted) in [
        ("ours", "east", &local_id, 1, true, true),
        ("never synced", "east", &String::new(), 0, true, true),
        ("another cluster", "east", &other, 1, true, false),
        ("unknown zone", "west", &local_id, 1, true, false),
        ("after the stream closed", "east", &local_id, 1, false, false),
    ] {
        let events = [StreamEvent::Opened(new_zone_hello(zone)), StreamEvent::Acknowledged(1)];
        for kind in events.into_iter().chain((!is_open).then_some(StreamEvent::Closed)) {
            let event = ZoneEvent { zone: zone.into(), flow: Flow::ToZone, stream: 1, kind };
            global.registry.streams.observe(event, &global.store.snapshot());
        }
        let (zone, cluster_id) = (zone.to_owned(), cluster_id.clone());
        let report = ZoneReport { zone: zone.clone(), cluster_id, received, ..Default::default() };
        global.registry.reports.retain_connected(&Streams::new(1));
        global.registry.report(report);
        let known = higuma_rest::Progress::zone(&global.registry.reports, &zone).is_some();
        assert_eq!(known, accepted, "{description}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn exports_zone_metrics() {
    let global = Global::start().await;
    let zone_cp = TestZone::start(&global).await;
    global.wait_until("online", |state| online(state) == Some(true)).await;
    let received = |response: &Value| response["zones"]["east"]["proxies"] == 2;
    zone_cp.reports.send_modify(|report| report.proxies = 2);
    global.wait_for_response("/_progress", received).await;
    let metrics = higuma_serve::Metrics::new();
    let collector = ZonesCollector(global.registry.clone());
    metrics.register(|registry| registry.register_collector(Box::new(collector)));
    let text = metrics.encode().unwrap();
    for line in [
        "higuma_zones 1\n",
        "higuma_zones_online 1\n",
        "higuma_kds_streams_to_zones 1\n",
        "higuma_zone_proxies{zone=\"east\"} 2\n",
    ] {
        assert!(text.contains(line), "{line}: {text}");
    }
}
