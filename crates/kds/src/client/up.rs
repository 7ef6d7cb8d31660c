//! Client side of the ZoneToGlobalSync stream, which sends zone-owned resources to the global.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::Snapshot;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::Disconnect;
use super::down::QUEUE_CAPACITY;
use super::pacing::Pacer;
use crate::hello::{self, Hello};
use crate::inbox::{ClientInbox, Inbox};
use crate::wire::Direction;
use crate::{SendError, Sender, StreamState};

/// Delay before retrying a failed read index request while the stream is held.
const READ_INDEX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Delay before rejected resources are offered again, which doubles while any remain. The cause may be
/// at the global, such as a full quota or a mesh that the zone may not serve yet. Each attempt costs an inventory.
const MIN_REJECTED_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_REJECTED_RETRY_DELAY: Duration = Duration::from_secs(300);

/// The schedule for offering rejected resources again.
#[derive(Default)]
struct RejectedRetry {
    next: Option<Instant>,
    delay: Duration,
}

impl RejectedRetry {
    /// Schedules an attempt if there are rejections, and resets the delay once there are none.
    fn update(&mut self, sender: &mut Sender) {
        let has_rejections = !sender.verdicts().is_empty() || sender.has_only_unlisted_rejections();
        if has_rejections && self.next.is_none() {
            self.delay = (self.delay * 2).clamp(MIN_REJECTED_RETRY_DELAY, MAX_REJECTED_RETRY_DELAY);
            self.next = Some(Instant::now() + self.delay);
        }
        if sender.take_comparison().is_some() && !has_rejections {
            *self = Self::default();
        }
    }

    /// Resolves when an attempt is due.
    async fn due(&mut self) {
        match self.next {
            Some(next) => tokio::time::sleep_until(next).await,
            None => std::future::pending().await,
        }
        self.next = None;
    }
}

/// Runs the stream, and publishes each version of the zone that the global has `acknowledged`.
pub(super) async fn run(
    zone: &Arc<str>,
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    inbox: &dyn ClientInbox,
    channel: Channel,
    acknowledged: &watch::Sender<Option<u64>>,
) -> Result<Infallible, Disconnect> {
    let (responses, queue) = mpsc::channel(QUEUE_CAPACITY);
    let mut call = tonic::Request::new(ReceiverStream::new(queue));
    let snapshot = snapshots.borrow_and_update().clone();
    let position = crate::batch::position_of(&snapshot);
    Hello::write(zone, Some(position.cluster), Some(position), call.metadata_mut());
    let response = super::sync_service(channel).zone_to_global_sync(call).await?;
    let cursor = hello::read_position(response.metadata())?;
    let mut requests = response.into_inner();
    let mut sender = Sender::new(Direction::ToGlobal(zone.clone()), snapshot, cursor);
    let mut pacer = Pacer::new();
    let mut sent_at = Instant::now();
    let mut rejected_retry = RejectedRetry::default();
    loop {
        if let StreamState::Fenced(reason) = sender.state() {
            return Err(Disconnect::Rejected(format!(
                "the global control plane rejects updates from this zone: {reason}"
            )));
        }

        sender.set_batch_target(pacer.target_bytes());
        for response in sender.advance()? {
            sent_at = Instant::now();
            let sent = responses.send(response).await;
            sent.map_err(|_| {
                Disconnect::Failed("connection to the global node closed".to_owned())
            })?;
        }
        rejected_retry.update(&mut sender);
        inbox.set_rejected_by_global(sender.verdicts());

        let needs_read_index = sender.needs_read_index();
        tokio::select! {
            request = requests.message() => match request? {
                Some(request) => {
                    let sending = sender.state() == StreamState::Sending;
                    let in_flight = sender.bytes_in_flight();
                    sender.receive(&request)?;

                    if let Some(bytes) = in_flight && sender.bytes_in_flight().is_none() {
                        pacer.record(bytes, sent_at.elapsed());
                    }
                    if sending && let Some(version) = sender.complete_version() {
                        acknowledged.send_replace(Some(version));
                    }
                }
                None => return Err(Disconnect::Failed("stream closed by the global node".to_owned())),
            },
            changed = snapshots.changed() => {
                changed.map_err(|_| Disconnect::Failed("the zone is shutting down".to_owned()))?;
                let snapshot = snapshots.borrow_and_update().clone();
                sender.update(snapshot)?;
            }
            () = rejected_retry.due() => sender.compare(),
            index = read_index(inbox), if needs_read_index => {
                if let Some(version) = index {
                    sender.set_read_index(version);
                }
            }
        }
    }
}

/// Requests a read index. Sleeps for the retry delay on failure.
async fn read_index(inbox: &dyn Inbox) -> Option<u64> {
    let index = inbox.read_index().await;
    if index.is_none() {
        tokio::time::sleep(READ_INDEX_RETRY_DELAY).await;
    }
    index
}

impl From<SendError> for Disconnect {
    fn from(error: SendError) -> Self {
        Self::Failed(error.to_string())
    }
}
