//! Updates of signing keys and revocation lists.

use higuma_model::{
    ApplyRejection, Check, Key, Operation, Origin, Snapshot, Transaction, WriteOptions,
};
use higuma_store::{Consistency, WriteError};
use higuma_tokens::{TokenKind, VerifiedCredential};
use http::StatusCode;
use http::request::Parts;
use serde_json::Value;

use super::routes::ACTION;
use crate::api::{Api, now};
use crate::caller::Caller;
use crate::error::ApiError;
use crate::optimistic::MAX_ATTEMPTS;
use crate::origin;
use crate::response::ApiResponse;
use crate::write::random;

/// The operations to write and the response to return.
pub(super) struct Change {
    /// Checks in addition to those on the targets of the operations.
    checks: Vec<Check>,
    operations: Vec<Operation>,
    status: StatusCode,
    body: Value,
}

impl Change {
    pub(super) fn new(operations: Vec<Operation>, status: StatusCode, body: Value) -> Self {
        Self { checks: Vec::new(), operations, status, body }
    }

    pub(super) fn none(body: Value) -> Self {
        Self::new(Vec::new(), StatusCode::OK, body)
    }

    pub(super) fn with_check(mut self, check: Check) -> Self {
        self.checks.push(check);
        self
    }
}

/// Builds a change from the current state and writes it, retrying on conflict.
pub(super) async fn change(
    api: &Api,
    kind: &TokenKind,
    parts: &Parts,
    build: impl Fn(&Snapshot) -> Result<Change, ApiError>,
) -> Result<ApiResponse, ApiError> {
    let origin: Origin = origin::from_request(api, ACTION, parts)?;
    let caller = Caller::from_request(parts);
    for attempt in 1.. {
        let read = api.store.read(Consistency::Linearizable).await;
        let snapshot = read.map_err(|error| (ACTION, error))?;
        caller.require_valid_token(&snapshot)?;
        let mesh = mesh(&snapshot, kind)?;
        let Change { mut checks, operations, status, body } = build(&snapshot)?;
        checks.extend(mesh.map(Check::Exists));
        if let Some(kid) = caller.token().and_then(VerifiedCredential::kid) {
            checks.push(Check::Exists(TokenKind::User.signing_key_secret(kid)));
        }
        let respond =
            |version| ApiResponse { status, version, modified_at: None, body, replayed: false };
        if operations.is_empty() {
            return Ok(respond(snapshot.version()));
        }
        checks.extend(
            operations.iter().filter_map(|operation| unchanged_check(&snapshot, operation)),
        );
        let transaction = Transaction {
            id: snapshot.request_id(now(), random()),
            at: now(),
            writer: api.role.owner(),
            preconditions: Vec::new(),
            checks,
            operations,
            // No quota applies, so that a revocation always gets through. Keys and lists are bounded.
            options: WriteOptions::default(),
        };
        match api.store.write_with_origin(&transaction, &origin).await {
            Ok(version) => return Ok(respond(version)),
            Err(WriteError::Rejected(ApplyRejection::Stale { detail }))
                if attempt < MAX_ATTEMPTS =>
            {
                tracing::debug!(detail, "state changed; retrying");
            }
            Err(error) => return Err((ACTION, error).into()),
        }
    }
    unreachable!("the last attempt returns")
}

/// Returns the key of the mesh that a token kind belongs to, if any.
pub(super) fn mesh(snapshot: &Snapshot, kind: &TokenKind) -> Result<Option<Key>, ApiError> {
    let TokenKind::Dataplane { mesh } = kind else { return Ok(None) };
    let key = Key::mesh_resource(mesh);
    if snapshot.get(&key).is_none() {
        let detail = format!("mesh {mesh:?} not found");
        return Err(ApiError::new(StatusCode::NOT_FOUND, "Mesh not found", detail));
    }
    Ok(Some(key))
}

/// Returns a check that an operation's target is unchanged since `snapshot`.
fn unchanged_check(snapshot: &Snapshot, operation: &Operation) -> Option<Check> {
    let key = match operation {
        Operation::Put(draft) => &draft.key,
        Operation::Delete(key) => key,
        _ => return None,
    };
    Some(match snapshot.get(key) {
        Some(resource) => Check::Unchanged { key: key.clone(), modified_at: resource.modified_at },
        None => Check::Absent(key.clone()),
    })
}
