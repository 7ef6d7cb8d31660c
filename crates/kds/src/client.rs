//! KDS client of a zone. Both streams share one connection to a global node.
//!
//! The zone-to-global stream opens only after the zone accepts the global's history, so a fenced
//! zone sends nothing. If either stream fails, the client closes the connection, backs off with
//! jitter, and resumes both streams at the next address.

mod adopt;
mod dial;
mod down;
mod owned;
mod pacing;
mod probe;
mod report;
mod up;

use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::{Backoff, ClusterId, Kind, Snapshot};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::codec::CompressionEncoding;
use tonic::transport::Channel;

use crate::inbox::{ClientInbox, ZoneReport};
use crate::proto::kuma::mesh::v1alpha1::kds_sync_service_client::KdsSyncServiceClient;
use crate::server::MAX_MESSAGE_BYTES;
use crate::{AdoptionPlan, Fence, Mutant, query};
pub use adopt::{AdoptError, Adoption, PreviewError};
use adopt::{AdoptRequest, Previewer};
pub use dial::AddressError;
#[cfg(feature = "simulation")]
pub use dial::Connection;
use dial::{Dialer, reconnect_backoff};
pub use probe::{ProbeOutcome, Prober};

/// Time a fenced zone stays connected before trying another node. A fence requires operator action,
/// and the node reports it in the meantime.
const FENCED_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Interval at which a fenced zone checks whether the global's policies match its own.
const PREVIEW_INTERVAL: Duration = Duration::from_secs(10);

/// Time allowed for a node to open the global-to-zone stream. A slower node is lagging or
/// partitioned, so the client tries another. Batches have no deadline, because sending one again
/// would not make a narrow link faster.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Configuration of the KDS client.
pub struct Client {
    pub zone: Arc<str>,
    /// Global node addresses: `host:port`, with optional scheme `grpcs`, `https`, `grpc` or `http`.
    pub globals: Vec<String>,
    /// TLS configuration with HTTP/2 ALPN. Required for encrypted schemes and invalid for the
    /// others. It is evaluated for each connection, so certificates and roots can change.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// The only cluster to sync from. If unset, a new zone trusts the first cluster it reaches.
    pub pinned: Option<ClusterId>,
    /// The zone's state, including its position and the resources to sync to the global.
    pub snapshots: watch::Receiver<Arc<Snapshot>>,
    pub inbox: Arc<dyn ClientInbox>,
    /// Progress reports, sent on change and at the interval requested by the global.
    pub reports: watch::Receiver<ZoneReport>,
    /// A deliberate defect, for mutation tests only.
    pub mutant: Option<Mutant>,
    pub stop: CancellationToken,
}

/// State of the zone's connection to the global, for readiness checks and display.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientState {
    /// Not connected, or nothing has been synced since `last_error`. The zone keeps serving from
    /// local data.
    Connecting { last_error: Option<String> },
    /// The zone accepted the global's history and is catching up.
    Syncing,
    /// The zone has applied all changes of `cluster` up to `version`. If the global was restored,
    /// the zone's store names the previous cluster until the next change.
    Synced { cluster: ClusterId, version: u64 },
    /// The global has a different history. Nothing is synced in either direction.
    Fenced { reason: String },
}

/// The reason a connection closed.
#[derive(Debug, thiserror::Error)]
enum Disconnect {
    #[error("{0}")]
    Failed(String),
    #[error("{0}")]
    Fenced(Fence),
    /// The zone is fenced, but can adopt this plan without an operator.
    #[error("adopting the global control plane")]
    Adoptable(Arc<AdoptionPlan>),
    /// The global tracks a different history of this zone.
    #[error("{0}")]
    Rejected(String),
}

impl From<tonic::Status> for Disconnect {
    fn from(status: tonic::Status) -> Self {
        let mut reason = format!("{}: {}", status.code(), status.message());

        // The message of a failed connection does not name its cause.
        let causes = std::iter::successors(status.source(), |error| Error::source(*error));
        if let Some(cause) = causes.last().map(ToString::to_string)
            && !reason.contains(&cause)
        {
            reason = format!("{reason}: {cause}");
        }
        Self::Failed(reason)
    }
}

/// Creates a client. The caller must poll the returned future, which completes after `stop`.
pub fn client(
    config: Client,
) -> Result<(Adoption, impl Future<Output = ()> + Send + use<>), AddressError> {
    let dialer = Dialer::new(&config.globals, config.tls)?;
    let (state, states) = watch::channel(ClientState::Connecting { last_error: None });
    let previewer = Previewer {
        zone: config.zone.clone(),
        pinned: config.pinned,
        snapshots: config.snapshots.clone(),
    };
    let acknowledged = watch::Sender::new(None);
    let (adoption, adopt_requests) =
        Adoption::new(previewer.clone(), states, acknowledged.subscribe(), dialer.clone());
    let session = Session {
        previewer,
        inbox: config.inbox,
        reports: config.reports,
        mutant: config.mutant,
        state,
        position: None,
        adoption: None,
        synced_kinds: BTreeSet::new(),
        acknowledged,
    };
    let stop = config.stop;
    let task = async move {
        stop.run_until_cancelled(session.run(dialer, adopt_requests)).await;
    };
    Ok((adoption, task))
}

/// Client state that persists across connections.
struct Session {
    previewer: Previewer,
    inbox: Arc<dyn ClientInbox>,
    reports: watch::Receiver<ZoneReport>,
    mutant: Option<Mutant>,
    state: watch::Sender<ClientState>,
    /// Position of the last batch or mark.
    position: Option<down::StreamPosition>,
    /// The pending adoption request.
    adoption: Option<AdoptRequest>,
    /// Kinds that this process has fully synced up to its position. Other kinds may lack older
    /// resources, because an earlier version of the zone or the global did not support them.
    synced_kinds: BTreeSet<Kind>,
    /// The latest version of the zone that the global has acknowledged on the last connection.
    acknowledged: watch::Sender<Option<u64>>,
}

impl Session {
    async fn run(mut self, mut dialer: Dialer, mut adopt_requests: mpsc::Receiver<AdoptRequest>) {
        let mut backoff = reconnect_backoff();
        loop {
            let address = dialer.next();
            let dialed = Instant::now();
            let disconnect = tokio::select! {
                Some(adoption) = adopt_requests.recv() => {
                    self.adoption = Some(adoption);
                    continue;
                }
                Err(disconnect) = self.sync(&dialer) => disconnect,
            };
            // Keep backing off if only the global-to-zone direction works.
            let was_acknowledged = self.acknowledged.borrow().is_some();
            if was_acknowledged && matches!(*self.state.borrow(), ClientState::Synced { .. }) {
                backoff = reconnect_backoff();
            }
            // A fenced zone has already waited on its stream, and would look offline during a delay.
            if matches!(disconnect, Disconnect::Fenced(_)) && dialed.elapsed() >= FENCED_RETRY_DELAY
            {
                backoff = reconnect_backoff();
            }
            let Some(disconnect) = self.retry_adoption(disconnect, dialer.len()) else { continue };
            if let Disconnect::Adoptable(plan) = disconnect {
                self.adoption = Some(AdoptRequest::new(plan).0);
                continue;
            }
            let delay = self.on_disconnect(&address, disconnect, &mut backoff);
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                Some(adoption) = adopt_requests.recv() => self.adoption = Some(adoption),
            }
        }
    }

    /// Publishes the disconnect reason and returns the reconnect delay. State watchers log the
    /// reason.
    fn on_disconnect(
        &self,
        address: &str,
        disconnect: Disconnect,
        backoff: &mut Backoff,
    ) -> Duration {
        match disconnect {
            Disconnect::Fenced(_) | Disconnect::Adoptable(_) => backoff.next_delay(),
            Disconnect::Rejected(reason) => {
                self.state.send_replace(ClientState::Fenced { reason });
                FENCED_RETRY_DELAY
            }
            Disconnect::Failed(reason) => {
                let last_error = Some(format!("{address}: {reason}"));
                self.state.send_if_modified(|state| {
                    // Stay fenced until a global is accepted. A connection failure does not lift
                    // the fence.
                    let fenced = matches!(state, ClientState::Fenced { .. });
                    if fenced {
                        tracing::warn!(%address, %reason, "connection closed while fenced");
                    } else {
                        *state = ClientState::Connecting { last_error };
                    }
                    !fenced
                });
                backoff.next_delay()
            }
        }
    }

    /// Updates the pending adoption after a disconnect. It fails once every node has been tried, or
    /// if the plan is not in the global's history. Returns `None` to try the next node immediately.
    fn retry_adoption(&mut self, disconnect: Disconnect, nodes: usize) -> Option<Disconnect> {
        let Some(mut adoption) = self.adoption.take() else { return Some(disconnect) };
        adoption.attempts += 1;
        match &disconnect {
            Disconnect::Fenced(fence) => {
                adoption.reject(AdoptError::GlobalChanged(fence.to_string()))
            }
            Disconnect::Rejected(reason) | Disconnect::Failed(reason)
                if adoption.attempts >= nodes =>
            {
                adoption.reject(AdoptError::Unreachable(reason.clone()));
            }
            Disconnect::Rejected(_) | Disconnect::Failed(_) | Disconnect::Adoptable(_) => {
                self.adoption = Some(adoption);
                return None;
            }
        }
        Some(disconnect)
    }

    /// Runs both streams and the report loop until one of them fails.
    async fn sync(&mut self, dialer: &Dialer) -> Result<std::convert::Infallible, Disconnect> {
        let acknowledged = &self.acknowledged;
        acknowledged.send_replace(None);
        let channel: Channel = dialer.connect().await?;
        let local = self.previewer.snapshots.borrow().clone();
        let store = local.cluster();
        if local.resume_position().is_none() {
            owned::recover(&self.previewer.zone, store, &*self.inbox, channel.clone()).await?;
        }
        let opened = CancellationToken::new();
        let (accepted, mut acceptance) = watch::channel(false);
        let Previewer { zone, snapshots, .. } = &self.previewer;
        let down = down::run(
            down::Zone {
                previewer: &self.previewer,
                dialer,
                inbox: &*self.inbox,
                state: &self.state,
                accepted,
                opened: &opened,
                mutant: self.mutant,
            },
            &mut self.position,
            &mut self.adoption,
            &mut self.synced_kinds,
            channel.clone(),
        );
        let mut report_acceptance = acceptance.clone();
        let up = async {
            let is_accepted = acceptance.wait_for(|accepted| *accepted).await.is_ok();
            if !is_accepted {
                return Err(Disconnect::Failed("global-to-zone stream closed".to_owned()));
            }
            let (snapshots, channel) = (snapshots.clone(), channel.clone());
            up::run(zone, snapshots, &*self.inbox, channel, acknowledged).await
        };
        // Report only to a global that has admitted this zone.
        let reports = async {
            if report_acceptance.wait_for(|accepted| *accepted).await.is_err() {
                return futures::future::pending().await;
            }
            tokio::select! {
                never = report::run(zone, self.reports.clone(), channel.clone()) => never,
                never = query::serve((zone, store), &*self.inbox, channel.clone()) => never,
            }
        };
        tokio::select! {
            result = down => result,
            result = up => result,
            result = open_deadline(&opened) => Err(result),
            never = reports => Ok(never),
        }
    }
}

/// Completes only if the stream is not `opened` within [`OPEN_TIMEOUT`].
async fn open_deadline(opened: &CancellationToken) -> Disconnect {
    if tokio::time::timeout(OPEN_TIMEOUT, opened.cancelled()).await.is_ok() {
        return futures::future::pending().await;
    }
    let seconds = OPEN_TIMEOUT.as_secs();
    Disconnect::Failed(format!("sync timed out after {seconds} s"))
}

fn sync_service(channel: Channel) -> KdsSyncServiceClient<Channel> {
    KdsSyncServiceClient::new(channel)
        .accept_compressed(CompressionEncoding::Gzip)
        .send_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}
