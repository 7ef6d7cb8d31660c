//! The connections to each peer, and what this node has observed on them.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use higuma_model::ClusterId;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::{Response, Status};

use super::network::{Client, Transport};
use super::types::{LogId, NodeId};
use crate::store::lock;

/// Maximum unanswered heartbeats per peer. It covers all concurrent read rounds, and leaves most
/// of a connection's 256 streams for votes and status requests.
const MAX_PENDING_HEARTBEATS: usize = 96;

/// The links to all peers. They outlive terms, so a failover waits for no handshake.
pub(crate) struct Links {
    pub(super) transport: Transport,
    pub(super) cluster: ClusterId,
    by_node: Mutex<BTreeMap<NodeId, Arc<Link>>>,
}

impl Links {
    pub(crate) fn new(transport: Transport, cluster: ClusterId) -> Self {
        Self { transport, cluster, by_node: Mutex::default() }
    }

    /// Returns a member's address. The configured one takes precedence over the one in the log,
    /// because the member may have moved.
    pub(super) fn address<'a>(&'a self, id: NodeId, logged: &'a str) -> &'a str {
        self.transport.members.get(&id).map_or(logged, String::as_str)
    }

    /// Returns the link to a peer, replacing it if the address has changed.
    pub(super) fn get(
        &self,
        id: NodeId,
        address: &str,
    ) -> Result<Arc<Link>, tonic::transport::Error> {
        let mut links = lock(&self.by_node);
        if let Some(link) = links.get(&id)
            && link.address == address
        {
            return Ok(link.clone());
        }

        let link = Arc::new(Link {
            address: address.to_owned(),
            control: self.transport.client(id, address, Some(self.cluster))?,
            bulk: self.transport.client(id, address, Some(self.cluster))?,
            heartbeat_permits: Arc::new(Semaphore::new(MAX_PENDING_HEARTBEATS)),
            observed: Mutex::default(),
        });
        links.insert(id, link.clone());
        Ok(link)
    }

    pub(super) fn remove(&self, id: NodeId) {
        lock(&self.by_node).remove(&id);
    }
}

/// Separate connections to one peer, so that small messages never queue behind large ones.
pub(crate) struct Link {
    pub(super) address: String,
    /// Carries votes, heartbeats, and requests for the status or a read index.
    pub(super) control: Client,
    /// Carries entries, forwarded writes and the control plane's queries.
    pub(super) bulk: Client,
    pub(super) heartbeat_permits: Arc<Semaphore>,
    pub(super) observed: Mutex<Observations>,
}

impl Link {
    /// Awaits a request that the peer answers from memory, and records its round trip or failure.
    pub(super) async fn measure<T>(
        &self,
        timeout: Duration,
        request: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Status> {
        let sent = Instant::now();
        lock(&self.observed).waiting_since.get_or_insert(sent);

        let result = with_timeout(timeout, request).await;
        let mut observed = lock(&self.observed);
        match &result {
            Ok(_) => observed.record_response(sent),
            Err(status) => observed.record_failure(sent, status.message()),
        }
        result
    }

    /// Returns why the peer is unreachable: its last request failed, or it has been silent for
    /// `timeout`.
    pub(super) fn unreachable_reason(&self, timeout: Duration) -> Option<String> {
        let observed = lock(&self.observed);
        if observed.error.is_some() {
            return observed.error.clone();
        }

        let silence = observed.waiting_since?.elapsed();
        (silence >= timeout).then(|| format!("no response for {} ms", silence.as_millis()))
    }
}

/// Awaits a response, and reports a timeout as a status.
pub(super) async fn with_timeout<T>(
    timeout: Duration,
    request: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    let Ok(response) = tokio::time::timeout(timeout, request).await else {
        let message = format!("no response within {} ms", timeout.as_millis());
        return Err(Status::deadline_exceeded(message));
    };
    Ok(response.map_err(with_root_cause)?.into_inner())
}

/// Adds the cause to a failed connection's message, which is often only "transport error".
fn with_root_cause(status: Status) -> Status {
    let causes = std::iter::successors(status.source(), |error| Error::source(*error));
    match causes.last().map(ToString::to_string) {
        Some(cause) if !status.message().contains(&cause) => {
            Status::new(status.code(), format!("{}: {cause}", status.message()))
        }
        _ => status,
    }
}

/// What this node knows about a peer.
#[derive(Debug, Clone, Default)]
pub(super) struct Observations {
    /// When the first request after the last response was sent.
    waiting_since: Option<Instant>,
    last_response: Option<Instant>,
    error: Option<String>,
    /// The time of the first response after the last failure.
    pub(super) reachable_since: Option<Instant>,
    /// A moving average of the round-trip time.
    pub(super) round_trip: Option<Duration>,
    /// The duration of the peer's latest log sync.
    pub(super) sync_time: Option<Duration>,
    pub(super) is_disk_low: bool,
    /// The members that the peer cannot reach.
    pub(super) unreachable: Vec<NodeId>,
    /// The members that respond to the peer, but that its connection probes do not reach.
    pub(super) behind_black_hole: Vec<NodeId>,
    /// Whether this node has answered the peer's requests, according to its latest status.
    pub(super) reaches_this_node: bool,
    /// Consecutive connection probes that failed while the peer answered other requests.
    pub(super) failed_probes: u32,
    /// Since when the peer has reported that its requests, or its large ones, do not reach this node.
    pub(super) cannot_connect_since: Option<Instant>,
    /// The peer's term in its latest status.
    pub(super) term: u64,
    /// When an append stream to the peer last failed.
    pub(super) last_append_failure: Option<Instant>,
    /// Whether the peer answers small requests, but the leader's entries do not get through.
    pub(super) is_replication_blocked: bool,
    /// The peer's last entry when it voted for this node.
    pub(super) last_entry_at_vote: Option<LogId>,
}

impl Observations {
    fn record_response(&mut self, sent: Instant) {
        let now = Instant::now();
        let sample = now - sent;
        self.round_trip = Some(match self.round_trip {
            Some(average) => (average * 3 + sample) / 4,
            None => sample,
        });

        self.waiting_since = None;
        self.error = None;
        self.last_response = Some(now);
        self.reachable_since.get_or_insert(now);
    }

    fn record_failure(&mut self, sent: Instant, error: &str) {
        // A request from before an outage can time out after the peer has recovered.
        if self.last_response.is_some_and(|responded| responded > sent) {
            return;
        }
        self.error = Some(error.to_owned());
        self.reachable_since = None;
        self.cannot_connect_since = None;
        self.failed_probes = 0;
    }

    /// Records a sync time from the wire, where 0 means that it is unknown.
    pub(super) fn record_sync_time(&mut self, micros: u64) {
        self.sync_time = (micros > 0).then(|| Duration::from_micros(micros));
    }
}
