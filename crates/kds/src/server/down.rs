//! Server side of the GlobalToZoneSync stream, which drives a `Sender`.

use std::collections::VecDeque;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use higuma_model::ZoneRevocations;
use tonic::{Status, Streaming};

use super::{StreamGuard, SyncService, shutting_down};
use crate::batch::Verdict;
use crate::hello::Hello;
use crate::inbox::{CompareTrigger, StreamEvent, Zones};
use crate::messages::{Request, Response};
use crate::wire::Direction;
use crate::{SendError, Sender, StreamState};

/// Delay before retrying a failed read index request while the stream is held.
const READ_INDEX_RETRY_DELAY: Duration = Duration::from_secs(2);

struct ToZoneStream {
    global: SyncService,
    guard: StreamGuard,
    requests: Streaming<Request>,
    sender: Sender,
    /// The zone's revocation count when the stream opened.
    revocations: u64,
    out: VecDeque<Response>,
    last_state: Option<StreamState>,
    /// The rejections that were last published.
    rejected: Vec<Verdict>,
    compare: CompareTrigger,
    closed: bool,
}

pub(super) fn stream(
    mut global: SyncService,
    hello: Hello,
    revocations: u64,
    guard: StreamGuard,
    requests: Streaming<Request>,
) -> BoxStream<'static, Result<Response, Status>> {
    let direction = Direction::ToZone(hello.zone);
    let snapshot = global.snapshots.borrow_and_update().clone();
    let sender = Sender::new(direction, snapshot, hello.position)
        .with_synced_kinds(hello.synced_kinds)
        .with_zone_policies(hello.supports_zone_policies);
    let (out, compare) = (VecDeque::new(), CompareTrigger::default());
    guard.emit(StreamEvent::Comparable(compare.clone()));
    let down = ToZoneStream {
        global,
        guard,
        requests,
        sender,
        revocations,
        out,
        last_state: None,
        rejected: Vec::new(),
        compare,
        closed: false,
    };
    stream::unfold(down, ToZoneStream::next).boxed()
}

impl ToZoneStream {
    async fn next(mut self) -> Option<(Result<Response, Status>, Self)> {
        while !self.closed {
            if let Some(response) = self.out.pop_front() {
                return Some((Ok(response), self));
            }
            match self.step().await {
                Ok(true) => {}
                Ok(false) => return None,
                Err(status) => {
                    self.closed = true;
                    self.global.log_limiter.warn(
                        &self.guard.hello.zone,
                        &status,
                        "stream to zone closed",
                    );
                    return Some((Err(status), self));
                }
            }
        }
        None
    }

    /// Queues pending responses or waits for input. Returns `false` if the zone disconnected.
    async fn step(&mut self) -> Result<bool, Status> {
        self.global.check_admitted(&self.guard.hello)?;
        let zone = &self.guard.hello.zone;
        if ZoneRevocations::load(&self.global.snapshots.borrow(), zone).times != self.revocations {
            // The zone learns of revocations from the response headers.
            return Err(Status::unavailable("the zone's revocation list changed: reconnect"));
        }
        self.out.extend(self.sender.advance()?);
        self.publish_state();
        if !self.out.is_empty() {
            return Ok(true);
        }
        let (needs_read_index, zones) = (self.sender.needs_read_index(), self.global.zones.clone());
        tokio::select! {
            () = self.global.stop.cancelled() => return Err(shutting_down()),
            () = zones.quorum_lost() => {
                return Err(Status::unavailable("this node has lost contact with a quorum"));
            }
            request = self.requests.message() => match request? {
                Some(request) => {
                    self.sender.receive(&request)?;
                    self.publish_acknowledgement()?;
                }
                None => return Ok(false),
            },
            changed = self.global.snapshots.changed() => {
                changed.map_err(|_| shutting_down())?;
                let snapshot = self.global.snapshots.borrow_and_update().clone();
                self.sender.update(snapshot)?;
            }
            () = self.compare.requested() => self.sender.compare(),
            index = read_index(&*zones), if needs_read_index => {
                if let Some(version) = index {
                    self.sender.set_read_index(version);
                }
            }
        }
        Ok(true)
    }

    fn publish_acknowledgement(&mut self) -> Result<(), Status> {
        let Some(version) = self.sender.acknowledged() else { return Ok(()) };
        if self.sender.has_only_unlisted_rejections() {
            return Err(Status::unavailable("the zone may reject more resources: reconnect"));
        }
        if self.rejected != self.sender.verdicts() {
            self.rejected = self.sender.verdicts().to_vec();
            self.guard.emit(StreamEvent::Rejected(self.rejected.clone()));
        }
        self.guard.emit(StreamEvent::Acknowledged(version));
        Ok(())
    }

    /// Publishes comparison results and state changes.
    fn publish_state(&mut self) {
        let sender = &mut self.sender;
        if let Some(result) = sender.take_comparison() {
            self.guard.emit(StreamEvent::Compared(result));
        }
        let state = sender.state();
        if self.last_state.as_ref() == Some(&state) {
            return;
        }
        self.guard.emit(StreamEvent::State(state.clone()));
        self.last_state = Some(state);
    }
}

/// Requests a read index. Sleeps for the retry delay on failure.
async fn read_index(zones: &dyn Zones) -> Option<u64> {
    let index = zones.read_index().await;
    if index.is_none() {
        tokio::time::sleep(READ_INDEX_RETRY_DELAY).await;
    }
    index
}

impl From<SendError> for Status {
    fn from(error: SendError) -> Self {
        match error {
            SendError::TooLarge { .. } | SendError::InventoryTooLarge(_) => {
                Self::resource_exhausted(error.to_string())
            }
            SendError::HistoryReplaced => Self::aborted(error.to_string()),
            SendError::Protocol(_) => Self::invalid_argument(error.to_string()),
        }
    }
}
