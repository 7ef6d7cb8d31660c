//! PUT and DELETE: admission against a fresh snapshot, then one transaction.

use axum::body::Body;
use higuma_model::{
    Admission, AdmittedChange, ApplyRejection, CaRequest, CaSource, Document, Effect, ExpectedKey,
    Key, Origin, Rejection, RequestId, Role, Snapshot, Violation, check,
};
use higuma_serve::pki::{InvalidCa, ProvidedCa};
use higuma_store::{Consistency, WriteError, preview};
use http::StatusCode;
use http::request::Parts;
use serde_json::json;

use crate::api::{Api, now};
use crate::body;
use crate::error::{Action, ApiError};
use crate::expiry::mesh_warnings;
use crate::idempotency::{IdempotencyKey, effect, modified_at};
use crate::origin;
use crate::query::Query;
use crate::response::ApiResponse;

/// Maximum admission attempts when the state changes concurrently.
pub(crate) const MAX_ATTEMPTS: u32 = 3;

/// A request to change one resource.
struct WriteRequest<'a> {
    action: Action,
    key: &'a Key,
    query: Query,
    idempotency_key: Option<IdempotencyKey>,
    origin: Origin,
    /// The document's warnings, for a replayed response.
    warnings: Vec<String>,
}

pub(crate) async fn put(
    api: &Api,
    key: &Key,
    request: &Parts,
    body: Body,
) -> Result<ApiResponse, ApiError> {
    let action = Action::Put;
    let query =
        Query::parse(&request.uri).map_err(|violations| ApiError::invalid(action, violations))?;
    let precondition = body::precondition(&request.headers)?;
    body::require_json(&request.headers)?;
    let body = body::read(body).await?;
    let idempotency_key = IdempotencyKey::from_request(action, request, &body)?;
    let expected = ExpectedKey { kind: key.kind(), mesh: key.mesh(), name: key.name() };
    let document = Document::parse_at(body::json(&body)?, expected)
        .map_err(|violations| ApiError::invalid(action, violations))?;
    let warnings = match idempotency_key.map(|_| check(&document, query.strict)) {
        Some(Ok(checked)) => checked.warnings,
        // Admission reports the violations.
        Some(Err(_)) | None => Vec::new(),
    };
    let origin = origin::from_request(api, action, request)?;
    let write = WriteRequest { action, key, query, idempotency_key, warnings, origin };
    admit_and_write(api, write, |admission| admission.put(document.clone(), precondition)).await
}

pub(crate) async fn delete(api: &Api, key: &Key, request: &Parts) -> Result<ApiResponse, ApiError> {
    let action = Action::Delete;
    let query =
        Query::parse(&request.uri).map_err(|violations| ApiError::invalid(action, violations))?;
    let precondition = body::precondition(&request.headers)?;
    let idempotency_key = IdempotencyKey::from_request(action, request, &[])?;
    let origin = origin::from_request(api, action, request)?;
    let cascade = query.cascade;
    let write = WriteRequest { action, key, query, idempotency_key, warnings: Vec::new(), origin };
    admit_and_write(api, write, |admission| match cascade {
        true => admission.delete_cascading(key, precondition),
        false => admission.delete(key, precondition),
    })
    .await
}

/// Admits a change against the current state and writes it, retrying on conflict.
async fn admit_and_write(
    api: &Api,
    write: WriteRequest<'_>,
    admit: impl Fn(&Admission<'_>) -> Result<AdmittedChange, Rejection>,
) -> Result<ApiResponse, ApiError> {
    let (action, key) = (write.action, write.key);
    for attempt in 1.. {
        // A stale read could miss a mesh that another node acknowledged, or wrongly report no
        // change.
        let read = api.store.read(Consistency::Linearizable).await;
        let snapshot = read.map_err(|error| (action, error))?;
        let now = now();
        let id = snapshot.request_id(now, random());
        if let Some(response) = write.recorded_response(&snapshot, id)? {
            return Ok(response);
        }
        let Query { strict, disable_mtls, .. } = write.query;
        let (role, loopback) = (&api.role, api.loopback);
        let admission =
            Admission { snapshot: &snapshot, role, id, now, strict, disable_mtls, loopback };
        let mut admitted = admit(&admission).map_err(|error| ApiError::rejected(action, error))?;
        provide_cas(api, &mut admitted).await?;
        if let Some(idempotency_key) = &write.idempotency_key {
            // Record the key even for a no-op, because a later retry might not be one.
            let transaction =
                admitted.transaction.get_or_insert_with(|| admission.noop_transaction(key));
            let after = preview(&snapshot, transaction);
            let after =
                after.map_err(|rejection| ApiError::from_store_rejection(action, &rejection))?;
            let effects = [effect(key, &snapshot, &after)];
            transaction.options.idempotency = Some(idempotency_key.record(&effects));
        }
        let Some(transaction) = &mut admitted.transaction else {
            admitted.warnings.extend(mesh_warnings(&snapshot, key));
            let current = snapshot.get(key).map(|resource| resource.modified_at);
            return Ok(respond(admitted.created, &admitted.warnings, snapshot.version(), current));
        };
        transaction.options.quota = Some(api.quota);
        match api.store.write_with_origin(transaction, &write.origin).await {
            Ok(version) => {
                let current = api.store.snapshot();
                if let Some(response) = write.recorded_response(&current, id)? {
                    return Ok(response);
                }
                admitted.warnings.extend(mesh_warnings(&current, key));
                let current = current.get(key).map(|resource| etag(version, resource.modified_at));
                return Ok(respond(admitted.created, &admitted.warnings, version, current));
            }
            Err(WriteError::Rejected(ApplyRejection::Stale { detail }))
                if attempt < MAX_ATTEMPTS =>
            {
                tracing::debug!(%key, detail, "state changed; retrying admission");
            }
            Err(error) => return Err((action, error).into()),
        }
    }
    unreachable!("the last attempt returns")
}

impl WriteRequest<'_> {
    /// Returns the response recorded for the idempotency key. It is a replay unless request `id`
    /// recorded it.
    fn recorded_response(
        &self,
        snapshot: &Snapshot,
        id: RequestId,
    ) -> Result<Option<ApiResponse>, ApiError> {
        let Some(idempotency_key) = &self.idempotency_key else { return Ok(None) };
        let Some(first) = idempotency_key.lookup(self.action, snapshot)? else { return Ok(None) };
        let Some(effect) = first.effects.first().copied() else { return Ok(None) };
        let current = modified_at(effect, first.version);
        let warnings = [self.warnings.clone(), mesh_warnings(snapshot, self.key)].concat();
        let response = respond(effect == Effect::Created, &warnings, first.version, current);
        Ok(Some(ApiResponse { replayed: first.id != id, ..response }))
    }
}

/// Returns the ETag for a write at `version`. A later `current` belongs to another writer, and
/// would let the client overwrite a change it never saw. An earlier one means that the write was a
/// no-op.
fn etag(version: u64, current: u64) -> u64 {
    current.min(version)
}

pub(crate) async fn provide_cas(api: &Api, admitted: &mut AdmittedChange) -> Result<(), ApiError> {
    for need in admitted.ca_requests.clone() {
        let CaRequest { mesh, backend, field, source: ca_source } = need;
        let params = match ca_source {
            CaSource::Builtin(params) => params,
            CaSource::Provided { certificate, key } => {
                let ca = ProvidedCa::new(&certificate.1.bytes, &key.1.bytes, now().0 / 1000);
                let ProvidedCa { authority, allows_zone_cas } = ca.map_err(|error| {
                    let part = if matches!(error, InvalidCa::Key(_)) { "key" } else { "cert" };
                    let (field, reason) = (format!("{field}.conf.{part}"), error.to_string());
                    ApiError::invalid(Action::Put, vec![Violation { field, reason }])
                })?;
                if api.role == Role::Global && !allows_zone_cas {
                    admitted.warnings.push(format!(
                        "the path length constraint of CA {backend} in mesh {mesh} does not \
                         allow zone CAs. Higuma's proxies accept their certificates, but \
                         other verifiers may not: use a CA with pathlen 1 or more"
                    ));
                }
                let (certificate, key) = (authority.certificate_pem(), authority.key_pem());
                admitted.provide_ca(&mesh, &backend, certificate.as_bytes(), key.as_bytes());
                continue;
            }
        };
        let (authority, names) = (api.authority.clone(), (mesh.clone(), backend.clone()));
        let ca_source =
            tokio::task::spawn_blocking(move || authority.builtin_ca(&names.0, &names.1, params));
        let failed = |error: &dyn std::fmt::Display| {
            let detail = format!("failed to generate a CA for mesh {mesh}: {error}");
            ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error", detail)
        };
        let pair =
            ca_source.await.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
        let (certificate, key) = (pair.certificate_pem.as_bytes(), pair.key_pem.as_bytes());
        admitted.provide_ca(&mesh, &backend, certificate, key);
    }
    Ok(())
}

fn respond(
    created: bool,
    warnings: &[String],
    version: u64,
    modified_at: Option<u64>,
) -> ApiResponse {
    let status = if created { StatusCode::CREATED } else { StatusCode::OK };
    let body = if warnings.is_empty() { json!({}) } else { json!({"warnings": warnings}) };
    ApiResponse { status, version, modified_at, body, replayed: false }
}

/// Returns a number that distinguishes requests within one millisecond. The OS seeds std's hasher.
pub(crate) fn random() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(now().0)
}
