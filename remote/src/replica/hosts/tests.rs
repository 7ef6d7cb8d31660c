use std::net::Ipv4Addr;

use higuma_dns::{NameTable, QueryCounts, Sockets};
use higuma_model::testing::{dataplane, mesh, snapshot, vip, zone_ingress};
use higuma_model::{Key, Kind, Loopback, Owner, Snapshot};
use higuma_testkit::wait_for;
use higuma_xds::{Identity, Proxy, configure};
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;

use crate::replica::acks::Acks;
use crate::replica::fanout::Fanout;
use crate::view::ViewPublisher;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);
const SHORT_TTL: TtlBounds =
    TtlBounds { min: Duration::from_millis(10), max: Duration::from_millis(50) };

/// A name server and a zone's resolver task.
struct Fixture {
    table: watch::Sender<Arc<NameTable>>,
    snapshots: watch::Sender<Arc<Snapshot>>,
    views: watch::Receiver<Arc<View>>,
    server: JoinSet<()>,
    _running: JoinSet<anyhow::Result<()>>,
}

fn table(names: &[(&str, [u8; 4])]) -> Arc<NameTable> {
    let records = names.iter().map(|(name, ip)| vip(name, Ipv4Addr::from(*ip), "dns", 1));
    Arc::new(NameTable::from_snapshot(&snapshot(records), &[]))
}

/// Binds a TCP and a UDP socket to the same port.
async fn sockets() -> Sockets {
    loop {
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        // Retry if the UDP port is in use.
        if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
            return Sockets { udp, tcp };
        }
    }
}

impl Fixture {
    async fn new(state: Snapshot, names: &[(&str, [u8; 4])]) -> Self {
        let sockets = sockets().await;
        let resolver = HostResolver::Servers(vec![sockets.udp.local_addr().unwrap()]);
        let (table, names) = watch::channel(table(names));
        let stop = CancellationToken::new();
        let mut server = JoinSet::new();
        let served = higuma_dns::serve(sockets, names, None, QueryCounts::default(), stop.clone());
        server.spawn(async { served.await.unwrap() });
        let state = Arc::new(state);
        let first = Arc::new(View::new("east", Loopback::Denied, state.clone()));
        let (snapshots, states) = watch::channel(state);
        let (views_tx, views) = watch::channel(first);
        let (answers, hosts) = watch::channel(Arc::default());
        let mut running = JoinSet::new();
        let (fanout, acks) = (Fanout::default(), Acks::new());
        let publisher = ViewPublisher { views: views_tx, fanout, acks };
        running.spawn(crate::view::run(states, hosts, publisher, stop.clone()));
        running.spawn(run(resolver, SHORT_TTL, views.clone(), answers, stop));
        Self { table, snapshots, views, server, _running: running }
    }

    /// Waits for a view of the mesh.
    async fn wait_until(&mut self, description: &str, condition: impl Fn(&View) -> bool) {
        wait_for(&mut self.views, description, TIMEOUT, |view| condition(view)).await.unwrap();
    }
}

/// Returns the encoded endpoints of a service as sent to `web-1`, and that proxy's problems.
fn endpoints_and_problems(view: &View, service: &str) -> (Vec<u8>, String) {
    let key = Key::new(Kind::Dataplane, "default", "web-1");
    let zone = "east".into();
    let proxy = Proxy::new(key, zone);
    let configured = configure(&view.world, &proxy, &Identity::default());
    let endpoints = configured.config.endpoints.get(service).map(|found| found.any().value);
    (endpoints.unwrap_or_default(), configured.problems.iter().map(ToString::to_string).collect())
}

fn has_endpoint(view: &View, service: &str, ip: &str) -> bool {
    endpoints_and_problems(view, service).0.windows(ip.len()).any(|bytes| bytes == ip.as_bytes())
}

fn web(address: &str, version: u64) -> higuma_model::Resource {
    let web = dataplane("web-1").address(address).tag("kuma.io/service", "web").inbound(80);
    web.outbound(10001, "db").outbound(10002, "web").resource(Owner::zone("east"), version)
}

fn state(web: higuma_model::Resource) -> Snapshot {
    let db = dataplane("db-1").address("db-1.mesh").tag("kuma.io/service", "db").inbound(5432);
    snapshot([mesh("default").resource(Owner::Global, 1), db.resource(Owner::zone("east"), 2), web])
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_track_dns_changes() {
    let names = [("db-1.mesh", [10, 0, 0, 1])];
    let mut fixture = Fixture::new(state(web("10.0.0.9", 3)), &names).await;
    fixture.wait_until("the first address", |view| has_endpoint(view, "db", "10.0.0.1")).await;

    fixture.table.send_replace(table(&[("db-1.mesh", [10, 0, 0, 2])]));
    fixture.wait_until("the next address", |view| has_endpoint(view, "db", "10.0.0.2")).await;

    // A resolver outage keeps the last answer and does not block other changes.
    fixture.server.shutdown().await;
    fixture.snapshots.send_replace(Arc::new(state(web("10.0.0.8", 7))));
    fixture.wait_until("the change", |view| has_endpoint(view, "web", "10.0.0.8")).await;
    assert!(has_endpoint(&fixture.views.borrow(), "db", "10.0.0.2"), "the last answer is kept");
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_unresolvable_name_as_proxy_problem() {
    let mut fixture =
        Fixture::new(state(web("web-1.mesh", 3)), &[("db-1.mesh", [10, 0, 0, 1])]).await;
    let has_problem =
        |view: &View, text: &str| endpoints_and_problems(view, "web").1.contains(text);
    fixture
        .wait_until("no address", |view| has_problem(view, "\"web-1.mesh\" has no address in DNS"))
        .await;

    fixture.table.send_replace(table(&[("web-1.mesh", [127, 0, 0, 1])]));
    fixture
        .wait_until("loopback", |view| has_problem(view, "\"web-1.mesh\" is a loopback address"))
        .await;
    assert!(
        !has_endpoint(&fixture.views.borrow(), "web", "127.0.0.1"),
        "loopback is not advertised"
    );

    fixture.table.send_replace(table(&[("web-1.mesh", [10, 0, 0, 3])]));
    fixture.wait_until("an address", |view| has_endpoint(view, "web", "10.0.0.3")).await;
    assert!(!has_problem(&fixture.views.borrow(), "web-1.mesh"), "the problem is cleared");
}

#[tokio::test(flavor = "multi_thread")]
async fn resolves_remote_ingress_name() {
    let west = zone_ingress("west-1").zone("west").advertised("in-west.mesh", 10001);
    let west = west.available("default", &[("kuma.io/service", "db")], 1);
    let state = snapshot([
        mesh("default").mtls("ca-1").resource(Owner::Global, 1),
        web("10.0.0.9", 2),
        west.resource(Owner::zone("west"), 3),
    ]);
    let mut fixture = Fixture::new(state, &[]).await;
    let has_problem = |view: &View| {
        view.world.problems().any(|problem| {
            problem.to_string()
                == "ZoneIngress west-1: not used to reach zone west: advertisedAddress \
                    \"in-west.mesh\" has no address in DNS"
        })
    };
    fixture.wait_until("the problem", has_problem).await;
    fixture.table.send_replace(table(&[("in-west.mesh", [10, 0, 2, 1])]));
    fixture.wait_until("the ingress", |view| has_endpoint(view, "db", "10.0.2.1")).await;
    assert!(!has_problem(&fixture.views.borrow()));
}

#[test]
fn limit_keeps_already_tracked_names() {
    let name = |index: usize| Arc::<str>::from(format!("h{index:05}"));
    let (now, mut names) = (Instant::now(), HostCache::default());
    names.track(&(1..=MAX_HOSTS).map(name).collect(), now);
    names.track(&(0..=MAX_HOSTS).map(name).collect(), now);
    assert!(!names.by_name.contains_key(&name(0)) && names.skipped == 1);
    names.track(&(0..MAX_HOSTS).map(name).collect(), now);
    assert!(names.by_name.contains_key(&name(0)) && names.skipped == 0);
}

#[test]
fn clamps_ttl() {
    let mut names = HostCache::default();
    let host = Arc::<str>::from("h");
    names.track(&BTreeSet::from([host.clone()]), Instant::now());
    let answer = |ttl| Ok(HostAddresses { ips: Vec::new(), ttl: Duration::from_secs(ttl) });
    for (answer, expected) in
        [(answer(0), 5), (answer(60), 60), (answer(86_400), 300), (Err(LookupError::Timeout), 5)]
    {
        let before = Instant::now();
        names.record_answer(&host, answer, TTL_BOUNDS);
        let wait = names.due_at().unwrap() - before;
        assert_eq!(wait.as_secs(), expected, "{wait:?}");
        assert_eq!(names.hosts()[&host], [] as [IpAddr; 0]);
    }
}

#[test]
fn unanswered_names_of_one_service_do_not_starve_another() {
    let proxy = |service: &str, number: usize| {
        let name = format!("{service}-{number}");
        dataplane(&name)
            .address(&format!("{name}.example.com"))
            .tag("kuma.io/service", service)
            .inbound(80)
            .resource(Owner::zone("east"), 1)
    };
    let mut resources = vec![mesh("default").resource(Owner::Global, 1), proxy("web", 1)];
    resources.extend((0..100).map(|number| proxy("evil", number)));

    let mut names = HostCache::default();
    names.update(&World::new("east", Loopback::Denied, &snapshot(resources)));
    assert_eq!(names.next_due(Instant::now()).as_deref(), Some("evil-0.example.com"));
    assert_eq!(names.next_due(Instant::now()).as_deref(), Some("web-1.example.com"));
}

#[test]
fn name_of_large_ingresses_changes_less_often() {
    let ingress = |zone: &str, number: usize, services: usize| {
        let mut ingress = zone_ingress(&format!("{zone}-{number}"))
            .zone(zone)
            .advertised(&format!("{zone}.example.com"), 10_001);
        for service in 0..services {
            ingress = ingress.available("", &[("kuma.io/service", &format!("s{service}"))], 1);
        }
        ingress.resource(Owner::zone(zone), 1)
    };
    let large = (0..10).map(|number| ingress("west", number, 4000));
    let state = snapshot(large.chain([ingress("north", 0, 4000)]));

    let mut names = HostCache::default();
    names.update(&World::new("east", Loopback::Denied, &state));
    let mut seconds_after = |host: &str, ip: [u8; 4]| {
        let before = Instant::now();
        let answer = HostAddresses { ips: vec![ip.into()], ttl: Duration::ZERO };
        names.record_answer(host, Ok(answer), TTL_BOUNDS);
        (names.by_name[host].due.unwrap() - before).as_secs()
    };

    for (host, after_change) in [("west.example.com", 20), ("north.example.com", 5)] {
        assert_eq!(seconds_after(host, [192, 0, 2, 1]), 5);
        assert_eq!(seconds_after(host, [192, 0, 2, 2]), after_change);
        assert_eq!(seconds_after(host, [192, 0, 2, 2]), 5);
    }
}
