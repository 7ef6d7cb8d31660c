//! What recent requests answered, so that one that is sent again is applied once.

use std::sync::Arc;

use imbl::OrdMap;

use super::Snapshot;
use crate::resource::Timestamp;
use crate::transaction::{Effect, Idempotency, Outcome, RequestId};

/// Results of requests kept, and for how long: a retry within either bound is applied once.
pub const MAX_RESULTS: usize = 10_000;
pub const RESULT_AGE_MS: i64 = 24 * 60 * 60 * 1000;

/// A request that its caller named, as it was applied first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keyed {
    /// The id that it was applied under: as long as that is remembered, so is this.
    pub id: RequestId,
    /// A digest of what was asked.
    pub request: u128,
    pub version: u64,
    pub effects: Arc<[Effect]>,
}

/// What a request answered, and the caller's name of it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Remembered {
    outcome: Outcome,
    key: Option<u128>,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Requests {
    results: OrdMap<RequestId, Remembered>,
    /// Of the results, those that a caller named, by the digest of the key.
    keyed: OrdMap<u128, Keyed>,
    /// No result of an id this old is kept.
    horizon: Timestamp,
}

impl Default for Requests {
    fn default() -> Self {
        Self::new(Timestamp(i64::MIN), [], [])
    }
}

impl Requests {
    pub(super) fn new(
        horizon: Timestamp,
        results: impl IntoIterator<Item = (RequestId, Outcome)>,
        keyed: impl IntoIterator<Item = (u128, Keyed)>,
    ) -> Self {
        let remembered = |(id, outcome)| (id, Remembered { outcome, key: None });
        let mut results: OrdMap<RequestId, Remembered> =
            results.into_iter().map(remembered).collect();
        let keyed: OrdMap<u128, Keyed> = keyed.into_iter().collect();
        for (key, first) in &keyed {
            if let Some(remembered) = results.get_mut(&first.id) {
                remembered.key = Some(*key);
            }
        }
        Self { results, keyed, horizon }
    }

    fn remember(
        &mut self,
        id: RequestId,
        outcome: Outcome,
        named: Option<&Idempotency>,
        now: Timestamp,
    ) {
        let key = match (&outcome, named) {
            (Outcome::Done { version }, Some(named)) => {
                let (request, effects) = (named.request, named.effects.clone());
                let keyed = Keyed { id, request, version: *version, effects };
                self.keyed.insert(named.key, keyed);
                Some(named.key)
            }
            _ => None,
        };
        self.results.insert(id, Remembered { outcome, key });
        let too_old = Timestamp(now.0.saturating_sub(RESULT_AGE_MS));
        while let Some((oldest, _)) = self.results.get_min() {
            if self.results.len() <= MAX_RESULTS && oldest.at > too_old {
                break;
            }
            let oldest = *oldest;
            let key = self.results.remove(&oldest).and_then(|remembered| remembered.key);
            if let Some(key) = key {
                self.keyed.remove(&key);
            }
            self.horizon = self.horizon.max(oldest.at);
        }
    }
}

impl Snapshot {
    /// What a request with this id answered, if it was applied.
    pub fn result(&self, id: &RequestId) -> Option<&Outcome> {
        self.requests.results.get(id).map(|remembered| &remembered.outcome)
    }

    /// The request that was applied under a caller's key.
    pub fn keyed(&self, key: u128) -> Option<&Keyed> {
        self.requests.keyed.get(&key)
    }

    pub fn results(&self) -> impl ExactSizeIterator<Item = (&RequestId, &Outcome)> {
        self.requests.results.iter().map(|(id, remembered)| (id, &remembered.outcome))
    }

    /// The requests that their callers named, by the digest of the key.
    pub fn keyed_requests(&self) -> impl ExactSizeIterator<Item = (&u128, &Keyed)> {
        self.requests.keyed.iter()
    }

    pub fn results_horizon(&self) -> Timestamp {
        self.requests.horizon
    }

    /// An id for a new request. Its time is the proposer's clock, but always after every time
    /// that is remembered here: a clock that runs behind, or another's that ran ahead, makes no
    /// new request look like an old one.
    pub fn request_id(&self, now: Timestamp, random: u64) -> RequestId {
        let newest = self.requests.results.get_max();
        let newest = newest.map_or(Timestamp(i64::MIN), |(newest, _)| newest.at);
        let after = newest.max(self.requests.horizon).0.saturating_add(1);
        RequestId { at: now.max(Timestamp(after)), random }
    }

    /// Whether an id is so old that its result may have been dropped.
    pub fn is_expired(&self, id: &RequestId) -> bool {
        id.at <= self.requests.horizon
    }

    /// Remembers what a request answered, dropping what is too old by `now` or by number. Under its
    /// caller's key only what was done is remembered: a refused one may be sent again.
    pub fn remember(
        &mut self,
        id: RequestId,
        outcome: Outcome,
        named: Option<&Idempotency>,
        now: Timestamp,
    ) {
        self.requests.remember(id, outcome, named, now);
    }
}
