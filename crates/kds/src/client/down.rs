//! A zone's GlobalToZoneSync stream: what the global says goes to the inbox.

use std::collections::BTreeSet;
use std::sync::Arc;

use higuma_model::{ClusterId, Kind, Snapshot};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;
use tonic::transport::Channel;

use super::adopt::{AdoptError, Order};
use super::{ClientState, Ended, FENCED_PAUSE, LOOK_PAUSE};
use crate::batch::{Position, Verdict};
use crate::hello::{self, Hello};
use crate::inbox::ZoneEnd;
use crate::messages::{Request, Response};
use crate::wire::Direction;
use crate::{Action, Fence, Mutant, Receiver};

/// Messages that wait for the connection. One answer is at most a subscription a kind and an ACK;
/// the sender waits for answers before it goes on.
pub(super) const QUEUED: usize = 64;

/// A cluster that was restored knows nothing of the last marks of the one before it. They said that nothing that
/// concerns this zone had changed, so what is written here is the same as then, and may be followed from.
const MARKED_FURTHER: &str = "it is another cluster: asking whether it goes on from what is \
                              written here";

pub(super) struct Zone<'a> {
    pub(super) zone: &'a Arc<str>,
    pub(super) pinned: Option<ClusterId>,
    pub(super) snapshots: watch::Receiver<Arc<Snapshot>>,
    pub(super) inbox: &'a dyn ZoneEnd,
    pub(super) state: &'a watch::Sender<ClientState>,
    /// Whether the global's history is the one that this zone follows.
    pub(super) accepted: watch::Sender<bool>,
    /// Told when this connection has brought the zone further, or as far as it can.
    pub(super) settled: &'a CancellationToken,
    pub(super) mutant: Option<Mutant>,
}

pub(super) async fn run(
    zone: Zone<'_>,
    last: &mut Option<Marked>,
    order: &mut Option<Order>,
    followed: &mut BTreeSet<Kind>,
    channel: Channel,
) -> Result<std::convert::Infallible, Ended> {
    let durable = zone.snapshots.borrow().upstream();
    let adopted = order.as_ref().map(|order| order.offer.position);
    let position = adopted.or_else(|| newest(*last, durable));
    let direction = Direction::ToZone(zone.zone.clone());
    let mut receiver = Receiver::new(direction.clone(), position, zone.pinned);

    let (requests, queue) = mpsc::channel(QUEUED);
    let mut known =
        order.as_ref().map_or_else(|| followed.clone(), |order| adopted_kinds(&direction, order));
    let mut rejected = BTreeSet::new();
    let local = zone.snapshots.borrow().clone();
    for request in receiver.resuming(&known, &local) {
        queued(&requests, request).await?;
    }
    let mut call = tonic::Request::new(ReceiverStream::new(queue));
    Hello::write(zone.zone, Some(local.cluster()), position, call.metadata_mut());
    Hello::write_followed(&known, call.metadata_mut());
    let mut responses = open(channel, call, zone.inbox).await?;
    loop {
        let Some(response) = responses.message().await? else {
            return Err(Ended::Broken("the global closed the stream".to_owned()));
        };
        let local = zone.snapshots.borrow().clone();
        let actions = receiver.receive(response, &local);
        for action in actions.map_err(|error| Ended::Broken(error.to_string()))? {
            match action {
                Action::Reply(request) => queued(&requests, *request).await?,
                Action::Accepted => {
                    if let Some(order) = order.take() {
                        zone.adopt(order, last).await?;
                    }
                    // From here on the position passes what else there is.
                    known.retain(|kind| receiver.sent().contains(kind));
                    *followed = &known - &rejected;
                    zone.state.send_if_modified(syncing);
                    zone.accepted.send_replace(true);
                }
                Action::Apply(batch) => {
                    rejected.extend(kinds_of(&batch.refused));
                    followed.retain(|kind| !rejected.contains(kind));
                    let applied = zone.inbox.apply(batch).await;
                    applied.map_err(|error| Ended::Broken(error.to_string()))?;
                    let answer = receiver.applied();
                    zone.synced(&receiver, last);
                    note_followed(&receiver, &rejected, followed);
                    if let Some(request) = answer {
                        queued(&requests, request).await?;
                    }
                }
                Action::Moved(_) => {
                    zone.synced(&receiver, last);
                    note_followed(&receiver, &rejected, followed);
                }
                Action::Fenced(Fence::AnotherCluster { .. } | Fence::OlderBackup { .. })
                    if order.is_none() && position != durable =>
                {
                    *last = None;
                    return Err(Ended::Broken(MARKED_FURTHER.to_owned()));
                }
                Action::Fenced(fence) => {
                    if order.is_none() {
                        zone.stay_fenced(&fence, &mut responses).await;
                    }
                    return Err(Ended::Fenced(fence));
                }
            }
        }
    }
}

async fn open(
    channel: Channel,
    call: tonic::Request<ReceiverStream<Request>>,
    inbox: &dyn ZoneEnd,
) -> Result<Streaming<Response>, Ended> {
    let answer = super::sync_service(channel).global_to_zone_sync(call).await?;
    hello::peer(answer.metadata())?;
    if let Some(revoked) = hello::read_revocations(answer.metadata())? {
        inbox.revoke(revoked).await.map_err(|error| Ended::Broken(error.to_string()))?;
    }
    Ok(answer.into_inner())
}

impl Zone<'_> {
    /// Writes what an operator chose, now that the global has it in its history.
    async fn adopt(&self, order: Order, last: &mut Option<Marked>) -> Result<(), Ended> {
        let batch = order.offer.batch(self.zone.clone());
        if let Err(error) = self.inbox.apply(batch).await {
            order.refuse(AdoptError::Unwritten(error.to_string()));
            return Err(Ended::Broken(error.to_string()));
        }
        self.note(Some(order.offer.position), last);
        let version = order.offer.position.version;
        tracing::warn!(version, "this zone follows its global anew");
        order.answer.send(Ok(())).ok();
        Ok(())
    }

    /// Says that this zone is fenced, and keeps the stream for a while, so that the global shows why. Before
    /// that it looks at what the global has; then now and again.
    async fn stay_fenced(&self, fence: &Fence, responses: &mut Streaming<Response>) {
        let leaves = Mutant::in_force(self.mutant).is_some_and(|mutant| mutant.leaves(fence));
        let looks = fence.is_worth_a_look();
        let said = matches!(*self.state.borrow(), ClientState::Fenced { .. });
        if !leaves && (said || !looks) {
            self.fenced(fence);
            let idle = async { while let Ok(Some(_)) = responses.message().await {} };
            let pause = if looks { LOOK_PAUSE } else { FENCED_PAUSE };
            drop(tokio::time::timeout(pause, idle).await);
        }
    }

    fn fenced(&self, fence: &Fence) {
        let fenced = ClientState::Fenced { reason: fence.to_string() };
        self.state.send_if_modified(|state| {
            let differs = *state != fenced;
            *state = fenced;
            differs
        });
        self.settled.cancel();
    }

    fn note(&self, at: Option<Position>, last: &mut Option<Marked>) {
        let on = self.snapshots.borrow().upstream();
        *last = at.map(|at| Marked { on, at });
    }

    fn synced(&self, receiver: &Receiver, last: &mut Option<Marked>) {
        self.note(receiver.position(), last);
        let version = receiver.position().map_or(0, |position| position.version);
        if receiver.is_caught_up() {
            self.state.send_replace(ClientState::Synced { version });
        }
        self.settled.cancel();
    }
}

/// An offer has everything that the global has, except what was rejected.
fn adopted_kinds(direction: &Direction, order: &Order) -> BTreeSet<Kind> {
    let rejected = kinds_of(&order.offer.refused);
    direction.kinds().iter().copied().filter(|kind| !rejected.contains(kind)).collect()
}

fn kinds_of(verdicts: &[Verdict]) -> BTreeSet<Kind> {
    verdicts.iter().filter_map(|verdict| verdict.r#type.parse().ok()).collect()
}

/// A kind with a rejected resource does not count as followed. The next stream therefore sends that resource
/// again, and the node that serves it learns of the rejection.
fn note_followed(receiver: &Receiver, rejected: &BTreeSet<Kind>, followed: &mut BTreeSet<Kind>) {
    if receiver.is_caught_up() {
        *followed = receiver.sent() - rejected;
    }
}

fn syncing(state: &mut ClientState) -> bool {
    let changes = !matches!(state, ClientState::Syncing | ClientState::Synced { .. });
    if changes {
        *state = ClientState::Syncing;
    }
    changes
}

/// The last position that the global told, which marks move beyond the one that is written.
#[derive(Debug, Clone, Copy)]
pub(super) struct Marked {
    on: Option<Position>,
    at: Position,
}

/// A mark counts for as long as what it was made on is what is written.
fn newest(last: Option<Marked>, durable: Option<Position>) -> Option<Position> {
    last.filter(|last| last.on == durable).map(|last| last.at).or(durable)
}

async fn queued(requests: &mpsc::Sender<Request>, request: Request) -> Result<(), Ended> {
    let sent = requests.send(request).await;
    sent.map_err(|_| Ended::Broken("the connection to the global is gone".to_owned()))
}
