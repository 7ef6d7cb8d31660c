//! Server side of the ZoneToGlobalSync stream, which drives a `Receiver`.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, PoisonError};

use futures::stream::{self, BoxStream, StreamExt};
use higuma_model::{Key, Kind, Snapshot};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::JoinSet;
use tonic::{Status, Streaming};

use super::{StreamGuard, SyncService, inbox_status, shutting_down};
use crate::batch::{Batch, Position};
use crate::hello::Hello;
use crate::inbox::Zones;
use crate::messages::{Request, Response};
use crate::wire::Direction;
use crate::{Action, ReceiveError, Receiver};

/// Lets the streams of a zone take turns, so that each batch is charged after the previous one.
#[derive(Default)]
pub(super) struct Writers(std::sync::Mutex<HashMap<Arc<str>, Arc<Mutex<Writer>>>>);

impl Writers {
    async fn turn(&self, zone: &Arc<str>) -> OwnedMutexGuard<Writer> {
        let writer = {
            let mut writers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            writers.entry(zone.clone()).or_default().clone()
        };

        let mut writer = writer.lock_owned().await;
        // The stream of an unfinished write has closed, so nobody needs its result.
        let _ = writer.in_progress.join_next().await;
        writer
    }
}

/// The writer of one zone's batches.
#[derive(Default)]
struct Writer {
    /// At most one write. It outlives its stream, because it may be committed anyway.
    in_progress: JoinSet<Result<(), Status>>,
}

impl Writer {
    async fn run(
        &mut self,
        write: impl Future<Output = Result<(), Status>> + Send + 'static,
    ) -> Result<(), Status> {
        self.in_progress.spawn(write);
        match self.in_progress.join_next().await {
            Some(Ok(result)) => result,
            Some(Err(_)) | None => Err(Status::unavailable("the write was interrupted")),
        }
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
    let up = ToGlobalStream {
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
    stream::unfold(up, ToGlobalStream::next).boxed()
}

impl ToGlobalStream {
    /// Subscribes to every kind that this cluster can store, when the stream opens and again if an
    /// upgrade adds kinds. Those that other zones receive come with an inventory, so the zone sends any
    /// that are missing or were rejected.
    async fn subscribe(&mut self) {
        let kinds = self.direction.subscribed_kinds(&self.global.snapshots.borrow()).count();
        if std::mem::replace(&mut self.subscribed, kinds) >= kinds {
            return;
        }

        // The zone decides both the size of its inventory and how often it connects.
        let _turn = self.global.writers.turn(&self.guard.hello.zone).await;
        let local = self.global.snapshots.borrow().clone();
        let mut synced = self.direction.kinds_except_policies();
        synced.remove(&Kind::ZoneIngress);
        self.out.extend(run_blocking(|| self.receiver.resume_subscriptions(&synced, &local)));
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
        self.subscribe().await;
        if !self.out.is_empty() {
            return Ok(true);
        }

        let response = tokio::select! {
            () = self.global.stop.cancelled() => return Err(shutting_down()),
            changed = self.global.snapshots.changed() => {
                return changed.map(|()| true).map_err(|_| shutting_down());
            }
            response = self.responses.message() => response?,
        };
        let Some(response) = response else { return Ok(false) };

        let mut writer = self.global.writers.turn(&self.guard.hello.zone).await;
        let delay = self.global.zones.delay(&self.guard.hello.zone);
        if !delay.is_zero() {
            tracing::debug!(zone = %self.guard.hello.zone, ?delay, "delaying a zone that exceeds its rate of changes");
            tokio::time::sleep(delay).await;
        }

        // The zone may have been revoked while it waited.
        self.global.check_admitted(&self.guard.hello)?;
        let local = self.global.snapshots.borrow().clone();
        self.receiver.set_admission_context(self.global.zones.admission_context());

        for action in run_blocking(|| self.receiver.receive(response, &local))? {
            match action {
                Action::Reply(request) => self.out.push_back(*request),
                Action::Apply(batch) => {
                    confirm_admission(&self.global, &self.guard.hello, &local).await?;
                    writer.run(write(self.global.zones.clone(), batch)).await?;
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

/// Checks that the zone still has the rights that it had in `admitted_in`. A follower that receives nothing from its
/// leader misses revocations, but can still forward writes.
async fn confirm_admission(
    global: &SyncService,
    hello: &Hello,
    admitted_in: &Snapshot,
) -> Result<(), Status> {
    if global.zones.read_index().await.is_none() {
        return Err(Status::unavailable("this node has lost contact with a quorum"));
    }
    global.check_admitted(hello)?;

    let key = Key::new(Kind::Zone, "", &hello.zone);
    if global.snapshots.borrow().get(&key) != admitted_in.get(&key) {
        return Err(Status::unavailable(
            "the Zone has changed, so its resources must be sent again",
        ));
    }
    Ok(())
}

/// Runs work that can take seconds without holding up Raft or the other zones.
pub(crate) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        // The simulation has a single thread.
        RuntimeFlavor::CurrentThread => work(),
        _ => tokio::task::block_in_place(work),
    }
}

async fn write(zones: Arc<dyn Zones>, batch: Batch) -> Result<(), Status> {
    zones.apply(batch).await.map_err(|error| inbox_status(&error))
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

        let (commit, committed) = tokio::sync::oneshot::channel();
        assert!(first.run(committed.map(Result::unwrap)).now_or_never().is_none());
        drop(first);
        assert!(try_turn("north").is_none());

        commit.send(Ok(())).unwrap();
        drop(writers.turn(&"north".into()).await);
        assert!(try_turn("north").is_some());
    }
}
