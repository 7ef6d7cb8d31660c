//! The results of recent requests, used to deduplicate retries.

use std::sync::Arc;

use imbl::OrdMap;

use super::Snapshot;
use crate::resource::Timestamp;
use crate::transaction::{Effect, Idempotency, Outcome, RequestId};

/// Maximum number of cached results. Results also expire after [`RESULT_TTL_MS`].
pub const MAX_RESULTS: usize = 10_000;
pub const RESULT_TTL_MS: i64 = 24 * 60 * 60 * 1000;

/// The first successful request with a given idempotency key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyedRequest {
    /// The request's ID. This record expires together with the result for that ID.
    pub id: RequestId,
    /// A digest of the request.
    pub request: u128,
    pub version: u64,
    pub effects: Arc<[Effect]>,
}

/// The outcome of a request and the digest of its idempotency key.
#[derive(Debug, Clone, PartialEq, Eq)]
struct CachedResult {
    outcome: Outcome,
    key: Option<u128>,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Requests {
    results: OrdMap<RequestId, CachedResult>,
    /// The requests that have an idempotency key, by its digest.
    keyed: OrdMap<u128, KeyedRequest>,
    /// Results with IDs at or before this time may have been evicted.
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
        keyed: impl IntoIterator<Item = (u128, KeyedRequest)>,
    ) -> Self {
        let cached = |(id, outcome)| (id, CachedResult { outcome, key: None });
        let mut results: OrdMap<RequestId, CachedResult> =
            results.into_iter().map(cached).collect();
        let keyed: OrdMap<u128, KeyedRequest> = keyed.into_iter().collect();
        for (key, request) in &keyed {
            if let Some(cached) = results.get_mut(&request.id) {
                cached.key = Some(*key);
            }
        }
        Self { results, keyed, horizon }
    }

    fn record_result(
        &mut self,
        id: RequestId,
        outcome: Outcome,
        idempotency: Option<&Idempotency>,
        now: Timestamp,
    ) {
        let key = match (&outcome, idempotency) {
            (Outcome::Applied { version }, Some(idempotency)) => {
                let (request, effects) = (idempotency.request, idempotency.effects.clone());
                let keyed = KeyedRequest { id, request, version: *version, effects };
                self.keyed.insert(idempotency.key, keyed);
                Some(idempotency.key)
            }
            _ => None,
        };
        self.results.insert(id, CachedResult { outcome, key });
        let cutoff = Timestamp(now.0.saturating_sub(RESULT_TTL_MS));
        while let Some((oldest, _)) = self.results.get_min() {
            if self.results.len() <= MAX_RESULTS && oldest.at > cutoff {
                break;
            }
            let oldest = *oldest;
            let key = self.results.remove(&oldest).and_then(|cached| cached.key);
            if let Some(key) = key {
                self.keyed.remove(&key);
            }
            self.horizon = self.horizon.max(oldest.at);
        }
    }
}

impl Snapshot {
    /// Returns the outcome of the request with this ID, if it was applied.
    pub fn result(&self, id: &RequestId) -> Option<&Outcome> {
        self.requests.results.get(id).map(|cached| &cached.outcome)
    }

    /// Returns the request that was applied with this idempotency key digest.
    pub fn keyed_request(&self, key: u128) -> Option<&KeyedRequest> {
        self.requests.keyed.get(&key)
    }

    pub fn results(&self) -> impl ExactSizeIterator<Item = (&RequestId, &Outcome)> {
        self.requests.results.iter().map(|(id, cached)| (id, &cached.outcome))
    }

    /// Iterates over the requests that have an idempotency key, ordered by its digest.
    pub fn keyed_requests(&self) -> impl ExactSizeIterator<Item = (&u128, &KeyedRequest)> {
        self.requests.keyed.iter()
    }

    pub fn results_horizon(&self) -> Timestamp {
        self.requests.horizon
    }

    /// Creates an ID for a new request. Its time is `now`, raised above every recorded ID if
    /// necessary, so that clock skew cannot make a new request look expired.
    pub fn request_id(&self, now: Timestamp, random: u64) -> RequestId {
        let newest = self.requests.results.get_max();
        let newest = newest.map_or(Timestamp(i64::MIN), |(newest, _)| newest.at);
        let after = newest.max(self.requests.horizon).0.saturating_add(1);
        RequestId { at: now.max(Timestamp(after)), random }
    }

    /// Returns whether the result for this ID may have been evicted.
    pub fn is_expired(&self, id: &RequestId) -> bool {
        id.at <= self.requests.horizon
    }

    /// Records an outcome and evicts results beyond the age or count limit. The idempotency key is
    /// recorded only on success, so that a rejected request can be retried.
    pub fn record_result(
        &mut self,
        id: RequestId,
        outcome: Outcome,
        idempotency: Option<&Idempotency>,
        now: Timestamp,
    ) {
        self.requests.record_result(id, outcome, idempotency, now);
    }
}
