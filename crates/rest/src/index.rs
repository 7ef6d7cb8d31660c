//! Evaluation of policies for requests, with the code that configures the proxies.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use higuma_model::{Owner, Resource, Snapshot};
use higuma_xds::ZoneIndex;
use http::StatusCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::api::Api;
use crate::error::ApiError;
use crate::limited::{EvaluationError, run_limited};

/// Maximum number of concurrent evaluations for administrators. Each may scan a whole mesh on a thread of its own.
pub(crate) const MAX_EVALUATIONS: usize = 2;
/// The number of indexes that are kept. Each has its own copy of the parsed policies.
const MAX_INDEXES: usize = 32;
/// Every index includes what all zones share, so one zone can make each of them large. This bounds the
/// [`ZoneIndex::source_bytes`] of those that are kept, unless that is only one.
const MAX_SOURCE_BYTES: u64 = 12 << 20;

pub(crate) const TITLE: &str = "Could not evaluate the policies";

/// The indexes that were used last, the most recent first. Clones share state.
#[derive(Clone, Default)]
pub(crate) struct Indexes(Arc<Mutex<VecDeque<ZoneIndex>>>);

impl Indexes {
    /// Returns a zone's index of a mesh. Blocks while it is built or updated.
    ///
    /// That does not count toward the limits of a request, which must therefore hold only one at a time.
    pub(crate) fn get(&self, state: &Snapshot, zone: &str, mesh: &str) -> ZoneIndex {
        ZoneIndex::LIMITS.run_separately(|| self.update(state, zone, mesh))
    }

    fn update(&self, state: &Snapshot, zone: &str, mesh: &str) -> ZoneIndex {
        let all = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_requested = |index: &ZoneIndex| index.world().zone() == zone && index.mesh() == mesh;

        let known = all().iter().find(|index| is_requested(index)).cloned();
        let index = match known {
            Some(known) => known.advance(state),
            None => ZoneIndex::new(state, zone, mesh),
        };

        let mut all = all();
        all.retain(|other| !is_requested(other));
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

/// Like [`evaluate`], with a zone's index of a mesh.
pub(crate) async fn with_index<T: Send + 'static>(
    api: &Api,
    state: &Arc<Snapshot>,
    zone: &str,
    mesh: &str,
    task: impl FnOnce(&ZoneIndex) -> T + Send + 'static,
) -> Result<T, ApiError> {
    let indexes = api.slots.indexes.clone();
    let state = state.clone();
    let zone = zone.to_owned();
    let mesh = mesh.to_owned();
    evaluate(api, move || task(&indexes.get(&state, &zone, &mesh))).await
}
