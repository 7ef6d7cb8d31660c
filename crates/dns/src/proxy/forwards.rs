//! Bounds the UDP queries that wait for a name server.
//!
//! While the first server is down, each query waits out that server's head start, so ordinary load reaches the limit.
//! Dropping the oldest query would then drop every one just before the next server is asked. Instead, the oldest loses
//! its head start, and is abandoned only if it is still unanswered when a second limit is reached.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The limit on queries that wait in turn, and again on those that have asked all servers.
pub(super) const CAPACITY: usize = 1024;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Tells one query that newer ones need its place.
#[derive(Clone, Default)]
pub(super) struct Pressure {
    /// Ask all remaining servers at once.
    pub(super) hurry: CancellationToken,
    /// Stop waiting.
    pub(super) abandon: CancellationToken,
}

/// The queries in flight, by order of arrival. Dropping it cancels them.
pub(super) struct Forwards {
    capacity: usize,
    /// Each task returns its sequence number.
    tasks: JoinSet<u64>,
    next_sequence: u64,
    patient: BTreeMap<u64, Pressure>,
    hurried: BTreeMap<u64, Pressure>,
    warned_at: Option<Instant>,
}

impl Forwards {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            tasks: JoinSet::new(),
            next_sequence: 0,
            patient: BTreeMap::new(),
            hurried: BTreeMap::new(),
            warned_at: None,
        }
    }

    /// Runs `forward`, which must obey `pressure`.
    pub(super) fn spawn(
        &mut self,
        pressure: Pressure,
        forward: impl Future<Output = ()> + Send + 'static,
    ) {
        self.remove_finished();
        self.make_room();

        let sequence = self.next_sequence;
        self.next_sequence += 1;
        self.patient.insert(sequence, pressure);
        self.tasks.spawn(async move {
            forward.await;
            sequence
        });
    }

    fn remove_finished(&mut self) {
        while let Some(finished) = self.tasks.try_join_next() {
            if let Ok(sequence) = finished {
                self.patient.remove(&sequence);
                self.hurried.remove(&sequence);
            }
        }
    }

    fn make_room(&mut self) {
        if self.patient.len() >= self.capacity
            && let Some((sequence, oldest)) = self.patient.pop_first()
        {
            oldest.hurry.cancel();
            self.hurried.insert(sequence, oldest);
        }
        if self.hurried.len() > self.capacity
            && let Some((_, oldest)) = self.hurried.pop_first()
        {
            oldest.abandon.cancel();
            self.warn();
        }
    }

    fn warn(&mut self) {
        if self.warned_at.is_some_and(|warned_at| warned_at.elapsed() < WARNING_INTERVAL) {
            return;
        }
        self.warned_at = Some(Instant::now());
        tracing::warn!(
            limit = 2 * self.capacity,
            "too many DNS queries are waiting, so abandoning the oldest; \
             check the name servers in /etc/resolv.conf"
        );
    }
}
