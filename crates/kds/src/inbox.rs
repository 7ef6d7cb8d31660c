//! Traits that a control plane implements to use KDS.

use std::sync::Arc;
use std::time::Duration;

use higuma_model::{ClusterId, Quotas, Resource, Snapshot, Timestamp, ZoneRevocations};

use tokio::sync::Notify;

use crate::batch::{Batch, Verdict};
use crate::hello::Hello;
pub use crate::proto::higuma::kds::v1::{
    CredentialNotice, KnownZone, KnownZones, Laggard, Replica, Skipped, UnlistedSkips, Verified,
    Verify, ZoneReport,
};
use crate::{ComparisonResult, StreamState, ZoneQueries};

/// Maximum number of skipped resources in a report.
pub const MAX_SKIPPED: usize = 64;
/// Maximum number of [`UnlistedSkips`] in a report.
pub const MAX_UNLISTED_OWNERS: usize = 1024;

/// An error from writing a batch. It closes the stream, which reconnects with backoff and resumes
/// from the persisted position.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InboxError {
    /// A transient failure, such as no leader, no quorum or a full queue.
    #[error("failed to write the batch: {0}")]
    Unavailable(String),
    /// The store rejected the batch, for example because of a position mismatch.
    #[error("batch rejected: {0}")]
    Rejected(String),
}

/// The destination of received batches.
#[tonic::async_trait]
pub trait Inbox: Send + Sync + 'static {
    /// Durably writes a batch and its position in one transaction. A batch below the stored position
    /// is a replay and has no effect. So is one at that position, unless it comes from a zone, whose
    /// batches can share a position. If the stream closes, the future is dropped; the batch may
    /// still be written, and is resent otherwise.
    async fn apply(&self, batch: Batch) -> Result<(), InboxError>;

    /// Waits until this node has applied everything committed before the call, and returns its
    /// version. Returns `None` if that cannot be confirmed now. Must complete within a few seconds.
    async fn read_index(&self) -> Option<u64>;
}

/// Additional operations that the KDS client needs from a zone control plane.
#[tonic::async_trait]
pub trait ClientInbox: Inbox {
    /// Stores zone-owned resources recovered from the global, unless they already exist. They are
    /// marked offline because their proxies are not connected. Retried on failure.
    async fn recover_owned(&self, owned: Vec<Resource>) -> Result<(), InboxError>;

    /// Durably adds to the zone's revoked certificates. Called when a stream opens and before any
    /// batch of it is applied, so that the holder of a revoked certificate never sees that batch.
    async fn revoke(&self, revoked: ZoneRevocations) -> Result<(), InboxError>;

    /// Records which of the zone's own resources the global currently rejects.
    fn set_rejected_by_global(&self, _verdicts: &[Verdict]) {}

    /// Answers a query from [`ZoneQueries::send`]. Must complete within a few seconds.
    async fn answer(&self, _query: Vec<u8>) -> Vec<u8> {
        Vec::new()
    }
}

/// The global control plane's registry of zones.
#[tonic::async_trait]
pub trait Zones: Inbox {
    /// Admits or rejects a zone. Called for every stream before anything is sent. On the
    /// zone-to-global stream, `hello.position` is the position of the zone's own store.
    async fn admit(&self, flow: Flow, hello: &Hello) -> Result<(), AdmissionError>;

    /// Checks that a connected zone is still admitted in `state`. An error closes its streams.
    /// Called on every change, so it must be cheap.
    fn check_admitted(&self, hello: &Hello, state: &Snapshot) -> Result<(), AdmissionError>;

    /// Returns the time until a zone is within its rate of changes. Meanwhile it merges its further changes.
    fn delay(&self, _zone: &str) -> Duration {
        Duration::ZERO
    }

    /// Handles a stream event. Called from the stream's task, so it must not block.
    fn observe(&self, event: ZoneEvent);

    /// Records a progress report in memory without blocking. Reports do not go through `admit`, so
    /// those from unknown zones must be ignored.
    fn report(&self, report: ZoneReport);

    /// Returns what admission needs to know about this node, at this moment.
    fn admission_context(&self) -> AdmissionContext {
        AdmissionContext::default()
    }

    /// Describes this node to a zone that probes it.
    fn node(&self) -> GlobalNode {
        GlobalNode::default()
    }

    /// Completes when this node next finds that it may be missing changes. That closes its streams,
    /// so that zones fail over to another node.
    async fn quorum_lost(&self) {
        std::future::pending().await
    }

    /// Returns the registry in which the server keeps each zone's query stream.
    fn queries(&self) -> ZoneQueries {
        ZoneQueries::default()
    }
}

/// The limits and the time with which a global node admits the resources of zones.
#[derive(Debug, Clone, Default)]
pub struct AdmissionContext {
    pub quotas: Arc<Quotas>,
    pub now: Timestamp,
}

/// A node of the global control plane. The default stands for a node of an older release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GlobalNode {
    pub id: u64,
    pub cluster: Option<ClusterId>,
    /// The number of nodes in its cluster.
    pub members: u32,
}

/// The reason a zone was rejected, shown to its operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("zone {zone} rejected: {reason}")]
pub struct AdmissionError {
    pub zone: Arc<str>,
    pub reason: String,
}

/// The direction of a zone's stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Flow {
    ToZone,
    ToGlobal,
}

/// An event on a zone's stream.
#[derive(Debug, Clone, PartialEq)]
pub struct ZoneEvent {
    pub zone: Arc<str>,
    pub flow: Flow,
    /// Node-local stream ID. A zone's old stream may close after its new one opens.
    pub stream: u64,
    pub kind: StreamEvent,
}

/// The payload of a [`ZoneEvent`].
#[derive(Debug, Clone, PartialEq)]
pub enum StreamEvent {
    Opened(Hello),
    /// The stream now accepts comparison requests.
    Comparable(CompareTrigger),
    /// The stream state changed.
    State(StreamState),
    /// The resources that the zone currently rejects. Sent when they change, before `Acknowledged`.
    Rejected(Vec<Verdict>),
    /// The zone has stored everything up to this version, except what it rejects.
    Acknowledged(u64),
    /// A comparison of the zone's actual and expected resources finished.
    Compared(ComparisonResult),
    Closed,
}

/// A handle that makes a stream compare the zone's actual and expected resources.
#[derive(Debug, Clone, Default)]
pub struct CompareTrigger(Arc<Notify>);

impl CompareTrigger {
    pub fn request(&self) {
        self.0.notify_one();
    }

    pub(crate) async fn requested(&self) {
        self.0.notified().await;
    }
}

impl PartialEq for CompareTrigger {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for CompareTrigger {}
