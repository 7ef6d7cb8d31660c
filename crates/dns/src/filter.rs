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
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use hickory_proto::op::{Message, Metadata, ResponseCode};
use hickory_proto::rr::{RData, Record, RecordType};
use higuma_model::capability::is_local_address;
use higuma_model::hostname::{FilteredName, MAX_FILTERED_ADDRESSES};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tokio_util::codec::LengthDelimitedCodec;

use crate::{reply, tcp};

/// Each lookup blocks a thread, for seconds while a name server is down. One domain must not hold up the
/// rest of its mesh, and one mesh must not hold up the others at an egress.
const DOMAIN_LIMITS: Limits = Limits { lookups: 8, queries: 512 };
const MESH_LIMITS: Limits = Limits { lookups: 64, queries: 2048 };
/// Envoy has retried a query by then.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// Envoy uses one, and only while it has queries.
const MAX_CONNECTIONS: usize = 16;
/// The unanswered queries of a connection.
const MAX_QUERIES: usize = 16 * MESH_LIMITS.queries;
const MAX_QUERY_BYTES: usize = 1232;
/// Envoy refreshes names at its own interval.
const TTL_S: u32 = 5;

#[derive(Clone, Copy)]
struct Limits {
    lookups: usize,
    /// Includes those that wait. Envoy asks for both address families of all names at once.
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

type FilterCallback = dyn Fn(&str, IpAddr) + Send + Sync;

/// Answers Envoy's address queries with the system's resolver.
pub struct FilteringResolver {
    pools: Mutex<HashMap<String, Weak<Pool>>>,
    on_filtered: Box<FilterCallback>,
}

impl FilteringResolver {
    /// Creates a resolver that calls `on_filtered` with each name and address that it omits.
    pub fn new(on_filtered: impl Fn(&str, IpAddr) + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { pools: Mutex::default(), on_filtered: Box::new(on_filtered) })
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

        let mut queries = JoinSet::<Message>::new();
        loop {
            tokio::select! {
                biased;
                Some(response) = queries.join_next() => {
                    let response = response?.to_vec().map_err(io::Error::other)?;
                    tcp::send(messages.get_mut(), &response).await?;
                }
                message = messages.next(), if queries.len() < MAX_QUERIES => {
                    let Some(message) = message else { return Ok(()) };
                    // The other queries on this connection may belong to other meshes.
                    let Ok(query) = Message::from_vec(&message?) else { continue };
                    let resolver = self.clone();
                    queries.spawn(async move { resolver.respond(query).await });
                }
            }
        }
    }

    async fn respond(&self, mut message: Message) -> Message {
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

    async fn records(&self, query: &Message) -> Result<Vec<Record>, ResponseCode> {
        let [question] = &query.queries[..] else { return Err(ResponseCode::FormErr) };
        let wants_ipv4 = match question.query_type() {
            RecordType::A => true,
            RecordType::AAAA => false,
            _ => return Err(ResponseCode::NotImp),
        };

        let name = question.name().to_ascii().to_ascii_lowercase();
        let name = name.trim_end_matches('.');
        let filtered = FilteredName::parse(name);
        let FilteredName { host, mesh } = filtered.unwrap_or(FilteredName { host: name, mesh: "" });

        let mut records = Vec::new();
        for ip in self.lookup(host, mesh).await.map_err(|error| response_code(&error))? {
            if ip.is_ipv4() != wants_ipv4 {
                continue;
            }
            if filtered.is_some() && is_local_address(ip) {
                (self.on_filtered)(host, ip);
                continue;
            }
            records.push(Record::from_rdata(question.name().clone(), TTL_S, RData::from(ip)));
        }
        records.truncate(MAX_FILTERED_ADDRESSES);
        Ok(records)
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
        Ok(ips)
    }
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
    async fn omits_local_addresses_of_filtered_names() {
        assert_eq!(addresses("localhost.").await, ["127.0.0.1"]);
        for name in ["localhost", "127.1", "2130706433", "0251.0376.0251.0376"] {
            let filtered = filtered_name(name, "default");
            assert_eq!(addresses(&filtered).await, [""; 0], "{name}");
        }
        assert_eq!(addresses(&filtered_name("192.0.2.1", "default")).await, ["192.0.2.1"]);
    }
}
