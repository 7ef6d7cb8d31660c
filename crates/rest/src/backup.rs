//! `GET /_backup`: the entire state at the response's version, in the format that `higuma restore`
//! reads. A backup contains secrets, including CA and signing keys.

use std::io;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::response::{IntoResponse, Response};
use futures::stream;
use higuma_model::{Role, Violation};
use higuma_store::{BackupMetadata, write_backup};
use http::{HeaderValue, StatusCode, Uri, header};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::timeout;

use crate::api::now;
use crate::error::{Action, ApiError};
use crate::query::Query;
use crate::response::VERSION_HEADER;
use crate::routes::Call;

/// Maximum concurrent backups per node. Each holds a thread and pins a snapshot.
pub(crate) const MAX_BACKUPS: usize = 2;

/// Maximum buffered chunks, each of up to 256 KiB.
const MAX_QUEUED_CHUNKS: usize = 8;
/// Timeout for a client that stops reading.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn backup(Call { api, parts, .. }: Call) -> Result<Response, ApiError> {
    if matches!(api.role, Role::Zone(_)) {
        let detail = "a zone recovers its state from the global and from its proxies: back up the \
             global instead";
        return Err(ApiError::not_allowed(detail));
    }
    let query = parse_query(&parts.uri)?;
    let permit = api.slots.backups.clone().try_acquire_owned().map_err(|_| {
        let detail =
            format!("{MAX_BACKUPS} backups are already in progress on this node; use another node");
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, Action::Backup.title(), detail)
    })?;
    let state = crate::read::consistent(&api, Action::Backup, query.consistency).await?;
    let stamp = BackupMetadata {
        created_at: now(),
        node: api.store.node(),
        binary_version: api.version.to_owned(),
    };
    let version = HeaderValue::from(state.version());
    let (chunks, queue) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let sender = Sender { chunks, runtime: Handle::current(), _permit: permit };
    // The task exits early if the connection closes or stalls.
    tokio::task::spawn_blocking(move || {
        let result = write_backup(&state, &stamp, &mut |bytes| sender.send(bytes));
        if let Err(error) = result {
            tracing::warn!(%error, "backup aborted");
            sender.abort(error);
        }
    });
    let chunks = stream::unfold(queue, |mut queue| async { Some((queue.recv().await?, queue)) });
    let content_type = (header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    let cache_control = (header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    let headers = [content_type, cache_control, (VERSION_HEADER, version)];
    Ok((StatusCode::OK, headers, Body::from_stream(chunks)).into_response())
}

/// Parses the query, which may only set the consistency.
fn parse_query(uri: &Uri) -> Result<Query, ApiError> {
    let invalid = |invalid| ApiError::invalid(Action::Backup, invalid);
    let query = Query::parse(uri).map_err(invalid)?;
    let defaults = Query::parse(&Uri::from_static("/")).map_err(invalid)?;
    if query == (Query { consistency: query.consistency, ..defaults }) {
        return Ok(query);
    }
    let reason = "a backup supports only `consistency` and `min-version`".to_owned();
    Err(invalid(vec![Violation { field: String::new(), reason }]))
}

/// The sending half of a response body.
struct Sender {
    chunks: mpsc::Sender<io::Result<Bytes>>,
    runtime: Handle,
    _permit: OwnedSemaphorePermit,
}

impl Sender {
    fn send(&self, bytes: &[u8]) -> io::Result<()> {
        let sent = self.chunks.send(Ok(Bytes::copy_from_slice(bytes)));
        match self.runtime.block_on(timeout(STALL_TIMEOUT, sent)) {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(io::Error::other("client disconnected")),
            Err(_) => Err(io::Error::other(format!(
                "client read nothing for {} s",
                STALL_TIMEOUT.as_secs()
            ))),
        }
    }

    /// Sends an error, which aborts the connection so that the client sees an incomplete response.
    fn abort(&self, error: io::Error) {
        // If the queue is full, the client detects the missing end of the backup instead.
        self.chunks.try_send(Err(error)).ok();
    }
}
