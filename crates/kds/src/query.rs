//! Queries from the global control plane to a zone, on a stream that the zone opens. Their contents are
//! opaque here.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use higuma_model::{ClusterId, Snapshot};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::hello::Hello;
use crate::inbox::{ClientInbox, Flow, Zones};
use crate::proto::higuma::kds::v1::Envelope;
use crate::proto::higuma::kds::v1::queries_client::QueriesClient;
use crate::proto::higuma::kds::v1::queries_server::{Queries, QueriesServer};
use crate::server::MAX_MESSAGE_BYTES;

/// The number of queries that a zone answers concurrently, and that wait to be sent to it.
const MAX_CONCURRENT: usize = 64;
const REOPEN_DELAY: Duration = Duration::from_secs(1);

/// A query, and the receiver of its reply.
type Pending = (Vec<u8>, oneshot::Sender<Vec<u8>>);

/// The newest query stream of each zone that is connected to this node. Clones share state.
#[derive(Clone, Default)]
pub struct ZoneQueries(Arc<Mutex<BTreeMap<Arc<str>, mpsc::Sender<Pending>>>>);

impl ZoneQueries {
    /// Returns a zone's reply, or `None` if it has no stream here. The caller must apply a timeout.
    pub async fn send(&self, zone: &str, query: Vec<u8>) -> Option<Vec<u8>> {
        let (stream, (sender, reply)) = (self.streams().get(zone)?.clone(), oneshot::channel());
        stream.send((query, sender)).await.ok()?;
        reply.await.ok()
    }

    fn open(&self, zone: &Arc<str>) -> mpsc::Receiver<Pending> {
        let ((sender, receiver), mut streams) = (mpsc::channel(MAX_CONCURRENT), self.streams());
        streams.retain(|_, stream| !stream.is_closed());
        streams.insert(zone.clone(), sender);
        receiver
    }

    fn streams(&self) -> MutexGuard<'_, BTreeMap<Arc<str>, mpsc::Sender<Pending>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Clone)]
pub(crate) struct QueryService {
    snapshots: watch::Receiver<Arc<Snapshot>>,
    zones: Arc<dyn Zones>,
    stop: CancellationToken,
}

pub(crate) fn server(
    snapshots: watch::Receiver<Arc<Snapshot>>,
    zones: Arc<dyn Zones>,
    stop: CancellationToken,
) -> QueriesServer<QueryService> {
    QueriesServer::new(QueryService { snapshots, zones, stop })
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
}

#[tonic::async_trait]
impl Queries for QueryService {
    type ServeStream = BoxStream<'static, Result<Envelope, Status>>;

    async fn serve(
        &self,
        request: Request<Streaming<Envelope>>,
    ) -> Result<Response<Self::ServeStream>, Status> {
        let hello = Hello::read(request.metadata())?;
        let admission = self.zones.admit(Flow::ToZone, &hello).await;
        admission.map_err(|error| Status::permission_denied(error.to_string()))?;
        let stream = QueryStream {
            service: self.clone(),
            queries: self.zones.queries().open(&hello.zone),
            hello,
            replies: request.into_inner(),
            pending: BTreeMap::new(),
            last_id: 0,
        };
        let queries = stream::unfold(stream, async |mut it| Some((Ok(it.next().await?), it)));
        Ok(Response::new(queries.boxed()))
    }
}

struct QueryStream {
    service: QueryService,
    hello: Hello,
    queries: mpsc::Receiver<Pending>,
    replies: Streaming<Envelope>,
    pending: BTreeMap<u64, oneshot::Sender<Vec<u8>>>,
    last_id: u64,
}

impl QueryStream {
    /// Delivers replies until there is a query to send. Returns `None` to close the stream.
    async fn next(&mut self) -> Option<Envelope> {
        loop {
            tokio::select! {
                () = self.service.stop.cancelled() => return None,
                reply = self.replies.message() => {
                    let Envelope { id, payload } = reply.ok()??;
                    // The caller may have timed out.
                    drop(self.pending.remove(&id).map(|sender| sender.send(payload)));
                }
                query = self.queries.recv() => {
                    let (payload, sender) = query?;
                    self.service.zones.check_admitted(&self.hello, &self.service.snapshots.borrow()).ok()?;
                    self.last_id += 1;
                    self.pending.retain(|_, sender| !sender.is_closed());
                    self.pending.insert(self.last_id, sender);
                    return Some(Envelope { id: self.last_id, payload });
                }
            }
        }
    }
}

/// Answers the queries of the global node behind `channel`.
pub(crate) async fn serve(
    identity: (&Arc<str>, ClusterId),
    inbox: &dyn ClientInbox,
    channel: Channel,
) -> Infallible {
    loop {
        match serve_stream(identity, inbox, channel.clone()).await {
            Err(status) if status.code() == Code::Unimplemented => std::future::pending().await,
            result => tracing::debug!(?result, "query stream closed"),
        }
        tokio::time::sleep(REOPEN_DELAY).await;
    }
}

async fn serve_stream(
    (zone, store): (&Arc<str>, ClusterId),
    inbox: &dyn ClientInbox,
    channel: Channel,
) -> Result<(), Status> {
    let (replies, outbound) = mpsc::channel(1);
    let mut call = Request::new(ReceiverStream::new(outbound));
    Hello::write(zone, Some(store), None, call.metadata_mut());
    let queries = QueriesClient::new(channel).serve(call).await?.into_inner();
    let replies = &replies;
    let answer = |Envelope { id, payload }| async move {
        let payload = inbox.answer(payload).await;
        replies.send(Envelope { id, payload }).await.map_err(|_| Status::cancelled("stream closed"))
    };
    queries.try_for_each_concurrent(MAX_CONCURRENT, answer).await
}
