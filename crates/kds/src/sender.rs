//! Sender state machine of a KDS stream. It does no I/O.
//!
//! ```text
//! Deciding ──► Opening ──ACK──► Streaming ──change──► InFlight ──ACK──► Streaming ...
//!  (held while this node lags)     NACK of an opening or "fenced" ──► Fenced
//! ```
//!
//! At most one batch is in flight. A batch consists of per-type responses followed by a Commit.
//! Large diffs are split at version boundaries. A single oversized version is split into parts, and
//! only the last part advances the position. If no change affects the receiver, the sender advances
//! its position with an empty commit, called a mark.

mod comparison;
mod contents;
mod phase;
mod rejections;
mod resume;
mod state;

use std::collections::BTreeSet;
use std::sync::Arc;

use higuma_model::{Changes, Kind, Snapshot, message};
use prost::Message;

use crate::batch::{MAX_BATCH_BYTES, Position, epoch_at, position_at, position_of};
use crate::messages::{self, FENCED, Request, Response};
use crate::proto::higuma::commit::{ResumeMode, Step};
use crate::proto::higuma::{Commit, ZoneRestriction};
use crate::restriction;
use crate::wire::Direction;
use comparison::Comparison;
pub use comparison::ComparisonResult;
use contents::{BatchLimits, Contents, Inventory, Remainder, Scope};
use phase::{PendingDiff, Phase};
use rejections::Rejections;
use resume::resume_mode;
pub use state::{SendError, StreamState};

/// Size up to which versions are packed into one batch, leaving space for response framing. A
/// larger version is split, or may use the full batch size if the receiver does not support that.
const BATCH_TARGET_BYTES: usize = MAX_BATCH_BYTES - (32 << 10);

/// Maximum stored length of a receiver's fence reason. Higuma's own reasons are shorter.
const MAX_FENCE_CHARS: usize = 1000;

/// The sending side of a KDS stream.
#[derive(Debug)]
pub struct Sender {
    direction: Direction,
    /// The latest local state. The receiver converges to its view of this snapshot.
    snapshot: Arc<Snapshot>,
    /// The receiver's position when the stream opened.
    peer: Option<Position>,
    /// The latest committed version, confirmed by a read index after the stream opened.
    read_index: Option<u64>,
    kinds: BTreeSet<Kind>,
    /// Kinds that the receiver has fully synced up to its position. `None` means all kinds, and
    /// that the receiver does not support partial versions.
    synced_kinds: Option<BTreeSet<Kind>>,
    /// Whether the receiver supports zone-owned policies.
    zone_policies: bool,
    /// The receiver's inventory of unsynced kinds, or of all kinds after a long disconnect.
    inventory: Inventory,
    phase: Phase,
    /// The rest of a diff that needs several batches. It precedes newer changes, because a resource
    /// that changes often would otherwise keep moving to the end of the queue.
    backlog: Option<PendingDiff>,
    /// The restrictions to send with the next batch.
    restrictions: Vec<ZoneRestriction>,
    comparison: Comparison,
    last_nonce: u64,
    rejections: Rejections,
    batch_limits: BatchLimits,
}

impl Sender {
    /// Creates a sender. `peer` is the position from the receiver's handshake.
    pub fn new(direction: Direction, snapshot: Arc<Snapshot>, peer: Option<Position>) -> Self {
        // A global may have advanced past policies before it supported them, so they are compared
        // with its inventory on every stream.
        let to_global = matches!(direction, Direction::ToGlobal(_));
        let synced_kinds = to_global.then(|| direction.kinds_except_policies());
        Self {
            direction,
            snapshot,
            peer,
            read_index: None,
            kinds: BTreeSet::new(),
            synced_kinds,
            zone_policies: true,
            inventory: Inventory::default(),
            phase: Phase::Deciding,
            backlog: None,
            restrictions: Vec::new(),
            comparison: Comparison::None,
            last_nonce: 0,
            rejections: Rejections::default(),
            batch_limits: BatchLimits {
                pack_bytes: BATCH_TARGET_BYTES,
                split_bytes: BATCH_TARGET_BYTES,
            },
        }
    }

    /// Sets the kinds that the receiver has fully synced.
    pub(crate) fn with_synced_kinds(self, synced_kinds: Option<BTreeSet<Kind>>) -> Self {
        Self { synced_kinds, ..self }
    }

    pub(crate) fn with_zone_policies(self, zone_policies: bool) -> Self {
        Self { zone_policies, ..self }
    }

    #[cfg(test)]
    pub(crate) fn with_batch_limit(self, batch_limit: usize) -> Self {
        let batch_limits = BatchLimits { pack_bytes: batch_limit, split_bytes: batch_limit };
        Self { batch_limits, ..self }
    }

    /// Packs versions only up to `bytes` from the next batch on. A larger version stays whole.
    pub(crate) fn set_batch_target(&mut self, bytes: usize) {
        self.batch_limits.pack_bytes = bytes.min(BATCH_TARGET_BYTES);
    }

    /// Returns the size of the batch that awaits its acknowledgment.
    pub(crate) fn bytes_in_flight(&self) -> Option<usize> {
        match self.phase {
            Phase::InFlight { batch_bytes, .. } => batch_bytes,
            _ => None,
        }
    }

    /// Updates the local state. Older snapshots are ignored.
    pub fn update(&mut self, snapshot: Arc<Snapshot>) -> Result<(), SendError> {
        if snapshot.cluster() != self.snapshot.cluster() {
            return Err(SendError::HistoryReplaced);
        }
        let version = self.snapshot.version();
        if snapshot.version() < version {
            return Ok(());
        }
        if epoch_at(&snapshot, version) != epoch_at(&self.snapshot, version) {
            return Err(SendError::HistoryReplaced);
        }
        self.snapshot = snapshot;
        Ok(())
    }

    /// Records the result of a read index request made after the stream opened.
    pub fn set_read_index(&mut self, version: u64) {
        self.read_index = Some(version);
    }

    /// Returns whether a read index is needed to distinguish a lagging node from a rollback.
    pub fn needs_read_index(&self) -> bool {
        self.state() == StreamState::Held && self.read_index.is_none()
    }

    pub fn state(&self) -> StreamState {
        match &self.phase {
            Phase::Deciding => StreamState::Held,
            Phase::Opening { .. } => StreamState::Opening,
            Phase::Streaming { at, .. } => StreamState::Applied(*at),
            Phase::Listing { .. }
            | Phase::ContinuingList { .. }
            | Phase::MidVersion(_)
            | Phase::InFlight { .. } => StreamState::Sending,
            Phase::Fenced { reason } => StreamState::Fenced(reason.clone()),
        }
    }

    /// Returns the version that the receiver has completely. A position within a backlog does not
    /// count, because a resource that changed again later has not been sent at all.
    pub(crate) fn complete_version(&self) -> Option<u64> {
        match self.phase {
            Phase::Streaming { at, .. } if self.backlog.is_none() => Some(at),
            _ => None,
        }
    }

    #[cfg(test)]
    pub(crate) fn inventory_len(&self) -> usize {
        self.inventory.len()
    }

    /// Returns the responses that are ready to send. Call it after each input.
    pub fn advance(&mut self) -> Result<Vec<Response>, SendError> {
        match &self.phase {
            Phase::Deciding => Ok(self.decide()),
            Phase::Listing { .. } => self.list(),
            Phase::ContinuingList { from, listed } => self.continue_list(*from, *listed),
            Phase::MidVersion(_) => self.continue_version(),
            Phase::Streaming { .. } => self.send_changes(),
            Phase::Opening { .. } | Phase::InFlight { .. } | Phase::Fenced { .. } => Ok(Vec::new()),
        }
    }

    /// Handles a subscription, inventory, ACK or NACK.
    pub fn receive(&mut self, request: &Request) -> Result<(), SendError> {
        if request.type_url == Commit::TYPE {
            return self.on_commit_reply(request);
        }
        let Ok(kind) = request.type_url.parse::<Kind>() else { return Ok(()) };
        if !self.direction.kinds().contains(&kind) {
            return Ok(());
        }
        if request.response_nonce.is_empty() {
            self.kinds.insert(kind);
        }
        if matches!(self.phase, Phase::Deciding | Phase::Opening { .. }) {
            self.inventory.add(kind, &request.initial_resource_versions)?;
        }
        Ok(())
    }

    fn decide(&mut self) -> Vec<Response> {
        let Some(mode) = resume_mode(&self.snapshot, self.peer, self.read_index) else {
            return Vec::new();
        };
        vec![self.open(mode)]
    }

    fn open(&mut self, mode: ResumeMode) -> Response {
        let nonce = self.next_nonce();
        let mut commit = Commit::at(position_of(&self.snapshot), Step::Opening);
        commit.mode = mode.into();
        commit.digests = self.comparison.is_in_progress();
        // Include the predecessor even if the receiver is ahead of it, so it can fence or
        // auto-adopt.
        if let Some(predecessor) =
            self.peer.and_then(|peer| self.snapshot.predecessor(peer.cluster))
        {
            commit.predecessor = predecessor.cluster.to_string();
            commit.predecessor_version = predecessor.version;
        }
        commit.kinds = self.direction.kinds().iter().map(|kind| kind.name().to_owned()).collect();
        self.phase = Phase::Opening { nonce: nonce.clone(), mode };
        messages::commit_response(&self.direction, &commit, nonce)
    }

    /// Handles the ACK or NACK of a Commit. Stale nonces are ignored.
    fn on_commit_reply(&mut self, request: &Request) -> Result<(), SendError> {
        let (Phase::Opening { nonce, .. } | Phase::InFlight { nonce, .. }) = &self.phase else {
            return Ok(());
        };
        if request.response_nonce != *nonce {
            return Ok(());
        }
        if let Some(error) = request.error_detail.as_ref().filter(|error| error.code == FENCED) {
            let reason = error.message.chars().take(MAX_FENCE_CHARS).collect();
            self.phase = Phase::Fenced { reason };
            return Ok(());
        }
        match std::mem::replace(&mut self.phase, Phase::Deciding) {
            Phase::Opening { mode, .. } => self.on_opened(mode),
            Phase::InFlight { next, .. } => {
                let rejected = request.error_detail.as_ref().map(messages::decode_verdicts);
                self.rejections.add(rejected.unwrap_or_default());
                self.phase = *next;
                Ok(())
            }
            other => {
                self.phase = other;
                Ok(())
            }
        }
    }

    fn on_opened(&mut self, mode: ResumeMode) -> Result<(), SendError> {
        if let Some(synced_kinds) =
            self.synced_kinds.as_mut().filter(|_| mode != ResumeMode::Resume)
        {
            // A full list or inventory sync covers every subscribed kind.
            synced_kinds.extend(&self.kinds);
        }
        let at = self.peer.map_or(0, |peer| peer.version);
        self.phase = match mode {
            ResumeMode::Resume => Phase::Streaming { at, announced: false, before: None },
            ResumeMode::List => Phase::Listing { from: 0, inventory: None },
            ResumeMode::Inventory => {
                let inventory = Some(std::mem::take(&mut self.inventory));
                Phase::Listing { from: at, inventory }
            }
            ResumeMode::None | ResumeMode::Foreign | ResumeMode::RolledBack => {
                return Err(SendError::Protocol("receiver accepted an incompatible history"));
            }
        };
        Ok(())
    }

    /// Sends the full view, or its diff against the inventory.
    fn list(&mut self) -> Result<Vec<Response>, SendError> {
        let Phase::Listing { from, inventory } = &mut self.phase else { return Ok(Vec::new()) };
        let (from, inventory) = (*from, inventory.take().unwrap_or_default());
        // A comparison at the latest version must not advance the position.
        let before = from.saturating_sub(u64::from(self.comparison.is_in_progress()));
        let diff = self.scope().inventory_diff(&self.snapshot, inventory, before);
        self.record_comparison(&diff, from);
        self.queue_all_restrictions();
        let (state, listed) = (self.snapshot.clone(), self.snapshot.version());
        self.batch(PendingDiff { from, diff, state, listed })
    }

    fn continue_list(&mut self, from: u64, listed: u64) -> Result<Vec<Response>, SendError> {
        let Ok(changes) = self.snapshot.changes_since(listed) else {
            return Ok(vec![self.request_inventory(from)]);
        };
        let diff = self.scope().remaining_diff(&self.snapshot, (from, listed), &changes);
        self.queue_restrictions(&changes);
        self.batch(PendingDiff { from, diff, state: self.snapshot.clone(), listed })
    }

    fn continue_version(&mut self) -> Result<Vec<Response>, SendError> {
        match std::mem::replace(&mut self.phase, Phase::Deciding) {
            Phase::MidVersion(unsent) => self.batch(unsent),
            other => {
                self.phase = other;
                Ok(Vec::new())
            }
        }
    }

    fn queue_restrictions(&mut self, changes: &Changes) {
        if matches!(self.direction, Direction::ToZone(_)) {
            self.restrictions = restriction::imposed_by(changes);
        }
    }

    /// Queues the restrictions of all zones, and of the deleted ones that still have a tombstone.
    fn queue_all_restrictions(&mut self) {
        let recent = self.snapshot.changes_since(self.snapshot.horizon());
        let removed = recent.map(|changes| changes.removed).unwrap_or_default();
        let upserts = self.snapshot.of_kind(Kind::Zone).cloned().collect();
        self.queue_restrictions(&Changes { upserts, removed });
    }

    fn scope(&self) -> Scope<'_> {
        Scope { direction: &self.direction, kinds: &self.kinds, zone_policies: self.zone_policies }
    }

    /// Requests the receiver's inventory at `at`, its last acknowledged version. Used for
    /// comparisons and when the changes since `at` are no longer available.
    fn request_inventory(&mut self, at: u64) -> Response {
        self.peer = Some(position_at(&self.snapshot, at));
        self.inventory = Inventory::default();
        // Rejected resources are missing from the inventory, so they will be resent.
        self.rejections = Rejections::default();
        self.open(ResumeMode::Inventory)
    }

    /// Sends the changes since the receiver's version, if any, as a batch or a mark.
    fn send_changes(&mut self) -> Result<Vec<Response>, SendError> {
        let Phase::Streaming { at, announced, before } = &self.phase else { return Ok(Vec::new()) };
        let (at, announced) = (*at, *announced);
        if let Some(backlog) = self.backlog.take() {
            return self.batch(backlog);
        }
        if announced && self.comparison.start_if_requested() {
            return Ok(vec![self.request_inventory(at)]);
        }
        let unsynced = self.synced_kinds.as_ref().map(|synced_kinds| &self.kinds - synced_kinds);
        let unsynced = unsynced.filter(|kinds| !kinds.is_empty());
        if announced && at == self.snapshot.version() && unsynced.is_none() {
            return Ok(Vec::new());
        }
        let Ok(changes) = self.snapshot.changes_since(at) else {
            return Ok(vec![self.request_inventory(at)]);
        };
        let diff = match unsynced {
            None => self.scope().incremental_diff(&self.snapshot, &changes, before.as_deref()),
            Some(kinds) => {
                let backfill = (&kinds, std::mem::take(&mut self.inventory));
                let diff = self.scope().backfill_diff(&self.snapshot, &changes, at, backfill);
                self.synced_kinds.get_or_insert_default().extend(kinds);
                diff
            }
        };
        let state = self.snapshot.clone();
        if self.direction.forces_batch(&changes) || !diff.is_empty() {
            self.queue_restrictions(&changes);
            return self.batch(PendingDiff { from: at, diff, state, listed: 0 });
        }
        let mark = Commit::at(position_of(&state), Step::Mark);
        Ok(vec![self.send_commit(&mark, None, synced_phase(state))])
    }

    /// Sends as much of a diff as fits in one batch.
    fn batch(&mut self, unsent: PendingDiff) -> Result<Vec<Response>, SendError> {
        let PendingDiff { from, diff, state, listed } = unsent;
        // A global accepts partial versions since it subscribes to policies.
        let allow_split = self.synced_kinds.is_some()
            && (matches!(self.direction, Direction::ToZone(_))
                || self.kinds.iter().any(|kind| kind.info().is_target_ref_policy()));
        let (contents, remainder) =
            diff.take_batch(&self.direction, self.batch_limits, allow_split);
        let has_backlog = matches!(remainder, Remainder::After { .. });
        let (to, next) = match remainder {
            Remainder::Empty => (state.version(), synced_phase(state)),
            Remainder::After { version: to, .. } if to < listed => {
                (to, Phase::ContinuingList { from: to, listed })
            }
            Remainder::After { version: to, diff } => {
                self.backlog = Some(PendingDiff { from: to, diff, state, listed });
                (to, Phase::Streaming { at: to, announced: true, before: None })
            }
            Remainder::MidVersion(diff) => {
                (from, Phase::MidVersion(PendingDiff { from, diff, state, listed }))
            }
        };
        self.rejections.record_batch(&contents);
        let entries = contents.entries();
        let batch_bytes = contents.size();
        let responses = self.responses(contents)?;
        let mut commit = Commit::at(position_at(&self.snapshot, to), Step::Batch);
        (commit.from, commit.entries) = (from, entries);
        commit.part = matches!(next, Phase::MidVersion(_));
        commit.backlog = has_backlog;
        commit.restrictions = std::mem::take(&mut self.restrictions);
        let commit = self.send_commit(&commit, Some(batch_bytes), next);
        Ok(responses.into_iter().chain([commit]).collect())
    }

    fn responses(&mut self, contents: Contents) -> Result<Vec<Response>, SendError> {
        let (version, entries) = (contents.last_version, contents.entries());
        let mut responses = Vec::new();
        for (kind, (resources, removed_resources)) in contents.by_kind {
            let nonce = self.next_nonce();
            responses.push(message!(Response {
                resources,
                removed_resources,
                ..messages::response(&self.direction, kind.name(), nonce)
            }));
        }
        let encoded: usize = responses.iter().map(Message::encoded_len).sum();
        let bytes = contents.bytes.max(encoded);
        if bytes > MAX_BATCH_BYTES {
            return Err(SendError::TooLarge { version, bytes, entries });
        }
        Ok(responses)
    }

    fn send_commit(
        &mut self,
        commit: &Commit,
        batch_bytes: Option<usize>,
        next: Phase,
    ) -> Response {
        let nonce = self.next_nonce();
        self.phase = Phase::InFlight { nonce: nonce.clone(), batch_bytes, next: Box::new(next) };
        messages::commit_response(&self.direction, commit, nonce)
    }

    fn next_nonce(&mut self) -> String {
        self.last_nonce += 1;
        self.last_nonce.to_string()
    }
}

/// Returns the phase to enter once the receiver has all of `state`.
fn synced_phase(state: Arc<Snapshot>) -> Phase {
    Phase::Streaming { at: state.version(), announced: true, before: Some(state) }
}

#[cfg(test)]
mod tests;
