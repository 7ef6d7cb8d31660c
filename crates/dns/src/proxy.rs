//! The DNS proxy of an agent. It answers the names in its table, and relays all other queries and
//! their responses byte for byte.

mod forwards;
mod searches;

use std::collections::{BTreeSet, HashMap};
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use hickory_proto::op::{Header, Message, MessageType, Metadata, ResponseCode};
use hickory_proto::serialize::binary::BinDecodable as _;
use higuma_model::vip::is_mesh_name;
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::answer::Answer;
use crate::metrics::{QueryCounts, QueryResult};
use crate::reply::{self, Reply};
use crate::server::{lookup, validate};
use crate::tcp::{self, CloseReason};
use crate::{NameTable, Sockets};
use forwards::{Forwards, Pressure};
use searches::{Expansion, Searches};

const HEADER_BYTES: usize = 12;
const ID_BYTES: usize = 2;
/// Fits the responses for more than 10,000 names. Clients that send cookies never repeat a query.
const MAX_CACHE_BYTES: usize = 2 << 20;
/// Larger than any payload size that clients advertise.
const MAX_DATAGRAM_BYTES: usize = 8 << 10;
/// How long a server has before the next one is asked too, at most.
const MAX_HEAD_START: Duration = Duration::from_secs(2);
/// That of glibc.
const DEFAULT_CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for each server. It outlasts glibc's two attempts, because a client repeats a query
/// that is slow or lost, but may accept a failure.
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long after its start the proxy delays queries while it has no names. An application keeps the real address of a
/// name that belongs to the mesh, and its calls then bypass the policies or are refused.
const MAX_STARTUP_DELAY: Duration = Duration::from_secs(4);

/// The host's resolver settings.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Resolver {
    /// The servers to forward to, in order.
    pub servers: Vec<SocketAddr>,
    /// The domains that clients append to names, in lower case and without outer dots.
    pub search: Vec<String>,
    /// Whether clients try those before a name with one dot, as with `ndots:2`.
    pub searches_first: bool,
    /// How long clients wait for one server, if the host sets that.
    pub timeout: Option<Duration>,
    /// The names in the hosts file, in lower case and without a final dot.
    pub hosts: BTreeSet<String>,
}

impl Resolver {
    /// Returns the delay between servers. The proxy stands in for each, so it must reach all within one timeout.
    fn head_start(&self) -> Duration {
        let servers = u32::try_from(self.servers.len()).unwrap_or(u32::MAX).max(1);
        self.timeout.map_or(MAX_HEAD_START, |timeout| MAX_HEAD_START.min(timeout / servers))
    }

    /// Returns how long a response can be held back before the client gives up on it.
    fn response_timeout(&self) -> Duration {
        self.timeout.unwrap_or(DEFAULT_CLIENT_TIMEOUT).min(SERVER_TIMEOUT) * 4 / 5
    }

    /// Returns whether the host wants the real address of a name that the mesh could answer with a VIP.
    ///
    /// Most clients find such a name in the hosts file. Those that send a query must not get another kind of address.
    fn pins(&self, name: &str) -> bool {
        self.hosts.contains(name) && !is_mesh_name(name)
    }

    /// Splits a name that consists of a mesh name and a search domain.
    fn expansion<'a>(&self, name: &'a str) -> Option<Expansion<'a>> {
        for (position, domain) in self.search.iter().enumerate() {
            let relative = name.strip_suffix(&**domain).and_then(|rest| rest.strip_suffix('.'));
            if let Some(mesh_name) = relative.filter(|it| it.contains('.') && is_mesh_name(it)) {
                return Some(Expansion { mesh_name, position: Some(position) });
            }
        }
        None
    }
}

/// Answers and forwards the queries of one host.
pub struct DnsProxy {
    names: watch::Receiver<Arc<NameTable>>,
    resolver: watch::Receiver<Arc<Resolver>>,
    counts: QueryCounts,
    on_unknown: Box<dyn Fn(&str) + Send + Sync>,
    searches: Searches,
    started_at: Instant,
    /// The names that the agent needs to get its table.
    control_planes: Vec<String>,
    forward_capacity: usize,
}

#[derive(Clone, Copy)]
enum Transport {
    Udp,
    Tcp,
}

type CachedResponse = (QueryResult, Box<[u8]>);

/// Encoded responses for known names, by the query without its ID.
#[derive(Default)]
struct Cache {
    responses: HashMap<Box<[u8]>, CachedResponse>,
    bytes: usize,
}

impl Cache {
    fn get(&mut self, query: &[u8]) -> Option<(QueryResult, &[u8])> {
        let (id, rest) = query.split_at(ID_BYTES);
        let (result, response) = self.responses.get_mut(rest)?;
        response.get_mut(..ID_BYTES)?.copy_from_slice(id);
        Some((*result, response))
    }

    fn insert(&mut self, query: &[u8], result: QueryResult, response: &[u8]) {
        if self.bytes > MAX_CACHE_BYTES {
            *self = Self::default();
        }
        // Each query for an unknown name is reported.
        if matches!(result, QueryResult::Answered | QueryResult::Empty) {
            self.bytes += query.len() + response.len();
            self.responses.insert(query[ID_BYTES..].into(), (result, response.into()));
        }
    }
}

impl DnsProxy {
    /// Creates a proxy that calls `on_unknown` with each mesh name that the table lacks.
    pub fn new(
        names: watch::Receiver<Arc<NameTable>>,
        resolver: watch::Receiver<Arc<Resolver>>,
        counts: QueryCounts,
        on_unknown: impl Fn(&str) + Send + Sync + 'static,
    ) -> Self {
        Self {
            names,
            resolver,
            counts,
            on_unknown: Box::new(on_unknown),
            searches: Searches::default(),
            started_at: Instant::now(),
            control_planes: Vec::new(),
            forward_capacity: forwards::CAPACITY,
        }
    }

    /// Forwards the queries for these host names without waiting for the table. A cache such as nscd makes the agent's
    /// own lookups as another user, so those arrive here.
    #[must_use]
    pub fn with_control_planes(self, hosts: impl Iterator<Item = String>) -> Self {
        let names =
            hosts.map(|host| format!("{}.", host.trim_end_matches('.').to_ascii_lowercase()));
        Self { control_planes: names.collect(), ..self }
    }

    /// Lowers the limit on waiting queries, so that their sockets take at most about half of the process's `limit`.
    #[must_use]
    pub fn with_open_file_limit(self, limit: u64) -> Self {
        // Each unit of capacity admits two queries, to up to three servers.
        const FILES_PER_UNIT: u64 = 2 * 3;

        let affordable = usize::try_from(limit / 2 / FILES_PER_UNIT).unwrap_or(usize::MAX);
        Self { forward_capacity: affordable.clamp(1, forwards::CAPACITY), ..self }
    }

    /// Serves both sockets until the future is dropped.
    pub async fn serve(self: Arc<Self>, sockets: Sockets) -> Infallible {
        tokio::select! {
            never = self.serve_udp(Arc::new(sockets.udp), Forwards::new(self.forward_capacity)) => never,
            never = tcp::serve(sockets.tcp, self.clone()) => never,
        }
    }

    async fn serve_udp(
        self: &Arc<Self>,
        socket: Arc<UdpSocket>,
        mut forwards: Forwards,
    ) -> Infallible {
        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        let mut cache = Cache::default();
        let mut names = self.names.clone();
        let mut resolver = self.resolver.clone();
        loop {
            let Ok((length, client)) = socket.recv_from(&mut buffer).await else { continue };
            let query = &buffer[..length];
            if !is_query(query) {
                continue;
            }
            // An error means that the value no longer changes.
            if names.has_changed().unwrap_or(false) || resolver.has_changed().unwrap_or(false) {
                names.mark_unchanged();
                resolver.mark_unchanged();
                cache = Cache::default();
            }
            if let Some((result, response)) = cache.get(query) {
                self.counts.count(result);
                drop(socket.send_to(response, client).await);
                continue;
            }
            let is_early = self.is_early(query);
            if !is_early && let Some((result, response)) = self.answer(query) {
                cache.insert(query, result, &response);
                drop(socket.send_to(&response, client).await);
                continue;
            }

            let proxy = self.clone();
            let socket = socket.clone();
            let query = query.to_vec();
            let pressure = Pressure::default();
            forwards.spawn(pressure.clone(), async move {
                let response = if is_early {
                    proxy.respond_when_loaded(&query, Transport::Udp, &pressure).await
                } else {
                    proxy.forward(&query, Transport::Udp, &pressure).await
                };
                // The client retries if the response is lost, or if there is none.
                match response {
                    Some(response) => drop(socket.send_to(&response, client).await),
                    None => proxy.counts.count(QueryResult::Busy),
                }
            });
        }
    }

    /// Returns the response, or `None` if the query must be forwarded.
    fn answer(&self, query: &[u8]) -> Option<(QueryResult, Vec<u8>)> {
        let request = Message::from_vec(query).ok()?;
        let [question] = &request.queries[..] else { return None };
        let name = question.name().to_ascii().trim_end_matches('.').to_ascii_lowercase();
        if self.resolver.borrow().pins(&name) {
            return None;
        }

        let answer = lookup(&self.names.borrow(), question);
        if answer == Answer::NoSuchName {
            (self.on_unknown)(&name);
            self.searches.record(Expansion { mesh_name: &name, position: None });
        }
        let is_expanded = answer == Answer::Forward && self.is_expanded(&name);
        let mut reply =
            Reply::local(if is_expanded { Answer::NoSuchName } else { answer }, question)?;
        if let Err(code) = validate(&request.metadata, request.edns.as_ref(), Some(question)) {
            reply = Reply::failure(QueryResult::Refused, code);
        }
        Some((reply.result, self.encode(request, reply)))
    }

    /// Returns whether a client has made `name` by appending a search domain to a mesh name. A server with a wildcard
    /// record would otherwise divert the calls to that service.
    fn is_expanded(&self, name: &str) -> bool {
        let resolver = self.resolver.borrow().clone();
        let Some(expansion) = resolver.expansion(name) else { return false };
        if self.names.borrow().address(expansion.mesh_name).is_some() {
            return true;
        }

        // On Kubernetes, it may also be a Service or a namespace with the name `mesh`.
        let is_service = name[expansion.mesh_name.len()..].contains(".svc.");
        let starts_search = resolver.searches_first && expansion.position == Some(0);
        let continues_search = self.searches.continues(expansion);
        self.searches.record(expansion);
        (starts_search || continues_search) && !is_service
    }

    /// A local response has one record, so it always fits a datagram.
    fn encode(&self, mut message: Message, reply: Reply) -> Vec<u8> {
        self.counts.count(reply.result);
        message.metadata = Metadata::response_from_request(&message.metadata);
        message.metadata.response_code = reply.code;
        message.metadata.authoritative = reply.authoritative;
        message.metadata.recursion_available = true;
        message.edns = reply::edns(message.edns.as_ref());
        (message.answers, message.authorities) = (reply.answers, reply.authorities);
        message.additionals.clear();
        message.to_vec().unwrap_or_default()
    }

    /// Returns `SERVFAIL`, or nothing if the query is malformed.
    fn fail(&self, query: &[u8]) -> Vec<u8> {
        let reply = Reply::failure(QueryResult::ForwardFailed, ResponseCode::ServFail);
        Message::from_vec(query).map(|request| self.encode(request, reply)).unwrap_or_default()
    }

    /// Returns whether a query must wait for the table, which may have its name.
    fn is_early(&self, query: &[u8]) -> bool {
        let is_unloaded = self.names.borrow().is_unloaded();
        is_unloaded
            && self.started_at.elapsed() < MAX_STARTUP_DELAY
            && !self.is_for_control_plane(query)
    }

    async fn wait_for_table(&self) {
        let mut names = self.names.clone();
        let loaded = names.wait_for(|names| !names.is_unloaded());
        drop(timeout_at(self.started_at + MAX_STARTUP_DELAY, loaded).await);
    }

    /// Returns `None` if the query was abandoned.
    async fn respond_when_loaded(
        &self,
        query: &[u8],
        transport: Transport,
        pressure: &Pressure,
    ) -> Option<Vec<u8>> {
        if self.is_early(query) {
            pressure.abandon.run_until_cancelled(self.wait_for_table()).await?;
        }
        match self.answer(query) {
            Some((_, response)) => Some(response),
            None => self.forward(query, transport, pressure).await,
        }
    }

    /// Also matches a name with a search domain.
    fn is_for_control_plane(&self, query: &[u8]) -> bool {
        let Ok(request) = Message::from_vec(query) else { return false };
        let [question] = &request.queries[..] else { return false };
        let name = question.name().to_ascii().to_ascii_lowercase();
        self.control_planes.iter().any(|host| name.starts_with(host))
    }

    /// Returns the best response of the servers, or `None` if the query was abandoned before it had a usable one.
    async fn forward(
        &self,
        query: &[u8],
        transport: Transport,
        pressure: &Pressure,
    ) -> Option<Vec<u8>> {
        let head_start_ends = Instant::now() + self.resolver.borrow().head_start();
        let mut best = None;
        let ask = self.ask_servers(query, transport, &pressure.hurry, &mut best);
        let is_abandoned = pressure.abandon.run_until_cancelled(ask).await.is_none();

        // A response that is still held back comes from a later server. The first may only be slow, and know better.
        if is_abandoned
            && (Instant::now() < head_start_ends
                || best.as_ref().is_none_or(|response| is_unusable(response, query)))
        {
            return None;
        }
        let Some(response) = best else { return Some(self.fail(query)) };
        self.counts.count(QueryResult::Forwarded);
        Some(response)
    }

    /// Tries each server until one has a usable response, as a stub resolver does. A slow one can still answer
    /// after the next has been asked, and may know a name that the next does not.
    ///
    /// `best` holds the best response so far, also if the future is dropped.
    async fn ask_servers(
        &self,
        query: &[u8],
        transport: Transport,
        hurry: &CancellationToken,
        best: &mut Option<Vec<u8>>,
    ) {
        let resolver = self.resolver.borrow().clone();
        let deadline = Instant::now() + resolver.response_timeout();
        let mut servers = resolver.servers.iter().enumerate().peekable();
        let mut exchanges = FuturesUnordered::new();
        let mut pending = BTreeSet::new();
        loop {
            if let Some((position, server)) = servers.next() {
                pending.insert(position);
                exchanges.push(exchange(*server, query, transport).map(move |it| (position, it)));
            }

            let head_start = hurry.run_until_cancelled(sleep(resolver.head_start()));
            let finished = tokio::select! {
                finished = exchanges.next() => finished,
                _ = head_start, if servers.peek().is_some() => continue,
            };
            let Some((position, response)) = finished else { return };
            pending.remove(&position);
            let Some(response) = response else { continue };

            let code = response_code(&response);
            let is_usable = !is_unusable(&response, query);
            *best = Some(response);
            if code == ResponseCode::NXDomain && pending.first().is_some_and(|it| *it < position) {
                while let Ok(Some((_, other))) = timeout_at(deadline, exchanges.next()).await {
                    let Some(other) = other else { continue };
                    if response_code(&other) == ResponseCode::NoError && !is_referral(&other, query)
                    {
                        *best = Some(other);
                        return;
                    }
                }
            }
            if is_usable {
                return;
            }
        }
    }
}

impl tcp::Responder for DnsProxy {
    async fn respond(&self, query: Vec<u8>, _: SocketAddr) -> Result<Vec<u8>, CloseReason> {
        if !is_query(&query) {
            return Err(CloseReason::InvalidQuery);
        }
        // The limit on connections bounds these queries, so none is abandoned.
        let response = self.respond_when_loaded(&query, Transport::Tcp, &Pressure::default()).await;
        Ok(response.unwrap_or_else(|| self.fail(&query)))
    }
}

fn message_type(message: &[u8]) -> Option<MessageType> {
    let flags = message.get(..HEADER_BYTES)?[2];
    Some(if flags & 0x80 == 0 { MessageType::Query } else { MessageType::Response })
}

/// `response` must have a whole header.
fn response_code(response: &[u8]) -> ResponseCode {
    ResponseCode::from_low(response[3] & 0x0f)
}

/// Returns whether a stub resolver would ask its next server. `response` must have a whole header.
fn is_unusable(response: &[u8], query: &[u8]) -> bool {
    match response_code(response) {
        ResponseCode::ServFail | ResponseCode::Refused | ResponseCode::NotImp => true,
        ResponseCode::NoError => is_referral(response, query),
        _ => false,
    }
}

/// Returns whether a server neither knows the name nor has looked it up, although the query asks for that.
fn is_referral(response: &[u8], query: &[u8]) -> bool {
    let Ok(query) = Header::from_bytes(query) else { return false };
    let Ok(Header { metadata, counts }) = Header::from_bytes(response) else { return false };
    query.metadata.recursion_desired
        && counts.answers == 0
        && !metadata.authoritative
        && !metadata.truncation
        && !metadata.recursion_available
}

fn is_query(message: &[u8]) -> bool {
    message_type(message) == Some(MessageType::Query)
}

fn is_response_to(response: &[u8], query: &[u8]) -> bool {
    message_type(response) == Some(MessageType::Response) && response[..2] == query[..2]
}

/// Returns a server's response, or `None` if there is none.
async fn exchange(server: SocketAddr, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
    let result = match transport {
        Transport::Udp => timeout(SERVER_TIMEOUT, exchange_udp(server, query)).await,
        Transport::Tcp => timeout(SERVER_TIMEOUT, exchange_tcp(server, query)).await,
    };
    let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
    result.inspect_err(|error| tracing::debug!(%server, %error, "DNS forwarding failed")).ok()
}

/// Uses a new socket, whose random port makes a response hard to forge.
async fn exchange_udp(server: SocketAddr, query: &[u8]) -> std::io::Result<Vec<u8>> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut response = Vec::with_capacity(MAX_DATAGRAM_BYTES);
    while !is_response_to(&response, query) {
        response.clear();
        socket.recv_buf(&mut response).await?;
    }
    Ok(response)
}

async fn exchange_tcp(server: SocketAddr, query: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    tcp::send(&mut stream, query).await?;
    let response = tcp::receive(&mut stream).await?;
    let is_valid = is_response_to(&response, query);
    is_valid.then_some(response).ok_or_else(|| std::io::Error::other("malformed response"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUERY: [u8; HEADER_BYTES] = [0; HEADER_BYTES];
    const CAPACITY: usize = 8;

    fn response(code: ResponseCode) -> [u8; HEADER_BYTES] {
        let mut response = QUERY;
        response[2] = 0x80;
        response[3] = code.low();
        response
    }

    async fn socket() -> UdpSocket {
        UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap()
    }

    fn proxy(resolver: Resolver) -> DnsProxy {
        let known = [("api.mesh", Ipv4Addr::new(240, 0, 0, 2))];
        let names = watch::channel(Arc::new(NameTable::from_addresses(known.into_iter()))).1;
        DnsProxy::new(names, watch::channel(Arc::new(resolver)).1, QueryCounts::default(), |_| {})
    }

    async fn forward(proxy: &DnsProxy, query: &[u8]) -> Vec<u8> {
        proxy.forward(query, Transport::Udp, &Pressure::default()).await.unwrap()
    }

    /// Runs `test` with a client of `proxy`, whose limit is [`CAPACITY`].
    async fn with_client(proxy: DnsProxy, test: impl AsyncFnOnce(UdpSocket)) {
        let proxy = Arc::new(proxy);
        let listener = Arc::new(socket().await);
        let client = socket().await;
        client.connect(listener.local_addr().unwrap()).await.unwrap();
        tokio::select! {
            never = proxy.serve_udp(listener, Forwards::new(CAPACITY)) => match never {},
            result = timeout(Duration::from_secs(60), test(client)) => result.unwrap(),
        }
    }

    /// A proxy with two servers.
    struct Fixture {
        proxy: DnsProxy,
        first: UdpSocket,
        second: UdpSocket,
    }

    impl Fixture {
        async fn new(client_timeout: Duration) -> Self {
            let first = socket().await;
            let second = socket().await;
            let servers = vec![first.local_addr().unwrap(), second.local_addr().unwrap()];
            let resolver =
                Resolver { servers, timeout: Some(client_timeout), ..Resolver::default() };
            Self { proxy: proxy(resolver), first, second }
        }
    }

    /// Waits for a query, and returns its sender.
    async fn receive(server: &UdpSocket) -> SocketAddr {
        server.recv_from(&mut [0; HEADER_BYTES]).await.unwrap().1
    }

    async fn respond(server: &UdpSocket, code: ResponseCode) {
        let client = receive(server).await;
        server.send_to(&response(code), client).await.unwrap();
    }

    #[test]
    fn hosts_file_pins_no_mesh_name() {
        let hosts = ["api.mesh", "pay.test"].map(str::to_owned);
        let resolver = Resolver { hosts: hosts.into(), ..Resolver::default() };

        assert!(resolver.pins("pay.test"));
        assert!(!resolver.pins("other.test"));
        assert!(!resolver.pins("api.mesh"));
    }

    #[test]
    fn unknown_name_is_hidden_only_during_a_search() {
        let search =
            ["shop.svc.cluster.local", "svc.cluster.local", "corp.test"].map(str::to_owned);
        let proxy = proxy(Resolver { search: search.into(), ..Resolver::default() });

        assert!(proxy.is_expanded("api.mesh.svc.cluster.local"));
        for _ in 0..2 {
            assert!(!proxy.is_expanded("web.mesh.corp.test"));
        }

        assert!(!proxy.is_expanded("web.mesh.shop.svc.cluster.local"));
        assert!(!proxy.is_expanded("web.mesh.svc.cluster.local"), "the namespace mesh");
        assert!(proxy.is_expanded("web.mesh.corp.test"));
    }

    #[test]
    fn unknown_name_is_hidden_if_clients_search_first() {
        let search = vec!["corp.test".to_owned()];
        let proxy = proxy(Resolver { search, searches_first: true, ..Resolver::default() });
        assert!(proxy.is_expanded("web.mesh.corp.test"));
    }

    #[tokio::test]
    async fn unanswered_queries_do_not_displace_a_new_one() {
        let server = socket().await;
        let servers = vec![server.local_addr().unwrap()];
        let proxy = proxy(Resolver { servers, ..Resolver::default() });

        with_client(proxy, async |client| {
            for _ in 0..4 * CAPACITY {
                client.send(&QUERY).await.unwrap();
                receive(&server).await;
            }
        })
        .await;
    }

    #[tokio::test]
    async fn every_query_of_a_burst_is_answered_while_the_first_server_is_down() {
        const QUERIES: usize = 8 * CAPACITY;

        let Fixture { proxy, first, second } = Fixture::new(Duration::from_secs(2)).await;
        with_client(proxy, async |client| {
            for sent in 0..QUERIES {
                client.send(&QUERY).await.unwrap();
                receive(&first).await;
                if sent >= CAPACITY {
                    respond(&second, ResponseCode::NoError).await;
                }
            }
            for _ in 0..CAPACITY {
                respond(&second, ResponseCode::NoError).await;
            }

            for _ in 0..QUERIES {
                let mut received = [0; HEADER_BYTES];
                client.recv(&mut received).await.unwrap();
                assert_eq!(received, response(ResponseCode::NoError));
            }
        })
        .await;
    }

    #[tokio::test]
    async fn abandoned_query_is_denied_only_after_the_first_servers_head_start() {
        let denial = response(ResponseCode::NXDomain).to_vec();
        for (delay, expected) in [(MAX_HEAD_START / 20, None), (MAX_HEAD_START, Some(denial))] {
            let Fixture { proxy, first: _first, second } = Fixture::new(SERVER_TIMEOUT).await;
            let pressure = Pressure::default();
            pressure.hurry.cancel();

            let mut forward = std::pin::pin!(proxy.forward(&QUERY, Transport::Udp, &pressure));
            let deny = respond(&second, ResponseCode::NXDomain);
            let (early, ()) = tokio::join!(timeout(delay * 11 / 10, &mut forward), deny);
            assert!(early.is_err(), "the second server's denial was returned at once");

            pressure.abandon.cancel();
            assert_eq!(forward.await, expected, "after {delay:?}");
        }
    }

    #[tokio::test]
    async fn slow_server_may_know_a_name_that_the_next_does_not() {
        let Fixture { proxy, first, second } = Fixture::new(SERVER_TIMEOUT).await;

        let mut forward = std::pin::pin!(forward(&proxy, &QUERY));
        let deny = respond(&second, ResponseCode::NXDomain);
        let (early, ()) = tokio::join!(timeout(MAX_HEAD_START * 3 / 2, &mut forward), deny);
        assert!(early.is_err(), "the second server's denial was returned at once");

        respond(&first, ResponseCode::NoError).await;
        assert_eq!(forward.await, response(ResponseCode::NoError));
    }

    #[tokio::test]
    async fn referral_is_not_an_answer_to_a_recursive_query() {
        let Fixture { proxy, first, second } = Fixture::new(SERVER_TIMEOUT).await;
        let mut query = QUERY;
        query[2] = 0x01; // Recursion desired.

        let refer = respond(&first, ResponseCode::NoError);
        let deny = timeout(SERVER_TIMEOUT, respond(&second, ResponseCode::NXDomain));
        let (forwarded, (), _) = tokio::join!(forward(&proxy, &query), refer, deny);
        assert_eq!(forwarded, response(ResponseCode::NXDomain));
    }

    #[tokio::test]
    async fn next_server_is_asked_after_not_implemented() {
        let Fixture { proxy, first, second } = Fixture::new(SERVER_TIMEOUT).await;

        let reject = respond(&first, ResponseCode::NotImp);
        let answer = timeout(SERVER_TIMEOUT, respond(&second, ResponseCode::NoError));
        let (forwarded, (), _) = tokio::join!(forward(&proxy, &QUERY), reject, answer);
        assert_eq!(forwarded, response(ResponseCode::NoError));
    }

    #[tokio::test]
    async fn slow_server_can_answer_after_the_next_is_asked() {
        let Fixture { proxy, first, second } = Fixture::new(Duration::from_secs(1)).await;
        assert_eq!(proxy.resolver.borrow().head_start(), Duration::from_millis(500));

        let respond_late = async {
            receive(&second).await;
            respond(&first, ResponseCode::NoError).await;
        };
        let (forwarded, ()) = tokio::join!(forward(&proxy, &QUERY), respond_late);
        assert_eq!(forwarded, response(ResponseCode::NoError));
    }
}
