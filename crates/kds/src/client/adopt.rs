//! Adoption of a global control plane by a fenced zone.
//!
//! A preview fetches the full list on a separate stream. Adoption uses the zone's main connection:
//! the zone resumes from the plan's position. If the global confirms that this position is in its
//! history, the zone applies the whole plan at once and continues the stream from there.

use std::sync::Arc;
use std::time::Duration;

use higuma_model::{ClusterId, Snapshot};
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;

use super::ClientState;
use super::dial::Dialer;
use super::down::QUEUE_CAPACITY;
use crate::adoption::{AdoptionPlan, ForeignResources};
use crate::batch::{Batch, Position};
use crate::hello::{self, Hello};
use crate::wire::Direction;
use crate::{Action, Receiver};

/// Time allowed to connect for a preview, and again to open its stream.
const PREVIEW_OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum wait for each message of a preview. A long list on a slow link takes longer in total.
const PREVIEW_MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum duration of an adoption, covering one attempt per node and the local write.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(30);

/// An error from previewing an adoption.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PreviewError {
    #[error("this zone has never synced and will accept the first global control plane it reaches")]
    NeverSynced,
    #[error("failed to list resources from any global node:{}", format_errors(.0))]
    Unreachable(Vec<String>),
}

/// An error from adopting a plan. Nothing was changed unless the error is `Unknown`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdoptError {
    #[error("the request does not match the latest preview; preview the changes again")]
    NotPreviewed,
    #[error("the global control plane changed since the preview: {0}; preview the changes again")]
    GlobalChanged(String),
    #[error("failed to write to the zone's store: {0}")]
    WriteFailed(String),
    #[error("the zone's store rejected the adoption: {0}")]
    Rejected(String),
    #[error("failed to resume from the previewed position on any global node: {0}")]
    Unreachable(String),
    #[error("the outcome of the adoption is unknown; check the zone's status")]
    Unknown,
}

fn format_errors(errors: &[String]) -> String {
    errors.iter().map(|error| format!("\n  {error}")).collect()
}

/// A request to adopt a plan over the zone's main connection.
pub(super) struct AdoptRequest {
    pub(super) plan: Arc<AdoptionPlan>,
    pub(super) reply: oneshot::Sender<Result<(), AdoptError>>,
    /// Number of connections that failed before the plan was written.
    pub(super) attempts: usize,
}

impl AdoptRequest {
    pub(super) fn new(
        plan: Arc<AdoptionPlan>,
    ) -> (Self, oneshot::Receiver<Result<(), AdoptError>>) {
        let (reply, outcome) = oneshot::channel();
        (Self { plan, reply, attempts: 0 }, outcome)
    }

    /// Fails the request. Also logs the error, since the caller may have disconnected.
    pub(super) fn reject(self, error: AdoptError) {
        tracing::warn!(%error, "adoption failed");
        self.reply.send(Err(error)).ok();
    }
}

/// Client that fetches adoption plans from the global.
#[derive(Clone)]
pub(super) struct Previewer {
    pub(super) zone: Arc<str>,
    pub(super) pinned: Option<ClusterId>,
    pub(super) snapshots: watch::Receiver<Arc<Snapshot>>,
}

/// Handle for admin operations on a zone's KDS client.
pub struct Adoption {
    previewer: Previewer,
    states: watch::Receiver<ClientState>,
    acknowledged: watch::Receiver<Option<u64>>,
    requests: mpsc::Sender<AdoptRequest>,
    /// The lock serializes previews and adoptions.
    inner: Mutex<AdoptionState>,
}

struct AdoptionState {
    dialer: Dialer,
    /// The latest preview. Only this plan can be adopted.
    previewed: Option<Arc<AdoptionPlan>>,
    /// The last adopted plan, which makes retries idempotent.
    adopted: Option<Arc<AdoptionPlan>>,
}

impl Adoption {
    pub(super) fn new(
        previewer: Previewer,
        states: watch::Receiver<ClientState>,
        acknowledged: watch::Receiver<Option<u64>>,
        dialer: Dialer,
    ) -> (Self, mpsc::Receiver<AdoptRequest>) {
        let (requests, queue) = mpsc::channel(1);
        let inner = Mutex::new(AdoptionState { dialer, previewed: None, adopted: None });
        (Self { previewer, states, acknowledged, requests, inner }, queue)
    }

    /// Returns the current connection state.
    pub fn state(&self) -> ClientState {
        self.states.borrow().clone()
    }

    /// Subscribes to the version up to which the global has the zone's changes. It is `None` until
    /// the first acknowledgment on each connection.
    pub fn acknowledged_versions(&self) -> watch::Receiver<Option<u64>> {
        self.acknowledged.clone()
    }

    /// Lists the global's resources and returns the changes that adoption would make.
    ///
    /// # Errors
    /// Fails if no node responds or the zone has never synced.
    pub async fn preview(
        &self,
        foreign: ForeignResources,
    ) -> Result<Arc<AdoptionPlan>, PreviewError> {
        let mut inner = self.inner.lock().await;
        inner.previewed = None;
        let plan = Arc::new(self.previewer.preview(&mut inner.dialer, foreign).await?);
        inner.previewed = Some(plan.clone());
        Ok(plan)
    }

    /// Subscribes to the connection state.
    pub fn states(&self) -> watch::Receiver<ClientState> {
        self.states.clone()
    }

    /// Applies the latest preview, which must have this `position` and treatment of `foreign`
    /// resources, and resumes syncing from there.
    ///
    /// # Errors
    /// Fails if there is a newer preview, the global's history has changed, or the write fails.
    pub async fn adopt(
        &self,
        position: Position,
        foreign: ForeignResources,
    ) -> Result<Arc<AdoptionPlan>, AdoptError> {
        let mut inner = self.inner.lock().await;
        let is_requested =
            |plan: &&Arc<AdoptionPlan>| plan.position == position && plan.foreign == foreign;
        let Some(plan) = inner.previewed.as_ref().filter(is_requested).cloned() else {
            let done = inner.adopted.as_ref().filter(is_requested);
            return done.cloned().ok_or(AdoptError::NotPreviewed);
        };

        // A zone that syncs can overtake a preview, which would then undo its latest changes.
        if plan.moves_backward() && !matches!(self.state(), ClientState::Fenced { .. }) {
            let reason = "the zone has received newer changes".to_owned();
            return Err(AdoptError::GlobalChanged(reason));
        }

        let (request, outcome) = AdoptRequest::new(plan.clone());
        if self.requests.send(request).await.is_err() {
            return Err(AdoptError::WriteFailed("the zone is shutting down".to_owned()));
        }
        let outcome = tokio::time::timeout(ADOPT_TIMEOUT, outcome).await;
        outcome.map_err(|_| AdoptError::Unknown)?.map_err(|_| AdoptError::Unknown)??;
        inner.previewed = None;
        inner.adopted = Some(plan.clone());
        Ok(plan)
    }
}

impl Previewer {
    /// Tries each node in turn.
    pub(super) async fn preview(
        &self,
        dialer: &mut Dialer,
        foreign: ForeignResources,
    ) -> Result<AdoptionPlan, PreviewError> {
        if self.snapshots.borrow().resume_position().is_none() {
            return Err(PreviewError::NeverSynced);
        }
        let mut errors = Vec::new();
        for _ in 0..dialer.len() {
            let address = dialer.next();
            match self.preview_node(dialer, foreign).await {
                Ok(plan) => return Ok(plan),
                Err(error) => errors.push(format!("{address}: {error}")),
            }
        }
        Err(PreviewError::Unreachable(errors))
    }

    async fn preview_node(
        &self,
        dialer: &Dialer,
        foreign: ForeignResources,
    ) -> Result<AdoptionPlan, String> {
        let channel = with_timeout(PREVIEW_OPEN_TIMEOUT, dialer.connect())
            .await?
            .map_err(|error| error.to_string())?;
        let mut receiver = Receiver::for_preview(Direction::ToZone(self.zone.clone()), self.pinned);
        let (requests, queue) = mpsc::channel(QUEUE_CAPACITY);
        let closed = |_| "connection closed".to_owned();
        for request in receiver.subscriptions() {
            requests.send(request).await.map_err(closed)?;
        }
        let mut call = tonic::Request::new(ReceiverStream::new(queue));
        let store = self.snapshots.borrow().cluster();
        Hello::write(&self.zone, Some(store), None, call.metadata_mut());
        Hello::write_preview(call.metadata_mut());
        let describe = |status: tonic::Status| format!("{}: {}", status.code(), status.message());
        let mut service = super::sync_service(channel);
        let response = with_timeout(PREVIEW_OPEN_TIMEOUT, service.global_to_zone_sync(call))
            .await?
            .map_err(describe)?;
        hello::read_position(response.metadata()).map_err(describe)?;
        let mut responses = response.into_inner();
        let mut merged: Option<Batch> = None;
        loop {
            let response = with_timeout(PREVIEW_MESSAGE_TIMEOUT, responses.message()).await?;
            let response = response.map_err(describe)?.ok_or("stream closed by the global node")?;
            let local = self.snapshots.borrow().clone();
            let actions = receiver.receive(response, &local).map_err(|error| error.to_string())?;
            for action in actions {
                match action {
                    Action::Reply(request) => requests.send(*request).await.map_err(closed)?,
                    Action::Apply(batch) => {
                        let batch = match merged.take() {
                            Some(previous) => previous.merge(batch),
                            None => batch,
                        };
                        let reply = receiver.applied();
                        if receiver.is_caught_up() {
                            let restrictions = receiver.previewed_restrictions();
                            let plan = AdoptionPlan::new(batch, restrictions, &local, foreign);
                            return plan.ok_or_else(|| "no sync position available".to_owned());
                        }
                        merged = Some(batch);
                        if let Some(request) = reply {
                            requests.send(request).await.map_err(closed)?;
                        }
                    }
                    // The global requested an inventory, but the local state belongs to another
                    // history.
                    Action::Accepted if merged.is_some() => {
                        return Err("too many changes during the listing".to_owned());
                    }
                    Action::Fenced(fence) => return Err(fence.to_string()),
                    Action::Accepted | Action::Advanced(_) => {}
                }
            }
        }
    }
}

async fn with_timeout<T>(
    timeout: Duration,
    response: impl Future<Output = T>,
) -> Result<T, String> {
    let response = tokio::time::timeout(timeout, response).await;
    response.map_err(|_| format!("no response within {} s", timeout.as_secs()))
}
