//! Evaluation of policies for requests, with the code that configures the proxies.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};

use higuma_meter::Limits;
use higuma_model::{Owner, Resource, Snapshot};
use higuma_xds::ZoneIndex;
use http::StatusCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::api::Api;
use crate::error::ApiError;
use crate::limited::{EvaluationError, run_limited};

/// Maximum number of concurrent evaluations for administrators. Each may scan a whole mesh on a thread of its own.
pub(crate) const MAX_EVALUATIONS: usize = 2;
/// The number of zones whose index is kept. Each has its own copy of the parsed policies.
const MAX_INDEXES: usize = 8;
/// Every index includes what all zones share, so one zone can make each of them large. This bounds the
/// [`ZoneIndex::source_bytes`] of those that are kept, and of those that a request builds outside its limits.
const MAX_SOURCE_BYTES: u64 = 16 << 20;
/// What each of the latter may take.
const INDEX_LIMITS: Limits = Limits { memory: 512 << 20, ..Limits::UNLIMITED };

pub(crate) const TITLE: &str = "Could not evaluate the policies";

/// The indexes of the zones that were used last, the most recent first. Clones share state.
#[derive(Clone, Default)]
pub(crate) struct Indexes(Arc<Mutex<VecDeque<ZoneIndex>>>);

impl Indexes {
    /// Returns the indexes of `state` for several zones. Blocks while they are built or updated.
    pub(crate) fn get_all<'a>(
        &self,
        state: &Snapshot,
        zones: BTreeSet<&'a str>,
    ) -> BTreeMap<&'a str, ZoneIndex> {
        let mut indexes = BTreeMap::new();
        let mut total_bytes = 0;
        let mut is_exempt = true;
        for zone in zones {
            let index = if is_exempt {
                INDEX_LIMITS.run_separately(|| self.get(state, zone))
            } else {
                self.get(state, zone)
            };
            total_bytes += index.source_bytes();
            // The next one is likely to be as large.
            is_exempt = total_bytes + index.source_bytes() <= MAX_SOURCE_BYTES;
            indexes.insert(zone, index);
        }
        indexes
    }

    /// Returns a zone's index of `state`. Blocks while it is built or updated.
    fn get(&self, state: &Snapshot, zone: &str) -> ZoneIndex {
        let all = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = all().iter().find(|index| index.world().zone() == zone).cloned();
        let index = known.map_or_else(|| ZoneIndex::new(state, zone), |known| known.advance(state));
        let mut all = all();
        all.retain(|other| other.world().zone() != zone);
        all.push_front(index.clone());
        all.truncate(MAX_INDEXES);
        while all.len() > 1
            && all.iter().map(ZoneIndex::source_bytes).sum::<u64>() > MAX_SOURCE_BYTES
        {
            all.pop_back();
        }
        index
    }
}

/// Returns the zone that owns a resource, or an empty string.
pub(crate) fn zone_of(resource: &Resource) -> &str {
    if let Owner::Zone(zone) = &resource.owner { zone } else { "" }
}

tokio::task_local! {
    /// The name of the current request's user, unless that is an administrator.
    pub(crate) static LIMITED_USER: Arc<str>;
}

/// Waits for the thread of the current request's user. Returns `None` for an administrator.
///
/// The blocking task must own the result, because it continues if its client disconnects.
pub(crate) async fn user_thread(api: &Api) -> Option<OwnedSemaphorePermit> {
    let user = LIMITED_USER.try_with(Arc::clone).ok()?;
    Some(api.slots.user_threads.acquire(&user).await)
}

/// Waits for the thread of the current request's user, or else for one of `administrators`.
pub(crate) async fn thread(api: &Api, administrators: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    match user_thread(api).await {
        Some(permit) => permit,
        None => {
            administrators.clone().acquire_owned().await.expect("invariant: it is never closed")
        }
    }
}

/// Runs `task` on the user's thread, or as one of the [`MAX_EVALUATIONS`].
pub(crate) async fn evaluate<T: Send + 'static>(
    api: &Api,
    task: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let permit = thread(api, &api.slots.evaluations).await;
    let task = run_limited(move || {
        let _permit = permit;
        task()
    });
    task.await.map_err(|error| {
        let status = match error {
            // A client would repeat a server error at the other nodes.
            EvaluationError::Interrupted(_) => StatusCode::CONFLICT,
            EvaluationError::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        ApiError::new(status, TITLE, error.to_string())
    })
}

/// Like [`evaluate`], with the index of one zone.
pub(crate) async fn with_index<T: Send + 'static>(
    api: &Api,
    (state, zone): (&Arc<Snapshot>, &str),
    task: impl FnOnce(&ZoneIndex) -> T + Send + 'static,
) -> Result<T, ApiError> {
    let (indexes, state, zone) = (api.slots.indexes.clone(), state.clone(), zone.to_owned());
    evaluate(api, move || task(&INDEX_LIMITS.run_separately(|| indexes.get(&state, &zone)))).await
}
