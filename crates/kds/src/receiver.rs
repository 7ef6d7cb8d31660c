//! Receiver state machine of a KDS stream. It does no I/O.
//!
//! The receiver ACKs each per-type response on receipt and stages it until the Commit arrives. It
//! then validates every resource and emits the batch. The Commit is ACKed only after the batch is
//! durable. If the sender's history differs from the one synced so far, the receiver fences,
//! reports the reason and changes nothing.

mod fence;
mod staging;

use std::collections::BTreeSet;

use higuma_model::{ClusterId, ClusterVersion, Kind, Snapshot};
use prost::Message as _;

use crate::batch::{Batch, Position, Verdict};
use crate::inbox::AdmissionContext;
use crate::messages::{self, FENCED, PARTIALLY_APPLIED, Request, Response};
use crate::proto::higuma::Commit;
use crate::proto::higuma::commit::{ResumeMode, Step as CommitStep};
use crate::restriction::Restrictions;
use crate::server::MAX_MESSAGE_BYTES;
use crate::wire::Direction;
pub use fence::Fence;
pub(crate) use staging::{PruneMode, StagedBatch, ValidatedBatch, inventory};

/// Maximum size of the inventory in a subscription. A kind that exceeds it is resent in full.
const MAX_INVENTORY_BYTES: usize = MAX_MESSAGE_BYTES / 2;

/// Maximum size of a zone's commit, whose repeated fields take far more memory once decoded.
const MAX_ZONE_COMMIT_BYTES: usize = 64 << 10;

/// The receiving side of a KDS stream.
#[derive(Debug)]
pub struct Receiver {
    direction: Direction,
    position: Option<Position>,
    /// The only cluster to accept, if configured.
    pinned: Option<ClusterId>,
    /// Treatment of resources that are missing from a full list.
    prune_mode: PruneMode,
    handshake: Option<Handshake>,
    /// The kinds that the sender advertised.
    sender_kinds: BTreeSet<Kind>,
    /// Whether the last batch contained only part of a version or of a backlog.
    is_incomplete: bool,
    staged: StagedBatch,
    pending: Option<PendingBatch>,
    /// The restrictions that a preview has received.
    restrictions: Restrictions,
    admission: AdmissionContext,
}

#[derive(Debug, Clone, Copy)]
struct Handshake {
    cluster: ClusterId,
    /// The sender's version when the stream opened.
    version: u64,
    mode: ResumeMode,
    /// Whether the sender has reopened a synced stream because it removed more than it has tombstones for.
    /// Its state is then known to be intact.
    is_continued: bool,
}

/// A batch that is being written.
#[derive(Debug)]
struct PendingBatch {
    nonce: String,
    position: Position,
    rejected: Vec<Verdict>,
}

/// An action for the caller to perform. Actions must be performed in order.
#[derive(Debug, PartialEq)]
pub enum Action {
    Reply(Box<Request>),
    /// Write the batch in one transaction, then call [`Receiver::applied`].
    Apply(Batch),
    /// The sender's history was accepted and the stream continues.
    Accepted,
    /// The position advanced without changes. It should not be persisted.
    Advanced(Position),
    /// The stream is unusable until the cause is fixed. The preceding reply notifies the sender.
    Fenced(Fence),
}

impl Action {
    fn reply(request: Request) -> Self {
        Self::Reply(Box::new(request))
    }
}

/// A protocol violation or lost message. It is safe to reopen the stream.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReceiveError {
    #[error("protocol violation by the sender: {0}")]
    Protocol(&'static str),
    #[error("batch exceeded {limit} bytes before its commit")]
    TooLarge { limit: usize },
}

impl Receiver {
    /// Creates a receiver. Without a `position`, it trusts the `pinned` cluster or else any sender.
    pub fn new(
        direction: Direction,
        position: Option<Position>,
        pinned: Option<ClusterId>,
    ) -> Self {
        Self {
            direction,
            position,
            pinned,
            prune_mode: PruneMode::UnlessEmpty,
            handshake: None,
            sender_kinds: BTreeSet::new(),
            is_incomplete: false,
            staged: StagedBatch::default(),
            pending: None,
            restrictions: Restrictions::default(),
            admission: AdmissionContext::default(),
        }
    }

    /// Sets the limits and the time for the next batch, if the sender is a zone.
    pub(crate) fn set_admission_context(&mut self, admission: AdmissionContext) {
        self.admission = admission;
    }

    /// Creates a receiver that requests a full list regardless of the local position. Its batches
    /// replace the local state with the sender's view, so they must only be written through
    /// adoption.
    pub(crate) fn for_preview(direction: Direction, pinned: Option<ClusterId>) -> Self {
        Self { prune_mode: PruneMode::Always, ..Self::new(direction, None, pinned) }
    }

    /// Returns the initial subscriptions, one per kind.
    pub fn subscriptions(&self) -> Vec<Request> {
        let kinds = self.direction.kinds().iter();
        kinds.map(|kind| messages::subscription(&self.direction, kind.name())).collect()
    }

    /// Like [`subscriptions`](Self::subscriptions), but includes an inventory for each kind that is
    /// not in `synced_kinds`.
    pub(crate) fn resume_subscriptions(
        &self,
        synced_kinds: &BTreeSet<Kind>,
        local: &Snapshot,
    ) -> Vec<Request> {
        let local = &self.direction.received(local);
        let subscribe = |kind: Kind| {
            // Include digests: an older binary may have stored a version without some of its
            // fields.
            (self.position.is_some() && !synced_kinds.contains(&kind))
                .then(|| staging::inventory_of(&self.direction, kind, local, true))
                .filter(|inventory| inventory.encoded_len() <= MAX_INVENTORY_BYTES)
                .unwrap_or_else(|| messages::subscription(&self.direction, kind.name()))
        };
        self.direction.subscribed_kinds(local).map(subscribe).collect()
    }

    /// Returns the kinds that the sender advertised.
    pub(crate) fn sender_kinds(&self) -> &BTreeSet<Kind> {
        &self.sender_kinds
    }

    pub(crate) fn previewed_restrictions(&self) -> &Restrictions {
        &self.restrictions
    }

    pub fn position(&self) -> Option<Position> {
        self.position
    }

    /// Returns whether the receiver has all changes up to its position, and has reached the version
    /// at which the stream opened.
    pub fn is_caught_up(&self) -> bool {
        let current = self.position.map(|current| current.version);
        let reached =
            |handshake: Handshake| current.is_some_and(|current| current >= handshake.version);
        !self.is_incomplete && self.handshake.is_some_and(reached)
    }

    /// Handles a message from the sender. The `local` state is used to prevent the sender from
    /// overwriting or removing resources of other owners.
    pub fn receive(
        &mut self,
        response: Response,
        local: &Snapshot,
    ) -> Result<Vec<Action>, ReceiveError> {
        if self.pending.is_some() {
            return Err(ReceiveError::Protocol(
                "message sent before the previous batch was acknowledged",
            ));
        }
        if response.type_url != Commit::TYPE {
            let ack = messages::ack(&self.direction, &response.type_url, &response.nonce);
            self.staged.add(response)?;
            return Ok(vec![Action::reply(ack)]);
        }
        if self.direction.sender().is_some() && response.encoded_len() > MAX_ZONE_COMMIT_BYTES {
            return Err(ReceiveError::Protocol("commit is too large"));
        }

        let malformed = ReceiveError::Protocol("malformed commit");
        let commit = messages::decode_commit(&response).ok_or_else(|| malformed.clone())?;
        let at = commit.position().ok_or(malformed)?;
        match commit.step() {
            CommitStep::Opening => self.on_opening(&commit, at, response.nonce, local),
            CommitStep::Batch => self.on_batch(&commit, at, response.nonce, local),
            CommitStep::Mark => self.on_mark(at, response.nonce, local),
            CommitStep::Unspecified => Err(ReceiveError::Protocol("unknown commit step")),
        }
    }

    /// Marks the pending batch as durable and returns the ACK or NACK to send.
    pub fn applied(&mut self) -> Option<Request> {
        let PendingBatch { nonce, position, rejected } = self.pending.take()?;
        self.position = Some(position);
        let ack = messages::ack(&self.direction, Commit::TYPE, &nonce);
        if rejected.is_empty() {
            return Some(ack);
        }
        Some(messages::nack(ack, PARTIALLY_APPLIED, messages::summary(&rejected), &rejected))
    }

    fn on_opening(
        &mut self,
        commit: &Commit,
        at: Position,
        nonce: String,
        local: &Snapshot,
    ) -> Result<Vec<Action>, ReceiveError> {
        let mode = commit.mode();
        // Only global clusters have successors. Zone stores never do.
        let to_zone = matches!(self.direction, Direction::ToZone(_));
        let predecessor = commit.predecessor().filter(|_| to_zone);
        let opening = fence::Opening { at, mode, predecessor };
        if let Some(fence) = fence::check(self.position, self.pinned, opening) {
            return Ok(self.fence(fence, &nonce));
        }
        match (self.position, mode) {
            (None, ResumeMode::List) => {}
            (Some(current), ResumeMode::Resume | ResumeMode::Inventory)
                if at.version >= current.version => {}
            _ => return Err(ReceiveError::Protocol("unexpected resume mode")),
        }
        let was_synced = self.handshake.is_some_and(|earlier| earlier.mode == ResumeMode::Resume);
        let is_continued = was_synced && !commit.digests;
        self.handshake =
            Some(Handshake { cluster: at.cluster, version: at.version, mode, is_continued });
        self.sender_kinds = commit.kinds.iter().filter_map(|kind| kind.parse().ok()).collect();
        self.staged = StagedBatch::default();
        let mut actions = vec![Action::Accepted];
        if mode == ResumeMode::Inventory {
            let received = self.direction.received(local);
            let inventory = inventory(&self.direction, &received, commit.digests);
            actions.extend(inventory.into_iter().map(Action::reply));
        }
        let ack = messages::ack(&self.direction, Commit::TYPE, &nonce);
        actions.push(Action::reply(ack));
        Ok(actions)
    }

    fn on_batch(
        &mut self,
        commit: &Commit,
        at: Position,
        nonce: String,
        local: &Snapshot,
    ) -> Result<Vec<Action>, ReceiveError> {
        let handshake = self.check_history(at)?;
        let staged = std::mem::take(&mut self.staged);
        if staged.entries() != commit.entries {
            return Err(ReceiveError::Protocol("entry count does not match the commit"));
        }
        let current = self.position.map_or(0, |position| position.version);
        if commit.from != current || at.version < current {
            return Err(ReceiveError::Protocol("batch does not start at the current position"));
        }
        let prune_mode = match handshake.mode {
            ResumeMode::List => self.prune_mode,
            _ => PruneMode::Never,
        };
        let mut validated = staged.validate(&self.direction, local, prune_mode, &self.admission);
        if handshake.mode == ResumeMode::Inventory && !handshake.is_continued {
            let received = self.direction.received(local);
            if let Some(fence) = fence::mass_removal(&self.direction, &validated.removed, &received)
            {
                return Ok(self.fence(fence, &nonce));
            }
        }
        self.restrict(commit, &mut validated, local);
        self.handshake = Some(Handshake { mode: ResumeMode::Resume, ..handshake });
        self.is_incomplete = commit.part || commit.backlog;
        Ok(vec![self.apply(validated, at, nonce, local)])
    }

    /// Applies the commit's restrictions to the batch. A preview leaves them to the adoption plan.
    fn restrict(&mut self, commit: &Commit, batch: &mut ValidatedBatch, local: &Snapshot) {
        let Direction::ToZone(zone) = &self.direction else { return };
        if self.prune_mode == PruneMode::Always {
            self.restrictions.extend(&commit.restrictions);
        } else if !commit.restrictions.is_empty() {
            let mut restrictions = Restrictions::default();
            restrictions.extend(&commit.restrictions);
            batch.restrict_retained(zone, &restrictions, &self.direction.received(local));
        }
    }

    /// Returns the action that writes `validated` with the position `at`.
    fn apply(
        &mut self,
        validated: ValidatedBatch,
        at: Position,
        nonce: String,
        local: &Snapshot,
    ) -> Action {
        let ValidatedBatch { upserts, removed, rejected } = validated;
        let can_stage = local.cluster_version() >= ClusterVersion::STAGED_SYNC;
        self.pending = Some(PendingBatch { nonce, position: at, rejected: rejected.clone() });
        Action::Apply(Batch {
            direction: self.direction.clone(),
            position: at,
            from: self.persisted_version(local),
            replaces: self.replaced_position(local, at),
            upserts,
            removed,
            rejected,
            is_partial: self.is_incomplete && can_stage,
            adoption_part: None,
        })
    }

    /// Returns the persisted version. It can trail the position because marks are not persisted.
    fn persisted_version(&self, local: &Snapshot) -> Option<u64> {
        let persisted = match &self.direction {
            Direction::ToZone(_) => local.resume_position(),
            Direction::ToGlobal(zone) => local.cursor(zone),
        };
        persisted.map(|position| position.version)
    }

    /// Returns the persisted position if the batch replaces it instead of advancing it. This
    /// happens when switching to a successor cluster, or when the position stays the same because
    /// the batch holds a partial version or backfills new kinds.
    fn replaced_position(&self, local: &Snapshot, at: Position) -> Option<Position> {
        let is_synced_zone =
            matches!(self.direction, Direction::ToZone(_)) && self.position.is_some();
        let replaces = |persisted: &Position| persisted.cluster != at.cluster || *persisted == at;
        local.resume_position().filter(|persisted| is_synced_zone && replaces(persisted))
    }

    fn on_mark(
        &mut self,
        at: Position,
        nonce: String,
        local: &Snapshot,
    ) -> Result<Vec<Action>, ReceiveError> {
        self.check_history(at)?;
        if self.staged.entries() > 0 {
            return Err(ReceiveError::Protocol("mark sent during an open batch"));
        }
        if self.position.is_none_or(|current| at.version < current.version) {
            return Err(ReceiveError::Protocol("mark moves the position backward"));
        }

        // An earlier stream was interrupted, and the rest of its backlog has become irrelevant.
        if local.has_staged(self.direction.sender()) {
            self.is_incomplete = false;
            return Ok(vec![self.apply(ValidatedBatch::default(), at, nonce, local)]);
        }

        self.position = Some(at);
        let ack = messages::ack(&self.direction, Commit::TYPE, &nonce);
        Ok(vec![Action::Advanced(at), Action::reply(ack)])
    }

    fn check_history(&self, at: Position) -> Result<Handshake, ReceiveError> {
        let handshake = self.handshake.filter(|handshake| handshake.cluster == at.cluster);
        handshake.ok_or(ReceiveError::Protocol("commit without a matching opening"))
    }

    fn fence(&mut self, fence: Fence, nonce: &str) -> Vec<Action> {
        self.handshake = None;
        let ack = messages::ack(&self.direction, Commit::TYPE, nonce);
        let nack = messages::nack(ack, FENCED, fence.to_string(), &[]);
        vec![Action::reply(nack), Action::Fenced(fence)]
    }
}

#[cfg(test)]
mod tests;
