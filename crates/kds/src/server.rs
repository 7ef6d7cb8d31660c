//! KDS server of the global control plane, exposed as gRPC routes.
//!
//! Each stream is driven by polling its responses, so the caller's
//! gRPC server owns all streams.

mod down;
mod log_limiter;
mod services;
mod up;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::stream::BoxStream;
use higuma_model::{Snapshot, ZoneRevocations};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::codec::CompressionEncoding;
use tonic::service::Routes;
use tonic::{Response, Status, Streaming};

use crate::hello::{self, Hello};
use crate::inbox::{Flow, InboxError, StreamEvent, ZoneEvent, Zones};
use crate::messages;
use crate::proto::higuma::kds::v1::owned_server::OwnedServer;
use crate::proto::higuma::kds::v1::report_server::ReportServer;
use crate::proto::kuma::mesh::v1alpha1::kds_sync_service_server::{
    KdsSyncService, KdsSyncServiceServer,
};
use log_limiter::LogRateLimiter;
pub(crate) use up::run_blocking;

/// Maximum message size in either direction. Matches Kuma's limit.
pub const MAX_MESSAGE_BYTES: usize = 10 << 20;

/// Maximum size of a unary request. The largest is a report, which the global keeps for each zone.
const MAX_UNARY_BYTES: usize = 1 << 20;

/// HTTP/2 keepalive interval of both peers.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// Time allowed for the reply to a ping, which can queue behind a batch on a narrow link.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time after which a silent peer is dead. Any data counts for a zone, and a TCP acknowledgment for
/// the global, so that a long transfer is not mistaken for a failure.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// The gRPC service for both sync streams.
#[derive(Clone)]
struct SyncService {
    snapshots: watch::Receiver<Arc<Snapshot>>,
    zones: Arc<dyn Zones>,
    stop: CancellationToken,
    next_stream_id: Arc<AtomicU64>,
    log_limiter: LogRateLimiter,
    writers: Arc<up::Writers>,
}

/// Returns the KDS routes. Canceling `stop` closes all streams with a status that makes zones fail
/// over.
pub fn server(
    snapshots: watch::Receiver<Arc<Snapshot>>,
    zones: Arc<dyn Zones>,
    stop: CancellationToken,
) -> Routes {
    let reports = services::ReportService { snapshots: snapshots.clone(), zones: zones.clone() };
    let (next_stream_id, log_limiter) = (Arc::default(), LogRateLimiter::default());
    let owned = services::OwnedService { snapshots: snapshots.clone(), zones: zones.clone() };
    let owned = OwnedServer::new(owned)
        .max_decoding_message_size(MAX_UNARY_BYTES)
        .send_compressed(CompressionEncoding::Gzip)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let queries = crate::query::server(snapshots.clone(), zones.clone(), stop.clone());
    let global = SyncService {
        snapshots,
        zones,
        stop,
        next_stream_id,
        log_limiter,
        writers: Arc::default(),
    };
    let sync = KdsSyncServiceServer::new(global)
        .accept_compressed(CompressionEncoding::Gzip)
        .send_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let report = ReportServer::new(reports)
        .max_decoding_message_size(MAX_UNARY_BYTES)
        .accept_compressed(CompressionEncoding::Gzip);
    Routes::new(sync).add_service(report).add_service(owned).add_service(queries)
}

/// Applies the KDS keepalive settings to a gRPC server.
pub fn with_keepalive(server: tonic::transport::Server) -> tonic::transport::Server {
    server
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
}

#[tonic::async_trait]
impl KdsSyncService for SyncService {
    type GlobalToZoneSyncStream = BoxStream<'static, Result<messages::Response, Status>>;
    type ZoneToGlobalSyncStream = BoxStream<'static, Result<messages::Request, Status>>;

    async fn global_to_zone_sync(
        &self,
        request: tonic::Request<Streaming<messages::Request>>,
    ) -> Result<Response<Self::GlobalToZoneSyncStream>, Status> {
        let hello = self.admit(Flow::ToZone, &request).await?;
        let position = crate::batch::position_of(&self.snapshots.borrow());
        let guard = self.register_stream(hello.clone(), Flow::ToZone);
        let revoked = ZoneRevocations::load(&self.snapshots.borrow(), &hello.zone);
        let stream = down::stream(self.clone(), hello, revoked.times, guard, request.into_inner());
        let mut response = stream_response(stream, Some(position));
        hello::write_revocations(&revoked, response.metadata_mut());
        Ok(response)
    }

    async fn zone_to_global_sync(
        &self,
        request: tonic::Request<Streaming<messages::Response>>,
    ) -> Result<Response<Self::ZoneToGlobalSyncStream>, Status> {
        let hello = self.admit(Flow::ToGlobal, &request).await?;
        let cursor = self.snapshots.borrow().cursor(&hello.zone);
        let guard = self.register_stream(hello.clone(), Flow::ToGlobal);
        let stream = up::stream(self.clone(), hello, cursor, guard, request.into_inner());
        Ok(stream_response(stream, cursor))
    }
}

impl SyncService {
    async fn admit<T>(&self, flow: Flow, request: &tonic::Request<T>) -> Result<Hello, Status> {
        let hello = Hello::read(request.metadata())?;
        let admission = self.zones.admit(flow, &hello).await;
        admission.map_err(|error| Status::permission_denied(error.to_string()))?;
        Ok(hello)
    }

    /// Fails if a connected zone is no longer admitted.
    fn check_admitted(&self, hello: &Hello) -> Result<(), Status> {
        let admission = self.zones.check_admitted(hello, &self.snapshots.borrow());
        admission.map_err(|error| Status::permission_denied(error.to_string()))
    }

    fn register_stream(&self, hello: Hello, flow: Flow) -> StreamGuard {
        let stream = self.next_stream_id.fetch_add(1, Ordering::Relaxed);
        let guard = StreamGuard { zones: self.zones.clone(), hello, flow, stream };
        guard.emit(StreamEvent::Opened(guard.hello.clone()));
        guard
    }
}

/// Emitter of stream events. It emits `Closed` when dropped.
struct StreamGuard {
    zones: Arc<dyn Zones>,
    hello: Hello,
    flow: Flow,
    stream: u64,
}

impl StreamGuard {
    fn emit(&self, kind: StreamEvent) {
        // A preview says nothing about the zone's sync, and must not show a fenced zone as online.
        if self.hello.is_preview && self.flow == Flow::ToZone {
            if matches!(kind, StreamEvent::Opened(_)) {
                tracing::info!(zone = %self.hello.zone, "listing resources for an adoption preview");
            }
            return;
        }

        let zone = self.hello.zone.clone();
        self.zones.observe(ZoneEvent { zone, flow: self.flow, stream: self.stream, kind });
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.emit(StreamEvent::Closed);
    }
}

/// Builds the response. Its headers are sent immediately because the zone waits for them.
fn stream_response<S>(stream: S, position: Option<crate::batch::Position>) -> Response<S> {
    let mut response = Response::new(stream);
    hello::write_position(position, response.metadata_mut());
    response
}

fn inbox_status(error: &InboxError) -> Status {
    match error {
        InboxError::Unavailable(_) => Status::unavailable(error.to_string()),
        InboxError::Rejected(_) => Status::aborted(error.to_string()),
    }
}

fn shutting_down() -> Status {
    Status::unavailable("this node is shutting down; connect to another node")
}
