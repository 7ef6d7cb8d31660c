//! Backfill of history from peers. Snapshots do not include the changes that preceded them.

use std::sync::Weak;
use std::time::Duration;

use higuma_model::Backoff;
use tokio_util::sync::CancellationToken;

use super::change::{Change, Edit};
use super::db::{Extent, HistoryDb, HistoryDbError, WriteBatch};
use super::read::{FLUSH_TIMEOUT, Filter, HistoryError, page};
use super::record::{self, CorruptRecord, StoredChange};
use super::{History, Step};
use crate::proto;
use crate::raft::network::Client;
use crate::store::Inner;

/// Maximum number of changes per response. The page size limit in bytes also applies.
pub(crate) const MAX_BACKFILL_CHANGES: usize = 5_000;
/// Timeout for a backfill RPC. The peer reads a few megabytes from disk.
const RPC_TIMEOUT: Duration = Duration::from_secs(10);
/// Backoff between backfill attempts. A cluster restored from a backup retries indefinitely,
/// because no member has the missing changes.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(300);

/// The changes leading up to version `until`, newest first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Backfill {
    pub(super) until: u64,
    /// Exclusive lower bound: `changes` is complete for `above < version <= until`.
    pub(super) above: u64,
    pub(super) changes: Vec<Change>,
}

impl History {
    /// Returns the version up to which this node lacks changes that the cluster still retains.
    pub(super) fn missing_until(&self) -> Option<u64> {
        let state = self.shared.lock();
        let (_, extent) = state.db.as_ref().filter(|_| state.can_backfill())?;
        (extent.compacted > state.ring.compacted()).then_some(extent.compacted)
    }

    /// Returns the newest locally available changes up to version `until`.
    pub(crate) async fn read_backfill(
        &self,
        until: u64,
        limit: usize,
    ) -> Result<Backfill, HistoryError> {
        let compacted = self.compacted();
        if until <= compacted {
            return Ok(Backfill { until, above: until, changes: Vec::new() });
        }
        self.wait_for_version(until).await?;
        let range = compacted..until.saturating_add(1);
        let read = move |db: &_| page(db, &Filter::default(), &range, limit);
        let (mut changes, before) = self.read(read).await?;
        {
            let state = self.shared.lock();
            if state.db.is_none() {
                return Err(state.not_ready_error(until));
            }
        }
        let above = before.map_or(compacted, |before| before.saturating_sub(1));
        // Changes that were compacted or trimmed during the read may be incomplete.
        let above = above.max(self.compacted());
        changes.retain(|change| change.version > above);
        Ok(Backfill { until, above, changes })
    }

    /// Passes a peer's changes to the writer thread. Returns whether they were written in time.
    pub(super) async fn apply_backfill(&self, backfill: Backfill) -> bool {
        let until = backfill.until;
        let mut written = self.shared.written.subscribe();
        self.shared.lock().backfill = Some(backfill);
        self.shared.wake.notify_one();
        let done = written.wait_for(|_| self.missing_until() != Some(until));
        matches!(tokio::time::timeout(FLUSH_TIMEOUT, done).await, Ok(Ok(_)))
    }
}

impl HistoryDb {
    /// Writes changes that precede the base state.
    pub(super) fn prepend(
        &self,
        backfill: &Backfill,
        extent: &mut Extent,
    ) -> Result<(), HistoryDbError> {
        let mut batch = WriteBatch::default();
        // The oldest change to each key comes last, so it wins.
        let edits = backfill.changes.iter().flat_map(|change| &change.edits);
        let values = edits.map(|edit| (edit.key.clone(), edit.before.clone())).collect();
        self.rebase(&mut batch, values)?;
        batch.put_changes(None, backfill.changes.iter().rev());
        extent.compacted = backfill.above;
        self.commit(batch, extent)
    }
}

impl super::State {
    /// Takes the pending backfill if it still ends where the on-disk history starts.
    pub(super) fn take_backfill(&mut self, compacted: u64) -> Option<Step> {
        let backfill = self.backfill.take()?;
        (backfill.until == compacted && self.can_backfill()).then_some(Step::Backfill(backfill))
    }

    /// Older changes would not lead up to the base state of a trimmed mesh.
    fn can_backfill(&self) -> bool {
        self.trimmed_version(None) == 0
    }
}

impl From<&Backfill> for proto::BackfillReply {
    fn from(backfill: &Backfill) -> Self {
        let to_proto = |change: &Change| {
            let before = change.edits.iter().filter_map(|edit| edit.before.as_deref());
            let change = &StoredChange::from(change);
            proto::backfill_reply::Change {
                change: Some(change.into()),
                before: before.map(Into::into).collect(),
                after: record::new_values(change),
            }
        };
        Self { changes: backfill.changes.iter().map(to_proto).collect(), above: backfill.above }
    }
}

impl Backfill {
    pub(super) fn from_proto(
        until: u64,
        wire: proto::BackfillReply,
    ) -> Result<Self, CorruptRecord> {
        let changes = wire.changes.into_iter().map(decode_change).collect::<Result<Vec<_>, _>>()?;
        let is_descending = changes.windows(2).all(|pair| pair[0].version > pair[1].version);
        let in_range = |change: &Change| wire.above < change.version && change.version <= until;
        if !is_descending || !changes.iter().all(in_range) {
            return Err(CorruptRecord("changes out of order or outside the requested range"));
        }
        Ok(Self { until, above: wire.above, changes })
    }
}

fn decode_change(wire: proto::backfill_reply::Change) -> Result<Change, CorruptRecord> {
    let stored =
        StoredChange::new(wire.change.ok_or(CorruptRecord("missing change"))?, wire.after)?;
    let mut before = wire.before.into_iter();
    let edits = stored.edits.into_iter().map(|edit| {
        let before = if edit.before == 0 { None } else { Some(record::next_value(&mut before)?) };
        Ok(Edit { key: edit.key, before, after: edit.after })
    });
    let edits = edits.collect::<Result<_, CorruptRecord>>()?;
    let StoredChange { version, at, writer, origin, .. } = stored;
    Ok(Change { version, at, writer, origin, edits })
}

/// A task that fetches missing history from peers.
pub(crate) struct Backfiller {
    pub(crate) store: Weak<Inner>,
    pub(crate) stop: CancellationToken,
}

impl Backfiller {
    pub(crate) async fn run(self) {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        while self
            .stop
            .run_until_cancelled(tokio::time::sleep(backoff.next_delay()))
            .await
            .is_some()
        {
            let Some(inner) = self.store.upgrade() else { return };
            let progressed = self.stop.run_until_cancelled(backfill_from_peers(&inner)).await;
            if progressed == Some(true) {
                backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
            }
        }
    }
}

/// Fetches history until no peer has more. Returns whether any was fetched.
async fn backfill_from_peers(inner: &Inner) -> bool {
    let Some(raft_node) = inner.raft_node.get() else { return false };
    let (history, mut progressed) = (&inner.history, false);
    for node in raft_node.membership.members().keys() {
        let Some(client) = raft_node.membership.client(*node) else { continue };
        while let Some(until) = history.missing_until() {
            let backfill = match fetch(client.clone(), until).await {
                Ok(backfill) if backfill.above < until => backfill,
                Ok(_) => break,
                Err(error) => {
                    tracing::debug!(node, error, "failed to fetch history up to version {until}");
                    break;
                }
            };
            let above = backfill.above;
            if !history.apply_backfill(backfill).await {
                break;
            }
            progressed = true;
            tracing::info!(node, "backfilled history versions {above} to {until} from peer");
        }
    }
    progressed
}

async fn fetch(mut client: Client, until: u64) -> Result<Backfill, String> {
    let request = client.tell_past(proto::BackfillRequest { until });
    let response = tokio::time::timeout(RPC_TIMEOUT, request)
        .await
        .map_err(|_| "request timed out".to_owned())?;
    let response = response.map_err(|status| status.message().to_owned())?.into_inner();
    Backfill::from_proto(until, response).map_err(|error| error.to_string())
}
