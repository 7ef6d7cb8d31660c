//! The name server that an agent runs for its Envoy, which cannot filter addresses itself.
//!
//! Names are resolved as for any other process of the host. For a
//! [`FilteredName`], local addresses are omitted from the very answer that Envoy connects to, so a
//! record that changes between two lookups gains nothing.
//!
//! It uses TCP. Envoy asks for the names of all meshes at once, which would overflow the buffer of a UDP socket.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs as _, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use hickory_proto::op::{Message, Metadata, ResponseCode};
use hickory_proto::rr::{RData, Record, RecordType};
use higuma_model::capability::is_local_address;
use higuma_model::hostname::{FilteredName, MAX_FILTERED_ADDRESSES};
use higuma_model::vip;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tokio_util::codec::LengthDelimitedCodec;

use crate::{HostResolver, reply, tcp};

/// Each lookup blocks a thread, for seconds while a name server is down. One domain must not hold up the
/// rest of its mesh, and one mesh must not hold up the others at an egress.
const DOMAIN_LIMITS: Limits = Limits { lookups: 8, queries: 512 };
const MESH_LIMITS: Limits = Limits { lookups: 64, queries: 2048 };
/// Envoy derives one timeout from the latency of all names, which can be as short as 250 ms. A slower name gets its
/// previous answer, so that the quick names of one mesh cannot make it fail forever.
const QUICK_LOOKUP: Duration = Duration::from_millis(150);
/// How long that answer is kept after the last lookup of its name, even one that failed. Envoy asks every 5 seconds.
const MAX_UNUSED_TIME: Duration = Duration::from_secs(60);
/// With this many previous answers, further ones are kept only if they were slow, which limits their rate.
const MAX_QUICK_ANSWERS: usize = 16_384;
/// A sidecar applies no other cluster until the [`FilteredName`]s of a new one have a response. So their queries fail
/// once a lookup has taken this long, and Envoy repeats them.
const MAX_WARMING: Duration = Duration::from_secs(3);
/// A lookup that fails is shared for at least this long, so that those retries do not flood the name server.
const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Envoy has retried a query by then.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// Envoy uses one, and only while it has queries.
const MAX_CONNECTIONS: usize = 128;
/// The unanswered queries of all connections: as many as there are message IDs.
const MAX_QUERIES: usize = 1 << 16;
/// Each connection can have this many, even if others have taken all the rest.
const GUARANTEED_QUERIES: usize = 256;
const MAX_QUERY_BYTES: usize = 1232;
/// Envoy refreshes names at its own interval.
const TTL_S: u32 = 5;

#[derive(Clone, Copy)]
struct Limits {
    lookups: usize,
    /// Includes those that wait. Envoy asks for all names at once.
    queries: usize,
}

/// The lookups of one mesh, or of one domain in it.
struct Pool {
    lookups: Arc<Semaphore>,
    queries: Arc<Semaphore>,
}

/// The right to run a lookup in a pool.
struct Slot {
    _pool: Arc<Pool>,
    _permits: [OwnedSemaphorePermit; 2],
}

/// A response that has not been sent yet.
struct Response {
    message: Message,
    _permit: Option<OwnedSemaphorePermit>,
}

type Answer = Result<Vec<IpAddr>, ResponseCode>;

/// The lookups in progress and the latest answers, by the name in the query.
///
/// A policy change makes Envoy replace a cluster, and resolve its names again. That must not fail while the name server
/// is down. At an egress, which has no servers meanwhile, it must not wait for the name server either.
#[derive(Default)]
struct Lookups {
    running: HashMap<String, Lookup>,
    previous: HashMap<String, PreviousAnswer>,
    /// These outlive their queries.
    tasks: JoinSet<()>,
}

/// A lookup in progress.
#[derive(Clone)]
struct Lookup {
    answer: watch::Receiver<Option<Answer>>,
    started_at: Instant,
}

impl Lookup {
    async fn wait(&mut self) -> Answer {
        match self.answer.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(answer)) => answer.clone(),
            _ => Err(ResponseCode::ServFail),
        }
    }
}

struct PreviousAnswer {
    answer: Answer,
    requested_at: Instant,
    last_lookup_at: Instant,
}

impl PreviousAnswer {
    fn is_in_use(&self) -> bool {
        self.last_lookup_at.elapsed() < MAX_UNUSED_TIME
    }

    /// Envoy's periodic query comes just after this has ended, and so waits for a new answer.
    fn is_fresh(&self) -> bool {
        self.answer.is_ok() && self.requested_at.elapsed() < Duration::from_secs(TTL_S.into())
    }
}

impl Lookups {
    fn finish(&mut self, name: String, answer: &Answer, requested_at: Instant) {
        let now = Instant::now();
        self.running.remove(&name);
        if *answer == Err(ResponseCode::ServFail) {
            if let Some(previous) = self.previous.get_mut(&name).filter(|it| it.is_in_use()) {
                previous.last_lookup_at = now;
            }
            return;
        }

        // Sweeping only a full table keeps this cheap with thousands of names.
        self.previous.remove(&name);
        if self.previous.len() == self.previous.capacity() {
            self.previous.retain(|_, previous| previous.is_in_use());
            self.previous.reserve(self.previous.len());
        }

        let has_room = self.previous.len() < MAX_QUICK_ANSWERS;
        if now - requested_at >= QUICK_LOOKUP || (answer.is_ok() && has_room) {
            let answer = answer.clone();
            self.previous
                .insert(name, PreviousAnswer { answer, requested_at, last_lookup_at: now });
        }
    }

    fn previous_answer(&self, name: &str) -> Option<Answer> {
        let previous = self.previous.get(name)?;
        previous.is_in_use().then(|| previous.answer.clone())
    }

    fn fresh_answer(&self, name: &str) -> Option<Answer> {
        let previous = self.previous.get(name)?;
        previous.is_fresh().then(|| previous.answer.clone())
    }
}

type FilterCallback = dyn Fn(&str, IpAddr) + Send + Sync;

/// Answers Envoy's address queries with the system's resolver.
pub struct FilteringResolver {
    pools: Mutex<HashMap<String, Weak<Pool>>>,
    lookups: Mutex<Lookups>,
    unanswered: Arc<Semaphore>,
    on_filtered: Box<FilterCallback>,
}

impl FilteringResolver {
    /// Creates a resolver that calls `on_filtered` with each name and address that it omits.
    pub fn new(on_filtered: impl Fn(&str, IpAddr) + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            pools: Mutex::default(),
            lookups: Mutex::default(),
            unanswered: Arc::new(Semaphore::new(MAX_QUERIES)),
            on_filtered: Box::new(on_filtered),
        })
    }

    /// Serves `listener` until the future is dropped.
    pub async fn serve(self: Arc<Self>, listener: TcpListener) -> Infallible {
        let mut connections = JoinSet::new();
        let mut by_age = VecDeque::<AbortHandle>::new();
        loop {
            let (stream, _) = tcp::accept(&listener).await;
            while connections.try_join_next().is_some() {}
            by_age.retain(|connection| !connection.is_finished());
            if by_age.len() == MAX_CONNECTIONS
                && let Some(oldest) = by_age.pop_front()
            {
                oldest.abort();
            }
            by_age.push_back(connections.spawn(self.clone().serve_connection(stream)));
        }
    }

    /// Sends each response as soon as it is known, so that a slow name delays no other (RFC 7766, section 6.2.1.1).
    async fn serve_connection(self: Arc<Self>, stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut messages = LengthDelimitedCodec::builder()
            .length_field_type::<u16>()
            .max_frame_length(MAX_QUERY_BYTES)
            .new_read(stream);

        let mut queries = JoinSet::<Response>::new();
        loop {
            tokio::select! {
                biased;
                Some(response) = queries.join_next() => {
                    let response = response?.message.to_vec().map_err(io::Error::other)?;
                    tcp::send(messages.get_mut(), &response).await?;
                }
                message = messages.next() => {
                    let Some(message) = message else { return Ok(()) };
                    // The other queries on this connection may belong to other meshes.
                    let Ok(query) = Message::from_vec(&message?) else { continue };
                    let permit = self.unanswered.clone().try_acquire_owned().ok();
                    if permit.is_none() && queries.len() >= GUARANTEED_QUERIES {
                        continue;
                    }

                    let resolver = self.clone();
                    queries.spawn(async move {
                        Response { message: resolver.respond(query).await, _permit: permit }
                    });
                }
            }
        }
    }

    async fn respond(self: &Arc<Self>, mut message: Message) -> Message {
        let result = self.records(&message).await;

        message.metadata = Metadata::response_from_request(&message.metadata);
        message.metadata.recursion_available = true;
        message.edns = reply::edns(message.edns.as_ref());
        message.answers.clear();
        message.authorities.clear();
        message.additionals.clear();
        match result {
            Ok(records) => message.answers = records,
            Err(code) => message.metadata.response_code = code,
        }
        message
    }

    async fn records(self: &Arc<Self>, query: &Message) -> Result<Vec<Record>, ResponseCode> {
        let [question] = &query.queries[..] else { return Err(ResponseCode::FormErr) };
        let wants_ipv4 = match question.query_type() {
            RecordType::A => true,
            RecordType::AAAA => false,
            _ => return Err(ResponseCode::NotImp),
        };

        let name = question.name().to_ascii().to_ascii_lowercase();
        let name = name.trim_end_matches('.');
        let filtered = FilteredName::parse(name);

        let mut records = Vec::new();
        for ip in self.answer(name).await? {
            if ip.is_ipv4() != wants_ipv4 {
                continue;
            }
            if let Some(FilteredName { host, .. }) = filtered
                && leads_to_this_host(host, ip)
            {
                (self.on_filtered)(host, ip);
                continue;
            }
            records.push(Record::from_rdata(question.name().clone(), TTL_S, RData::from(ip)));
        }
        Ok(records)
    }

    async fn answer(self: &Arc<Self>, name: &str) -> Answer {
        let mut lookup = self.start_lookup(name);
        if let Some(fresh) = self.lookups().fresh_answer(name) {
            return fresh;
        }

        let is_slow = timeout_at(lookup.started_at + QUICK_LOOKUP, lookup.wait()).await.is_err();
        if is_slow && let Some(previous) = self.lookups().previous_answer(name) {
            return previous;
        }

        let answer = if FilteredName::parse(name).is_some() {
            let deadline = lookup.started_at + MAX_WARMING;
            timeout_at(deadline, lookup.wait()).await.unwrap_or(Err(ResponseCode::ServFail))
        } else {
            lookup.wait().await
        };
        if answer == Err(ResponseCode::ServFail) {
            return self.lookups().previous_answer(name).unwrap_or(answer);
        }
        answer
    }

    /// Starts a lookup unless one is running. Both address families and Envoy's retries share it.
    fn start_lookup(self: &Arc<Self>, name: &str) -> Lookup {
        let mut lookups = self.lookups();
        if let Some(running) = lookups.running.get(name) {
            return running.clone();
        }

        let (sender, receiver) = watch::channel(None);
        let resolver = self.clone();
        let name = name.to_owned();
        let started_at = Instant::now();
        let lookup = Lookup { answer: receiver, started_at };
        lookups.running.insert(name.clone(), lookup.clone());
        while lookups.tasks.try_join_next().is_some() {}
        lookups.tasks.spawn(async move {
            let FilteredName { host, mesh } =
                FilteredName::parse(&name).unwrap_or(FilteredName { host: &name, mesh: "" });
            let answer = resolver.lookup(host, mesh).await.map_err(|error| response_code(&error));
            let has_room = resolver.lookups().running.len() < MAX_QUICK_ANSWERS;
            if answer == Err(ResponseCode::ServFail) && has_room {
                sender.send_replace(Some(answer.clone()));
                sleep_until(started_at + MIN_RETRY_INTERVAL).await;
            }

            resolver.lookups().finish(name, &answer, started_at);
            sender.send_replace(Some(answer));
        });
        lookup
    }

    fn lookups(&self) -> MutexGuard<'_, Lookups> {
        self.lookups.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn pool(&self, name: String, limits: Limits) -> Arc<Pool> {
        let mut pools = self.pools.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(pool) = pools.get(&name).and_then(Weak::upgrade) {
            return pool;
        }

        pools.retain(|_, pool| pool.strong_count() > 0);
        let pool = Arc::new(Pool {
            lookups: Arc::new(Semaphore::new(limits.lookups)),
            queries: Arc::new(Semaphore::new(limits.queries)),
        });
        pools.insert(name, Arc::downgrade(&pool));
        pool
    }

    async fn slot(&self, name: String, limits: Limits) -> io::Result<Slot> {
        let pool = self.pool(name, limits);
        let query = pool.queries.clone().try_acquire_owned().map_err(io::Error::other)?;
        let lookup = timeout(MAX_WAIT, pool.lookups.clone().acquire_owned()).await?;
        Ok(Slot { _permits: [query, lookup.map_err(io::Error::other)?], _pool: pool })
    }

    /// Waits for the turn of a name in its domain, and then in its mesh.
    async fn slots(&self, host: &str, mesh: &str) -> io::Result<[Slot; 2]> {
        let domain = host.rmatch_indices('.').nth(1).map_or(host, |(dot, _)| &host[dot..]);
        let in_domain = self.slot(format!("{mesh}/{domain}"), DOMAIN_LIMITS).await?;
        Ok([in_domain, self.slot(mesh.to_owned(), MESH_LIMITS).await?])
    }

    /// Uses a thread of its own, because Tokio's blocking pool would delay the exit of the process.
    async fn lookup(&self, host: &str, mesh: &str) -> io::Result<Vec<IpAddr>> {
        let _slots = self.slots(host, mesh).await?;
        let (sender, receiver) = oneshot::channel();
        let name = host.to_owned();
        std::thread::Builder::new().name("resolver".to_owned()).spawn(move || {
            drop(sender.send(resolve(&name)));
        })?;

        let mut ips = receiver.await.map_err(io::Error::other)??;
        if is_cached_vip(host, &ips) {
            let name_servers = HostResolver::each_system_server().map_err(io::Error::other)?;
            ips = ask_in_order(host, &name_servers).await?;
        }

        ips.sort_unstable();
        ips.dedup();
        let families = ips.chunk_by(|a, b| a.is_ipv4() == b.is_ipv4());
        Ok(families
            .flat_map(|family| family.iter().take(MAX_FILTERED_ADDRESSES))
            .copied()
            .collect())
    }
}

/// Returns the addresses of `host`. Envoy uses only the IPv4 ones if there are any, so those are omitted if this host
/// can reach only the others.
fn resolve(host: &str) -> io::Result<Vec<IpAddr>> {
    let addresses = (host, 0).to_socket_addrs()?;
    let mut ips = Vec::from_iter(addresses.map(|address| address.ip()));

    let can_use_ipv6 = ips.iter().any(|ip| ip.is_ipv6() && has_route(*ip));
    if can_use_ipv6 && !ips.iter().any(|ip| ip.is_ipv4() && has_route(*ip)) {
        ips.retain(IpAddr::is_ipv6);
    }
    Ok(ips)
}

/// Returns whether the C library has answered with a VIP for an outside name. A caching daemon such as nscd makes the
/// lookups of all processes, and its queries are redirected like those of an application.
fn is_cached_vip(host: &str, ips: &[IpAddr]) -> bool {
    let has_vip = ips.iter().any(|ip| vip::is_in_range(*ip));
    has_vip && !vip::is_mesh_name(host) && host.parse::<IpAddr>().is_err()
}

/// Returns the answer of the first name server that has one, as the C library would.
async fn ask_in_order(host: &str, name_servers: &[HostResolver]) -> io::Result<Vec<IpAddr>> {
    const SERVER_TIMEOUT: Duration = Duration::from_secs(2);

    for server in name_servers {
        if let Ok(Ok(addresses)) = timeout(SERVER_TIMEOUT, server.lookup(host)).await {
            return Ok(addresses.ips);
        }
    }
    Err(io::Error::other("no name server has answered"))
}

/// Connecting a UDP socket looks up a route, and sends nothing.
fn has_route(ip: IpAddr) -> bool {
    const DISCARD_PORT: u16 = 9;

    let any: IpAddr =
        if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    UdpSocket::bind((any, 0)).and_then(|socket| socket.connect((ip, DISCARD_PORT))).is_ok()
}

/// An outside name that resolves to its own VIP would make Envoy call itself until it has no files left.
fn leads_to_this_host(name: &str, ip: IpAddr) -> bool {
    is_local_address(ip) || vip::is_in_range(ip) && !vip::is_mesh_name(name)
}

/// Envoy drops the addresses of a name that does not exist, and keeps them on any other failure. The
/// standard library gives only the text of the error, which these are in glibc and musl.
fn response_code(error: &io::Error) -> ResponseCode {
    const NO_SUCH_NAME: [&str; 4] =
        ["not known", "No address associated", "does not resolve", "no usable address"];

    let message = error.to_string();
    if NO_SUCH_NAME.iter().any(|text| message.contains(text)) {
        ResponseCode::NXDomain
    } else {
        ResponseCode::ServFail
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::Query;
    use hickory_proto::rr::Name;
    use higuma_model::hostname::filtered_name;

    use super::*;

    fn query(name: &str) -> Message {
        let mut query = Message::query();
        query.queries.push(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
        query
    }

    async fn addresses(name: &str) -> Vec<String> {
        let response = FilteringResolver::new(|_, _| {}).respond(query(name)).await;
        assert_eq!(response.metadata.response_code, ResponseCode::NoError);
        response.answers.iter().map(|record| record.data.to_string()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn slow_names_hold_up_only_their_own_domain_and_mesh() {
        let resolver = FilteringResolver::new(|_, _| {});
        let mut running = Vec::new();
        for number in 0..DOMAIN_LIMITS.lookups {
            running.push(resolver.slots(&format!("h{number}.slow.test"), "a").await.unwrap());
        }
        assert!(resolver.slots("next.slow.test", "a").await.is_err());

        while running.len() < MESH_LIMITS.lookups {
            running.push(
                resolver.slots(&format!("domain-{}.test", running.len()), "a").await.unwrap(),
            );
        }
        assert!(resolver.slots("fast.test", "a").await.is_err());
        assert!(resolver.slots("next.slow.test", "b").await.is_ok());
    }

    #[tokio::test]
    async fn answers_a_burst_while_an_earlier_query_waits() {
        const BURST: usize = 500;
        let resolver = FilteringResolver::new(|_, _| {});
        let mut running = Vec::new();
        for _ in 0..DOMAIN_LIMITS.lookups {
            running.push(resolver.slots("slow.test", "").await.unwrap());
        }

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut server = JoinSet::new();
        server.spawn(resolver.serve(listener));

        for name in ["slow.test"].into_iter().chain(["192.0.2.1"; BURST]) {
            tcp::send(&mut stream, &query(name).to_vec().unwrap()).await.unwrap();
        }
        let mut answers = Vec::new();
        while answers.iter().sum::<usize>() < BURST {
            let response = Message::from_vec(&tcp::receive(&mut stream).await.unwrap()).unwrap();
            answers.push(response.answers.len());
        }
        assert_eq!(answers[0], 1);
    }

    #[tokio::test]
    async fn answers_while_other_connections_hold_all_shared_queries() {
        let resolver = FilteringResolver::new(|_, _| {});
        resolver.unanswered.forget_permits(MAX_QUERIES);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut server = JoinSet::new();
        server.spawn(resolver.serve(listener));

        tcp::send(&mut stream, &query("192.0.2.1").to_vec().unwrap()).await.unwrap();
        let response = timeout(Duration::from_secs(60), tcp::receive(&mut stream)).await.unwrap();
        assert_eq!(Message::from_vec(&response.unwrap()).unwrap().answers.len(), 1);
    }

    #[tokio::test]
    async fn answer_that_came_too_late_serves_the_next_query() {
        const NAME: &str = "192.0.2.1";
        let resolver = FilteringResolver::new(|_, _| {});
        let block_lookups = || {
            futures::future::join_all((0..DOMAIN_LIMITS.lookups).map(|_| resolver.slots(NAME, "")))
        };

        let slots = block_lookups().await;
        assert!(timeout(QUICK_LOOKUP, resolver.answer(NAME)).await.is_err());
        assert!(timeout(QUICK_LOOKUP, resolver.answer(NAME)).await.is_err());
        drop(slots);

        let _slots = block_lookups().await;
        assert_eq!(resolver.answer(NAME).await, Ok(vec![NAME.parse().unwrap()]));
    }

    #[tokio::test]
    async fn quick_answer_serves_the_next_query_at_once_and_outlasts_an_outage() {
        const NAME: &str = "192.0.2.1";
        let expected = Ok(vec![NAME.parse().unwrap()]);
        let resolver = FilteringResolver::new(|_, _| {});
        assert_eq!(resolver.answer(NAME).await, expected);

        tokio::time::pause();
        let blockers = (0..DOMAIN_LIMITS.lookups).map(|_| resolver.slots(NAME, ""));
        let _slots = futures::future::join_all(blockers).await;
        let start = Instant::now();
        assert_eq!(resolver.answer(NAME).await, expected);
        assert_eq!(start.elapsed(), Duration::ZERO);

        while start.elapsed() < 2 * MAX_UNUSED_TIME {
            tokio::time::advance(MAX_WAIT).await;
            assert_eq!(resolver.answer(NAME).await, expected);
        }

        tokio::time::advance(2 * MAX_UNUSED_TIME).await;
        assert_eq!(resolver.answer(NAME).await, Err(ResponseCode::ServFail));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_filtered_name_fails_soon_even_if_envoy_retries() {
        const HOST: &str = "slow.test";
        let name = filtered_name(HOST, "default");
        let mesh = FilteredName::parse(&name).unwrap().mesh;
        let resolver = FilteringResolver::new(|_, _| {});
        let blockers = (0..DOMAIN_LIMITS.lookups).map(|_| resolver.slots(HOST, mesh));
        let _slots = futures::future::join_all(blockers).await;

        let start = Instant::now();
        for _ in 0..4 {
            assert_eq!(resolver.answer(&name).await, Err(ResponseCode::ServFail));
        }
        assert!(start.elapsed() < 2 * MAX_WARMING, "{:?}", start.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn failed_lookup_is_not_repeated_at_once() {
        const NAME: &str = "192.0.2.1";
        let resolver = FilteringResolver::new(|_, _| {});
        let pool = resolver.pool(String::new(), MESH_LIMITS);
        let count = u32::try_from(MESH_LIMITS.queries).unwrap();
        let all_queries = pool.queries.try_acquire_many(count).unwrap();
        assert_eq!(resolver.answer(NAME).await, Err(ResponseCode::ServFail));

        drop(all_queries);
        assert_eq!(resolver.answer(NAME).await, Err(ResponseCode::ServFail));

        tokio::time::advance(MIN_RETRY_INTERVAL).await;
        while resolver.lookups().running.contains_key(NAME) {
            tokio::task::yield_now().await;
        }
        assert_eq!(resolver.answer(NAME).await, Ok(vec![NAME.parse().unwrap()]));
    }

    #[test]
    fn only_an_outside_name_has_a_cached_vip() {
        let vip = [IpAddr::from([240, 0, 0, 7])];
        assert!(is_cached_vip("pay.test", &vip));
        assert!(!is_cached_vip("pay.test", &[IpAddr::from([192, 0, 2, 1])]));
        assert!(!is_cached_vip("api.mesh", &vip));
        assert!(!is_cached_vip("240.0.0.7", &vip));
    }

    /// Answers every query with `ip`, or with a failure.
    async fn name_server(socket: tokio::net::UdpSocket, ip: Option<IpAddr>) {
        let mut buffer = [0; MAX_QUERY_BYTES];
        while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
            let mut message = Message::from_vec(&buffer[..length]).unwrap();
            message.metadata = Metadata::response_from_request(&message.metadata);
            let name = message.queries[0].name().clone();
            match ip {
                Some(ip) => message.answers.push(Record::from_rdata(name, TTL_S, RData::from(ip))),
                None => message.metadata.response_code = ResponseCode::ServFail,
            }
            socket.send_to(&message.to_vec().unwrap(), client).await.unwrap();
        }
    }

    #[tokio::test]
    async fn first_name_server_that_works_decides() {
        let expected = IpAddr::from([192, 0, 2, 9]);
        let mut tasks = JoinSet::new();
        let mut name_servers = Vec::new();
        for ip in [None, Some(expected), Some(IpAddr::from([192, 0, 2, 1]))] {
            let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
            name_servers.push(HostResolver::Servers(vec![socket.local_addr().unwrap()]));
            tasks.spawn(name_server(socket, ip));
        }

        assert_eq!(ask_in_order("pay.test", &name_servers).await.unwrap(), [expected]);
        assert!(ask_in_order("pay.test", &name_servers[..1]).await.is_err());
    }

    #[tokio::test]
    async fn omits_local_addresses_of_filtered_names() {
        assert_eq!(addresses("localhost.").await, ["127.0.0.1"]);
        for name in ["localhost", "127.1", "2130706433", "0251.0376.0251.0376", "240.1.2.3"] {
            let filtered = filtered_name(name, "default");
            assert_eq!(addresses(&filtered).await, [""; 0], "{name}");
        }
        assert_eq!(addresses(&filtered_name("192.0.2.1", "default")).await, ["192.0.2.1"]);
    }
}
