//! End-to-end tests of the client and server over loopback connections.

mod adoption;
mod kinds;
mod large_batches;
mod malformed;
mod policies;
mod quotas;
mod rejected;
mod store;
mod tls;

use std::sync::Arc;

use higuma_model::{Audience, ClusterId, Kind, Owner, Snapshot};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::batch::Position;
use crate::inbox::{Flow, Laggard, StreamEvent, ZoneReport};
use crate::messages::{self, Request, Response};
use crate::proto::kuma::mesh::v1alpha1 as kuma;
use crate::testing::{CLUSTER, History, copy, to_west, view};
use crate::wire::Direction;
use crate::{Client, ClientState, StreamState, client, server, with_keepalive};
use store::{Store, TIMEOUT};

const ANY_PORT: &str = "127.0.0.1:0";
const ZONE_STORE: ClusterId = ClusterId(0xfee1);

fn up() -> Direction {
    Direction::ToGlobal("west".into())
}

/// A running global node.
struct Node {
    address: String,
    stop: CancellationToken,
    serving: JoinSet<()>,
}

impl Node {
    async fn serve(store: &Arc<Store>, address: &str) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let stop = CancellationToken::new();
        let routes = server(store.state.subscribe(), store.clone(), stop.clone());
        let stopped = stop.clone().cancelled_owned();
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            let server = with_keepalive(tonic::transport::Server::builder()).add_routes(routes);
            let incoming = TcpListenerStream::new(listener);
            server.serve_with_incoming_shutdown(incoming, stopped).await.unwrap();
        });
        Self { address, stop, serving }
    }

    async fn stop(mut self) -> String {
        self.stop.cancel();
        self.serving.join_next().await.unwrap().unwrap();
        self.address
    }
}

fn start_client(
    tasks: &mut JoinSet<()>,
    zone: &Arc<Store>,
    nodes: &[&Node],
    reports: watch::Receiver<ZoneReport>,
) -> watch::Receiver<ClientState> {
    let (adoption, task) = client(client_config(zone, nodes, reports)).unwrap();
    tasks.spawn(task);
    adoption.states()
}

fn client_config(
    zone: &Arc<Store>,
    nodes: &[&Node],
    reports: watch::Receiver<ZoneReport>,
) -> Client {
    Client {
        zone: "west".into(),
        globals: nodes.iter().map(|node| node.address.clone()).collect(),
        tls: None,
        pinned: None,
        snapshots: zone.state.subscribe(),
        inbox: zone.clone(),
        reports,
        mutant: None,
        stop: CancellationToken::new(),
    }
}

fn no_reports() -> watch::Receiver<ZoneReport> {
    watch::channel(ZoneReport::default()).1
}

async fn wait_for_state(
    states: &mut watch::Receiver<ClientState>,
    done: impl Fn(&ClientState) -> bool,
) -> ClientState {
    let found = tokio::time::timeout(TIMEOUT, states.wait_for(|state| done(state))).await;
    let found = found.ok().map(|state| state.unwrap().clone());
    found.unwrap_or_else(|| panic!("last state: {:?}", states.borrow()))
}

fn global() -> History {
    let mut global = History::new(CLUSTER);
    global.put(Kind::Mesh, "default", Owner::Global, Audience::AllZones);
    global.policy("a");
    global
}

fn zone() -> History {
    let mut zone = History::new(ZONE_STORE);
    zone.put(Kind::Dataplane, "dp-1", Owner::zone("west"), Audience::None);
    zone
}

#[tokio::test]
async fn syncs_both_directions_and_fails_over() {
    let mut tasks = JoinSet::new();
    let (global, mut events) = Store::new(global().latest());
    let (west, _) = Store::new(zone().latest());
    let (first, second) =
        (Node::serve(&global, ANY_PORT).await, Node::serve(&global, ANY_PORT).await);
    let mut states = start_client(&mut tasks, &west, &[&first, &second], no_reports());

    let converged = async |description: &str| {
        let down =
            |zone: &Snapshot| copy(&to_west(), zone) == view(&to_west(), &global.state.borrow());
        let up_copy = |global: &Snapshot| copy(&up(), global) == view(&up(), &west.state.borrow());
        global.wait_until(description, up_copy).await;
        west.wait_until(description, down).await;
    };
    converged("initial sync").await;
    wait_for_state(&mut states, |state| matches!(state, ClientState::Synced { .. })).await;

    global.put(Kind::TrafficPermission, "b", Owner::Global, Audience::AllZones);
    west.put(Kind::Dataplane, "dp-2", Owner::zone("west"), Audience::None);
    converged("changes").await;

    // Stop each node in turn, so that the zone must fail over at least once.
    let address = first.stop().await;
    global.put(Kind::TrafficPermission, "one", Owner::Global, Audience::AllZones);
    west.put(Kind::Dataplane, "one", Owner::zone("west"), Audience::None);
    converged("with only the second node").await;
    let restarted = Node::serve(&global, &address).await;
    second.stop().await;
    global.put(Kind::TrafficPermission, "two", Owner::Global, Audience::AllZones);
    west.put(Kind::Dataplane, "two", Owner::zone("west"), Audience::None);
    converged("with the first node again").await;
    drop(restarted);
    let mut opened = 0;
    let mut applied = 0;
    while let Ok(event) = events.try_recv() {
        match event.kind {
            StreamEvent::Opened(hello) => {
                opened += 1;
                assert_eq!((&*hello.zone, &*event.zone), ("west", "west"));
            }
            StreamEvent::State(StreamState::Applied(version)) => {
                assert!(version >= applied, "zone regressed from {applied} to {version}");
                applied = version;
            }
            StreamEvent::Rejected(verdicts) => assert_eq!(verdicts, []),
            StreamEvent::State(_)
            | StreamEvent::Acknowledged(_)
            | StreamEvent::Comparable(_)
            | StreamEvent::Compared(_)
            | StreamEvent::Closed => {}
        }
    }
    assert!(opened >= 2 && applied > 0, "{opened} streams, applied {applied}");
}

#[tokio::test]
async fn zone_of_another_cluster_fences_and_sends_nothing() {
    let mut tasks = JoinSet::new();
    let (global, mut events) = Store::new(global().latest());
    let mut zone = zone();
    zone.change(|state| {
        let at = state.version() + 1;
        state.set_upstream(Position { cluster: ClusterId(4), epoch: 1, version: 3 }, at);
    });
    let (west, _) = Store::new(zone.latest());
    let node = Node::serve(&global, ANY_PORT).await;
    let mut states = start_client(&mut tasks, &west, &[&node], no_reports());

    let fenced = wait_for_state(&mut states, |s| matches!(s, ClientState::Fenced { .. })).await;
    let ClientState::Fenced { reason } = fenced else { panic!("{fenced:?}") };
    assert!(reason.contains("came from cluster 00000000000000000000000000000004"), "{reason}");
    assert_eq!(*west.state.borrow(), zone.latest(), "nothing changed in the zone");
    assert_eq!(copy(&up(), &global.state.borrow()).len(), 0, "nothing synced to the global");
    loop {
        let event = tokio::time::timeout(TIMEOUT, events.recv()).await.unwrap().unwrap();
        assert_eq!(event.flow, Flow::ToZone, "the zone-to-global stream never opens");
        if let StreamEvent::State(StreamState::Fenced(reported)) = event.kind {
            assert_eq!(reported, reason, "both sides report the reason");
            return;
        }
    }
}

/// Proxy churn in other zones advances a zone's position past the backup without changing its data.
#[tokio::test]
async fn zone_ahead_by_marks_only_syncs_from_successor() {
    let mut tasks = JoinSet::new();
    let (old, _) = Store::new(global().latest());
    let (west, _) = Store::new(zone().latest());
    let node = Node::serve(&old, ANY_PORT).await;
    let mut states = start_client(&mut tasks, &west, &[&node], no_reports());
    west.wait_until("initial sync", |zone| {
        copy(&to_west(), zone) == view(&to_west(), &global().latest())
    })
    .await;
    let backed_up = old.state.borrow().clone();
    old.put(Kind::Dataplane, "elsewhere", Owner::zone("east"), Audience::None);
    let marked_version = old.state.borrow().version();
    let marked = ClientState::Synced { cluster: backed_up.cluster(), version: marked_version };
    wait_for_state(&mut states, |s| *s == marked).await;
    assert!(
        west.state.borrow().upstream().is_some_and(|at| at.version < marked_version),
        "marks are not persisted"
    );
    let address = node.stop().await;

    let mut next = History::from_state(backed_up);
    next.change(|state| *state = state.to_successor(ClusterId(4)));
    next.epoch(44);
    next.policy("b");
    let (store, _) = Store::new(next.latest());
    let _node = Node::serve(&store, &address).await;
    west.wait_until("the successor", |zone| {
        copy(&to_west(), zone) == view(&to_west(), &next.latest())
    })
    .await;
    assert_eq!(west.state.borrow().upstream(), Some(crate::batch::position_of(&next.latest())));
}

/// Such a node may have missed the zone's revocation.
#[tokio::test]
async fn node_without_a_quorum_stores_nothing_from_a_zone() {
    let (store, mut events) = Store::new(global().latest());
    let cut_off = Arc::new(Store { has_quorum: false, ..Arc::into_inner(store).unwrap() });
    let node = Node::serve(&cut_off, ANY_PORT).await;
    let (west, _) = Store::new(zone().latest());
    let mut tasks = JoinSet::new();
    let _states = start_client(&mut tasks, &west, &[&node], no_reports());

    loop {
        let event = tokio::time::timeout(TIMEOUT, events.recv()).await.unwrap().unwrap();
        if event.flow == Flow::ToGlobal && event.kind == StreamEvent::Closed {
            break;
        }
    }
    assert!(cut_off.batch_lengths.borrow().is_empty());
}

/// A partitioned follower lags behind the zone and cannot obtain a read index.
#[tokio::test]
async fn zone_fails_over_from_lagging_node() {
    let mut history = global();
    let behind = Arc::into_inner(Store::new(history.latest()).0).unwrap();
    let behind = Arc::new(Store { has_quorum: false, ..behind });
    history.policy("b");
    let mut zone = zone();
    zone.change(|state| {
        state.set_upstream(crate::batch::position_of(&history.latest()), state.version() + 1);
    });
    let (west, _) = Store::new(zone.latest());
    history.policy("c");
    let (current, _) = Store::new(history.latest());
    let (lagging, leading) =
        (Node::serve(&behind, ANY_PORT).await, Node::serve(&current, ANY_PORT).await);

    let mut tasks = JoinSet::new();
    let mut lagging_only = start_client(&mut tasks, &west, &[&lagging], no_reports());
    wait_for_state(&mut lagging_only, |state| {
        let text = "sync timed out";
        matches!(state, ClientState::Connecting { last_error: Some(e) } if e.contains(text))
    })
    .await;
    assert_eq!(*west.state.borrow(), zone.latest(), "state did not regress");
    tasks.shutdown().await;
    let mut both = start_client(&mut tasks, &west, &[&lagging, &leading], no_reports());
    let newest = ClientState::Synced {
        cluster: history.latest().cluster(),
        version: history.latest().version(),
    };
    wait_for_state(&mut both, |state| *state == newest).await;
}

#[tokio::test]
async fn reports_arrive_and_are_bounded() {
    let mut tasks = JoinSet::new();
    let (global, _) = Store::new(global().latest());
    let (west, _) = Store::new(zone().latest());
    let node = Node::serve(&global, ANY_PORT).await;
    let (progress, reports) = watch::channel(ZoneReport::default());
    start_client(&mut tasks, &west, &[&node], reports);
    let laggards = vec![Laggard { name: "dp-1".to_owned(), ..Default::default() }; 40];
    progress.send_replace(ZoneReport { version: 7, proxies: 3, laggards, ..Default::default() });
    let mut received = global.reports.subscribe();
    let is_version_7 =
        |report: &Option<ZoneReport>| report.as_ref().is_some_and(|r| r.version == 7);
    let report = tokio::time::timeout(TIMEOUT, received.wait_for(is_version_7)).await.unwrap();
    let report = report.unwrap().clone().unwrap();
    assert_eq!((report.zone.as_str(), report.proxies, report.laggards.len()), ("west", 3, 16));
}

/// Builds a request as an unmodified Kuma zone would, without Higuma's feature flags.
fn kuma_call<T>(message: T) -> tonic::Request<T> {
    let mut call = tonic::Request::new(message);
    let metadata = call.metadata_mut();
    metadata.insert("client-id", "west".parse().unwrap());
    metadata.insert("kds-version", "v3".parse().unwrap());
    metadata.append("features", "zone-ping-health".parse().unwrap());
    metadata.append("features", "hash-suffix".parse().unwrap());
    call
}

async fn connect(node: &Node) -> Channel {
    Channel::from_shared(format!("http://{}", node.address)).unwrap().connect().await.unwrap()
}

#[tokio::test]
async fn rejects_kuma_zone_before_sending() {
    let (global, mut events) = Store::new(global().latest());
    let node = Node::serve(&global, ANY_PORT).await;
    let mut sync = kuma::kds_sync_service_client::KdsSyncServiceClient::new(connect(&node).await);
    let subscribe = futures::stream::iter([messages::subscription(&to_west(), "Mesh")]);
    let down = sync.global_to_zone_sync(kuma_call(subscribe)).await.unwrap_err();
    let up = sync.zone_to_global_sync(kuma_call(futures::stream::empty())).await.unwrap_err();
    for status in [down, up] {
        assert_eq!(status.code(), tonic::Code::FailedPrecondition);
        assert!(status.message().contains("docs/guides/migrate-from-kuma.md"), "{status}");
    }
    assert!(events.try_recv().is_err(), "no stream was opened");
}
