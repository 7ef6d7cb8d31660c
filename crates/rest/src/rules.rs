//! `GET /meshes/{mesh}/dataplanes/{name}/_rules`: the effect of policies on one proxy.

use std::sync::Arc;

use higuma_model::{Key, Kind, Owner, Resource, Snapshot};
use http::request::Parts;
use http::{Method, StatusCode};
use tokio::task::spawn_blocking;

use crate::api::Api;
use crate::error::{Action, ApiError};
use crate::path::Target;
use crate::read;
use crate::response::ApiResponse;

/// Maximum number of concurrent evaluations. Each indexes a whole mesh on a thread of its own.
pub(crate) const MAX_EVALUATIONS: usize = 2;
/// Maximum number of candidates listed for an ambiguous name.
const MAX_CANDIDATES: usize = 10;

const TITLE: &str = "Could not evaluate the policies";

/// Returns the Dataplane that a `_rules` path refers to.
pub(crate) fn target(path: &str) -> Option<Key> {
    match Target::parse(path.strip_suffix("/_rules")?)? {
        Target::One(key) if key.kind() == Kind::Dataplane => Some(key),
        _ => None,
    }
}

pub(crate) async fn handle(api: &Api, key: &Key, request: &Parts) -> Result<ApiResponse, ApiError> {
    if request.method != Method::GET {
        return Err(ApiError::not_allowed(format!(
            "{} is not supported for _rules",
            request.method
        )));
    }
    let (state, _) = read::snapshot(api, Action::Get, &request.uri).await?;
    let (dataplane, version) = (find(&state, key)?.clone(), state.version());
    let body = evaluate(api, move || higuma_xds::rules(&state, &dataplane)).await?;
    let body = body.map_err(|problem| {
        ApiError::new(StatusCode::CONFLICT, TITLE, problem.to_string()).at(version)
    })?;
    Ok(ApiResponse { status: StatusCode::OK, version, modified_at: None, body, replayed: false })
}

/// Runs `task`, which indexes a mesh, as one of the [`MAX_EVALUATIONS`].
pub(crate) async fn evaluate<T: Send + 'static>(
    api: &Api,
    task: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let failed = |error: &dyn std::error::Error| {
        ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, TITLE, error.to_string())
    };
    let slot = api.slots.evaluations.clone().acquire_owned().await.map_err(|e| failed(&e))?;
    let task = spawn_blocking(move || {
        let _slot = slot;
        task()
    });
    task.await.map_err(|error| failed(&error))
}

/// Finds a Dataplane by its stored name or, if it is a synced copy, by its name in its zone.
fn find<'a>(state: &'a Snapshot, key: &'a Key) -> Result<&'a Arc<Resource>, ApiError> {
    let stored = read::find(state, key);
    if stored.is_ok() {
        return stored;
    }
    let named = state.in_mesh(Kind::Dataplane, key.mesh());
    let named = named.filter(|proxy| proxy.display_name() == key.name());
    match named.take(MAX_CANDIDATES).collect::<Vec<_>>()[..] {
        [] => stored,
        [only] => Ok(only),
        ref several => {
            let describe = |proxy: &&Arc<Resource>| match &proxy.owner {
                Owner::Zone(zone) => format!("{} (zone {zone})", proxy.key.name()),
                Owner::Global => proxy.key.name().to_owned(),
            };
            let names = several.iter().map(describe).collect::<Vec<_>>().join(", ");
            let detail =
                format!("several Dataplanes are named {:?}; use one of {names}", key.name());
            Err(ApiError::bad_request(detail).at(state.version()))
        }
    }
}
