//! Server side of the ZoneToGlobalSync stream, which drives a `Receiver`.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use higuma_model::Kind;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tonic::{Status, Streaming};

use super::{StreamGuard, SyncService, inbox_status, shutting_down};
use crate::batch::{Batch, Position};
use crate::hello::Hello;
use crate::messages::{Request, Response};
use crate::wire::Direction;
use crate::{Action, ReceiveError, Receiver};

/// How long the write of a stream that has closed is given to take effect.
const INTERRUPTED_WRITE_DELAY: Duration = Duration::from_secs(1);

/// Lets the streams of a zone take turns, so that each batch is charged after the previous one.
#[derive(Default)]
pub(super) struct Writers(std::sync::Mutex<HashMap<Arc<str>, Arc<Mutex<LastWrite>>>>);

#[derive(Default, PartialEq, Eq)]
enum LastWrite {
    #[default]
    Finished,
    Started,
}

impl Writers {
    async fn turn(&self, zone: &Arc<str>) -> OwnedMutexGuard<LastWrite> {
        let writer = {
            let mut writers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            writers.entry(zone.clone()).or_default().clone()
        };

        let mut last_write = writer.lock_owned().await;
        if *last_write == LastWrite::Started {
            tokio::time::sleep(INTERRUPTED_WRITE_DELAY).await;
            *last_write = LastWrite::Finished;
        }
        last_write
    }
}

struct ToGlobalStream {
    global: SyncService,
    guard: StreamGuard,
    responses: Streaming<Response>,
    receiver: Receiver,
    direction: Direction,
    /// The number of kinds subscribed to so far.
    subscribed: usize,
    out: VecDeque<Request>,
    /// The status that closes the stream once `out` is flushed.
    final_status: Option<Status>,
    closed: bool,
}

pub(super) fn stream(
    global: SyncService,
    hello: Hello,
    cursor: Option<Position>,
    guard: StreamGuard,
    responses: Streaming<Response>,
) -> BoxStream<'static, Result<Request, Status>> {
    let direction = Direction::ToGlobal(hello.zone);
    let receiver = Receiver::new(direction.clone(), cursor, None);
    let mut up = ToGlobalStream {
        global,
        guard,
        responses,
        receiver,
        direction,
        subscribed: 0,
        out: VecDeque::new(),
        final_status: None,
        closed: false,
    };
    up.subscribe();
    stream::unfold(up, ToGlobalStream::next).boxed()
}

impl ToGlobalStream {
    /// Subscribes to every kind that this cluster can store, when the stream opens and again if an
    /// upgrade adds kinds. Those that other zones receive come with an inventory, so the zone sends any
    /// that are missing or were rejected.
    fn subscribe(&mut self) {
        let local = self.global.snapshots.borrow().clone();
        let kinds = self.direction.subscribed_kinds(&local).count();
        if std::mem::replace(&mut self.subscribed, kinds) < kinds {
            let mut synced = self.direction.kinds_except_policies();
            synced.remove(&Kind::ZoneIngress);
            self.out.extend(self.receiver.resume_subscriptions(&synced, &local));
        }
    }

    async fn next(mut self) -> Option<(Result<Request, Status>, Self)> {
        while !self.closed {
            if let Some(request) = self.out.pop_front() {
                return Some((Ok(request), self));
            }
            let status = match self.final_status.take() {
                Some(status) => status,
                None => match self.step().await {
                    Ok(true) => continue,
                    Ok(false) => return None,
                    Err(status) => status,
                },
            };
            self.closed = true;
            self.global.log_limiter.warn(
                &self.guard.hello.zone,
                &status,
                "stream from zone closed",
            );
            return Some((Err(status), self));
        }
        None
    }

    /// Handles one message and writes any completed batch. Returns `false` if the zone
    /// disconnected.
    async fn step(&mut self) -> Result<bool, Status> {
        self.global.check_admitted(&self.guard.hello)?;
        let response = tokio::select! {
            () = self.global.stop.cancelled() => return Err(shutting_down()),
            changed = self.global.snapshots.changed() => {
                self.subscribe();
                return changed.map(|()| true).map_err(|_| shutting_down());
            }
            response = self.responses.message() => response?,
        };
        let Some(response) = response else { return Ok(false) };

        let mut last_write = self.global.writers.turn(&self.guard.hello.zone).await;
        let local = self.global.snapshots.borrow().clone();
        self.receiver.set_admission_context(self.global.zones.admission_context());

        // Validation can take seconds, which must not hold up Raft or the other zones. The simulation
        // has a single thread.
        let receive = || self.receiver.receive(response, &local);
        let actions = match Handle::current().runtime_flavor() {
            RuntimeFlavor::CurrentThread => receive(),
            _ => tokio::task::block_in_place(receive),
        };

        for action in actions? {
            match action {
                Action::Reply(request) => self.out.push_back(*request),
                Action::Apply(batch) => {
                    *last_write = LastWrite::Started;
                    let result = write(&self.global, batch).await;
                    *last_write = LastWrite::Finished;

                    result?;
                    self.out.extend(self.receiver.applied());
                }
                Action::Fenced(fence) => {
                    self.final_status = Some(Status::failed_precondition(fence.to_string()));
                }
                Action::Accepted | Action::Advanced(_) => {}
            }
        }
        Ok(true)
    }
}

async fn write(global: &SyncService, batch: Batch) -> Result<(), Status> {
    global.zones.apply(batch).await.map_err(|error| inbox_status(&error))
}

impl From<ReceiveError> for Status {
    fn from(error: ReceiveError) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn zone_writes_one_batch_at_a_time_even_if_it_closes_its_streams() {
        let writers = Writers::default();
        let try_turn = |zone: &str| writers.turn(&zone.into()).now_or_never();

        let mut first = try_turn("north").unwrap();
        assert!(try_turn("north").is_none());
        assert!(try_turn("east").is_some());

        *first = LastWrite::Started;
        drop(first);
        assert!(try_turn("north").is_none());
        drop(writers.turn(&"north".into()).await);
        assert!(try_turn("north").is_some());
    }
}
