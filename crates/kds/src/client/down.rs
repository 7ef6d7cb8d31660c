//! Client side of the GlobalToZoneSync stream, which passes received batches to the inbox.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;

use higuma_model::Kind;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;
use tonic::transport::Channel;

use super::adopt::{AdoptError, AdoptRequest, Previewer};
use super::dial::Dialer;
use super::{ClientState, Disconnect, FENCED_RETRY_DELAY, PREVIEW_INTERVAL};
use crate::batch::{Position, Verdict};
use crate::hello::{self, Hello};
use crate::inbox::{ClientInbox, InboxError};
use crate::messages::{Request, Response};
use crate::wire::Direction;
use crate::{Action, Fence, ForeignResources, Mutant, Receiver};

/// Capacity of the outgoing queue. A reply is at most one subscription per kind plus an ACK, and
/// the sender waits for it before continuing.
pub(super) const QUEUE_CAPACITY: usize = 64;

/// A restored cluster may not know its predecessor's last marks. Marks carry no changes for this
/// zone, so it is safe to resume from the persisted position instead.
const RETRY_FROM_DURABLE: &str = "cluster ID changed; retrying from the persisted position";

pub(super) struct Zone<'a> {
    pub(super) previewer: &'a Previewer,
    pub(super) dialer: &'a Dialer,
    pub(super) inbox: &'a dyn ClientInbox,
    pub(super) state: &'a watch::Sender<ClientState>,
    /// Whether the zone has accepted the global's history.
    pub(super) accepted: watch::Sender<bool>,
    /// Signaled when the zone accepts the global's history or is fenced.
    pub(super) opened: &'a CancellationToken,
    pub(super) mutant: Option<Mutant>,
}

pub(super) async fn run(
    zone: Zone<'_>,
    last: &mut Option<StreamPosition>,
    adoption: &mut Option<AdoptRequest>,
    synced_kinds: &mut BTreeSet<Kind>,
    channel: Channel,
) -> Result<std::convert::Infallible, Disconnect> {
    let durable = zone.previewer.snapshots.borrow().resume_position();
    let adopted = adoption.as_ref().map(|adoption| adoption.plan.position);
    let position = adopted.or_else(|| resume_position(*last, durable));
    let direction = Direction::ToZone(zone.previewer.zone.clone());
    let mut receiver = Receiver::new(direction.clone(), position, zone.previewer.pinned);

    let (requests, queue) = mpsc::channel(QUEUE_CAPACITY);
    let mut known = adoption
        .as_ref()
        .map_or_else(|| synced_kinds.clone(), |adoption| adopted_kinds(&direction, adoption));
    let mut rejected = BTreeSet::new();
    let local = zone.previewer.snapshots.borrow().clone();
    for request in receiver.resume_subscriptions(&known, &local) {
        enqueue(&requests, request).await?;
    }
    let mut call = tonic::Request::new(ReceiverStream::new(queue));
    Hello::write(&zone.previewer.zone, Some(local.cluster()), position, call.metadata_mut());
    Hello::write_synced_kinds(&known, call.metadata_mut());
    let mut responses = open(channel, call, zone.inbox).await?;
    loop {
        let Some(response) = responses.message().await? else {
            return Err(Disconnect::Failed("stream closed by the global node".to_owned()));
        };
        let local = zone.previewer.snapshots.borrow().clone();
        let actions = receiver.receive(response, &local);
        for action in actions.map_err(|error| Disconnect::Failed(error.to_string()))? {
            match action {
                Action::Reply(request) => enqueue(&requests, *request).await?,
                Action::Accepted => {
                    zone.opened.cancel();
                    if let Some(adoption) = adoption.take() {
                        zone.adopt(adoption, last).await?;
                    }
                    // Kinds that this global does not send fall behind as the position advances.
                    known.retain(|kind| receiver.sender_kinds().contains(kind));
                    *synced_kinds = &known - &rejected;
                    // An error stands until a batch or mark arrives, since this stream may fail too.
                    if !matches!(
                        *zone.state.borrow(),
                        ClientState::Connecting { last_error: Some(_) }
                    ) {
                        zone.state.send_if_modified(set_syncing);
                    }
                    zone.accepted.send_replace(true);
                }
                Action::Apply(batch) => {
                    rejected.extend(kinds_of(&batch.rejected));
                    synced_kinds.retain(|kind| !rejected.contains(kind));
                    let applied = zone.inbox.apply(batch).await;
                    applied.map_err(|error| Disconnect::Failed(error.to_string()))?;
                    let reply = receiver.applied();
                    zone.record_progress(&receiver, last);
                    update_synced_kinds(&receiver, &rejected, synced_kinds);
                    if let Some(request) = reply {
                        enqueue(&requests, request).await?;
                    }
                }
                Action::Advanced(_) => {
                    zone.record_progress(&receiver, last);
                    update_synced_kinds(&receiver, &rejected, synced_kinds);
                }
                Action::Fenced(Fence::ClusterMismatch { .. } | Fence::OlderBackup { .. })
                    if adoption.is_none() && position != durable =>
                {
                    *last = None;
                    return Err(Disconnect::Failed(RETRY_FROM_DURABLE.to_owned()));
                }
                Action::Fenced(fence) if adoption.is_some() => {
                    return Err(Disconnect::Fenced(fence));
                }
                Action::Fenced(fence) => return Err(zone.stay_fenced(fence, responses).await),
            }
        }
    }
}

async fn open(
    channel: Channel,
    call: tonic::Request<ReceiverStream<Request>>,
    inbox: &dyn ClientInbox,
) -> Result<Streaming<Response>, Disconnect> {
    let response = super::sync_service(channel).global_to_zone_sync(call).await?;
    hello::read_position(response.metadata())?;
    if let Some(revoked) = hello::read_revocations(response.metadata())? {
        inbox.revoke(revoked).await.map_err(|error| Disconnect::Failed(error.to_string()))?;
    }
    Ok(response.into_inner())
}

impl Zone<'_> {
    /// Writes the plan after the global has confirmed that its position is valid.
    async fn adopt(
        &self,
        adoption: AdoptRequest,
        last: &mut Option<StreamPosition>,
    ) -> Result<(), Disconnect> {
        let cluster_version = self.previewer.snapshots.borrow().cluster_version();
        for batch in adoption.plan.batches(&self.previewer.zone, cluster_version) {
            if let Err(error) = self.inbox.apply(batch).await {
                adoption.reject(match &error {
                    InboxError::Rejected(reason) => AdoptError::Rejected(reason.clone()),
                    InboxError::Unavailable(_) => AdoptError::WriteFailed(error.to_string()),
                });
                return Err(Disconnect::Failed(error.to_string()));
            }
        }
        self.record_position(Some(adoption.plan.position), last);
        let version = adoption.plan.position.version;
        tracing::warn!(version, "adopted the global control plane; resuming sync");
        adoption.reply.send(Ok(())).ok();
        Ok(())
    }

    /// Marks the zone as fenced, and holds the stream open so that the global shows the zone as
    /// connected and reports the reason. If automatic adoption is possible, or a mutant bypasses the
    /// fence, repeats a preview until the zone can adopt it.
    async fn stay_fenced(&self, fence: Fence, mut responses: Streaming<Response>) -> Disconnect {
        self.opened.cancel();
        let mut closed = pin!(async { while let Ok(Some(_)) = responses.message().await {} });

        let bypass_fence =
            Mutant::active(self.mutant).is_some_and(|mutant| mutant.bypasses(&fence));
        if !bypass_fence && !fence.may_auto_adopt() {
            self.set_fenced(&fence);
            drop(timeout(FENCED_RETRY_DELAY, closed).await);
            return Disconnect::Fenced(fence);
        }

        let foreign = if bypass_fence { ForeignResources::Prune } else { ForeignResources::Retain };
        let mut dialer = self.dialer.clone();
        loop {
            match self.previewer.preview(&mut dialer, foreign).await {
                Ok(plan) if bypass_fence || plan.preserves_policies() => {
                    return Disconnect::Adoptable(Arc::new(plan));
                }
                // Another address still leads to the zone's own cluster.
                Ok(plan) if plan.position.cluster == plan.replaces.cluster => {
                    return Disconnect::Fenced(fence);
                }
                Ok(_) => {}
                Err(reason) => tracing::warn!(%reason, "failed to preview adoption"),
            }

            self.set_fenced(&fence);
            if timeout(PREVIEW_INTERVAL, &mut closed).await.is_ok() {
                return Disconnect::Fenced(fence);
            }
        }
    }

    fn set_fenced(&self, fence: &Fence) {
        let fenced = ClientState::Fenced { reason: fence.to_string() };
        self.state.send_if_modified(|state| {
            let changed = *state != fenced;
            *state = fenced;
            changed
        });
    }

    fn record_position(&self, current: Option<Position>, last: &mut Option<StreamPosition>) {
        let base = self.previewer.snapshots.borrow().resume_position();
        *last = current.map(|current| StreamPosition { base, current });
    }

    fn record_progress(&self, receiver: &Receiver, last: &mut Option<StreamPosition>) {
        self.record_position(receiver.position(), last);
        if let Some(Position { cluster, version, .. }) = receiver.position()
            && receiver.is_caught_up()
        {
            self.state.send_replace(ClientState::Synced { cluster, version });
        } else {
            self.state.send_if_modified(set_syncing);
        }
    }
}

/// Returns the kinds that a plan fully syncs: all kinds without rejections.
fn adopted_kinds(direction: &Direction, adoption: &AdoptRequest) -> BTreeSet<Kind> {
    let rejected = kinds_of(&adoption.plan.rejected);
    direction.kinds().iter().copied().filter(|kind| !rejected.contains(kind)).collect()
}

fn kinds_of(verdicts: &[Verdict]) -> BTreeSet<Kind> {
    verdicts.iter().filter_map(|verdict| verdict.r#type.parse().ok()).collect()
}

/// A kind with a rejected resource does not count as synced. The next stream therefore resends that
/// resource, and the node that serves it learns of the rejection.
fn update_synced_kinds(
    receiver: &Receiver,
    rejected: &BTreeSet<Kind>,
    synced_kinds: &mut BTreeSet<Kind>,
) {
    if receiver.is_caught_up() {
        *synced_kinds = receiver.sender_kinds() - rejected;
    }
}

fn set_syncing(state: &mut ClientState) -> bool {
    let changed = !matches!(state, ClientState::Syncing | ClientState::Synced { .. });
    if changed {
        *state = ClientState::Syncing;
    }
    changed
}

/// The last position received. Marks can advance it past the persisted position, `base`.
#[derive(Debug, Clone, Copy)]
pub(super) struct StreamPosition {
    base: Option<Position>,
    current: Position,
}

/// Returns the stream position if its base is still the persisted position, otherwise `durable`.
fn resume_position(last: Option<StreamPosition>, durable: Option<Position>) -> Option<Position> {
    last.filter(|last| last.base == durable).map(|last| last.current).or(durable)
}

async fn enqueue(requests: &mpsc::Sender<Request>, request: Request) -> Result<(), Disconnect> {
    let sent = requests.send(request).await;
    sent.map_err(|_| Disconnect::Failed("connection to the global node closed".to_owned()))
}
