//! PUT and DELETE: admission, then one transaction.

use axum::body::Body;
use higuma_model::spec::loadable_certificate;
use higuma_model::{
    Admission, AdmittedChange, CaRequest, CaSource, Document, Effect, ExpectedKey, Intent, Key,
    Origin, Principal, Rejection, RequestId, Role, Snapshot, Violation, check,
};
use higuma_serve::pki::{Authority, InvalidCa, ProvidedCa};
use higuma_store::preview;
use http::StatusCode;
use http::request::Parts;
use serde_json::json;

use crate::api::{Api, now};
use crate::body;
use crate::caller::Caller;
use crate::error::{Action, ApiError};
use crate::expiry::mesh_warnings;
use crate::idempotency::{IdempotencyKey, effect, modified_at};
use crate::optimistic::{self, Attempt, Basis};
use crate::origin;
use crate::query::Query;
use crate::response::ApiResponse;

/// A request to change one resource.
struct WriteRequest<'a> {
    action: Action,
    key: &'a Key,
    principal: Principal,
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
    let caller = Caller::from_request(request);
    let _turn = api.start_change(&caller, body.len()).await?;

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
    let principal = caller.principal(key);
    let write = WriteRequest { action, key, principal, query, idempotency_key, warnings, origin };

    let admit = |admission: &Admission<'_>| admission.put(document.clone(), precondition);
    let local = Basis::local(api, &[Intent::Put(key)]);
    optimistic::write(api, &caller, action, local, |basis| write.attempt(api, basis, &admit)).await
}

pub(crate) async fn delete(api: &Api, key: &Key, request: &Parts) -> Result<ApiResponse, ApiError> {
    let action = Action::Delete;
    let query =
        Query::parse(&request.uri).map_err(|violations| ApiError::invalid(action, violations))?;
    let precondition = body::precondition(&request.headers)?;
    let idempotency_key = IdempotencyKey::from_request(action, request, &[])?;
    let origin = origin::from_request(api, action, request)?;
    let cascade = query.cascade;
    let caller = Caller::from_request(request);
    let principal = caller.principal(key);
    let warnings = Vec::new();
    let write = WriteRequest { action, key, principal, query, idempotency_key, warnings, origin };
    let _turn = api.start_change(&caller, 0).await?;

    let admit = |admission: &Admission<'_>| {
        if cascade {
            admission.delete_cascading(key, precondition)
        } else {
            admission.delete(key, precondition)
        }
    };
    let local = Basis::local(api, &[Intent::Delete(key)]);
    optimistic::write(api, &caller, action, local, |basis| write.attempt(api, basis, &admit)).await
}

impl WriteRequest<'_> {
    /// Admits the change against one snapshot and writes it.
    async fn attempt(
        &self,
        api: &Api,
        basis: Basis,
        admit: &(dyn Fn(&Admission<'_>) -> Result<AdmittedChange, Rejection> + Sync),
    ) -> Result<Attempt, ApiError> {
        let Self { action, key, .. } = *self;
        let Basis { snapshot, checks } = basis;
        let now = now();
        let id = snapshot.request_id(now, random());
        if let Some(response) = self.recorded_response(&snapshot, id)? {
            return Ok(Attempt::Unwritten(response));
        }

        let admission = Admission {
            snapshot: &snapshot,
            role: &api.role,
            principal: self.principal,
            quotas: &api.quotas,
            id,
            now,
            strict: self.query.strict,
            disable_mtls: self.query.disable_mtls,
            loopback: api.loopback,
        };
        let mut admitted = admit(&admission).map_err(|error| ApiError::rejected(action, error))?;
        provide_cas(api, &snapshot, &mut admitted).await?;

        if let Some(idempotency_key) = &self.idempotency_key {
            // Record the key even for a no-op, because a later retry might not be one.
            let transaction =
                admitted.transaction.get_or_insert_with(|| admission.noop_transaction(key));
            let after = preview(&snapshot, transaction);
            let after =
                after.map_err(|rejection| ApiError::from_store_rejection(action, &rejection))?;
            let effects = [effect(key, &snapshot, &after)];
            transaction.options.idempotency = Some(idempotency_key.record(&effects));
            if !checks.is_empty() {
                // The recorded effect depends on the stored content.
                transaction.checks.extend(admission.noop_transaction(key).checks);
            }
        }

        let Some(transaction) = &mut admitted.transaction else {
            admitted.warnings.extend(mesh_warnings(&snapshot, key));
            let current = snapshot.get(key).map(|resource| resource.modified_at);
            let response =
                respond(admitted.created, &admitted.warnings, snapshot.version(), current);
            return Ok(Attempt::Unwritten(response));
        };

        transaction.checks.extend(checks);
        transaction.options.quota = Some(api.state_quota(self.principal));
        let version = match api.store.write_with_origin(transaction, &self.origin).await {
            Ok(version) => version,
            Err(error) => return Ok(Attempt::from_error(error, |error| (action, error).into())),
        };

        let current = api.store.applied_state();
        if let Some(response) = self.recorded_response(&current, id)? {
            return Ok(Attempt::Committed(response));
        }
        admitted.warnings.extend(mesh_warnings(&current, key));
        let current = current.get(key).map(|resource| etag(version, resource.modified_at));
        Ok(Attempt::Committed(respond(admitted.created, &admitted.warnings, version, current)))
    }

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

/// Generates or verifies the CAs of a change that was admitted against `state`.
pub(crate) async fn provide_cas(
    api: &Api,
    state: &Snapshot,
    admitted: &mut AdmittedChange,
) -> Result<(), ApiError> {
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
                let Some(certificate) = loadable_certificate(authority.certificate_pem()) else {
                    let field = format!("{field}.conf.cert");
                    let reason =
                        "invalid CA certificate: it must follow RFC 5280 and have at most 32 attributes in a name".to_owned();
                    return Err(ApiError::invalid(Action::Put, vec![Violation { field, reason }]));
                };
                let key = authority.key_pem();
                let has_same_key = |other: &[u8]| {
                    let other = Authority::from_pem(&String::from_utf8_lossy(other), &key);
                    other.is_ok_and(|other| other.key_matches())
                };
                admitted
                    .check_ca_is_unshared(state, &mesh, has_same_key, &field)
                    .map_err(|error| ApiError::rejected(Action::Put, error))?;
                admitted.provide_ca(&mesh, &backend, certificate.as_bytes(), key.as_bytes());
                continue;
            }
        };
        let (authority, names) = (api.authority.clone(), (mesh.clone(), backend.clone()));
        let permit = crate::index::user_thread(api).await;
        let ca_source = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            authority.builtin_ca(&names.0, &names.1, params)
        });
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
