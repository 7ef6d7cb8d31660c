//! The DNS proxy of an agent. It answers the names in its table, and relays all other queries and
//! their responses byte for byte.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, Metadata, ResponseCode};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::answer::Answer;
use crate::metrics::{QueryCounts, QueryResult};
use crate::reply::{self, Reply};
use crate::server::{lookup, validate};
use crate::tcp::{self, CloseReason};
use crate::{MAX_FORWARDS, NameTable, Sockets};

const HEADER_BYTES: usize = 12;
/// Larger than any payload size that clients advertise.
const MAX_DATAGRAM_BYTES: usize = 8 << 10;
/// Timeout for one server. glibc waits 5 s for the proxy, which leaves time for a second server.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);

/// Answers and forwards the queries of one host.
pub struct DnsProxy {
    pub names: watch::Receiver<Arc<NameTable>>,
    /// The servers to forward to, in order.
    pub servers: watch::Receiver<Arc<[SocketAddr]>>,
    pub counts: QueryCounts,
    /// Called with each mesh name that the table lacks.
    pub on_unknown: Box<dyn Fn(&str) + Send + Sync>,
}

#[derive(Clone, Copy)]
enum Transport {
    Udp,
    Tcp,
}

impl DnsProxy {
    /// Serves both sockets until the future is dropped.
    pub async fn serve(self: Arc<Self>, sockets: Sockets) -> Infallible {
        tokio::select! {
            never = self.serve_udp(Arc::new(sockets.udp)) => never,
            never = tcp::serve(sockets.tcp, self.clone()) => never,
        }
    }

    async fn serve_udp(self: &Arc<Self>, socket: Arc<UdpSocket>) -> Infallible {
        let (mut buffer, mut forwards) = (vec![0; MAX_DATAGRAM_BYTES], JoinSet::new());
        loop {
            let Ok((length, client)) = socket.recv_from(&mut buffer).await else { continue };
            let query = &buffer[..length];
            if !is_query(query) {
                continue;
            }
            let mut response = self.answer(query);
            if response.is_none() {
                while forwards.try_join_next().is_some() {}
                if forwards.len() < MAX_FORWARDS {
                    let (proxy, socket, query) = (self.clone(), socket.clone(), query.to_vec());
                    forwards.spawn(async move {
                        let response = proxy.forward(&query, Transport::Udp).await;
                        // The client retries if the response is lost.
                        drop(socket.send_to(&response, client).await);
                    });
                    continue;
                }
                response = Some(self.fail(query, QueryResult::Busy));
            }
            drop(socket.send_to(&response.unwrap_or_default(), client).await);
        }
    }

    /// Returns the response, or `None` if the query must be forwarded.
    fn answer(&self, query: &[u8]) -> Option<Vec<u8>> {
        let request = Message::from_vec(query).ok()?;
        let [question] = &request.queries[..] else { return None };
        let answer = lookup(&self.names.borrow(), question);
        let mut reply = Reply::local(answer, question)?;
        if answer == Answer::NoSuchName {
            (self.on_unknown)(question.name().to_ascii().trim_end_matches('.'));
        }
        if let Err(code) = validate(&request.metadata, request.edns.as_ref(), Some(question)) {
            reply = Reply::failure(QueryResult::Refused, code);
        }
        Some(self.encode(request, reply))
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
    fn fail(&self, query: &[u8], result: QueryResult) -> Vec<u8> {
        let reply = Reply::failure(result, ResponseCode::ServFail);
        Message::from_vec(query).map(|request| self.encode(request, reply)).unwrap_or_default()
    }

    /// Tries each server until one does not fail or refuse, as a stub resolver does.
    async fn forward(&self, query: &[u8], transport: Transport) -> Vec<u8> {
        let (servers, mut last) = (self.servers.borrow().clone(), None);
        for &server in servers.iter() {
            let exchange = async {
                match transport {
                    Transport::Udp => exchange_udp(server, query).await,
                    Transport::Tcp => exchange_tcp(server, query).await,
                }
            };
            match timeout(SERVER_TIMEOUT, exchange).await {
                Ok(Ok(response)) => {
                    let code = ResponseCode::from_low(response[3] & 0x0f);
                    last = Some(response);
                    if !matches!(code, ResponseCode::ServFail | ResponseCode::Refused) {
                        break;
                    }
                }
                Ok(Err(error)) => tracing::debug!(%server, %error, "DNS forwarding failed"),
                Err(_) => tracing::debug!(%server, "DNS forwarding timed out"),
            }
        }
        last.inspect(|_| self.counts.count(QueryResult::Forwarded))
            .unwrap_or_else(|| self.fail(query, QueryResult::ForwardFailed))
    }
}

impl tcp::Responder for DnsProxy {
    async fn respond(&self, query: Vec<u8>, _: SocketAddr) -> Result<Vec<u8>, CloseReason> {
        if !is_query(&query) {
            return Err(CloseReason::InvalidQuery);
        }
        Ok(match self.answer(&query) {
            Some(response) => response,
            None => self.forward(&query, Transport::Tcp).await,
        })
    }
}

fn message_type(message: &[u8]) -> Option<MessageType> {
    let flags = message.get(..HEADER_BYTES)?[2];
    Some(if flags & 0x80 == 0 { MessageType::Query } else { MessageType::Response })
}

fn is_query(message: &[u8]) -> bool {
    message_type(message) == Some(MessageType::Query)
}

fn is_response_to(response: &[u8], query: &[u8]) -> bool {
    message_type(response) == Some(MessageType::Response) && response[..2] == query[..2]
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
