//! The sending end of a stream between two Higuma control planes, without IO.
//!
//! ```text
//! Deciding ──► Opening ──ACK──► Following ──change──► InFlight ──ACK──► Following ...
//!  (held while this node lags)     NACK of an opening or "fenced" ──► Fenced
//! ```
//!
//! One batch is in flight at a time: the types' responses, closed by a Commit. What is more than a
//! batch holds comes in several, each of whole versions, and each leads to the last of them. A version
//! that is more than a batch holds comes in parts that lead nowhere, but for the last. Where nothing
//! that concerns the receiver changed, a mark moves its position instead.

mod comparison;
mod contents;
mod phase;
mod rejections;
mod resume;
mod state;

use std::collections::BTreeSet;
use std::sync::Arc;

use higuma_model::{Kind, Snapshot};
use prost::Message;

use crate::batch::{MAX_BATCH_BYTES, Position, epoch_at, position_at, position_of};
use crate::messages::{self, FENCED, Request, Response};
use crate::proto::higuma::Commit;
use crate::proto::higuma::commit::{ResumeMode, Step};
use crate::wire::Direction;
pub use comparison::Compared;
use comparison::Comparison;
use contents::{Contents, Inventory, Left, Scope};
use phase::{Phase, Unsent};
use rejections::Rejections;
use resume::resume_mode;
pub use state::{SendError, StreamState};

/// Bytes up to which versions are put into one batch; the rest is for what the responses say around
/// their entries. A single version may take all of a batch.
const ROOM: usize = MAX_BATCH_BYTES - (32 << 10);

/// Characters kept of why a receiver fenced: Higuma's own reasons are shorter.
const MAX_FENCE_CHARS: usize = 1000;

/// See the module.
#[derive(Debug)]
pub struct Sender {
    direction: Direction,
    /// The newest state here; its view is what the receiver converges to.
    snapshot: Arc<Snapshot>,
    /// Where the receiver stood when the stream opened.
    peer: Option<Position>,
    /// A version of the cluster that a read index proved after the stream opened.
    proved: Option<u64>,
    kinds: BTreeSet<Kind>,
    /// Those of which the receiver has all up to where it stands. None: it does not say, which means all
    /// of them, and takes no part of a version.
    followed: Option<BTreeSet<Kind>>,
    /// What the receiver has of the others, or after a long absence of all.
    inventory: Inventory,
    phase: Phase,
    comparison: Comparison,
    nonces: u64,
    rejections: Rejections,
    /// See [`ROOM`].
    room: usize,
}

impl Sender {
    /// `peer` is what the receiver said of itself when it opened the stream.
    pub fn new(direction: Direction, snapshot: Arc<Snapshot>, peer: Option<Position>) -> Self {
        Self {
            direction,
            snapshot,
            peer,
            proved: None,
            kinds: BTreeSet::new(),
            followed: None,
            inventory: Inventory::default(),
            phase: Phase::Deciding,
            comparison: Comparison::None,
            nonces: 0,
            rejections: Rejections::default(),
            room: ROOM,
        }
    }

    /// For a receiver that says of which kinds it has all up to where it stands.
    pub(crate) fn of_followed(self, followed: Option<BTreeSet<Kind>>) -> Self {
        Self { followed, ..self }
    }

    #[cfg(test)]
    pub(crate) fn with_room(self, room: usize) -> Self {
        Self { room, ..self }
    }

    /// A newer state of this node. Older ones change nothing.
    pub fn offer(&mut self, snapshot: Arc<Snapshot>) -> Result<(), SendError> {
        if snapshot.cluster() != self.snapshot.cluster() {
            return Err(SendError::Replaced);
        }
        let version = self.snapshot.version();
        if snapshot.version() < version {
            return Ok(());
        }
        if epoch_at(&snapshot, version) != epoch_at(&self.snapshot, version) {
            return Err(SendError::Replaced);
        }
        self.snapshot = snapshot;
        Ok(())
    }

    /// A read index taken after the stream opened proved that the cluster's last version is this.
    pub fn proved(&mut self, version: u64) {
        self.proved = Some(version);
    }

    /// Whether only a proof tells a lagging node from a cluster that was rolled back.
    pub fn wants_proof(&self) -> bool {
        self.state() == StreamState::Held && self.proved.is_none()
    }

    pub fn state(&self) -> StreamState {
        match &self.phase {
            Phase::Deciding => StreamState::Held,
            Phase::Opening { .. } => StreamState::Opening,
            Phase::Following { at, .. } => StreamState::Applied(*at),
            Phase::Listing { .. }
            | Phase::Relisting { .. }
            | Phase::Within(_)
            | Phase::InFlight { .. } => StreamState::Sending,
            Phase::Fenced { reason } => StreamState::Fenced(reason.clone()),
        }
    }

    #[cfg(test)]
    pub(crate) fn inventory_len(&self) -> usize {
        self.inventory.len()
    }

    /// What there is to send now. To be asked after each input.
    pub fn advance(&mut self) -> Result<Vec<Response>, SendError> {
        match &self.phase {
            Phase::Deciding => Ok(self.decide()),
            Phase::Listing { .. } => self.list(),
            Phase::Relisting { from, listed } => self.go_on_listing(*from, *listed),
            Phase::Within(_) => self.go_on_within(),
            Phase::Following { .. } => self.follow(),
            Phase::Opening { .. } | Phase::InFlight { .. } | Phase::Fenced { .. } => Ok(Vec::new()),
        }
    }

    /// A subscription, an inventory, an ACK or a NACK.
    pub fn receive(&mut self, request: &Request) -> Result<(), SendError> {
        if request.type_url == Commit::TYPE {
            return self.answered(request);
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
        let Some(mode) = resume_mode(&self.snapshot, self.peer, self.proved) else {
            return Vec::new();
        };
        vec![self.open(mode)]
    }

    fn open(&mut self, mode: ResumeMode) -> Response {
        let nonce = self.nonce();
        let mut commit = Commit::at(position_of(&self.snapshot), Step::Opening);
        commit.mode = mode.into();
        commit.digests = self.comparison.is_under_way();
        // Also where the receiver is ahead of what came from there: it says so then, or looks closer.
        if let Some(known) = self.peer.and_then(|peer| self.snapshot.predecessor(peer.cluster)) {
            commit.predecessor = known.cluster.to_string();
            commit.predecessor_version = known.version;
        }
        commit.kinds = self.direction.kinds().iter().map(|kind| kind.name().to_owned()).collect();
        self.phase = Phase::Opening { nonce: nonce.clone(), mode };
        messages::commit_response(&self.direction, &commit, nonce)
    }

    /// The answer to a Commit; one to an older nonce says nothing new.
    fn answered(&mut self, request: &Request) -> Result<(), SendError> {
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
            Phase::Opening { mode, .. } => self.opened(mode),
            Phase::InFlight { then, .. } => {
                let refused = request.error_detail.as_ref().map(messages::verdicts_of);
                self.rejections.add(refused.unwrap_or_default());
                self.phase = *then;
                Ok(())
            }
            other => {
                self.phase = other;
                Ok(())
            }
        }
    }

    fn opened(&mut self, mode: ResumeMode) -> Result<(), SendError> {
        if let Some(followed) = self.followed.as_mut().filter(|_| mode != ResumeMode::Resume) {
            // The list or what the inventory lacks is all there is.
            followed.extend(self.direction.kinds());
        }
        let at = self.peer.map_or(0, |peer| peer.version);
        self.phase = match mode {
            ResumeMode::Resume => Phase::Following { at, told: false, before: None },
            ResumeMode::List => Phase::Listing { from: 0, inventory: None },
            ResumeMode::Inventory => {
                let inventory = Some(std::mem::take(&mut self.inventory));
                Phase::Listing { from: at, inventory }
            }
            ResumeMode::None | ResumeMode::Foreign | ResumeMode::RolledBack => {
                return Err(SendError::Protocol("it accepted a history that is not its own"));
            }
        };
        Ok(())
    }

    /// The whole view, or what of it an inventory lacks.
    fn list(&mut self) -> Result<Vec<Response>, SendError> {
        let Phase::Listing { from, inventory } = &mut self.phase else { return Ok(Vec::new()) };
        let (from, inventory) = (*from, inventory.take().unwrap_or_default());
        // What is compared at the newest version leads nowhere else.
        let before = from.saturating_sub(u64::from(self.comparison.is_under_way()));
        let difference = self.scope().lacking(&self.snapshot, inventory, before);
        self.note(&difference);
        let (state, listed) = (self.snapshot.clone(), self.snapshot.version());
        self.batch(Unsent { from, difference, state, listed })
    }

    fn go_on_listing(&mut self, from: u64, listed: u64) -> Result<Vec<Response>, SendError> {
        let Ok(changes) = self.snapshot.changes_since(listed) else {
            return Ok(vec![self.take_stock(from)]);
        };
        let difference = self.scope().rest(&self.snapshot, (from, listed), &changes);
        self.batch(Unsent { from, difference, state: self.snapshot.clone(), listed })
    }

    fn go_on_within(&mut self) -> Result<Vec<Response>, SendError> {
        match std::mem::replace(&mut self.phase, Phase::Deciding) {
            Phase::Within(unsent) => self.batch(unsent),
            other => {
                self.phase = other;
                Ok(Vec::new())
            }
        }
    }

    fn scope(&self) -> Scope<'_> {
        Scope { direction: &self.direction, kinds: &self.kinds }
    }

    /// Changes after `at`, which the receiver acknowledged last, are no longer known: it lists what
    /// it has.
    fn take_stock(&mut self, at: u64) -> Response {
        self.peer = Some(position_at(&self.snapshot, at));
        self.inventory = Inventory::default();
        // What it rejected is missing from its inventory, and is sent again.
        self.rejections = Rejections::default();
        self.open(ResumeMode::Inventory)
    }

    /// What changed since the receiver's version: a batch, a mark, or nothing.
    fn follow(&mut self) -> Result<Vec<Response>, SendError> {
        let Phase::Following { at, told, before } = &self.phase else { return Ok(Vec::new()) };
        let (at, told) = (*at, *told);
        if told && self.comparison.begins() {
            return Ok(vec![self.take_stock(at)]);
        }
        if told && at == self.snapshot.version() {
            return Ok(Vec::new());
        }
        let Ok(changes) = self.snapshot.changes_since(at) else {
            return Ok(vec![self.take_stock(at)]);
        };
        let unfollowed = self.followed.as_ref().map(|followed| &self.kinds - followed);
        let difference = match unfollowed.filter(|kinds| !kinds.is_empty()) {
            None => self.scope().changed(&self.snapshot, &changes, before.as_deref()),
            Some(kinds) => {
                let had = (&kinds, std::mem::take(&mut self.inventory));
                let difference = self.scope().resumed(&self.snapshot, &changes, at, had);
                self.followed.get_or_insert_default().extend(kinds);
                difference
            }
        };
        let state = self.snapshot.clone();
        if self.direction.forces_batch(&changes) || !difference.is_empty() {
            return self.batch(Unsent { from: at, difference, state, listed: 0 });
        }
        let mark = Commit::at(position_of(&state), Step::Mark);
        Ok(vec![self.close(&mark, complete(state))])
    }

    /// As much of a difference as a batch holds.
    fn batch(&mut self, unsent: Unsent) -> Result<Vec<Response>, SendError> {
        let Unsent { from, difference, state, listed } = unsent;
        let parts = self.followed.is_some();
        let (contents, left) = difference.cut(&self.direction, self.room, parts);
        let (to, then) = match left {
            Left::Nothing => (state.version(), complete(state)),
            Left::After(to) if to < listed => (to, Phase::Relisting { from: to, listed }),
            Left::After(to) => (to, Phase::Following { at: to, told: true, before: None }),
            Left::Within(difference) => {
                (from, Phase::Within(Unsent { from, difference, state, listed }))
            }
        };
        self.rejections.supersede(&contents);
        let entries = contents.entries();
        let responses = self.responses(contents)?;
        let mut commit = Commit::at(position_at(&self.snapshot, to), Step::Batch);
        (commit.from, commit.entries) = (from, entries);
        commit.part = matches!(then, Phase::Within(_));
        let commit = self.close(&commit, then);
        Ok(responses.into_iter().chain([commit]).collect())
    }

    fn responses(&mut self, contents: Contents) -> Result<Vec<Response>, SendError> {
        let (version, entries) = (contents.last, contents.entries());
        let mut responses = Vec::new();
        for (kind, (resources, removed_resources)) in contents.by_kind {
            let nonce = self.nonce();
            responses.push(Response {
                resources,
                removed_resources,
                ..messages::response(&self.direction, kind.name(), nonce)
            });
        }
        let encoded: usize = responses.iter().map(Message::encoded_len).sum();
        let bytes = contents.bytes.max(encoded);
        if bytes > MAX_BATCH_BYTES {
            return Err(SendError::TooLarge { version, bytes, entries });
        }
        Ok(responses)
    }

    fn close(&mut self, commit: &Commit, then: Phase) -> Response {
        let nonce = self.nonce();
        self.phase = Phase::InFlight { nonce: nonce.clone(), then: Box::new(then) };
        messages::commit_response(&self.direction, commit, nonce)
    }

    fn nonce(&mut self) -> String {
        self.nonces += 1;
        self.nonces.to_string()
    }
}

/// Once the receiver has all of a state.
fn complete(state: Arc<Snapshot>) -> Phase {
    Phase::Following { at: state.version(), told: true, before: Some(state) }
}

#[cfg(test)]
mod tests;
