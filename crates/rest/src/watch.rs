//! `GET /_watch`: all changes to operator-managed resources, as server-sent events.
//!
//! ```text
//! id: 12                     version 12 has been sent completely
//! event: change              one version, never split, in the format of the history
//! data: {"version":12,…}
//!
//! id: 40
//! event: progress            no other matching change up to version 40
//! data: {"version":40}
//!
//! event: compacted           the watch fell behind: restart from this version
//! data: {"compacted":30}
//!
//! event: ended               the user's token or roles no longer allow the watch
//! data: {"reason":"the token is revoked"}
//!
//! : heartbeat
//! ```

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use futures::stream;
use higuma_model::Violation;
use higuma_serve::{Permit, run_blocking};
use higuma_store::{Change, HistoryError, WatchEvent, Watcher};
use http::request::Parts;
use http::{HeaderValue, StatusCode, header};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::api::{Api, Shared};
use crate::caller::Caller;
use crate::error::{Action, ApiError};
use crate::guard::StreamAuth;
use crate::history::{self, HistoryQuery};
use crate::mutant::Mutant;

/// Maximum watches per node. Each holds a connection and up to a megabyte read from disk.
pub(crate) const MAX_WATCHES: usize = 512;

/// Idle time before a keep-alive comment. Shorter than the typical proxy idle timeout of 60 s.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
const HEARTBEAT_TEXT: &str = ": heartbeat\n\n";

/// The `skip-versions` mutant skips multiples of this number.
const SKIP_MODULUS: u64 = 16;

struct WatchStream {
    api: Arc<Api>,
    auth: StreamAuth,
    watcher: Watcher,
    /// Whether the `skip-versions` mutant is active.
    skips: bool,
    _permit: Permit,
}

pub(crate) async fn watch(State(api): Shared, request: Request) -> Response {
    match open(api, &request.into_parts().0) {
        Ok(state) => {
            let events = stream::unfold(Some(state), next);
            let content_type =
                (header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
            let cache_control = (header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
            (StatusCode::OK, [content_type, cache_control], Body::from_stream(events))
                .into_response()
        }
        Err(error) => error.into_response(),
    }
}

fn open(api: Arc<Api>, request: &Parts) -> Result<WatchStream, ApiError> {
    let query = HistoryQuery::parse(&request.uri, &["from", "type", "mesh", "name"])?;
    // Browsers send this header on reconnect. It is newer than the version in the URL.
    let last = match request.headers.get("last-event-id") {
        None => None,
        Some(id) => Some(id.to_str().ok().and_then(|id| id.parse().ok()).ok_or_else(|| {
            let reason = "must be the ID of an event from this watch".to_owned();
            let violation = Violation { field: "Last-Event-ID".to_owned(), reason };
            ApiError::invalid(Action::History, vec![violation])
        })?),
    };
    let from = match last {
        Some(last) => last,
        None => query.start_version()?.unwrap_or_else(|| api.store.snapshot().version()),
    };
    let permit =
        api.slots.watches.try_acquire(&Caller::from_request(request).name, 1).ok_or_else(|| {
            let detail = format!(
                "this user's share of the node's {MAX_WATCHES} watches is in use; \
            close some, or use another node"
            );
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, Action::History.title(), detail)
        })?;
    let watcher = api.store.history().watch(from, query.filter)?;
    let skips = Mutant::active(api.mutant) == Some(Mutant::SkipVersions);
    let auth = StreamAuth::from_request(request);
    Ok(WatchStream { api, auth, watcher, skips, _permit: permit })
}

async fn next(
    state: Option<WatchStream>,
) -> Option<(Result<String, Infallible>, Option<WatchStream>)> {
    let mut state = state?;
    let result = timeout(HEARTBEAT_INTERVAL, state.watcher.next()).await;
    if let Some(reason) = state.auth.recheck(&state.api) {
        return Some((Ok(event(None, "ended", &json!({"reason": reason}))), None));
    }
    let text = match result {
        Err(_) => HEARTBEAT_TEXT.to_owned(),
        Ok(Ok(WatchEvent::Change(change))) if state.skips && is_skipped(&change) => {
            HEARTBEAT_TEXT.to_owned()
        }
        Ok(Ok(WatchEvent::Change(change))) => change_event(&change),
        Ok(Ok(WatchEvent::Bookmark(version))) => {
            event(Some(version), "progress", &json!({"version": version}))
        }
        Ok(Err(HistoryError::Compacted { compacted })) => {
            let text = event(None, "compacted", &json!({"compacted": compacted}));
            return Some((Ok(text), None));
        }
        Ok(Err(error)) => {
            tracing::debug!(%error, "watch closed");
            return None;
        }
    };
    Some((Ok(text), Some(state)))
}

/// Selects the versions to skip. Never skips one that only creates, because a client may be waiting
/// for it.
fn is_skipped(change: &Change) -> bool {
    change.version.is_multiple_of(SKIP_MODULUS)
        && change.edits.iter().any(|edit| edit.before.is_some())
}

fn change_event(change: &Change) -> String {
    /// A larger change is rendered off the runtime's workers.
    const MAX_INLINE_BYTES: usize = 16 << 10;

    let resources = change.edits.iter().flat_map(|edit| edit.before.iter().chain(&edit.after));
    let bytes: usize = resources.map(|resource| resource.size()).sum();
    let render = || event(Some(change.version), "change", &json!(history::change(change)));
    if bytes > MAX_INLINE_BYTES { run_blocking(render) } else { render() }
}

/// Formats an event. Compact JSON has no newlines, so it fits in one data line.
fn event(id: Option<u64>, name: &str, data: &Value) -> String {
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    format!("{id}event: {name}\ndata: {data}\n\n")
}
