//! Tests of the name server over real sockets, with a fake upstream on loopback.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, SOA};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use higuma_dns::{
    DnsProxy, Forwarder, IDLE_TIMEOUT, MAX_CONNECTIONS, NameTable, QueryCounts, ServeError,
    Sockets, serve,
};
use higuma_model::testing::{dataplane, snapshot, vip};
use higuma_model::{Owner, Snapshot};
use prometheus_client::registry::Registry;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Well above the longest response time, including the forwarder's timeout.
const TIMEOUT: Duration = Duration::from_secs(10);
const WEB: Ipv4Addr = Ipv4Addr::new(240, 1, 2, 3);

fn zone(services: &[&str]) -> Snapshot {
    let mut state = snapshot([]);
    for service in services {
        let proxy = dataplane(&format!("{service}-1")).tag("kuma.io/service", service).inbound(80);
        state.put(Arc::new(proxy.resource(Owner::zone("east"), 1)));
        state.put(Arc::new(vip(&format!("{service}.mesh"), WEB, "east", 2)));
    }
    state
}

/// The server under test and a UDP client.
struct Fixture {
    client: UdpSocket,
    tables: watch::Sender<Arc<NameTable>>,
    registry: Registry,
    stop: CancellationToken,
    tasks: JoinSet<Result<(), ServeError>>,
}

async fn socket() -> UdpSocket {
    UdpSocket::bind("127.0.0.1:0").await.unwrap()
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
    async fn new(forwarder: Option<Forwarder>) -> Self {
        let (server, client) = (sockets().await, socket().await);
        client.connect(server.udp.local_addr().unwrap()).await.unwrap();
        let (tables, names) =
            watch::channel(Arc::new(NameTable::from_snapshot(&zone(&["web"]), &[])));
        let (counts, stop, mut registry) =
            (QueryCounts::default(), CancellationToken::new(), Registry::default());
        counts.register(&mut registry);
        let mut tasks = JoinSet::new();
        tasks.spawn(serve(server, names, forwarder, counts, stop.clone()));
        Self { client, tables, registry, stop, tasks }
    }

    async fn with_upstream() -> Self {
        let upstream = sockets().await;
        let forwarder = Forwarder::new(&[upstream.udp.local_addr().unwrap()]).unwrap();
        let mut fixture = Self::new(Some(forwarder)).await;
        fixture.tasks.spawn(serve_upstream_udp(upstream.udp));
        fixture.tasks.spawn(serve_upstream_tcp(upstream.tcp));
        fixture
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.client.peer_addr().unwrap()).await.unwrap()
    }

    async fn query_tcp(&self, query: &Message) -> Message {
        let mut stream = self.connect().await;
        send(&mut stream, query).await;
        recv(&mut stream).await.unwrap()
    }

    async fn receive(&self) -> Message {
        let mut buffer = [0; 65_536];
        let length = timeout(TIMEOUT, self.client.recv(&mut buffer)).await.unwrap().unwrap();
        Message::from_vec(&buffer[..length]).unwrap()
    }

    async fn query_udp(&self, query: &Message) -> Message {
        self.client.send(&query.to_vec().unwrap()).await.unwrap();
        let response = self.receive().await;
        assert_eq!(response.metadata.id, query.metadata.id);
        assert_eq!(response.metadata.message_type, MessageType::Response);
        response
    }

    fn count(&self, result: &str) -> usize {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry).unwrap();
        let prefix = format!("higuma_dns_queries_total{{result=\"{result}\"}} ");
        text.lines()
            .find_map(|line| line.strip_prefix(&prefix))
            .map_or(0, |count| count.parse().unwrap())
    }
}

async fn send(stream: &mut TcpStream, message: &Message) {
    let message = message.to_vec().unwrap();
    let length = u16::try_from(message.len()).unwrap();
    stream.write_all(&[&length.to_be_bytes()[..], &message].concat()).await.unwrap();
}

/// Reads the next message, or returns `None` if the connection closed.
async fn recv(stream: &mut TcpStream) -> Option<Message> {
    let length = timeout(IDLE_TIMEOUT + TIMEOUT, stream.read_u16()).await.unwrap().ok()?;
    let mut message = vec![0; usize::from(length)];
    timeout(TIMEOUT, stream.read_exact(&mut message)).await.unwrap().unwrap();
    Some(Message::from_vec(&message).unwrap())
}

fn query(id: u16, name: &str, record_type: RecordType) -> Message {
    let mut message = Message::new(id, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), record_type));
    message
}

fn with_edns(mut message: Message, payload: u16, version: u8) -> Message {
    let mut edns = Edns::new();
    edns.set_max_payload(payload).set_version(version);
    message.edns = Some(edns);
    message
}

fn record(name: &Name, data: RData) -> Record {
    Record::from_rdata(name.clone(), 60, data)
}

/// Returns the fake upstream's response, or `None` to drop the query.
fn upstream_answer(query: &Message) -> Option<Message> {
    let question = &query.queries[0];
    let name = question.name();
    let mut answer = Message::new(query.metadata.id, MessageType::Response, OpCode::Query);
    answer.metadata.recursion_available = true;
    answer.add_query(question.clone());
    let org = Name::from_ascii("example.org.").unwrap();
    let soa = SOA::new(org.clone(), org.clone(), 7, 1, 1, 1, 9);
    let address = |last| record(name, RData::A(A(Ipv4Addr::new(192, 0, 2, last))));
    match (name.to_ascii().to_lowercase().as_str(), question.query_type()) {
        ("one.example.org.", RecordType::A) => {
            answer.add_answer(address(1));
        }
        ("one.example.org.", _) => {
            answer.add_authority(record(&org, RData::SOA(soa)));
        }
        ("many.example.org.", _) => {
            answer.add_answers((1..=60).map(address));
        }
        ("huge.example.org.", _) => {
            answer.add_answers((1..=250).map(address));
        }
        ("refused.example.org.", _) => answer.metadata.response_code = ResponseCode::Refused,
        ("silent.example.org.", _) => return None,
        _ => {
            answer.metadata.response_code = ResponseCode::NXDomain;
            answer.add_authority(record(&org, RData::SOA(soa)));
        }
    }
    Some(answer)
}

async fn serve_upstream_udp(socket: UdpSocket) -> Result<(), ServeError> {
    let mut buffer = [0; 4_096];
    loop {
        let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
        let query = Message::from_vec(&buffer[..length]).unwrap();
        if let Some(mut answer) = upstream_answer(&query) {
            if answer.answers.len() > 100 {
                answer.answers.clear();
                answer.metadata.truncation = true;
            }
            socket.send_to(&answer.to_vec().unwrap(), from).await.unwrap();
        }
    }
}

async fn serve_upstream_tcp(listener: TcpListener) -> Result<(), ServeError> {
    loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        while let Some(query) = recv(&mut stream).await {
            send(&mut stream, &upstream_answer(&query).unwrap()).await;
        }
    }
}

fn addresses(message: &Message) -> Vec<Ipv4Addr> {
    let address = |record: &Record| match &record.data {
        RData::A(address) => Some(address.0),
        _ => None,
    };
    message.answers.iter().filter_map(address).collect()
}

#[tokio::test]
async fn resolves_mesh_names() {
    let fixture = Fixture::new(None).await;
    let answer = fixture.query_udp(&query(7, "Web.MESH.", RecordType::A)).await;
    assert_eq!(
        (answer.metadata.response_code, answer.metadata.authoritative),
        (ResponseCode::NoError, true)
    );
    assert!(answer.metadata.recursion_desired && !answer.metadata.recursion_available);
    assert_eq!(addresses(&answer), [WEB]);
    assert_eq!(answer.answers[0].ttl, 30);
    assert_eq!(answer.answers[0].name.to_ascii(), "Web.MESH.", "case is preserved");
    assert_eq!(answer.queries[0].name().to_ascii(), "Web.MESH.");
    assert!(answer.edns.is_none(), "the query had no EDNS");

    for (name, record_type, code) in [
        ("web.mesh.", RecordType::AAAA, ResponseCode::NoError),
        ("web.mesh.", RecordType::TXT, ResponseCode::NoError),
        ("mesh.", RecordType::NS, ResponseCode::NoError),
        ("unknown.mesh.", RecordType::A, ResponseCode::NXDomain),
        ("unknown.mesh.", RecordType::AAAA, ResponseCode::NXDomain),
    ] {
        let answer = fixture.query_udp(&query(8, name, record_type)).await;
        assert_eq!(answer.metadata.response_code, code, "{name} {record_type}");
        assert!(answer.answers.is_empty() && answer.metadata.authoritative, "{name}");
        let [soa] = &answer.authorities[..] else { panic!("{:?}", answer.authorities) };
        assert_eq!((soa.record_type(), soa.name.to_ascii().as_str()), (RecordType::SOA, "mesh."));
        let RData::SOA(times) = &soa.data else { panic!("{soa}") };
        assert_eq!((soa.ttl, times.minimum), (5, 5));
    }
    let counts =
        ["answered", "empty", "no_such_name", "forwarded"].map(|result| fixture.count(result));
    assert_eq!(counts, [1, 3, 2, 0]);
}

#[tokio::test]
async fn uses_latest_table_and_stops_on_cancel() {
    let mut fixture = Fixture::new(None).await;
    let request = query(1, "late.mesh.", RecordType::A);
    assert_eq!(fixture.query_udp(&request).await.metadata.response_code, ResponseCode::NXDomain);
    fixture.tables.send_replace(Arc::new(NameTable::from_snapshot(&zone(&["web", "late"]), &[])));
    assert_eq!(addresses(&fixture.query_udp(&request).await), [WEB]);
    fixture.stop.cancel();
    let result = timeout(TIMEOUT, fixture.tasks.join_next()).await.unwrap();
    assert!(result.unwrap().unwrap().is_ok());
}

#[tokio::test]
async fn rejects_unsupported_queries() {
    let fixture = Fixture::new(None).await;
    let mut notify = query(1, "web.mesh.", RecordType::SOA);
    notify.metadata.op_code = OpCode::Notify;
    let mut two = query(2, "web.mesh.", RecordType::A);
    two.add_query(two.queries[0].clone());
    let mut chaos = query(3, "web.mesh.", RecordType::A);
    chaos.queries[0].set_query_class(DNSClass::CH);
    let newer = with_edns(query(4, "web.mesh.", RecordType::A), 1_232, 1);
    for (message, code) in [
        (notify, ResponseCode::NotImp),
        (two, ResponseCode::FormErr),
        (chaos, ResponseCode::Refused),
        (newer, ResponseCode::BADVERS),
        (query(5, "web.mesh.", RecordType::AXFR), ResponseCode::Refused),
        (query(6, "one.example.org.", RecordType::A), ResponseCode::Refused),
    ] {
        let answer = fixture.query_udp(&message).await;
        // Compare numerically, because BADVERS and BADSIG share a code.
        let actual = u16::from(answer.metadata.response_code);
        assert_eq!(actual, u16::from(code), "{message}");
        assert!(answer.answers.is_empty(), "{message}");
    }
    assert_eq!(fixture.count("refused"), 6);
    // Garbage gets no response and does not affect the next query.
    fixture.client.send(b"hello").await.unwrap();
    assert_eq!(addresses(&fixture.query_udp(&query(9, "web.mesh.", RecordType::A)).await), [WEB]);
}

#[tokio::test]
async fn negotiates_edns_payload_size() {
    let fixture = Fixture::new(None).await;
    for (requested, expected) in [(4_096, 1_232), (900, 900), (512, 512)] {
        let answer =
            fixture.query_udp(&with_edns(query(1, "web.mesh.", RecordType::A), requested, 0)).await;
        let edns = answer.edns.as_ref().expect("an EDNS record");
        assert_eq!((edns.max_payload(), edns.version()), (expected, 0));
        assert_eq!(addresses(&answer), [WEB]);
    }
}

#[tokio::test]
async fn forwards_other_domains() {
    let fixture = Fixture::with_upstream().await;
    let org = |name: &str| format!("{name}.example.org.");
    for (name, record_type, code, answers, authorities) in [
        ("one", RecordType::A, ResponseCode::NoError, 1, 0),
        ("one", RecordType::AAAA, ResponseCode::NoError, 0, 1),
        ("unknown", RecordType::A, ResponseCode::NXDomain, 0, 1),
        ("refused", RecordType::A, ResponseCode::ServFail, 0, 0),
    ] {
        let answer = fixture.query_udp(&query(3, &org(name), record_type)).await;
        let counts = (answer.answers.len(), answer.authorities.len());
        assert_eq!(answer.metadata.response_code, code, "{name} {record_type}");
        assert_eq!(counts, (answers, authorities), "{name} {record_type}: {answer}");
        assert!(!answer.metadata.authoritative && answer.metadata.recursion_available, "{name}");
    }
    assert_eq!(addresses(&fixture.query_udp(&query(4, "web.mesh.", RecordType::A)).await), [WEB]);
    let counts = ["forwarded", "forward_failed", "answered"].map(|result| fixture.count(result));
    assert_eq!(counts, [3, 1, 1]);
}

#[tokio::test]
async fn truncates_oversized_response() {
    let fixture = Fixture::with_upstream().await;
    let many = query(1, "many.example.org.", RecordType::A);
    let truncated = fixture.query_udp(&many).await;
    assert_eq!((addresses(&truncated).len(), truncated.metadata.truncation), (0, true));
    // EDNS does not raise the limit, because the source address may be spoofed.
    let truncated = fixture.query_udp(&with_edns(many, 4_096, 0)).await;
    assert_eq!((addresses(&truncated).len(), truncated.metadata.truncation), (0, true));
    assert!(truncated.edns.is_some(), "the EDNS record is kept");
}

#[tokio::test]
async fn dead_upstream_fails_without_blocking() {
    // The socket is dropped, so nothing listens on this address.
    let closed: SocketAddr = socket().await.local_addr().unwrap();
    let fixture = Fixture::new(Some(Forwarder::new(&[closed]).unwrap())).await;
    let silent = query(1, "silent.example.org.", RecordType::A);
    fixture.client.send(&silent.to_vec().unwrap()).await.unwrap();
    assert_eq!(addresses(&fixture.query_udp(&query(2, "web.mesh.", RecordType::A)).await), [WEB]);
    let failed = fixture.receive().await;
    let expected = (silent.metadata.id, ResponseCode::ServFail);
    assert_eq!((failed.metadata.id, failed.metadata.response_code), expected);
}

#[tokio::test]
async fn limits_concurrent_forwards() {
    /// The per-client limit.
    const MAX: u16 = 8;
    let upstream = socket().await;
    let forwarder = Forwarder::new(&[upstream.local_addr().unwrap()]).unwrap();
    let fixture = Fixture::new(Some(forwarder.max_forwards(usize::from(4 * MAX)))).await;
    for id in 0..MAX {
        let request = query(id, &format!("n{id}.example.org."), RecordType::A);
        fixture.client.send(&request.to_vec().unwrap()).await.unwrap();
    }
    // Wait until the upstream has received every query, ignoring retransmissions.
    let (mut waiting, mut buffer) = (BTreeSet::new(), [0; 4_096]);
    while waiting.len() < usize::from(MAX) {
        let length = timeout(TIMEOUT, upstream.recv(&mut buffer)).await.unwrap().unwrap();
        let query = Message::from_vec(&buffer[..length]).unwrap();
        waiting.insert(query.queries[0].name().to_ascii());
    }
    let extra = fixture.query_udp(&query(60_000, "more.example.org.", RecordType::A)).await;
    assert_eq!(extra.metadata.response_code, ResponseCode::ServFail);
    assert_eq!(
        addresses(&fixture.query_udp(&query(60_001, "web.mesh.", RecordType::A)).await),
        [WEB]
    );
    assert_eq!(fixture.count("busy"), 1);
}

#[tokio::test]
async fn tcp_and_udp_responses_match() {
    let fixture = Fixture::with_upstream().await;
    for request in [
        query(1, "Web.MESH.", RecordType::A),
        query(2, "web.mesh.", RecordType::AAAA),
        query(3, "unknown.mesh.", RecordType::A),
        query(4, "web.mesh.", RecordType::AXFR),
        query(5, "one.example.org.", RecordType::A),
        query(6, "one.example.org.", RecordType::AAAA),
        with_edns(query(7, "web.mesh.", RecordType::A), 4_096, 0),
        with_edns(query(8, "web.mesh.", RecordType::A), 1_232, 1),
    ] {
        let (udp, tcp) = (fixture.query_udp(&request).await, fixture.query_tcp(&request).await);
        assert_eq!(
            (udp.metadata, udp.answers.len()),
            (tcp.metadata, tcp.answers.len()),
            "{request}"
        );
        assert_eq!(addresses(&udp), addresses(&tcp));
        assert_eq!((udp.queries, udp.edns), (tcp.queries, tcp.edns));
    }
}

#[tokio::test]
async fn truncated_response_is_complete_over_tcp() {
    let fixture = Fixture::with_upstream().await;
    // The upstream also truncates the second name.
    for (name, expected) in [("many.example.org.", 60), ("huge.example.org.", 250)] {
        for request in
            [query(1, name, RecordType::A), with_edns(query(2, name, RecordType::A), 600, 0)]
        {
            let truncated = fixture.query_udp(&request).await;
            assert_eq!(
                (addresses(&truncated).len(), truncated.metadata.truncation),
                (0, true),
                "{name}"
            );
            let complete = fixture.query_tcp(&request).await;
            let got = (addresses(&complete).len(), complete.metadata.truncation);
            assert_eq!(got, (expected, false), "{name}");
        }
    }
}

#[tokio::test]
async fn answers_pipelined_queries_in_order() {
    let fixture = Fixture::new(None).await;
    let mut stream = fixture.connect().await;
    for id in 0..100 {
        send(&mut stream, &query(id, "web.mesh.", RecordType::A)).await;
    }
    for id in 0..100 {
        let answer = recv(&mut stream).await.unwrap();
        assert_eq!((answer.metadata.id, addresses(&answer)), (id, vec![WEB]));
    }
    assert_eq!(fixture.count("answered"), 100);
}

#[tokio::test]
async fn invalid_query_closes_only_its_connection() {
    let mut fixture = Fixture::new(None).await;
    let mut response = query(1, "web.mesh.", RecordType::A);
    response.metadata.message_type = MessageType::Response;
    let (mut garbage, mut non_query) = (fixture.connect().await, fixture.connect().await);
    garbage.write_all(b"\0\x05hello").await.unwrap();
    send(&mut non_query, &response).await;
    assert!(recv(&mut garbage).await.is_none() && recv(&mut non_query).await.is_none());
    let mut open = fixture.connect().await;
    send(&mut open, &query(2, "web.mesh.", RecordType::A)).await;
    assert_eq!(addresses(&recv(&mut open).await.unwrap()), [WEB]);
    fixture.stop.cancel();
    let result = timeout(TIMEOUT, fixture.tasks.join_next()).await.unwrap();
    assert!(result.unwrap().unwrap().is_ok());
    assert!(recv(&mut open).await.is_none(), "shutdown closes connections");
}

#[tokio::test]
async fn idle_connections_are_limited_and_time_out() {
    let fixture = Fixture::new(None).await;
    let mut idle = Vec::new();
    for _ in 0..MAX_CONNECTIONS / 4 {
        idle.push(fixture.connect().await);
    }
    // A partial query counts as idle.
    idle[0].write_all(&[0]).await.unwrap();
    let mut extra = fixture.connect().await;
    assert!(recv(&mut extra).await.is_none(), "per-client limit reached");
    let other = TcpSocket::new_v4().unwrap();
    other.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let mut other = other.connect(fixture.client.peer_addr().unwrap()).await.unwrap();
    send(&mut other, &query(1, "web.mesh.", RecordType::A)).await;
    assert_eq!(addresses(&recv(&mut other).await.unwrap()), [WEB]);
    assert!(recv(&mut idle[0]).await.is_none());
    assert_eq!(addresses(&fixture.query_tcp(&query(2, "web.mesh.", RecordType::A)).await), [WEB]);
}

#[tokio::test]
async fn few_clients_cannot_exhaust_connections() {
    let fixture = Fixture::new(None).await;
    let mut held = Vec::new();
    for index in 0..MAX_CONNECTIONS {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(format!("127.0.0.{}:0", 2 + index % 4).parse().unwrap()).unwrap();
        held.push(socket.connect(fixture.client.peer_addr().unwrap()).await.unwrap());
    }
    assert_eq!(addresses(&fixture.query_tcp(&query(1, "web.mesh.", RecordType::A)).await), [WEB]);
}

#[tokio::test]
async fn proxy_answers_repeated_queries_from_latest_table() {
    let table = |ip| Arc::new(NameTable::from_addresses([("web.mesh", ip)].into_iter()));
    let ((tables, names), resolver) =
        (watch::channel(table(WEB)), watch::channel(Arc::default()).1);
    let (sockets, client, mut tasks) = (sockets().await, socket().await, JoinSet::new());
    client.connect(sockets.udp.local_addr().unwrap()).await.unwrap();
    tasks.spawn(
        Arc::new(DnsProxy::new(names, resolver, QueryCounts::default(), |_| {})).serve(sockets),
    );
    let resolve = async |id| {
        client.send(&query(id, "web.mesh.", RecordType::A).to_vec().unwrap()).await.unwrap();
        let mut bytes = Vec::with_capacity(512);
        timeout(TIMEOUT, client.recv_buf(&mut bytes)).await.unwrap().unwrap();
        let response = Message::from_vec(&bytes).unwrap();
        (response.metadata.id, addresses(&response))
    };
    assert_eq!([resolve(1).await, resolve(2).await], [(1, vec![WEB]), (2, vec![WEB])]);
    tables.send_replace(table(Ipv4Addr::BROADCAST));
    assert_eq!(resolve(3).await, (3, vec![Ipv4Addr::BROADCAST]));
}
