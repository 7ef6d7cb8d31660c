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
use std::net::{IpAddr, ToSocketAddrs as _};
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
use tokio::time::{Instant, timeout};
use tokio_util::codec::LengthDelimitedCodec;

use crate::{reply, tcp};

/// Each lookup blocks a thread, for seconds while a name server is down. One domain must not hold up the
/// rest of its mesh, and one mesh must not hold up the others at an egress.
const DOMAIN_LIMITS: Limits = Limits { lookups: 8, queries: 512 };
const MESH_LIMITS: Limits = Limits { lookups: 64, queries: 2048 };
/// Envoy derives one timeout from the latency of all names, which can be as short as 250 ms. A slower name gets its
/// previous answer, so that the quick names of one mesh cannot make it fail forever.
const QUICK_LOOKUP: Duration = Duration::from_millis(150);
/// How long that answer is kept. Envoy asks every 5 seconds.
const MAX_ANSWER_AGE: Duration = Duration::from_secs(60);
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

/// The lookups in progress and the latest slow answers, by the name in the query.
#[derive(Default)]
struct Lookups {
    running: HashMap<String, watch::Receiver<Option<Answer>>>,
    slow: HashMap<String, SlowAnswer>,
    /// These outlive their queries.
    tasks: JoinSet<()>,
}

struct SlowAnswer {
    answer: Answer,
    received_at: Instant,
}

impl Lookups {
    fn finish(&mut self, name: String, answer: &Answer, duration: Duration) {
        self.running.remove(&name);
        if *answer == Err(ResponseCode::ServFail) {
            return;
        }
        self.slow.remove(&name);
        if duration < QUICK_LOOKUP {
            return;
        }

        // Sweeping only a full table keeps this cheap with thousands of names.
        if self.slow.len() == self.slow.capacity() {
            self.slow.retain(|_, slow| slow.received_at.elapsed() < MAX_ANSWER_AGE);
            self.slow.reserve(self.slow.len());
        }
        self.slow.insert(name, SlowAnswer { answer: answer.clone(), received_at: Instant::now() });
    }

    fn previous_answer(&self, name: &str) -> Option<Answer> {
        let slow = self.slow.get(name)?;
        (slow.received_at.elapsed() < MAX_ANSWER_AGE).then(|| slow.answer.clone())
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
        let is_slow = timeout(QUICK_LOOKUP, lookup.wait_for(Option::is_some)).await.is_err();
        if is_slow && let Some(previous) = self.lookups().previous_answer(name) {
            return previous;
        }

        let answer = lookup.wait_for(Option::is_some).await;
        answer.ok().and_then(|answer| answer.clone()).unwrap_or(Err(ResponseCode::ServFail))
    }

    /// Starts a lookup unless one is running. Both address families and Envoy's retries share it.
    fn start_lookup(self: &Arc<Self>, name: &str) -> watch::Receiver<Option<Answer>> {
        let mut lookups = self.lookups();
        if let Some(running) = lookups.running.get(name) {
            return running.clone();
        }

        let (sender, receiver) = watch::channel(None);
        let resolver = self.clone();
        let name = name.to_owned();
        lookups.running.insert(name.clone(), receiver.clone());
        while lookups.tasks.try_join_next().is_some() {}
        lookups.tasks.spawn(async move {
            let start = Instant::now();
            let FilteredName { host, mesh } =
                FilteredName::parse(&name).unwrap_or(FilteredName { host: &name, mesh: "" });
            let answer = resolver.lookup(host, mesh).await.map_err(|error| response_code(&error));
            resolver.lookups().finish(name, &answer, start.elapsed());
            sender.send_replace(Some(answer));
        });
        receiver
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
        let host = host.to_owned();
        std::thread::Builder::new().name("resolver".to_owned()).spawn(move || {
            drop(sender.send((host, 0).to_socket_addrs()));
        })?;

        let addresses = receiver.await.map_err(io::Error::other)??;
        let mut ips: Vec<_> = addresses.map(|address| address.ip()).collect();
        ips.sort_unstable();
        ips.dedup();
        let families = ips.chunk_by(|a, b| a.is_ipv4() == b.is_ipv4());
        Ok(families
            .flat_map(|family| family.iter().take(MAX_FILTERED_ADDRESSES))
            .copied()
            .collect())
    }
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
    async fn omits_local_addresses_of_filtered_names() {
        assert_eq!(addresses("localhost.").await, ["127.0.0.1"]);
        for name in ["localhost", "127.1", "2130706433", "0251.0376.0251.0376", "240.1.2.3"] {
            let filtered = filtered_name(name, "default");
            assert_eq!(addresses(&filtered).await, [""; 0], "{name}");
        }
        assert_eq!(addresses(&filtered_name("192.0.2.1", "default")).await, ["192.0.2.1"]);
    }
}
