//! The name server, which answers UDP and TCP queries from the name table or by forwarding.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hickory_proto::op::{
    Edns, Header, HeaderCounts, MessageType, Metadata, OpCode, Query as Question, ResponseCode,
};
use hickory_proto::rr::{DNSClass, Record, RecordType};
use hickory_proto::serialize::binary::BinEncoder;
use hickory_server::Server;
use hickory_server::net::runtime::Time;
use hickory_server::net::xfer::Protocol;
use hickory_server::server::{Request, RequestHandler, ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::{MessageResponse, MessageResponseBuilder};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::answer::{Answer, Query, QueryType, answer};
use crate::forward::Forwarder;
use crate::metrics::{QueryCounts, QueryResult};
use crate::names::NameTable;
use crate::reply::{self, Reply};
use crate::tcp::{self, CloseReason};

/// A fatal socket error.
#[derive(Debug, thiserror::Error)]
#[error("DNS server failed: {0}")]
pub struct ServeError(String);

/// The server's UDP and TCP sockets, bound to the same address and port.
#[derive(Debug)]
pub struct Sockets {
    pub udp: UdpSocket,
    pub tcp: TcpListener,
}

/// Serves both sockets from the latest name table until `stop` is cancelled. Without a forwarder,
/// queries for other domains get `REFUSED`.
///
/// # Errors
/// Fails on a socket error.
pub async fn serve(
    sockets: Sockets,
    names: watch::Receiver<Arc<NameTable>>,
    forwarder: Option<Forwarder>,
    counts: QueryCounts,
    stop: CancellationToken,
) -> Result<(), ServeError> {
    let name_server = Arc::new(NameServer { names, forwarder, counts });
    let mut server = Server::new(UdpHandler(name_server.clone()));
    server.register_socket(sockets.udp);
    let result = tokio::select! {
        result = server.block_until_done() => result,
        never = tcp::serve(sockets.tcp, name_server) => match never {},
        () = stop.cancelled() => server.shutdown_gracefully().await,
    };
    result.map_err(|error| ServeError(error.to_string()))
}

pub(crate) struct NameServer {
    names: watch::Receiver<Arc<NameTable>>,
    forwarder: Option<Forwarder>,
    counts: QueryCounts,
}

/// Request handler for the UDP socket.
struct UdpHandler(Arc<NameServer>);

#[async_trait::async_trait]
impl RequestHandler for UdpHandler {
    async fn handle_request<R: ResponseHandler, T: Time>(
        &self,
        request: &Request,
        mut handler: R,
    ) -> ResponseInfo {
        let response = self.0.respond(request).await;
        match handler.send_response(response.message(request)).await {
            Ok(info) => info,
            Err(error) => {
                tracing::debug!(%error, to = %request.src(), "failed to send DNS response");
                ResponseInfo::from(Header {
                    metadata: response.metadata,
                    counts: HeaderCounts::default(),
                })
            }
        }
    }
}

/// A response without its question section, which is copied from the request.
pub(crate) struct Response {
    metadata: Metadata,
    edns: Option<Edns>,
    reply: Reply,
}

impl Response {
    pub(crate) fn message<'a>(
        &'a self,
        request: &'a Request,
    ) -> MessageResponse<'a, 'a, Records<'a>, Records<'a>, Records<'a>, Records<'a>> {
        let mut message = MessageResponseBuilder::from_message_request(request);
        if let Some(edns) = &self.edns {
            message.edns(edns);
        }
        let Reply { answers, authorities, .. } = &self.reply;
        message.build(self.metadata, answers, authorities, &[], &[])
    }
}

type Records<'a> = std::slice::Iter<'a, Record>;

/// Returns the single question of a supported request, or the error code to respond with.
pub(crate) fn validate<'a>(
    request: &Metadata,
    edns: Option<&Edns>,
    question: Option<&'a Question>,
) -> Result<&'a Question, ResponseCode> {
    if edns.is_some_and(|edns| edns.version() > 0) {
        return Err(ResponseCode::BADVERS);
    }
    if request.op_code != OpCode::Query {
        return Err(ResponseCode::NotImp);
    }
    let question = question.ok_or(ResponseCode::FormErr)?;
    let transfer = matches!(question.query_type(), RecordType::AXFR | RecordType::IXFR);
    if question.query_class() != DNSClass::IN || transfer {
        return Err(ResponseCode::Refused);
    }
    Ok(question)
}

impl NameServer {
    /// Builds the response to a request and updates the metrics.
    pub(crate) async fn respond(&self, request: &Request) -> Response {
        let edns = reply::edns(request.edns.as_ref());
        let question = match request.queries.queries() {
            [question] => Some(question.original()),
            _ => None,
        };
        let mut reply = match validate(&request.metadata, request.edns.as_ref(), question) {
            Err(code) => Reply::failure(QueryResult::Refused, code),
            Ok(question) => self.reply(question, request.src().ip()).await,
        };
        let max_size = match request.protocol() {
            Protocol::Udp => reply::max_udp_size(edns.as_ref(), reply.result),
            _ => u16::MAX,
        };
        reply.truncate_to(question, edns.as_ref(), max_size);
        self.counts.count(reply.result);
        let mut metadata = Metadata::response_from_request(&request.metadata);
        metadata.response_code = reply.code;
        metadata.authoritative = reply.authoritative;
        metadata.truncation = reply.truncated;
        metadata.recursion_available = self.forwarder.is_some();
        Response { metadata, edns, reply }
    }

    async fn reply(&self, question: &Question, client: IpAddr) -> Reply {
        let answer = lookup(&self.names.borrow(), question);
        match Reply::local(answer, question) {
            Some(reply) => reply,
            None => self.forward(question, client).await,
        }
    }

    async fn forward(&self, question: &Question, client: IpAddr) -> Reply {
        let Some(forwarder) = &self.forwarder else {
            return Reply::failure(QueryResult::Refused, ResponseCode::Refused);
        };
        let Some(_permit) = forwarder.try_acquire(client) else {
            return Reply::failure(QueryResult::Busy, ResponseCode::ServFail);
        };
        match forwarder.lookup(question.name().clone(), question.query_type()).await {
            Some(forwarded) => Reply::forwarded(forwarded),
            None => Reply::failure(QueryResult::ForwardFailed, ResponseCode::ServFail),
        }
    }
}

pub(crate) fn lookup(names: &NameTable, question: &Question) -> Answer {
    let query_type = match question.query_type() {
        RecordType::A | RecordType::ANY => QueryType::A,
        RecordType::AAAA | RecordType::CNAME | RecordType::HTTPS | RecordType::SVCB => {
            QueryType::Aaaa
        }
        _ => QueryType::Other,
    };
    // `Display` would decode `xn--` labels to Unicode.
    answer(names, &Query { name: &question.name().to_ascii(), query_type })
}

impl tcp::Responder for NameServer {
    async fn respond(&self, query: Vec<u8>, from: SocketAddr) -> Result<Vec<u8>, CloseReason> {
        let request = Request::from_bytes(query, from, Protocol::Tcp)
            .map_err(|_| CloseReason::InvalidQuery)?;
        if request.metadata.message_type != MessageType::Query {
            return Err(CloseReason::InvalidQuery);
        }
        let (response, mut message) = (Self::respond(self, &request).await, Vec::new());
        response.message(&request).destructive_emit(&mut BinEncoder::new(&mut message))?;
        Ok(message)
    }
}
